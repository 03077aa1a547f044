"""Check work budgets against a reference model of what each request scans and replaces.

Two replicas must reach the same decisions, although one restarts at random and has a shorter retention.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any
from unittest.mock import patch

import pytest
from hypothesis import event, given, settings
from hypothesis import strategies as st

from kvstore.protocol import codec, model
from kvstore.protocol.errors import Refused
from kvstore.protocol.model import Compare, Delete, Put, Range, Relation, SortBy, Target, Txn
from kvstore.server.assembly import open_machine
from kvstore.state import mvcc, ranges, txn
from kvstore.state.machine import DATA
from kvstore.state.storage.layout import HEADER_BYTES
from tests.kvstore.state.model import decode_results, encode_entry, error_code, in_range
from tests.support.fakes.storage import MemoryDisk
from tests.support.length import length

pytestmark = pytest.mark.integration

LARGE_RECORD_BYTES = HEADER_BYTES + 20
KEYS = [b"%02d" % number for number in range(24)]
Sizes = dict[bytes, int]  # key -> record size, including the key

keys = st.sampled_from(KEYS)
ends = keys | st.just(b"")
puts = st.builds(Put, keys, st.sampled_from([b"", b"x" * 10, b"x" * 30]))
deletes = st.builds(Delete, keys, end=st.none() | ends)
counts = st.builds(lambda start, end: Range(start, end, count_only=True), keys, ends)
sorted_ranges = st.builds(
    lambda start, end, sort: Range(start, end, keys_only=True, sort=sort),
    keys,
    ends,
    st.sampled_from([SortBy.VERSION, SortBy.VALUE]),
)
pages = st.builds(lambda start, end: Range(start, end, keys_only=True), keys, ends)
compares = st.builds(lambda start, end: Compare(start, Target.VERSION, Relation.GREATER, 0, end), keys, ends)
operations = puts | deletes | counts | sorted_ranges | pages


def transactions(operations: st.SearchStrategy[Any]) -> st.SearchStrategy[Any]:
    return st.builds(
        Txn, st.lists(compares, max_size=2).map(tuple), st.lists(operations, max_size=6).map(tuple), st.just(())
    )


requests = transactions(operations | transactions(operations))
FILL_ALL = Txn((), tuple(Put(key, b"x" * 30) for key in KEYS))
fills = st.just(FILL_ALL)


class BudgetExceeded(Exception):
    pass


class BudgetModel:
    """Models the costs and effects of one entry. `before` is the state at its start, and `current` the latest."""

    def __init__(self, before: Sizes, limits: dict[str, int]) -> None:
        self.before = before
        self.current = dict(before)
        self.changed: set[bytes] = set()
        self.limits = limits
        self.is_exhausted = False
        self.entry_usage = dict.fromkeys(limits, 0)
        self.request_usage = dict.fromkeys(limits, 0)

    def execute(self, request: Txn) -> str:
        """Apply a request, and return its error code, or an empty string on success."""
        self.is_exhausted = any(self.entry_usage[name] >= limit for name, limit in self.limits.items())
        try:
            txn.check_written_once(request)
        except Refused as error:
            return error.code
        self.request_usage = dict.fromkeys(self.limits, 0)
        pending: dict[bytes, int | None] = {}
        try:
            self._transaction(request, pending)
        except BudgetExceeded:
            return "overloaded" if self.is_exhausted else "range_too_large"
        finally:
            for name, used in self.request_usage.items():
                self.entry_usage[name] += 0 if self.is_exhausted else used
        for key, size in pending.items():
            self.changed.add(key)
            if size is None:
                self.current.pop(key, None)
            else:
                self.current[key] = size
        return ""

    def _charge(self, counter: str, records: int, size_bytes: int) -> None:
        for name, used in ((f"{counter}_MAX", records), (f"{counter}_BYTES_MAX", size_bytes)):
            self.request_usage[name] += used
        if self.is_exhausted or any(self.request_usage[name] > limit for name, limit in self.limits.items()):
            raise BudgetExceeded

    def _transaction(self, request: Txn, pending: dict[bytes, int | None]) -> None:
        for compare in request.compare:
            self._range(compare.key, compare.end, {}, deleted=False)
        for operation in request.success:
            if isinstance(operation, Txn):
                self._transaction(operation, pending)
            elif isinstance(operation, Put):
                self._replace_one(operation.key)
                pending[operation.key] = len(operation.key) + HEADER_BYTES + len(operation.value)
            elif isinstance(operation, Range):
                self._range(operation.start, operation.end, pending, deleted=False)
            elif isinstance(operation, Delete) and operation.end is not None:
                self._range(operation.start, operation.end, pending, deleted=True)
            elif isinstance(operation, Delete) and operation.start in self.current:
                self._replace_one(operation.start)
                pending[operation.start] = None

    def _replace_one(self, key: bytes) -> None:
        size = self.current.get(key, 0)
        if size - len(key) >= LARGE_RECORD_BYTES:
            self._charge("REPLACED", 1, size)

    def _range(self, start: bytes, end: bytes | None, pending: dict[bytes, int | None], *, deleted: bool) -> None:
        changed = {key for key in self.changed | set(pending) if in_range(key, start, end)}
        self._charge("SCANNED", len(pending) // 16, 0)
        self._charge("SCANNED", len(changed) // 16, 0)
        visible = {**self.current, **pending}
        for key in KEYS:
            if not in_range(key, start, end):
                continue
            size = visible.get(key)
            if size is not None:
                self._charge("SCANNED", 1, size)
                if deleted:
                    self._charge("REPLACED", 1, size)
                    pending[key] = None
            elif key in self.before:
                self._charge("SCANNED", 1, self.before[key])


limits = st.fixed_dictionaries(
    {
        "SCANNED_MAX": st.sampled_from([10, 24, 40, 1000]),
        "SCANNED_BYTES_MAX": st.sampled_from([600, 1500, 100_000]),
        "REPLACED_MAX": st.sampled_from([5, 12, 1000]),
        "REPLACED_BYTES_MAX": st.sampled_from([300, 700, 100_000]),
    }
)


@contextmanager
def patch_limits(limits: dict[str, int]) -> Iterator[None]:
    with ExitStack() as stack:
        for name, limit in limits.items():
            stack.enter_context(patch.object(model, name, limit))
        for module in (ranges, txn):
            stack.enter_context(patch.object(module, "LARGE_RECORD_BYTES", LARGE_RECORD_BYTES))
        yield


@settings(max_examples=length(short=150, long=300), deadline=None)
@given(limits, st.lists(st.lists(requests | fills, min_size=1, max_size=4), min_size=1, max_size=5), st.data())
def test_replicas_reject_same_requests_as_model(
    limits: dict[str, int], entries: list[list[Txn]], data: st.DataObject
) -> None:
    disk = MemoryDisk()
    stable = open_machine(disk.open, "steady")
    restarting = open_machine(disk.open, "restless", mvcc.Retention(batches=16))
    for machine in (stable, restarting):
        machine.apply(1, 1, DATA, encode_entry(1, [FILL_ALL]))
    sizes = {key: len(key) + HEADER_BYTES + 30 for key in KEYS}
    with patch_limits(limits):
        for index, calls in enumerate(entries, 2):
            payload = encode_entry(index, calls)
            results = stable.apply(index, 1, DATA, payload)
            assert restarting.apply(index, 1, DATA, payload) == results
            budget = BudgetModel(sizes, limits)
            expected = [budget.execute(request) for request in calls]
            assert [error_code(response) for response in decode_results(results)] == expected
            for code in expected:
                event(code or "done")
            sizes = budget.current
            assert stable.digest() == restarting.digest()
            if data.draw(st.booleans()):
                restarting.close()
                restarting = open_machine(disk.open, "restless", mvcc.Retention(batches=16))
    result = codec.decode_result(stable.reader.read(Range(b"", b"")))
    assert isinstance(result, model.RangeResult)
    assert {record.key: len(record.key) + HEADER_BYTES + len(record.value) for record in result.records} == sizes
