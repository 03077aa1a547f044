"""Names that are not part of the stable API. Any release may change or remove them.

Applications need only `import kvstore`. This module exists for the services in this repository, which are released
together with the store. It contains:

- the low-level queue that `Client.queue` is built on: `Queue`, `Worker`, its task factory and the types of jobs;
- `max_staleness`, which moves the reads in a block to a replica;
- `clean_up`, which finishes its work even if the caller is cancelled;
- helpers for TLS servers, for the expiry of certificates, and for the keys and revisions that the store generates;
- what is needed to read backup keys, to verify a continuous backup's manifest, to compare it with the store, and to
  name a restore point;
- helpers that create owner-only files and directories, and sync them to disk;
- `open_node_copy`, which reads a copy of a stopped node's directory;
- the classes of objects that the client returns and that a program never constructs, such as `NodeStatus`. The
  attributes and methods that the stable API documents for these objects are stable, but the class names are not.
"""

from __future__ import annotations

from kvstore.backup.authentication import WriteKey, is_signed
from kvstore.backup.key_file import KeyFile
from kvstore.backup.times import format_time, parse_time
from kvstore.client.client import client_certificate_expiry
from kvstore.client.collections.collection import TransactionCollection
from kvstore.client.collections.lookups import TransactionLookup
from kvstore.client.queue.attempts import AttemptOutcome, JobLost, JobRun
from kvstore.client.queue.failures import create_isolated_task
from kvstore.client.queue.jobs import Job, ParkedJob, Queue
from kvstore.client.queue.typed import QueueInTransaction
from kvstore.client.queue.worker import Worker
from kvstore.client.staleness import max_staleness
from kvstore.client.sync import SyncQueueInTransaction, SyncTransactionCollection
from kvstore.embedded import open_node_copy
from kvstore.protocol.limits import EMBEDDED_NODE
from kvstore.protocol.model import (
    RESTORED_AHEAD,
    ROLLBACK_PROBLEM,
    AccessKey,
    AccessSecret,
    BackupResult,
    CompactResult,
    DigestResult,
    DoneResult,
    LeaseResult,
    LeaseStatus,
    Member,
    NodeEvent,
    NodeReport,
    NodeStatus,
    OperationResult,
    PeerStatus,
    PrefixSize,
    ReadChanges,
    SlowRequest,
    append_key,
)
from kvstore.system.cancellation import clean_up
from kvstore.system.files.disk import sync as sync_file
from kvstore.system.files.disk import sync_directory
from kvstore.system.files.private import is_private, make_private_directory, private_opener
from kvstore.system.tls.certificates import EXPIRY_WARNING_S, Reloader
from kvstore.system.tls.https import TlsProtocolFactory, accept_tls

__all__ = [
    "EMBEDDED_NODE",
    "EXPIRY_WARNING_S",
    "RESTORED_AHEAD",
    "ROLLBACK_PROBLEM",
    "AccessKey",
    "AccessSecret",
    "AttemptOutcome",
    "BackupResult",
    "CompactResult",
    "DigestResult",
    "DoneResult",
    "Job",
    "JobLost",
    "JobRun",
    "KeyFile",
    "LeaseResult",
    "LeaseStatus",
    "Member",
    "NodeEvent",
    "NodeReport",
    "NodeStatus",
    "OperationResult",
    "ParkedJob",
    "PeerStatus",
    "PrefixSize",
    "Queue",
    "QueueInTransaction",
    "ReadChanges",
    "Reloader",
    "SlowRequest",
    "SyncQueueInTransaction",
    "SyncTransactionCollection",
    "TlsProtocolFactory",
    "TransactionCollection",
    "TransactionLookup",
    "Worker",
    "WriteKey",
    "accept_tls",
    "append_key",
    "clean_up",
    "client_certificate_expiry",
    "create_isolated_task",
    "format_time",
    "is_private",
    "is_signed",
    "make_private_directory",
    "max_staleness",
    "open_node_copy",
    "parse_time",
    "private_opener",
    "sync_directory",
    "sync_file",
]
