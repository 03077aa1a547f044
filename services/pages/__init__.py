"""The storefront and the back office. `routing.py` explains how to write a page; see also docs/shop/pages.md."""
