"""Paying for, cancelling, shipping and returning orders over HTTP, using the sandbox provider."""

from __future__ import annotations

from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

import kvstore
from demo.sandbox import rules as sandbox_rules
from demo.sandbox.adapter import SandboxProvider
from demo.sandbox.records import ChargeStatus
from kvstore import unstable
from services.admin.audit.run import audit
from services.orders.order.order_store import OrderStore
from services.orders.providers.provider import Capture, Operation, ProviderRefused, request_key
from services.orders.records.orders import attention_key
from services.orders.rules import payment_rules
from services.shared.store.ids import timestamp
from services.shared.store.owners import Service
from services.shared.work import jobs
from tests.support.patience import PATIENCE_S
from tests.support.rig.cluster import until
from tests.support.shop.job_runs import decode_job
from tests.support.shop.paid_shop import PaidShop
from tests.support.shop.psp import API_KEY, WEBHOOK_SECRET
from tests.support.shop.shop import problem


async def test_an_order_is_paid_shipped_delivered_and_completed(paid: PaidShop) -> None:
    order = await paid.placed({"cup": 2, "pot": 1})
    assert await paid.stock_of("cup") == (8, 2, 0)
    payment = await paid.paid(order)
    assert (payment["state"], payment["amount"], payment["attempt"]) == ("authorising", 6500, 1)
    order = await paid.becomes(order, state="confirmed", payment_status="paid")
    assert (order["authorised"], order["captured"], order["expires_at"]) == (6500, 6500, None)
    assert await paid.stock_of("cup") == (8, 0, 2)

    path = f"/v1/orders/{order['id']}"
    first = {"lines": [{"sku": "cup", "quantity": 1}], "carrier": "Post", "tracking": "P 1"}
    shipment = await paid.did(paid.staff, f"{path}/shipments", first)
    assert shipment["state"] == "shipped"
    assert (await paid.get(path))["fulfilment_status"] == "partial"
    assert await paid.stock_of("cup") == (8, 0, 1)
    rest = {
        "lines": [{"sku": "cup", "quantity": 1}, {"sku": "pot", "quantity": 1}],
        "carrier": "Post",
        "tracking": "P 2",
    }
    await paid.did(paid.staff, f"{path}/shipments", rest)
    assert (await paid.get(path))["fulfilment_status"] == "shipped"
    await paid.did(paid.staff, f"{path}/shipments/1/deliver")
    assert (await paid.get(path))["state"] == "confirmed"
    await paid.did(paid.staff, f"{path}/shipments/2/deliver")
    order = await paid.get(path)
    assert (order["state"], order["fulfilment_status"]) == ("completed", "delivered")
    assert await paid.stock_of("cup") == (8, 0, 0)
    assert await paid.types_of(order) == [
        "order.pending_payment", "payment.authorising", "payment.captured", "order.confirmed", "shipment.shipped",
        "shipment.shipped", "shipment.delivered", "shipment.delivered", "order.completed",
    ]  # fmt: skip


async def test_a_partial_refund_and_a_return(paid: PaidShop) -> None:
    order = await paid.placed({"cup": 2})
    await paid.paid(order)
    await paid.becomes(order, payment_status="paid")
    path = f"/v1/orders/{order['id']}"
    lines = [{"sku": "cup", "quantity": 2}]
    await problem(
        await paid.say(paid.buyer, f"{path}/returns", {"lines": lines, "reason": "broken"}), 422, "not_in_order"
    )
    await paid.did(paid.staff, f"{path}/shipments", {"lines": lines, "carrier": "Post", "tracking": "P"})
    await paid.did(paid.staff, f"{path}/shipments/1/deliver")

    late = {"amount": 500, "reason": "late"}
    refund = await paid.did(paid.staff, f"{path}/refunds", late)
    assert (refund["state"], refund["amount"], refund["goodwill"]) == ("approved", 500, True)
    await paid.becomes(order, payment_status="partially_refunded", refunded=500)
    assert (await paid.get(f"{path}/refunds/1"))["state"] == "succeeded"

    asked = await paid.did(
        paid.buyer, f"{path}/returns", {"lines": [{"sku": "cup", "quantity": 1}], "reason": "broken"}
    )
    assert asked["state"] == "requested"
    early = await paid.say(paid.staff, f"{path}/returns/1/receive", {"note": "came back"})
    await problem(early, 409, "order_state")
    await paid.did(paid.staff, f"{path}/returns/1/approve", {"note": "send it"})
    receipt = {"note": "as new", "restocked": [{"sku": "cup", "quantity": 1}]}
    received = await paid.did(paid.staff, f"{path}/returns/1/receive", receipt)
    assert (received["state"], received["grant"]) == ("received", 2)
    found = await paid.becomes(order, refunded=500 + 1250)
    assert found["return_status"] == "received"
    assert found["lines"][0]["returned"] == 1
    assert await paid.stock_of("cup") == (9, 0, 0)
    (charge,) = await paid.charges()
    assert (charge.captured, charge.refunded) == (2500, 1750)


