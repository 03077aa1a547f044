"""A workload that transfers money between a few accounts and checks that the total never changes."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from random import Random

from kvstore import (
    Add,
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
from tests.support.checkers.transactions.bank import ReadAccounts, Statement, Transfer, check_bank
from tests.support.workloads.base import NOT_INITIALISED, retry, run_step_or_burst, try_call, write_initial_state

INITIAL_BALANCE = 50
# Large relative to the balances, so that accounts often run dry.
AMOUNT_MAX = 30
ATTEMPTS = 4
# Reads during the run include the ledger only up to this size, beyond which it would dominate the traffic.
LEDGER_ENTRIES_MAX = 300


class BankWorkload:
    name = "bank"

    def __init__(self, history: History, *, timeout_s: float, accounts: int = 4, prefix: bytes = b"bank/") -> None:
        self.history = history.part(self.name)
        self._timeout_s = timeout_s
        self._prefix = prefix
        self._initial_balances = {f"a{number}": INITIAL_BALANCE for number in range(1, accounts + 1)}
        self._names = list(self._initial_balances)
        self._transfer_count = 0

    async def set_up(self, kv: Client) -> None:
        puts = [Put(self._account_key(name), b"%d" % amount) for name, amount in self._initial_balances.items()]
        await write_initial_state(kv, puts, self._timeout_s)

    async def step(self, kv: Client, worker: int, rng: Random) -> None:
        await run_step_or_burst(lambda: self._step(kv, worker, rng), rng)

    async def _step(self, kv: Client, worker: int, rng: Random) -> None:
        roll = rng.random()
        if roll < 0.65:
            source, target = rng.sample(self._names, 2)
            self._transfer_count += 1
            transfer = Transfer(f"t{self._transfer_count}", source, target, rng.randint(1, AMOUNT_MAX))
            entry = self.history.begin(worker, transfer)
            if roll < 0.25:
                await self._transfer_blind(kv, entry, transfer, rng)
            elif roll < 0.35:
                await self._transfer_with_compare(kv, entry, transfer)
            else:
                await self._transfer_optimistic(kv, entry, transfer)
        elif roll < 0.80:
            await self._read_range(kv, worker, with_ledger=rng.random() < 0.3, is_local=False)
        elif roll < 0.88:
            await self._read_range(kv, worker, with_ledger=rng.random() < 0.3, is_local=True)
        elif roll < 0.94:
            await self._read_txn(kv, worker)
        else:
            await self._read_optimistic(kv, worker)

    async def finish(self, kv: Client) -> None:
        async def read_all() -> None:
            entry = self.history.begin(-1, ReadAccounts(with_ledger=True, method="scan"))
            records = [record async for record in kv.scan(prefix=self._prefix, timeout=self._timeout_s)]
            entry.ok(self._statement(records, with_ledger=True))

        await retry(read_all)

    def start_backup_read(self, worker: int) -> tuple[Entry, Callable[[Sequence[Record]], Statement]]:
        entry = self.history.begin(worker, ReadAccounts(with_ledger=True, method="backup"))
        prefix = self._prefix

        def build_result(records: Sequence[Record]) -> Statement:
            return self._statement([record for record in records if record.key.startswith(prefix)], with_ledger=True)

        return entry, build_result

    def check(self) -> None:
        check_revisions(self.history.root.entries)
        check_bank(self.history.entries, self._initial_balances)

    async def _transfer_blind(self, kv: Client, entry: Entry, transfer: Transfer, rng: Random) -> None:
        success: list[Operation] = [
            Add(self._account_key(transfer.source), -transfer.amount, min=0),
            Add(self._account_key(transfer.target), transfer.amount),
            Put(self._ledger_key(transfer.id), transfer.text()),
        ]
        rng.shuffle(success)  # a rejected addition must also roll back the operations before it
        result = await try_call(entry, kv.txn(success=success, timeout=self._timeout_s))
        if isinstance(result, TxnResult):
            entry.ok(revision=result.revision, changed=True)

    async def _transfer_with_compare(self, kv: Client, entry: Entry, transfer: Transfer) -> None:
        compare = [Compare(self._account_key(transfer.source), Target.NUMBER, Relation.GREATER, transfer.amount - 1)]
        success: list[Operation] = [
            Put(self._ledger_key(transfer.id), transfer.text()),
            Add(self._account_key(transfer.target), transfer.amount),
            Add(self._account_key(transfer.source), -transfer.amount),
        ]
        result = await try_call(entry, kv.txn(compare, success, timeout=self._timeout_s))
        if not isinstance(result, TxnResult):
            return
        if result.succeeded:
            entry.ok(revision=result.revision, changed=True)
        else:
            entry.failed("not enough money")

    async def _transfer_optimistic(self, kv: Client, entry: Entry, transfer: Transfer) -> None:
        last_txn: list[Transaction] = []

        async def body(txn: Transaction) -> bool:
            last_txn[:] = [txn]
            balance = {}
            accounts = (transfer.source, transfer.target)
            records = await asyncio.gather(*(txn.get(self._account_key(account)) for account in accounts))
            for account, record in zip(accounts, records, strict=True):
                balance[account] = int(record.value) if record is not None else 0
            if balance[transfer.source] < transfer.amount:
                return False
            txn.put(self._account_key(transfer.source), b"%d" % (balance[transfer.source] - transfer.amount))
            txn.put(self._account_key(transfer.target), b"%d" % (balance[transfer.target] + transfer.amount))
            txn.put(self._ledger_key(transfer.id), transfer.text())
            return True

        moved = await try_call(entry, kv.run_transaction(body, attempts=ATTEMPTS, timeout=self._timeout_s))
        if moved is None or isinstance(moved, Refused):
            return
        if moved:
            assert last_txn[0].result is not None
            entry.ok(revision=last_txn[0].result.revision, changed=True)
        else:
            entry.failed("not enough money")

    async def _read_range(self, kv: Client, worker: int, *, with_ledger: bool, is_local: bool) -> None:
        with_ledger = with_ledger and self._transfer_count < LEDGER_ENTRIES_MAX
        entry = self.history.begin(worker, ReadAccounts(with_ledger, is_local, "range"))
        prefix = self._prefix if with_ledger else self._account_key("")
        level = "local" if is_local else "linearizable"
        call = kv.range(prefix=prefix, level=level, timeout=self._timeout_s)  # type: ignore[arg-type]
        result = await try_call(entry, call)
        if isinstance(result, RangeResult):
            assert not result.more, "the ledger must fit in one page"
            if is_local and not result.records:
                entry.failed(NOT_INITIALISED)
                return
            revision = 0 if is_local else result.revision
            entry.ok(self._statement(result.records, with_ledger=with_ledger), revision=revision)

    async def _read_txn(self, kv: Client, worker: int) -> None:
        entry = self.history.begin(worker, ReadAccounts(method="txn"))
        reads = [Range(self._account_key(name)) for name in self._names]
        result = await try_call(entry, kv.txn(success=reads, timeout=self._timeout_s))
        if isinstance(result, TxnResult):
            balances: dict[str, int] = {}
            for name, response in zip(self._names, result.results, strict=True):
                assert isinstance(response, RangeResult)
                balances.update((name, int(record.value)) for record in response.records)
            entry.ok(Statement(balances), revision=result.revision)

    async def _read_optimistic(self, kv: Client, worker: int) -> None:
        entry = self.history.begin(worker, ReadAccounts(method="transaction"))

        async def read() -> tuple[dict[str, int], int]:
            balances: dict[str, int] = {}
            async with kv.transaction(timeout=self._timeout_s) as txn:
                for name in self._names:
                    record = await txn.get(self._account_key(name))
                    if record is not None:
                        balances[name] = int(record.value)
            return balances, txn.revision or 0

        response = await try_call(entry, read())
        if isinstance(response, tuple):
            entry.ok(Statement(response[0]), revision=response[1])

    def _account_key(self, name: str) -> bytes:
        return self._prefix + b"account/" + name.encode()

    def _ledger_key(self, id: str) -> bytes:
        return self._prefix + b"ledger/" + id.encode()

    def _statement(self, records: Sequence[Record], *, with_ledger: bool) -> Statement:
        accounts = self._account_key("")
        ledger = self._ledger_key("")
        balances: dict[str, int] = {}
        entries: dict[str, bytes] = {}
        for record in records:
            if record.key.startswith(accounts):
                balances[record.key[len(accounts) :].decode()] = int(record.value)
            else:
                entries[record.key[len(ledger) :].decode()] = record.value
        return Statement(balances, entries if with_ledger else None)
