"""Access to one existing order. Begin with `order_store.py`, which reads an order, applies a rule and commits the
result. `contacts.py` stores contact details and guest tokens.
"""
