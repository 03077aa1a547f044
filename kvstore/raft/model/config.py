"""The settings of a Raft node, and the status that it reports."""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from kvstore.protocol import defaults
from kvstore.protocol.model import Member, PeerStatus


class RaftConfig(msgspec.Struct, frozen=True, kw_only=True):
    """The settings of a Raft node. Times are in milliseconds.

    - `members`: the first configuration, for a node whose state and log hold none. For a new cluster these are its
      members; for a node that joins, the members that the cluster has now. Later the node uses only their addresses,
      beside the recorded ones.
    - `founders`: the node ids from which the cluster was bootstrapped, if this node was an initial member
      (`membership/bootstrap.py`).
    - `listen_address`: if it is empty, the node listens for no peers. This is for a cluster of one node.
    - `version`: the version that the state machine here understands. The other nodes are told.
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
    version: int = 1


class RaftStatus(msgspec.Struct, frozen=True, kw_only=True):
    """The state of a Raft node at one moment.

    - `role`: leader, candidate, follower, learner, removed or failed.
    - `behind`: how this node is behind the cluster (`lag.py`); empty if it is up to date.
    - `storage_error`: why the storage failed; empty if it works.
    - `common_version`: the version that all members understand; 0 until this node has heard from each of them.
    - `receiving_bytes`: (received, total) of the snapshot that is arriving here; zeroes if there is none.
    - `alarms`: about this node's disk, and about its peers (`protocol/alarms.py`).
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
