"""Prices, tax, shipping costs and coupons. Start with `calculation.py`."""
