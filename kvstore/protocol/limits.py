"""Checks of a request that need no state: sizes, numbers, and what may stand where.

The client and the node call `check_mutation` and `check_read` before a request goes any further. So a request that
fails here never reaches the log. Errors that depend on the state, such as a missing lease, are found by `apply`.

An object that is not a request at all, such as a string among the operations, is a mistake of the program: `TypeError`.
"""

from __future__ import annotations

import re

from kvstore.protocol import model
from kvstore.protocol.addresses import check_address
from kvstore.protocol.errors import Refused
from kvstore.protocol.keys import KEY_BYTES_MAX
from kvstore.protocol.model import (
    Add,
    Append,
    Compact,
    Compare,
    Delete,
    DescribeLease,
    GrantLease,
    KeepLease,
    ListLeases,
    Put,
    Range,
    RevokeLease,
    RunCommands,
    SetAccess,
    Target,
    Txn,
)

# A node's name, and the id of its log. Both go into file names and log lines.
_NODE_NAME = re.compile(r"[A-Za-z0-9._-]{1,64}")
_SHA256_BYTES = 32
_YEAR_10000_S = 253_402_300_800  # no certificate can name a later time
_VALUE = Target.VALUE
_ANY_SUFFIX = model.append_key(b"", 0)
# The name of the only node of a store that runs inside a program.
EMBEDDED_NODE = "embedded"


def check_mutation(request: model.Mutation, size_bytes: int) -> None:
    """Raise `Refused` if the request breaks a limit. `size_bytes` is its encoded size."""
    if size_bytes > model.REQUEST_BYTES_MAX:
        raise request_too_large(size_bytes)
    kind = type(request)
    if type(request) is Txn:
        if not _is_plain(request):
            _check_txn(request, (), 1)
    elif kind in (Put, Delete, Range, Add, Append):
        _check_operation(request, ())  # type: ignore[arg-type]
    elif kind is Compact and request.revision < 1:  # type: ignore[union-attr]
        raise Refused("revision must be at least 1", code="invalid_request")
    elif kind is GrantLease:
        _check_grant(request)  # type: ignore[arg-type]
    elif kind is KeepLease or kind is RevokeLease:
        _check_lease(request.lease, 1)  # type: ignore[union-attr]
    elif kind is RunCommands:
        _check_commands(request)  # type: ignore[arg-type]
    elif isinstance(request, (SetAccess, model.AddSecret)):
        _check_access(request)
    elif isinstance(request, model.RevokeCertificates):
        _check_revocation(request)
    elif isinstance(request, model.NoteBackup):
        _check_note(request)


def request_too_large(size_bytes: int) -> Refused:
    message = f"request of {size_bytes} bytes is over the limit of {model.REQUEST_BYTES_MAX}; split it"
    return Refused(message, code="request_too_large")


def check_read(request: model.Read, size_bytes: int) -> None:
    """Raise `Refused` if the request breaks a limit, or if it is a transaction that also writes."""
    if type(request) is Range and size_bytes <= model.REQUEST_BYTES_MAX:  # by far the most frequent read
        _check_operation(request, ())
        return
    if isinstance(request, DescribeLease):
        _check_lease(request.lease, 1)
        return
    if isinstance(request, ListLeases):
        _check_lease(request.after, 0)
        if request.limit < 0:
            raise Refused("limit must not be negative", code="invalid_request")
        return
    if isinstance(request, model.Digest):
        _check_range(request.start, request.end, ())
        if not 0 < request.limit <= model.DIGEST_RECORDS_MAX or not 0 < request.revision <= model.INT64_MAX:
            raise Refused(
                f"a digest needs a revision, and 1 to {model.DIGEST_RECORDS_MAX} records", code="invalid_request"
            )
        if not 0 < request.limit_bytes <= model.DIGEST_BYTES_MAX:
            raise Refused(f"a page of a digest has 1 to {model.DIGEST_BYTES_MAX} bytes", code="invalid_request")
        return
    if isinstance(request, model.CountSizes):
        _check_range(request.start, request.end, ())
        if not 0 <= request.prefix_bytes <= len(request.start):
            raise Refused("the prefix of a count must be a part of its first key", code="invalid_request")
        return
    if isinstance(request, model.Export):
        if min(request.export, request.page, request.limit) < 0 or request.limit > model.EXPORT_RECORDS_MAX:
            raise Refused(
                f"an export takes no negative numbers, and at most {model.EXPORT_RECORDS_MAX} records in a page",
                code="invalid_request",
            )
        if request.page and not request.export:
            raise Refused("an export begins with its page 0", code="invalid_request")
        return
    if isinstance(request, model.ReadChanges):
        seen = (*(request.fingerprint or ()), *(request.access_fingerprint or ()))
        numbers = (request.revision, request.skip, request.renewed_ms, request.after_lease, *seen)
        if min(numbers) < 0 or max(numbers) > model.INT64_MAX or request.skip >= 2**31:
            raise Refused("a read of changes takes only the numbers that an earlier page has", code="invalid_request")
        return
    if isinstance(request, (model.ListAccess, model.ListRevoked, model.Report)):
        return
    check_mutation(request, size_bytes)
    if isinstance(request, Txn) and not is_read_only(request):
        raise Refused("a read may hold only ranges; send a transaction that writes as a write", code="invalid_request")


