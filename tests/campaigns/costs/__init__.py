"""Searches for the requests that cost a node most CPU time and memory: `make verify NAME=costs`.

`inputs.py` makes requests, `trial.py` measures one of them, and `__main__.py` searches.
"""
