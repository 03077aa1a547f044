"""Typed collections: the API (`collection.py`), value encoding (`values.py`) and pagination (`pages.py`)."""
