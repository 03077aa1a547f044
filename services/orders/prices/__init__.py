"""Prices, tax, shipping costs and coupons. Begin with `calculation.py`, which is pure. `terms.py` applies the shop's
tables and a coupon to it, and `pricing.py` reads and caches them.
"""
