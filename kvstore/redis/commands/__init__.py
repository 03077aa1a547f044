"""Command handlers, in one module per data type. `strings.py` is the simplest."""
