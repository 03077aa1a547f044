"""Runs Lua scripts in sandboxes, on a copy of the records, and commits their writes. Begin with `runner.py`."""
