"""Lua scripts, which run in sandboxes on a copy of the records and then commit. Start with `runner.py`."""
