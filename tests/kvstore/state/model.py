"""A reference model of the state machine for property tests, and helpers shared by the state tests.

The model keeps a full copy of the data for every revision.
"""

from __future__ import annotations

import math
import zlib
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Any

import msgspec
from msgspec import Raw

from kvstore.protocol import codec, model, versions
from kvstore.protocol.errors import Refused
from kvstore.protocol.model import (
    Add,
    AddResult,
    Append,
    AppendResult,
    CloseSession,
    Compact,
    CompactResult,
    Compare,
    Delete,
    DeleteResult,
    DescribeLease,
    DoneResult,
    ErrorResult,
    ExpireLeases,
    ExpireSessions,
    GrantLease,
    KeepLease,
    KeepSession,
    LeaseResult,
    LeaseStatus,
    OpenSession,
    Put,
    PutResult,
    Range,
    RangeResult,
    Record,
    Relation,
    RevokeLease,
    SessionResult,
    SortBy,
    Target,
    Txn,
    TxnResult,
)
from kvstore.state.leases import SHARED_IDS

SESSION_TTL_MS = 60_000
State = dict[bytes, Record]


@dataclass(frozen=True)
class Call:
    """A request with its session."""

    request: Any
    session: int = 0
    seq: int = 0
    acked_below: int = 0
    credential_id: int = 0


def encode_entry(
    log_time_ms: int,
    calls: Iterable[Call | Any],
    version: int = versions.VERSION,
    clocks: codec.ClockStamp | None = None,
) -> bytes:
    """Return a log entry's payload. Requests that are not wrapped in a `Call` have no session."""
    items: list[codec.RawBatchItem | codec.RawAuthenticatedItem] = []
    for call in calls:
        call = call if isinstance(call, Call) else Call(call)
        request = Raw(codec.encode_request(call.request))
        fields = call.session, call.seq, call.acked_below, request
        items.append(
            codec.RawAuthenticatedItem(*fields, call.credential_id)
            if call.credential_id
            else codec.RawBatchItem(*fields)
        )
    return codec.encode_batch(log_time_ms, items, version, clocks)


def error_code(result: Any) -> str:
    return result.code if isinstance(result, ErrorResult) else ""


def in_range(key: bytes, start: bytes, end: bytes | None) -> bool:
    return key == start if end is None else start <= key and (end == b"" or key < end)


def parse_int64(value: bytes) -> int | None:
    text = value[1:] if value[:1] == b"-" else value
    if not text or not all(48 <= byte <= 57 for byte in text) or (text[:1] == b"0" and len(text) > 1):
        return None
    number = int(value)
    return number if -(2**63) <= number < 2**63 else None


@dataclass
class ModelSession:
    last_ms: int
    acked_below: int = 1
    responses: dict[int, Any] = field(default_factory=dict)


@dataclass
class ModelLease:
    ttl_ms: int
    deadline_ms: int


