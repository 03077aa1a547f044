"""A strict serializability workload of multi-key transactions that read and append to lists.

Half of the transactions are a single `Txn`, which appends if the lists are unchanged since they were last seen, and
otherwise reads them. The rest use the client's optimistic transactions. Some append two elements to one list, which
exposes partially visible transactions.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable, Sequence
from random import Random
from typing import NamedTuple

from kvstore import (
    Client,
    Compare,
    Operation,
    Put,
    Range,
    RangeResult,
    Record,
    Refused,
    Relation,
    Target,
    Transaction,
    TxnResult,
)
from tests.support.checkers.history import Entry, History
from tests.support.checkers.revisions import check_revisions
from tests.support.checkers.transactions.append import Append, Lists, Read, Steps, check_append
from tests.support.workloads.base import retry, run_step_or_burst, try_call

# Bounded because every read returns the whole list, but large enough for a list to live through several faults.
ELEMENTS_PER_LIST = 40
# A realistic, low limit, so that retries do not mask a transaction that always conflicts.
ATTEMPTS = 4
# Gathered reads start up to this far apart: they overlap, but a write can commit between them.
_READ_SPREAD_S = 0.003


class _ListState(NamedTuple):
    mod_revision: int
    elements: tuple[int, ...]


_EMPTY = _ListState(0, ())


class AppendWorkload:
    name = "append"

    def __init__(self, history: History, *, timeout_s: float, hot_lists: int = 4, prefix: bytes = b"append/") -> None:
        self.history = history.part(self.name)
        self._timeout_s = timeout_s
        self._prefix = prefix
        self._elements = itertools.count(1)
        self._names = itertools.count(1)
        self._all_lists: list[str] = []
        self._last_seen: dict[str, _ListState] = {}
        self._active_lists = [self._new_list() for _ in range(hot_lists)]

    def _new_list(self) -> str:
        name = f"l{next(self._names)}"
        self._all_lists.append(name)
        self._last_seen[name] = _EMPTY
        return name

    async def set_up(self, kv: Client) -> None:
        """Do nothing, because the lists start out absent."""

    async def step(self, kv: Client, worker: int, rng: Random) -> None:
        await run_step_or_burst(lambda: self._step(kv, worker, rng), rng)

    async def _step(self, kv: Client, worker: int, rng: Random) -> None:
        lists = rng.sample(self._active_lists, rng.randint(1, min(3, len(self._active_lists))))
        if rng.random() < 0.5:
            await self._single_txn(kv, worker, rng, lists)
        else:
            await self._optimistic_txn(kv, worker, rng, lists)
        for index, name in enumerate(self._active_lists):
            if len(self._last_seen[name].elements) >= ELEMENTS_PER_LIST:
                self._active_lists[index] = self._new_list()

    async def finish(self, kv: Client) -> None:
        async def read_all() -> None:
            entry = self.history.begin(-1, Steps(tuple(Read(name) for name in self._all_lists)))
            pages = kv.scan(prefix=self._prefix, timeout=self._timeout_s)
            lists = {record.key: _decode_list(record.value) async for record in pages}
            entry.ok(Lists(tuple(lists.get(self._key(name), ()) for name in self._all_lists)))

        await retry(read_all)

    def start_backup_read(self, worker: int) -> tuple[Entry, Callable[[Sequence[Record]], Lists]]:
        names = tuple(self._all_lists)
        entry = self.history.begin(worker, Steps(tuple(Read(name) for name in names)))

        def build_result(records: Sequence[Record]) -> Lists:
            values = {record.key: record.value for record in records}
            return Lists(tuple(_decode_list(values.get(self._key(name), b"")) for name in names))

        return entry, build_result

    def check(self) -> None:
        check_revisions(self.history.root.entries)
        check_append(self.history.entries)

    async def _single_txn(self, kv: Client, worker: int, rng: Random, lists: list[str]) -> None:
        appended = [name for name in lists if rng.random() < 0.6]
        steps: list[Append | Read] = []
        success: list[Operation] = []
        for name in lists:
            if name not in appended or rng.random() < 0.3:
                steps.append(Read(name))
                success.append(Range(self._key(name)))
            if name in appended:
                # A single Put writes all the new elements.
                appends = [Append(name, next(self._elements)) for _ in range(_append_count(rng))]
                steps += appends
                extended = (*self._last_seen[name].elements, *(append.element for append in appends))
                success.append(Put(self._key(name), _encode_list(extended)))
        compare = [
            Compare(self._key(name), Target.MOD_REVISION, Relation.EQUAL, self._last_seen[name].mod_revision)
            for name in appended
        ]
        failure = [Range(self._key(name)) for name in lists] if appended else []
        entry = self.history.begin(worker, Steps(tuple(steps)))
        result = await try_call(entry, kv.txn(compare, success, failure, timeout=self._timeout_s))
        if not isinstance(result, TxnResult):
            return
        for operation, response in zip(success if result.succeeded else failure, result.results, strict=True):
            if isinstance(operation, Range):
                assert isinstance(response, RangeResult)
                self._remember(operation.start, response)
            elif isinstance(operation, Put):
                self._last_seen[self._name(operation.key)] = _ListState(result.revision, _decode_list(operation.value))
        responses = iter(response for response in result.results if isinstance(response, RangeResult))
        if not result.succeeded:
            entry.operation = Steps(tuple(Read(name) for name in lists))
        results = (
            _result_elements(next(responses)) if isinstance(step, Read) else None for step in entry.operation.steps
        )
        entry.ok(Lists(tuple(results)), revision=result.revision, changed=result.succeeded and bool(appended))

    async def _optimistic_txn(self, kv: Client, worker: int, rng: Random, lists: list[str]) -> None:
        is_read_only = rng.random() < 0.25
        steps: list[Append | Read] = []
        for name in lists:
            steps.append(Read(name))
            if not is_read_only and rng.random() < 0.6:
                steps += [Append(name, next(self._elements)) for _ in range(_append_count(rng))]
        if rng.random() < 0.3:
            steps.append(Read(rng.choice(lists)))
        entry = self.history.begin(worker, Steps(tuple(steps)))
        results: list[tuple[int, ...] | None] = []
        last_txn: list[Transaction] = []
        gathers_reads = rng.random() < 0.3

        async def prefetch(txn: Transaction, name: str) -> None:
            await asyncio.sleep(rng.uniform(0.0, _READ_SPREAD_S))
            await txn.range(self._key(name))

        async def body(txn: Transaction) -> None:
            results.clear()
            last_txn[:] = [txn]
            if gathers_reads:
                await asyncio.gather(*(prefetch(txn, step.key) for step in steps))
            for step in steps:
                record = await txn.get(self._key(step.key))
                elements = _decode_list(record.value) if record is not None else ()
                if isinstance(step, Append):
                    txn.put(self._key(step.key), _encode_list((*elements, step.element)))
                    results.append(None)
                else:
                    results.append(elements)

        async def without_retries() -> bool:
            async with kv.transaction(timeout=self._timeout_s) as txn:
                await body(txn)
            return True

        async def with_retries() -> bool:
            await kv.run_transaction(body, attempts=ATTEMPTS, timeout=self._timeout_s)
            return True

        committed = await try_call(entry, without_retries() if rng.random() < 0.3 else with_retries())
        if committed is None or isinstance(committed, Refused):
            return
        (txn,) = last_txn
        changed = txn.result is not None
        revision = txn.result.revision if txn.result is not None else txn.revision
        entry.ok(Lists(tuple(results)), revision=revision or 0, changed=changed)

    def _key(self, name: str) -> bytes:
        return self._prefix + name.encode()

    def _name(self, key: bytes) -> str:
        return key[len(self._prefix) :].decode()

    def _remember(self, key: bytes, response: RangeResult) -> None:
        state = _EMPTY
        if response.records:
            state = _ListState(response.records[0].mod_revision, _decode_list(response.records[0].value))
        self._last_seen[self._name(key)] = state


def _append_count(rng: Random) -> int:
    return 2 if rng.random() < 0.15 else 1


def _result_elements(response: RangeResult) -> tuple[int, ...]:
    return _decode_list(response.records[0].value) if response.records else ()


def _decode_list(value: bytes) -> tuple[int, ...]:
    return tuple(map(int, value.split()))


def _encode_list(elements: tuple[int, ...]) -> bytes:
    return b" ".join(b"%d" % element for element in elements)
