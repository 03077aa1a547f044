"""The common language of clients and nodes: requests, results, errors, limits and versions, and their bytes.

Begin with `model.py`, which has the requests and results. `codec.py` has the frames that carry them.
"""
