"""CSV import and export of the catalogue (docs/shop/import.md). Start with `importer.py`."""
