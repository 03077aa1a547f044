"""Data types shared by all packages: records, requests, results, events and members.

Requests and results are msgspec structs, encoded as tagged msgpack arrays so that a single C call both decodes and
validates them (`codec.py`). Tags and field positions never change. A struct with unknown fields is rejected, because
replicas must never interpret an entry differently.

**A released write and its result never change, not even by a trailing field with a default.** Defaults are encoded too,
so older nodes would exit on the first such log entry. Add a request type with a new tag instead (`versions.py`).

Keys and values are bytes. Operations and compares also accept strings and tuples, which they encode on construction
(`keys.py`). Their `__init__` stubs exist only for type checkers.

A **range** is `[start, end)`. `end=None` selects the single key `start`, and `end=b""` means no upper bound.
`prefix_end` returns the `end` that selects a prefix.

The **revision** is a store-wide counter, incremented by every transaction that changes data. A record's
`create_revision`, `mod_revision` and `version` have the same meaning as in etcd.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import IntEnum
from functools import partial
from typing import TYPE_CHECKING, NamedTuple, Union, get_args

from msgspec import Struct, StructMeta
from msgspec.structs import force_setattr

from kvstore.protocol.keys import (
    KEY_BYTES_MAX,
    POSITION_FORMAT,
    POSITION_PATTERN,
    Key,
    KeyPart,
    Position,
    Value,
    key_bytes,
    key_parts,
    value_bytes,
)

# --- limits -----------------------------------------------------------------------------------------------------------

VALUE_BYTES_MAX = 1024 * 1024
REQUEST_BYTES_MAX = 1536 * 1024
RESULT_BYTES_MAX = 1024 * 1024
# Bytes and work bound a transaction (`state/budget.py`). This count only bounds decoding and validation, which cannot
# pause, to about 20 ms. It must not exceed `LEASE_KEYS_MAX`, because a whole request has to fit in one shared lease.
TXN_OPERATIONS_MAX = 16_384
APPENDS_MAX = 10_000  # per transaction, because a `Position` numbers them with four digits
ONCE_KEY_BYTES = 16  # a hash of the caller's key
# Unacknowledged responses stored per session.
RESPONSES_MAX = 1024
LEASE_TTL_MS_MIN = 1000  # the leader checks for expired leases once a second
LEASE_TTL_MS_MAX = 10 * 365 * 24 * 3600 * 1000  # ten years: a record that should live longer needs no lease
LEASE_KEYS_MAX = 16_384  # all of a lease's records are deleted in one log entry
LEASE_ID_MAX = 2**63 - 1
LEASES_PER_PAGE_MAX = 10_000
# The flow control window of a watch: how many bytes of events a node may send before the client consumes them. The
# maximum bounds the client memory used by an abandoned watch.
WATCH_WINDOW_BYTES_MIN = 64 * 1024
WATCH_WINDOW_BYTES_MAX = 16 * 1024 * 1024
# How much one request may scan across all its ranges and compares (`state/budget.py`). This takes about 0.1 s, at 1 us
# per record and 1 to 2 ms per MiB read from disk. The results of `apply` depend on these limits and the following ones,
# so changing them requires a new cluster version.
SCANNED_MAX = 100_000
SCANNED_BYTES_MAX = 64 * 1024 * 1024
# How much one request may delete or replace. This takes about 0.1 s (3 us per record, 2 ms per MiB) and 80 MB of
# memory, because each record is also copied into the write batch and into RocksDB's buffer.
REPLACED_MAX = 25_000
REPLACED_BYTES_MAX = 32 * 1024 * 1024
LEASE_BYTES_MAX = REPLACED_BYTES_MAX  # a lease's records, including keys, are deleted together
# How many records and bytes beyond the returned page a request may scan to compute `RangeResult.count`. This is enough
# to report "more than a thousand", and takes a millisecond.
COUNT_AHEAD_MAX = 1000
COUNT_AHEAD_BYTES_MAX = 4 * 1024 * 1024
# A digest page ends once it reaches either limit. Reading and hashing it takes about 10 ms (1 us per record, 2 ms per
# MiB).
DIGEST_RECORDS_MAX = 10_000
DIGEST_BYTES_MAX = 4 * 1024 * 1024
# Records per export page. Reading and encoding 4,000 small records takes about 5 ms.
EXPORT_RECORDS_MAX = 4_000
# Every node keeps all access keys in memory. A thousand is enough for several hundred applications and users. If a key
# needs more or longer prefixes, move its records under a common prefix.
ACCESS_KEYS_MAX = 1_000
ACCESS_PREFIXES_MAX = 64
ACCESS_PREFIX_BYTES_MAX = 256
# The whole revocation list must fit in one result. X.509 limits a common name to 64 characters.
REVOKED_NAMES_MAX = 10_000
REVOKED_NAME_BYTES_MAX = 64
BACKUP_PROBLEM_LENGTH_MAX = 500  # a few sentences
# Redis commands per request. Applications often send thousands of commands in one transaction.
COMMANDS_MAX = 10_000
# Limits for a block that is too large for one request and is uploaded in chunks (`kvstore/redis/internal/uploads.py`).
# The whole block stays in memory while it runs, and more commands or arguments would exceed the work limit anyway.
# Watched keys count as arguments.
BLOCK_BYTES_MAX = 32 * 1024 * 1024
BLOCK_COMMANDS_MAX = 100_000
BLOCK_ARGUMENTS_MAX = 1_000_000
# Records that one block may write or delete. Buffering them takes about 200 MB.
BLOCK_RECORDS_MAX = 250_000
BLOCKS_MAX = 4_096  # even a skipped block gets a short response, and all responses must fit in one frame
COMMANDS_ROOT_BYTES_MAX = 64
DATABASE_COUNT = 16  # the Redis default
TXN_DEPTH_MAX = 8  # bounds the recursion for nested transactions
INT64_MIN, INT64_MAX = -(2**63), 2**63 - 1

# A restored store starts this many revisions after its backup, to skip any revisions used since. At 10,000 writes per
# second, that covers eleven days. Lease ids are 63 bits and derived from log indexes, which allows for 10,000 restores.
RESTORED_AHEAD = 10**10
# How long compaction waits for a backup follower. After that, freeing space matters more than a gap in the backup.
COMPACTION_WAIT_S = 60.0

Fingerprint = tuple[int, int]
"""A revision, and a checksum of all writes up to it.