async def test_a_refunded_unit_is_not_refunded_again_when_it_comes_back(paid: PaidShop) -> None:
    order = await paid.placed({"cup": 2})
    await paid.paid(order)
    await paid.becomes(order, payment_status="paid")
    path = f"/v1/orders/{order['id']}"
    lines = [{"sku": "cup", "quantity": 2}]
    await paid.did(paid.staff, f"{path}/shipments", {"lines": lines, "carrier": "Post", "tracking": "P"})
    await paid.did(paid.staff, f"{path}/shipments/1/deliver")
    one = [{"sku": "cup", "quantity": 1}]
    await paid.did(paid.staff, f"{path}/refunds", {"lines": one, "reason": "one is broken"})
    for number, amount, refund in ((1, 0, None), (2, 1250, 2)):
        await paid.did(paid.buyer, f"{path}/returns", {"lines": one, "reason": "broken"})
        await paid.did(paid.staff, f"{path}/returns/{number}/approve", {"note": "send it"})
        received = await paid.did(paid.staff, f"{path}/returns/{number}/receive", {"refund_amount": amount})
        assert received["grant"] == refund
    await paid.becomes(order, refunded=2500)


async def test_a_refund_cannot_exceed_the_captured_amount(paid: PaidShop) -> None:
    order = await paid.placed({"cup": 2})
    path = f"/v1/orders/{order['id']}/refunds"
    await problem(await paid.say(paid.staff, path, {"reason": "early"}), 409, "order_state")
    await paid.paid(order)
    await paid.becomes(order, payment_status="paid")
    await problem(await paid.say(paid.staff, path, {"amount": 2501, "reason": "r"}), 422, "amount_too_large")
    await paid.did(paid.staff, path, {"amount": 2000, "reason": "r"})
    await problem(await paid.say(paid.staff, path, {"amount": 501, "reason": "r"}), 422, "amount_too_large")
    await paid.did(paid.staff, path, {"reason": "the rest"})
    await paid.becomes(order, payment_status="refunded", refunded=2500)
    shipping = {"lines": [{"sku": "cup", "quantity": 1}], "carrier": "Post", "tracking": "P"}
    late = await paid.say(paid.staff, f"/v1/orders/{order['id']}/shipments", shipping)
    await problem(late, 409, "not_paid")
    await problem(await paid.say(paid.staff, path, {"amount": 1, "reason": "r"}), 422, "amount_too_large")
    await problem(await paid.say(paid.buyer, path, {"amount": 1, "reason": "r"}), 403, "forbidden")


async def test_after_a_declined_payment_the_customer_can_try_again(paid: PaidShop) -> None:
    order = await paid.placed()
    await paid.paid(order, "tok_insufficient_funds")
    failed = await paid.payment_becomes(order, "failed")
    assert failed["failure"] == "insufficient_funds"
    assert (await paid.get(f"/v1/orders/{order['id']}"))["state"] == "pending_payment"
    second = await paid.paid(order)
    assert second["attempt"] == 2
    await paid.becomes(order, state="confirmed")


@pytest.mark.parametrize("decision", ["approve", "refuse"])
async def test_a_payment_with_a_job_at_the_customer_s_bank(paid: PaidShop, decision: str) -> None:
    order = await paid.placed()
    await paid.paid(order, "tok_requires_action", return_url="https://shop.example/back")
    payment = await paid.payment_becomes(order, "requires_action")
    async with paid.session.post(payment["action_url"], data={"decision": decision}, allow_redirects=False) as response:
        assert response.status < 400, await response.text()
    if decision == "approve":
        await paid.becomes(order, state="confirmed", payment_status="paid")
    else:
        assert (await paid.payment_becomes(order, "failed"))["failure"] == "action_refused"


