"""How the gateway uses the cluster. Begin with `store.py`, which sends commands. `pages.py` and `cursors.py` read large
results, `watches.py` wakes blocked clients, and `channels.py` delivers published messages.
"""
