"""The queue of a lock: its order among both kinds of contenders, and the cost of joining and leaving it."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import AsyncExitStack
from typing import Any

import pytest

from bench.rig.patience import PATIENCE_S
from kvstore import Append, Client, Delete, Unavailable
from kvstore.client.coordination.lock import lock_prefix
from kvstore.state.budget import Budget

PREFIX = lock_prefix("a")


class Contenders:
    """Queues for the lock "a", one contender at a time. A holder keeps the lock until it is cancelled."""

    def __init__(self, kv: Client, monkeypatch: pytest.MonkeyPatch) -> None:
        self._kv = kv
        self._settled: asyncio.Queue[None] = asyncio.Queue()
        self.tokens: dict[asyncio.Task[Any] | None, int] = {}
        watch = kv.watch

        def report_watch(*arguments: Any, **options: Any) -> Any:
            self._settled.put_nowait(None)
            return watch(*arguments, **options)

        monkeypatch.setattr(kv, "watch", report_watch)

    async def join(self, kind: str = "plain") -> asyncio.Task[None]:
        task = asyncio.create_task(self._hold(kind))
        await self.until(lambda: True)
        return task

    async def until(self, condition: Callable[[], bool]) -> None:
        """Test the condition whenever a contender starts a watch or acquires the lock."""
        async with asyncio.timeout(PATIENCE_S):
            await self._settled.get()
            while not condition():
                await self._settled.get()

    async def _hold(self, kind: str) -> None:
        async with AsyncExitStack() as stack:
            if kind == "in_transaction":
                await stack.enter_async_context(self._kv.transaction())
            async with self._kv.lock("a", ttl_s=60) as lock:
                self.tokens[asyncio.current_task()] = lock.token
                self._settled.put_nowait(None)
                await asyncio.Event().wait()


@pytest.fixture
def contenders(kv: Client, monkeypatch: pytest.MonkeyPatch) -> Contenders:
    return Contenders(kv, monkeypatch)


async def cancel(task: asyncio.Task[None]) -> None:
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task


async def test_both_kinds_of_contenders_take_turns_in_order(contenders: Contenders) -> None:
    names = {"p": "plain", "t": "in_transaction"}
    queue = [await contenders.join(names[letter]) for letter in "ppptptpppttppttppptt"]
    for position in (14, 8, 7, 1):
        await cancel(queue.pop(position))
    for turn, task in enumerate(queue, 1):
        await contenders.until(lambda task=task: task in contenders.tokens)
        assert list(contenders.tokens) == queue[:turn]
        await cancel(task)
    tokens = list(contenders.tokens.values())
    assert tokens == sorted(set(tokens))


@pytest.mark.parametrize("with_holder", [False, True])
async def test_next_in_line_does_not_enter_without_its_key(
    kv: Client, contenders: Contenders, with_holder: bool
) -> None:
    holder = await contenders.join()
    waiter = await contenders.join()
    holder_key, waiter_key = (record.key for record in (await kv.range(prefix=PREFIX)).records)
    await kv.txn(success=[Delete(holder_key), Delete(waiter_key)] if with_holder else [Delete(waiter_key)])
    await cancel(holder)
    with pytest.raises(Unavailable) as caught:
        await asyncio.wait_for(waiter, PATIENCE_S)
    assert caught.value.code == "lock_lost"


async def test_joining_and_taking_over_do_not_scan_the_queue(
    kv: Client, contenders: Contenders, monkeypatch: pytest.MonkeyPatch
) -> None:
    holder = await contenders.join()
    second = await contenders.join()
    third = await contenders.join()
    for count in (1000, *[1] * 40):
        await kv.txn(success=[Append(PREFIX + b"p", b"")] * count)
    budgets = []
    begin = Budget.begin

    def record_budget(budget: Budget) -> None:
        budgets.append(budget)
        begin(budget)

    monkeypatch.setattr(Budget, "begin", record_budget)
    last = await contenders.join()
    await cancel(holder)
    await contenders.until(lambda: second in contenders.tokens)
    await cancel(second)
    await contenders.until(lambda: third in contenders.tokens)
    assert 0 < sum(budget._scanned.records for budget in set(budgets)) < 100
    await cancel(last)
    await cancel(third)
