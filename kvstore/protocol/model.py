"""The data types that all packages share: records, requests, results, events, members.

Requests and results are msgspec structs. They travel as msgpack arrays with a tag in front, so that one call in C both
decodes and checks a request (`codec.py`). A tag never changes, and neither does the place of a field. A new field goes
to the end and has a default. A struct with more fields than this version knows is refused as a whole, because two
replicas must never read one entry differently.

Keys and values are bytes. An operation or a compare also takes text and tuples, and turns them into bytes at once
(`keys.py`). Its `__init__` only tells that to type checkers.

A **range** is `[start, end)`. With `end=None` it is the one key `start`, and with `end=b""` it has no upper bound.
`prefix_end` returns the end of the range of a prefix.

A **revision** is the number of a change of the store. Every transaction that changes something takes the next one.
`create_revision`, `mod_revision` and `version` of a record mean what they mean in etcd.
"""

from __future__ import annotations

from enum import IntEnum
from typing import TYPE_CHECKING, NamedTuple, Union

from msgspec import Struct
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

# --- limits. A request beyond one is refused, and the message names the limit ----------------------------------------

VALUE_BYTES_MAX = 1024 * 1024
REQUEST_BYTES_MAX = 1536 * 1024
RESULT_BYTES_MAX = 1024 * 1024
TXN_OPERATIONS_MAX = 1024
# The responses that the store keeps for one session, until the client acknowledges them.
RESPONSES_MAX = 1024
LEASE_TTL_MS_MIN = 1000  # the leader looks for expired leases once a second
LEASE_TTL_MS_MAX = 10 * 365 * 24 * 3600 * 1000  # ten years: a record that should live longer needs no lease
LEASE_KEYS_MAX = 16_384  # one log entry deletes all records of a lease
LEASE_ID_MAX = 2**63 - 1
LEASES_LISTED_MAX = 10_000
# How many bytes of events a node may send to a watch before the client has consumed them. With less than the minimum,
# the largest event with its `prev` would not fit. With more than the maximum, a forgotten watch would cost its client
# too much memory.
WATCH_WINDOW_BYTES_MIN, WATCH_WINDOW_BYTES_MAX = 64 * 1024, 16 * 1024 * 1024
# How many records, and bytes of records, one request may scan in all its ranges and compares (`state/budget.py`). This
# keeps a node busy for about 0.1 s: 1 us for a record, and 1 to 2 ms for a MiB from the disk. `apply` decides by this
# limit and by those below, so they may only change together with the cluster's version.
SCANNED_MAX = 100_000
SCANNED_BYTES_MAX = 64 * 1024 * 1024
# How many records, and bytes of records, one request may delete or replace. This also takes about 0.1 s (3 us for a
# record, 2 ms for a MiB), and 80 MB of memory: a record is there as itself, in the write batch, and in RocksDB's
# buffer.
REPLACED_MAX = 25_000
REPLACED_BYTES_MAX = 32 * 1024 * 1024
LEASE_BYTES_MAX = REPLACED_BYTES_MAX  # of all records under one lease, with their keys: they are deleted together
# How many records beyond their pages the ranges of one request may count for `RangeResult.count`. This is enough to say
# "more than a thousand", and takes a millisecond.
COUNT_AHEAD_MAX = 1000
COUNT_AHEAD_BYTES_MAX = 4 * 1024 * 1024
# A page of a digest ends at the latest with the record that reaches one of these limits. A node reads and hashes such a
# page in about 10 ms (1 us for a record, 2 ms for a MiB), and does nothing else meanwhile.
DIGEST_RECORDS_MAX = 10_000
DIGEST_BYTES_MAX = 4 * 1024 * 1024
# Records in a page of an export. A node reads and encodes 4,000 small records in about 5 ms.
EXPORT_RECORDS_MAX = 4_000
# Access keys. Each node holds all of them in memory. A thousand are enough for some hundred programs and people. If a
# key needs more prefixes, or longer ones, give its records a common prefix.
ACCESS_KEYS_MAX = 1_000
ACCESS_PREFIXES_MAX = 64
ACCESS_PREFIX_BYTES_MAX = 256
# Names whose certificates are revoked. All of them fit into one result. X.509 allows 64 characters in a common name.
REVOKED_NAMES_MAX = 10_000
REVOKED_NAME_BYTES_MAX = 64
BACKUP_PROBLEM_LENGTH_MAX = 500  # a few sentences
# Redis commands in one request. Programs often send thousands of commands as one transaction.
COMMANDS_MAX = 10_000
# A block that is too large for a request is uploaded in chunks (`kvstore/redis/internal/uploads.py`). Watched keys
# count as arguments. A node holds all of it in memory while it runs. More commands or arguments would be too much work
# anyway.
BLOCK_BYTES_MAX = 32 * 1024 * 1024
BLOCK_COMMANDS_MAX = 100_000
BLOCK_ARGUMENTS_MAX = 1_000_000
# The records that one block writes and deletes. They take about 200 MB of memory until they are written.
BLOCK_RECORDS_MAX = 250_000
BLOCKS_MAX = 4_096  # a block that does not run still has a short response, and all responses must fit into a frame
COMMANDS_ROOT_BYTES_MAX = 64
DATABASES = 16  # as many as a Redis server has by default
TXN_DEPTH_MAX = 8  # levels of nested transactions: more would only hide how many operations there are
INT64_MIN, INT64_MAX = -(2**63), 2**63 - 1