async def test_a_customer_back_from_the_bank_has_paid_even_without_a_webhook(
    store: kvstore.Client, tmp_path: Path
) -> None:
    async with PaidShop(store, tmp_path, webhooks=False) as paid:
        await paid.shop.stock(paid.staff, "cup", 10)
        order = await paid.placed()
        await paid.paid(order, "tok_requires_action")
        payment = await paid.payment_becomes(order, "requires_action")
        async with paid.session.post(
            payment["action_url"], data={"decision": "approve"}, allow_redirects=False
        ) as done:
            assert done.status < 400
        await paid.did(paid.buyer, f"/v1/orders/{order['id']}/payments/1/complete")
        await paid.becomes(order, state="confirmed")


async def test_a_capture_takes_all_that_is_owed(paid: PaidShop) -> None:
    order = await paid.placed({"cup": 2})
    await paid.paid(order, capture="manual")
    await paid.becomes(order, state="confirmed", payment_status="authorised")
    path = f"/v1/orders/{order['id']}"
    shipping = {"lines": [{"sku": "cup", "quantity": 1}], "carrier": "Post", "tracking": "P"}
    await problem(await paid.say(paid.staff, f"{path}/shipments", shipping), 409, "not_paid")
    await problem(await paid.say(paid.staff, f"{path}/payments/1/capture", {"amount": 1000}), 422, "invalid_body")
    await paid.did(paid.staff, f"{path}/payments/1/capture", {})
    await paid.becomes(order, payment_status="paid", captured=2500)
    (charge,) = await paid.charges()
    assert charge.captured == 2500


async def test_only_staff_can_choose_a_later_capture(paid: PaidShop) -> None:
    order = await paid.placed()
    body = {"token": "tok_ok", "capture": "manual"}
    refused = await paid.say(paid.buyer, f"/v1/orders/{order['id']}/payments", body)
    await problem(refused, 403, "forbidden")
    assert await paid.get(f"/v1/orders/{order['id']}/payments") == []
    await paid.paid(order)
    await paid.becomes(order, payment_status="paid")


@pytest.mark.parametrize("status", [401, 403])
async def test_a_wrong_api_key_does_not_end_a_payment_or_refund(paid: PaidShop, status: int) -> None:
    order = await paid.placed()
    await paid.paid(order)
    await paid.becomes(order, payment_status="paid")
    await paid.stop_workers()
    good, asked = paid.provider, 0

    async def refuse(request: web.Request) -> web.Response:
        nonlocal asked
        asked += 1
        missing = request.method == "GET"
        error = {"error": {"code": "unauthorised", "message": "no such key"}}
        return web.json_response(error, status=404 if missing else status)

    app = web.Application()
    app.router.add_route("*", "/{path:.*}", refuse)
    async with TestServer(app) as server:
        paid.provider = SandboxProvider(
            paid.session, str(server.make_url("")), "sk_wrong", [WEBHOOK_SECRET], timeout_s=0.5
        )
        paid._working = [paid.start_worker()]
        await paid.did(paid.staff, f"/v1/orders/{order['id']}/refunds", {"reason": "late", "amount": 10})
        other = await paid.placed({"cup": 1})
        await paid.paid(other)

        async def often_asked() -> bool:
            return asked >= 6

        await until(often_asked, PATIENCE_S, "several provider calls", poll_s=0.02)
        assert (await paid.get(f"/v1/orders/{order['id']}/refunds/1"))["state"] == "pending"
        assert (await paid.get(f"/v1/orders/{other['id']}/payments/1"))["failure"] is None
        await paid.stop_workers()
    paid.provider = good
    paid._working = [paid.start_worker()]
    await paid.becomes(order, refunded=10)
    await paid.becomes(other, payment_status="paid")


async def test_an_order_is_cancelled_before_it_is_paid(paid: PaidShop) -> None:
    order = await paid.placed()
    cancelled = await paid.did(paid.buyer, f"/v1/orders/{order['id']}/cancel", {"reason": "changed my mind"})
    assert cancelled["state"] == "cancelled"
    assert await paid.stock_of("cup") == (10, 0, 0)
    late = await paid.say(paid.buyer, f"/v1/orders/{order['id']}/payments", {"token": "tok_ok"})
    await problem(late, 409, "order_state")
    twice = await paid.say(paid.buyer, f"/v1/orders/{order['id']}/cancel", {"reason": "again"})
    await problem(twice, 409, "order_state")


