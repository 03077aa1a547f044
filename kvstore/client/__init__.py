"""The Python client. `client.py` defines the asyncio API, and `sync.py` its blocking equivalent.

`transport/` sends and retries requests. `transactions/`, `queue/`, `collections/` and `coordination/` (watches, leases
and locks) implement the features. `admin/` contains cluster-wide queries, and `checks/` detects misuse.
"""
