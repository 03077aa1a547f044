"""Concurrent transfers make slips at random. Each transfer happens completely or not at all."""

from __future__ import annotations

import asyncio
from collections import Counter
from contextlib import suppress
from random import Random
from typing import Any

import pytest

import kvstore
from kvstore import Client, Transaction
from tests.kvstore.client.slips import elsewhere
from tests.support.length import length

ACCOUNTS = range(4)
BALANCE = 100
CLERKS = 6
TRANSFERS_PER_CLERK = length(short=25, long=1000)


class Clerk:
    def __init__(self, kv: Client, rng: Random) -> None:
        self.kv = kv
        self.rng = rng
        self.moves = 0
        self.accounts = kv.collection("accounts", int)
        self.vault = kv.collection("vault", list[int])  # changed only under the lock

    async def pause(self) -> None:
        for _ in range(self.rng.randrange(6)):
            await asyncio.sleep(0)

    async def read(self, txn: Transaction, keys: list[int]) -> Any:
        """Read balances in one of six ways, four of which forget `within`."""
        match self.rng.randrange(6):
            case 0:
                return await self.accounts.within(txn).get_many(keys)
            case 1:
                return await asyncio.gather(*map(self.accounts.within(txn).get, keys))
            case 2:
                return [await self.accounts.get(key) for key in keys]
            case 3:
                return await self.accounts.get_many(keys)
            case 4:
                items = [item async for item in self.accounts.scan()]
            case _:
                items = list((await self.accounts.page()).records)
        return [items[key].value for key in keys]

    async def transfer(self, txn: Transaction) -> None:
        source, target = self.rng.sample(ACCOUNTS, 2)
        source_balance, target_balance = await self.read(txn, [source, target])
        amount = self.rng.randint(0, source_balance)
        await self.pause()
        if self.rng.random() < 0.1:
            await self.accounts.put(source, source_balance - amount)
        else:
            self.accounts.within(txn).put(source, source_balance - amount)
        await self.pause()
        self.accounts.within(txn).put(target, target_balance + amount)

    async def in_turn(self, txn: Transaction) -> None:
        await asyncio.create_task(self.transfer(txn))
        await self.transfer(txn)

    async def gathered(self, txn: Transaction) -> None:
        for error in await asyncio.gather(self.transfer(txn), self.transfer(txn), return_exceptions=True):
            if error is not None:
                raise error

    async def under_lock(self) -> None:
        """Move 1 from the first number to the second. Sometimes, stall until the next holder has done the same."""
        async with self.kv.lock("vault") as lock:
            first, second = await self.vault.get("balances")
            if self.rng.random() < 0.3:
                await self.kv.revoke_lease(lock._lease.id)
                with suppress(kvstore.ConditionFailed):  # the next holder may stall too
                    await elsewhere(self.under_lock())
            await self.vault.put("balances", [first - 1, second + 1])
            self.moves += 1

    async def work(self, outcomes: Counter[tuple[str, str]]) -> None:
        for _ in range(TRANSFERS_PER_CLERK):
            action = self.rng.choice([self.transfer, self.in_turn, self.gathered, self.under_lock])
            try:
                if action == self.under_lock:
                    await action()
                elif self.rng.random() < 0.5:
                    await self.kv.run_transaction(action)
                else:
                    async with self.kv.transaction() as txn:
                        await action(txn)
            except (RuntimeError, kvstore.Conflict, kvstore.ConditionFailed):
                outcomes[action.__name__, "rejected"] += 1
            else:
                outcomes[action.__name__, "done"] += 1


async def test_total_never_changes(kv: Client, request: pytest.FixtureRequest) -> None:
    rng = Random(request.config.getoption("hypothesis_seed") or 0)
    clerks = [Clerk(kv, Random(rng.random())) for _ in range(CLERKS)]
    accounts = clerks[0].accounts
    vault = clerks[0].vault
    first = await kv.txn(success=[vault.put_op("balances", [0, 0]), *(accounts.put_op(n, BALANCE) for n in ACCOUNTS)])
    outcomes = Counter[tuple[str, str]]()
    await asyncio.gather(*(clerk.work(outcomes) for clerk in clerks))

    for revision in range(first.revision, kv.revision + 1):
        balances = [item.value async for item in accounts.scan(revision=revision)]
        assert sum(balances) == BALANCE * len(ACCOUNTS), revision
    moved = sum(clerk.moves for clerk in clerks)
    assert await vault.get("balances") == [-moved, moved]
    assert {("transfer", "done"), ("gathered", "rejected"), ("under_lock", "rejected")} <= outcomes.keys()