class Model:
    """The reference model. It enforces the limit on keys per lease, but not work budgets (see `test_budget.py`)."""

    def __init__(self) -> None:
        self.states: list[State] = [{}]  # revision -> content
        self._appended: list[bytes] = []  # keys appended by the current request
        self._new_shared_leases: dict[int, ModelLease] = {}  # shared leases granted by the current request
        self.compacted = 0
        self.log_time_ms = 0
        self.members = b""
        self.index = 0
        self._checksum = self._entry_checksum = 0  # of all writes, excluding and including the current entry
        self.sessions: dict[int, ModelSession] = {}
        self.leases: dict[int, ModelLease] = {}

    @property
    def revision(self) -> int:
        return len(self.states) - 1

    @property
    def current(self) -> State:
        return self.states[-1]

    # --- entries ----------------------------------------------------------------------------------------------------

    def apply(self, log_time_ms: int, calls: Iterable[Call | Any]) -> list[Any]:
        self.index += 1
        self.log_time_ms = max(self.log_time_ms, log_time_ms)
        calls = [call if isinstance(call, Call) else Call(call) for call in calls]
        revision = self.revision
        self._entry_checksum = zlib.crc32(encode_entry(log_time_ms, calls), self._checksum)
        results = [self._call(position, call) for position, call in enumerate(calls)]
        if self.revision != revision:
            self._checksum = self._entry_checksum
        return results

    def _new_id(self, position: int) -> int:
        return self.index * 65536 + (position + self._entry_checksum) % 65536

    def apply_members(self, members: bytes) -> None:
        self.index += 1
        self.members = members

    def _call(self, position: int, call: Call) -> Any:
        request = call.request
        if isinstance(request, (KeepSession, CloseSession)) or call.session:
            session = self.sessions.get(call.session)
            if session is None:
                return ErrorResult("session_expired", "")
            if isinstance(request, CloseSession):
                del self.sessions[call.session]
                return SessionResult(call.session, SESSION_TTL_MS)
            session.last_ms = self.log_time_ms
            session.acked_below = max(session.acked_below, call.acked_below)
            session.responses = {seq: old for seq, old in session.responses.items() if seq >= session.acked_below}
            if isinstance(request, KeepSession):
                return SessionResult(call.session, SESSION_TTL_MS)
            if call.seq in session.responses:
                return session.responses[call.seq]
            if call.seq < 1:
                return ErrorResult("invalid_request", "")
            if call.seq < session.acked_below:
                return ErrorResult("stale_sequence", "")
            if len(session.responses) >= 1024:
                return ErrorResult("session_full", "")
            response = self._execute(position, request)
            session.responses[call.seq] = response
            return response
        return self._execute(position, request)

    def _execute(self, position: int, request: Any) -> Any:
        if isinstance(request, OpenSession):
            session_id = self._new_id(position)
            self.sessions[session_id] = ModelSession(self.log_time_ms)
            return SessionResult(session_id, SESSION_TTL_MS)
        if isinstance(request, ExpireSessions):
            expired = [
                key for key, session in self.sessions.items() if session.last_ms + SESSION_TTL_MS <= self.log_time_ms
            ]
            for session_id in expired:
                del self.sessions[session_id]
            return DoneResult(self.revision, len(expired))
        if isinstance(request, (GrantLease, KeepLease, RevokeLease)):
            return self._execute_lease_request(position, request)
        if isinstance(request, ExpireLeases):
            expired = [lease_id for lease_id, lease in self.leases.items() if lease.deadline_ms <= self.log_time_ms]
            for lease_id in sorted(expired, key=lambda lease_id: (self.leases[lease_id].deadline_ms, lease_id)):
                self._delete_lease(lease_id)
            return DoneResult(self.revision, len(expired))
        if isinstance(request, Compact):
            if request.revision > self.revision:
                return ErrorResult("revision_in_future", "")
            if request.revision <= self.compacted:
                return ErrorResult("revision_compacted", "")
            self.compacted = request.revision
            return CompactResult(request.revision)
        return self.run_operation(request)

    def _execute_lease_request(self, position: int, request: GrantLease | KeepLease | RevokeLease) -> Any:
        if isinstance(request, GrantLease):
            lease_id = request.lease or self._new_id(position)
            if lease_id in self.leases:
                return ErrorResult("lease_exists", "")
            self.leases[lease_id] = ModelLease(request.ttl_ms, self.log_time_ms + request.ttl_ms)
            return LeaseResult(self.revision, lease_id, request.ttl_ms)
        lease = self.leases.get(request.lease)
        if lease is None:
            return ErrorResult("lease_not_found", "")
        if isinstance(request, KeepLease):
            lease.deadline_ms = self.log_time_ms + lease.ttl_ms
            return LeaseResult(self.revision, request.lease, lease.ttl_ms)
        deleted = self._delete_lease(request.lease)
        return DoneResult(self.revision, deleted)

    def _delete_lease(self, lease_id: int) -> int:
        del self.leases[lease_id]
        state = {key: record for key, record in self.current.items() if record.lease != lease_id}
        deleted = len(self.current) - len(state)
        if deleted:
            self.states.append(state)
        return deleted

    def lease_status(self, request: DescribeLease, log_time_ms: int) -> Any:
        lease = self.leases.get(request.lease)
        if lease is None:
            return ErrorResult("lease_not_found", "")
        keys = tuple(sorted(key for key, record in self.current.items() if record.lease == request.lease))
        remaining_ms = max(0, lease.deadline_ms - max(log_time_ms, self.log_time_ms))
        return LeaseStatus(request.lease, lease.ttl_ms, remaining_ms, len(keys), keys if request.keys else ())

    def run_operation(self, request: Any, write: bool = True) -> Any:
        before = self.current
        state = dict(self.current)
        self._appended = []
        self._new_shared_leases = {}
        try:
            if isinstance(request, Txn):
                collect_writes(request)
            result = self._apply_operation(before, state, request)
        except Refused as error:
            return ErrorResult(error.code, "", error.operation)
        if state != before:
            assert write, "a read modified the state"
            self.leases |= self._new_shared_leases
            self.states.append(state)
        return result

    # --- operations: `before` is the state at the start of the request, `state` the working copy ----------------------

    def _apply_operation(self, before: State, state: State, request: Any) -> Any:
        next_revision = self.revision + 1
        if isinstance(request, Append):
            key = request.prefix + f"{next_revision:019}-{len(self._appended):04}".encode()
            if key in before or key in state:
                raise Refused("", code="record_exists")
            self._apply_operation(before, state, Put(key, request.value, request.lease))
            self._appended.append(key)
            return AppendResult(next_revision, key)
        if isinstance(request, (Put, Add)) and request.key in self._appended:
            raise Refused("", code="duplicate_key")
        if isinstance(request, Delete) and any(in_range(key, request.start, request.end) for key in self._appended):
            raise Refused("", code="duplicate_key")
        if isinstance(request, Put):
            old = state.get(request.key)
            lease = request.lease
            if lease < 0:
                lease = self._shared_lease(state, request.key, -lease)
            elif lease:
                self._check_lease(state, old, lease)
            self._set(state, request.key, request.value, lease)
            return PutResult(next_revision, old if request.prev else None)
        if isinstance(request, Add):
            return self._add(state, request)
        if isinstance(request, Delete):
            deleted = [state[key] for key in sorted(state) if in_range(key, request.start, request.end)]
            for record in deleted:
                del state[record.key]
            revision = self.revision + (state != before)
            return DeleteResult(revision, len(deleted), tuple(deleted) if request.prev else ())
        if isinstance(request, Range):
            return self._range(before, state, request)
        assert isinstance(request, Txn)
        succeeded = all(evaluate_compare(before, compare) for compare in request.compare)
        results = []
        for position, operation in enumerate(request.success if succeeded else request.failure):
            try:
                results.append(self._apply_operation(before, state, operation))
            except Refused as error:
                raise Refused("", code=error.code, operation=(position, *error.operation)) from None
        return TxnResult(self.revision + (state != before), succeeded, tuple(results))

    def _add(self, state: State, request: Add) -> AddResult:
        old = state.get(request.key)
        number = 0 if old is None else parse_int64(old.value)
        if number is None:
            raise Refused("", code="not_a_number")
        number += request.delta
        if not -(2**63) <= number < 2**63:
            raise Refused("", code="overflow")
        if (request.min is not None and number < request.min) or (request.max is not None and number > request.max):
            raise Refused("", code="out_of_range")
        self._set(state, request.key, str(number).encode(), 0 if old is None else old.lease)
        return AddResult(self.revision + 1, number)

    def _shared_lease(self, state: State, key: bytes, ttl_ms: int) -> int:
        """Return the shared lease for a record. Only short TTLs, whose expiry is rounded to a second, are modelled."""
        end_s = math.ceil((self.log_time_ms + ttl_ms) / 1000)
        for slots in (2**depth for depth in range(18)):
            lease = SHARED_IDS.start + end_s * 2**18 + slots + (self.revision + 1) % slots
            if lease not in self.leases:
                self._new_shared_leases[lease] = ModelLease(1000 * end_s - self.log_time_ms, 1000 * end_s)
                return lease
            if sum(record.lease == lease and record.key != key for record in state.values()) < model.LEASE_KEYS_MAX:
                return lease
        raise Refused("", code="lease_full")

    def _check_lease(self, state: State, old: Record | None, lease: int) -> None:
        if lease not in self.leases:
            raise Refused("", code="lease_not_found")
        if old is not None and old.lease == lease:
            return
        key_count = sum(record.lease == lease for record in state.values())
        if key_count >= model.LEASE_KEYS_MAX:
            raise Refused("", code="lease_full")

    def _set(self, state: State, key: bytes, value: bytes, lease: int) -> None:
        revision = self.revision + 1
        old = state.get(key)
        if old is None:
            state[key] = Record(key, value, revision, revision, 1, lease)
        else:
            state[key] = Record(key, value, old.create_revision, revision, old.version + 1, lease)

    def _range(self, before: State, state: State, request: Range) -> RangeResult:
        revision = self.revision + (state != before)
        source = state
        if request.revision:
            if request.revision > revision:
                raise Refused("", code="revision_in_future")
            if request.revision < self.compacted:
                raise Refused("", code="revision_compacted")
            if request.revision < revision:
                source = self.states[request.revision]
        records = [source[key] for key in sorted(source) if in_range(key, request.start, request.end)]
        count = len(records)
        if request.count_only:
            return RangeResult(revision, (), count)
        records.sort(key=lambda record: (sort_value(record, request.sort), record.key), reverse=request.reverse)
        if request.limit:
            records = records[: request.limit]
        if request.keys_only:
            records = [msgspec.structs.replace(record, value=b"") for record in records]
        return RangeResult(revision, tuple(records), count, len(records) < count)