A cluster whose disks are rolled back reuses the lost revisions, but with different checksums. A reader detects this by
sending its last fingerprint when it resumes.
"""


def prefix_end(prefix: Key) -> bytes:
    """Return the smallest key above all keys that start with `prefix`, or `b""` (no bound) if there is none."""
    trimmed = key_bytes(prefix, "prefix").rstrip(b"\xff")
    return trimmed[:-1] + bytes([trimmed[-1] + 1]) if trimmed else b""


def key_after(key: Key) -> bytes:
    """Return the smallest key after `key`, or `b""` (no bound) if there is none.

    Use `key_after(last)` as the start of a range to resume after `last`, or as the end to include it.
    """
    key = key_bytes(key)
    return key + b"\0" if len(key) < KEY_BYTES_MAX else prefix_end(key)


def in_range(key: bytes, start: bytes, end: bytes | None) -> bool:
    """Return whether `key` is in the range `[start, end)`."""
    return key == start if end is None else start <= key and (not end or key < end)


def append_key(prefix: Key, revision: int, number: int = 0) -> bytes:
    """Return the key that an `Append` creates at `revision`. `number` is its index among the revision's appends.

    append_key(b"log/", 42)  # b"log/0000000000000000042-0000"
    """
    return key_bytes(prefix, "prefix") + POSITION_FORMAT % (revision, number)


APPEND_SUFFIX_BYTES = len(append_key(b"", INT64_MAX))


def has_append_suffix(key: bytes) -> bool:
    """Return whether an `Append` could create this key."""
    return POSITION_PATTERN.fullmatch(key[-APPEND_SUFFIX_BYTES:]) is not None


def append_position(key: bytes) -> Position:
    """Parse the `Position` at the end of a key created by `Append`. The prefix may be omitted.

    Raises `ValueError` if the key does not end in a position.
    """
    match = POSITION_PATTERN.fullmatch(key[-APPEND_SUFFIX_BYTES:])
    if match is None:
        raise ValueError(
            f"an appended key must have a suffix such as {append_key(b'', 42)!r}, not {key[-APPEND_SUFFIX_BYTES:]!r}"
        )
    return Position(int(match[1]), int(match[2]))


# --- records ---------------------------------------------------------------------------------------------------------


class Record(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False):
    """A key and its value at some revision. `version` starts at 1 and increases with each write to the key."""

    key: bytes
    value: bytes
    create_revision: int
    mod_revision: int
    version: int
    lease: int = 0

    @property
    def parts(self) -> tuple[KeyPart, ...]:
        """The key as a tuple. Raises `ValueError` if it is not a tuple key."""
        return key_parts(self.key)

    @property
    def text(self) -> str:
        """The value as a string. Raises `ValueError` if it is not valid UTF-8."""
        return self.value.decode()


# --- access keys -----------------------------------------------------------------------------------------------------

ANYBODY = "anybody"
"""The name of the access key for anonymous clients, who have full access until the first key is created."""


class AccessSecret(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False):
    """The hash of an access key's secret. It expires at log time `until_ms` (0: never). `number` is never reused."""

    number: int
    sha256: bytes
    until_ms: int = 0


class AccessKey(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False):
    """A client's name and permissions.

    `read` and `write` list the prefixes that the client may access, and `admin` grants full access. `number` is never
    reused. Two `secrets` are valid during a rotation.

    Under the `append` prefixes, the client may only create records, regardless of `write`. It may attach them only to a
    lease with at least `retention_ms` remaining. If `retention_ms` is 0, it may not use leases there.
    """

    name: str
    number: int
    read: tuple[bytes, ...]
    write: tuple[bytes, ...]
    admin: bool
    secrets: tuple[AccessSecret, ...] = ()
    append: tuple[bytes, ...] = ()
    retention_ms: int = 0


# --- operations, standalone or in a transaction -----------------------------------------------------------------------


class Put(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=1):
    """Set `key` to `value`. `lease` is the id of the record's lease, or 0 for none. With `prev`, the result includes
    the old record.

    A negative `lease` is a time to live in milliseconds, as returned by `lease_for(60)`.
    """

    key: bytes
    value: bytes
    lease: int = 0
    prev: bool = False

    if TYPE_CHECKING:

        def __init__(self, key: Key, value: Value, lease: int = 0, prev: bool = False) -> None: ...

    def __post_init__(self) -> None:
        if type(self.key) is not bytes or type(self.value) is not bytes:
            force_setattr(self, "key", key_bytes(self.key))
            force_setattr(self, "value", value_bytes(self.value))


