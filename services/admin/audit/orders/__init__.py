"""Checks for orders and their related records. Start with `orders.py`, which loads each order as `OrderRecords`."""
