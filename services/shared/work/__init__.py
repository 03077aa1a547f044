"""Durable jobs, for follow-up work that must happen even if a process crashes.

Start with `jobs.py`. `worker.py` runs jobs, and `api.py` lets staff inspect and retry failed ones.
"""
