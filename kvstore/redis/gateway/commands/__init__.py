"""The commands that the gateway does not just forward. Each module registers its own: `client.py` is an example."""
