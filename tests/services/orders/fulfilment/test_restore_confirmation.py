"""Confirming a restore with more open orders than one request can mark."""

from __future__ import annotations

import asyncio
from unittest.mock import AsyncMock

import pytest
from msgspec.structs import replace

import kvstore
from bench.rig.cluster import until
from bench.rig.patience import PATIENCE_S
from services.orders.fulfilment import restore_confirmation
from services.orders.fulfilment.restore_confirmation import CONFIRMATION_KEY, Confirmation, advance_confirmation
from services.orders.records.orders import STATE_INDEX, decode_order, order_key
from services.orders.records.restores import RESTORE_KEY, LostInterval, Restore, read_restore
from services.shared.store.ids import now_ms, timestamp
from services.shared.store.records import encode, read_values
from tests.services.orders.staff.searching import write_orders
from tests.support.shop.paid_shop import PaidShop

IDS = range(1, 21)


@pytest.fixture(autouse=True)
def small_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("services.orders.api.restore._MARKING_TIME_S", 0)
    monkeypatch.setattr(restore_confirmation, "_PAGE_SIZE", 8)
    monkeypatch.setattr(restore_confirmation, "_POLL_INTERVAL_S", 0.02)


async def open_restore(store: kvstore.Client) -> Restore:
    lost = LostInterval(0, now_ms() + 1)
    restore = Restore(orders=lost, orders_ms=lost.until_ms).with_new_link_key(lost.until_ms)
    await store.put(RESTORE_KEY, encode(restore))
    return restore


async def start_confirmation(store: kvstore.Client) -> Restore:
    await write_orders(store, IDS)
    restore = await open_restore(store)
    await store.txn(success=Confirmation(restore.orders, None, now_ms()).writes(restore))
    return restore


async def test_service_finishes_what_the_request_leaves(paid_shop: PaidShop, monkeypatch: pytest.MonkeyPatch) -> None:
    order_path = f"/v1/orders/{(await paid_shop.place_paid_order())['id']}"
    admin = await paid_shop.shop.admin()
    body = {"noticed_at": timestamp((await open_restore(paid_shop.shop.store)).detected_ms)}
    with monkeypatch.context() as outage:
        outage.setattr(restore_confirmation, "mark_next_page", AsyncMock(side_effect=kvstore.Unavailable("down")))
        for _ in range(2):
            response = await paid_shop.post(admin, "/v1/restore/confirm", body)
            assert (response.status, (await response.json())["is_open"]) == (202, True)
        assert (await paid_shop.post(admin, f"{order_path}/shipments", {})).status == 409

    async def is_closed() -> bool:
        return not (await paid_shop.get("/v1/restore", admin))["is_open"]

    await until(is_closed, PATIENCE_S, "the restore to be closed", poll_s=0.02)
    assert (await paid_shop.get(order_path, admin))["may_have_left"]


async def test_two_processes_mark_all_orders_before_closing_the_restore(store: kvstore.Client) -> None:
    await start_confirmation(store)
    for order in await read_values(store, map(order_key, IDS[-6:]), decode_order):  # too large for one transaction
        await store.put(order_key(order.id), encode(replace(order, trace="x" * 270_000)))
    await store.put(order_key(IDS[0]), b"damaged")
    while (await read_restore(store)).is_open:
        assert any(await asyncio.gather(advance_confirmation(store), advance_confirmation(store)))
        await store.compact((await store.put(b"sale", b"")).revision)
    assert all(order.is_handover_unknown for order in await read_values(store, map(order_key, IDS[1:]), decode_order))
    assert await store.get(CONFIRMATION_KEY) is None


@pytest.mark.parametrize("service", ["orders", "accounts"])
async def test_another_restore_discards_the_confirmation(store: kvstore.Client, service: str) -> None:
    restore = replace(await start_confirmation(store), **{service: LostInterval(0, 1)})
    assert await advance_confirmation(store)
    await store.put(RESTORE_KEY, encode(restore))
    while await advance_confirmation(store):
        pass
    assert await read_restore(store) == restore
    assert await store.get(CONFIRMATION_KEY) is None


async def test_malformed_index_entries_do_not_keep_the_restore_open(store: kvstore.Client) -> None:
    await start_confirmation(store)
    await store.txn(success=[kvstore.Put(STATE_INDEX + b"confirmed/0\xff%d" % number, b"") for number in range(9)])
    while await advance_confirmation(store):
        pass
    assert not (await read_restore(store)).is_open
    assert all(order.is_handover_unknown for order in await read_values(store, map(order_key, IDS), decode_order))


async def test_order_with_a_damaged_id_does_not_overwrite_another(store: kvstore.Client) -> None:
    await start_confirmation(store)
    damaged, other = await read_values(store, map(order_key, IDS[:2]), decode_order)
    await store.put(order_key(damaged.id), encode(replace(damaged, id=other.id)))
    while await advance_confirmation(store):
        pass
    assert await read_values(store, [order_key(other.id)], decode_order) == [replace(other, is_handover_unknown=True)]
