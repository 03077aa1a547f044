"""Order tools for staff: search, statistics and notes. Begin with `search.py`, which reads `index.py`."""
