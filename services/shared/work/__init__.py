"""Durable jobs, for follow-up work that must happen even if a process crashes. Start with `jobs.py`."""
