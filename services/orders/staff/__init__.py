"""Order tools for staff: search, statistics and notes. Start with `search.py`, which reads `index.py`."""
