"""The part of Redis support that runs inside each node. Start with `extension.py`."""
