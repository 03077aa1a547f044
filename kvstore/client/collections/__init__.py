"""Typed collections. Begin with `collection.py`; `values.py` encodes the values, and `pages.py` has the pagination."""
