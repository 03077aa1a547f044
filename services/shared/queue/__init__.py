"""The numbered queue for buyers, which the storefront and the order API share (docs/operate/overload.md).

Start with `counters.py`, which decides when each number is called.
"""
