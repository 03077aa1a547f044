"""The response bodies and limits of products, product lists and imports. Begin with `products.py`."""
