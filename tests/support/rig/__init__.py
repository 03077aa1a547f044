"""Real processes on loopback, for tests, campaigns and benchmarks. It does not import pytest.

Each file builds on the one before: `process.py` has `Process`, one child process with its log. `cluster.py` has
`Cluster`, the nodes of a store. `shop.py` has `Shop`, the programs of a shop on such clusters.

`damage.py` and `read_errors.py` inject disk faults, and `supervisor.py` restarts nodes that exit.
"""
