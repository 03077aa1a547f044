"""The Python client. Begin with `client.py`; `sync.py` is its blocking form, and `transport/` reaches the cluster."""
