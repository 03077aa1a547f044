"""Connections between nodes. Begin with `transport.py`; `connection.py` has the frames and the handshake, and
`messages.py` has Raft's messages.
"""
