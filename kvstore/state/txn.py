"""Execution of operations and transactions, following etcd's semantics.

Rules:
- Requests are atomic. An invalid request changes nothing and returns an `ErrorResult`.
- All compares, including those in nested transactions, see the state before the transaction.
- Operations run in order, and a Range sees the earlier writes of its transaction.
- No branch may write a key twice, or both write a key and delete a range containing it. Every branch is checked up
  front. Deleted ranges may overlap, and `success` and `failure` may write the same key, because only one runs.
- The key of an Append is not known until it runs. It must not exist, and no later operation may write or delete it.
- A transaction that changes data increments the revision once. Each result carries the revision after its operation.
- The size of a result is limited (`ranges.py`).
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable
from typing import NamedTuple, assert_never

from kvstore.protocol import codec, model, versions
from kvstore.protocol.counter import apply_add
from kvstore.protocol.errors import KvError, Refused, Unavailable
from kvstore.protocol.indexes import ENTRIES, entries_of
from kvstore.protocol.model import (
    Add,
    AddResult,
    Append,
    AppendResult,
    Compare,
    Delete,
    DeleteResult,
    DetailedError,
    ErrorFacts,
    Operation,
    OperationResult,
    Put,
    PutOnce,
    PutResult,
    Range,
    Record,
    Relation,
    Target,
    Txn,
    TxnResult,
    append_key,
)
from kvstore.state.budget import LARGE_RECORD_BYTES, retry_later_error
from kvstore.state.indexes.reads import scan_index, scan_records
from kvstore.state.indexes.upkeep import derive, first_to_expire
from kvstore.state.leases import SHARED_IDS, LeaseMoves, lease_not_found
from kvstore.state.mvcc import Overlay, Pending
from kvstore.state.once import ONCE_PREFIX, once_prefix
from kvstore.state.ranges import (
    HEADER_INDEX,
    RECORD_OVERHEAD_BYTES,
    count_read,
    read_range,
    result_too_large,
    target_value,
)
from kvstore.state.storage.layout import (
    FORMAT,
    HEADER_BYTES,
    NO_LEASE,
    RECORD_LEASE,
    pack_header,
    unpack_header,
    unpack_record,
)
from kvstore.work import TooMuchWork, pace, paced

# The cost of a single-key operation or compare that misses the cache.
_OPERATION_COST_US = 5
# This many of them run without a pause, which keeps typical transactions fast.
_UNPACED_MAX = 1024

_VALUE, _EQUAL = Target.VALUE, Relation.EQUAL  # enum member lookup is slow in Python 3.11

_encode = codec.encode_result


def execute(view: Overlay, request: Operation | model.ReadPage) -> bytes:
    """Execute a request, apply its changes to `view`, and return the encoded result.

    Returns the `RETRY_LATER` sentinel if the request was skipped because the entry's budget is exhausted.
    """
    kind = type(request)
    try:
        if type(request) is Put and not (
            (request.lease and _may_be_shared(request.lease)) or request.key.startswith(view.indexes.prefixes)
        ):
            return _encode(_execute_put(view, request))
        view.budget.next_request()
        if kind is Txn:
            return _execute_txn(view, request)  # type: ignore[arg-type]
        if kind is Range:
            return _encode(read_range(view, request, None))  # type: ignore[arg-type]
        if isinstance(request, model.ReadPage):
            return _encode(read_range(view, request.as_range(), None, counts_ahead=False))
        # Run any other standalone operation as a single-operation transaction.
        executor = _Executor(view)
        results: list[OperationResult] = []
        executor.run_operations((request,), results)
        executor.finish()
        return _encode(results[0])
    except Refused as error:
        return encode_error(error)
    except Unavailable:
        return RETRY_LATER
    except TooMuchWork:
        return too_much_work(view)


def _may_be_shared(lease: int) -> bool:
    """Return whether `lease` is a TTL, encoded as a negative number, or in the shared id range (`leases.py`)."""
    return lease < 0 or lease in SHARED_IDS


def too_much_work(view: Overlay) -> bytes:
    """Return the response to a request that raised `TooMuchWork`, which may be `RETRY_LATER`."""
    error = view.budget.too_much_work()
    return encode_error(error) if isinstance(error, Refused) else RETRY_LATER


def encode_error(error: KvError) -> bytes:
    return _encode(DetailedError(error.code, error.message, error.operation, error._facts))


RETRY_LATER = encode_error(retry_later_error())


# --- writes ---------------------------------------------------------------------------------------------------------


def next_record(before: bytes | None, value: bytes, revision: int) -> bytes:
    """Return the packed record that replaces `before`, keeping its lease."""
    if before is None:
        return pack_header(FORMAT, revision, revision, 1, 0) + value
    _, create_revision, _, version, lease = unpack_header(before)
    return pack_header(FORMAT, create_revision, revision, version + 1, lease) + value


def _pack_put(put: Put, before: bytes | None, revision: int) -> bytes:
    if before is None:
        return pack_header(FORMAT, revision, revision, 1, put.lease) + put.value
    _, create_revision, _, version, _ = unpack_header(before)
    return pack_header(FORMAT, create_revision, revision, version + 1, put.lease) + put.value


def _execute_put(view: Overlay, put: Put) -> PutResult:
    key = put.key
    before = view.get(key)
    append_only = view.leases.rights.appends.prefixes
    if append_only and (before is not None or put.lease) and key.startswith(append_only):
        view.leases.check_append(before, put.lease)
    if before is not None and len(before) >= LARGE_RECORD_BYTES:
        view.budget.next_request()
        count_replaced(view, key, before)
    revision = view.revision + 1
    record = _pack_put(put, before, revision)
    if put.lease:
        LeaseMoves(view.leases, view.get).write(key, before, put.lease, len(record))
    view.write({key: record}, {key: before})
    if put.prev and before is not None:
        return PutResult(revision, unpack_record(key, before))
    return PutResult(revision)


def count_replaced(view: Overlay, key: bytes, before: bytes) -> None:
    """Charge the budget for a large record that is deleted or overwritten by key."""
    view.budget.begin()
    view.budget.count_replaced(1, len(key) + len(before))


def end_lease(view: Overlay, lease_id: int) -> int:
    """Delete a lease and its records in one revision, and return the number of records.

    A shared lease remains if it has too many index entries for one revision.

    Raises `Refused(lease_not_found)`, or `Unavailable(overloaded)` if the entry has no budget left.
    """
    keys = view.leases.attached_keys(lease_id)
    view.budget.begin()
    if lease_id in SHARED_IDS and not view.leases.require(lease_id).owner:
        keys = first_to_expire(view, keys)
    replaced: Pending = {}
    size_bytes = 0
    for key in paced(keys, _OPERATION_COST_US):
        before = replaced[key] = view.get(key)
        assert before is not None, f"{key!r} is attached to lease {lease_id}, but does not exist"
        size_bytes += len(key) + len(before)
    writes: Pending = dict.fromkeys(keys)
    derive(view, writes, replaced, pace)  # an expiry cannot be rejected for its work
    view.write(writes, replaced)
    view.budget.end_lease(len(writes), size_bytes)
    if not view.leases.key_count(lease_id):
        view.leases.remove(lease_id)
    return len(keys)


# --- transactions ---------------------------------------------------------------------------------------------------


def _execute_txn(view: Overlay, txn: Txn) -> bytes:
    check_written_once(txn, view.budget.work.spend)
    executor = _Executor(view)
    result = executor.run_txn(txn)
    encoded = _encode(result)
    executor.finish()
    return encoded


class _Executor:
    """Executes one transaction, buffering its writes until `finish` applies them to the view."""

    __slots__ = (
        "_appends",
        "_before",
        "_lease_moves",
        "_once",
        "_record_bytes",
        "_records",
        "_revision",
        "_view",
        "_writes",
    )

    def __init__(self, view: Overlay) -> None:
        self._view = view
        self._revision = view.revision + 1
        self._writes: Pending = {}
        self._before: Pending = {}
        self._once: Pending = {}  # kept apart from `_writes`, in which `derive` rejects reserved keys
        self._appends = 0
        self._records = 0
        self._record_bytes = 0
        # Skip lease accounting if no leases exist.
        self._lease_moves = LeaseMoves(view.leases, view.get) if view.leases.count else None

    def run_txn(self, txn: Txn) -> TxnResult:
        view = self._view
        view.budget.work.spend(_OPERATION_COST_US * (1 + len(txn.compare) + len(txn.success) + len(txn.failure)))
        succeeded = True
        for compare in txn.compare if len(txn.compare) <= _UNPACED_MAX else paced(txn.compare, _OPERATION_COST_US):
            if not evaluate_compare(view, compare):
                succeeded = False
                break
        results: list[OperationResult] = []
        try:
            self.run_operations(txn.success if succeeded else txn.failure, results)
        except Refused as error:
            error.operation = (len(results), *error.operation)
            raise
        return TxnResult(self._current_revision(), succeeded, tuple(results))

    def run_operations(self, operations: tuple[Operation, ...], results: list[OperationResult]) -> None:
        # Put and Add are inlined, because they are the most common operations under load.
        get = self._view.get
        writes = self._writes
        replaced = self._before
        revision = self._revision
        put_result = PutResult(revision)
        append_only = self._view.leases.rights.appends.prefixes
        for operation in operations if len(operations) <= _UNPACED_MAX else paced(operations, _OPERATION_COST_US):
            if type(operation) is Put:
                key = operation.key
                lease = operation.lease
                if key in writes:
                    raise _append_conflict(key)
                before = replaced[key] = get(key)
                if lease < 0:
                    packed = self._pack_with_ttl(key, before, operation)
                elif before is None:
                    packed = pack_header(FORMAT, revision, revision, 1, lease) + operation.value
                    if lease:
                        self._attach_new_record(lease, key, len(packed))
                else:
                    packed = self._pack_overwrite(before, operation, append_only)
                writes[key] = packed
                if operation.prev and before is not None:
                    results.append(PutResult(revision, self._unpack_for_result(key, before)))
                else:
                    results.append(put_result)
            elif type(operation) is Add:
                key = operation.key
                if key in writes:
                    raise _append_conflict(key)
                before = replaced[key] = get(key)
                if before is not None and len(before) >= LARGE_RECORD_BYTES:
                    count_replaced(self._view, key, before)
                number = apply_add(operation, None if before is None else before[HEADER_BYTES:])
                writes[key] = next_record(before, b"%d" % number, revision)
                results.append(AddResult(revision, number))
            elif type(operation) is Append:
                results.append(self._append(operation))
            elif type(operation) is Delete:
                results.append(self._delete(operation))
            elif type(operation) is PutOnce:
                self._put_once(operation)
                results.append(put_result)
            elif type(operation) is Range:
                results.append(self._range(operation))
            else:
                assert isinstance(operation, Txn)
                results.append(self.run_txn(operation))

    def _range(self, request: Range) -> model.RangeResult:
        result = read_range(self._view, request, self._writes)
        for record in result.records:
            self._count_result(record.key, record.value)
        return result

    def _append(self, append: Append) -> AppendResult:
        revision = self._revision
        lease = append.lease
        if self._appends == model.APPENDS_MAX:
            message = f"a transaction may append at most {model.APPENDS_MAX} records: split it"
            raise Refused(message, code="too_many_operations")
        key = append_key(append.prefix, revision, self._appends)
        if key in self._writes or self._view.get(key) is not None:
            raise Refused(
                f"an append cannot create {key!r}, because somebody has put that key: delete it, and write only "
                "appends to this prefix",
                code="record_exists",
            )._with_facts(ErrorFacts("append_blocked", key))
        if lease < 0:
            packed = self._pack_with_ttl(key, None, append)
        else:
            packed = pack_header(FORMAT, revision, revision, 1, lease) + append.value
        if lease > 0:
            self._attach_new_record(lease, key, len(packed))
        self._count_result(key, b"")
        self._before[key] = None
        self._writes[key] = packed
        self._appends += 1
        return AppendResult(revision, key)

    def _put_once(self, put: PutOnce) -> None:
        view = self._view
        revision = self._revision
        key = once_prefix(view.leases.rights.key_name) + put.key
        if key in self._once or view.get(key) is not None:
            raise Refused("another transaction has already stored a result under this once key", code="conflict")
        view.budget.work.spend(2 * _OPERATION_COST_US)
        moves = self._lease_moves = self._lease_moves or LeaseMoves(view.leases, view.get)
        lease = moves.write_with_ttl(key, None, put.ttl_ms, HEADER_BYTES + len(put.value), revision)
        self._before[key] = None
        self._once[key] = pack_header(FORMAT, revision, revision, 1, lease) + put.value

    def _attach_new_record(self, lease: int, key: bytes, size_bytes: int) -> None:
        if key.startswith(self._view.leases.rights.appends.prefixes):
            self._view.leases.check_append(None, lease)
        self._move_to_lease(lease, key, None, size_bytes)

    def _pack_overwrite(self, before: bytes, put: Put, append_only: tuple[bytes, ...]) -> bytes:
        """Return the record that replaces `before`, and move it to the put's lease. The put must have no TTL."""
        key = put.key
        lease = put.lease
        if len(before) >= LARGE_RECORD_BYTES:
            count_replaced(self._view, key, before)
        _, create_revision, _, version, old_lease = unpack_header(before)
        packed = pack_header(FORMAT, create_revision, self._revision, version + 1, lease) + put.value
        if append_only and key.startswith(append_only):
            self._view.leases.check_append(before, lease)
        if lease and _may_be_shared(lease):
            return self._pack_with_shared_lease(before, put, len(packed))
        if lease or old_lease:
            self._move_to_lease(lease, key, before, len(packed))
        return packed

    def _pack_with_ttl(self, key: bytes, before: bytes | None, write: Put | Append) -> bytes:
        view = self._view
        revision = self._revision
        if key.startswith(view.leases.rights.appends.prefixes):
            view.leases.check_append(before, write.lease)
        if before is not None and len(before) >= LARGE_RECORD_BYTES:
            count_replaced(view, key, before)
        view.budget.work.spend(2 * _OPERATION_COST_US)
        moves = self._lease_moves = self._lease_moves or LeaseMoves(view.leases, view.get)
        lease = moves.write_with_ttl(key, before, -write.lease, HEADER_BYTES + len(write.value), revision)
        return _pack_put(Put(key, write.value, lease), before, revision)

    def _pack_with_shared_lease(self, before: bytes, put: Put, size_bytes: int) -> bytes:
        lease = put.lease
        if self._lease_moves is not None and int.from_bytes(before[RECORD_LEASE], "big") == lease:
            lease = self._lease_moves.write_keeping_deadline(put.key, before, lease, size_bytes, self._revision)
        else:
            self._move_to_lease(lease, put.key, before, size_bytes)
        return _pack_put(Put(put.key, put.value, lease), before, self._revision)

    def _delete(self, delete: Delete) -> DeleteResult:
        deleted = 0
        previous: list[Record] = []
        writes = self._writes
        view = self._view
        if delete.end is None:
            if delete.start.startswith(ONCE_PREFIX) and view.version >= versions.ONCE_VERSION:
                raise Refused("the stored result of a transaction cannot be deleted: it expires")
            before = view.get(delete.start)
            if writes.get(delete.start) is not None:
                raise _append_conflict(delete.start)
            # An earlier operation may have deleted the key.
            pairs = [] if before is None or delete.start in writes else [(delete.start, before)]
            if before is not None and len(before) >= LARGE_RECORD_BYTES:
                count_replaced(view, delete.start, before)
        else:
            view.budget.begin()
            pairs = list(view.budget.track_replaced(scan_records(view, delete.start, delete.end, False, writes)))
        for key, before in paced(pairs, 1):
            if key in writes:
                raise _append_conflict(key)
            if before[RECORD_LEASE] != NO_LEASE:
                self._move_to_lease(0, key, before, 0)
            self._before[key] = before
            writes[key] = None
            deleted += 1
            if delete.prev:
                previous.append(self._unpack_for_result(key, before))
        return DeleteResult(self._current_revision(), deleted, tuple(previous))

    def _move_to_lease(self, lease: int, key: bytes, before: bytes | None, size_bytes: int) -> None:
        if self._lease_moves is not None:
            self._lease_moves.write(key, before, lease, size_bytes)
        elif lease:
            raise lease_not_found(lease)

    def _current_revision(self) -> int:
        return self._revision if self._writes or self._once else self._revision - 1

    def _unpack_for_result(self, key: bytes, packed: bytes) -> Record:
        record = unpack_record(key, packed)
        self._count_result(key, record.value)
        return record

    def _count_result(self, key: bytes, value: bytes) -> None:
        self._records += 1
        self._record_bytes += len(key) + len(value) + RECORD_OVERHEAD_BYTES
        if self._record_bytes > model.RESULT_BYTES_MAX and self._records > 1:
            raise result_too_large()

    def finish(self) -> None:
        derive(self._view, self._writes, self._before, self._view.budget.work.spend)
        if self._lease_moves is not None:
            self._lease_moves.finish()
        self._writes |= self._once
        self._view.write(self._writes, self._before)


