"""Prices, tax, shipping costs and coupons.

Start with `calculation.py`, which does the arithmetic. `tables_and_coupons.py` applies the shop's tables and coupons,
and `pricing.py` reads and caches them.
"""
