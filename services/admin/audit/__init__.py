"""The auditor, `python -m services audit`: checks that all orders, payments and stock agree with each other.

Begin with `run.py`, which runs all checks. `findings.py` says how a check is written.
"""