def _append_conflict(key: bytes) -> Refused:
    """Return the error for writing a key that was just appended. `check_written_once` catches all other duplicates."""
    return _duplicate_key(key, "appended, and then written or deleted", "appended_and_written")


def _duplicate_key(key: bytes, problem: str, reason: str, operation: tuple[int, ...] = ()) -> Refused:
    error = Refused(f"{key!r} is {problem} in one transaction", code="duplicate_key", operation=operation)
    return error._with_facts(ErrorFacts(reason, key))


def check_written_once(txn: Txn, charge: Callable[[int], None] = pace) -> None:
    """Raise `Refused(duplicate_key)` if any branch may write a key twice. `charge` is called with the cost."""
    # Fast path: most transactions write or delete individual keys on success, and nothing on failure.
    keys = []
    for operation in txn.success:
        kind = type(operation)
        if kind is Put or kind is Add:
            keys.append(operation.key)  # type: ignore[union-attr]
        elif kind is Delete and operation.end is None:  # type: ignore[union-attr]
            keys.append(operation.start)  # type: ignore[union-attr]
        elif kind is not Range and kind is not Append and kind is not PutOnce:
            _txn_write_set(txn, charge)
            return
    for operation in txn.failure:
        if type(operation) is not Range:
            _txn_write_set(txn, charge)
            return
    if len(set(keys)) != len(keys):
        _txn_write_set(txn, charge)


