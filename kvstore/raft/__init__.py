"""Consensus: elections, log replication, linearizable reads and membership. Entries are opaque to this package.

Start with `node.py`. `guard.py` checks each message before `engine.py` (pysyncobj) sees it. `model/fsm.py` is the
interface to the state machine.
"""
