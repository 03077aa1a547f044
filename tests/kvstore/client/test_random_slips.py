"""Concurrent transactions run random programs, in which any step may be a slip.

Which step is rejected follows from the program alone, whatever the timing. The transactions that commit are replayed in
the order of their commits, and must have read what a serial execution would.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from contextlib import suppress
from contextvars import Context
from dataclasses import dataclass, field
from pathlib import Path
from random import Random
from typing import Any, NamedTuple

import pytest

import kvstore
from bench.rig.patience import PATIENCE_S
from kvstore import Client, Transaction
from tests.kvstore.client.slips import elsewhere
from tests.support.length import length

ACCOUNTS = range(4)
CLERKS = 6
PROGRAMS_PER_CLERK = length(short=80, long=1000)
MODULUS = 1_000_003

TXN_READS = ("txn", "txn many", "txn range", "txn in task", "txn without context")
KEY_READS = ("get", "many", "get in task", "nested")
RANGE_READS = ("scan", "page")
WRITES = ("put", "add", "delete", "under lock")
BAD_WRITES = ("plain", "kv.txn", "put_op", "nested write", "in task", "in thread", "in outside", "caught in task")
COUNTS = ("txn lookup", "txn log range", "plain lookup", "plain count")
ASIDES = ("aside", "aside in task", "local read")
KINDS = (*TXN_READS, *KEY_READS, *RANGE_READS, *WRITES * 3, *BAD_WRITES, *COUNTS, *["append"] * 3, *ASIDES)


@dataclass
class Entry:
    account: int


class Step(NamedTuple):
    kind: str
    account: int


@dataclass
class Run:
    """The last attempt at a program. Each write stores a digest of all that the attempt has read."""

    steps: list[Step]
    reads: list[int] = field(default_factory=list)
    completed: int = 0
    txn: Any = None


def digest(reads: list[int]) -> int:
    return (1 + sum(position * value for position, value in enumerate(reads, 1))) % MODULUS


def first_slip(steps: list[Step]) -> int | None:
    """Return the position of the step that the rule forbids."""
    written = set()
    appended = set()
    for position, (kind, account) in enumerate(steps):
        misses_write = (kind in KEY_READS and account in written) or (kind in RANGE_READS and written)
        if kind in BAD_WRITES or misses_write or (kind in COUNTS and account in appended):
            return position
        if kind in WRITES:
            written.add(account)
        if kind == "append":
            appended.add(account)
    return None


class Clerk:
    """Opens its transactions on `kv`, and makes plain calls on either `kv` or `other`, a client of the same store."""

    def __init__(self, kv: Client, other: Client, rng: Random) -> None:
        self.clients = [kv, other]
        self.kv = kv
        self.rng = rng
        self.asides = 0
        self.moves = 0
        self.committed: list[Run] = []
        self.outcomes = Counter[tuple[str, str]]()

    async def take_step(self, txn: Transaction, step: Step, value: int) -> int | None:  # noqa: C901  # a flat table
        """Return the number that the step has read, if any."""
        kv = self.rng.choice(self.clients)
        accounts = kv.collection("accounts", int)
        log = kv.collection("log", Entry, indexes={"account": kvstore.Index("account")})
        view = accounts.within(txn)
        key = step.account

        async def put() -> None:
            view.put(key, value)

        async def count_aside() -> None:
            await kv.get("asides")
            await kv.add("asides", 1)
            self.asides += 1

        match step.kind:
            case "txn":
                return await view.get(key, 0)
            case "txn many":
                return (await view.get_many(ACCOUNTS))[key] or 0
            case "txn range":
                return {item.key: item.value for item in await view.range()}.get(key, 0)
            case "txn in task":
                return await asyncio.wait_for(view.get(key, 0), PATIENCE_S)
            case "txn without context":
                return await asyncio.create_task(view.get(key, 0), context=Context())
            case "get":
                return await accounts.get(key, 0)
            case "many":
                return (await accounts.get_many([key]))[0] or 0
            case "get in task":
                return await asyncio.create_task(accounts.get(key, 0))
            case "nested":
                async with kv.transaction() as nested:
                    return await accounts.within(nested).get(key, 0)
            case "scan":
                return {item.key: item.value async for item in accounts.scan()}.get(key, 0)
            case "page":
                return {item.key: item.value for item in (await accounts.page()).records}.get(key, 0)
            case "txn lookup":
                return len(await log.within(txn).by("account").range(prefix=key))
            case "txn log range":
                return len(await log.within(txn).range(prefix=key))
            case "plain lookup":
                return len([item async for item in log.by("account").scan(prefix=key)])
            case "plain count":
                return (await kv.range(prefix=("log", key), count_only=True)).count
            case "put":
                await put()
            case "add":
                view.add(key, value)
            case "delete":
                view.delete(key)
            case "under lock":
                async with kv.lock(("account", key)):
                    await put()
            case "append":
                log.within(txn).append(Entry(key), prefix=key)
            case "plain":
                await accounts.put(key, value)
            case "kv.txn":
                await kv.txn(success=[kvstore.Put(accounts.key(key), str(value))])
            case "put_op":
                accounts.put_op(key, value)
            case "nested write":
                async with kv.transaction() as nested:
                    accounts.within(nested).put(key, value)
            case "in task":
                await asyncio.create_task(put())
            case "caught in task":
                await asyncio.gather(put(), return_exceptions=True)
            case "in thread":
                await asyncio.to_thread(view.put, key, value)
            case "in outside":
                with kv.outside():
                    await put()
            case "aside":
                with kv.outside():
                    await count_aside()
            case "aside in task":
                with kv.outside():
                    task = asyncio.create_task(count_aside())
                await task
            case "local read":
                await accounts.get(key, level="local")
        return None

    async def run_program(self) -> None:
        run = Run([Step(self.rng.choice(KINDS), self.rng.choice(ACCOUNTS)) for _ in range(self.rng.randint(1, 6))])

        async def body(txn: Transaction) -> None:
            run.txn = txn
            run.reads = []
            run.completed = 0
            for step in run.steps:
                for _ in range(self.rng.randrange(6)):
                    await asyncio.sleep(0)
                if (value := await self.take_step(txn, step, digest(run.reads))) is not None:
                    run.reads.append(value)
                if step.kind == "caught in task":
                    return
                run.completed += 1

        slip = first_slip(run.steps)
        error = None
        try:
            await self.kv.run_transaction(body, attempts=self.rng.choice([1, 32]))
        except (RuntimeError, kvstore.Conflict) as caught:
            error = caught
        if slip is not None:
            assert (type(error), run.completed) == (RuntimeError, slip), (run, error)
            assert "kv.outside()" in str(error)
            self.outcomes[run.steps[slip].kind, "rejected"] += 1
        elif not isinstance(error, kvstore.Conflict):
            assert error is None, run
            self.committed.append(run)
            self.outcomes.update((step.kind, "done") for step in run.steps)

    async def move_under_lock(self) -> None:
        """Increment the vault. Sometimes, stall until the next holder has done the same."""
        kv = self.rng.choice(self.clients)
        async with self.kv.lock("vault") as lock, self.kv.transaction():
            with kv.outside():
                moves = int((await kv.get("vault", "0")).value)
                if self.rng.random() < 0.3:
                    await kv.revoke_lease(lock._lease.id)
                    with suppress(kvstore.ConditionFailed):  # the next holder may stall too
                        await elsewhere(self.move_under_lock())
                await kv.put("vault", str(moves + 1))
                self.moves += 1

    async def work(self) -> None:
        for number in range(PROGRAMS_PER_CLERK):
            await self.run_program()
            if number % 10 == 0:
                try:
                    await self.move_under_lock()
                except kvstore.ConditionFailed:
                    self.outcomes["lost lock", "rejected"] += 1


def replay(runs: list[Run]) -> dict[int, int]:
    """Check the reads of each run against a serial execution, and return the final balances."""

    def position(run: Run) -> tuple[int, bool]:
        result = run.txn.result
        has_changed = result is not None and any(getattr(part, "deleted", 1) for part in result.results)
        return (run.txn.revision or 0 if result is None else result.revision), not has_changed

    balances = Counter[int]()
    entries = Counter[int]()
    for run in sorted(runs, key=position):
        reads: list[int] = []
        for kind, account in run.steps:
            if kind in (*TXN_READS, *KEY_READS, *RANGE_READS):
                reads.append(balances[account])
            elif kind in COUNTS:
                reads.append(entries[account])
            elif kind == "append":
                entries[account] += 1
            elif kind == "delete":
                del balances[account]
            elif kind in WRITES:
                balances[account] = digest(reads) + (balances[account] if kind == "add" else 0)
        assert reads == run.reads, run
    return dict(balances)


@pytest.mark.integration
async def test_each_outcome_is_correct_or_an_error(kv: Client, tmp_path: Path, request: pytest.FixtureRequest) -> None:
    rng = Random(request.config.getoption("hypothesis_seed") or 0)
    await kv.collection("log", Entry, indexes={"account": kvstore.Index("account")}).build_indexes()
    async with kvstore.open_embedded(tmp_path, timeout_s=PATIENCE_S) as other:
        clerks = [Clerk(kv, other, Random(rng.random())) for _ in range(CLERKS)]
        await asyncio.gather(*(clerk.work() for clerk in clerks))

    balances = replay([run for clerk in clerks for run in clerk.committed])
    assert {item.key: item.value async for item in kv.collection("accounts", int).scan()} == balances
    assert int((await kv.get("vault", "0")).value) == sum(clerk.moves for clerk in clerks)
    assert int((await kv.get("asides", "0")).value) == sum(clerk.asides for clerk in clerks)
    outcomes = {outcome for clerk in clerks for outcome in clerk.outcomes}
    assert {(kind, "rejected" if kind in BAD_WRITES else "done") for kind in KINDS} <= outcomes
    assert {("scan", "rejected"), ("lost lock", "rejected")} <= outcomes