def check_watch(start: bytes, end: bytes | None, from_revision: int, window_bytes: int) -> None:
    """Raise `Refused` if the request breaks a limit, or if its range is empty."""
    _check_range(start, end, ())
    if end and end == start:
        raise Refused("a watch's range is empty: its end is not above its start", code="invalid_range")
    if not 0 <= from_revision <= model.INT64_MAX:
        raise Refused(f"a revision is a number from 0 to 2^63 - 1, not {from_revision}", code="invalid_request")
    if not model.WATCH_WINDOW_BYTES_MIN <= window_bytes <= model.WATCH_WINDOW_BYTES_MAX:
        raise Refused(
            f"a watch's window is from {model.WATCH_WINDOW_BYTES_MIN} to {model.WATCH_WINDOW_BYTES_MAX} bytes, "
            f"not {window_bytes}",
            code="invalid_request",
        )


def is_node_name(name: str) -> bool:
    """Return True for 1 to 64 letters, digits, `.`, `_`, `-`. `.` and `..` are not names: they are directories."""
    return _NODE_NAME.fullmatch(name) is not None and name not in (".", "..")


def check_member(member: model.Member) -> None:
    """Raise `Refused` if the other members could not use what this one says of itself.

    A member without an address for clients is allowed. It serves no clients.
    """
    for what, name in (("name", member.name), ("node id", member.node_id)):
        if not is_node_name(name):
            raise Refused(
                f"{_shortened(name)} is not a {what}: use 1 to 64 letters, digits, '.', '_', '-'",
                code="invalid_request",
            )
    check_address(member.peer_address)
    if member.client_address:
        check_address(member.client_address)


def _shortened(text: str) -> str:
    """Return a text in quotes, cut to a length that fits into a message."""
    return repr(text if len(text) <= 100 else f"{text[:100]}…")


def _check_grant(grant: GrantLease) -> None:
    _check_lease(grant.lease, 0)
    if not model.LEASE_TTL_MS_MIN <= grant.ttl_ms <= model.LEASE_TTL_MS_MAX:
        raise Refused(
            f"a lease lives at least {model.LEASE_TTL_MS_MIN} ms and at most {model.LEASE_TTL_MS_MAX} ms, "
            f"not {grant.ttl_ms}",
            code="invalid_request",
        )


def _check_access(request: SetAccess | model.AddSecret) -> None:
    if not is_node_name(request.name):
        raise Refused(
            f"{_shortened(request.name)} is not a name for an access key: use 1 to 64 letters, digits, '.', '_', '-'"
        )
    if isinstance(request, model.AddSecret):
        if not 0 < request.overlap_ms <= model.LEASE_TTL_MS_MAX:
            raise Refused(f"two secrets can be valid for 1 to {model.LEASE_TTL_MS_MAX} ms, not {request.overlap_ms}")
        lengths = {_SHA256_BYTES}
    else:
        lengths = {0, _SHA256_BYTES} if request.is_new and request.name != model.ANYBODY else {0}
        prefixes = (*(request.read or ()), *(request.write or ()), *(request.append or ()))
        if not 0 <= (request.retention_ms or 0) <= model.LEASE_TTL_MS_MAX:
            raise Refused(f"a retention is 0 to {model.LEASE_TTL_MS_MAX} ms, not {request.retention_ms}")
        longest = max(map(len, prefixes), default=0)
        if len(prefixes) > model.ACCESS_PREFIXES_MAX or longest > model.ACCESS_PREFIX_BYTES_MAX:
            raise Refused(
                f"an access key has at most {model.ACCESS_PREFIXES_MAX} prefixes, of at most "
                f"{model.ACCESS_PREFIX_BYTES_MAX} bytes each"
            )
    if len(request.secret) not in lengths:
        raise Refused(f"the hash of a secret has {_SHA256_BYTES} bytes, and {model.ANYBODY!r} has no secret")


def _check_revocation(request: model.RevokeCertificates) -> None:
    if not request.name.isprintable() or not 0 < len(request.name.encode()) <= model.REVOKED_NAME_BYTES_MAX:
        raise Refused(f"the name in a certificate is printable, and has 1 to {model.REVOKED_NAME_BYTES_MAX} bytes")
    if not 0 <= request.before_s < _YEAR_10000_S:
        raise Refused(f"{request.before_s} is not a time in seconds since 1970")


