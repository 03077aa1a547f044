"""Transactions that change a counter and write a receipt, shared by `SaleWorkload` and `CounterWorkload`."""

from __future__ import annotations

import itertools
from collections.abc import Collection, Sequence
from typing import Any

from kvstore import Add, AddResult, Client, Put, RangeResult, Refused, Transaction, TxnResult
from tests.support.checkers.history import Entry, History
from tests.support.checkers.transactions.receipts import Issue, ReadCounter, Reading
from tests.support.workloads.base import NOT_INITIALISED, retry, try_call

# The maximum number of attempts for a transaction that conflicts.
ATTEMPTS = 4


class Receipts:
    def __init__(self, history: History, timeout_s: float, prefix: bytes) -> None:
        self.history = history
        self.timeout_s = timeout_s
        self._prefix = prefix
        self._ids = itertools.count(1)

    def number_key(self, name: str) -> bytes:
        return self._prefix + name.encode() + b"/number"

    async def issue(
        self,
        kv: Client,
        worker: int,
        name: str,
        add: Add,
        *,
        optimistic: bool,
        receipt_first: bool,
        expected_codes: Collection[str] = (),
    ) -> tuple[Entry, Refused | None]:
        """Atomically apply `add` and write a receipt.

        Return the entry and any expected rejection, which the caller must record. `receipt_first` checks that a
        rejected addition rolls back the operations before it.
        """
        receipt = f"{worker}-{next(self._ids)}"
        put = Put(self._receipt_key(name, receipt), receipt.encode())
        entry = self.history.begin(worker, Issue(name, receipt))
        operations: tuple[Put | Add, ...] = (put, add) if receipt_first else (add, put)
        call = (
            self._optimistic_txn(kv, operations) if optimistic else kv.txn(success=operations, timeout=self.timeout_s)
        )
        result = await try_call(entry, call, expected_codes)
        if isinstance(result, Refused):
            return entry, result
        if result is not None:
            add_result = result.results[operations.index(add)]
            assert isinstance(add_result, AddResult)
            entry.ok(add_result.value, revision=result.revision, changed=True)
        return entry, None

    async def _optimistic_txn(self, kv: Client, operations: Sequence[Put | Add]) -> TxnResult:
        async with kv.transaction(timeout=self.timeout_s) as txn:
            for operation in operations:
                if isinstance(operation, Add):
                    txn.add(operation.key, operation.delta, min=operation.min, max=operation.max)
                else:
                    txn.put(operation.key, operation.value)
        assert txn.result is not None
        return txn.result

    async def issue_counted(self, kv: Client, worker: int, name: str) -> None:
        """Count the receipts, add another, and store the new count.

        The range read is this transaction's only source of conflicts, so it tests phantom detection.
        """
        receipt = f"{worker}-{next(self._ids)}"
        entry = self.history.begin(worker, Issue(name, receipt))
        last_txn: list[Transaction] = []

        async def body(txn: Transaction) -> int:
            last_txn[:] = [txn]
            existing = await txn.range(prefix=self._receipt_key(name, ""), keys_only=True)
            txn.put(self.number_key(name), b"%d" % (existing.count + 1))
            txn.put(self._receipt_key(name, receipt), receipt.encode())
            return existing.count + 1

        call = kv.run_transaction(body, attempts=ATTEMPTS, timeout=self.timeout_s)
        value = await try_call(entry, call)
        if isinstance(value, int):
            result = last_txn[0].result
            assert result is not None
            entry.ok(value, revision=result.revision, changed=True)

    async def read(self, kv: Client, worker: int, name: str, *, is_local: bool) -> None:
        entry = self.history.begin(worker, ReadCounter(name, is_local))
        level: Any = "local" if is_local else "linearizable"
        result = await try_call(entry, kv.range(prefix=self._counter_prefix(name), level=level, timeout=self.timeout_s))
        if isinstance(result, RangeResult):
            if is_local and not result.records:
                entry.failed(NOT_INITIALISED)
                return
            entry.ok(self._parse_reading(name, result), revision=0 if is_local else result.revision)

    async def final_read(self, kv: Client, name: str) -> None:
        async def read() -> None:
            entry = self.history.begin(-1, ReadCounter(name))
            result = await kv.range(prefix=self._counter_prefix(name), timeout=self.timeout_s)
            entry.ok(self._parse_reading(name, result), revision=result.revision)

        await retry(read)

    def entries(self, name: str) -> list[Entry]:
        return [entry for entry in self.history.entries if entry.operation.number == name]

    def _counter_prefix(self, name: str) -> bytes:
        return self._prefix + name.encode() + b"/"

    def _receipt_key(self, name: str, receipt: str) -> bytes:
        return self._counter_prefix(name) + b"receipt/" + receipt.encode()

    def _parse_reading(self, name: str, result: RangeResult) -> Reading:
        assert not result.more, "a counter and its receipts must fit in one page"
        value = 0
        receipts: list[str] = []
        broken: list[str] = []
        prefix_length = len(self._receipt_key(name, ""))
        for record in result.records:
            if record.key == self.number_key(name):
                value = int(record.value)
                continue
            receipts.append(record.key[prefix_length:].decode())
            if record.value != record.key[prefix_length:]:
                broken.append(receipts[-1])
        return Reading(value, frozenset(receipts), tuple(broken))
