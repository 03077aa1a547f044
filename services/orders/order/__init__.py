"""Access to one existing order. Begin with `order_store.py`, which reads an order, applies a rule and commits the
result. `contacts.py` has the customer's contact data and the tokens of guests.
"""