class _WriteSet(NamedTuple):
    """The keys and ranges that an operation may write, including those in nested transactions."""

    keys: set[bytes]
    deleted: list[tuple[bytes, bytes]]


def _txn_write_set(txn: Txn, charge: Callable[[int], None], depth: int = 1) -> _WriteSet:
    """Return the combined write set of both branches. Raises `Refused` if a branch writes a key twice."""
    if depth > model.TXN_DEPTH_MAX:
        raise Refused(f"transactions nested deeper than {model.TXN_DEPTH_MAX}", code="too_many_operations")
    success = _branch_write_set(txn.success, charge, depth)
    failure = _branch_write_set(txn.failure, charge, depth)
    return _WriteSet(success.keys | failure.keys, success.deleted + failure.deleted)


def _branch_write_set(branch: tuple[Operation, ...], charge: Callable[[int], None], depth: int) -> _WriteSet:
    writers: dict[bytes, int] = {}  # key -> position of the operation that may write it
    deletes: list[tuple[bytes, bytes, int]] = []  # start, end, position
    for position, operation in enumerate(branch):
        try:
            write_set = _operation_write_set(operation, charge, depth)
            duplicates = write_set.keys & writers.keys()
            if duplicates:  # report the lowest key, because set order is not deterministic across processes
                raise _duplicate_key(min(duplicates), "written twice", "written_twice")
            writers.update(dict.fromkeys(write_set.keys, position))
        except Refused as error:
            error.operation = (position, *error.operation)
            raise
        charge(3 + (len(write_set.keys) + len(write_set.deleted)) // 2)
        deletes += [(start, end, position) for start, end in write_set.deleted]
    if deletes and writers:
        keys = sorted(writers)
        for start, end, position in deletes:
            indexes_in_range = range(bisect_left(keys, start), bisect_left(keys, end) if end else len(keys))
            charge(1 + len(indexes_in_range) // 8)
            for index in indexes_in_range:
                if writers[keys[index]] != position:
                    raise _duplicate_key(keys[index], "written and also deleted", "written_and_deleted", (position,))
    return _WriteSet(set(writers), [(start, end) for start, end, _ in deletes])


def _operation_write_set(operation: Operation, charge: Callable[[int], None], depth: int) -> _WriteSet:
    if isinstance(operation, (Put, Add)):
        return _WriteSet({operation.key}, [])
    if isinstance(operation, Delete):
        end = operation.start + b"\x00" if operation.end is None else operation.end
        return _WriteSet(set(), [(operation.start, end)])
    if isinstance(operation, Txn):
        return _txn_write_set(operation, charge, depth + 1)
    if isinstance(operation, (Range, Append, PutOnce)):
        return _WriteSet(set(), [])
    assert_never(operation)


# --- compares -------------------------------------------------------------------------------------------------------


def evaluate_compare(view: Overlay, compare: Compare) -> bool:
    """Return whether the condition holds. Raises `Refused(invalid_request)` if the operand has the wrong type."""
    target = compare.target
    operand = compare.operand
    if target in HEADER_INDEX and compare.relation is _EQUAL and compare.end is None and type(operand) is int:
        # Fast path: almost all compares test whether a key is absent or unchanged.
        packed = view.get(compare.key)
        if packed is None:
            return operand == 0
        if len(packed) < LARGE_RECORD_BYTES:
            return operand == unpack_header(packed)[HEADER_INDEX[target]]
    if isinstance(operand, bytes) is not (target is _VALUE):
        raise Refused("a compare on VALUE takes bytes, any other a number", code="invalid_request")
    is_on_index = compare.key.startswith(ENTRIES) and bool(view.indexes.prefixes)
    if is_on_index and entries_of(compare.key) not in view.indexes.ready:
        return False
    if compare.end is None:
        if is_on_index:
            return True
        packed = view.get(compare.key)
        if packed is None:
            return target is not _VALUE and _satisfies(0, operand, compare.relation)
        count_read(view, compare.key, packed)
        return _satisfies(target_value(packed, target), operand, compare.relation)
    view.budget.begin()
    pairs = view.budget.track_scanned((scan_index if is_on_index else scan_records)(view, compare.key, compare.end))
    if target is Target.COUNT:
        return _satisfies(sum(1 for _ in pairs), operand, compare.relation)
    return all(_satisfies(target_value(packed, target), operand, compare.relation) for _, packed in pairs)


def _satisfies(left: bytes | int | None, right: bytes | int, relation: Relation) -> bool:
    if left is None:
        return False
    if relation is _EQUAL:
        return left == right
    if relation is Relation.NOT_EQUAL:
        return left != right
    return left < right if relation is Relation.LESS else left > right  # type: ignore[operator]
