"""The pages for browsers. docs/shop/pages.md shows them, and `routing.py` says how a page is made."""
