"""Consistency checkers for recorded operation histories. Start with `history.py`."""
