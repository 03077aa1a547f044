"""The order service's records, keys and indexes.

Start with `orders.py` and `products.py`. This is the lowest layer and imports nothing else from `orders/`.
"""
