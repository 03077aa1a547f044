"""The types that all parts of `raft` share: the interface to the state machine (`fsm.py`), the cluster's configuration
(`members.py`), and the settings and status of a node (`config.py`).
"""
