"""A linearizability workload on single keys: put, get, delete, compare-and-put, addition and local reads.

A few keys are active at a time: registers, whose values are all unique, and counters. To keep the checker's search
small, keys are retired regularly, and most operations either reveal the previous value or ignore it (see
`RegisterModel.filter_relevant`).
"""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from functools import partial
from random import Random

from kvstore import (
    Client,
    Compare,
    Put,
    Range,
    RangeResult,
    Record,
    Refused,
    Relation,
    Target,
    TxnResult,
)
from tests.support.checkers import models
from tests.support.checkers.history import History
from tests.support.checkers.linearizability import check
from tests.support.checkers.local import LocalGet, LocalSeen, check_reads
from tests.support.checkers.models import RegisterModel, Seen, Sum, SwapResult, WriteResult
from tests.support.checkers.revisions import check_revisions
from tests.support.workloads.base import retry, run_step_or_burst, try_call

# Enough for a key to live through several faults, yet few enough to check in milliseconds.
OPERATIONS_PER_KEY = 80
# A small set limits the sums that unknown additions can produce. The negative deltas often hit the lower bound.
DELTAS = (1, 1, -1, 10, -10)
_REJECTION_CODES = ("out_of_range", "overflow", "not_a_number")


class _Slot:
    """An active key and its last observed value, which the next compare-and-put will expect."""

    def __init__(self, key: bytes, *, is_number: bool) -> None:
        self.key = key
        self.is_number = is_number
        self.operations = 0
        self.last = Seen(None, 0)


