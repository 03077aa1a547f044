"""The staff search index stays in sync with orders, and drops personal data on erasure."""

from __future__ import annotations

import asyncio
import re
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch
from urllib.parse import quote

import msgspec
import pytest

import kvstore
from services.contracts.orders import WaitsFor
from services.orders.order.order_store import OrderStore
from services.orders.privacy.erasure import FORGET_CUSTOMER_JOB, forget_customer
from services.orders.records.orders import address_key, order_key
from services.orders.records.public_events import EVENT_LOG
from services.orders.staff import index
from services.orders.staff.index import BLOCKS, POSITION_KEY, Block, OrderIndex
from services.shared.store.audit_log import entries_prefix
from services.shared.store.ids import ID_MAX, now_ms
from services.shared.store.owners import Service
from services.shared.store.personal_data import personal_data
from services.shared.work import jobs
from tests.services.orders.erasure import run_erasure
from tests.services.orders.invoices.invoicing import run_job
from tests.services.orders.ordering import order_path, parcel
from tests.services.orders.staff.searching import write_orders
from tests.services.restoring import restore_backup
from tests.support.shop.paid_shop import ADDRESS, PaidShop
from tests.support.shop.shop import problem
from tests.support.stores import embedded_store

pytestmark = pytest.mark.integration


