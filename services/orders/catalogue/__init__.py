"""Products, with their stock, categories and images. Begin with `catalogue.py`. Each write of a product goes through
`writes.py`. `search/` finds products, and `import_export/` reads and writes CSV files.
"""
