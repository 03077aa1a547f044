"""Products and their stock, categories and images.

Start with `catalogue.py`. Every product update goes through `writes.py`. `search/` implements product search, and
`import_export/` reads and writes CSV files.
"""
