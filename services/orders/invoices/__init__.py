"""Invoices and credit notes: their numbers, their contents, their XML, and the export for the accountant."""
