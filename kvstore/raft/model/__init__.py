"""Types shared across `raft`: the state machine interface, the cluster configuration, and node settings and status."""
