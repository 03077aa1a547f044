"""Other stores and shops, to compare ours with. Each store is started from its Debian package, loaded, and stopped.

Each has its data in the run's scratch directory, its own loopback ports, and the default durability of its package: a
response means that the write is synced. A server that already runs on this machine is never touched. If a store is not
installed, the comparison fails before it measures anything, and names the store.
"""
