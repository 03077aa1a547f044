"""Copies the keys of a Redis server into the store (`kvstore redis import`). Begin with `transfer.py`."""