def unnamed_end_error(call: str) -> TypeError:
    """Return the error for a second positional key, which could mean two keys or everything between them."""
    return TypeError(
        f"{call} takes one key, and nothing was deleted. To delete every key from a up to b, name the end: "
        f"{call}(a, end=b). To delete both a and b, delete each: kv.txn(success=[kvstore.Delete(a), kvstore.Delete(b)])"
    )


class _NamedEnd(StructMeta):
    """Makes the constructor reject a positional `end`. Decoding bypasses it."""

    def __call__(self, *args: object, **kwargs: object) -> object:
        if len(args) > 1:
            raise unnamed_end_error(self.__name__)
        return super().__call__(*args, **kwargs)


class Delete(Struct, metaclass=_NamedEnd, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=2):
    """Delete a key, or with `end=` a range. With `prev=True`, the result includes the deleted records."""

    start: bytes
    end: bytes | None = None
    prev: bool = False

    if TYPE_CHECKING:

        def __init__(self, start: Key, *, end: Key | None = None, prev: bool = False) -> None: ...

    def __post_init__(self) -> None:
        if type(self.start) is not bytes or self.end is not None:
            _encode_range(self, "start")

    def __reduce__(self) -> tuple[Callable[[bytes], Delete], tuple[bytes]]:
        """Support `pickle` and `deepcopy`, which would pass `end` by position."""
        return partial(Delete, end=self.end, prev=self.prev), (self.start,)


class SortBy(IntEnum):
    KEY = 0
    VERSION = 1
    CREATE_REVISION = 2
    MOD_REVISION = 3
    VALUE = 4


class Range(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=3):
    """Read a key or a range.

    - `limit`: the maximum number of records to return, or 0 for no limit. The size of a result is always capped. If
      `more` is true in the result, read the next page starting after the last key.
    - `revision`: the revision to read at, or 0 for the latest.
    - `count_only`: return only the number of records. If `more` is true, the request ran out of budget, and the result
      contains a single record with the last key counted.

    `count` in the result is the number of records in the whole range. If `more` is true, it is a lower bound, because
    the store counts at most `COUNT_AHEAD_MAX` records past the page.
    """

    start: bytes
    end: bytes | None = None
    limit: int = 0
    revision: int = 0
    keys_only: bool = False
    count_only: bool = False
    reverse: bool = False
    sort: SortBy = SortBy.KEY

    if TYPE_CHECKING:

        def __init__(
            self,
            start: Key,
            end: Key | None = None,
            limit: int = 0,
            revision: int = 0,
            keys_only: bool = False,
            count_only: bool = False,
            reverse: bool = False,
            sort: SortBy = SortBy.KEY,
        ) -> None: ...

    def __post_init__(self) -> None:
        if type(self.start) is not bytes or self.end is not None:
            _encode_range(self, "start")


class Add(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=4):
    """Add `delta` to a value stored as a signed 64-bit decimal integer. A missing key counts as 0. The lease is kept.

    The whole transaction is rejected if the value is not a number, or if the sum overflows or is outside `[min, max]`.
    """

    key: bytes
    delta: int
    min: int | None = None
    max: int | None = None

    if TYPE_CHECKING:

        def __init__(self, key: Key, delta: int, min: int | None = None, max: int | None = None) -> None: ...

    def __post_init__(self) -> None:
        if type(self.key) is not bytes:
            force_setattr(self, "key", key_bytes(self.key))


class Append(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=6):
    """Create a record with a generated key. `value` and `lease` are as for `Put`.

    The key consists of `prefix`, the transaction's revision, and the index of the append within the transaction
    (`append_key`), so keys with the same prefix sort in commit order.

    The whole transaction is rejected with `record_exists` if the key already exists, or with `duplicate_key` if a later
    operation in it writes or deletes the key.
    """

    prefix: bytes
    value: bytes
    lease: int = 0

    if TYPE_CHECKING:

        def __init__(self, prefix: Key, value: Value, lease: int = 0) -> None: ...

    def __post_init__(self) -> None:
        if type(self.prefix) is not bytes or type(self.value) is not bytes:
            force_setattr(self, "prefix", key_bytes(self.prefix, "prefix"))
            force_setattr(self, "value", value_bytes(self.value))


class PutOnce(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=7):
    """Store a transaction's result for `ttl_ms`, where only `GetOnce` with the same access key finds it.

    `key` has `ONCE_KEY_BYTES`. If it already has a result, the whole transaction is rejected with `conflict`.
    """

    key: bytes
    value: bytes
    ttl_ms: int


class Target(IntEnum):
    """The field that a `Compare` tests. `COUNT` is the number of records in its range."""

    VALUE = 0
    NUMBER = 1
    VERSION = 2
    CREATE_REVISION = 3
    MOD_REVISION = 4
    LEASE = 5
    COUNT = 6


class Relation(IntEnum):
    EQUAL = 0
    NOT_EQUAL = 1
    LESS = 2
    GREATER = 3


