"""Who belongs to the cluster: its bootstrap (`bootstrap.py`), membership changes and leadership transfer
(`changes.py`), and which peers may connect (`roster.py`, with the signatures of `proofs.py`).
"""