@pytest.mark.parametrize(("capture", "status"), [("automatic", "paid"), ("manual", "authorised")])
async def test_a_paid_order_is_cancelled_and_refunded(paid: PaidShop, capture: str, status: str) -> None:
    order = await paid.placed()
    await paid.paid(order, capture=capture)
    await paid.becomes(order, payment_status=status)
    await paid.did(paid.buyer, f"/v1/orders/{order['id']}/cancel", {"reason": "changed my mind"})
    found = await paid.becomes(order, state="cancelled")
    assert await paid.stock_of("cup") == (10, 0, 0)
    (charge,) = await paid.charges()
    if capture == "automatic":
        assert (charge.captured, charge.refunded, found["payment_status"]) == (2500, 2500, "refunded")
    else:
        assert (charge.is_voided, found["payment_status"]) == (True, "none")


@pytest.mark.parametrize("token", ["tok_ok", "tok_timeout_after", "tok_timeout_before", "tok_pending", "tok_acts_late"])
async def test_an_order_is_cancelled_during_a_payment(paid: PaidShop, token: str) -> None:
    order = await paid.placed()
    await paid.paid(order, token)
    await paid.did(paid.buyer, f"/v1/orders/{order['id']}/cancel", {"reason": "changed my mind"})
    await paid.becomes(order, state="cancelled")
    assert await paid.stock_of("cup") == (10, 0, 0)
    for charge in await paid.charges():
        assert charge.captured == charge.refunded
        assert charge.is_voided or charge.captured or not charge.authorised


async def test_only_unshipped_lines_can_be_cancelled(paid: PaidShop) -> None:
    order = await paid.placed({"cup": 2, "pot": 2})
    await paid.paid(order)
    await paid.becomes(order, payment_status="paid")
    path = f"/v1/orders/{order['id']}"
    shipping = {"lines": [{"sku": "cup", "quantity": 2}], "carrier": "Post", "tracking": "P"}
    await paid.did(paid.staff, f"{path}/shipments", shipping)
    await problem(await paid.say(paid.buyer, f"{path}/cancel", {"reason": "late"}), 409, "order_state")
    body = {"lines": [{"sku": "pot", "quantity": 2}], "reason": "broken in the warehouse"}
    await paid.did(paid.staff, f"{path}/cancel-lines", body)
    await paid.becomes(order, refunded=8000)
    await paid.did(paid.staff, f"{path}/shipments/1/deliver")
    await paid.becomes(order, state="completed", payment_status="partially_refunded")
    assert await paid.stock_of("pot") == (3, 0, 0)  # the broken units are not restocked


async def test_a_refund_that_fails_needs_attention(paid: PaidShop) -> None:
    order = await paid.placed()
    await paid.paid(order, "tok_refund_fails")
    await paid.becomes(order, payment_status="paid")
    await paid.did(paid.staff, f"/v1/orders/{order['id']}/refunds", {"amount": 100, "reason": "late"})

    async def needing() -> list[int]:
        page = await paid.get("/v1/orders?needs_attention=true", paid.staff)
        return [one["id"] for one in page["data"]]

    await paid.becomes(order, refunded=0, payment_status="paid")
    details: dict[str, Any] = {}
    while not details.get("needs_attention"):
        details = await paid.get(f"/v1/orders/{order['id']}/details", paid.staff)
    assert details["needs_attention"] == "refund_failed"
    assert await needing() == [order["id"]]
    await paid.did(paid.staff, f"/v1/orders/{order['id']}/attended")
    assert await needing() == [order["id"]]  # cannot be dismissed while money is owed
    await paid.did(paid.staff, f"/v1/orders/{order['id']}/grants/1/withdraw", {"note": "the customer has waived it"})
    assert await needing() == []


async def test_after_a_failed_refund_is_settled_by_staff_the_order_is_cancelled(paid: PaidShop) -> None:
    order = await paid.placed()
    path = f"/v1/orders/{order['id']}"
    await paid.paid(order, "tok_refund_fails")
    await paid.becomes(order, payment_status="paid")
    settled = {"via": "outside", "note": "by transfer"}
    await problem(await paid.say(paid.staff, f"{path}/grants/1/pay", settled), 404, "not_found")
    await paid.did(paid.buyer, f"{path}/cancel", {"reason": "no"})
    early = await paid.say(paid.staff, f"{path}/grants/1/pay", settled)
    await problem(early, 409, "order_state")

    async def has_failed() -> bool:
        return bool((await paid.get(f"{path}/refunds/1"))["state"] == "failed")

    await until(has_failed, PATIENCE_S, "the refund has failed", poll_s=0.02)
    assert (await paid.get(path))["state"] == "cancelling"
    await problem(await paid.say(paid.buyer, f"{path}/grants/1/pay", settled), 403, "forbidden")
    refund = await paid.did(paid.staff, f"{path}/grants/1/pay", settled)
    assert (refund["state"], refund["note"], refund["grant"]) == ("settled_outside", "by transfer", 1)
    found = await paid.get(path)
    assert (found["state"], found["payment_status"], found["refunded"]) == ("cancelled", "refunded", 2500)
    assert await paid.stock_of("cup") == (10, 0, 0)
    await problem(await paid.say(paid.staff, f"{path}/grants/1/pay", settled), 409, "order_state")
    report = await audit(paid.shop.store, paid.books)
    assert report.is_clean, report.violations


