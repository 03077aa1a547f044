"""Response bodies and limits for products, product lists and imports. Start with `products.py`."""
