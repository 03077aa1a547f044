"""Workloads that use Redis's protocol. Begin with `redis_calls.py`."""
