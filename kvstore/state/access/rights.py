"""Permission checks. They depend only on the request, so a denial reveals nothing about the stored data.

| request | required permission |
|---|---|
| read, count, compare, hash or watch records | read, for the whole range |
| `Put` | write or append, for the key |
| `Append` | write or append, for the whole prefix |
| `Add`, `Delete`, or returning the previous record | write and read, because the response reveals the old state |
| transaction | everything that its conditions and both branches require, whichever branch runs |
| read an index, or compare a range of it | read, for the whole collection |
| test whether an index is ready | none |
| build or drop an index | write and read, for the whole collection |
| grant a lease, or `PutOnce` | write or append, for at least one prefix |
| list leases, access keys or revoked certificates; create or report a backup | read, for all keys |
| run commands | per block: read for the keys of all commands, and write for the keys of write commands |
| change members, access keys or versions; revoke certificates; compact; transfer leadership | admin |

An **append** prefix overrides write permission, even if that is granted on a wider prefix. Puts under it must create a
new record, and any lease must last for the key's retention. Both depend on the state, so `LeaseChanges.check_append`
enforces them. A lease cannot be shortened, and revoking it requires write permission. Puts must also not imitate the
keys that `Append` generates, which would block later appends or forge earlier ones.

The extension may deny additional writes under its prefix (`state/extension.py`), and `leases.py` controls access to
leases. Admin keys bypass the checks here, because they could grant themselves any permission.

Changing these rules requires a new cluster version (`versions.py`).
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right

from kvstore.protocol.errors import Refused
from kvstore.protocol.indexes import ENTRIES, entries_of, source_range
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
    ErrorFacts,
    Export,
    GetOnce,
    GrantLease,
    KeepLease,
    KeepSession,
    ListAccess,
    ListIndexes,
    ListLeases,
    ListRevoked,
    NoteBackup,
    OpenSession,
    Put,
    PutOnce,
    Range,
    ReadChanges,
    ReadIndex,
    ReadPage,
    Report,
    RevokeLease,
    RunCommands,
    SetIndex,
    Txn,
    has_append_suffix,
    prefix_end,
    present,
)
from kvstore.work import pace

# Any access key may send these, because they are checked elsewhere: sessions and leases by ownership, commands by the
# extension, and reports and lists of indexes by filtering their contents.
_ALWAYS_ALLOWED = frozenset(
    {OpenSession, CloseSession, KeepSession, KeepLease, RevokeLease, DescribeLease, RunCommands, Report, ListIndexes}
    | {GetOnce}
)
_NEEDS_FULL_READ = frozenset({ListLeases, ListAccess, ListRevoked, Export, ReadChanges, NoteBackup})
_DENIED_CODE = "access_denied"
# Keys in messages are truncated to this many bytes.
_SHOWN_BYTES_MAX = 64


class Prefixes:
    """A set of keys defined by prefixes. Adjacent and overlapping prefixes are merged into intervals."""

    __slots__ = ("_ends", "_starts", "prefixes")

    def __init__(self, prefixes: tuple[bytes, ...]) -> None:
        self.prefixes = prefixes
        self._starts: list[bytes] = []
        self._ends: list[bytes] = []  # b"" means unbounded
        for prefix in sorted(prefixes):
            end = prefix_end(prefix)
            if self._starts and (not self._ends[-1] or prefix <= self._ends[-1]):
                if self._ends[-1] and (not end or end > self._ends[-1]):
                    self._ends[-1] = end
            else:
                self._starts.append(prefix)
                self._ends.append(end)

    def contains(self, start: bytes, end: bytes | None) -> bool:
        """Return whether the set contains the key `start`, or the whole range. True for an empty range."""
        if end is None:
            return start.startswith(self.prefixes)
        if end and end <= start:
            return True
        index = bisect_right(self._starts, start) - 1
        if index < 0:
            return False
        bound = self._ends[index]
        return not bound or bool(end and end <= bound)

    def overlaps(self, start: bytes, end: bytes | None) -> bool:
        """Return whether the set contains the key `start`, or any key in the range."""
        if end is None:
            return start.startswith(self.prefixes)
        if end and end <= start:
            return False
        # Last interval starting before `end`.
        index = (bisect_left(self._starts, end) if end else len(self._starts)) - 1
        return index >= 0 and (not self._ends[index] or start < self._ends[index])


class Rights:
    """The permissions of one access key. `name` describes the key in error messages."""

    __slots__ = (
        "_read_write",
        "appends",
        "is_admin",
        "key_name",
        "name",
        "number",
        "puts",
        "reads",
        "retention_ms",
        "writes",
    )

    def __init__(self, key: AccessKey) -> None:
        self.number = key.number
        self.key_name = key.name
        self.name = "a client without an access key" if key.name == ANYBODY else f"the access key {key.name!r}"
        self.is_admin = key.admin
        self.reads = Prefixes((b"",) if key.admin else key.read)
        self.writes = Prefixes((b"",) if key.admin else key.write)
        self.appends = Prefixes(key.append)
        self._read_write = tuple(prefix for prefix in self.writes.prefixes if prefix.startswith(self.reads.prefixes))
        """A subset of the prefixes that are both readable and writable, for the fast path."""
        self.retention_ms = key.retention_ms
        self.puts = self.writes.prefixes + key.append
        """The prefixes under which the key may create records."""

    def owns(self, owner: int) -> bool:
        """Return whether this key may use leases that belong to the key numbered `owner`."""
        return self.is_admin or owner == self.number

    def check(self, request: object, has_indexes: bool = True) -> None:
        """Raise `Refused(access_denied)` if the key may not send this request.

        `has_indexes` is false in a state before version 16, where older nodes would deny a condition on an index.
        """
        if self.is_admin:
            return
        kind = type(request)
        if kind is Put:
            if not request.key.startswith(self.puts):  # type: ignore[attr-defined]
                raise self._denied_error("write", request.key, None)  # type: ignore[attr-defined]
            if self.appends.prefixes:
                self._check_not_reserved(request.key)  # type: ignore[attr-defined]
            if request.prev:  # type: ignore[attr-defined]
                self.check_read(request.key, None)  # type: ignore[attr-defined]
        elif kind is Txn:
            self._check_txn(request, has_indexes)  # type: ignore[arg-type]
        elif isinstance(request, (Range, ReadPage, Digest, CountSizes)):
            self.check_read(request.start, request.end)
        elif isinstance(request, Add):
            self.check_write(request.key, None)
            self.check_read(request.key, None)
        elif isinstance(request, Append):
            if not request.prefix.startswith(self.puts):
                raise self._denied_error("write", request.prefix, prefix_end(request.prefix))
        elif isinstance(request, Delete):
            self.check_write(request.start, request.end)
            self.check_read(request.start, request.end)
        elif isinstance(request, ReadIndex):
            self.check_read(*source_range(request.start, request.end))
        elif isinstance(request, SetIndex):
            self.check(Delete(request.prefix, end=prefix_end(request.prefix)))
        elif kind not in _ALWAYS_ALLOWED:
            self._check_request_type(kind)

    def check_read(self, start: bytes, end: bytes | None) -> None:
        if not self.reads.contains(start, end):
            raise self._denied_error("read", start, end)

    def check_write(self, start: bytes, end: bytes | None) -> None:
        if self.appends.prefixes and self.appends.overlaps(start, end):
            raise self._denied_error("change or delete", start, end, ": it may only append there")
        if not self.writes.contains(start, end):
            raise self._denied_error("write", start, end)

    def may_write(self, key: bytes) -> bool:
        """Return whether the access key may change and delete this record."""
        return key.startswith(self.writes.prefixes) and not key.startswith(self.appends.prefixes)

    def admin_required_error(self) -> Refused:
        return Refused(f"{self.name} may not do this: it needs an admin key", code=_DENIED_CODE)

    def _check_request_type(self, kind: type) -> None:
        """Check a restricted request that names no records, so that its type alone decides."""
        if kind in _NEEDS_FULL_READ:
            self.check_read(b"", b"")
        elif kind is GrantLease:
            if not self.puts:
                raise Refused(f"{self.name} may write nothing, so it needs no lease", code=_DENIED_CODE)
        elif kind is PutOnce:
            if not self.puts:
                raise Refused(f"{self.name} may write nothing, so it cannot store a result", code=_DENIED_CODE)
        else:
            raise self.admin_required_error()

    def _check_not_reserved(self, key: bytes) -> None:
        if key.startswith(self.appends.prefixes) and has_append_suffix(key):
            raise self._denied_error("put", key, None, ": only an Append creates such a key there")

    def _check_txn(self, txn: Txn, has_indexes: bool) -> None:
        pace(len(txn.compare) + len(txn.success) + len(txn.failure))
        # Hot path on every node: allow common cases inline, and call `check` only for the rest.
        readable = self.reads.prefixes
        read_write = self._read_write
        append_only = self.appends.prefixes
        for compare in txn.compare:
            if compare.end is not None or not compare.key.startswith(readable):
                if not (has_indexes and compare.key.startswith(ENTRIES)):
                    self.check_read(compare.key, compare.end)
                elif compare.end is not None:
                    self.check_read(*source_range(compare.key, compare.end))
                elif compare != present(entries_of(compare.key)):
                    self.check_read(compare.key, None)
        for branch in (txn.success, txn.failure):
            position = 0
            try:
                for operation in branch:
                    if type(operation) is Put or type(operation) is Add:
                        if not operation.key.startswith(read_write) or operation.key.startswith(append_only):
                            self.check(operation)
                    elif not (
                        type(operation) is Range and operation.end is None and operation.start.startswith(readable)
                    ):
                        self.check(operation, has_indexes)
                    position += 1
            except Refused as error:
                error.operation = (position, *error.operation)
                raise

    def _denied_error(self, verb: str, start: bytes, end: bytes | None, detail: str = "") -> Refused:
        error = Refused(f"{self.name} may not {verb} {_describe_range(start, end)}{detail}", code=_DENIED_CODE)
        return error if detail else error._with_facts(ErrorFacts(verb, start, end, name=self.key_name))


def _describe_range(start: bytes, end: bytes | None) -> str:
    if end is None:
        return _short_repr(start)
    if not start and not end:
        return "all keys"
    return f"all keys from {_short_repr(start)}" + (f" up to {_short_repr(end)}" if end else " on")


def _short_repr(key: bytes) -> str:
    return repr(key) if len(key) <= _SHOWN_BYTES_MAX else f"{key[:_SHOWN_BYTES_MAX]!r}…"


FULL_ACCESS = Rights(AccessKey("", 0, (), (), True))
"""The permissions of the node itself, and of every client in a cluster without access keys."""
