"""The subcommands of `python -m bench`, and their output (`report.py`, `tables.py` and `plots.py`)."""
