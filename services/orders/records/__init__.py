"""The order service's records, keys and indexes. Begin with `orders.py` and `products.py`, which list their keys. This
is the lowest layer: it imports nothing else from `orders/`.
"""