# A restored store begins this many revisions above its backup. That is more than the writes between a backup and its
# restore: 10,000 writes a second need eleven days for it. The ids of leases are made of log indexes and have 63 bits.
# They have room for ten thousand restores.
RESTORED_AHEAD = 10**10
# A compaction waits this long for a follower of backups. After that, the space matters more than a gap.
COMPACTION_WAIT_S = 60.0

Fingerprint = tuple[int, int]
"""A revision, and a checksum of all writes up to it. If the disks of a cluster are rolled back to an earlier copy, it
uses the lost revisions again, but with other checksums. So a reader shows its last fingerprint when it continues."""


def prefix_end(prefix: Key) -> bytes:
    """Return the smallest key above all keys that start with `prefix`, or `b""` (no bound) if there is none."""
    trimmed = key_bytes(prefix, "prefix").rstrip(b"\xff")
    return trimmed[:-1] + bytes([trimmed[-1] + 1]) if trimmed else b""


def key_after(key: Key) -> bytes:
    """Return the smallest key after `key`. `range(key_after(last), end)` goes on after `last`, and an `end` of
    `key_after(last)` still includes `last`. For the largest possible key it returns `b""`, no bound."""
    key = key_bytes(key)
    return key + b"\0" if len(key) < KEY_BYTES_MAX else prefix_end(key)


def append_key(prefix: Key, revision: int, number: int = 0) -> bytes:
    """Return the key that an `Append` creates in this revision, after `number` other appends of its transaction.

    append_key(b"log/", 42)  # b"log/0000000000000000042-0000"
    """
    return key_bytes(prefix, "prefix") + POSITION_FORMAT % (revision, number)


APPEND_SUFFIX_BYTES = len(append_key(b"", INT64_MAX, TXN_OPERATIONS_MAX))


def ends_like_append(key: bytes) -> bool:
    """Return whether an `Append` could create this key."""
    return POSITION_PATTERN.fullmatch(key[-APPEND_SUFFIX_BYTES:]) is not None


def append_position(key: bytes) -> Position:
    """Return the revision and the number at the end of a key that an `Append` has created. The prefix may be missing.

    Raises `ValueError` if the key ends in another way.
    """
    found = POSITION_PATTERN.fullmatch(key[-APPEND_SUFFIX_BYTES:])
    if found is None:
        raise ValueError(f"the key of an append ends like {append_key(b'', 42)!r}, not {key[-APPEND_SUFFIX_BYTES:]!r}")
    return Position(int(found[1]), int(found[2]))


# --- records ---------------------------------------------------------------------------------------------------------


class Record(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False):
    """A key with its value, as it was at some revision. `version` counts its changes since it was created, from 1."""

    key: bytes
    value: bytes
    create_revision: int
    mod_revision: int
    version: int
    lease: int = 0

    @property
    def parts(self) -> tuple[KeyPart, ...]:
        """The key as a tuple. Raises `ValueError` if it was not made from one."""
        return key_parts(self.key)

    @property
    def text(self) -> str:
        """The value as text. Raises `ValueError` if it is not UTF-8."""
        return self.value.decode()


