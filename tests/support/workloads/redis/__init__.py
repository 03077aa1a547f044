"""Workloads that use the Redis protocol. Start with `redis_calls.py`."""
