"""From a cart to an order. Begin with `placement.py`, which places an order in one transaction. `carts.py` keeps the
carts. `unpaid_budget.py` and `customer_limit.py` limit the stock that unpaid orders may reserve.
"""
