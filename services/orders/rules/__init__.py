"""Order business rules, written as pure functions.

Start with `draft.py`: each rule in a `*_rules.py` module modifies a draft, which then produces the writes. `bodies.py`
and `actions.py` build an order's API representation.
"""
