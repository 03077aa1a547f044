"""The server, which accepts client requests and passes them to Raft and the state machine.

Start reading at `node.py`. A put travels from `listeners/native.py` through `dispatch.py` to `writes/batcher.py`.
`assembly.py` builds a node, and `identity.py`, `upgrade.py` and `offline.py` manage its data directory.
"""
