"""Imports keys from a Redis server (`kvstore redis import`). Start with `transfer.py`."""
