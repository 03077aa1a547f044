"""Prices, tax, shipping costs and coupons. Begin with `calculation.py`, which is pure. `tables_and_coupons.py` applies
the shop's tables and a coupon to it, and `pricing.py` reads and caches them.
"""