class Compare(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False):
    """A condition on the state before the transaction.

    For an absent key, `NUMBER`, `VERSION`, `LEASE`, `COUNT` and both revisions are 0. There is no value, so a
    condition on `VALUE` is false whatever the relation.

    With `end`, the condition must hold for every record of the range. In an empty range it holds, except for `COUNT`.
    `operand` is bytes or a string for `VALUE`, and an int for every other target.
    """

    key: bytes
    target: Target
    relation: Relation
    operand: bytes | int
    end: bytes | None = None

    if TYPE_CHECKING:

        def __init__(
            self, key: Key, target: Target, relation: Relation, operand: Value | int, end: Key | None = None
        ) -> None: ...

    def __post_init__(self) -> None:
        if type(self.key) is not bytes or self.end is not None:
            _encode_range(self, "key")
        operand: object = self.operand
        if isinstance(operand, str):
            force_setattr(self, "operand", value_bytes(operand, "operand"))

    def __bool__(self) -> bool:
        raise TypeError("a condition can only be evaluated by the store: use `if kv.txn(compare=[condition])`")


def _encode_range(part: Delete | Range | Compare, start_field: str) -> None:
    force_setattr(part, start_field, key_bytes(getattr(part, start_field)))
    if part.end is not None:
        force_setattr(part, "end", key_bytes(part.end, "end"))


def absent(key: Key) -> Compare:
    """Return a condition that holds if there is no record with this key."""
    return Compare(key, Target.VERSION, Relation.EQUAL, 0)


def present(key: Key) -> Compare:
    """Return a condition that holds if there is a record with this key."""
    return Compare(key, Target.VERSION, Relation.GREATER, 0)


def unchanged(key: Key, revision: int) -> Compare:
    """Return a condition that holds if the record's `mod_revision` equals `revision`. 0 matches a missing record."""
    return Compare(key, Target.MOD_REVISION, Relation.EQUAL, revision)


class Txn(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=5):
    """Run the `success` operations if all conditions in `compare` hold, and the `failure` operations otherwise.

    All changes are applied atomically, in one revision. A transaction may write each key only once.
    """

    compare: tuple[Compare, ...] = ()
    success: tuple[Operation, ...] = ()
    failure: tuple[Operation, ...] = ()


Operation = Union[Put, Delete, Range, Add, Append, PutOnce, Txn]
OPERATION_TYPES: frozenset[type] = frozenset(get_args(Operation))


# --- other requests ---------------------------------------------------------------------------------------------------


class OpenSession(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=16):
    """Open a session. Its id is never reused."""


class CloseSession(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=17):
    """Close the session that carries this request."""


class KeepSession(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=18):
    """Renew the session that carries this request."""


class ExpireSessions(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=19):
    """Remove sessions that have expired in log time. Only the leader proposes this."""


class Compact(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=20):
    """Discard the history before `revision`. Subsequent reads at older revisions are rejected."""

    revision: int


class GrantLease(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=21):
    """Grant a lease that expires `ttl_ms` of log time after the grant or the last keep-alive.

    `lease` is the requested id, or 0 to let the store choose one.
    """

    ttl_ms: int
    lease: int = 0


class RevokeLease(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=22):
    """Revoke a lease and delete its records."""

    lease: int


class KeepLease(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=23):
    """Renew a lease for its full TTL."""

    lease: int


class ExpireLeases(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=24):
    """Remove the leases that have expired in log time. Only the leader proposes this."""


class RaiseVersion(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=28):
    """Raise the cluster version once all members support it (`versions.py`). Only the leader proposes this."""

    version: int


class SkipRevisions(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=37):
    """Advance the revision by `RESTORED_AHEAD` and discard the history. Only disaster recovery writes this entry."""


class DescribeLease(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=25):
    """Read a lease's remaining TTL. With `keys`, also list the keys attached to it."""

    lease: int
    keys: bool = False


class ListLeases(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=26):
    """List up to `limit` lease ids greater than `after`, in order. A limit of 0 returns a full page."""

    after: int = 0
    limit: int = 0


class SetAccess(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=30):
    """Create an access key, or change its permissions.

    - `is_new`: create the key. `secret` is then the SHA-256 of its secret, or empty for certificate-only
      authentication. Without `is_new`, the key must exist, and fields set to None are left unchanged.
    - `read`, `write`: the prefixes that the key may read and write. `b""` matches all records.
    - `admin`: whether the key has full access.
    - `append`, `retention_ms`: see `AccessKey`.

    The `ANYBODY` key applies to anonymous clients and has no secret.
    """

    name: str
    is_new: bool
    read: tuple[bytes, ...] | None = None
    write: tuple[bytes, ...] | None = None
    admin: bool | None = None
    secret: bytes = b""
    append: tuple[bytes, ...] | None = None
    retention_ms: int | None = None


class RemoveAccess(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=31):
    """Remove an access key. Its connections and watches are closed."""

    name: str


class AddSecret(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=32):
    """Add a second secret to an access key, given its SHA-256. The old one expires after `overlap_ms` of log time."""

    name: str
    secret: bytes
    overlap_ms: int


class EndSecret(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=33):
    """Revoke one of an access key's two secrets by its `AccessSecret.number`. The other one becomes permanent."""

    name: str
    number: int


class ListAccess(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=34):
    """List a page of access keys in name order, starting after the name `after`."""

    after: str = ""


class RevokeCertificates(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=48):
    """Revoke all certificates for `name` issued before the Unix time `before_s`.

    The cutoff never moves backwards, except that 0 removes the revocation entirely.
    """

    name: str
    before_s: int


