"""Request routing and delivery.

`call.py` retries requests, `pool.py` manages connections and leader discovery, and `session.py` makes retried writes
idempotent.
"""
