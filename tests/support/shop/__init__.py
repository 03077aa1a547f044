"""An in-process shop on an embedded store. Start with `shop.py`; `paid_shop.py` adds payments.

To run the shop as separate processes, see `bench/rig/shop.py`.
"""
