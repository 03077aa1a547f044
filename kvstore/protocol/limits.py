"""Stateless validation of requests: sizes, numeric ranges and structure.

Both clients and nodes call `check_mutation` and `check_read` up front, so a request that fails here never reaches the
log. Errors that depend on the state, such as a missing lease, are detected by `apply`.

Passing an object of the wrong type, such as a string in place of an operation, raises `TypeError`.
"""

from __future__ import annotations

import re

from kvstore.protocol import indexes, model
from kvstore.protocol.addresses import check_address
from kvstore.protocol.errors import Refused
from kvstore.protocol.keys import KEY_BYTES_MAX, TUPLE_TAGS
from kvstore.protocol.model import (
    INT64_MAX,
    INT64_MIN,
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

# Node names and node ids must be safe to use in file names and log messages.
_NODE_NAME = re.compile(r"[A-Za-z0-9._-]{1,64}")
_SHA256_BYTES = 32
_YEAR_10000_S = 253_402_300_800  # certificates cannot represent later dates
_VALUE = Target.VALUE
_SAMPLE_APPEND_SUFFIX = model.append_key(b"", 0)
# The name of the single node in an embedded store.
EMBEDDED_NODE = "embedded"
# A range at an older revision also scans history, which differs between replicas and cannot be counted. Each such range
# is charged a flat cost instead, so that this many use up a transaction's whole budget (`state/budget.py`).
PAST_RANGES_MAX = 16
# A range also checks the keys written by its entry. This many keys cost as much as scanning one record.
WRITTEN_KEYS_PER_RECORD = 16  # the results of `apply` depend on both, so a change requires a new cluster version


def check_mutation(request: model.Mutation, size_bytes: int) -> None:
    """Raise `Refused` if the request is invalid or exceeds a limit. `size_bytes` is its encoded size."""
    if size_bytes > model.REQUEST_BYTES_MAX:
        raise request_too_large(size_bytes)
    kind = type(request)
    if type(request) is Txn:
        _check_txn(request, (), 1)
    elif kind in model.OPERATION_TYPES:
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
    elif isinstance(request, (model.RemoveAccess, model.EndSecret)) and not request.name.isascii():
        # The state machine would quote the name with `repr`, whose result depends on the version of Python.
        raise Refused(f"there is no access key {_short_repr(request.name)}", code="access_key_unknown")
    elif isinstance(request, model.RevokeCertificates):
        _check_revocation(request)
    elif isinstance(request, model.NoteBackup):
        _check_backup_note(request)
    elif isinstance(request, model.SetIndex):
        _check_index(request, size_bytes)


def _check_index(request: model.SetIndex, size_bytes: int) -> None:
    if not is_node_name(request.name):
        raise Refused(
            f"{_short_repr(request.name)} is not a valid index name: use 1 to 64 letters, digits, '.', '_', '-'"
        )
    if not request.prefix.startswith(TUPLE_TAGS):
        raise Refused("an index belongs to a collection, whose prefix is a tuple")
    if size_bytes > indexes.DEFINITION_BYTES_MAX:
        raise Refused(f"an index's collection, fields and defaults must fit in {indexes.DEFINITION_BYTES_MAX} bytes")
    if request.spec is not None and not 0 < len(request.spec.fields) <= indexes.FIELDS_MAX:
        raise Refused(f"an index must have 1 to {indexes.FIELDS_MAX} fields")


def payload_bytes(part: object) -> int:
    """Return the size of the keys and values in a request, which is a lower bound of its encoded size."""
    if type(part) is Put:
        return len(part.key) + len(part.value)
    if type(part) is Range or type(part) is Delete:
        return len(part.start)
    if type(part) is Txn:
        return sum(map(payload_bytes, (*part.compare, *part.success, *part.failure)))
    if type(part) is Compare:
        return len(part.key) + (len(part.operand) if type(part.operand) is bytes else 0)
    if type(part) is Append:
        return len(part.prefix) + len(part.value)
    if type(part) is Add:
        return len(part.key)
    return 0


def request_too_large(size_bytes: int) -> Refused:
    message = f"request of {size_bytes} bytes is over the limit of {model.REQUEST_BYTES_MAX}; split it"
    return Refused(message, code="request_too_large")


def check_read(request: model.Read, size_bytes: int) -> None:
    """Raise `Refused` if the request is invalid, exceeds a limit, or is a transaction that writes."""
    if type(request) is Range and size_bytes <= model.REQUEST_BYTES_MAX:  # by far the most frequent read
        _check_operation(request, ())
        return
    if isinstance(request, model.ReadPage):
        check_read(request.as_range(), size_bytes)
        return
    if isinstance(request, DescribeLease):
        _check_lease(request.lease, 1)
        return
    if isinstance(request, ListLeases):
        _check_lease(request.after, 0)
        if request.limit < 0:
            raise Refused("limit must not be negative", code="invalid_request")
        return
    if isinstance(request, model.ReadIndex):
        _check_operation(Range(request.start, request.end, request.limit, request.revision), ())
        return
    if isinstance(request, model.Digest):
        _check_digest(request)
        return
    if isinstance(request, model.CountSizes):
        _check_range(request.start, request.end, ())
        if not 0 <= request.prefix_bytes <= len(request.start):
            raise Refused("prefix_bytes must be between 0 and the length of the start key", code="invalid_request")
        return
    if isinstance(request, model.GetOnce):
        _check_once_key(request.key, ())
        return
    if isinstance(request, model.Export):
        _check_export(request)
        return
    if isinstance(request, model.ReadChanges):
        _check_read_changes(request)
        return
    if isinstance(request, (model.ListAccess, model.ListRevoked, model.ListIndexes, model.Report)):
        return
    check_mutation(request, size_bytes)
    if isinstance(request, Txn) and not is_read_only(request):
        raise Refused("a read may contain only ranges; send this transaction as a write", code="invalid_request")


def _check_digest(request: model.Digest) -> None:
    _check_range(request.start, request.end, ())
    if not 0 < request.limit <= model.DIGEST_RECORDS_MAX or not 0 < request.revision <= INT64_MAX:
        raise Refused(
            f"a digest requires a revision and a limit of 1 to {model.DIGEST_RECORDS_MAX} records",
            code="invalid_request",
        )
    if not 0 < request.limit_bytes <= model.DIGEST_BYTES_MAX:
        raise Refused(f"a digest's limit_bytes must be from 1 to {model.DIGEST_BYTES_MAX}", code="invalid_request")


def _check_export(request: model.Export) -> None:
    if min(request.export, request.page, request.limit) < 0 or request.limit > model.EXPORT_RECORDS_MAX:
        raise Refused(
            f"export, page and limit must not be negative, and limit must not exceed {model.EXPORT_RECORDS_MAX}",
            code="invalid_request",
        )
    if request.page and not request.export:
        raise Refused("a new export must start at page 0", code="invalid_request")


def _check_read_changes(request: model.ReadChanges) -> None:
    fingerprints = (*(request.fingerprint or ()), *(request.access_fingerprint or ()))
    numbers = (request.revision, request.skip, request.renewed_ms, request.after_lease, *fingerprints)
    if min(numbers) < 0 or max(numbers) > INT64_MAX or request.skip >= 2**31:
        raise Refused("invalid position in ReadChanges; pass the values from the previous page", code="invalid_request")


def check_watch(start: bytes, end: bytes | None, from_revision: int, window_bytes: int) -> None:
    """Raise `Refused` if a watch request exceeds a limit or its range is empty."""
    _check_range(start, end, ())
    if end and end == start:
        raise Refused("the watch range is empty: end must be greater than start", code="invalid_range")
    if not 0 <= from_revision <= INT64_MAX:
        raise Refused(f"revision must be from 0 to 2^63 - 1, not {from_revision}", code="invalid_request")
    if not model.WATCH_WINDOW_BYTES_MIN <= window_bytes <= model.WATCH_WINDOW_BYTES_MAX:
        raise Refused(
            f"the watch window must be from {model.WATCH_WINDOW_BYTES_MIN} to {model.WATCH_WINDOW_BYTES_MAX} bytes, "
            f"not {window_bytes}",
            code="invalid_request",
        )


def is_node_name(name: str) -> bool:
    """Return whether `name` is 1 to 64 letters, digits, `.`, `_` or `-`, excluding the directories `.` and `..`."""
    return _NODE_NAME.fullmatch(name) is not None and name not in (".", "..")


def check_member(member: model.Member) -> None:
    """Raise `Refused` if a member's name, node id or addresses are invalid.

    The client address may be empty, in which case the member serves no clients.
    """
    for label, name in (("name", member.name), ("node id", member.node_id)):
        if not is_node_name(name):
            raise Refused(
                f"{_short_repr(name)} is not a valid {label}: use 1 to 64 letters, digits, '.', '_', '-'",
                code="invalid_request",
            )
    check_address(member.peer_address)
    if member.client_address:
        check_address(member.client_address)


def _short_repr(text: str) -> str:
    return repr(text if len(text) <= 100 else f"{text[:100]}…")


def _check_grant(grant: GrantLease) -> None:
    _check_lease(grant.lease, 0)
    if not model.LEASE_TTL_MS_MIN <= grant.ttl_ms <= model.LEASE_TTL_MS_MAX:
        raise Refused(
            f"the lease TTL must be at least {model.LEASE_TTL_MS_MIN} ms and at most {model.LEASE_TTL_MS_MAX} ms, not "
            f"{grant.ttl_ms}",
            code="invalid_request",
        )


def _check_access(request: SetAccess | model.AddSecret) -> None:
    if not is_node_name(request.name):
        raise Refused(
            f"{_short_repr(request.name)} is not a valid access key name: use 1 to 64 letters, digits, '.', '_', '-'"
        )
    if isinstance(request, model.AddSecret):
        if not 0 < request.overlap_ms <= model.LEASE_TTL_MS_MAX:
            raise Refused(f"the overlap must be from 1 to {model.LEASE_TTL_MS_MAX} ms, not {request.overlap_ms}")
        hash_lengths = {_SHA256_BYTES}
    else:
        hash_lengths = {0, _SHA256_BYTES} if request.is_new and request.name != model.ANYBODY else {0}
        prefixes = (*(request.read or ()), *(request.write or ()), *(request.append or ()))
        if not 0 <= (request.retention_ms or 0) <= model.LEASE_TTL_MS_MAX:
            raise Refused(f"the retention must be from 0 to {model.LEASE_TTL_MS_MAX} ms, not {request.retention_ms}")
        max_prefix_bytes = max(map(len, prefixes), default=0)
        if len(prefixes) > model.ACCESS_PREFIXES_MAX or max_prefix_bytes > model.ACCESS_PREFIX_BYTES_MAX:
            raise Refused(
                f"an access key may have at most {model.ACCESS_PREFIXES_MAX} prefixes of up to "
                f"{model.ACCESS_PREFIX_BYTES_MAX} bytes each"
            )
    if len(request.secret) not in hash_lengths:
        raise Refused(
            f"the hash of a secret must be {_SHA256_BYTES} bytes long, and {model.ANYBODY!r} cannot have a secret"
        )


def _check_revocation(request: model.RevokeCertificates) -> None:
    if not request.name.isprintable() or not 0 < len(request.name.encode()) <= model.REVOKED_NAME_BYTES_MAX:
        raise Refused(f"a certificate name must be printable and 1 to {model.REVOKED_NAME_BYTES_MAX} bytes long")
    if not 0 <= request.before_s < _YEAR_10000_S:
        raise Refused(f"{request.before_s} is not a valid Unix time in seconds")


def _check_backup_note(note: model.NoteBackup) -> None:
    if not (0 <= note.revision <= INT64_MAX and 0 <= note.age_ms <= INT64_MAX):
        raise Refused("a backup's revision and age must be from 0 to 2^63 - 1")
    if len(note.problem) > model.BACKUP_PROBLEM_LENGTH_MAX:
        raise Refused(f"a backup's error message must not exceed {model.BACKUP_PROBLEM_LENGTH_MAX} characters")


def _check_commands(request: RunCommands) -> None:
    if not 0 < len(request.root) <= model.COMMANDS_ROOT_BYTES_MAX:
        raise Refused(f"the root prefix must be 1 to {model.COMMANDS_ROOT_BYTES_MAX} bytes long")
    if len(request.blocks) > model.BLOCKS_MAX:
        raise Refused(
            f"a request may contain at most {model.BLOCKS_MAX} blocks of commands", code="too_many_operations"
        )
    count = sum([len(block.commands) + len(block.watched) for block in request.blocks])
    if count > model.COMMANDS_MAX:
        raise Refused(
            f"{count} commands and watched keys in one request; the limit is {model.COMMANDS_MAX}",
            code="too_many_operations",
        )
    for block in request.blocks:
        if not (0 <= block.database < model.DATABASE_COUNT and all(block.commands)):
            raise Refused(
                f"commands must not be empty, and the database number must be from 0 to {model.DATABASE_COUNT - 1}"
            )
        if block.protocol not in (2, 3) or not 0 <= block.at_ms <= INT64_MAX or block.seed < 0:
            raise Refused("protocol must be 2 or 3, and at_ms and seed must not be negative")
        if block.watched and not all(0 <= watched.database < model.DATABASE_COUNT for watched in block.watched):
            raise Refused(f"the database number must be from 0 to {model.DATABASE_COUNT - 1}")


def _check_lease_or_ttl(lease: int, path: tuple[int, ...]) -> None:
    if not model.LEASE_TTL_MS_MIN <= -lease <= model.LEASE_TTL_MS_MAX:  # a negative lease encodes a TTL
        _check_lease(lease, 0, path)


def _check_lease(lease: int, minimum: int, path: tuple[int, ...] = ()) -> None:
    if not minimum <= lease <= model.LEASE_ID_MAX:
        raise Refused(
            f"the lease id must be from {minimum} to {model.LEASE_ID_MAX}, not {lease}",
            code="invalid_request",
            operation=path,
        )


def is_read_only(txn: Txn) -> bool:
    """Return whether no branch writes. Raises `Refused` if transactions are nested too deeply."""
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
    _check_count(count, path)  # check before iterating: a request can contain half a million operations
    # Hot path on both client and leader: validate common cases inline, and call the full checks only for the rest.
    for compare in txn.compare:
        if not (
            type(compare) is Compare
            and compare.end is None
            and 0 < len(compare.key) <= KEY_BYTES_MAX
            and compare.target is not _VALUE
            and type(compare.operand) is int
            and 0 <= compare.operand <= INT64_MAX
        ):
            _check_compare(compare, path)
    for branch in (txn.success, txn.failure):
        for position, part in enumerate(branch):
            if type(part) is Add:
                key = part.key
                maximum = INT64_MAX if part.max is None else part.max
                is_simple = 0 <= (part.min or 0) <= maximum <= INT64_MAX and INT64_MIN <= part.delta <= INT64_MAX
            elif type(part) is Put:
                key, is_simple = part.key, not part.lease and len(part.value) <= model.VALUE_BYTES_MAX
            elif type(part) is Range:
                key = part.start
                is_simple = part.end is None and part.limit >= 0 and part.revision >= 0
            elif type(part) is Delete:
                key = part.start
                is_simple = part.end is None
            elif type(part) is model.PutOnce:
                _check_put_once(part, (*path, position))
                continue
            elif type(part) is Txn:
                count += _check_txn(part, (*path, position), depth + 1)
                _check_count(count, path)
                continue
            else:
                key = b""
                is_simple = False
            if not (is_simple and 0 < len(key) <= KEY_BYTES_MAX):
                _check_operation(part, (*path, position))
    return count


def _check_count(count: int, path: tuple[int, ...]) -> None:
    if count > model.TXN_OPERATIONS_MAX:
        raise Refused(
            f"{count} operations and compares in one transaction; the limit is {model.TXN_OPERATIONS_MAX}",
            code="too_many_operations",
            operation=path,
        )


def _sample_key(prefix: bytes) -> bytes:
    """Return a key as long as those that an `Append` creates under this prefix."""
    return prefix + _SAMPLE_APPEND_SUFFIX


def _check_operation(operation: model.Operation, path: tuple[int, ...]) -> None:
    kind = type(operation)
    if kind is Put or kind is Append:
        _check_key(operation.key if kind is Put else _sample_key(operation.prefix), path)  # type: ignore[union-attr]
        if operation.lease:  # type: ignore[union-attr]
            _check_lease_or_ttl(operation.lease, path)  # type: ignore[union-attr]
        size = len(operation.value)  # type: ignore[union-attr]
        if size > model.VALUE_BYTES_MAX:
            raise Refused(
                f"value of {size} bytes is over the limit of {model.VALUE_BYTES_MAX}",
                code="value_too_large",
                operation=path,
            )
    elif kind is Add:
        _check_add(operation, path)  # type: ignore[arg-type]
    elif isinstance(operation, model.PutOnce):
        _check_put_once(operation, path)
    else:
        if not isinstance(operation, (Delete, Range)):
            raise TypeError(
                f"an operation must be a Put, Delete, Range, Add, Append or Txn, not {kind.__name__}{_location(path)}"
            )
        _check_range(operation.start, operation.end, path)
        if isinstance(operation, Range) and (operation.limit < 0 or operation.revision < 0):
            raise Refused("limit and revision must not be negative", code="invalid_range", operation=path)


def _check_put_once(put: model.PutOnce, path: tuple[int, ...]) -> None:
    _check_once_key(put.key, path)
    if not model.LEASE_TTL_MS_MIN <= put.ttl_ms <= model.LEASE_TTL_MS_MAX:
        raise Refused(f"ttl_ms must be from {model.LEASE_TTL_MS_MIN} to {model.LEASE_TTL_MS_MAX}", operation=path)
    if len(put.value) > model.VALUE_BYTES_MAX:
        message = f"the transaction's result is over the limit of {model.VALUE_BYTES_MAX} bytes: return less"
        raise Refused(message, code="value_too_large", operation=path)


def _check_once_key(key: bytes, path: tuple[int, ...]) -> None:
    if len(key) != model.ONCE_KEY_BYTES:
        raise Refused(f"the key of a stored result must be {model.ONCE_KEY_BYTES} bytes long", operation=path)


def _check_add(add: Add, path: tuple[int, ...]) -> None:
    _check_key(add.key, path)
    for name, number in (("delta", add.delta), ("min", add.min), ("max", add.max)):
        if number is not None and not INT64_MIN <= number <= INT64_MAX:
            raise Refused(f"Add.{name} must be a signed 64-bit integer", code="invalid_request", operation=path)
    if add.min is not None and add.max is not None and add.min > add.max:
        raise Refused("Add.min must not exceed Add.max", code="invalid_request", operation=path)


def _check_compare(compare: Compare, path: tuple[int, ...]) -> None:
    if type(compare) is not Compare:
        raise TypeError(f"a condition must be a Compare, not {type(compare).__name__}{_location(path)}")
    _check_range(compare.key, compare.end, path)
    if isinstance(compare.operand, bytes) is not (compare.target is Target.VALUE):
        raise Refused(
            "the operand of a Compare must be bytes for VALUE and an integer otherwise",
            code="invalid_request",
            operation=path,
        )
    if isinstance(compare.operand, int) and not INT64_MIN <= compare.operand <= INT64_MAX:
        raise Refused(
            "the operand of a Compare must be a signed 64-bit integer", code="invalid_request", operation=path
        )


def _location(path: tuple[int, ...]) -> str:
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
        raise Refused("the end of a range must not be less than its start", code="invalid_range", operation=path)