class RegisterWorkload:
    name = "register"

    def __init__(
        self,
        history: History,
        *,
        timeout_s: float,
        hot_registers: int = 2,
        hot_numbers: int = 1,
        prefix: bytes = b"register/",
    ) -> None:
        self.history = history.part(self.name)
        self._timeout_s = timeout_s
        self._prefix = prefix
        self._values = itertools.count(1)
        self._numbers = itertools.count(1)
        self._keys: list[bytes] = []
        self._slots = [self._new_slot(is_number=index >= hot_registers) for index in range(hot_registers + hot_numbers)]

    def _new_slot(self, *, is_number: bool) -> _Slot:
        key = b"%s%s%d" % (self._prefix, b"n" if is_number else b"r", next(self._numbers))
        self._keys.append(key)
        return _Slot(key, is_number=is_number)

    async def set_up(self, kv: Client) -> None:
        """Do nothing, because the keys start out absent."""

    async def step(self, kv: Client, worker: int, rng: Random) -> None:
        await run_step_or_burst(lambda: self._step(kv, worker, rng), rng)

    async def _step(self, kv: Client, worker: int, rng: Random) -> None:
        index = rng.randrange(len(self._slots))
        slot = self._slots[index]
        if slot.operations >= OPERATIONS_PER_KEY:
            slot = self._slots[index] = self._new_slot(is_number=slot.is_number)
        slot.operations += 1
        roll = rng.random()
        if roll < 0.30:
            await self._get(kv, worker, slot, with_revision=rng.random() < 0.8)
        elif roll < 0.45:
            await self._local_get(kv, worker, slot)
        elif roll < 0.52:
            await self._delete(kv, worker, slot, with_prev=rng.random() < 0.9)
        elif slot.is_number:
            await self._add(kv, worker, slot, rng.choice(DELTAS))
        elif roll < 0.76:
            await self._put(kv, worker, slot, with_prev=rng.random() < 0.5)
        else:
            await self._swap(kv, worker, slot, by_value=rng.random() < 0.5)

    async def finish(self, kv: Client) -> None:
        for key in self._keys:
            await retry(partial(self._final_get, kv, key))

    def check(self) -> None:
        check_revisions(self.history.root.entries)
        check_reads(self.history.entries)
        check(RegisterModel(), (entry for entry in self.history.entries if not isinstance(entry.operation, LocalGet)))

    async def _get(self, kv: Client, worker: int, slot: _Slot, *, with_revision: bool) -> None:
        entry = self.history.begin(worker, models.Get(slot.key))
        if with_revision:
            result = await try_call(entry, kv.range(slot.key, timeout=self._timeout_s))
            if isinstance(result, RangeResult):
                slot.last = _to_seen(result.records)
                entry.ok(slot.last, revision=result.revision)
            return
        record = await try_call(entry, kv.get(slot.key, timeout=self._timeout_s))
        assert not isinstance(record, Refused)
        if not entry.is_failed and not entry.reason:  # None may also mean that the key is absent
            slot.last = _to_seen((record,) if record is not None else ())
            entry.ok(slot.last)

    async def _final_get(self, kv: Client, key: bytes) -> None:
        entry = self.history.begin(-1, models.Get(key))
        result = await kv.range(key, timeout=self._timeout_s)
        entry.ok(_to_seen(result.records), revision=result.revision)

    async def _local_get(self, kv: Client, worker: int, slot: _Slot) -> None:
        entry = self.history.begin(worker, LocalGet(slot.key, kv.revision))
        result = await try_call(entry, kv.range(slot.key, level="local", timeout=self._timeout_s))
        if isinstance(result, RangeResult):
            entry.ok(LocalSeen(_to_seen(result.records), result.revision))

    async def _put(self, kv: Client, worker: int, slot: _Slot, *, with_prev: bool) -> None:
        value = self._unique_value(worker)
        entry = self.history.begin(worker, models.Put(slot.key, value))
        result = await try_call(entry, kv.put(slot.key, value, prev=with_prev, timeout=self._timeout_s))
        if result is not None and not isinstance(result, Refused):
            before = _to_seen((result.prev,) if result.prev is not None else ()) if with_prev else None
            entry.ok(WriteResult(result.revision, before), revision=result.revision, changed=True)
            slot.last = Seen(value, result.revision)

    async def _delete(self, kv: Client, worker: int, slot: _Slot, *, with_prev: bool) -> None:
        entry = self.history.begin(worker, models.Delete(slot.key))
        result = await try_call(entry, kv.delete(slot.key, prev=with_prev, timeout=self._timeout_s))
        if result is None or isinstance(result, Refused):
            return
        if not result.deleted:
            entry.ok(WriteResult(before=Seen(None, 0)), revision=result.revision)
        else:
            before = _to_seen(result.prev) if with_prev else None
            entry.ok(WriteResult(result.revision, before), revision=result.revision, changed=True)
        slot.last = Seen(None, 0)

    async def _swap(self, kv: Client, worker: int, slot: _Slot, *, by_value: bool) -> None:
        value = self._unique_value(worker)
        last = slot.last
        if by_value and last.value is not None:
            compare = Compare(slot.key, Target.VALUE, Relation.EQUAL, last.value)
            operation = models.Swap(slot.key, value, last.value)
        else:
            compare = Compare(slot.key, Target.MOD_REVISION, Relation.EQUAL, last.revision)
            operation = models.Swap(slot.key, value, None, last.revision)
        entry = self.history.begin(worker, operation)
        read = Range(slot.key)
        result = await try_call(entry, kv.txn([compare], [read, Put(slot.key, value)], [read], timeout=self._timeout_s))
        if isinstance(result, TxnResult):
            before = result.results[0]
            assert isinstance(before, RangeResult)
            seen = _to_seen(before.records)
            if result.succeeded:
                entry.ok(SwapResult(True, seen, result.revision), revision=result.revision, changed=True)
                slot.last = Seen(value, result.revision)
            else:
                entry.ok(SwapResult(False, seen), revision=result.revision)
                slot.last = seen

    async def _add(self, kv: Client, worker: int, slot: _Slot, delta: int) -> None:
        minimum = 0 if delta < 0 else None
        entry = self.history.begin(worker, models.Add(slot.key, delta, minimum))
        result = await try_call(entry, kv.add(slot.key, delta, min=minimum, timeout=self._timeout_s), _REJECTION_CODES)
        if isinstance(result, Refused):
            entry.ok(models.Rejection(result.code))
        elif result is not None:
            entry.ok(Sum(result.value, result.revision), revision=result.revision, changed=True)

    def _unique_value(self, worker: int) -> bytes:
        return b"%d.%d" % (worker, next(self._values))


def _to_seen(records: Sequence[Record]) -> Seen:
    return Seen(records[0].value, records[0].mod_revision) if records else Seen(None, 0)
