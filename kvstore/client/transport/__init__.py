"""Gets a request to the right node, and its response back. Begin with `call.py`, which retries a request.

`pool.py` has the connections and finds the leader. `session.py` makes the retry of a write idempotent.
"""
