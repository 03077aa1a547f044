"""The shop inside the test's process, on an embedded store. Begin with `shop.py`; `paid_shop.py` adds payments.

For a shop of real processes, see `tests/support/rig/shop.py`.
"""
