"""Runs a service as a process. Start with `serve.py`."""
