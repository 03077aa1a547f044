"""A coupon's limits with bank transfers and cash on delivery, and orders that 3.6.0 did not count."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from msgspec.structs import replace

import kvstore
from services.admin.audit.run import audit
from services.orders.migrations import MIGRATIONS
from services.orders.records.orders import decode_order, order_key
from services.orders.records.prices import release_coupon
from services.orders.records.software_releases import RELEASE_4_0
from services.orders.records.unreserved import waiting_key
from services.shared.store import migrations
from services.shared.store.records import encode
from tests.services.orders.checkout.unpaid_orders import mark_paid, place_order, submit_order
from tests.services.orders.ordering import CARD, CASH, PAGE, TRANSFER, Body
from tests.support.shop.paid_shop import PaidShop
from tests.support.shop.shop import problem

pytestmark = pytest.mark.integration

RESERVED = {"mug": 1}
UNRESERVED = {"mug": 30}


@pytest.fixture
async def paid_shop(store: kvstore.Client, tmp_path: Path) -> AsyncIterator[PaidShop]:
    async with PaidShop(store, tmp_path, all_methods=True) as paid_shop:
        await paid_shop.shop.stock(paid_shop.staff, "mug", 100, price=100)
        yield paid_shop
        assert not (await audit(store)).violations


async def set_coupon(paid_shop: PaidShop, **fields: int) -> None:
    await paid_shop.put_ok(paid_shop.staff, "/v1/coupons/TEN", {"percent": 10, **fields})


async def uses(paid_shop: PaidShop) -> int:
    return int((await paid_shop.get("/v1/coupons/TEN", paid_shop.staff))["used"])


async def orders_from_3_6(paid_shop: PaidShop, store: kvstore.Client) -> list[Body]:
    """Return three unreserved transfers with a single-use coupon, in a shop whose upgrade is not finished."""
    await store.put(MIGRATIONS.position_key, encode(migrations.Position(RELEASE_4_0.number - 1)))
    await store.delete(RELEASE_4_0.approval_key)
    await set_coupon(paid_shop)
    orders = [await place_order(paid_shop, UNRESERVED, TRANSFER, coupon="TEN") for _ in range(3)]
    for order in orders:
        record = await store.get(order_key(order["id"]))
        assert record is not None
        counted = decode_order(record.value)
        uncounted = replace(counted, coupon_claim=None, coupon_max=1, coupon_limit=1)
        writes = [kvstore.Put(record.key, encode(uncounted)), kvstore.Delete(waiting_key(counted.id))]
        await store.txn(success=[*writes, *release_coupon(counted)])
    await set_coupon(paid_shop, limit=1, customer_limit=1)
    assert await uses(paid_shop) == 0
    return orders


@pytest.mark.parametrize("lines", [RESERVED, UNRESERVED])
async def test_concurrent_transfers_hold_half_of_the_uses(paid_shop: PaidShop, lines: dict[str, int]) -> None:
    await set_coupon(paid_shop, limit=5)
    for payment, goods, expected in (
        (TRANSFER, lines, {"placed": 2, "coupon_needs_online_payment": 4}),
        (CARD, RESERVED, {"placed": 3, "coupon_used_up": 3}),
    ):
        responses = await asyncio.gather(
            *(submit_order(paid_shop, None, goods, payment, coupon="TEN") for _ in range(6))
        )
        assert Counter([(await response.json()).get("code", "placed") for response in responses]) == expected
    assert await uses(paid_shop) == 5


@pytest.mark.parametrize("payment", [TRANSFER, CASH])
async def test_unreserved_order_counts_towards_the_customer_limit(paid_shop: PaidShop, payment: dict[str, str]) -> None:
    await set_coupon(paid_shop, customer_limit=1)
    assert (await place_order(paid_shop, UNRESERVED, payment, coupon="TEN"))["is_unreserved"]
    response = await submit_order(paid_shop, paid_shop.buyer, UNRESERVED, payment, coupon="TEN")
    await problem(response, 409, "coupon_used_up")


@pytest.mark.parametrize("lines", [RESERVED, UNRESERVED])
async def test_switching_to_a_transfer_keeps_the_use_within_the_share(
    paid_shop: PaidShop, lines: dict[str, int]
) -> None:
    await set_coupon(paid_shop, limit=2)
    waiting = await place_order(paid_shop, RESERVED, TRANSFER, coupon="TEN")
    order = await place_order(paid_shop, lines, PAGE, coupon="TEN")
    path = f"/v1/orders/{order['id']}/payments"
    await problem(await paid_shop.post(paid_shop.buyer, path, TRANSFER), 409, "coupon_needs_online_payment")
    await mark_paid(paid_shop, waiting)
    for payment in (TRANSFER, CASH):
        await paid_shop.post_ok(paid_shop.buyer, path, payment)
        assert await uses(paid_shop) == 2


async def test_old_orders_can_be_paid_before_the_upgrade_is_finished(
    paid_shop: PaidShop, store: kvstore.Client
) -> None:
    orders = await orders_from_3_6(paid_shop, store)
    assert [(await mark_paid(paid_shop, order))["state"] for order in orders] == ["confirmed"] * 3
    await set_coupon(paid_shop, limit=1, is_active=False)
    assert await uses(paid_shop) == 3


async def test_finishing_the_upgrade_counts_old_orders(
    paid_shop: PaidShop, store: kvstore.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    paid, cancelled, waiting = await orders_from_3_6(paid_shop, store)
    monkeypatch.setattr(migrations, "POLL_INTERVAL_S", 0.01)
    assert await MIGRATIONS.finish(store, lambda _: None) == 0
    assert await uses(paid_shop) == 3
    assert await store.get(waiting_key(waiting["id"])) is not None
    assert (await mark_paid(paid_shop, paid))["state"] == "confirmed"
    await paid_shop.post_ok(paid_shop.buyer, f"/v1/orders/{cancelled['id']}/cancel", {})
    await paid_shop.wait_for_order(cancelled, state="cancelled")
    assert await uses(paid_shop) == 2
