"""An intent on a lookup delays only the writes that change its result. Real nodes, in virtual time."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Any

import pytest

from kvstore import Client, Index, Transaction, Unique
from tests.kvstore.server.virtual_cluster import NAMES, SECRET, Cluster, use_virtual_loop

pytestmark = pytest.mark.integration

GRANTS = [("seats",), "counter", "result"]


@dataclass
class Seat:
    show: str
    code: str | None = None


def seats_of(kv: Client) -> Any:
    return kv.collection("seats", Seat, indexes={"show": Index("show"), "code": Unique("code")})


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    with use_virtual_loop(Cluster()) as cluster:
        yield cluster


@asynccontextmanager
async def holding_intent(kv: Client, read: Callable[[Transaction], Awaitable[object]]) -> AsyncIterator[None]:
    """Keep a transaction in its second attempt, and check that this one commits."""
    has_read = asyncio.Event()
    has_conflict = asyncio.Event()
    has_intent = asyncio.Event()
    may_commit = asyncio.Event()
    attempts = 0

    async def body(txn: Transaction) -> None:
        nonlocal attempts
        attempts += 1
        await txn.get("counter")
        await read(txn)
        txn.put("result", "")
        if attempts == 1:
            has_read.set()
            await has_conflict.wait()
        else:
            has_intent.set()
            await may_commit.wait()

    transaction = asyncio.ensure_future(kv.run_transaction(body))
    await has_read.wait()
    await kv.add("counter", 1)
    has_conflict.set()
    await has_intent.wait()
    yield
    may_commit.set()
    await transaction
    assert attempts == 2


def is_delayed(
    cluster: Cluster, write: Callable[[Any], Awaitable[object]], shows: list[str], *, reads_all: bool = False
) -> bool:
    """Return whether the leader holds back `write` for a transaction that has looked up `shows`."""

    async def scenario() -> bool:
        await cluster.client(*NAMES).access_add("admin", admin=True, secret=SECRET)
        admin = cluster.client(*NAMES, name="admin")
        await admin.access_add("shop", read=GRANTS, write=GRANTS, secret=SECRET)
        kv = cluster.client(*NAMES, name="shop")
        seats = seats_of(cluster.client(*NAMES, name="shop"))
        await seats.build_indexes()
        await seats.put_many({"hot": Seat("hot"), "cold": Seat("cold")})

        async def read(txn: Transaction) -> None:
            for show in shows:
                await seats_of(kv).within(txn).by("show").range(prefix=show)
            if reads_all:
                await txn.range(prefix=("seats",))

        tables = [node.components.intents for node in cluster.nodes.values()]
        async with holding_intent(kv, read):
            writing = asyncio.ensure_future(write(seats))
            while not (writing.done() or any(table._held for table in tables)):
                await asyncio.sleep(0.001)
            is_held = not writing.done()
        await writing
        return is_held

    return cluster.run(scenario())


UNRELATED = {
    "insert": lambda seats: seats.put("new", Seat("cold", "a")),
    "update": lambda seats: seats.put("cold", Seat("other")),
    "delete": lambda seats: seats.delete("cold"),
    "append": lambda seats: seats.append(Seat("cold")),
    "several": lambda seats: seats.put_many({str(number): Seat("cold") for number in range(64)}),
}
RELATED = {
    "insert": lambda seats: seats.put("new", Seat("hot")),
    "update": lambda seats: seats.put("hot", Seat("hot", "a")),
    "move in": lambda seats: seats.put("cold", Seat("hot")),
    "move out": lambda seats: seats.put("hot", Seat("cold")),
    "delete": lambda seats: seats.delete("hot"),
    "append": lambda seats: seats.append(Seat("hot")),
    "last of many": lambda seats: seats.put_many({str(n): Seat("hot" if n == 99 else "cold") for n in range(100)}),
}


@pytest.mark.parametrize("name", UNRELATED)
def test_unrelated_write_is_not_delayed(cluster: Cluster, name: str) -> None:
    assert not is_delayed(cluster, UNRELATED[name], ["hot", "warm"])


@pytest.mark.parametrize("name", RELATED)
def test_write_that_changes_the_lookup_is_delayed(cluster: Cluster, name: str) -> None:
    assert is_delayed(cluster, RELATED[name], ["warm", "hot"])


def test_lookups_that_do_not_fit_in_an_intent_are_still_protected(cluster: Cluster) -> None:
    assert is_delayed(cluster, RELATED["insert"], [*"abcdefghij", "hot"])


def test_lookup_does_not_narrow_a_read_of_the_whole_collection(cluster: Cluster) -> None:
    assert is_delayed(cluster, UNRELATED["insert"], ["hot"], reads_all=True)


def test_contenders_for_one_value_commit_within_two_attempts(cluster: Cluster) -> None:
    async def book(kv: Client) -> int:
        seats = seats_of(kv)
        attempts = 0

        async def body(txn: Transaction) -> None:
            nonlocal attempts
            attempts += 1
            booked = await seats.within(txn).by("show").range(prefix="hot")
            seats.within(txn).put(str(len(booked)), Seat("hot"))

        await kv.run_transaction(body)
        return attempts

    async def scenario() -> None:
        clients = [cluster.client(*NAMES) for _ in range(3)]
        await seats_of(clients[0]).build_indexes()
        assert max(await asyncio.gather(*(book(kv) for kv in clients * 10))) == 2

    cluster.run(scenario())
