"""Structured logs (`logs.py`), Prometheus metrics (`metrics.py`) and traces (`tracing.py`, exported by `otlp.py`)."""
