"""The gateway's access to the cluster.

Start with `store.py`, which sends commands. `pages.py` and `cursors.py` read large results, `watches.py` wakes blocked
clients, and `channels.py` delivers published messages.
"""
