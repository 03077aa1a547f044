"""The back office, below `/staff`. Each file has the pages of one subject. Begin with `overview.py`."""
