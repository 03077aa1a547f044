"""A customer's personal data in the order service: its export (`export.py`) and its erasure (`erasure.py`)."""
