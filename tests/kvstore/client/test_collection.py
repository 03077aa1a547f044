from __future__ import annotations

import inspect
import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from datetime import datetime
from decimal import Decimal
from pathlib import Path
from typing import Any
from zoneinfo import ZoneInfo

import msgspec
import pytest

import kvstore
from kvstore import Client, Position, RecordMismatch, unstable
from kvstore.client.collections.values import ValueCodec
from kvstore.protocol.model import Record


@dataclass
class Order:
    buyer: str
    total: int

    def __post_init__(self) -> None:
        assert self.buyer, "an order must have a buyer"


class Line(msgspec.Struct):
    price: Decimal
    weight: float | None = None


@dataclass(eq=False)
class Parcel:
    lines: Sequence[Line] = ()
    note: float | None = field(default=None, compare=False)


@dataclass
class RushOrder(Order):
    hours: int


ADA = Order("ada", 25)
CYCLIC_LIST: list[object] = []
CYCLIC_LIST.append(CYCLIC_LIST)


@pytest.mark.parametrize(
    ("value_type", "value"),
    [
        (Order, ADA),
        (Parcel, Parcel((Line(Decimal("1.10"), 2.5),))),
        (Any, {"a": [1, 2.5, None, True, "é", 10**30]}),
        (kvstore.Position, kvstore.Position(42, 0)),
        (dict[int, bytes], {1: b"\xff"}),
        (datetime, datetime(2026, 10, 25, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Berlin"))),
    ],
)
def test_value_round_trips(value_type: object, value: object) -> None:
    codec: ValueCodec[object] = ValueCodec(value_type)
    encoded = codec.encode(b"k", value)
    assert codec.encode(b"k", codec.decode(Record(b"k", encoded, 1, 1, 1))) == encoded


@pytest.mark.parametrize(
    ("value_type", "value", "error", "message"),
    [
        (Order, Order("ada", "25"), TypeError, "$.total"),  # type: ignore[arg-type]
        (Order, {"buyer": "ada", "total": 25}, TypeError, "would be read back as Order"),
        (Order, RushOrder("ada", 25, 2), TypeError, "RushOrder"),
        (Order, None, TypeError, "null"),
        (int, True, TypeError, "bool"),
        (str, b"ada", TypeError, "YWRh"),
        (float, math.nan, ValueError, "nan"),
        (Parcel, Parcel([Line(Decimal(1), math.inf)]), ValueError, "$.lines[0].weight"),
        (list[float], [1, -math.inf], ValueError, "`$[1]` is -inf"),
        (Parcel, Parcel(note=math.nan), ValueError, "$.note"),
        (Any, {1: "a"}, ValueError, "{'1': 'a'}"),
        (Any, {"at": {1, 2}}, TypeError, "$['at']"),
        (Any, kvstore.Position(42, 0), TypeError, "would be read back as [42, 0]"),
        (Any, {"last": ("ada", 7)}, TypeError, "would be read back as ['ada', 7]"),
        (dict[str, Any], {"last": ("ada", 7)}, TypeError, "$['last']"),
        (list[int], kvstore.Position(42, 0), TypeError, "would be read back as [42, 0]"),
        (tuple[int, int], kvstore.Position(42, 0), TypeError, "would be read back as (42, 0)"),
        (Any, object(), TypeError, "unsupported"),
        (Any, CYCLIC_LIST, ValueError, "recursion"),
        (str, "\ud800", ValueError, "surrogates"),
    ],
    ids=lambda _: "",
)
async def test_value_that_would_not_round_trip_is_rejected(
    value_type: Any, value: object, error: type[Exception], message: str
) -> None:
    collection = kvstore.connect("127.0.0.1:1", timeout_s=0.01).collection("things", value_type)  # a closed port
    with pytest.raises(error, match=r'\("things", 7\)') as raised:
        await collection.put(7, value)
    assert message in str(raised.value)


async def test_keys_are_ordered_and_confined_to_collection(kv: Client) -> None:
    orders = kv.collection("orders", Order)
    keys: list[kvstore.ItemKey] = [("ada", 9), ("ada", 10), "ada/x", 3]
    for key in keys:
        await orders.put(key, ADA)
    for neighbour in ("order", "orders2", "orders\0"):
        await kv.collection(neighbour).put(1, "not an order")

    async def scan_keys(**bounds: Any) -> list[kvstore.ItemKey]:
        return [item.key async for item in orders.scan(**bounds)]

    assert await scan_keys() == keys
    assert await scan_keys(prefix="ada", reverse=True) == [("ada", 10), ("ada", 9)]
    assert await scan_keys(start=("ada", 10), end=3) == keys[1:3]
    assert await scan_keys(prefix="ada", after=("ada", 9), end=99) == [("ada", 10)]
    assert await scan_keys(prefix="ada", after=3) == []
    first = await orders.page(limit=3)
    last = await orders.page(limit=3, cursor=first.cursor)
    assert ([item.key for item in first.records + last.records], last.cursor) == (keys, None)
    assert await orders.get_many([3, 4, ("ada", 9)]) == [ADA, None, ADA]
    assert [await orders.delete((3,)), await orders.delete(3)] == [True, False]
    with pytest.raises(TypeError, match="single key"):
        await orders.get_many(("ada", 9))
    with pytest.raises(TypeError, match="collection of int"):
        await orders.add(3, 1)  # type: ignore[misc]
    with pytest.raises(ValueError, match="empty"):
        await orders.put((), ADA)


@pytest.mark.parametrize(("reverse", "expected"), [(False, [1, 2, 3, 4, 5, 6]), (True, [6, 5, 4, 3, 2, 1])])
def test_after_follows_the_direction(blocking_kv: kvstore.SyncClient, reverse: bool, expected: list[int]) -> None:
    rows = blocking_kv.collection("rows", int)
    blocking_kv.txn(success=[rows.put_op(number, number) for number in expected])
    keys = []
    with blocking_kv.transaction() as txn:
        for _ in range(4):
            batch = rows.within(txn).range(after=keys[-1] if keys else None, limit=2, reverse=reverse)
            keys += [item.key for item in batch]
    assert keys == expected
    assert [item.key for item in rows.scan(after=expected[1], reverse=reverse)] == expected[2:]


@pytest.mark.parametrize(
    "stored", [b'{"buyer": "ada"}', b'{"buyer": "", "total": 1}', b'{"x":' + b"[" * 100_000], ids=len
)
async def test_mismatched_record_names_its_key_without_stopping_iteration(kv: Client, stored: bytes) -> None:
    orders = kv.collection("orders", Order)
    async with orders.watch() as watch:
        stray = kvstore.Put(kvstore.key_bytes(orders.prefix) + b"\xff", b"")
        await kv.txn(success=[kvstore.Put(("orders", 1), stored), orders.put_op(2, ADA), stray])
        changes = [await anext(watch) for _ in range(3)]
    for bad, good, not_a_tuple in (changes, [item async for item in orders.scan()], (await orders.page()).records):
        with pytest.raises(RecordMismatch, match=r'\("orders", 1\) does not match the type Order') as error:
            _ = bad.value
        assert (error.value.key, error.value.code) == (orders.key(1), "record_mismatch")
        assert (bad.key, good.key, good.value) == (1, 2, ADA)
        with pytest.raises(RecordMismatch, match="not a tuple"):
            _ = not_a_tuple.key

    async def read(txn: kvstore.Transaction) -> None:
        orders.within(txn).delete(2)
        await orders.within(txn).get(1)

    for call in (orders.get(1), orders.get_many([2, 1]), kv.run_transaction(read)):
        with pytest.raises(RecordMismatch):
            await call
    assert await orders.get(2) == ADA


async def test_collections_work_in_txn_and_run_transaction(kv: Client) -> None:
    orders = kv.collection("orders", Order)
    stock = kv.collection("stock", int)
    log = kv.collection("log", str)
    assert await stock.add("cup", 2) == 2
    first_entry_key = await log.append("opened", prefix="cup")

    async def sell() -> kvstore.TxnResult:
        writes: list[kvstore.Operation] = [stock.add_op("cup", -1, min=0), log.append_op("sold", prefix="cup")]
        return await kv.txn([orders.absent(1)], [*writes, orders.put_op(1, ADA)], [orders.get_op(1)])

    assert (await sell()).succeeded
    item = orders.decode((await sell()).ranges[0].records[0])
    assert (await kv.txn([orders.present(1), orders.unchanged(item.key, item.revision)])).succeeded
    attempts = []

    async def cancel(txn: kvstore.Transaction) -> None:
        attempts.append([order.value for order in await orders.within(txn).range()])
        if len(attempts) == 1:
            with kv.outside():
                await kv.txn(success=[orders.put_op(1, Order("grace", 1))])
        orders.within(txn).delete(1)
        stock.within(txn).add("cup", 1)
        log.within(txn).append("cancelled", prefix="cup")
        assert await orders.within(txn).get_many([1]) == [None]

    await kv.run_transaction(cancel)
    assert attempts == [[ADA], [Order("grace", 1)]]
    assert await stock.get("cup") == 2
    later_entries = [(entry.key, entry.value) async for entry in log.scan(prefix="cup", after=first_entry_key)]
    assert later_entries == [(("cup", Position(item.revision)), "sold"), (("cup", Position(kv.revision)), "cancelled")]


async def test_every_write_method_applies_ttl(kv: Client) -> None:
    notes = kv.collection("notes")
    await notes.put(1, "a", ttl=60)
    await notes.append("a", ttl=60)
    await kv.txn(success=[notes.put_op(2, "a", ttl=60), notes.append_op("a", ttl=60)])
    async with kv.transaction() as txn:
        notes.within(txn).put(3, "a", ttl=60)
        notes.within(txn).append("a", ttl=60)
    assert [item.record.lease != 0 async for item in notes.scan()] == [True] * 6


def test_blocking_collection_survives_reopening_client(tmp_path: Path) -> None:
    kv = kvstore.open_embedded_sync(tmp_path / "data")
    orders = kv.collection("orders", Order)
    with kv:
        orders.put(1, ADA)
    with kv, orders.watch(prev=True) as watch:
        with kv.transaction() as txn:
            assert orders.within(txn).get(1) == ADA
            orders.within(txn).delete(1)
            orders.within(txn).put(2, ADA)
        changes = [(change.key, change.deleted, change.value, change.prev) for change in next(watch.revisions())]
        assert changes == [(1, True, None, ADA), (2, False, ADA, None)]
        assert watch.next_revision == kv.revision + 1
        assert [item.key for item in orders.scan()] == [2]
        watch.close()
        assert list(watch) == []


@pytest.mark.parametrize(
    "name", ["Collection", "TransactionCollection", "CollectionWatch", "TypedQueue", "QueueInTransaction"]
)
def test_blocking_classes_have_same_methods(name: str) -> None:
    def signatures(cls: type) -> dict[str, list[str]]:
        methods = inspect.getmembers(cls, inspect.isfunction)
        return {
            method_name: list(inspect.signature(method).parameters)
            for method_name, method in methods
            if not method_name.startswith("_")
        }

    classes = dict(inspect.getmembers(kvstore)) | vars(unstable)
    assert signatures(classes[f"Sync{name}"]) == signatures(classes[name])


async def test_transaction_rejects_put_that_would_drop_unknown_fields(kv: Client) -> None:
    parcels = kv.collection("parcels", Parcel)
    await kv.put(parcels.key(1), '{"lines":[{"price":"1"},{"price":"2","tax":7}]}')
    await kv.put(parcels.key(2), '{"lines":[],"insured":null}')
    async with kv.transaction() as txn:
        txn_parcels = parcels.within(txn)
        await txn_parcels.range()
        txn_parcels.put(2, Parcel())
        with pytest.raises(RecordMismatch, match=r'"parcels", 1.*lines\[1\].tax'):
            txn_parcels.put(1, Parcel())
        txn_parcels.delete(1)
        txn_parcels.put(1, Parcel())


async def test_duplicate_key_error_shows_key_as_tuple(kv: Client) -> None:
    balances = kv.collection("balances", int)
    with pytest.raises(kvstore.Refused, match=r'\("balances", "ada"\)'):
        await kv.txn(success=[balances.add_op("ada", -1), balances.add_op("ada", 1)])


async def test_append_under_appended_key_is_rejected(kv: Client) -> None:
    posts = kv.collection("posts", str)
    first = await posts.append("a post")
    with pytest.raises(ValueError, match="last part"):
        await posts.append("a comment", prefix=first)
    assert [item.key async for item in posts.scan()] == [first]


def test_get_returns_the_default_only_for_a_missing_record(tmp_path: Path) -> None:
    """The blocking methods delegate to the asyncio ones, so this covers both."""
    with kvstore.open_embedded_sync(tmp_path / "data") as kv:
        notes = kv.collection("notes", str | None)
        notes.put(1, None)
        assert (notes.get(1, "none"), notes.get(2, "none"), notes.get(2)) == (None, "none", None)
        assert kv.get(notes.key(1), "none").text == "null"
        assert kv.get("missing", default="") == Record(b"missing", b"", 0, 0, 0)
        with pytest.raises(TypeError, match="default must be str or bytes"):
            kv.get(notes.key(1), 0)  # type: ignore[call-overload]
        with kv.transaction() as txn:
            assert (notes.within(txn).get(1, "none"), notes.within(txn).get(2, "none")) == (None, "none")
            assert [txn.get(notes.key(number), "none").text for number in (1, 2)] == ["null", "none"]
            notes.within(txn).delete(1)
            assert (notes.within(txn).get(1, "none"), txn.get(notes.key(1), "none").text) == ("none", "none")


class Label(msgspec.Struct, frozen=True, omit_defaults=True):
    colour: str = ""
    size: str = ""


@pytest.mark.parametrize("step", [1, -1])
def test_unknown_field_check_ignores_set_order(step: int) -> None:
    def check(*labels: dict[str, str]) -> None:
        ValueCodec(set[Label]).check_all_fields_known(Record(b"k", msgspec.json.encode(labels[::step]), 1, 1, 1))

    check({"colour": "red"}, {"size": "XL"})
    with pytest.raises(RecordMismatch, match="would lose"):
        check({"colour": "red"}, {"colour": "red", "shade": "dark"})
