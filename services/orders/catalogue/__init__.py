"""Products, with their stock, categories and images. Begin with `catalogue.py`. Every product update goes through
`writes.py`. `search/` finds products, and `import_export/` reads and writes CSV files.
"""