async def test_a_failed_refund_is_retried_and_not_granted_again(paid: PaidShop) -> None:
    order = await paid.placed()
    path, goodwill = f"/v1/orders/{order['id']}", {"reason": "goodwill", "amount": 1000}
    await paid.paid(order, "tok_refund_fails")
    await paid.becomes(order, payment_status="paid")

    async def is_open() -> bool:
        return bool((await paid.get(f"{path}/grants/1"))["state"] == "open")

    await paid.did(paid.staff, f"{path}/refunds", goodwill)
    await until(is_open, PATIENCE_S, "the refund has failed", poll_s=0.02)
    await problem(await paid.say(paid.staff, f"{path}/refunds", goodwill), 409, "refund_outstanding")
    assert (await paid.did(paid.staff, f"{path}/grants/1/pay", {"via": "provider"}))["number"] == 2
    await until(is_open, PATIENCE_S, "the retry has failed", poll_s=0.02)
    await paid.stop_workers()
    await paid.did(paid.staff, f"{path}/refunds", {**goodwill, "in_addition": True})
    balance = {"paid": 2500, "granted": 2000, "paid_out": 0, "pending": 1000, "owed": 1000, "unassigned": 0}
    assert (await paid.get(f"{path}/overview"))["balance"] == balance
    await problem(await paid.say(paid.buyer, f"{path}/grants/1/withdraw", {"note": "x"}), 403, "forbidden")
    await paid.did(paid.staff, f"{path}/grants/1/withdraw", {"note": "entered twice"})
    await problem(await paid.say(paid.staff, f"{path}/grants/1/pay", {"via": "outside"}), 409, "order_state")
    assert (await paid.get(f"{path}/overview"))["balance"] == balance | {"granted": 1000, "owed": 0}


async def test_an_unpaid_order_expires(store: kvstore.Client, tmp_path: Path) -> None:
    async with PaidShop(store, tmp_path, workers=0, pay_within_s=0.3) as paid:
        await paid.shop.stock(paid.staff, "cup", 10)
        order = await paid.placed()
        assert await paid.stock_of("cup") == (8, 2, 0)
        paid.start_workers(1)
        await paid.becomes(order, state="expired")
        assert await paid.stock_of("cup") == (10, 0, 0)
        late = await paid.say(paid.buyer, f"/v1/orders/{order['id']}/payments", {"token": "tok_ok"})
        await problem(late, 409, "order_state")


async def test_an_order_expires_though_its_customer_never_came_back_from_the_bank(
    store: kvstore.Client, tmp_path: Path
) -> None:
    async with PaidShop(store, tmp_path) as paid:
        await paid.shop.stock(paid.staff, "cup", 10)
        order = await paid.placed()
        await paid.paid(order, "tok_requires_action")
        await paid.payment_becomes(order, "requires_action")
        await paid.end_time_to_pay(order)
        await paid.becomes(order, state="expired")
        assert await paid.stock_of("cup") == (10, 0, 0)
        assert (await paid.payment_becomes(order, "voided"))["action_url"] is None


async def test_a_payment_approved_in_time_counts_even_if_noticed_late(store: kvstore.Client, tmp_path: Path) -> None:
    """No webhook arrives, the customer does not return, and the next poll is not due until after the deadline."""
    async with PaidShop(store, tmp_path, webhooks=False) as paid:
        await paid.shop.stock(paid.staff, "cup", 10)
        order = await paid.placed()
        await paid.paid(order, "tok_requires_action")
        payment = await paid.payment_becomes(order, "requires_action")
        await paid.stop_workers()
        async with paid.session.post(payment["action_url"], data={"decision": "approve"}, allow_redirects=False) as yes:
            assert yes.status < 400
        assert (await paid.get(f"/v1/orders/{order['id']}"))["state"] == "pending_payment"
        await paid.end_time_to_pay(order)
        paid.start_workers(1)
        await paid.becomes(order, state="confirmed", payment_status="paid")


