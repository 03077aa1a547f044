"""The replicated state machine: records with their MVCC history, transactions, sessions, leases and access keys.

Start with `machine.py`, and then `applier.py`, which applies a log entry. `txn.py` executes each operation against an
`Overlay` (`mvcc.py`). `reader.py` and `ranges.py` serve reads.
`access/` implements access keys and permissions, and `storage/` persists the state.
"""
