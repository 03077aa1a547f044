"""Carts and order placement.

Start with `placement.py`, which places an order in one transaction. `unpaid_budget.py` and `customer_limit.py` limit
the stock that unpaid orders may reserve.
"""
