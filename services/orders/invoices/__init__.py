"""Invoices and credit notes. Begin with `issuing.py`, which numbers them. `contents.py` fills them in, `e_invoice.py`
writes their XML, and `export.py` the CSV for the accountant.
"""
