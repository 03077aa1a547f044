"""The settings of a node."""

from __future__ import annotations

from typing import Literal

from msgspec import Struct

from kvstore.protocol import defaults, model
from kvstore.state.mvcc import Retention
from kvstore.system.tls.certificates import CertificateFiles


class ServerOptions(Struct, frozen=True, kw_only=True):
    """A node's configuration.

    - `members`: the initial members, including this node. Empty when joining or using an existing data directory.
    - `founding_id`: derived from the initial members' names and the token. If set, an empty node bootstraps a cluster.
    - `cluster_id`, `ancestors`: identify the cluster that an empty node joins.
    - `founders`: the initial members' node ids. The node loads this and the previous two from its directory.
    - `client_listen`, `http_listen`: empty to disable the listener, as in an embedded store.
    - `peer_advertise`, `client_advertise`: the addresses to advertise, if they differ from the listen addresses.
    - `certificates`: enables TLS if set.
    - `insecure`: also accept plaintext connections, and clients without a certificate.
    - `quota_bytes`, `client_rate`: 0 means unlimited.
    - `scrub_interval_s`: how often all data is read and compared with the other replicas. 0 disables scrubbing.
    - `on_divergence`: what this node does when its state differs from the majority's (`raft/health/divergence.py`).
    - `admin_key`: the request that creates the first access key. If set, clients are rejected until a key exists.
      A key without a secret is created only in an empty cluster (see `Components._first_key`).
    - `is_embedded`: count the time for which the store was closed. See `ServerNode.expire_overdue_leases`.
    """

    name: str
    data_dir: str
    founding_id: str = ""
    cluster_id: str = ""
    ancestors: tuple[str, ...] = ()
    founders: tuple[str, ...] = ()
    members: tuple[model.Member, ...] = ()
    peer_listen: str = ""
    client_listen: str = ""
    http_listen: str = ""
    peer_advertise: str = ""
    client_advertise: str = ""
    certificates: CertificateFiles | None = None
    insecure: bool = False
    heartbeat_ms: int = defaults.HEARTBEAT_MS
    election_min_ms: int = defaults.ELECTION_MIN_MS
    election_max_ms: int = defaults.ELECTION_MAX_MS
    quota_bytes: int = defaults.QUOTA_BYTES
    client_rate: int = 0
    retention: Retention = Retention()
    scrub_interval_s: float = defaults.SCRUB_INTERVAL_S
    on_divergence: Literal["repair", "alarm"] = "repair"
    version: str = ""
    admin_key: model.SetAccess | None = None
    is_embedded: bool = False