class ListRevoked(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=49):
    """List the certificate revocations."""


class Digest(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=27):
    """Hash the first page of records in `[start, end)` at a revision.

    The page ends once it reaches `limit` records or `limit_bytes` (including keys), so all replicas hash the same page.
    """

    start: bytes
    end: bytes
    revision: int
    limit: int
    limit_bytes: int = DIGEST_BYTES_MAX


class Export(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=29):
    """Read the next page of a point-in-time export of all records. Used for backups.

    `export=0` starts a new export. Pages are numbered from 0 and read in order, and only the most recent one can be
    reread. `limit` is the page size in records, up to `EXPORT_RECORDS_MAX`, or 0 to let the node choose.
    """

    export: int = 0
    page: int = 0
    limit: int = 0


class ReadChanges(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=60):
    """Read a page of changes with their commit times. Used by `kvstore backup --follow`.

    - The page starts at `revision`, skipping its first `skip` changes. If `revision` is 0, no changes are returned.
    - It also lists the leases granted or renewed since log time `renewed_ms`. For exactly that time, only ids greater
      than `after_lease` are included.
    - The request fails with `history_diverged` if the cluster has lost `fingerprint` or `access_fingerprint`.
    - `follower` is a random id for the reader. Compaction waits for the reader, so only the leader serves this request.
    """

    revision: int = 0
    skip: int = 0
    renewed_ms: int = 0
    after_lease: int = 0
    fingerprint: Fingerprint | None = None
    access_fingerprint: Fingerprint | None = None
    follower: int = 0


class Report(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=61):
    """Read the receiving node's `NodeReport`."""


class CountSizes(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=62):
    """Count the first page of records in `[start, end)`, grouped by key part.

    All keys in the range share their first `prefix_bytes` bytes. A key is grouped by the part that follows this prefix
    (`keys.part_end`), unless that is its last part.
    """

    start: bytes
    end: bytes
    prefix_bytes: int


ROLLBACK_PROBLEM = "the cluster has lost changes, because its disks were rolled back to an earlier copy"
"""Nodes recognise a rollback by this part of `NoteBackup.problem`, so it must not be reworded."""


class NoteBackup(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=63):
    """Record that a backup was saved, or that it failed with `problem`. Does not increment the revision.

    The backup contains the store at `revision`, as of `age_ms` ago. `following` is true if a backup follower wrote it.
    The leader sets `clock_ms` to its own Unix time.
    """

    revision: int
    age_ms: int
    following: bool
    problem: str = ""
    clock_ms: int = 0


class FieldKind(IntEnum):
    """How the JSON of an indexed field is read and ordered."""

    TEXT = 0
    NUMBER = 1
    BOOLEAN = 2
    UUID = 3
    DATE = 4
    AWARE_TIME = 5
    NAIVE_TIME = 6


class IndexField(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False):
    """A field's `name` in JSON, and the JSON that stands in for it if a record lacks it. Empty if it is required."""

    name: str
    kind: FieldKind
    default: bytes = b""


class IndexSpec(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False):
    """The `fields` by which an index is ordered, and whether it `is_unique`."""

    fields: tuple[IndexField, ...]
    is_unique: bool


class SetIndex(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=64):
    """Do one step of building an index of the records under `prefix`, or of dropping it if `spec` is None.

    A drop that `is_continued` ends if another client has finished it, even if that builds the index again.
    """

    prefix: bytes
    name: str
    spec: IndexSpec | None
    is_continued: bool = False


class ReadIndex(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=65):
    """Read the records whose index entries are in `[start, end)`, like a `Range` (`indexes.py`).

    In a `Compare`, such a range also stands for these records. A `Compare` on a single key holds if the index is ready.
    """

    start: bytes
    end: bytes
    limit: int = 0
    revision: int = 0
    reverse: bool = False


class ListIndexes(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=66):
    """List the indexes of the collections that the client may read."""


class ReadPage(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=67):
    """Read a page of `[start, end)` like a `Range`, but count nothing past it: `count` is the number of its records."""

    start: bytes
    end: bytes
    limit: int = 0
    revision: int = 0
    keys_only: bool = False
    reverse: bool = False

    def as_range(self) -> Range:
        """Return the `Range` that reads the same records."""
        return Range(self.start, self.end, self.limit, self.revision, self.keys_only, False, self.reverse)


class CountIndex(ReadIndex, frozen=True, tag=68):
    """Count the index entries in `[start, end)`, like a `Range` with `count_only`, which also ignores `limit`.

    If the result has `more`, the key of its only record is the last entry that was counted.
    """


class GetOnce(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=69):
    """Read the record that a `PutOnce` with this client's access key has stored, like a `Range`."""

    key: bytes


class WatchedKey(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False):
    """A Redis key that must not have changed since `revision`.

    If `revision` is 0, the key must not exist. If it is negative, the key must not have existed since `-revision`.
    """

    database: int
    key: bytes
    revision: int


