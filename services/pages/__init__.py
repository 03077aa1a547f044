"""The storefront and the back office (docs/shop/pages.md). `serving/routing.py` explains how to write a page."""
