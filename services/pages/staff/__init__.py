"""The back office, served under `/staff`, with one module per topic. Start with `overview.py`."""
