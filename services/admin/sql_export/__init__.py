"""Exports the shop's data as CSV tables for SQL databases. See docs/shop/sql.md.

`tables.py` declares the tables, `rows.py` reads them from the stores, `files.py` writes them, and `command.py` runs
the export.
"""