async def test_an_order_does_not_expire_before_its_time(paid: PaidShop) -> None:
    order = await paid.placed()
    early = jobs.put(Service.ORDERS, "expire", str(order["id"]))
    await paid.shop.store.txn(success=[early])

    async def done() -> bool:
        return await paid.shop.store.get(early.key) is None

    await until(done, PATIENCE_S, "the job is done", poll_s=0.02)
    assert (await paid.get(f"/v1/orders/{order['id']}"))["state"] == "pending_payment"
    (left,) = (await paid.shop.store.range(prefix=jobs.queue_of(Service.ORDERS).jobs_prefix)).records
    assert timestamp(decode_job(left.value).due_ms) == order["expires_at"]


async def test_a_customer_who_keeps_coming_back_causes_only_one_job(paid: PaidShop) -> None:
    order = await paid.placed()
    await paid.paid(order, "tok_requires_action")
    await paid.payment_becomes(order, "requires_action")

    async def due() -> list[unstable.Job]:
        found = (await paid.shop.store.range(prefix=jobs.queue_of(Service.ORDERS).jobs_prefix)).records
        return [job for job in (decode_job(one.value) for one in found) if job.kind == "payment"]

    async def nothing_at_once() -> bool:
        return all(job.due_ms for job in await due())

    for _ in range(3):
        await paid.did(paid.buyer, f"/v1/orders/{order['id']}/payments/1/complete")
        await until(nothing_at_once, PATIENCE_S, "the check is done", poll_s=0.02)
    assert len(await due()) == 1


async def test_a_payment_in_progress_at_the_deadline_still_counts(store: kvstore.Client, tmp_path: Path) -> None:
    async with PaidShop(store, tmp_path, settle_ms=1500) as paid:
        await paid.shop.stock(paid.staff, "cup", 10)
        order = await paid.placed()
        await paid.paid(order, "tok_pending")
        await paid.end_time_to_pay(order)
        other = await paid.placed()
        await paid.paid(other, "tok_pending_declined")
        await paid.end_time_to_pay(other)
        await paid.becomes(order, state="confirmed")
        await paid.becomes(other, state="expired")
        assert await paid.stock_of("cup") == (8, 0, 2)


@pytest.mark.parametrize(
    "token",
    [
        *("tok_timeout_before", "tok_timeout_after", "tok_acts_late", "tok_error_before", "tok_error_after"),
        *("tok_reset_before", "tok_reset_after", "tok_slow", "tok_pending"),
        *("tok_capture_timeout_after", "tok_capture_error_before", "tok_capture_reset_after"),
        *("tok_webhook_duplicate", "tok_webhook_lost", "tok_webhook_late", "tok_webhook_reordered"),
    ],
)
async def test_whatever_the_provider_does_the_customer_pays_once(paid: PaidShop, token: str) -> None:
    if token.startswith("tok_capture_"):
        paid.capture_separately()
    order = await paid.placed()
    await paid.paid(order, token)
    await paid.becomes(order, state="confirmed", payment_status="paid")
    (charge,) = await paid.charges()
    assert (charge.authorised, charge.captured, charge.refunded) == (2500, 2500, 0)


async def test_an_order_that_costs_nothing_is_confirmed_at_once(paid: PaidShop) -> None:
    await paid.shop.stock(paid.staff, "sample", 3, price=0)
    order = await paid.placed({"sample": 1})
    assert (order["state"], order["payment_status"]) == ("confirmed", "paid")
    assert await paid.stock_of("sample") == (2, 0, 1)
    shipping = {"lines": [{"sku": "sample", "quantity": 1}], "carrier": "Post", "tracking": "P"}
    await paid.did(paid.staff, f"/v1/orders/{order['id']}/shipments", shipping)
    await paid.did(paid.staff, f"/v1/orders/{order['id']}/shipments/1/deliver")
    await paid.becomes(order, state="completed")


