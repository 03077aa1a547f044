"""The Python client. Begin with `client.py`, which has all calls. `sync.py` is its blocking form.

`transport/` sends requests and retries them. `transactions/`, `queue/`, `collections/` and `coordination/` (watches,
leases and locks) are the features. `admin/` has the calls that ask every member, and `checks/` finds wrong uses.
"""
