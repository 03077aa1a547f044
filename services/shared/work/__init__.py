"""Durable jobs: work that must follow a request, even if a process dies in between. Begin with `jobs.py`. `worker.py`
runs them, and `api.py` shows staff the dead letters and the jobs that wait for a retry.
"""
