"""The exceptions that kvstore raises, and their error codes.

Errors fall into three families, according to what the caller can do:

- `Refused`: the store rejected the request, and nothing changed. Fix the request, or the condition that it ran into.
- `Unavailable`: the request did not take effect, but may succeed later. The client retries until it times out.
- `OutcomeUnknown`: the request may or may not have taken effect. Read the records before deciding what to do.

Operators may also see `StartupError`, which explains why a process cannot start and how to fix it.

Commonly handled errors have their own subclass. As with `OSError` and errno, the code selects the subclass:
`Refused("…", code="conflict")` is a `Conflict`.

Codes are stable, whereas messages may change. `CODES` lists every code.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Self

from kvstore.protocol.keys import show_key

if TYPE_CHECKING:
    from kvstore.protocol.model import ErrorFacts

# Keys in error messages are truncated to this many characters.
_KEY_DISPLAY_MAX = 200


class KvError(Exception):
    """Base class for all kvstore errors.

    - `code`: a stable, machine-readable identifier.
    - `message`: a description of what happened and what to do next.
    - `operation`: the path to the rejected operation in a transaction. `(2,)` is the third operation, and `(2, 0)` is
      the first operation of the transaction nested there. Empty if no single operation caused the error.
    - `key`: the affected key or the start of the affected range, if any.
    - `written`, `uncertain`: how far `put_many` got, if it raised the error.
    """

    default_code = "internal"
    written = 0
    uncertain = 0
    _facts: ErrorFacts | None = None

    def __new__(cls, *_: object, code: str | None = None, **__: object) -> Self:
        subclass = _CLASSES.get(code or "", cls)
        return super().__new__(subclass if issubclass(subclass, cls) else cls)

    def __init__(
        self, message: str, *, code: str | None = None, operation: tuple[int, ...] = (), key: bytes | None = None
    ) -> None:
        super().__init__(message)
        self.code = code or self.default_code
        self.message = message
        self.operation = operation
        self.key = key

    def _with_facts(self, facts: ErrorFacts | None) -> Self:
        self._facts = facts
        return self

    def _reword(self, message: str) -> None:
        self.message = message
        self.args = (message,)

    def _add_advice(self, advice: str) -> None:
        self._reword(f"{self.message}; {advice}")

    def __str__(self) -> str:
        key_suffix = f" (key: {show_key(self.key)[:_KEY_DISPLAY_MAX]})" if self.key else ""
        return f"{self.message}{key_suffix} [{self.code}]"


class Refused(KvError):
    """The store rejected the request, and nothing changed. Retrying will not help unless `is_transient` is true."""

    default_code = "invalid_request"

    @property
    def is_transient(self) -> bool:
        """Whether the same request can succeed later, for example after space is freed or a rotated secret is reloaded.

        Some causes persist until an operator intervenes, so limit your retries.
        """
        return self.code in _TRANSIENT_CODES


class Conflict(Refused):
    """A transaction was aborted because another client changed data that it read. `key` is one of the changed keys."""

    default_code = "conflict"


class ConditionFailed(Refused):
    """A write was made in the block of a lock that was lost, or a condition passed to `transaction` or
    `run_transaction` is false."""

    default_code = "condition_failed"


class OutOfRange(Refused):
    """An `Add` would take the number at `key` below its `min` or above its `max`."""

    default_code = "out_of_range"


class NotANumber(Refused):
    """An `Add` found a value at `key` that is not a 64-bit integer."""

    default_code = "not_a_number"


class RecordExists(Refused):
    """A create-only write found an existing record at `key`."""

    default_code = "record_exists"


class RecordMismatch(Refused):
    """The record at `key` does not match the type of the collection it was read from, or one of its indexes."""

    default_code = "record_mismatch"


class NotUnique(Refused):
    """The record at `key` would have the same value in the unique `index` as the one at `other_key`.

    `other_key` is None if the client may not read that record.
    """

    default_code = "not_unique"
    index = ""
    other_key: bytes | None = None


class KeyReused(Refused):
    """The `once` key of `run_transaction` was already used with other arguments or another function."""

    default_code = "key_reused"


class LeaseNotFound(Refused):
    """The lease has expired, was revoked, or never existed. `key` is the record being attached to it, if any."""

    default_code = "lease_not_found"


class AccessDenied(Refused):
    """The client's access key lacks a required permission, which the message names."""

    default_code = "access_denied"


class QuotaExceeded(Refused):
    """The store is full. It accepts deletes, but no new records."""

    default_code = "quota_exceeded"


