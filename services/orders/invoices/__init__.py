"""Invoices and credit notes.

Start with `issuing.py`, which numbers them. `contents.py` builds them, `e_invoice.py` renders them as XML, and
`export.py` produces the accountant's CSV.
"""