def sort_value(record: Record, sort: SortBy) -> Any:
    return {
        SortBy.KEY: record.key,
        SortBy.VERSION: record.version,
        SortBy.CREATE_REVISION: record.create_revision,
        SortBy.MOD_REVISION: record.mod_revision,
        SortBy.VALUE: record.value,
    }[sort]


def evaluate_compare(state: State, compare: Compare) -> bool:
    records = [record for key, record in state.items() if in_range(key, compare.key, compare.end)]
    target = compare.target

    def matches(left: Any) -> bool:
        if left is None:
            return False
        right: Any = compare.operand
        return bool(
            {
                Relation.EQUAL: left == right,
                Relation.NOT_EQUAL: left != right,
                Relation.LESS: left < right,
                Relation.GREATER: left > right,
            }[compare.relation]
        )

    if target is Target.COUNT:
        return matches(len(records))
    if not records and compare.end is None:
        return matches(None if target is Target.VALUE else 0)
    get_target: Callable[[Record], Any] = {
        Target.VALUE: lambda record: record.value,
        Target.NUMBER: lambda record: parse_int64(record.value),
        Target.VERSION: lambda record: record.version,
        Target.CREATE_REVISION: lambda record: record.create_revision,
        Target.MOD_REVISION: lambda record: record.mod_revision,
        Target.LEASE: lambda record: record.lease,
    }[target]
    return all(matches(get_target(record)) for record in records)


