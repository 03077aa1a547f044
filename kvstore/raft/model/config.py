from __future__ import annotations

from collections.abc import Mapping

import msgspec

from kvstore.protocol import defaults
from kvstore.protocol.model import Member, PeerStatus
from kvstore.protocol.versions import OLDEST_PEER


class RaftConfig(msgspec.Struct, frozen=True, kw_only=True):
    """The settings of a Raft node.

    - `members`: the initial configuration, used until the state or the log contains one. A joining node passes the
      cluster's current members. Afterwards, they only provide fallback addresses.
    - `founders`: the node ids of the initial members, if this node was one (see `membership/bootstrap.py`).
    - `listen_address`: empty for a single-node cluster that accepts no peers.
    - `version`: the highest version that the state machine supports, which is advertised to peers.
    - `repairs_divergence`: whether this node stops for a repair when it is outvoted (`health/divergence.py`).
    """

    name: str
    cluster_id: str
    founders: tuple[str, ...] = ()
    listen_address: str = ""
    peer_address: str = ""
    client_address: str = ""
    members: tuple[Member, ...]
    heartbeat_ms: int = defaults.HEARTBEAT_MS
    election_min_ms: int = defaults.ELECTION_MIN_MS
    election_max_ms: int = defaults.ELECTION_MAX_MS
    version: int = OLDEST_PEER
    repairs_divergence: bool = True


class RaftStatus(msgspec.Struct, frozen=True, kw_only=True):
    """The current status of a Raft node.

    - `role`: leader, candidate, follower, learner, removed or failed.
    - `behind`: a description of this node's lag (`health/lag.py`), or "" if it is up to date.
    - `storage_error`: why the storage failed, or "".
    - `common_version`: the highest version that all members support, or 0 until all have reported theirs.
    - `receiving_bytes`: the (received, total) bytes of an incoming snapshot, or (0, 0).
    - `alarms`: the active alarms for this node and its peers (`protocol/alarms.py`).
    """

    role: str
    leader: str
    term: int
    commit_index: int
    applied_index: int
    last_index: int
    durable_index: int
    peers: tuple[PeerStatus, ...]
    storage_error: str
    common_version: int
    receiving_bytes: tuple[int, int]
    dropped: Mapping[str, int]
    behind: str
    alarms: tuple[str, ...] = ()
