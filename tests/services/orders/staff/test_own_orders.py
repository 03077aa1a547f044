"""Separation of duties: a member of staff acting alone cannot defraud the shop through their own orders."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

import kvstore
from demo.seed.prices import INVOICING
from services.admin.audit.run import audit
from services.shared.auth.tokens import Role
from tests.services.orders.ordering import CUP, PARCEL, TOTAL, Body, order_path
from tests.support.shop.paid_shop import ADDRESS, PaidShop
from tests.support.shop.shop import Person, problem

pytestmark = pytest.mark.integration

RECEIPT = {"amount": TOTAL, "reference": "statement 1"}
AS_CREDIT = {"reason": "x", "to_credit": True}


@pytest.fixture
async def paid_shop(store: kvstore.Client, tmp_path: Path) -> AsyncIterator[PaidShop]:
    async with PaidShop(store, tmp_path, all_methods=True, with_users=True, with_credit=True) as paid_shop:
        await paid_shop.shop.stock(paid_shop.staff, "cup", 100, price=TOTAL // 2)
        yield paid_shop


async def place_order(paid_shop: PaidShop, buyer: Person, provider: str = "bank_transfer", **fields: Any) -> Body:
    """Place an order, and wait until its payment is captured or ready to be marked as paid."""
    payment = {"token": "tok_ok"} if provider == "sandbox" else {"provider": provider}
    body = {"lines": PARCEL["lines"], "ship_to": ADDRESS, "payment": payment, **fields}
    order = await paid_shop.post_ok(buyer, "/v1/orders", body)
    paid_shop.buyer = buyer
    states = {"sandbox": "captured", "bank_transfer": "requires_action", "cash_on_delivery": "authorised"}
    await paid_shop.wait_for_payment(order, states[provider])
    return order


async def assert_needs_colleague(paid_shop: PaidShop, order: Body, action: str, body: Body | None = None) -> None:
    await problem(await paid_shop.post(paid_shop.buyer, order_path(order, action), body), 403, "forbidden")
    await paid_shop.post_ok(paid_shop.staff, order_path(order, action), body)


async def test_staff_cannot_make_financial_decisions_on_their_own_order(paid_shop: PaidShop) -> None:
    thief = await paid_shop.shop.staff()
    order = await place_order(paid_shop, thief)
    overview = await paid_shop.get(order_path(order, "/overview"))
    assert overview["needs_colleague"]
    assert "mark_paid" not in [action["name"] for action in overview["actions"]]
    await assert_needs_colleague(paid_shop, order, "/payments/1/mark-paid", RECEIPT)
    await assert_needs_colleague(paid_shop, order, "/refunds", {"amount": 1, "reason": "x"})
    await assert_needs_colleague(paid_shop, order, "/grants/1/pay", {"via": "outside", "note": "x"})
    await assert_needs_colleague(paid_shop, order, "/refunds/1/mark-failed", {"note": "x"})
    await assert_needs_colleague(paid_shop, order, "/grants/1/withdraw", {"note": "x"})
    await assert_needs_colleague(paid_shop, order, "/cancel-lines", {"lines": CUP, "reason": "x"})
    await paid_shop.post_ok(thief, order_path(order, "/hold"))
    await assert_needs_colleague(paid_shop, order, "/release")
    await paid_shop.post_ok(paid_shop.staff, order_path(order, "/shipments"), {"lines": CUP})
    await assert_needs_colleague(paid_shop, order, "/shipments/1/lose", {"reason": "x"})
    await paid_shop.post_ok(paid_shop.staff, order_path(order, "/shipments"), {"lines": CUP})
    await paid_shop.post_ok(thief, order_path(order, "/returns"), {"lines": CUP, "reason": "x"})
    await paid_shop.post_ok(paid_shop.staff, order_path(order, "/returns/1/approve"), {"note": "x"})
    await assert_needs_colleague(
        paid_shop, order, "/returns/1/receive", {"note": "x", "restocked": CUP, "refund_amount": 0}
    )
    assert "own_order" not in await paid_shop.attention_codes(order)

    order = await place_order(paid_shop, thief)
    await paid_shop.expire_payment_deadline(order)
    await paid_shop.wait_for_order(order, state="expired")
    await assert_needs_colleague(paid_shop, order, "/payments/1/accept-late", RECEIPT)


async def test_shipping_own_order_is_flagged_and_writing_it_off_is_denied(paid_shop: PaidShop) -> None:
    thief = await paid_shop.shop.staff()
    order = await place_order(paid_shop, thief, "cash_on_delivery")
    await paid_shop.post_ok(thief, order_path(order, "/shipments"), PARCEL)
    await paid_shop.post_ok(thief, order_path(order, "/shipments/1/deliver"))
    assert await paid_shop.attention_codes(order) == ["own_order"]
    await problem(await paid_shop.post(thief, order_path(order, "/attended")), 403, "forbidden")
    await assert_needs_colleague(paid_shop, order, "/write-off", {"reason": "x"})


async def test_staff_who_order_with_a_coupon_are_flagged(paid_shop: PaidShop) -> None:
    await paid_shop.put_ok(paid_shop.staff, "/v1/coupons/ALL", {"percent": 100})
    paid_shop.buyer = await paid_shop.shop.staff()
    order = await paid_shop.post_ok(
        paid_shop.buyer, "/v1/orders", {"lines": [{"sku": "cup", "quantity": 1}], "coupon": "ALL"}
    )
    assert await paid_shop.attention_codes(order) == ["own_order"]
    await assert_needs_colleague(paid_shop, order, "/attended")


async def test_staff_can_cancel_their_own_order_like_any_customer(paid_shop: PaidShop) -> None:
    order = await place_order(paid_shop, await paid_shop.shop.staff(), "sandbox")
    write_off = {"reason": "x", "written_off": CUP}
    await problem(await paid_shop.post(paid_shop.buyer, order_path(order, "/cancel"), write_off), 403, "forbidden")
    await paid_shop.post_ok(paid_shop.buyer, order_path(order, "/cancel"), {"reason": "x"})
    await paid_shop.wait_for_order(order, state="cancelled", refunded=TOTAL)
    assert not await paid_shop.attention_codes(order)


async def test_order_with_a_staff_members_email_counts_as_their_own(paid_shop: PaidShop) -> None:
    thief = await paid_shop.shop.staff()
    contact = {"email": thief.email.upper().replace("@", "+other@")}
    order = await place_order(paid_shop, await paid_shop.shop.customer(), "sandbox", contact=contact)
    paid_shop.buyer = thief
    await assert_needs_colleague(paid_shop, order, "/refunds", {"amount": 1, "reason": "x"})
    await assert_needs_colleague(paid_shop, order, "/cancel", {"reason": "the coupon shall come back"})


async def test_only_an_admin_can_refund_a_manual_payment_as_credit(paid_shop: PaidShop) -> None:
    order = await place_order(paid_shop, await paid_shop.shop.register())
    await paid_shop.post_ok(paid_shop.staff, order_path(order, "/payments/1/mark-paid"), RECEIPT)
    await problem(await paid_shop.post(paid_shop.staff, order_path(order, "/refunds"), AS_CREDIT), 403, "forbidden")
    await paid_shop.post_ok(await paid_shop.shop.admin(), order_path(order, "/refunds"), AS_CREDIT)
    await paid_shop.post_ok(
        paid_shop.staff, order_path(await place_order(paid_shop, paid_shop.buyer, "sandbox"), "/refunds"), AS_CREDIT
    )


async def test_admin_decision_on_their_own_order_is_flagged(paid_shop: PaidShop) -> None:
    admin = await paid_shop.shop.register(Role.ADMIN)
    order = await place_order(paid_shop, admin)
    await paid_shop.post_ok(admin, order_path(order, "/payments/1/mark-paid"), RECEIPT)
    assert await paid_shop.attention_codes(order) == ["own_order"]
    await paid_shop.post_ok(admin, order_path(order, "/attended"))
    assert not await paid_shop.attention_codes(order)
    entries = (await paid_shop.get(f"/v1/audit?about=orders/{order['id']}", admin))["data"]
    assert {entry["action"] for entry in entries if entry["after"].get("own_order")} == {"mark_paid", "attend_order"}
    assert not (await audit(paid_shop.shop.store)).violations


async def test_auditor_detects_staff_who_bypass_the_permission_check(
    paid_shop: PaidShop, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("services.orders.rules.staff_permissions.check", lambda *_, **__: False)
    thief = await paid_shop.shop.register(Role.STAFF)
    await paid_shop.post_ok(thief, order_path(await place_order(paid_shop, thief), "/payments/1/mark-paid"), RECEIPT)
    order = await place_order(paid_shop, await paid_shop.shop.register())
    await paid_shop.post_ok(paid_shop.staff, order_path(order, "/payments/1/mark-paid"), RECEIPT)
    await paid_shop.post_ok(await paid_shop.shop.register(Role.STAFF), order_path(order, "/refunds"), AS_CREDIT)
    await paid_shop.wait_for_order(order, refunded=TOTAL)
    assert [violation.code for violation in (await audit(paid_shop.shop.store)).violations] == ["admins_decision"] * 2


async def test_only_admins_can_change_the_sellers_details(paid_shop: PaidShop) -> None:
    for person, status in ((paid_shop.staff, 403), (await paid_shop.shop.admin(), 200)):
        assert (
            await paid_shop.shop.orders.put("/v1/invoicing", json=INVOICING, headers=person.headers)
        ).status == status
