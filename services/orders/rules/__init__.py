"""The rules of an order, as pure functions without I/O. Begin with `draft.py`: a rule in a `*_rules.py` file changes a
draft, and the draft returns the writes. `bodies.py` and `actions.py` build the API representation of an order.
"""
