"""The auditor, `python -m services audit`: checks that all orders, payments and stock are consistent.

Start with `run.py`, which runs all checks. `findings.py` explains how to write a check.
"""
