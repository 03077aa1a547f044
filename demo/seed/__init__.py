"""Deterministic test products and customers for `python -m demo seed`.

Start with `load.py`. `products.py` and `people.py` generate the data, and `drawings.py` the images.
"""
