"""Static type assertions for collections, checked by `make lint` and never executed.

Each `type: ignore` marks an error that mypy must detect, since `--strict` reports unused ignores.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass
from typing import Any, assert_type

import kvstore
from kvstore import Change, Item, ItemKey, Page


@dataclass
class Order:
    total: int


async def check_async_types(kv: kvstore.Client, txn: kvstore.Transaction, sync_txn: kvstore.SyncTransaction) -> None:
    orders = assert_type(kv.collection("orders", Order), kvstore.Collection[Order])
    assert_type(kv.collection("a", dict[str, list[int]]), kvstore.Collection[dict[str, list[int]]])
    assert_type(kv.collection("a", Order | str), kvstore.Collection[Order | str])
    assert_type(kv.collection("a"), kvstore.Collection[Any])
    assert_type(await orders.get(("ada", 1)), Order | None)
    assert_type(await orders.get(1, Order(0)), Order)
    assert_type(await orders.within(txn).get(1, default="none"), Order | str)
    assert_type(await kv.get("a"), kvstore.Record | None)
    assert_type(await kv.get("a", "none", level="local"), kvstore.Record)
    assert_type(await txn.get("a", b""), kvstore.Record)
    assert_type(await orders.get_item(1), Item[Order] | None)
    assert_type(await orders.get_many([1, 2]), list[Order | None])
    assert_type(await orders.append(Order(1)), ItemKey)
    assert_type(orders.scan(), AsyncIterator[Item[Order]])
    assert_type((await orders.page()).records[0].value, Order)
    assert_type(await kv.collection("a", int).add(1, 1), int)
    assert_type(await orders.within(txn).get(1), Order | None)
    assert_type(await orders.within(txn).range(), list[Item[Order]])
    async with orders.watch() as watch:
        async for change in watch:
            assert_type(change.value, Order | None)
    await orders.put(1, "text")  # type: ignore[arg-type]
    await orders.put(1.5, Order(1))  # type: ignore[arg-type]
    await orders.add(1, 1)  # type: ignore[misc]
    orders.put_op(1, "text")  # type: ignore[arg-type]
    orders.within(txn).append("text")  # type: ignore[arg-type]
    orders.within(sync_txn)  # type: ignore[arg-type]


def check_sync_types(kv: kvstore.SyncClient, txn: kvstore.SyncTransaction, async_txn: kvstore.Transaction) -> None:
    orders = assert_type(kv.collection("orders", Order), kvstore.SyncCollection[Order])
    assert_type(kv.collection("a", Order | str), kvstore.SyncCollection[Order | str])
    assert_type(kv.collection("a"), kvstore.SyncCollection[Any])
    assert_type(orders.get(("ada", 1)), Order | None)
    assert_type(orders.get(1, Order(0)), Order)
    assert_type(orders.within(txn).get(1, default="none"), Order | str)
    assert_type(kv.get("a"), kvstore.Record | None)
    assert_type(kv.get("a", "none", level="local"), kvstore.Record)
    assert_type(txn.get("a", b""), kvstore.Record)
    assert_type(orders.get_item(1), Item[Order] | None)
    assert_type(orders.get_many([1, 2]), list[Order | None])
    assert_type(orders.scan(), Iterator[Item[Order]])
    assert_type(orders.page(), Page[Item[Order]])
    assert_type(kv.collection("a", int).add(1, 1), int)
    assert_type(kv.run_transaction(lambda txn: orders.within(txn).get(1)), Order | None)
    assert_type(orders.within(txn).get_many([1]), list[Order | None])
    assert_type(orders.within(txn).range(), list[Item[Order]])
    with orders.watch() as watch:
        assert_type(next(watch), Change[Order])
        assert_type(watch.revisions(), Iterator[tuple[Change[Order], ...]])
    orders.put(1, "text")  # type: ignore[arg-type]
    orders.append("text")  # type: ignore[arg-type]
    orders.add(1, 1)  # type: ignore[misc]
    orders.within(txn).put(1, "text")  # type: ignore[arg-type]
    orders.within(txn).add(1, 1)  # type: ignore[misc]
    orders.within(async_txn)  # type: ignore[arg-type]
    kv.queue("jobs", Order).replace("id", "text")  # type: ignore[arg-type]
    kv.queue("jobs", Order).within(txn).put("text")  # type: ignore[arg-type]
