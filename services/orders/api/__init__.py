"""The HTTP endpoints of the order service, with one module per resource. Start with `orders.py`."""
