"""Real processes on loopback for tests, campaigns and benchmarks. Only `namespaces.py` depends on pytest."""
