"""The stable API, which `__init__.py` exports: programs write `kvstore.connect`, not `kvstore.api.connect`."""

from __future__ import annotations

from kvstore.client.checks.arguments import Level, lease_for
from kvstore.client.client import Client
from kvstore.client.collections.collection import Change, Collection, CollectionWatch
from kvstore.client.collections.declarations import Index, Unique
from kvstore.client.collections.layout import Item, ItemKey
from kvstore.client.collections.lookups import Lookup
from kvstore.client.coordination.lease import Lease
from kvstore.client.coordination.lock import Election, Lock
from kvstore.client.coordination.watch import Watch
from kvstore.client.pages import Page
from kvstore.client.queue.attempts import Again, Park
from kvstore.client.queue.typed import DeadLetter, JobCounts, JobStatus, TypedJob, TypedQueue, WorkCounts
from kvstore.client.sync import (
    DualClient,
    SyncClient,
    SyncCollection,
    SyncCollectionWatch,
    SyncElection,
    SyncLookup,
    SyncTransaction,
    SyncTypedQueue,
    SyncWatch,
)
from kvstore.client.transactions.transaction import Transaction
from kvstore.client.transport.tls import create_client_tls
from kvstore.client.transport.url import parse_cluster
from kvstore.embedded import open_embedded, open_embedded_sync
from kvstore.protocol import defaults
from kvstore.protocol.errors import (
    AccessDenied,
    ConditionFailed,
    Conflict,
    InternalError,
    KeyReused,
    KvError,
    LeaseNotFound,
    LockHeld,
    NotANumber,
    NotUnique,
    OutcomeUnknown,
    OutOfRange,
    QuotaExceeded,
    RecordExists,
    RecordMismatch,
    Refused,
    RevisionCompacted,
    StartupError,
    Unavailable,
)
from kvstore.protocol.keys import Key, KeyPart, Position, Value, key_bytes, key_parts, parse_key, show_key
from kvstore.protocol.model import (
    Add,
    AddResult,
    Append,
    AppendResult,
    Compare,
    Delete,
    DeleteResult,
    Event,
    Fingerprint,
    IndexState,
    IndexStatus,
    Operation,
    Put,
    PutResult,
    Range,
    RangeResult,
    Record,
    Relation,
    SortBy,
    Target,
    Txn,
    TxnResult,
    absent,
    key_after,
    prefix_end,
    present,
    unchanged,
)

__all__ = [
    "AccessDenied",
    "Add",
    "AddResult",
    "Again",
    "Append",
    "AppendResult",
    "Change",
    "Client",
    "Collection",
    "CollectionWatch",
    "Compare",
    "ConditionFailed",
    "Conflict",
    "DeadLetter",
    "Delete",
    "DeleteResult",
    "Election",
    "Event",
    "Fingerprint",
    "Index",
    "IndexState",
    "IndexStatus",
    "InternalError",
    "Item",
    "ItemKey",
    "JobCounts",
    "JobStatus",
    "Key",
    "KeyPart",
    "KeyReused",
    "KvError",
    "Lease",
    "LeaseNotFound",
    "Level",
    "Lock",
    "LockHeld",
    "Lookup",
    "NotANumber",
    "NotUnique",
    "Operation",
    "OutOfRange",
    "OutcomeUnknown",
    "Page",
    "Park",
    "Position",
    "Put",
    "PutResult",
    "QuotaExceeded",
    "Range",
    "RangeResult",
    "Record",
    "RecordExists",
    "RecordMismatch",
    "Refused",
    "Relation",
    "RevisionCompacted",
    "SortBy",
    "StartupError",
    "SyncClient",
    "SyncCollection",
    "SyncCollectionWatch",
    "SyncElection",
    "SyncLookup",
    "SyncTransaction",
    "SyncTypedQueue",
    "SyncWatch",
    "Target",
    "Transaction",
    "Txn",
    "TxnResult",
    "TypedJob",
    "TypedQueue",
    "Unavailable",
    "Unique",
    "Value",
    "Watch",
    "WorkCounts",
    "absent",
    "connect",
    "connect_sync",
    "key_after",
    "key_bytes",
    "key_parts",
    "lease_for",
    "open_embedded",
    "open_embedded_sync",
    "parse_key",
    "prefix_end",
    "present",
    "show_key",
    "unchanged",
]


