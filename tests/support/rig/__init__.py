"""Real processes on loopback for tests, campaigns and benchmarks. Only `namespaces.py` depends on pytest.

There are three layers: `Process` is a child process with a log file, `Cluster` runs a store's nodes, and `Shop` runs
the shop's programs on top of clusters.

`damage.py` and `read_errors.py` inject disk faults, and `supervisor.py` restarts nodes that exit.
"""