# --- access keys -----------------------------------------------------------------------------------------------------

ANYBODY = "anybody"
"""The name of the access key for clients that show none. As long as there is no access key, they may do everything."""


class AccessSecret(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False):
    """A secret that proves an access key. `sha256` is its hash. It expires when log time reaches `until_ms` (0: never).
    `number` is never used again."""

    number: int
    sha256: bytes
    until_ms: int = 0


class AccessKey(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False):
    """A client's name and its rights: the prefixes of the records that it may `read` and `write`, and whether it may do
    everything (`admin`). `number` is never used again. While a secret is being replaced, two `secrets` are valid.

    Below the prefixes in `append`, the key may only create records, whatever `write` says. It may put them under a
    lease only if that lease still lasts for `retention_ms`. With 0, it may use no lease there.
    """

    name: str
    number: int
    read: tuple[bytes, ...]
    write: tuple[bytes, ...]
    admin: bool
    secrets: tuple[AccessSecret, ...] = ()
    append: tuple[bytes, ...] = ()
    retention_ms: int = 0


# --- operations: requests of their own, or parts of a transaction ----------------------------------------------------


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


class Delete(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=2):
    """Delete a key or a range. With `prev`, the result includes the deleted records."""

    start: bytes
    end: bytes | None = None
    prev: bool = False

    if TYPE_CHECKING:

        def __init__(self, start: Key, end: Key | None = None, prev: bool = False) -> None: ...

    def __post_init__(self) -> None:
        if type(self.start) is not bytes or self.end is not None:
            _encode_range(self, "start")


class SortBy(IntEnum):
    KEY = 0
    VERSION = 1
    CREATE_REVISION = 2
    MOD_REVISION = 3
    VALUE = 4


class Range(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=3):
    """Read a key or a range.

    - `limit`: the largest number of records in the result; 0: no limit. The size of a result is bounded in any case.
      If `more` is true, records were left out. Read the next page from the key after the last one.
    - `revision`: read the records as they were then; 0 is the newest revision.
    - `count_only`: return no records, only their number. If `more` is true, the budget of the request ended before the
      range did. The result then has one record, whose key is the last one that was counted.
    - `count` in the result is the number of records in the whole range. If `more` is true, the store has looked at most
      `COUNT_AHEAD_MAX` records beyond the page, so there may be more than `count`.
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
    """Add `delta` to a value that is a signed 64-bit decimal number. An absent key counts as 0. The lease is kept.

    The whole transaction is refused if the sum is outside `[min, max]` or does not fit into 64 bits, or if the value is
    not a number.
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
    """Create a record with `value`, under `lease` as in `Put`. The store chooses its key: `prefix`, the revision of the
    transaction, and the number of appends that the transaction has done before (`append_key`). So the keys of one
    prefix sort in the order of their commits.

    It never overwrites. If a record has that key, the whole transaction is refused with `record_exists`. If a later
    operation of the transaction writes or deletes the key, it is refused with `duplicate_key`.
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


class Target(IntEnum):
    """The part of a record that a `Compare` looks at. `COUNT` is the number of records in its range."""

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
    `operand` is bytes or text for `VALUE`, and an int for all others.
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
        raise TypeError("only the store knows whether a condition holds: write `if kv.txn(compare=[condition])`")


def _encode_range(part: Delete | Range | Compare, start: str) -> None:
    """Turn both ends of a range into bytes. `start` is the name of the field with its first key."""
    force_setattr(part, start, key_bytes(getattr(part, start)))
    if part.end is not None:
        force_setattr(part, "end", key_bytes(part.end, "end"))


def absent(key: Key) -> Compare:
    """Return a condition that holds if there is no record with this key."""
    return Compare(key, Target.VERSION, Relation.EQUAL, 0)


def present(key: Key) -> Compare:
    """Return a condition that holds if there is a record with this key."""
    return Compare(key, Target.VERSION, Relation.GREATER, 0)


def unchanged(key: Key, revision: int) -> Compare:
    """Return a condition that holds if the record was last written at `revision`, which is its `mod_revision`. With 0,
    it holds if there is no record."""
    return Compare(key, Target.MOD_REVISION, Relation.EQUAL, revision)


class Txn(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=5):
    """If all conditions in `compare` hold, do the operations in `success`, otherwise those in `failure`.

    All of it happens in one revision, or nothing does. A transaction may write a key only once.
    """

    compare: tuple[Compare, ...] = ()
    success: tuple[Operation, ...] = ()
    failure: tuple[Operation, ...] = ()


Operation = Union[Put, Delete, Range, Add, Append, Txn]


# --- requests that are not operations --------------------------------------------------------------------------------


class OpenSession(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=16):
    """Open a session. Its id is never reused."""


class CloseSession(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=17):
    """Close the session that carries this request."""


class KeepSession(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=18):
    """Renew the session that carries this request."""


class ExpireSessions(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=19):
    """Remove every session that has expired in log time. Only the leader proposes this."""


class Compact(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=20):
    """Forget the history before `revision`. Reads at an older revision are refused from then on."""

    revision: int


class GrantLease(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=21):
    """Grant a lease. It expires when `ttl_ms` of log time have passed since its grant or its last keep-alive. `lease`
    is an id that the client chooses; with 0 the store chooses one."""

    ttl_ms: int
    lease: int = 0


class RevokeLease(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=22):
    """Revoke a lease and delete its records."""

    lease: int


class KeepLease(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=23):
    """Renew a lease: its whole time to live begins anew."""

    lease: int


class ExpireLeases(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=24):
    """Remove the leases that have expired in log time. Only the leader proposes this."""


class RaiseVersion(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=28):
    """Raise the cluster's version, because all members understand it (`versions.py`). Only the leader proposes this."""

    version: int