def connect(
    endpoints: str | None = None,
    *,
    timeout_s: float = defaults.TIMEOUT_S,
    cluster_id: str = "",
    update_cluster_file: bool = True,
    cluster_file: str = "",
    ca: str = "",
    certificate: str = "",
    key: str = "",
    server_name: str = "",
) -> DualClient:
    """Return a client for the cluster at `endpoints`. It connects on first use.

        async with kvstore.connect("127.0.0.1:7421,127.0.0.1:7422") as kv:
            await kv.put(("user", 1), "Ada")

    - `endpoints`: one or more comma-separated `host:port` addresses, or a URL `kvstore://host:port,host:port`. Defaults
      to the environment variable `KVSTORE_URL`, or else `KVSTORE_ENDPOINTS`. One reachable node is enough, because the
      client discovers the others.
    - `timeout_s`: the default `timeout` of every call, in seconds.
    - `cluster_id`: accept only this cluster. Calls to any other raise `Refused` with the code `wrong_cluster`. By
      default, the client uses the first cluster that responds, and follows it through restores and recoveries. It
      raises `wrong_cluster` for an unrelated cluster at the same addresses, such as one that formed on empty disks.
    - `update_cluster_file`: if false, `cluster_file` is checked but never written. Use this in a tool that shares a
      server's file, so that running the tool on a restored copy does not pin the server to that copy.
    - `cluster_file`: remember the cluster across restarts of the program, by saving its id in this file. Only that
      cluster and those restored or recovered from it are accepted. Calls to any other raise `wrong_cluster` until an
      operator writes its id into the file.
    - `ca`: a PEM file containing the CA that signed the nodes' certificates. Enables TLS.
    - `certificate`, `key`: PEM files with the client's own certificate and its private key. For `shop.pem`, `key`
      defaults to `shop.key`.
    - `server_name`: the name to expect in the nodes' certificates if it differs from the host in `endpoints`, as behind
      a tunnel or load balancer. Every certificate from `kvstore certs node` includes the name `kvstore`.

    The last five can also be given in the URL: `kvstore://10.0.0.1:7421?ca=ca.pem&certificate=shop.pem`.

    Raises `ValueError` if an endpoint is malformed, or if there is none. Raises `StartupError` with the code
    `certificate_unusable`, `key_mismatch` or `file_not_private` if one of the files cannot be used.
    """
    if cluster_id and not (isinstance(cluster_id, str) and cluster_id.isascii() and len(cluster_id) <= 255):
        raise ValueError("cluster_id must be a cluster id as shown by `kvstore status --output json`")
    cluster = parse_cluster(
        endpoints, cluster_file=cluster_file, ca=ca, certificate=certificate, key=key, server_name=server_name
    )
    return DualClient(
        cluster.addresses,
        timeout_s=timeout_s,
        cluster_id=cluster_id,
        cluster_file=cluster.cluster_file,
        update_cluster_file=update_cluster_file,
        credentials=cluster.credentials,
        tls=create_client_tls(cluster),
    )


def connect_sync(
    endpoints: str | None = None,
    *,
    timeout_s: float = defaults.TIMEOUT_S,
    cluster_id: str = "",
    update_cluster_file: bool = True,
    cluster_file: str = "",
    ca: str = "",
    certificate: str = "",
    key: str = "",
    server_name: str = "",
) -> SyncClient:
    """Return a blocking client for the cluster at `endpoints`. All threads of the process can share it.

        kv = kvstore.connect_sync("127.0.0.1:7421,127.0.0.1:7422")
        kv.put(("user", 1), "Ada")
        kv.close()

    See `connect` for the arguments and errors. Under gevent or eventlet, raises `StartupError` (`threads_patched`).
    With `--preload`, gunicorn patches threads only after the fork, so each call raises it instead.
    """

    client = connect(
        endpoints,
        timeout_s=timeout_s,
        cluster_id=cluster_id,
        cluster_file=cluster_file,
        update_cluster_file=update_cluster_file,
        ca=ca,
        certificate=certificate,
        key=key,
        server_name=server_name,
    )
    return SyncClient(lambda: client)
