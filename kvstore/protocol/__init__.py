"""The protocol between clients and nodes: requests, results, errors, limits, versions and their encoding.

Start with `model.py`, which defines the requests and results. `codec.py` defines the frames that carry them.
"""
