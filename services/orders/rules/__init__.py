"""Order business rules, written as pure functions. Start with `draft.py`."""