class SkipRevisions(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=37):
    """Go on `RESTORED_AHEAD` revisions higher, and forget the history. Only a recovery writes this into the log."""


class DescribeLease(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=25):
    """Read how long a lease has to live. `keys` also asks for the keys of its records."""

    lease: int
    keys: bool = False


class ListLeases(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=26):
    """Read the ids of the leases above `after`, in order, at most `limit` of them (0: as many as a result holds)."""

    after: int = 0
    limit: int = 0


class SetAccess(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=30):
    """Create an access key, or change its rights.

    - `is_new`: create the key. `secret` is then the SHA-256 of its secret, or empty if only a certificate proves it.
      Without `is_new`, the key must exist, and a right of None stays as it is.
    - `read`, `write`: the prefixes of the records that the key may read and write. The prefix `b""` is all records.
    - `admin`: whether the key may do everything.
    - `append`, `retention_ms`: as in `AccessKey`.

    The key `ANYBODY` is for clients that show no key. It has no secret.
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
    """Give an access key a second secret, by its SHA-256. The first one expires when `overlap_ms` of log time have
    passed."""

    name: str
    secret: bytes
    overlap_ms: int


class EndSecret(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=33):
    """End one of the two secrets of an access key. The other one then stays. `number` is that of `AccessSecret`."""

    name: str
    number: int


class ListAccess(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=34):
    """Read the access keys whose name is above `after`, in order, as many as a result holds."""

    after: str = ""


class RevokeCertificates(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=48):
    """Revoke all certificates with this name that were made before `before_s`, in seconds since 1970. Revoked
    certificates stay revoked. With 0, none of this name is revoked any more."""

    name: str
    before_s: int


class ListRevoked(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=49):
    """Read which certificates are revoked."""


class Digest(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=27):
    """Read a hash over the first page of the records of `[start, end)` at a revision.

    The page ends with the record that makes it `limit` records, or `limit_bytes` of keys and records. So it ends at the
    same record on every replica.
    """

    start: bytes
    end: bytes
    revision: int
    limit: int
    limit_bytes: int = DIGEST_BYTES_MAX


class Export(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=29):
    """Read the next page of all records, as they were when the export began. Backups are made of this.

    `export` 0 begins an export. Pages are numbered from 0 and read in order. Only the last page can be read again.
    `limit` is the largest number of records in a page, at most `EXPORT_RECORDS_MAX`. With 0, the node chooses it.
    """

    export: int = 0
    page: int = 0
    limit: int = 0


class ReadChanges(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=60):
    """Read a page of all changes, with the times of their commits. `kvstore backup --follow` is made of this.

    - The page begins in `revision`, after `skip` of its changes. With `revision` 0, it has no changes.
    - It also has the leases that were granted or renewed at the log time `renewed_ms` or later. Of those at exactly
      that time, it has only the ids above `after_lease`.
    - If the cluster has lost `fingerprint` or `access_fingerprint`, the request is refused with `history_diverged`.
    - `follower` is a random number of the reader. Compactions wait for it, so only the leader takes this request.
    """

    revision: int = 0
    skip: int = 0
    renewed_ms: int = 0
    after_lease: int = 0
    fingerprint: Fingerprint | None = None
    access_fingerprint: Fingerprint | None = None
    follower: int = 0


class Report(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=61):
    """Read the `NodeReport` of the node that is asked."""


class CountSizes(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=62):
    """Count the first page of the records of `[start, end)`, in groups. All keys of the range have the same first
    `prefix_bytes` bytes. The group of a key is its next part after these (`keys.part_end`), if it goes on behind it."""

    start: bytes
    end: bytes
    prefix_bytes: int


class NoteBackup(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=63):
    """Note that a backup is on its disk, or that it has failed with `problem`. This takes no revision.

    The backup has the store at `revision`, as it was `age_ms` ago. With `following`, it is that of a follower of
    backups. The leader sets `clock_ms` to its own time since 1970.
    """

    revision: int
    age_ms: int
    following: bool
    problem: str = ""
    clock_ms: int = 0


class WatchedKey(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False):
    """A key of a database that must not have changed since `revision`.

    0: there must be no such key. Below 0: there must have been none since the revision without the sign.
    """

    database: int
    key: bytes
    revision: int


class Block(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False):
    """Redis commands that run one after the other, with nothing in between. Each is a tuple of its name and arguments.

    - `database`: the number of the database that they begin with.
    - `protocol`: the version of Redis's protocol in which the client wants the replies, 2 or 3.
    - `watched`: if one of these keys has changed, none of the commands runs.
    - `at_ms`, `seed`: if a script has already run these commands on a copy of the records, its time, and the beginning
      of its random numbers. With the same ones, they now do the same. 0: the store chooses. The script has the replies
      already, so the response of a write with `at_ms` is empty.
    """

    database: int
    protocol: int
    commands: tuple[tuple[bytes, ...], ...]
    watched: tuple[WatchedKey, ...] = ()
    at_ms: int = 0
    seed: int = 0


AT = b"_AT"
"""If the block of a read begins with the command `_AT revision`, it reads the keys as they were at this revision. This
command has no reply. If such a block has to go through the log, it gets `block_replies.CHANGED`: send it as a read
again."""

EFFECTS = b"_EFFECTS"
"""If the block of a write begins with the command `_EFFECTS packed`, it first writes the records that scripts have made
(`kvstore/redis/internal/effects.py`). This command has no reply. If its conditions do not hold, the block gets
`block_replies.CHANGED`."""


class RunCommands(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, tag=35):
    """Run Redis commands on the records whose keys begin with `root`. The blocks may come from different clients:
    whatever happens to one of them does not affect the others.

    If a block writes a key under another client's write intent, the whole request waits. But with `defers`, only
    the block that would wait is left out, and its response says so (`kvstore/server/writes/intents.py`).
    """

    root: bytes
    blocks: tuple[Block, ...]
    defers: bool = False


DEFERRED_BLOCK = 0
"""The `protocol` of a block that the leader has put in the place of a deferred one. Its only argument is the key of the
record that has a write intent. Clients cannot send such a block."""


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
    RunCommands,
]
"""A request that changes nothing. A `Txn` is one only if all its operations are ranges, and `RunCommands` only if none
of the commands writes."""

Mutation = Union[
    Operation,
    OpenSession,
    CloseSession,
    KeepSession,
    ExpireSessions,
    Compact,
    GrantLease,
    RevokeLease,
    KeepLease,
    ExpireLeases,
    RaiseVersion,
    SkipRevisions,
    SetAccess,
    RemoveAccess,
    AddSecret,
    EndSecret,
    RevokeCertificates,
    NoteBackup,
    RunCommands,
]
"""A request that may stand in a log entry. A `Range` is there if its transaction also writes, or if a client asks for a
read in order with its writes."""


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
        """Return whether a record of this result comes from a backup, and was not written since the restore. None
        stands for a missing record: a restore may have lost it.

        A restored store begins 10,000,000,000 revisions above its backup, and a recovery skips as many. So this is also
        true after a recovery, and for a record that is older than that many changes.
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
        """The key as a tuple. Raises `ValueError` if it was not made from one."""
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
    """The response to OpenSession, CloseSession and KeepSession. `ttl_ms`: a session expires after this time without a
    request."""

    session: int
    ttl_ms: int


