"""The defaults of the settings of nodes and clients. The library and the `kvstore` command both take them from here."""

from __future__ import annotations

# How long a call of a client may take. It is enough for an election and a repeated request.
TIMEOUT_S = 5.0
HEARTBEAT_MS = 100
# A node that hears no leader for a time between these two starts an election. So some heartbeats may get lost.
ELECTION_MIN_MS = 500
ELECTION_MAX_MS = 2 * ELECTION_MIN_MS
# The quota is for records and history together. A larger store works. But then starts, backups and joins take
# minutes, so the operator should choose that.
QUOTA_BYTES = 16 * 1024**3
# How much history is kept. After an hour, a watch that lost its node has surely come back.
HISTORY_AGE_S = 3600
HISTORY_BYTES = 1024**3
# How often each node reads all its data and compares it with the other replicas.
SCRUB_INTERVAL_S = 24 * 3600
# The ports of the first node of `kvstore dev`. The commands look for a node there.
PEER_PORT = 7411
CLIENT_PORT = 7421
CONSOLE_ADDRESS = "127.0.0.1:7400"
