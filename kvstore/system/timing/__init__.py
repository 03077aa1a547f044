"""Timers (`countdown.py`), exponential backoff (`backoff.py`), and latency histograms (`meters.py`)."""