class CompactResult(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=20):
    revision: int


class DoneResult(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=21):
    """The response to a request that has no result of its own. `count` is the number of things it acted on."""

    revision: int
    count: int = 0


class LeaseResult(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=22):
    """The response to GrantLease and KeepLease."""

    revision: int
    lease: int
    ttl_ms: int


class LeaseStatus(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=23):
    """The response to DescribeLease. `key_count` is the number of its records; `keys` is empty unless asked for.
    `owner` is the number of the access key that has granted the lease."""

    lease: int
    ttl_ms: int
    remaining_ms: int
    key_count: int
    keys: tuple[bytes, ...] = ()
    owner: int = 0


class LeaseList(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=24):
    """The response to ListLeases. `more` is true if there are further leases after the last one."""

    leases: tuple[int, ...]
    more: bool = False


class DigestResult(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=25):
    """The response to Digest. `last` is the last key of the page, or empty if it is the end of the range."""

    revision: int
    digest: bytes
    count: int
    last: bytes = b""


class BackupResult(Struct, frozen=True, gc=False):
    """A finished backup of the store at `revision`. `digest` is the same that `kvstore verify` shows. `checksum` is
    that of the revision's `Fingerprint`."""

    revision: int
    records: int
    leases: int
    size_bytes: int
    digest: bytes
    checksum: int = 0


