"""The Python client.

`client.py` defines the asyncio API, and `submitter.py` sends its requests through `transport/`. `sync.py` defines the
blocking API, whose calls `bridge/` runs in a background thread.
"""
