"""Deterministic test products and customers for `python -m demo seed`. Start with `load.py`."""