async def test_processes_share_the_work_and_recover_from_lost_events(
    store: kvstore.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(index, "BLOCK_BYTES", 200)
    first = OrderIndex(store)
    second = OrderIndex(store)

    async def check(count: int) -> None:
        for snapshot in await asyncio.gather(first.snapshot(), second.snapshot()):
            assert snapshot.is_complete
            assert snapshot.counts()[WaitsFor.SHIPMENT] == snapshot.counts()[WaitsFor.CAPTURE] == count // 2
            ids = await snapshot.find("smith name3", WaitsFor.SHIPMENT, range(ID_MAX), 99, oldest_first=True)
            assert ids == list(range(3, count, 10))
            assert await snapshot.find("smith", None, range(5, 30), 2, oldest_first=False) == [29, 28]

    await write_orders(store, range(1, 41, 2))  # before the index exists
    assert await first.catch_up()
    await write_orders(store, range(2, 41, 2))  # interleaved with the first ids, across many blocks
    await check(40)
    await write_orders(store, range(41, 51))
    await EVENT_LOG.sweep(store, now_ms() * 2)
    await check(50)
    await write_orders(store, range(51, 61))
    for record in (await store.range(prefix=EVENT_LOG.prefix)).records:
        await store.put(record.key, b"damaged")
    await check(60)
    await store.delete(POSITION_KEY)
    monkeypatch.setattr(index, "_STEPS_MAX", 1)
    assert not (await first.snapshot()).is_complete


async def indexed_ids(order_index: OrderIndex) -> list[int]:
    return await (await order_index.snapshot()).find("smith", None, range(ID_MAX), 999, oldest_first=True)


async def test_processes_that_take_turns_list_the_blocks_only_once(
    store: kvstore.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(index, "BLOCK_BYTES", 200)
    monkeypatch.setattr(index, "_ORDERS_PER_STEP", 5)
    monkeypatch.setattr(index, "_STEPS_MAX", 1)
    await write_orders(store, range(100, 160))
    worker = OrderIndex(store)
    reader = OrderIndex(store)
    with patch.object(type(store), "scan", side_effect=store.scan) as scan:
        while not await worker.catch_up():
            await store.compact((await store.put(b"sale", b"")).revision)
            await reader.snapshot()
        await write_orders(store, range(160, 162))
        assert await indexed_ids(worker) == await indexed_ids(reader) == list(range(100, 162))
    assert scan.call_count == 2


@pytest.mark.parametrize("cause", ["many_writes", "last_release", "restore"])
async def test_reader_notices_changes_that_the_position_does_not_list(
    store: kvstore.Client, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, cause: str
) -> None:
    monkeypatch.setattr(index, "BLOCK_BYTES", 200)
    monkeypatch.setattr(index, "_RECENT_BLOCKS_MAX", 1 if cause == "many_writes" else 99)
    reader = OrderIndex(store)
    await write_orders(store, range(100, 120))
    await reader.snapshot()
    await store.backup(tmp_path / "backup")
    await write_orders(store, range(120, 140))
    await OrderIndex(store).catch_up()
    async with AsyncExitStack() as stack:
        if cause == "last_release":
            (record,) = (await store.range(POSITION_KEY)).records
            position = msgspec.json.decode(record.value)
            del position["recent"]
            await store.put(POSITION_KEY, msgspec.json.encode(position))
        elif cause == "restore":
            await reader.snapshot()
            store = await stack.enter_async_context(embedded_store(await restore_backup(tmp_path / "backup")))
            monkeypatch.setattr(reader, "_store", store)
        await write_orders(store, range(99, 100))
        expected_ids = list(range(99, 120 if cause == "restore" else 140))
        assert await indexed_ids(OrderIndex(store)) == await indexed_ids(reader) == expected_ids


@pytest.mark.parametrize("loss", [kvstore.Delete(POSITION_KEY), kvstore.Put(POSITION_KEY, b"damaged")])
async def test_erased_address_leaves_the_index_although_the_position_is_lost(
    store: kvstore.Client, loss: kvstore.Operation
) -> None:
    reader = OrderIndex(store)
    await write_orders(store, range(1, 4))
    await reader.snapshot()
    await store.txn(success=[kvstore.Delete(address_key(2)), loss])
    assert await indexed_ids(OrderIndex(store)) == await indexed_ids(reader) == [1, 3]


async def test_damaged_record_does_not_hide_other_orders_to_pack(store: kvstore.Client) -> None:
    await write_orders(store, range(1, 8))
    await store.put(order_key(3), b"damaged")
    await store.put(address_key(6), b"damaged")
    snapshot = await OrderIndex(store).snapshot()
    assert await snapshot.find(None, WaitsFor.SHIPMENT, range(ID_MAX), 9, oldest_first=True) == [1, 5, 7]


async def test_erasure_clears_the_index_even_if_an_order_is_damaged(store: kvstore.Client) -> None:
    await write_orders(store, range(1, 4))
    order_index = OrderIndex(store)
    assert await (await order_index.snapshot()).has_match("name2")
    await store.put(order_key(2), b"damaged")
    job = jobs.put(Service.ORDERS, FORGET_CUSTOMER_JOB, "7", by_ms=1)
    with pytest.raises(msgspec.DecodeError):
        await run_job(store, job, partial(forget_customer, store, OrderStore(store)))
    assert not await (await order_index.snapshot()).has_match("smith")
    assert await store.get(address_key(2)) is None


async def test_a_refunded_order_leaves_the_packing_list(paid_shop: PaidShop) -> None:
    refunded = await paid_shop.place_paid_order()
    goodwill = await paid_shop.place_paid_order()
    await paid_shop.post_ok(paid_shop.staff, f"{order_path(refunded)}/refunds", {"reason": "sold out"})
    await paid_shop.post_ok(paid_shop.staff, f"{order_path(goodwill)}/refunds", {"reason": "late", "amount": 100})
    await problem(
        await paid_shop.post(paid_shop.staff, f"{order_path(refunded)}/shipments", parcel(1)), 409, "not_paid"
    )
    page = await paid_shop.get("/v1/staff-orders?waits_for=shipment", paid_shop.staff)
    assert ([row["order"]["id"] for row in page["data"]], page["counts"]["shipment"]) == ([goodwill["id"]], 1)
    to_cancel = "/v1/staff-orders?waits_for=cancellation"
    assert [row["order"]["id"] for row in (await paid_shop.get(to_cancel, paid_shop.staff))["data"]] == [refunded["id"]]
    await paid_shop.post_ok(paid_shop.staff, f"{order_path(refunded)}/cancel", {"reason": "sold out"})
    assert (await paid_shop.get(to_cancel, paid_shop.staff))["counts"]["cancellation"] == 0


async def test_unmatched_words_fall_back_to_approximate_results(paid_shop: PaidShop) -> None:
    names = ("Anna Müller", "Frauke Smith", "张伟", "Jo Smith", "Al Schmidtke")
    orders = [await paid_shop.place_order(ship_to={**ADDRESS, "name": name}) for name in names]

    async def search(query: str, filters: str = "") -> tuple[list[int], bool]:
        page = await paid_shop.get(f"/v1/staff-orders?q={quote(query)}{filters}", paid_shop.staff)
        ids = [row["order"]["id"] for row in page["data"]]
        return [position for position, order in enumerate(orders) if order["id"] in ids], page["is_approximate"]

    suffix = orders[0]["number"][-9:]
    expected = {
        "Herr Dr. Müller": ([0], True), "Frau Müller": ([0, 1], True), "Mrs Smith": ([1, 3], True),
        "Mr Jo Smith": ([3], True), "张先生": ([2], True), f"order {suffix}": ([0], True), f"#{suffix}": ([0], False),
        "Mrs Schmidtke": ([4], True), "Jo Smith": ([3], False), "Mrs Nobody": ([], False),
    }  # fmt: skip
    assert {query: await search(query) for query in expected} == expected
    assert await search("Jo Smith", "&waits_for=delivery") == ([], False)


async def test_index_catches_up_after_a_restore(store: kvstore.Client, tmp_path: Path) -> None:
    await write_orders(store, range(1, 3))
    assert await OrderIndex(store).catch_up()
    await write_orders(store, range(3, 5))
    await personal_data(store, Service.ORDERS).rewrap()
    await store.backup(tmp_path / "backup")
    async with kvstore.open_embedded(await restore_backup(tmp_path / "backup")) as restored_store:
        await write_orders(restored_store, range(5, 7))
        snapshot = await OrderIndex(restored_store).snapshot()
        assert await snapshot.find("smith", None, range(ID_MAX), 9, oldest_first=True) == [1, 2, 3, 4, 5, 6]


async def test_searches_are_audited_and_erasure_removes_personal_terms(paid_shop: PaidShop) -> None:
    store = paid_shop.shop.store

    async def search(query: str) -> list[int]:
        return [
            row["order"]["id"] for row in (await paid_shop.get(f"/v1/staff-orders?{query}", paid_shop.staff))["data"]
        ]

    async def indexed_text() -> str:
        values = [record.value for record in (await store.range(prefix=BLOCKS)).records]
        assert b"quill" not in b"".join(values)
        return "".join(block.text for block in await personal_data(store, Service.ORDERS).decode_all(Block, values))

    gift = {"ship_to": {**ADDRESS, "name": "Zoë Quill"}, "contact": {"email": "gone@example.com", "name": "Ida Giver"}}
    body = {"lines": [{"sku": "cup", "quantity": 2}], "payment": {"token": "tok_ok"}, **gift}
    delivered, in_transit = [await paid_shop.post_ok(paid_shop.buyer, "/v1/orders", body) for _ in range(2)]
    for order in (delivered, in_transit):
        await paid_shop.wait_for_order(order, state="confirmed")
    order_ids = [delivered["id"], in_transit["id"]]
    assert await search("q=quill+zoe+giver+gone@example.com") == order_ids[::-1]
    first = await paid_shop.get("/v1/staff-orders?waits_for=shipment&oldest_first=true&limit=1", paid_shop.staff)
    assert (first["counts"]["shipment"], first["data"][0]["contact"]["ship_to"]["name"]) == (2, "Zoë Quill")
    assert await search(f"waits_for=shipment&oldest_first=true&starting_after={first['next_cursor']}") == order_ids[1:]
    assert await search(f"q=old@example.com&or_user_id={paid_shop.buyer.id}") == order_ids[::-1]
    entries = b"".join(record.value for record in (await store.range(prefix=entries_prefix(Service.ORDERS))).records)
    assert entries.count(b"search_orders") == 4
    assert b"quill" not in entries.lower()
    await problem(
        await paid_shop.shop.orders.get("/v1/staff-orders", headers=paid_shop.buyer.headers), 403, "forbidden"
    )

    for order in (delivered, in_transit):
        await paid_shop.post_ok(paid_shop.staff, f"{order_path(order)}/shipments", {})
    for tracking in ("JJD 0001 2345", "JJD 0001 2399"):
        await paid_shop.post_ok(
            paid_shop.staff, f"{order_path(delivered)}/shipments/1/tracking", {"tracking": tracking}
        )
    assert (await search("q=JJD00012399"), await search("q=JJD00012345")) == (order_ids[:1], [])
    await paid_shop.post_ok(paid_shop.staff, f"{order_path(delivered)}/shipments/1/deliver")
    await run_erasure(paid_shop)
    assert await search("q=quill") == order_ids[1:]
    await paid_shop.post_ok(paid_shop.staff, f"{order_path(in_transit)}/shipments/1/deliver")
    assert await search("q=quill") == []
    assert not re.search("quill|giver|jjd0", await indexed_text())
    assert await search(f"q={delivered['number'][-4:]}") == order_ids[:1]


async def test_receiving_a_return_marks_its_shipment_as_delivered(paid_shop: PaidShop) -> None:
    order = await paid_shop.place_paid_order({"cup": 3})
    path = order_path(order)
    for _ in range(3):
        await paid_shop.post_ok(paid_shop.staff, f"{path}/shipments", parcel(1))
    await paid_shop.post_ok(
        paid_shop.buyer, f"{path}/returns", {"lines": [{"sku": "cup", "quantity": 2}], "reason": "blue"}
    )
    await paid_shop.post_ok(paid_shop.staff, f"{path}/shipments/1/lose", {"reason": "gone"})
    await problem(
        await paid_shop.post(paid_shop.staff, f"{path}/shipments/2/lose", {"reason": "gone"}), 409, "order_state"
    )
    await paid_shop.post_ok(paid_shop.staff, f"{path}/returns/1/approve", {"note": "yes"})
    receipt: dict[str, Any] = {"note": "one", "received": [{"sku": "cup", "quantity": 1}]}
    await paid_shop.post_ok(paid_shop.staff, f"{path}/returns/1/receive", receipt)
    assert [shipment["state"] for shipment in await paid_shop.get(f"{path}/shipments")] == [
        "lost",
        "delivered",
        "shipped",
    ]
    await paid_shop.wait_for_order(order, refunded=1250)
