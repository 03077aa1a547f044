"""The Python client. Begin with `client.py`, which has all calls. `sync.py` is its blocking form.

`transport/` sends requests and retries them. `transactions/`, `queue/`, `collection.py`, `watch.py`, `lease.py` and
`lock.py` each implement one feature. `admin/` has the calls that ask every member.
"""
