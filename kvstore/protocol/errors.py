"""All errors that kvstore raises for its users. Each has a stable code.

There are three families, because a caller can do three different things:

- `Refused`: the store understood the request and refused it. Nothing changed. Correct the request, or what it met.
- `Unavailable`: the request did not take effect. It may succeed later. The client retries it until its timeout.
- `OutcomeUnknown`: the request may have taken effect or not. Read the records before you decide what to do.

Operators meet a fourth one, `StartupError`: a process that cannot start says why, and what to do.

The errors that programs often handle have a class of their own, such as `Conflict`. The code decides the class, as the
number of an `OSError` does: `Refused("…", code="conflict")` is a `Conflict`.

A code never changes its meaning, but a message may change. `CODES` lists all codes.
"""

from __future__ import annotations

from typing import Self

from kvstore.protocol.keys import show_key

# A message shows this many characters of a key.
_SHOWN_MAX = 200


class KvError(Exception):
    """Base of all kvstore errors.

    - `code`: stable, for programs.
    - `message`: what happened and what to do next, for people.
    - `operation`: the path to the refused operation of a transaction. `(2,)` is its third operation, and `(2, 0)` is
      the first one of the transaction that is nested there. Empty if the error is not about a single operation.
    - `key`: the key, or the start of the range, that the error is about. None if it is not about one.
    """

    default_code = "internal"

    def __new__(cls, *_: object, code: str | None = None, **__: object) -> Self:
        exact = _CLASSES.get(code or "", cls)
        return super().__new__(exact if issubclass(exact, cls) else cls)

    def __init__(
        self, message: str, *, code: str | None = None, operation: tuple[int, ...] = (), key: bytes | None = None
    ) -> None:
        super().__init__(message)
        self.code = code or self.default_code
        self.message = message
        self.operation = operation
        self.key = key

    def __str__(self) -> str:
        about = f" (key: {show_key(self.key)[:_SHOWN_MAX]})" if self.key else ""
        return f"{self.message}{about} [{self.code}]"


class Refused(KvError):
    """The store refuses the request, and nothing has changed. Unless the refusal `is_transient`, a retry will not
    help."""

    default_code = "invalid_request"

    @property
    def is_transient(self) -> bool:
        """True if the same request can succeed later, for example when a full store has room again, or when the client
        has read its rotated secret. Some causes last until an operator acts, so limit your retries."""
        return self.code in _TRANSIENT_CODES


class Conflict(Refused):
    """Another client changed what a transaction read, so it wrote nothing. `key` is one of the keys that changed."""

    default_code = "conflict"


class OutOfRange(Refused):
    """An `Add` would take the number at `key` below its `min` or above its `max`."""

    default_code = "out_of_range"


class NotANumber(Refused):
    """An `Add` found a value at `key` that is not a 64-bit integer."""

    default_code = "not_a_number"


class RecordExists(Refused):
    """There is a record at `key`, and this write may only create one."""

    default_code = "record_exists"


class RecordMismatch(Refused):
    """The record at `key` does not fit the type of the collection through which it was read."""

    default_code = "record_mismatch"


class LeaseNotFound(Refused):
    """The lease has expired, was revoked, or never existed. `key` names the record that was to be attached to it, if
    any."""

    default_code = "lease_not_found"


class AccessDenied(Refused):
    """The client's access key lacks a right. The message says which."""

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
    """The request may have taken effect, or may still do so. Retrying could apply it twice, so add a condition that
    holds only the first time, as docs/store/guide.md shows."""

    default_code = "outcome_unknown"


class StartupError(KvError):
    """A node cannot start or join, or a client cannot use its certificate. Nothing was changed."""

    default_code = "startup_failed"


class InternalError(KvError):
    """A bug in kvstore. The node stops, so that its state does not differ from that of the others."""

    default_code = "internal"


_CLASSES: dict[str, type[KvError]] = {
    kind.default_code: kind for kind in (*Refused.__subclasses__(), *Unavailable.__subclasses__())
}

