"""Decides what an access key may do, from the request alone. So a refusal says nothing about the records.

| a request that | needs the right |
|---|---|
| reads, counts, compares, hashes or watches records | to read all keys of its range |
| puts a record | to write the key, or to append there |
| is an `Append` | the same, for all keys with its prefix |
| adds to a number, deletes, or returns the previous record | to write and to read: the response says what was there |
| is a transaction | for everything in it: the conditions, and both branches, whichever runs |
| grants a lease | to write or append anywhere |
| lists leases, access keys or revoked certificates, or makes or notes a backup | to read all keys |
| runs commands | for each block: to read the keys of its commands, and to write those of commands that write |
| changes members, access keys or versions, revokes certificates, compacts, or transfers leadership | admin |

Below a prefix where a key may **append**, it has no right to write, even if a wider prefix gives it one. Two things
about its puts there depend on the state, and `LeaseChanges.check_append` decides them: the record must be new, and a
lease must last for the key's retention. A lease never gets shorter, and to revoke it needs the right to write.
It cannot put a key of the form that an `Append` creates there: that would block later appends, or forge earlier ones.

The extension may refuse further writes below its prefix (`state/extension.py`).

An admin key may do everything, because it could give itself any right. `leases.py` decides who may use a lease.

These rules, and the words of the refusals, are a part of the replicated state (`versions.py`).
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right

from kvstore.protocol.errors import Refused
from kvstore.protocol.model import (
    ANYBODY,
    AccessKey,
    Add,
    Append,
    CloseSession,
    CountSizes,
    Delete,
    DescribeLease,
    Digest,
    Export,
    GrantLease,
    KeepLease,
    KeepSession,
    ListAccess,
    ListLeases,
    ListRevoked,
    NoteBackup,
    OpenSession,
    Put,
    Range,
    ReadChanges,
    Report,
    RevokeLease,
    RunCommands,
    Txn,
    has_append_suffix,
    prefix_end,
)
from kvstore.work import pace

# Requests that every access key may send. Sessions and leases belong to the key that has opened or granted them.
# The extension checks each block of commands by itself. A report has only what its client may see.
_FREE = frozenset({OpenSession, CloseSession, KeepSession, KeepLease, RevokeLease, DescribeLease, RunCommands, Report})
_READS_ALL = frozenset({ListLeases, ListAccess, ListRevoked, Export, ReadChanges, NoteBackup})
_DENIED = "access_denied"
# A longer key is cut in a refusal.
_SHOWN_BYTES_MAX = 64


class Prefixes:
    """A set of keys, given by prefixes. Prefixes without a gap between them form one interval."""

    __slots__ = ("_ends", "_starts", "prefixes")

    def __init__(self, prefixes: tuple[bytes, ...]) -> None:
        self.prefixes = prefixes
        self._starts: list[bytes] = []
        self._ends: list[bytes] = []  # b"" means: no upper bound
        for prefix in sorted(prefixes):
            end = prefix_end(prefix)
            if self._starts and (not self._ends[-1] or prefix <= self._ends[-1]):
                if self._ends[-1] and (not end or end > self._ends[-1]):
                    self._ends[-1] = end
            else:
                self._starts.append(prefix)
                self._ends.append(end)

    def hold(self, start: bytes, end: bytes | None) -> bool:
        """Return True if the key `start`, or the whole range, is in the set. An empty range always is."""
        if end is None:
            return start.startswith(self.prefixes)
        if end and end <= start:
            return True
        at = bisect_right(self._starts, start) - 1
        if at < 0:
            return False
        bound = self._ends[at]
        return not bound or bool(end and end <= bound)

    def overlap(self, start: bytes, end: bytes | None) -> bool:
        """Return True if the key `start`, or any key of the range, is in the set."""
        if end is None:
            return start.startswith(self.prefixes)
        if end and end <= start:
            return False
        at = (bisect_left(self._starts, end) if end else len(self._starts)) - 1  # the last one that begins before `end`
        return at >= 0 and (not self._ends[at] or start < self._ends[at])


class Rights:
    """The rights of one access key. `number` is that of the key, and `name` is how refusals call it."""

    __slots__ = (
        "_owned",
        "appends",
        "is_admin",
        "name",
        "number",
        "puts",
        "reads",
        "retention_ms",
        "writes",
    )

    def __init__(self, key: AccessKey) -> None:
        self.number = key.number
        self.name = "a client without an access key" if key.name == ANYBODY else f"the access key {key.name!r}"
        self.is_admin = key.admin
        self.reads = Prefixes((b"",) if key.admin else key.read)
        self.writes = Prefixes((b"",) if key.admin else key.write)
        self.appends = Prefixes(key.append)
        self._owned = tuple(prefix for prefix in self.writes.prefixes if prefix.startswith(self.reads.prefixes))
        """Some prefixes below which the key may both read and write."""
        self.retention_ms = key.retention_ms
        self.puts = self.writes.prefixes + key.append
        """The prefixes below which the key may put at least new records."""

    def owns(self, owner: int) -> bool:
        """Return True if the key may use the leases of the key with the number `owner`."""
        return self.is_admin or owner == self.number

    def check(self, request: object) -> None:
        """Raise `Refused(access_denied)` if the key may not send this request."""
        if self.is_admin:
            return
        kind = type(request)
        if kind is Put:
            if not request.key.startswith(self.puts):  # type: ignore[attr-defined]
                raise self._denied("write", request.key, None)  # type: ignore[attr-defined]
            if self.appends.prefixes:
                self._check_not_reserved(request.key)  # type: ignore[attr-defined]
            if request.prev:  # type: ignore[attr-defined]
                self.check_read(request.key, None)  # type: ignore[attr-defined]
        elif kind is Txn:
            self._check_txn(request)  # type: ignore[arg-type]
        elif isinstance(request, (Range, Digest, CountSizes)):
            self.check_read(request.start, request.end)
        elif isinstance(request, Add):
            self.check_write(request.key, None)
            self.check_read(request.key, None)
        elif isinstance(request, Append):
            if not request.prefix.startswith(self.puts):
                raise self._denied("write", request.prefix, prefix_end(request.prefix))
        elif isinstance(request, Delete):
            self.check_write(request.start, request.end)
            self.check_read(request.start, request.end)
        elif kind in _READS_ALL:
            self.check_read(b"", b"")
        elif kind is GrantLease:
            if not self.puts:
                raise Refused(f"{self.name} may write nothing, so it needs no lease", code=_DENIED)
        elif kind not in _FREE:
            raise self.needs_admin()

    def check_read(self, start: bytes, end: bytes | None) -> None:
        """Raise `Refused(access_denied)` if the key may not read this key or range."""
        if not self.reads.hold(start, end):
            raise self._denied("read", start, end)

    def check_write(self, start: bytes, end: bytes | None) -> None:
        """Raise `Refused(access_denied)` if the key may not write this key or range."""
        if self.appends.prefixes and self.appends.overlap(start, end):
            raise self._denied("change or delete", start, end, ": it may only append there")
        if not self.writes.hold(start, end):
            raise self._denied("write", start, end)

    def may_write(self, key: bytes) -> bool:
        """Return whether the access key may change and delete this record."""
        return key.startswith(self.writes.prefixes) and not key.startswith(self.appends.prefixes)

    def needs_admin(self) -> Refused:
        """Return the refusal of a request that only an admin key may send."""
        return Refused(f"{self.name} may not do this: it needs an admin key", code=_DENIED)

    def _check_not_reserved(self, key: bytes) -> None:
        if key.startswith(self.appends.prefixes) and has_append_suffix(key):
            raise self._denied("put", key, None, ": only an Append creates such a key there")

    def _check_txn(self, txn: Txn) -> None:
        pace(len(txn.compare) + len(txn.success) + len(txn.failure))
        # Every node checks every part. So the usual parts are allowed here, without a call. `check` decides all others.
        reads, owned, appends = self.reads.prefixes, self._owned, self.appends.prefixes
        for compare in txn.compare:
            if compare.end is not None or not compare.key.startswith(reads):
                self.check_read(compare.key, compare.end)
        for branch in (txn.success, txn.failure):
            position = 0
            try:
                for operation in branch:
                    if type(operation) is Put or type(operation) is Add:
                        if not operation.key.startswith(owned) or operation.key.startswith(appends):
                            self.check(operation)
                    elif not (type(operation) is Range and operation.end is None and operation.start.startswith(reads)):
                        self.check(operation)
                    position += 1
            except Refused as refusal:
                refusal.operation = (position, *refusal.operation)
                raise

    def _denied(self, verb: str, start: bytes, end: bytes | None, why: str = "") -> Refused:
        if end is None:
            what = _shown(start)
        elif not start and not end:
            what = "all keys"
        else:
            what = f"all keys from {_shown(start)}" + (f" up to {_shown(end)}" if end else " on")
        return Refused(f"{self.name} may not {verb} {what}{why}", code=_DENIED)


EVERYTHING = Rights(AccessKey("", 0, (), (), True))
"""The rights of every client while there is no access key, and of the node itself."""


def _shown(key: bytes) -> str:
    return repr(key) if len(key) <= _SHOWN_BYTES_MAX else f"{key[:_SHOWN_BYTES_MAX]!r}…"