def _check_note(note: model.NoteBackup) -> None:
    if not (0 <= note.revision <= model.INT64_MAX and 0 <= note.age_ms <= model.INT64_MAX):
        raise Refused("the revision and the age of a backup are numbers from 0 to 2^63 - 1")
    if len(note.problem) > model.BACKUP_PROBLEM_LENGTH_MAX:
        raise Refused(f"the problem of a backup has at most {model.BACKUP_PROBLEM_LENGTH_MAX} characters")


def _check_commands(request: RunCommands) -> None:
    if not 0 < len(request.root) <= model.COMMANDS_ROOT_BYTES_MAX:
        raise Refused(f"the root of commands has 1 to {model.COMMANDS_ROOT_BYTES_MAX} bytes")
    if len(request.blocks) > model.BLOCKS_MAX:
        raise Refused(f"one request has at most {model.BLOCKS_MAX} blocks of commands", code="too_many_operations")
    count = sum([len(block.commands) + len(block.watched) for block in request.blocks])
    if count > model.COMMANDS_MAX:
        raise Refused(
            f"{count} commands and watched keys in one request; the limit is {model.COMMANDS_MAX}",
            code="too_many_operations",
        )
    for block in request.blocks:
        if not (0 <= block.database < model.DATABASES and all(block.commands)):
            raise Refused(f"a block needs commands, and a database from 0 to {model.DATABASES - 1}")
        if block.protocol not in (2, 3) or not 0 <= block.at_ms <= model.INT64_MAX or block.seed < 0:
            raise Refused("a block has protocol 2 or 3, and no negative numbers")
        if block.watched and not all(0 <= watched.database < model.DATABASES for watched in block.watched):
            raise Refused(f"a database has a number from 0 to {model.DATABASES - 1}")


def _is_ttl(lease: int) -> bool:
    """Return True if the `lease` of a write is a time to live, which is sent as a negative number."""
    return model.LEASE_TTL_MS_MIN <= -lease <= model.LEASE_TTL_MS_MAX


def _check_lease_of_record(lease: int, path: tuple[int, ...]) -> None:
    if not _is_ttl(lease):
        _check_lease(lease, 0, path)


def _check_lease(lease: int, least: int, path: tuple[int, ...] = ()) -> None:
    if not least <= lease <= model.LEASE_ID_MAX:
        raise Refused(
            f"the id of a lease is a number from {least} to {model.LEASE_ID_MAX}, not {lease}",
            code="invalid_request",
            operation=path,
        )


def is_read_only(txn: Txn) -> bool:
    """Return True if no branch writes. Raises `Refused` if transactions are nested too deep."""
    return _is_read_only(txn, (), 1)


def _is_read_only(txn: Txn, path: tuple[int, ...], depth: int) -> bool:
    _check_depth(path, depth)
    for branch in (txn.success, txn.failure):
        for position, operation in enumerate(branch):
            if isinstance(operation, Txn):
                if not _is_read_only(operation, (*path, position), depth + 1):
                    return False
            elif not isinstance(operation, Range):
                return False
    return True


def _check_depth(path: tuple[int, ...], depth: int) -> None:
    if depth > model.TXN_DEPTH_MAX:
        raise Refused(
            f"transactions nested deeper than {model.TXN_DEPTH_MAX}", code="too_many_operations", operation=path
        )


def _check_txn(txn: Txn, path: tuple[int, ...], depth: int) -> int:
    _check_depth(path, depth)
    count = len(txn.compare) + len(txn.success) + len(txn.failure)
    _check_count(count, path)  # first, because a request has room for half a million operations
    for compare in txn.compare:
        _check_compare(compare, path)
    position = 0
    for branch in (txn.success, txn.failure):
        for position, operation in enumerate(branch):
            where = (*path, position)
            if type(operation) is Txn:
                count += _check_txn(operation, where, depth + 1)
                _check_count(count, path)
            else:
                _check_operation(operation, where)
    return count


def _check_count(count: int, path: tuple[int, ...]) -> None:
    if count > model.TXN_OPERATIONS_MAX:
        raise Refused(
            f"{count} operations and compares in one transaction; the limit is {model.TXN_OPERATIONS_MAX}",
            code="too_many_operations",
            operation=path,
        )


