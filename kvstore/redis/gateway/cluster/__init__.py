"""The gateway's access to the cluster. Start with `store.py`, which sends commands."""