class ExportPage(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=26):
    """The response to Export. `revision` is that at which the export began. `size_bytes` is the size of all its records
    together. `more` is true if another page follows. `checksum` is that of the revision's `Fingerprint`."""

    revision: int
    export: int
    size_bytes: int
    records: tuple[Record, ...]
    more: bool
    checksum: int = 0


class Commit(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False):
    """The changes of one revision, or a part of them: the new `records`, and the `deleted` keys. No key comes twice."""

    revision: int
    log_time_ms: int
    records: tuple[Record, ...]
    deleted: tuple[bytes, ...]


class Renewal(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, order=True):
    """The grant of a lease, or its last keep-alive. `owner` is that of `LeaseStatus`."""

    log_time_ms: int
    lease: int
    ttl_ms: int
    owner: int = 0


class ChangesPage(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, tag=60):
    """The response to ReadChanges.

    - `revision`, `log_time_ms`: those of the store's last entry.
    - `clock_ms`: the time by the node's clock. `lag_ms`: how far log time is behind it, as after an outage.
    - `access_digest`: changes whenever an access key or a revoked certificate does.
    - `more_renewals`: further leases follow. The page has no `commits` then.
    - `next_revision`, `next_skip`: where the next page begins. If that is above `revision`, nothing else has changed.
    - `checksum`: that of the `Fingerprint` of `revision`.
    - `access_fingerprint`: the same for access keys and revocations, whose changes have numbers of their own.
    - `access_changes`: the store's revision and log time at the last change of each access key. Only a page for
      `revision` 0 has them.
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
    """The response to ListAccess. `more` is true if there are further keys after the last one."""

    keys: tuple[AccessKey, ...]
    more: bool = False


class RevokedList(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, tag=49):
    """The response to ListRevoked: for each name, the time before which its certificates are revoked."""

    before_s: dict[str, int]


class CommandsResult(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=28):
    """The response to RunCommands: for each block, the replies of its commands, one after the other. If a block
    did not run, its response is one of those in `kvstore/redis/protocol/block_replies.py`."""

    revision: int
    answers: tuple[bytes, ...]


class NodeEvent(Struct, array_like=True, frozen=True, gc=False):
    """A line of a node's log, such as `leads` or `snapshot sent`. `at_ms` is by the node's clock, since 1970. `level`
    is `info`, `warning` or `error`."""

    at_ms: int
    level: str
    event: str
    detail: str


class SlowRequest(Struct, array_like=True, frozen=True, gc=False):
    """A request that took `seconds` in a node, and ended at `at_ms` since 1970.

    - `kind`: the name of the request, such as `Put` or `Txn`. `size_bytes` is its encoded size.
    - `key`: its first key, cut after 256 bytes. Empty if it has none, or if you may not read it.
    - `access_key`: the name of its sender. Empty for the node itself, and in a cluster without access keys.
    - `together`: how many requests shared this time, with this one. Any of them may be the cause.
    """

    at_ms: int
    seconds: float
    kind: str
    key: bytes
    size_bytes: int
    access_key: str
    together: int


class NodeReport(Struct, array_like=True, frozen=True, tag=61):
    """The response to Report: what one node has measured and seen. Newer nodes may add fields at the end.

    - `clock_ms`: the time by the node's clock, in milliseconds since 1970.
    - `statistics`: numbers by name, such as `disk_free_bytes` or `backup_age_seconds`. An unknown one is left out.
    - `is_admin`: whether the client has an admin key. Without one, `events` is empty, and `slowest` has only the
      requests of the client's own access key.
    - `events`: the last 200 since the node's start, the oldest first.
    - `slowest`: at most 50 requests of the last hour, the slowest first.
    - `backup_problem`: the reason of the alarm `backup_failed`, for a client that may read all records.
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
    """The response to CountSizes. `groups` has for each group the number of its records, and the bytes of their keys
    and values. Records without a group count under `b""`. `next_key` is the first key that was not counted, and
    `next_group` is its group. `next_key` is empty at the end of the range."""

    groups: dict[bytes, list[int]]
    next_key: bytes = b""
    next_group: bytes = b""


