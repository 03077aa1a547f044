"""What staff use to work on orders: search, statistics and notes. Begin with `search.py`, which reads `index.py`."""