# All codes, by family. Put a new code into the family whose advice fits it.
REFUSED_CODES = frozenset(
    {
        "invalid_request",  # a field has a value that it cannot have
        "malformed_frame",  # the bytes are not a frame of the native protocol
        "unknown_request",  # this node does not know this kind of request
        "frame_too_large",
        "version_mismatch",  # the peer speaks another protocol version
        "wrong_cluster",  # the cluster id or token is that of another cluster
        "tls_required",  # a connection without TLS came to a port that needs it
        "tls_not_offered",  # a connection with TLS came to a port that has none
        "tls_failed",  # the handshake failed, and not because of a certificate
        "certificate_missing",  # the other side wants one
        "certificate_untrusted",  # it is not signed by a CA that the other side trusts
        "certificate_expired",
        "certificate_not_valid_yet",
        "certificate_mismatch",  # it has another name
        "certificate_revoked",
        "certificate_wrong_purpose",  # it is for a node, a client or a server, and another one is needed
        "too_many_revocations",
        "certificate_refused",  # the other side does not accept it, and does not say exactly why
        "unauthenticated",  # the client shows no access key, or one that is unknown or removed, or a wrong secret
        "access_denied",  # the access key lacks a right, which the message names
        "access_key_exists",
        "access_key_unknown",
        "access_key_rotating",  # two secrets of the key are valid already
        "too_many_access_keys",
        "admin_key_needed",  # without an admin key, nobody could change access keys any more
        "key_too_large",
        "key_empty",
        "value_too_large",
        "request_too_large",
        "result_too_large",
        "range_too_large",  # the request would scan or replace too many records
        "too_many_operations",
        "invalid_range",
        "duplicate_key",  # a key written more than once in one transaction
        "not_a_number",  # an Add met a value that is not a signed 64-bit decimal number
        "out_of_range",  # Add would leave [min, max]
        "overflow",  # Add would leave the signed 64-bit range
        "lease_not_found",  # it was never granted, was revoked, or has expired
        "lease_exists",
        "record_exists",  # an Append, or a put of an access key that may only append there, has met a record
        "record_mismatch",  # a record does not fit the type of its collection; only the client finds this
        "lock_not_held",
        "quota_exceeded",  # the store is as large as its quota allows: it refuses new lasting records
        "lease_full",  # too many records under one lease
        "too_many_leases",
        "too_many_watches",  # on one connection
        "revision_compacted",
        "revision_in_future",
        "history_diverged",  # the cluster has lost revisions that a follower of backups has seen
        "backup_behind",  # a compaction would forget changes that a follower of backups has not saved yet
        "export_ended",  # the node from which a backup is read has closed its export
        "session_expired",  # unknown or expired session
        "stale_sequence",  # the client has said before that it needs no response to this request
        "too_many_sessions",
        "session_full",  # too many responses that the client has not acknowledged
        "conflict",  # others have changed what an optimistic transaction read
        "member_exists",
        "member_unknown",
        "node_identity_changed",  # a known name came back with another node id
        "member_unreachable",  # the leader does not hear from this member
        "wrong_node",  # another node responds at the member's address
        "would_lose_quorum",
        "not_learner",
        "not_voter",  # a learner cannot become leader
        "not_caught_up",
        "snapshot_declined",  # a peer that is being repaired waits for another snapshot, which is no cause for an alarm
        "cannot_remove_leader",
        "backup_damaged",  # cut, changed, or not a backup
        "backup_unauthenticated",  # not signed with the given key: forged, of 2.0.0 or earlier, or made without keys
        "backup_format_newer",
        "backup_format_older",
        "backup_incomplete",  # the directory of backups does not have the state that was asked for
        "backup_time_unclear",  # a commit may have been before the time that was asked for, or after it
        "backup_revision_unclear",  # the cluster has had this revision twice, because its disks were rolled back
    }
)
UNAVAILABLE_CODES = frozenset(
    {
        "unavailable",
        "not_leader",
        "no_leader",
        "overloaded",
        "storage_failed",  # the disk of this node is full or broken: it refuses writes and still serves local reads
        "shutting_down",
        "membership_busy",  # one membership change at a time
        "not_a_member",  # only between nodes: one that joins is refused until it was added
        "transfer_failed",
        "timeout",  # no response came in time
        "closed",
        "lock_held",  # others held the lock for as long as this caller would wait
        "lock_lost",  # the lease of the lock has expired
        "upgrade_pending",  # not all members understand this feature yet
    }
)
# Refusals of a connection. Each handshake fails in the same way until credentials or settings change.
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
# The cause of these refusals is outside the request, so the same request can succeed later.
_TRANSIENT_CODES = HANDSHAKE_CODES | {
    "conflict",
    "revision_compacted",  # a request that reads in parts was too slow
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
        "data_dir_not_empty",  # a new node needs an empty directory, and this one has files of something else
        "data_dir_mismatch",  # the directory belongs to another node or cluster
        "wal_damaged",
        "state_damaged",
        "address_in_use",
        "address_not_loopback",
        "certificate_unusable",  # a file is missing, or is not what it should be
        "key_unusable",  # this is not a key for encrypted backups, or not the one for this backup
        "key_mismatch",  # the private key belongs to another certificate
        "not_installed",  # a package that only the extra `server` brings, or a feature that only Unix has
        "engine_unsupported",  # another version of pysyncobj than the one that `raft/engine.py` was written for
        "removed_from_cluster",
        "file_not_private",  # other users of the machine can read a file with a secret
    }
)
CODES = REFUSED_CODES | UNAVAILABLE_CODES | UNKNOWN_CODES | STARTUP_CODES | {"internal"}


def reports_corruption(code: str, message: str) -> bool:
    """Return whether a node has failed because of a wrong checksum, so that a retry there is useless."""
    return code == "storage_failed" and "Corruption" in message


def error_for(code: str, message: str, operation: tuple[int, ...] = ()) -> KvError:
    """Return the error for a code that came from another process. A code that this version does not know is
    `Refused`."""
    if code in UNAVAILABLE_CODES:
        return Unavailable(message, code=code)
    if code in UNKNOWN_CODES:
        return OutcomeUnknown(message, code=code)
    if code in STARTUP_CODES:
        return StartupError(message, code=code)
    if code == "internal":
        return InternalError(message, code=code)
    return Refused(message, code=code, operation=operation)
