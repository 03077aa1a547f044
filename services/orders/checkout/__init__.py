"""Carts and order placement. Start with `placement.py`."""
