"""`python -m bench scale-out`: throughput with 1, 2 and 4 throttled processes. Start with `curves.py`."""
