"""The tools of staff for orders: search, statistics and notes. Begin with `search.py`, which reads `index.py`."""