class Block(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False):
    """A sequence of Redis commands that runs atomically. Each command is a tuple of its name and arguments.

    - `database`: the initially selected database.
    - `protocol`: the RESP version for the replies, 2 or 3.
    - `watched`: if any of these keys has changed, none of the commands runs.
    - `at_ms`, `seed`: the time and random seed with which a script already ran these commands on a copy of the records,
      so that they have the same effect now. If 0, the store chooses. The script already has the replies, so a write
      with `at_ms` gets an empty response.
    """

    database: int
    protocol: int
    commands: tuple[tuple[bytes, ...], ...]
    watched: tuple[WatchedKey, ...] = ()
    at_ms: int = 0
    seed: int = 0


AT = b"_AT"
"""A read-only block that starts with `_AT revision` reads at that revision. The command itself has no reply. If the
block has to go through the log, it returns `block_replies.CHANGED` and should be resent as a read."""

EFFECTS = b"_EFFECTS"
"""A write block that starts with `_EFFECTS packed` first applies the writes computed by scripts
(`kvstore/redis/internal/effects.py`). The command itself has no reply. If its conditions do not hold, the block returns
`block_replies.CHANGED`."""


class RunCommands(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, tag=35):
    """Run Redis commands on the records under `root`. Blocks are independent and may come from different clients.

    If a block writes a key covered by another client's write intent, the whole request waits. With `defers`, only that
    block is skipped, and its response reports this (`kvstore/server/writes/intents.py`).
    """

    root: bytes
    blocks: tuple[Block, ...]
    defers: bool = False


DEFERRED_BLOCK = 0
"""The `protocol` of the placeholder that the leader substitutes for a deferred block. Its only argument is the key
covered by the write intent. Clients cannot send such a block."""


Read = Union[
    Range,
    Txn,
    DescribeLease,
    ListLeases,
    Digest,
    Export,
    ReadChanges,
    ListAccess,
    ListRevoked,
    Report,
    CountSizes,
    ReadIndex,
    ListIndexes,
    ReadPage,
    CountIndex,
    GetOnce,
    RunCommands,
]
"""A read-only request. A `Txn` qualifies if all its operations are ranges, and `RunCommands` if no command writes."""

ControlRequest = (
    OpenSession
    | CloseSession
    | KeepSession
    | ExpireSessions
    | Compact
    | GrantLease
    | RevokeLease
    | KeepLease
    | ExpireLeases
    | RaiseVersion
    | SkipRevisions
    | SetAccess
    | RemoveAccess
    | AddSecret
    | EndSecret
    | RevokeCertificates
    | NoteBackup
)
"""A write that manages sessions, leases, access or the cluster. It never creates or updates a record."""

Mutation = Union[Operation, ControlRequest, RunCommands, SetIndex]
"""A request that may appear in a log entry. This includes `Range`, for transactions that both read and write. The
leader serves a standalone `Range` as a read."""


# --- results ---------------------------------------------------------------------------------------------------------


class PutResult(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=1):
    revision: int
    prev: Record | None = None


class DeleteResult(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=2):
    """The result of a delete, which is truthy if it `deleted` any record."""

    revision: int
    deleted: int
    prev: tuple[Record, ...] = ()

    def __bool__(self) -> bool:
        return self.deleted > 0


class RangeResult(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=3):
    """The result of a read. `revision` is the store's current revision, even if the range was read at an older one.

    The result is truthy if the range contains a record.
    """

    revision: int
    records: tuple[Record, ...]
    count: int
    more: bool = False

    def __bool__(self) -> bool:
        return self.count > 0

    def is_from_backup(self, record: Record | None) -> bool:
        """Return whether `record` was restored from a backup and has not been written since.

        Pass None for a missing record, to find out whether a restore may have lost it.

        This relies on a restore skipping 10,000,000,000 revisions. It is therefore also true after a recovery, which
        skips as many, and for a record that really is that many revisions old.
        """
        return self.revision - (record.mod_revision if record is not None else 0) >= RESTORED_AHEAD


class AddResult(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=4):
    revision: int
    value: int


class AppendResult(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=6):
    """The result of an append, with the `key` of the new record."""

    revision: int
    key: bytes

    @property
    def parts(self) -> tuple[KeyPart, ...]:
        """The key as a tuple. Raises `ValueError` if it is not a tuple key."""
        return key_parts(self.key)


class TxnResult(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, tag=5):
    """The result of a transaction, which is truthy if its conditions held (`succeeded`)."""

    revision: int
    succeeded: bool
    results: tuple[OperationResult, ...]

    def __bool__(self) -> bool:
        return self.succeeded

    @property
    def ranges(self) -> tuple[RangeResult, ...]:
        """The results of the `Range` operations only, in order."""
        return tuple([result for result in self.results if isinstance(result, RangeResult)])


class SessionResult(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=16):
    """The response to OpenSession, CloseSession and KeepSession. `ttl_ms` is the session's idle timeout."""

    session: int
    ttl_ms: int


class CompactResult(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=20):
    revision: int


class DoneResult(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=21):
    """A generic success response. `count` is the number of items affected."""

    revision: int
    count: int = 0


class LeaseResult(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=22):
    """The response to GrantLease and KeepLease."""

    revision: int
    lease: int
    ttl_ms: int


class LeaseStatus(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=23):
    """The response to DescribeLease.

    `key_count` is the number of attached records, and `keys` is empty unless requested. `owner` identifies the access
    key that granted the lease.
    """

    lease: int
    ttl_ms: int
    remaining_ms: int
    key_count: int
    keys: tuple[bytes, ...] = ()
    owner: int = 0


