"""From a cart to an order. Begin with `placement.py`, which places an order in one transaction. `carts.py` stores
carts. `unpaid_budget.py` and `customer_limit.py` limit the stock that unpaid orders may reserve.
"""
