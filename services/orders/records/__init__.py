"""The order service's records, keys and indexes. Start with `orders.py` and `products.py`."""
