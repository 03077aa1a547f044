"""Import and export of the catalogue, as CSV files. docs/shop/import.md tells how to use them.

| module | does |
|---|---|
| `sheet.py` | turns bytes into rows: encodings, separators, apostrophes |
| `entries.py` | has a product as a file describes it, and reads numbers |
| `shopify.py`, `woocommerce.py` | turn the rows of one product into an entry |
| `product_file.py` | finds the format, and brings the rows of each product together |
| `merging.py` | decides what an entry changes in the catalogue |
| `changes.py` | lists these changes for the report |
| `image_sources.py` | gets images from a folder or from their addresses |
| `importer.py` | writes the products, in batches |
| `imports.py`, `api/import_export.py` | run an import of the back office as a durable job |
| `export.py` | writes the catalogue in Shopify's columns, with some of our own |
"""
