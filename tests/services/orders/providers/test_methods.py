"""Hosted payment pages, QR codes, bank transfer and cash on delivery, including their failure cases."""

from __future__ import annotations

from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path

import pytest

import kvstore
from demo.sandbox.adapter import CARD
from demo.sandbox.webhooks import Webhooks
from services.admin.audit.run import audit
from services.orders.checkout import placement
from services.orders.fulfilment import old_parcels
from services.orders.order.order_store import OrderStore
from services.orders.payments import payment_jobs, reconciliation_rounds
from services.orders.privacy import erasure
from services.orders.providers.provider import Authorise, Capture, ProviderRefused, Refund, Void
from services.orders.records.unpaid_counts import product_count_key
from services.shared.store.ids import now_ms
from tests.services.orders.erasure import erasure_jobs, has_address, run_erasure
from tests.services.orders.ordering import PARCEL, TOTAL, Body, order_path, start_payment, wait_for_attention
from tests.support.shop.paid_shop import PaidShop
from tests.support.shop.psp import API_KEY
from tests.support.shop.shop import problem

pytestmark = pytest.mark.integration


@pytest.fixture
async def paid_shop(store: kvstore.Client, tmp_path: Path) -> AsyncIterator[PaidShop]:
    async with PaidShop(store, tmp_path, all_methods=True) as paid_shop:
        await paid_shop.shop.stock(paid_shop.staff, "cup", 100, price=TOTAL // 2)
        yield paid_shop
        assert not (await audit(store, paid_shop.books)).violations


async def test_payment_methods_are_limited_to_amounts_they_support(paid_shop: PaidShop) -> None:
    async def offered_providers(amount: int) -> list[str]:
        return [
            method["provider"] for method in await paid_shop.get(f"/v1/payment-methods?amount={amount}&currency=EUR")
        ]

    assert await offered_providers(49) == ["sandbox", "bank_transfer", "cash_on_delivery"]
    assert await offered_providers(50) == ["sandbox", "sandbox_page", "sandbox_qr", "bank_transfer", "cash_on_delivery"]
    assert "cash_on_delivery" not in await offered_providers(50_001)
    await paid_shop.shop.stock(paid_shop.staff, "pin", 5, price=49)
    for payment, code in (
        ({"provider": "sandbox_page"}, "amount_too_small"),
        ({"provider": "nobody"}, "payment_method_unavailable"),
        ({"provider": "sandbox"}, "unusable_value"),
        ({"provider": "bank_transfer", "token": "tok_ok"}, "unusable_value"),
    ):
        body = {"lines": [{"sku": "pin", "quantity": 1}], "payment": payment}
        await problem(await paid_shop.post(paid_shop.buyer, "/v1/orders", body), 422, code)
    assert await paid_shop.stock_levels("pin") == (5, 0, 0)


@pytest.mark.parametrize(("provider", "field"), [("sandbox_page", "action_url"), ("sandbox_qr", "action_qr")])
async def test_paying_on_hosted_page_or_by_qr_code_confirms_the_order(
    paid_shop: PaidShop, provider: str, field: str
) -> None:
    order, payment = await start_payment(paid_shop, provider)
    (await paid_shop.session.post(payment[field], data={"decision": "approve"})).release()
    await paid_shop.wait_for_order(order, state="confirmed", captured=TOTAL)
    assert (await paid_shop.get(order_path(order, "/payments/1")))[field] is None


async def test_payment_after_expiry_is_refunded_and_flagged(
    paid_shop: PaidShop, store: kvstore.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    order, _ = await start_payment(paid_shop, "sandbox_qr")
    await paid_shop.expire_payment_deadline(order)
    await paid_shop.wait_for_order(order, state="expired")
    await paid_shop.control_sandbox(f"charges/{(await paid_shop.charges())[0].id}/pay-late")
    await paid_shop.wait_for_order(order, state="expired", captured=TOTAL, refunded=TOTAL)
    await wait_for_attention(paid_shop, order, "late_capture")
    assert await paid_shop.stock_levels("cup") == (100, 0, 0)
    # The refund fails later, and its webhook is lost.
    monkeypatch.setattr(Webhooks, "deliver", lambda *_: None)
    monkeypatch.setattr(reconciliation_rounds, "PAGE_DELAY_MS", 10)
    await paid_shop.control_sandbox(f"refunds/{(await paid_shop.books.refunds(''))[0].id}/fail")
    await reconciliation_rounds.ensure_reconciliation_jobs(store)
    await wait_for_attention(paid_shop, order, "late_capture", "refund_failed")


async def test_late_payment_for_paid_order_is_flagged(paid_shop: PaidShop, store: kvstore.Client) -> None:
    order, _ = await start_payment(paid_shop, "sandbox_page")
    await paid_shop.pay(order)
    await paid_shop.wait_for_order(order, state="confirmed")
    late_charge = (await paid_shop.charges())[0].id
    await paid_shop.control_sandbox(f"charges/{late_charge}/pay-late")
    await wait_for_attention(paid_shop, order, "paid_twice")
    assert [violation.code for violation in (await audit(store, paid_shop.books)).violations] == ["charge_amounts"]
    headers = {"Authorization": f"Bearer {API_KEY}", "Idempotency-Key": "desk"}
    url = paid_shop.psp.make_url(f"/v1/charges/{late_charge}/refunds")
    (await paid_shop.session.post(url, json={"amount": TOTAL, "currency": "EUR"}, headers=headers)).release()


async def test_late_payment_is_refunded_once_its_replacement_is_cancelled(paid_shop: PaidShop) -> None:
    order, _ = await start_payment(paid_shop, "sandbox_qr")
    await paid_shop.post_ok(paid_shop.buyer, order_path(order, "/payments"), {"provider": "bank_transfer"})
    await paid_shop.wait_for_payment(order, "voided")
    await paid_shop.control_sandbox(f"charges/{(await paid_shop.charges())[0].id}/pay-late")
    await wait_for_attention(paid_shop, order, "paid_twice")
    await paid_shop.post_ok(paid_shop.buyer, order_path(order, "/cancel"), {"reason": "x"})
    await paid_shop.wait_for_order(order, state="cancelled", captured=TOTAL, refunded=TOTAL)
    await wait_for_attention(paid_shop, order, "late_capture")


async def test_bank_transfer_has_longer_deadline_and_is_settled_by_staff(paid_shop: PaidShop) -> None:
    order, payment = await start_payment(paid_shop, "bank_transfer")
    assert payment["instructions"] == "IBAN DE00 1234"
    assert (await paid_shop.get(order_path(order)))["expires_at"][:10] > order["expires_at"][:10]
    await problem(await paid_shop.post(paid_shop.staff, order_path(order, "/shipments"), PARCEL), 409, "order_state")
    mark_paid = order_path(order, "/payments/1/mark-paid")
    transfer = {"amount": TOTAL, "reference": "statement 7"}
    await problem(await paid_shop.post(paid_shop.buyer, mark_paid, transfer), 403, "forbidden")
    for amount, advice in ((TOTAL - 1, "wait for the missing 0.01 EUR"), (TOTAL + 50, "send 0.50 EUR back")):
        error = await problem(
            await paid_shop.post(paid_shop.staff, mark_paid, {**transfer, "amount": amount}), 409, "amount_not_due"
        )
        assert advice in error["detail"]
    assert (await paid_shop.post_ok(paid_shop.staff, mark_paid, transfer))["reference"] == "statement 7"
    payment = mark_paid.rpartition("/")[0]
    for url in (payment, payment.rpartition("/")[0], payment.partition("/payments")[0] + "/overview"):
        assert [
            "statement 7" in str(await paid_shop.get(url, user)) for user in (paid_shop.staff, paid_shop.buyer)
        ] == [True, False]
    await problem(await paid_shop.post(paid_shop.staff, mark_paid, transfer), 409, "order_state")
    await paid_shop.wait_for_order(order, state="confirmed", payment_status="paid")

    await paid_shop.post_ok(paid_shop.buyer, order_path(order, "/cancel"), {"reason": "too slow"})
    await wait_for_attention(paid_shop, order, "refund_by_hand")
    await problem(
        await paid_shop.post(paid_shop.staff, order_path(order, "/attended/refund_by_hand"), None), 409, "order_state"
    )
    await paid_shop.post_ok(paid_shop.staff, order_path(order, "/attended"), None)
    await wait_for_attention(paid_shop, order, "refund_by_hand")
    await paid_shop.wait_for_order(order, state="cancelling", refunded=0)
    await paid_shop.post_ok(
        paid_shop.staff, order_path(order, "/grants/1/pay"), {"via": "outside", "note": "sent on Monday"}
    )
    await paid_shop.wait_for_order(order, state="cancelled", refunded=TOTAL)
    await wait_for_attention(paid_shop, order)

    for number in (1, 2):  # the second transfer can bounce too
        mark_failed = order_path(order, f"/refunds/{number}/mark-failed")
        note = {"note": "the account is closed"}
        await problem(await paid_shop.post(paid_shop.buyer, mark_failed, note), 403, "forbidden")
        await paid_shop.post_ok(paid_shop.staff, mark_failed, note)
        await problem(await paid_shop.post(paid_shop.staff, mark_failed, note), 409, "order_state")
        overview = await paid_shop.get(order_path(order, "/overview"))
        assert (overview["order"]["refunded"], overview["balance"]["owed"]) == (0, TOTAL)
        await wait_for_attention(paid_shop, order, "refund_failed")
        await paid_shop.post_ok(
            paid_shop.staff, order_path(order, "/grants/1/pay"), {"via": "outside", "note": "to the new account"}
        )
        await paid_shop.wait_for_order(order, refunded=TOTAL)
    assert not (await audit(paid_shop.shop.store)).violations


async def test_transfer_for_cancelled_order_needs_a_manual_refund(paid_shop: PaidShop) -> None:
    order, _ = await start_payment(paid_shop, "bank_transfer")
    await paid_shop.post_ok(paid_shop.buyer, order_path(order, "/cancel"), {"reason": "too slow"})
    await paid_shop.wait_for_order(order, state="cancelled")
    await paid_shop.post_ok(
        paid_shop.staff, order_path(order, "/payments/1/mark-paid"), {"amount": TOTAL, "reference": "statement 8"}
    )
    await wait_for_attention(paid_shop, order, "late_capture", "refund_by_hand")
    assert (await paid_shop.get(order_path(order, "/overview")))["balance"]["owed"] == TOTAL


async def test_cash_on_delivery_ships_unpaid_and_completes_on_payment(
    paid_shop: PaidShop, store: kvstore.Client
) -> None:
    order, _ = await start_payment(paid_shop, "cash_on_delivery", "authorised")
    await problem(
        await paid_shop.post(paid_shop.staff, order_path(order, "/payments/1/capture"), {}), 409, "order_state"
    )
    await paid_shop.post_ok(
        paid_shop.staff, order_path(order, "/cancel-lines"), {"lines": [{"sku": "cup", "quantity": 1}], "reason": "x"}
    )
    assert [
        match["id"] for match in (await paid_shop.get("/v1/orders?waits_for=shipment", paid_shop.staff))["data"]
    ] == [order["id"]]
    await paid_shop.post_ok(
        paid_shop.staff, order_path(order, "/shipments"), {**PARCEL, "lines": [{"sku": "cup", "quantity": 1}]}
    )
    await paid_shop.post_ok(paid_shop.staff, order_path(order, "/shipments/1/deliver"))
    await paid_shop.wait_for_order(order, state="confirmed", payment_status="due_on_delivery")
    assert not (await audit(store)).violations
    await paid_shop.post_ok(
        paid_shop.staff, order_path(order, "/payments/1/mark-paid"), {"amount": TOTAL // 2, "reference": "receipt 3"}
    )
    await paid_shop.wait_for_order(order, state="completed", payment_status="paid")


async def test_unpaid_cash_on_delivery_can_be_cancelled_after_full_return(
    paid_shop: PaidShop, store: kvstore.Client
) -> None:
    order, _ = await start_payment(paid_shop, "cash_on_delivery", "authorised")
    cup = {"lines": [{"sku": "cup", "quantity": 1}]}
    await paid_shop.post_ok(paid_shop.staff, order_path(order, "/cancel-lines"), {**cup, "reason": "x"})
    await paid_shop.post_ok(paid_shop.staff, order_path(order, "/shipments"), {**PARCEL, **cup})
    await paid_shop.post_ok(paid_shop.staff, order_path(order, "/shipments/1/deliver"))
    await paid_shop.post_ok(paid_shop.buyer, order_path(order, "/returns"), {**cup, "reason": "x"})
    await paid_shop.post_ok(paid_shop.staff, order_path(order, "/returns/1/approve"), {"note": "x"})
    await problem(
        await paid_shop.post(paid_shop.buyer, order_path(order, "/cancel"), {"reason": "x"}), 409, "order_state"
    )
    await paid_shop.post_ok(
        paid_shop.staff, order_path(order, "/returns/1/receive"), {"note": "x", "restocked": cup["lines"]}
    )
    await paid_shop.post_ok(paid_shop.staff, order_path(order, "/cancel"), {"reason": "never paid"})
    await paid_shop.wait_for_order(order, state="cancelled", captured=0)
    count = await store.get(product_count_key("cup"))
    assert count is not None
    assert int(count.value) == 0
    assert not (await audit(store)).violations
    # It turns out that the carrier did collect the cash.
    await paid_shop.post_ok(
        paid_shop.staff, order_path(order, "/payments/1/mark-paid"), {"amount": TOTAL // 2, "reference": "receipt 4"}
    )
    await wait_for_attention(paid_shop, order, "late_capture", "refund_by_hand")
    await paid_shop.post_ok(
        paid_shop.staff, order_path(order, "/grants/1/pay"), {"via": "outside", "note": "by transfer"}
    )
    await paid_shop.wait_for_order(order, state="cancelled", refunded=TOTAL // 2)


async def test_auto_delivered_cash_parcel_stays_unpaid_and_returnable(
    paid_shop: PaidShop, store: kvstore.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    order, _ = await start_payment(paid_shop, "cash_on_delivery", "authorised")
    await paid_shop.post_ok(paid_shop.staff, order_path(order, "/shipments"), PARCEL)
    monkeypatch.setattr(old_parcels, "TRANSIT_TIME_MAX_MS", 0)
    await OrderStore(store).apply(order["id"], partial(old_parcels.deliver_if_old, number=1))
    unpaid = {"state": "confirmed", "payment_status": "due_on_delivery", "captured": 0}
    await paid_shop.wait_for_order(order, fulfilment_status="delivered", **unpaid)
    await paid_shop.post_ok(
        paid_shop.staff, order_path(order, "/returns"), {"lines": PARCEL["lines"], "reason": "nobody took it"}
    )
    await paid_shop.post_ok(paid_shop.staff, order_path(order, "/returns/1/approve"), {"note": "x"})
    await paid_shop.post_ok(
        paid_shop.staff, order_path(order, "/returns/1/receive"), {"note": "x", "restocked": PARCEL["lines"]}
    )
    await paid_shop.post_ok(paid_shop.staff, order_path(order, "/cancel"), {"reason": "never paid"})
    await paid_shop.wait_for_order(order, state="cancelled", captured=0, refunded=0)
    assert await paid_shop.stock_levels("cup") == (100, 0, 0)


async def order_with_refund_due(paid_shop: PaidShop, *, is_completed: bool) -> Body:
    """Return an order paid by bank transfer, whose first grant staff have yet to pay out."""
    order, _ = await start_payment(paid_shop, "bank_transfer")
    await paid_shop.post_ok(
        paid_shop.staff, order_path(order, "/payments/1/mark-paid"), {"amount": TOTAL, "reference": "1"}
    )
    if is_completed:
        await paid_shop.post_ok(paid_shop.staff, order_path(order, "/shipments"), PARCEL)
        await paid_shop.post_ok(paid_shop.staff, order_path(order, "/shipments/1/deliver"))
    await paid_shop.post_ok(
        paid_shop.staff, order_path(order, "/refunds" if is_completed else "/cancel"), {"reason": "x"}
    )
    await wait_for_attention(paid_shop, order, "refund_by_hand")
    return order


async def test_erased_customer_address_is_kept_while_a_refund_is_owed(
    paid_shop: PaidShop, store: kvstore.Client
) -> None:
    pending, failed, forgotten = [await order_with_refund_due(paid_shop, is_completed=True) for _ in range(3)]
    cancelled = await order_with_refund_due(paid_shop, is_completed=False)
    note = {"note": "x"}
    for order in (failed, cancelled):
        await paid_shop.post_ok(paid_shop.staff, order_path(order, "/grants/1/pay"), {"via": "outside"})
        await paid_shop.post_ok(paid_shop.staff, order_path(order, "/refunds/1/mark-failed"), note)
    await paid_shop.post_ok(paid_shop.staff, order_path(cancelled, "/attended"))
    deadline_ms = await run_erasure(paid_shop)
    assert len(await erasure_jobs(paid_shop)) == 1
    assert not (await audit(store)).violations
    for order in (pending, failed, cancelled):
        assert await has_address(paid_shop, order)
        await paid_shop.post_ok(paid_shop.staff, order_path(order, "/grants/1/pay"), {"via": "outside"})
        await paid_shop.post_ok(paid_shop.staff, order_path(order, "/attended"))
        assert not await has_address(paid_shop, order)
    await OrderStore(store).apply(forgotten["id"], partial(erasure.forget, by_ms=deadline_ms, deadline_passed=True))
    assert not await has_address(paid_shop, forgotten)
    await wait_for_attention(paid_shop, forgotten, "refund_by_hand", "address_erased")


async def test_staff_can_write_off_cash_on_delivery(paid_shop: PaidShop) -> None:
    order, _ = await start_payment(paid_shop, "cash_on_delivery", "authorised")
    body = {"reason": "never paid"}
    await paid_shop.post_ok(
        paid_shop.staff, order_path(order, "/shipments"), {**PARCEL, "lines": [{"sku": "cup", "quantity": 1}]}
    )
    await problem(await paid_shop.post(paid_shop.staff, order_path(order, "/write-off"), body), 409, "order_state")
    await paid_shop.post_ok(paid_shop.staff, order_path(order, "/shipments/1/deliver"))
    await problem(await paid_shop.post(paid_shop.buyer, order_path(order, "/write-off"), body), 403, "forbidden")
    await paid_shop.post_ok(paid_shop.staff, order_path(order, "/write-off"), body)
    await paid_shop.wait_for_order(order, state="cancelled")
    assert await paid_shop.stock_levels("cup") == (99, 0, 0)
    response = await paid_shop.post(
        paid_shop.staff, order_path(order, "/payments/1/mark-paid"), {"amount": TOTAL, "reference": "1"}
    )
    await problem(response, 409, "order_state")


async def test_transfers_reserve_at_most_half_of_coupon_uses(paid_shop: PaidShop) -> None:
    coupon = "/v1/coupons/TWO"
    await paid_shop.put_ok(paid_shop.staff, coupon, {"percent": 10, "limit": 2})
    cups = {"lines": [{"sku": "cup", "quantity": 2}], "coupon": "TWO"}
    transfer = {**cups, "payment": {"provider": "bank_transfer"}}
    unpaid = await paid_shop.post_ok(paid_shop.buyer, "/v1/orders", transfer)
    await problem(await paid_shop.post(paid_shop.buyer, "/v1/orders", transfer), 409, "coupon_needs_online_payment")
    by_card = await paid_shop.post_ok(paid_shop.buyer, "/v1/orders", {**cups, "payment": {"token": "tok_ok"}})
    await paid_shop.wait_for_order(by_card, payment_status="paid")
    for order in (unpaid, by_card):
        await paid_shop.post_ok(paid_shop.buyer, order_path(order, "/cancel"), {"reason": "x"})
        await paid_shop.wait_for_order(order, state="cancelled")
    assert (await paid_shop.get(coupon, paid_shop.staff))["used"] == 1
    await paid_shop.wait_for_payment(
        await paid_shop.post_ok(paid_shop.buyer, "/v1/orders", transfer), "requires_action"
    )


async def test_order_cancelled_before_payment_is_sent_is_never_charged(paid_shop: PaidShop) -> None:
    await paid_shop.stop_workers()
    order = await paid_shop.place_order()
    await paid_shop.pay(order)
    await paid_shop.post_ok(paid_shop.buyer, order_path(order, "/cancel"), {"reason": "a mistake"})
    paid_shop.start_patient_worker()
    await paid_shop.wait_for_order(order, state="cancelled", captured=0)
    late_request = Authorise(
        key=f"{order['id']}:1:authorise", amount=TOTAL, currency="EUR", token="tok_ok", reference="late"
    )
    with pytest.raises(ProviderRefused):  # a late request from a stalled worker
        await paid_shop.books.authorise(late_request)
    assert not await paid_shop.charges()


@pytest.mark.parametrize("operation", ["authorise", "capture", "void", "refund"])
async def test_request_sent_by_crashed_worker_is_not_resent_after_key_expiry(
    paid_shop: PaidShop, store: kvstore.Client, monkeypatch: pytest.MonkeyPatch, operation: str
) -> None:
    """The store has no record of sending the request, and its idempotency key has expired at the provider."""
    order = await paid_shop.place_order()
    provider = paid_shop.books
    if operation != "authorise":
        await paid_shop.pay(order, capture="automatic" if operation == "refund" else "manual")
        await paid_shop.wait_for_order(order, state="confirmed")
    await paid_shop.stop_workers()
    suffix, body = {
        "authorise": ("/payments", {"token": "tok_ok"}),
        "capture": ("/payments/1/capture", {}),
        "void": ("/cancel", {"reason": "x"}),
        "refund": ("/refunds", {"amount": 300, "reason": "x"}),
    }[operation]
    await paid_shop.post_ok(paid_shop.staff, order_path(order, suffix), body)
    full_order = await OrderStore(store).read(order["id"])
    assert full_order is not None
    key = f"{order['id']}:1:{operation}"
    charge = full_order.payments[1].charge
    request = {
        "authorise": Authorise(key=key, amount=TOTAL, currency="EUR", token="tok_ok", reference="x", capture=True),
        "capture": Capture(key=key, amount=TOTAL, currency="EUR", charge=charge),
        "void": Void(key=key, charge=charge),
        "refund": Refund(key=key, amount=300, currency="EUR", charge=charge),
    }[operation]
    await getattr(provider, operation)(request)
    before = await paid_shop.charges()
    await paid_shop.control_sandbox("forget-keys")
    monkeypatch.setattr(payment_jobs, "now_ms", lambda: now_ms() + CARD.keys_kept_ms)
    monkeypatch.setattr(provider, operation, None)  # resending would dead-letter the job
    paid_shop.start_patient_worker()
    await paid_shop.wait_for_order(
        order,
        captured=before[0].captured,
        refunded=before[0].refunded,
        state="cancelled" if operation == "void" else "confirmed",
    )
    assert await paid_shop.charges() == before


async def test_auditor_detects_refund_resent_with_an_expired_key(store: kvstore.Client, tmp_path: Path) -> None:
    async with PaidShop(store, tmp_path, webhooks=False) as paid_shop:
        await paid_shop.shop.stock(paid_shop.staff, "cup", 10, price=TOTAL // 2)
        order = await paid_shop.place_order()
        await paid_shop.pay(order)
        await paid_shop.wait_for_order(order, state="confirmed")
        await paid_shop.post_ok(paid_shop.staff, order_path(order, "/refunds"), {"amount": 300, "reason": "x"})
        await paid_shop.wait_for_order(order, refunded=300)
        await paid_shop.stop_workers()
        await paid_shop.control_sandbox("forget-keys")
        charge = (await paid_shop.charges())[0].id
        await paid_shop.books.refund(Refund(key=f"{order['id']}:1:refund", amount=300, currency="EUR", charge=charge))
        assert "charge_twice" in {violation.code for violation in (await audit(store, paid_shop.books)).violations}


async def test_transfer_counts_towards_unpaid_limit_while_it_reserves_stock(
    paid_shop: PaidShop, monkeypatch: pytest.MonkeyPatch
) -> None:
    units = 10
    await paid_shop.shop.stock(paid_shop.staff, "vase", 20 * units, price=1000)
    limited_product = {"name": "A vase", "price": 1000, "currency": "EUR", "customer_limit": units}
    await paid_shop.put_ok(paid_shop.staff, "/v1/products/vase", limited_product)
    order = await paid_shop.place_order({"vase": units})
    await paid_shop.post_ok(paid_shop.buyer, order_path(order, "/payments"), {"provider": "bank_transfer"})
    await paid_shop.wait_for_payment(order, "requires_action")
    monkeypatch.setattr(placement, "now_ms", lambda: now_ms() + 3 * 24 * 3_600_000)
    await problem(await paid_shop.shop.order(paid_shop.buyer, {"vase": units}), 409, "unpaid_limit")
