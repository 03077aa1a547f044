"""Searches for the requests that cost a node the most CPU time and memory: `make verify NAME=costs`.

`inputs.py` generates requests, `trial.py` measures one, and `__main__.py` drives the search.
"""
