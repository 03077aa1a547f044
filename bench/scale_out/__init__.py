"""`python -m bench scale-out`: the throughput of 1, 2 and 4 slow processes. Begin with `curves.py`."""