class PrefixSize(Struct, frozen=True, gc=False):
    """How many `records` have this `prefix`, and the size of their keys and values. If the count is not `complete`,
    the true numbers may be larger."""

    prefix: bytes
    records: int
    size_bytes: int
    complete: bool


class ErrorResult(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False, tag=127):
    """A refusal, as a result. The request changed nothing. `operation` is the same as in `errors.KvError`."""

    code: str
    message: str
    operation: tuple[int, ...] = ()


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
    CommandsResult,
    ErrorResult,
]


# --- events ----------------------------------------------------------------------------------------------------------


class Event(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False):
    """A change of one key by one transaction. `record` is the new record, or None if the key was deleted. `prev` is the
    record before, if the watch asked for it and there was one."""

    key: bytes
    revision: int
    record: Record | None = None
    prev: Record | None = None

    @property
    def parts(self) -> tuple[KeyPart, ...]:
        """The key as a tuple. Raises `ValueError` if it was not made from one."""
        return key_parts(self.key)

    @property
    def deleted(self) -> bool:
        return self.record is None


# --- the cluster -----------------------------------------------------------------------------------------------------


class Member(Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False):
    """A member of the cluster. `voter` is false for a learner. `node_id` is empty until the node has told its id."""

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
    """The state of one node, in its own words. Newer nodes may add fields at the end.

    - `leader`: empty if the node knows no leader.
    - `version`: that of the node's program. `cluster_version` is a number of its own (`versions.py`).
    - `alarms`: has "quota" while the store is as large as its quota allows. `alarms.py` has those about replicas,
      such as "disk_stalled:NAME". "backup_failed" says that a backup has failed, and
      "backup_late" that the follower of backups has saved nothing new for two minutes.
    - `behind`: says in words how the node lags behind its leader. Empty if it is up to date, as far as it knows.
    - `size_bytes`: the size of all records and of the history that is kept.
    - `node_id`: the id of the node's log, the same as `Member.node_id`.
    - `tls`: `required`, `optional` or `off`.
    - `relays`: the node can pass requests on to the leader now, or is the leader.
    - `ancestors`: the ids of the clusters from which this one was restored or recovered, the nearest first.
    - `clock_ms`: the time by the node's clock, in milliseconds since 1970.
    - `leapt_ms`: what a backup needs to know of the time of commands (`state/extension.py`).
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


# --- between consensus and the state machine -------------------------------------------------------------------------


class Checkpoint(NamedTuple):
    """The position of a checkpoint: it holds the state after the entry `index`, which has `term`. `members` is the
    payload of the last MEMBERS entry up to there."""

    index: int  # type: ignore[assignment]  # hides tuple.index, which nobody calls
    term: int
    members: bytes
