"""Four common operational failures, injected while a client takes orders: `make verify NAME=hardships`.

- Each node is limited to 256 file descriptors and receives 1,000 idle connections.
- Every node's disk is full for a minute.
- All nodes restart at new addresses.
- The cluster is restored from a backup.

The client (`program.py`) must recover without intervention. `hardships.py` injects the failures.
"""
