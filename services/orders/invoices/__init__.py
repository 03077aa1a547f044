"""Invoices and credit notes. Start with `issuing.py`."""
