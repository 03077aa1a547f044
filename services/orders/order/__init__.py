"""Access to existing orders.

`order_store.py` reads an order, applies a rule and commits the result. `contacts.py` handles contact details and guest
tokens.
"""