def _is_plain(txn: Txn) -> bool:
    """Return True for a usual transaction in which nothing is wrong. Otherwise `_check_txn` has to look.

    This is a shortcut: each write is checked twice, by the client and by the node.
    """
    parts = (*txn.success, *txn.failure)
    if len(parts) + len(txn.compare) > model.TXN_OPERATIONS_MAX:
        return False
    for part in parts:
        if type(part) is Put or type(part) is Append:
            key = part.key if type(part) is Put else _appended_key(part.prefix)  # type: ignore[union-attr]
            value = part.value
            if len(value) > model.VALUE_BYTES_MAX:
                return False
            if not (0 <= part.lease <= model.LEASE_ID_MAX or _is_ttl(part.lease)):
                return False
        elif type(part) is Add:
            key, least, most = part.key, part.min or 0, model.INT64_MAX if part.max is None else part.max
            if not (0 <= least <= most <= model.INT64_MAX and model.INT64_MIN <= part.delta <= model.INT64_MAX):
                return False
        elif (type(part) is Range and part.end is None and part.limit >= 0 and part.revision >= 0) or (
            type(part) is Delete and part.end is None
        ):
            key = part.start
        else:
            return False
        if not 0 < len(key) <= KEY_BYTES_MAX:
            return False
    for compare in txn.compare:
        if not (
            type(compare) is Compare
            and compare.end is None
            and 0 < len(compare.key) <= KEY_BYTES_MAX
            and compare.target is not _VALUE
            and type(compare.operand) is int
            and 0 <= compare.operand <= model.INT64_MAX
        ):
            return False
    return True


def _appended_key(prefix: bytes) -> bytes:
    """Return a key of the length that an `Append` to this prefix creates."""
    return prefix + _ANY_SUFFIX


def _check_operation(operation: model.Operation, path: tuple[int, ...]) -> None:
    kind = type(operation)
    if kind is Put or kind is Append:
        _check_key(operation.key if kind is Put else _appended_key(operation.prefix), path)  # type: ignore[union-attr]
        if operation.lease:  # type: ignore[union-attr]
            _check_lease_of_record(operation.lease, path)  # type: ignore[union-attr]
        size = len(operation.value)  # type: ignore[union-attr]
        if size > model.VALUE_BYTES_MAX:
            raise Refused(
                f"value of {size} bytes is over the limit of {model.VALUE_BYTES_MAX}",
                code="value_too_large",
                operation=path,
            )
    elif kind is Add:
        _check_add(operation, path)  # type: ignore[arg-type]
    else:
        if not isinstance(operation, (Delete, Range)):
            raise TypeError(f"an operation is a Put, Delete, Range, Add, Append or Txn, not {kind.__name__}{_at(path)}")
        _check_range(operation.start, operation.end, path)
        if isinstance(operation, Range) and (operation.limit < 0 or operation.revision < 0):
            raise Refused("limit and revision must not be negative", code="invalid_range", operation=path)


def _check_add(add: Add, path: tuple[int, ...]) -> None:
    _check_key(add.key, path)
    for name, number in (("delta", add.delta), ("min", add.min), ("max", add.max)):
        if number is not None and not model.INT64_MIN <= number <= model.INT64_MAX:
            raise Refused(f"{name} of Add is not a signed 64-bit number", code="invalid_request", operation=path)
    if add.min is not None and add.max is not None and add.min > add.max:
        raise Refused("min of Add is above its max", code="invalid_request", operation=path)


def _check_compare(compare: Compare, path: tuple[int, ...]) -> None:
    if type(compare) is not Compare:
        raise TypeError(f"a compare is a Compare, not {type(compare).__name__}{_at(path)}")
    _check_range(compare.key, compare.end, path)
    if isinstance(compare.operand, bytes) is not (compare.target is Target.VALUE):
        raise Refused("a compare on VALUE takes bytes, any other a number", code="invalid_request", operation=path)
    if isinstance(compare.operand, int) and not model.INT64_MIN <= compare.operand <= model.INT64_MAX:
        raise Refused("the operand of a compare is not a signed 64-bit number", code="invalid_request", operation=path)


def _at(path: tuple[int, ...]) -> str:
    return f" (operation {'.'.join(map(str, path))})" if path else ""


def _check_key(key: bytes, path: tuple[int, ...]) -> None:
    if not key:
        raise Refused("a key must not be empty", code="key_empty", operation=path)
    if len(key) > KEY_BYTES_MAX:
        raise _key_too_large(key, path)


def _key_too_large(key: bytes, path: tuple[int, ...]) -> Refused:
    message = f"key of {len(key)} bytes is over the limit of {KEY_BYTES_MAX}"
    return Refused(message, code="key_too_large", operation=path)


def _check_range(start: bytes, end: bytes | None, path: tuple[int, ...]) -> None:
    if end is None:
        _check_key(start, path)
        return
    for key in (start, end):
        if len(key) > KEY_BYTES_MAX:
            raise _key_too_large(key, path)
    if end and end < start:
        raise Refused("a range's end is below its start", code="invalid_range", operation=path)
