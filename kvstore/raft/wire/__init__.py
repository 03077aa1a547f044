"""Connections between nodes. Start with `transport.py`; `connection.py` implements framing and the handshake, and
`messages.py` defines the Raft messages.
"""