def collect_writes(txn: Txn) -> tuple[set[bytes], list[tuple[bytes, bytes | None]]]:
    """Return the keys that a transaction may put and the ranges that it may delete.

    Raises `Refused` if two operations in one branch conflict.
    """
    all_puts: set[bytes] = set()
    all_deletes: list[tuple[bytes, bytes | None]] = []
    for branch in (txn.success, txn.failure):
        earlier: list[tuple[set[bytes], list[tuple[bytes, bytes | None]]]] = []
        for operation in branch:
            puts: set[bytes] = set()
            deletes: list[tuple[bytes, bytes | None]] = []
            if isinstance(operation, (Put, Add)):
                puts = {operation.key}
            elif isinstance(operation, Delete):
                deletes = [(operation.start, operation.end)]
            elif isinstance(operation, Txn):
                puts, deletes = collect_writes(operation)
            for other_puts, other_deletes in earlier:
                clash = bool(puts & other_puts)
                clash |= any(in_range(key, *deleted) for key in puts for deleted in other_deletes)
                clash |= any(in_range(key, *deleted) for key in other_puts for deleted in deletes)
                if clash:
                    raise Refused("", code="duplicate_key")
            earlier.append((puts, deletes))
            all_puts |= puts
            all_deletes += deletes
    return all_puts, all_deletes


def normalise(result: Any) -> Any:
    """Strip the details that the model does not predict: error messages and the position of a duplicate key."""
    if isinstance(result, ErrorResult):
        return ErrorResult(result.code, "", () if result.code == "duplicate_key" else result.operation)
    return result


def decode_results(results: Iterable[bytes]) -> list[Any]:
    return [codec.decode_result(result) for result in results]
