"""CSV import and export of the catalogue. See docs/shop/import.md.

| module | purpose |
|---|---|
| `sheet.py` | turns bytes into rows: encodings, separators, apostrophes |
| `entries.py` | represents a product as read from a file, and parses numbers |
| `shopify.py`, `woocommerce.py` | turn the rows of one product into an entry |
| `product_file.py` | detects the format, and groups the rows by product |
| `merging.py` | decides what an entry changes in the catalogue |
| `changes.py` | lists these changes for the report |
| `image_sources.py` | loads images from a directory or from URLs |
| `importer.py` | writes the products, in batches |
| `imports.py`, `api/import_export.py` | run a back-office import as a durable job |
| `export.py` | writes the catalogue in Shopify's format, with some extra columns |
"""
