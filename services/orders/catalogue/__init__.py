"""Products and their stock, categories and images. Start with `catalogue.py`."""