class RevisionCompacted(Refused):
    """This revision has been compacted away. Read the current records, and continue from there."""

    default_code = "revision_compacted"


class Unavailable(KvError):
    """The request did not take effect. The same request may succeed later."""

    default_code = "unavailable"


class LockHeld(Unavailable):
    """The lock did not become free within `wait_s`."""

    default_code = "lock_held"


class OutcomeUnknown(KvError):
    """The request may have taken effect, or may still do so. Retrying could apply it twice, so use `run_transaction`
    with a `once` key, as `kvstore docs store/guide` shows."""

    default_code = "outcome_unknown"


class StartupError(KvError):
    """A node cannot start or join, or a client cannot use its certificate or native threads. Nothing was changed."""

    default_code = "startup_failed"


class InternalError(KvError):
    """A bug in kvstore. The node stops rather than diverge from the other replicas."""

    default_code = "internal"


_CLASSES: dict[str, type[KvError]] = {
    cls.default_code: cls for cls in (*Refused.__subclasses__(), *Unavailable.__subclasses__())
}

# All error codes, by family. Choose the family of a new code by what the caller should do about it.
REFUSED_CODES = frozenset(
    {
        "invalid_request",  # a field has an invalid value
        "malformed_frame",  # not a valid frame of the native protocol
        "unknown_request",  # the node does not support this request type
        "frame_too_large",
        "version_mismatch",  # the peer speaks another protocol version, or its release is too old
        "wrong_cluster",  # the cluster id or token belongs to another cluster
        "tls_required",  # plaintext connection to a TLS port
        "tls_not_offered",  # TLS connection to a plaintext port
        "tls_failed",  # the handshake failed for a reason unrelated to certificates
        "certificate_missing",  # the peer requires a certificate
        "certificate_untrusted",  # not signed by a CA that the peer trusts
        "certificate_expired",
        "certificate_not_valid_yet",
        "certificate_mismatch",  # issued for a different name
        "certificate_revoked",
        "certificate_wrong_purpose",  # issued for the wrong role (node, client or server)
        "certificate_unknown",  # `kvstore certs revoke` found no sign of a certificate with this name
        "too_many_revocations",
        "certificate_refused",  # rejected by the peer without a specific reason
        "unauthenticated",  # the access key is missing, unknown or removed, or the secret is wrong
        "access_denied",  # the access key lacks a required permission
        "access_key_exists",
        "access_key_unknown",
        "access_key_rotating",  # the key already has two valid secrets
        "too_many_access_keys",
        "admin_key_needed",  # the change would leave the cluster without an admin key
        "append_only_weakened",  # `kvstore access` would let a key change or expire append-only records
        "key_too_large",
        "key_empty",
        "value_too_large",
        "request_too_large",
        "result_too_large",
        "range_too_large",  # the request would scan or replace too many records
        "too_many_operations",
        "invalid_range",
        "duplicate_key",  # a key written more than once in one transaction
        "not_a_number",  # Add on a value that is not a signed 64-bit decimal integer
        "out_of_range",  # the result of Add would be outside [min, max]
        "overflow",  # the result of Add would be outside the signed 64-bit range
        "lease_not_found",  # it was never granted, was revoked, or has expired
        "lease_exists",
        "record_exists",  # an Append, or a put with append-only permission, would overwrite a record
        "record_mismatch",  # a record does not match its collection's type or indexes
        "not_unique",  # another record has the same value in a unique index
        "index_missing",  # the index did not exist, or was incomplete, at the revision that was read
        "index_changed",  # an index of this name has another definition
        "too_many_indexes",
        "lock_not_held",
        "quota_exceeded",  # the store has reached its quota and rejects new persistent records
        "lease_full",  # too many records attached to one lease
        "too_many_leases",
        "too_many_watches",  # on one connection
        "revision_compacted",
        "revision_in_future",
        "history_diverged",  # the cluster has lost revisions that a backup follower has seen
        "backup_behind",  # compaction would discard changes that a backup follower has not saved yet
        "export_ended",  # the node closed the export that a backup was reading
        "session_expired",  # unknown or expired session
        "stale_sequence",  # the client has already acknowledged this sequence number
        "too_many_sessions",
        "session_full",  # too many unacknowledged responses
        "conflict",  # data read by an optimistic transaction has since changed
        "condition_failed",  # a lock was lost, or an optimistic transaction's condition is false (raised by the client)
        "key_reused",  # a transaction's `once` key belongs to another request (raised by the client)
        "member_exists",
        "member_unknown",
        "node_identity_changed",  # a known member reconnected with a different node id
        "member_unreachable",  # the leader has no contact with this member
        "wrong_node",  # another node responds at the member's address
        "member_running",  # `kvstore recover` found that another member is running
        "would_lose_quorum",
        "not_learner",
        "not_voter",  # a learner cannot become leader
        "not_caught_up",
        "snapshot_declined",  # a peer under repair is waiting for a different snapshot; raises no alarm
        "cannot_remove_leader",
        "dev_not_running",  # --dev names a directory in which no `kvstore dev` is running
        "members_fixed",  # nodes cannot join or leave the store of `make shop`
        "backup_damaged",  # truncated, modified, or not a backup
        "backup_unauthenticated",  # not signed with the given key: forged, unsigned, or from 2.0.0 or earlier
        "backup_format_newer",
        "backup_format_older",
        "backup_incomplete",  # the backup directory does not contain the requested state
        "backup_time_unclear",  # a commit could be either before or after the requested time
        "backup_revision_unclear",  # the revision was used twice because the cluster's disks were rolled back
    }
)
UNAVAILABLE_CODES = frozenset(
    {
        "unavailable",
        "not_leader",
        "no_leader",
        "overloaded",
        "storage_failed",  # the node's disk is full or failing; it rejects writes but still serves local reads
        "shutting_down",
        "membership_busy",  # one membership change at a time
        "not_a_member",  # between nodes only: a joining node is rejected until it has been added
        "transfer_failed",
        "timeout",
        "closed",
        "lock_held",  # the lock was not released before the wait timed out
        "lock_lost",  # the lock's lease has expired
        "index_not_ready",  # the index is still being built (raised by the client)
        "upgrade_pending",  # not all members support this feature yet
    }
)
# Handshake errors, which recur on every connection attempt until the credentials or settings change.
HANDSHAKE_CODES = frozenset(
    {
        "wrong_cluster",
        "version_mismatch",
        "unauthenticated",
        "tls_required",
        "tls_not_offered",
        "tls_failed",
        "certificate_missing",
        "certificate_untrusted",
        "certificate_expired",
        "certificate_not_valid_yet",
        "certificate_mismatch",
        "certificate_refused",
        "certificate_revoked",
        "certificate_wrong_purpose",
    }
)
# These errors are not caused by the request itself, so it may succeed later.
_TRANSIENT_CODES = HANDSHAKE_CODES | {
    "conflict",
    "revision_compacted",  # a paginated read was too slow
    "quota_exceeded",
    "too_many_leases",
    "too_many_sessions",
    "backup_behind",
}
UNKNOWN_CODES = frozenset({"outcome_unknown"})
STARTUP_CODES = frozenset(
    {
        "startup_failed",
        "data_dir_in_use",
        "data_format_newer",
        "data_format_older",
        "data_dir_not_empty",  # a new node requires an empty directory
        "data_dir_mismatch",  # the directory belongs to another node or cluster
        "wal_damaged",
        "state_damaged",
        "log_conflict",  # the leader's log contradicts an entry that this node has committed
        "duplicate_node",  # the directory is a copy, and the original node is running
        "address_in_use",
        "address_not_loopback",
        "certificate_unusable",  # a certificate file is missing or invalid
        "key_unusable",  # not a backup encryption key, or the wrong one for this backup
        "key_mismatch",  # the private key belongs to another certificate
        "not_installed",  # requires the `server` extra, or a Unix-only feature
        "engine_unsupported",  # `raft/engine.py` does not support the installed pysyncobj version
        "threads_patched",  # the blocking client cannot run under gevent or eventlet
        "removed_from_cluster",
        "file_not_private",  # a file containing a secret is readable by other users
    }
)
CODES = REFUSED_CODES | UNAVAILABLE_CODES | UNKNOWN_CODES | STARTUP_CODES | {"internal"}


def reports_corruption(code: str, message: str) -> bool:
    """Return whether an error reports a checksum failure, in which case retrying on the same node is pointless."""
    return code == "storage_failed" and "Corruption" in message


def error_for(code: str, message: str, operation: tuple[int, ...] = ()) -> KvError:
    """Build the exception for an error code received from another process. Unknown codes map to `Refused`."""
    if code in UNAVAILABLE_CODES:
        return Unavailable(message, code=code)
    if code in UNKNOWN_CODES:
        return OutcomeUnknown(message, code=code)
    if code in STARTUP_CODES:
        return StartupError(message, code=code)
    if code == "internal":
        return InternalError(message, code=code)
    return Refused(message, code=code, operation=operation)
