"""The Python client. `client.py` defines the asyncio API, and `sync.py` its blocking equivalent."""
