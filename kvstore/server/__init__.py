"""A node: accepts client requests and passes them to consensus and the state machine.

Begin with `node.py`. A put goes from `listeners/native.py` to `ServerNode.handle`, and on to `writes/batcher.py`.
`assembly.py` builds a node. `identity.py`, `upgrade.py` and `offline.py` work on its data directory.
"""