async def test_staff_see_a_parked_job_and_can_return_it_to_the_workers(
    store: kvstore.Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(jobs.queue_of(Service.ORDERS), "attempts_max", 2)
    async with PaidShop(store, tmp_path, rates={"reset_before": 1.0}) as paid:
        await paid.shop.stock(paid.staff, "cup", 10)
        order = await paid.placed()
        await paid.paid(order)

        async def parked() -> list[dict[str, Any]]:
            found: list[dict[str, Any]] = (await paid.get("/v1/parked-jobs", paid.staff))["data"]
            return found

        async def is_parked() -> bool:
            return bool(await parked())

        await until(is_parked, PATIENCE_S, "a dead-lettered job", poll_s=0.05)
        (job,) = await parked()
        assert (job["kind"], job["subject"], job["code"]) == ("payment", f"{order['id']}-1", "provider_unknown")
        await problem(await paid.shop.orders.get("/v1/parked-jobs", headers=paid.buyer.headers), 403, "forbidden")
        async with paid.session.put(
            paid.psp.make_url("/control/failures"), json={"rates": {}}, headers={"Authorization": f"Bearer {API_KEY}"}
        ) as healed:
            assert healed.status == 200, await healed.text()
        await paid.did(paid.staff, f"/v1/parked-jobs/payment/{order['id']}-1/retry")
        await paid.becomes(order, state="confirmed", payment_status="paid")
        assert await parked() == []
        again = await paid.say(paid.staff, f"/v1/parked-jobs/payment/{order['id']}-1/retry")
        await problem(again, 404, "not_found")


async def test_an_order_with_a_parked_job_needs_attention_and_can_be_cancelled(
    store: kvstore.Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(jobs.queue_of(Service.ORDERS), "attempts_max", 2)
    async with PaidShop(store, tmp_path, rates={"reset_before": 1.0}) as paid:
        await paid.shop.stock(paid.staff, "cup", 10)
        order = await paid.placed()
        await paid.paid(order)
        name = f"payment/{order['id']}-1".encode()

        async def parked() -> bool:
            return await store.get(jobs.queue_of(Service.ORDERS).parked_prefix + name) is not None

        await until(parked, PATIENCE_S, "a dead-lettered job", poll_s=0.02)
        details = await paid.get(f"/v1/orders/{order['id']}/details", paid.staff)
        assert details["needs_attention"] == "provider_unknown"
        job, attention = (
            await store.get(jobs.queue_of(Service.ORDERS).parked_prefix + name),
            await store.get(attention_key(order["id"])),
        )
        assert job is not None
        assert attention is not None
        assert job.mod_revision == attention.mod_revision  # one transaction wrote both
        async with paid.session.put(
            paid.psp.make_url("/control/failures"), json={"rates": {}}, headers={"Authorization": f"Bearer {API_KEY}"}
        ) as healed:
            assert healed.status == 200, await healed.text()
        await paid.did(paid.buyer, f"/v1/orders/{order['id']}/cancel", {"reason": "it takes too long"})
        await paid.becomes(order, state="cancelled")
        assert await paid.stock_of("cup") == (10, 0, 0)
        assert not await parked()


async def _at_the_provider(paid: PaidShop, what: str, body: dict[str, Any] | None = None) -> None:
    """Perform `action` on the latest charge directly at the provider, bypassing the shop."""
    charge = (await paid.charges())[-1]
    headers = {"Authorization": f"Bearer {API_KEY}", "Idempotency-Key": f"by-hand-{what}-{charge.id}"}
    url = paid.psp.make_url(f"/v1/charges/{charge.id}/{what}")
    async with paid.session.post(url, json=body or {}, headers=headers) as response:
        assert response.status == 201, await response.text()


@pytest.mark.parametrize("what", ["void", "captures"])
async def test_changes_made_at_the_provider_before_our_request_count(
    store: kvstore.Client, tmp_path: Path, what: str
) -> None:
    async with PaidShop(store, tmp_path, webhooks=False) as paid:
        await paid.shop.stock(paid.staff, "cup", 10, price=1250)
        paid.capture_separately()
        order = await paid.placed()
        await paid.paid(order, "tok_requires_action")
        payment = await paid.payment_becomes(order, "requires_action")
        async with paid.session.post(payment["action_url"], data={"decision": "approve"}, allow_redirects=False) as yes:
            assert yes.status < 400
        await _at_the_provider(paid, what, {"amount": 2500, "currency": "EUR"} if what == "captures" else None)
        await paid.did(paid.buyer, f"/v1/orders/{order['id']}/payments/1/complete")
        if what == "captures":
            await paid.becomes(order, state="confirmed", payment_status="paid", captured=2500)
            await paid.did(paid.buyer, f"/v1/orders/{order['id']}/cancel", {"reason": "no"})
            await paid.becomes(order, state="cancelled", payment_status="refunded")
        else:
            assert (await paid.payment_becomes(order, "failed"))["failure"] == "voided"
            await paid.paid(order)
            await paid.becomes(order, state="confirmed", payment_status="paid")
        report = await audit(store, paid.books)
        assert report.is_clean, report.violations


async def test_a_capture_made_by_somebody_else_counts(paid: PaidShop) -> None:
    order = await paid.placed()
    await paid.paid(order, capture="manual")
    await paid.becomes(order, state="confirmed", payment_status="authorised")
    await paid.stop_workers()  # or a worker might detect it before staff request the capture
    await _at_the_provider(paid, "captures", {"amount": 2500, "currency": "EUR"})
    await paid.did(paid.staff, f"/v1/orders/{order['id']}/payments/1/capture", {})
    paid._working = [paid.start_worker()]
    await paid.becomes(order, payment_status="paid", captured=2500)
    assert (await paid.get(f"/v1/orders/{order['id']}/details", paid.staff))["needs_attention"] is None


@pytest.mark.parametrize("amount", [100, 2500])
async def test_money_captured_by_others_is_refunded_if_the_order_is_cancelled(paid: PaidShop, amount: int) -> None:
    order = await paid.placed()
    await paid.paid(order, capture="manual")
    await paid.becomes(order, state="confirmed", payment_status="authorised")
    await _at_the_provider(paid, "captures", {"amount": amount, "currency": "EUR"})
    await paid.did(paid.buyer, f"/v1/orders/{order['id']}/cancel", {"reason": "no"})
    await paid.becomes(order, state="cancelled", captured=amount, refunded=amount)
    (charge,) = await paid.charges()
    assert (charge.captured, charge.refunded) == (amount, amount)
    assert await paid.stock_of("cup") == (10, 0, 0)
    report = await audit(paid.shop.store, paid.books)
    assert report.is_clean, report.violations


async def test_an_order_with_a_refused_capture_needs_attention_and_can_be_cancelled(paid: PaidShop) -> None:
    order = await paid.placed()
    await paid.paid(order, capture="manual")
    await paid.becomes(order, state="confirmed", payment_status="authorised")
    path = f"/v1/orders/{order['id']}"
    (charge,) = await paid.charges()
    # Use up the shop's idempotency key, so that the provider rejects its capture but keeps the hold.
    key, amount = request_key(order["id"], 1, Operation.CAPTURE), 2501
    with pytest.raises(ProviderRefused):
        await paid.provider.capture(Capture(key=key, amount=amount, currency="EUR", charge=charge.id))
    await paid.did(paid.staff, f"{path}/payments/1/capture", {})

    async def is_refused() -> bool:
        details = await paid.get(f"{path}/details", paid.staff)
        return bool(details["needs_attention"] == "capture_refused")

    await until(is_refused, PATIENCE_S, "the capture is rejected", poll_s=0.02)
    assert (await paid.get(f"{path}/payments/1"))["state"] == "authorised"
    await paid.did(paid.buyer, f"{path}/cancel", {"reason": "no"})
    await paid.becomes(order, state="cancelled")
    assert await paid.stock_of("cup") == (10, 0, 0)


@pytest.mark.parametrize("is_waiting", [False, True])
async def test_a_payment_of_which_1_0_0_captured_a_part_goes_on(paid: PaidShop, is_waiting: bool) -> None:
    """With `has_queued_capture`, version 1.0.0 also left a job for a second partial capture."""
    order = await paid.placed({"cup": 2})
    await paid.paid(order, capture="manual")
    await paid.becomes(order, state="confirmed")
    orders, path = OrderStore(paid.shop.store), f"/v1/orders/{order['id']}"

    async def capture_a_part() -> None:
        await orders.apply(order["id"], lambda draft: draft.put(payment_rules.capture(draft, 1), capture_amount=1000))

    def hold_the_rest(charge: Any, amount: int, _: str) -> Any:
        return sandbox_rules._next_version(
            charge, status=ChargeStatus.PARTIALLY_CAPTURED, captured=charge.captured + amount
        )

    with patch.object(sandbox_rules, "capture", hold_the_rest):
        await capture_a_part()
        await paid.becomes(order, captured=1000)
    if is_waiting:
        await capture_a_part()
        await paid.becomes(order, captured=2000)
        await paid.did(paid.staff, f"{path}/cancel-lines", {"lines": [{"sku": "cup", "quantity": 1}], "reason": "x"})
        await paid.becomes(order, refunded=750)
    else:
        await paid.did(paid.staff, f"{path}/payments/1/capture", {})
        await paid.becomes(order, payment_status="paid")
    await paid.did(paid.staff, f"{path}/shipments", {"lines": [{"sku": "cup", "quantity": 1}], "carrier": "Post"})
    report = await audit(paid.shop.store, paid.books)
    assert report.is_clean, report.violations
