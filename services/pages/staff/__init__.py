"""The back office, under `/staff`, with one file per topic. Begin with `overview.py`."""