class LeaseList(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=24):
    """The response to ListLeases. `more` is true if another page follows."""

    leases: tuple[int, ...]
    more: bool = False


class DigestResult(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=25):
    """The response to Digest. `last` is the last key in the page, or empty at the end of the range."""

    revision: int
    digest: bytes
    count: int
    last: bytes = b""


class BackupResult(Struct, frozen=True, gc=False):
    """A completed backup of the store at `revision`.

    `digest` matches the output of `kvstore verify`. `revision` and `checksum` together form a `Fingerprint`.
    """

    revision: int
    records: int
    leases: int
    size_bytes: int
    digest: bytes
    checksum: int = 0


class ExportPage(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=26):
    """The response to Export.

    `revision` and `checksum` are the store's `Fingerprint` when the export started. `size_bytes` is the total size of
    the export's records. `more` is true if another page follows.
    """

    revision: int
    export: int
    size_bytes: int
    records: tuple[Record, ...]
    more: bool
    checksum: int = 0


class Commit(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False):
    """All or part of one revision's changes: the written `records` and `deleted` keys. Each key appears only once."""

    revision: int
    log_time_ms: int
    records: tuple[Record, ...]
    deleted: tuple[bytes, ...]


class Renewal(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, order=True):
    """A lease's grant or most recent keep-alive. `owner` is as in `LeaseStatus`."""

    log_time_ms: int
    lease: int
    ttl_ms: int
    owner: int = 0


class ChangesPage(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, tag=60):
    """The response to ReadChanges.

    - `revision`, `log_time_ms`: the store's position after the last applied entry.
    - `clock_ms`: the node's wall clock. `lag_ms`: how far log time lags behind it, for example after an outage.
    - `access_digest`: changes whenever an access key or certificate revocation does.
    - `more_renewals`: more renewals follow, in which case `commits` is empty.
    - `next_revision`, `next_skip`: where the next page starts. If this is past `revision`, the reader has caught up.
    - `checksum`: forms a `Fingerprint` together with `revision`.
    - `access_fingerprint`: the equivalent for access keys and revocations, whose changes are numbered separately.
    - `access_changes`: the revision and log time of each access key's last change. Set only if revision 0 was
      requested.
    """

    revision: int
    log_time_ms: int
    clock_ms: int
    lag_ms: int
    access_digest: bytes
    renewals: tuple[Renewal, ...]
    more_renewals: bool
    commits: tuple[Commit, ...]
    next_revision: int
    next_skip: int
    checksum: int
    access_fingerprint: Fingerprint
    access_changes: dict[str, tuple[int, int]]


class AccessList(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=27):
    """The response to ListAccess. `more` is true if another page follows."""

    keys: tuple[AccessKey, ...]
    more: bool = False


class RevokedList(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, tag=49):
    """The response to ListRevoked. Certificates issued before `before_s[name]` are revoked."""

    before_s: dict[str, int]


class CommandsResult(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=28):
    """The response to RunCommands, with the concatenated replies of each block.

    A block that did not run gets one of the responses in `kvstore/redis/protocol/block_replies.py`.
    """

    revision: int
    answers: tuple[bytes, ...]


class NodeEvent(Struct, array_like=True, frozen=True, gc=False):
    """An event logged by a node, such as `snapshot sent`.

    `at_ms` is Unix time on the node's clock. `level` is `info`, `warning` or `error`.
    """

    at_ms: int
    level: str
    event: str
    detail: str


class SlowRequest(Struct, array_like=True, frozen=True, gc=False):
    """A request that took `seconds` on a node and finished at the Unix time `at_ms`.

    - `kind`: the request type, such as `Put` or `Txn`. `size_bytes` is its encoded size.
    - `key`: its first key, truncated to 256 bytes. Empty if there is none, or if you may not read it.
    - `access_key`: the sender's name. Empty for the node itself, and in a cluster without access keys.
    - `together`: the number of requests timed together, including this one. Any of them may have caused the delay.
    """

    at_ms: int
    seconds: float
    kind: str
    key: bytes
    size_bytes: int
    access_key: str
    together: int


class NodeReport(Struct, array_like=True, frozen=True, tag=61):
    """The response to Report: one node's statistics and recent events. Newer nodes may add fields at the end.

    - `clock_ms`: Unix time on the node's clock.
    - `statistics`: metrics such as `disk_free_bytes` or `backup_age_seconds`. Unavailable ones are omitted.
    - `is_admin`: whether the client has an admin key. If not, `events` is empty, and `slowest` contains only requests
      sent with the client's own access key.
    - `events`: the last 200 events since the node started, oldest first.
    - `slowest`: up to 50 requests from the last hour, slowest first.
    - `backup_problem`: the cause of the `backup_failed` alarm, if the client may read all records.
    - `readable`: the prefixes that the client may read.
    """

    name: str
    clock_ms: int
    statistics: dict[str, float]
    is_admin: bool
    events: tuple[NodeEvent, ...]
    slowest: tuple[SlowRequest, ...]
    backup_problem: str
    readable: tuple[bytes, ...]


class SizesPage(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, tag=62):
    """The response to CountSizes.

    `groups` maps each group to its record count and the total size of its keys and values. Ungrouped records are
    counted under `b""`. `next_key` is the first key not counted (empty at the end of the range), and `next_group` is
    its group.
    """

    groups: dict[bytes, list[int]]
    next_key: bytes = b""
    next_group: bytes = b""


