"""Commands that the gateway handles instead of just forwarding. Each module registers its own: `client.py` is an
example."""
