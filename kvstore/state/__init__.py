"""The replicated state machine: records with their MVCC history, transactions, sessions, leases and access keys.

Begin with `machine.py`, which applies a log entry. `txn.py` executes each operation on an `Overlay` of `mvcc.py`.
`access/` implements access keys and their rights, and `storage/` persists the state.
"""
