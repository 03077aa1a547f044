"""Cluster membership: bootstrap (`bootstrap.py`), membership changes and leadership transfer (`changes.py`), and which
peers may connect (`roster.py`, with the signatures of `proofs.py`).
"""
