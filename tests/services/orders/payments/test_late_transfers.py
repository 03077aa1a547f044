"""Bank transfers that arrive after their order has ended, and the effect of cancellation on coupons."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from aiohttp import ClientResponse

import kvstore
from demo.seed.prices import INVOICING
from services.admin.audit.run import audit
from services.orders.fulfilment.blocked_customers import block_keys, block_writes
from services.orders.invoices.issuing import issue_all
from services.orders.order.order_store import OrderStore
from services.orders.privacy.erasure import forget
from services.orders.records.prices import uses_key
from services.shared.auth.tokens import mailbox_hash
from services.shared.store.ids import now_ms, timestamp
from tests.services.orders.ordering import PARCEL, Body, order_path, wait_for_attention
from tests.support.shop.paid_shop import ADDRESS, PaidShop
from tests.support.shop.shop import problem

pytestmark = pytest.mark.integration


@pytest.fixture
async def paid_shop(store: kvstore.Client, tmp_path: Path) -> AsyncIterator[PaidShop]:
    async with PaidShop(store, tmp_path, all_methods=True) as paid_shop:
        await paid_shop.shop.stock(paid_shop.staff, "cup", 100, price=1000)
        await set_coupon(paid_shop, limit=1)
        yield paid_shop
        assert not (await audit(store, paid_shop.books)).violations


async def set_coupon(paid_shop: PaidShop, limit: int) -> None:
    await paid_shop.put_ok(paid_shop.staff, "/v1/coupons/TEN", {"percent": 10, "limit": limit})


async def coupon_uses(paid_shop: PaidShop) -> int:
    record = await paid_shop.shop.store.get(uses_key("TEN"))
    return int(record.value) if record else 0


async def place_order(paid_shop: PaidShop, **fields: Any) -> Body:
    goods = {} if "cart_id" in fields else {"lines": PARCEL["lines"]}
    return await paid_shop.post_ok(paid_shop.buyer, "/v1/orders", {**goods, "ship_to": ADDRESS, **fields})


async def ended_order(paid_shop: PaidShop, ending: str = "expired", **fields: Any) -> Body:
    """Place a bank transfer order and end it. `ending` is "expired", or who cancels it: "staff" or "buyer"."""
    order = await place_order(paid_shop, payment={"provider": "bank_transfer"}, **fields)
    await paid_shop.wait_for_payment(order, "requires_action")
    if ending == "expired":
        await paid_shop.expire_payment_deadline(order)
    else:
        await paid_shop.post_ok(getattr(paid_shop, ending), order_path(order, "/cancel"), {"reason": "not paid"})
    return await paid_shop.wait_for_order(order, state="expired" if ending == "expired" else "cancelled")


async def accept(paid_shop: PaidShop, order: Body) -> ClientResponse:
    body = {"amount": order["total"], "reference": "statement 9"}
    return await paid_shop.post(paid_shop.staff, order_path(order, "/payments/1/accept-late"), body)


@pytest.mark.parametrize("ending", ["expired", "staff"])
async def test_accepting_late_transfer_confirms_the_order(paid_shop: PaidShop, ending: str) -> None:
    admin = await paid_shop.shop.admin()
    await paid_shop.put_ok(admin, "/v1/invoicing", INVOICING)
    order = await ended_order(paid_shop, ending, coupon="TEN")
    assert await coupon_uses(paid_shop) == 0
    actions = (await paid_shop.get(order_path(order, "/overview"), paid_shop.staff))["actions"]
    assert {"name": "accept_late", "number": 1, "amount": 1800} in actions
    assert (await accept(paid_shop, order)).status == 200
    await paid_shop.wait_for_order(order, state="confirmed", payment_status="paid", cancel_reason=None)
    await wait_for_attention(paid_shop, order)
    assert (await paid_shop.stock_levels("cup"), await coupon_uses(paid_shop)) == ((98, 0, 2), 1)
    await problem(await accept(paid_shop, order), 409, "order_state")
    await issue_all(paid_shop.shop.store)
    assert [document["total"] for document in await paid_shop.get(order_path(order, "/documents"))] == [1800]
    period = f"placed_from={timestamp(now_ms() - 600_000)}&placed_to={timestamp(now_ms() + 600_000)}"
    (totals,) = (await paid_shop.get(f"/v1/order-statistics?{period}", paid_shop.staff))["intervals"]
    assert (totals["paid"], totals["lost"], totals["revenue"]) == (1, 0, {"EUR": 1800})
    await paid_shop.post_ok(paid_shop.buyer, order_path(order, "/cancel"), {"reason": "too late now"})
    await paid_shop.post_ok(
        paid_shop.staff, order_path(order, "/grants/1/pay"), {"via": "outside", "note": "by transfer"}
    )
    await paid_shop.wait_for_order(order, state="cancelled")
    assert await coupon_uses(paid_shop) == 1


async def test_late_transfer_is_rejected_if_stock_or_coupon_ran_out(paid_shop: PaidShop) -> None:
    order = await ended_order(paid_shop, coupon="TEN")
    await place_order(paid_shop, coupon="TEN")
    await problem(await accept(paid_shop, order), 409, "coupon_used_up")
    await set_coupon(paid_shop, limit=2)
    for delta in (-97, 1):
        await paid_shop.post_ok(paid_shop.staff, "/v1/products/cup/stock", {"delta": delta, "reason": "counted"})
        if delta < 0:
            await problem(await accept(paid_shop, order), 409, "insufficient_stock")
            assert (await paid_shop.wait_for_order(order, state="expired"))["captured"] == 0
    assert (await accept(paid_shop, order)).status == 200
    assert await paid_shop.stock_levels("cup") == (0, 2, 2)


async def test_late_transfer_is_rejected_if_customer_cancelled_or_was_erased(paid_shop: PaidShop) -> None:
    await problem(await accept(paid_shop, await ended_order(paid_shop, "buyer")), 409, "order_state")
    order = await ended_order(paid_shop)
    await OrderStore(paid_shop.shop.store).apply(
        order["id"], lambda draft: forget(draft, now_ms(), deadline_passed=False)
    )
    await problem(await accept(paid_shop, order), 409, "customer_erased")


async def test_reopened_order_of_blocked_customer_is_put_on_hold(paid_shop: PaidShop) -> None:
    order = await ended_order(paid_shop, contact={"email": paid_shop.buyer.email})
    await paid_shop.post_ok(await paid_shop.shop.admin(), order_path(order, "/block-email"))
    assert (await accept(paid_shop, order)).status == 200
    await wait_for_attention(paid_shop, order, "customer_blocked")


async def test_reopened_order_of_blocked_account_is_held_regardless_of_contact(paid_shop: PaidShop) -> None:
    order = await ended_order(paid_shop)
    (key,) = await block_keys(paid_shop.shop.store, None, mailbox_hash(paid_shop.buyer.email))
    # As if its job had finished.
    await paid_shop.shop.store.txn(success=block_writes(key, None, paid_shop.buyer.id)[:1])
    assert (await accept(paid_shop, order)).status == 200
    await wait_for_attention(paid_shop, order, "customer_blocked")


async def test_late_transfer_is_accepted_even_if_cart_was_reordered(paid_shop: PaidShop) -> None:
    cart = await paid_shop.post_ok(paid_shop.buyer, "/v1/carts")
    line = f"/v1/carts/{cart['id']}/lines/cup"
    headers = paid_shop.buyer.headers
    assert (await paid_shop.shop.orders.put(line, json={"quantity": 2}, headers=headers)).ok
    order = await ended_order(paid_shop, cart_id=cart["id"])
    assert (await paid_shop.shop.orders.put(line, json={"quantity": 1}, headers=headers)).ok
    await place_order(paid_shop, cart_id=cart["id"])
    assert (await accept(paid_shop, order)).status == 200


@pytest.mark.parametrize(("actor", "expected_uses"), [("staff", 0), ("buyer", 1)])
async def test_coupon_of_paid_order_is_released_only_if_staff_cancel(
    paid_shop: PaidShop, actor: str, expected_uses: int
) -> None:
    order = await place_order(paid_shop, coupon="TEN", payment={"token": "tok_ok"})
    await paid_shop.wait_for_order(order, payment_status="paid")
    await paid_shop.post_ok(getattr(paid_shop, actor), order_path(order, "/cancel"), {"reason": "x"})
    await paid_shop.wait_for_order(order, state="cancelled")
    assert await coupon_uses(paid_shop) == expected_uses
