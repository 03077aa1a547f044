"""Default settings for nodes and clients, shared by the library and the `kvstore` command."""

from __future__ import annotations

# Timeout for client calls, long enough for an election and a retry.
TIMEOUT_S = 5.0
HEARTBEAT_MS = 100
# Bounds of the randomised election timeout, which tolerates a few lost heartbeats.
ELECTION_MIN_MS = 500
ELECTION_MAX_MS = 2 * ELECTION_MIN_MS
# Covers both records and history. Larger stores work, but startup, backups and joins then take minutes, so operators
# must opt in.
QUOTA_BYTES = 16 * 1024**3
# History retention. An hour gives a disconnected watch ample time to resume.
HISTORY_AGE_S = 3600
HISTORY_BYTES = 1024**3
# How often each node reads all its data and compares it with the other replicas.
SCRUB_INTERVAL_S = 24 * 3600
# Ports of the first `kvstore dev` node, which the CLI connects to by default.
PEER_PORT = 7411
CLIENT_PORT = 7421
CONSOLE_ADDRESS = "127.0.0.1:7400"