class PrefixSize(Struct, frozen=True, gc=False):
    """The number of `records` under `prefix`, and the total size of their keys and values.

    Both are lower bounds unless `complete` is true.
    """

    prefix: bytes
    records: int
    size_bytes: int
    complete: bool


class IndexState(IntEnum):
    """Writes maintain an index unless it is `DROPPING`, and it can be read only if it is `READY`."""

    BUILDING = 0
    READY = 1
    DROPPING = 2


class IndexStatus(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False):
    """The index `name` of the collection whose keys start with `prefix`.

    While it is built or dropped, `done` records have been handled, and `resume_at` marks the next. The last such step
    was at the revision `changed_at`.
    """

    prefix: bytes
    name: str
    spec: IndexSpec
    state: IndexState
    done: int = 0
    resume_at: bytes = b""
    changed_at: int = 0


class IndexList(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=64):
    """The response to ListIndexes, and to SetIndex, for which it contains that index unless a drop is complete."""

    revision: int
    indexes: tuple[IndexStatus, ...]


class ErrorResult(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=127):
    """The result of a rejected request, which changed nothing. The fields are as in `errors.KvError`."""

    code: str
    message: str
    operation: tuple[int, ...] = ()


class ErrorFacts(Struct, array_like=True, frozen=True, gc=False):
    """What an error is about. `reason` determines which other fields are set (`docs/store/protocol.md`)."""

    reason: str
    key: bytes = b""
    end: bytes | None = None
    other_key: bytes | None = None
    name: str = ""
    field: IndexField | None = None
    sum: int = 0


class DetailedError(ErrorResult, frozen=True, tag=126):
    """An `ErrorResult` that may have `facts`, and whose message is not replicated state (`versions.py`)."""

    facts: ErrorFacts | None = None


OperationResult = Union[PutResult, DeleteResult, RangeResult, AddResult, AppendResult, TxnResult]
Result = Union[
    OperationResult,
    SessionResult,
    CompactResult,
    DoneResult,
    LeaseResult,
    LeaseStatus,
    LeaseList,
    DigestResult,
    ExportPage,
    ChangesPage,
    AccessList,
    RevokedList,
    NodeReport,
    SizesPage,
    IndexList,
    CommandsResult,
    ErrorResult,
    DetailedError,
]


# --- events ----------------------------------------------------------------------------------------------------------


class Event(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False):
    """A change to one key by one transaction.

    `record` is the new record, or None if the key was deleted. `prev` is the previous record, if there was one and the
    watch requested it.
    """

    key: bytes
    revision: int
    record: Record | None = None
    prev: Record | None = None

    @property
    def parts(self) -> tuple[KeyPart, ...]:
        """The key as a tuple. Raises `ValueError` if it is not a tuple key."""
        return key_parts(self.key)

    @property
    def deleted(self) -> bool:
        return self.record is None


# --- the cluster -----------------------------------------------------------------------------------------------------


class Member(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False):
    """A member of the cluster. `voter` is false for a learner. `node_id` is empty until the node has reported it."""

    name: str
    peer_address: str
    client_address: str
    node_id: str
    voter: bool


class PeerStatus(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False):
    """A peer as the leader sees it. `match_index` is the last log index that the peer is known to hold."""

    name: str
    connected: bool
    match_index: int


class NodeStatus(Struct, array_like=True, frozen=True):
    """The status that a node reports about itself. Newer nodes may add fields at the end.

    - `leader`: empty if no leader is known.
    - `version`: the node's software version, as opposed to `cluster_version` (`versions.py`).
    - `alarms`: "quota" while the store is at its quota, "backup_failed" after a failed backup, "backup_late" if the
      backup follower has saved nothing new for two minutes, and the replica alarms in `alarms.py`, such as
      "disk_stalled:NAME".
    - `behind`: a description of the node's replication lag. Empty if the node believes it is up to date.
    - `size_bytes`: the size of all records and of the retained history.
    - `node_id`: the id of the node's log, the same as `Member.node_id`.
    - `tls`: `required`, `optional` or `off`.
    - `relays`: whether the node is the leader or can currently forward requests to it.
    - `ancestors`: the ids of the clusters that this one was restored or recovered from, most recent first.
    - `clock_ms`: Unix time on the node's clock.
    - `leapt_ms`: the command time offset to store in a backup (`state/extension.py`).
    """

    name: str
    cluster_id: str
    role: str
    leader: str
    leader_client_address: str
    term: int
    commit_index: int
    applied_index: int
    last_index: int
    durable_index: int
    revision: int
    members: tuple[Member, ...]
    peers: tuple[PeerStatus, ...]
    storage_error: str = ""
    version: str = ""
    digest: str = ""
    alarms: tuple[str, ...] = ()
    size_bytes: int = 0
    cluster_version: int = 1
    node_id: str = ""
    tls: str = ""
    relays: bool = False
    clock_ms: int = 0
    ancestors: tuple[str, ...] = ()
    behind: str = ""
    leapt_ms: int | None = None


# --- shared by Raft and the state machine -----------------------------------------------------------------------------


class Checkpoint(NamedTuple):
    """The `index` and `term` of the last entry in a checkpoint. `members` is the payload of its last MEMBERS entry."""

    index: int  # type: ignore[assignment]  # shadows the unused tuple.index
    term: int
    members: bytes
