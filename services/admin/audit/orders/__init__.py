"""The checks of an order and its parts. Begin with `orders.py`, which reads each order as a `Case`."""
