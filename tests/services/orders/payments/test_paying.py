"""Paying for, cancelling, shipping and returning orders over HTTP, using the sandbox provider."""

from __future__ import annotations

from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

import kvstore
from bench.rig.cluster import until
from bench.rig.patience import PATIENCE_S
from demo.sandbox import rules as sandbox_rules
from demo.sandbox.adapter import SandboxProvider
from demo.sandbox.records import ChargeStatus
from kvstore import unstable
from services.orders.order.order_store import OrderStore
from services.orders.providers.provider import Capture, Operation, ProviderRefused, request_key
from services.orders.records.orders import attention_key
from services.orders.rules import payment_rules
from services.shared.store.ids import timestamp
from services.shared.store.owners import Service
from services.shared.work import jobs
from tests.services.orders.payments.transactions import QUEUE, act_at_provider
from tests.support.shop.job_runs import decode_job
from tests.support.shop.paid_shop import PaidShop
from tests.support.shop.psp import WEBHOOK_SECRET
from tests.support.shop.shop import problem

pytestmark = pytest.mark.integration


async def authorised_order(paid_shop: PaidShop) -> dict[str, Any]:
    order = await paid_shop.place_order()
    await paid_shop.pay(order, capture="manual")
    return await paid_shop.wait_for_order(order, state="confirmed", payment_status="authorised")


async def test_order_is_paid_shipped_delivered_and_completed(paid_shop: PaidShop) -> None:
    order = await paid_shop.place_order({"cup": 2, "pot": 1})
    assert await paid_shop.stock_levels("cup") == (8, 2, 0)
    payment = await paid_shop.pay(order)
    assert (payment["state"], payment["amount"], payment["attempt"]) == ("authorising", 6500, 1)
    order = await paid_shop.wait_for_order(order, state="confirmed", payment_status="paid")
    assert (order["authorised"], order["captured"], order["expires_at"]) == (6500, 6500, None)
    assert await paid_shop.stock_levels("cup") == (8, 0, 2)

    path = f"/v1/orders/{order['id']}"
    first_parcel = {"lines": [{"sku": "cup", "quantity": 1}], "carrier": "Post", "tracking": "P 1"}
    shipment = await paid_shop.post_ok(paid_shop.staff, f"{path}/shipments", first_parcel)
    assert shipment["state"] == "shipped"
    assert (await paid_shop.get(path))["fulfilment_status"] == "partial"
    assert await paid_shop.stock_levels("cup") == (8, 0, 1)
    second_parcel = {
        "lines": [{"sku": "cup", "quantity": 1}, {"sku": "pot", "quantity": 1}],
        "carrier": "Post",
        "tracking": "P 2",
    }
    await paid_shop.post_ok(paid_shop.staff, f"{path}/shipments", second_parcel)
    assert (await paid_shop.get(path))["fulfilment_status"] == "shipped"
    await paid_shop.post_ok(paid_shop.staff, f"{path}/shipments/1/deliver")
    assert (await paid_shop.get(path))["state"] == "confirmed"
    await paid_shop.post_ok(paid_shop.staff, f"{path}/shipments/2/deliver")
    order = await paid_shop.get(path)
    assert (order["state"], order["fulfilment_status"]) == ("completed", "delivered")
    assert await paid_shop.stock_levels("cup") == (8, 0, 0)
    assert await paid_shop.event_types(order) == [
        "order.pending_payment", "payment.authorising", "payment.captured", "order.confirmed", "shipment.shipped",
        "shipment.shipped", "shipment.delivered", "shipment.delivered", "order.completed",
    ]  # fmt: skip


async def test_goodwill_refund_and_return_refund_add_up(paid_shop: PaidShop) -> None:
    order = await paid_shop.place_paid_order({"cup": 2})
    path = f"/v1/orders/{order['id']}"
    lines = [{"sku": "cup", "quantity": 2}]
    await problem(
        await paid_shop.post(paid_shop.buyer, f"{path}/returns", {"lines": lines, "reason": "broken"}),
        422,
        "not_in_order",
    )
    await paid_shop.post_ok(paid_shop.staff, f"{path}/shipments", {"lines": lines, "carrier": "Post", "tracking": "P"})
    await paid_shop.post_ok(paid_shop.staff, f"{path}/shipments/1/deliver")

    goodwill = {"amount": 500, "reason": "late"}
    refund = await paid_shop.post_ok(paid_shop.staff, f"{path}/refunds", goodwill)
    assert (refund["state"], refund["amount"], refund["goodwill"]) == ("approved", 500, True)
    await paid_shop.wait_for_order(order, payment_status="partially_refunded", refunded=500)
    assert (await paid_shop.get(f"{path}/refunds/1"))["state"] == "succeeded"

    return_request = await paid_shop.post_ok(
        paid_shop.buyer, f"{path}/returns", {"lines": [{"sku": "cup", "quantity": 1}], "reason": "broken"}
    )
    assert return_request["state"] == "requested"
    response = await paid_shop.post(paid_shop.staff, f"{path}/returns/1/receive", {"note": "came back"})
    await problem(response, 409, "order_state")
    await paid_shop.post_ok(paid_shop.staff, f"{path}/returns/1/approve", {"note": "send it"})
    receipt = {"note": "as new", "restocked": [{"sku": "cup", "quantity": 1}]}
    received = await paid_shop.post_ok(paid_shop.staff, f"{path}/returns/1/receive", receipt)
    assert (received["state"], received["grant"]) == ("received", 2)
    updated = await paid_shop.wait_for_order(order, refunded=500 + 1250)
    assert updated["return_status"] == "received"
    assert updated["lines"][0]["returned"] == 1
    assert await paid_shop.stock_levels("cup") == (9, 0, 0)
    (charge,) = await paid_shop.charges()
    assert (charge.captured, charge.refunded) == (2500, 1750)


async def test_refunded_unit_is_not_refunded_again_when_returned(paid_shop: PaidShop) -> None:
    order = await paid_shop.place_paid_order({"cup": 2})
    path = f"/v1/orders/{order['id']}"
    lines = [{"sku": "cup", "quantity": 2}]
    await paid_shop.post_ok(paid_shop.staff, f"{path}/shipments", {"lines": lines, "carrier": "Post", "tracking": "P"})
    await paid_shop.post_ok(paid_shop.staff, f"{path}/shipments/1/deliver")
    one_cup = [{"sku": "cup", "quantity": 1}]
    await paid_shop.post_ok(paid_shop.staff, f"{path}/refunds", {"lines": one_cup, "reason": "one is broken"})
    for number, amount, grant_number in ((1, 0, None), (2, 1250, 2)):
        await paid_shop.post_ok(paid_shop.buyer, f"{path}/returns", {"lines": one_cup, "reason": "broken"})
        await paid_shop.post_ok(paid_shop.staff, f"{path}/returns/{number}/approve", {"note": "send it"})
        received = await paid_shop.post_ok(
            paid_shop.staff, f"{path}/returns/{number}/receive", {"refund_amount": amount}
        )
        assert received["grant"] == grant_number
    await paid_shop.wait_for_order(order, refunded=2500)


async def test_refund_cannot_exceed_captured_amount(paid_shop: PaidShop) -> None:
    order = await paid_shop.place_order({"cup": 2})
    path = f"/v1/orders/{order['id']}/refunds"
    await problem(await paid_shop.post(paid_shop.staff, path, {"reason": "early"}), 409, "order_state")
    await paid_shop.pay(order)
    await paid_shop.wait_for_order(order, payment_status="paid")
    await problem(await paid_shop.post(paid_shop.staff, path, {"amount": 2501, "reason": "r"}), 422, "amount_too_large")
    await paid_shop.post_ok(paid_shop.staff, path, {"amount": 2000, "reason": "r"})
    await problem(await paid_shop.post(paid_shop.staff, path, {"amount": 501, "reason": "r"}), 422, "amount_too_large")
    await paid_shop.post_ok(paid_shop.staff, path, {"reason": "the rest"})
    await paid_shop.wait_for_order(order, payment_status="refunded", refunded=2500)
    shipping = {"lines": [{"sku": "cup", "quantity": 1}], "carrier": "Post", "tracking": "P"}
    response = await paid_shop.post(paid_shop.staff, f"/v1/orders/{order['id']}/shipments", shipping)
    await problem(response, 409, "not_paid")
    await problem(await paid_shop.post(paid_shop.staff, path, {"amount": 1, "reason": "r"}), 422, "amount_too_large")
    await problem(await paid_shop.post(paid_shop.buyer, path, {"amount": 1, "reason": "r"}), 403, "forbidden")


async def test_customer_can_retry_after_declined_payment(paid_shop: PaidShop) -> None:
    order = await paid_shop.place_order()
    await paid_shop.pay(order, "tok_insufficient_funds")
    failed = await paid_shop.wait_for_payment(order, "failed")
    assert failed["failure"] == "insufficient_funds"
    assert (await paid_shop.get(f"/v1/orders/{order['id']}"))["state"] == "pending_payment"
    second = await paid_shop.pay(order)
    assert second["attempt"] == 2
    await paid_shop.wait_for_order(order, state="confirmed")


@pytest.mark.parametrize("decision", ["approve", "refuse"])
async def test_bank_challenge_determines_payment_outcome(paid_shop: PaidShop, decision: str) -> None:
    order = await paid_shop.place_order()
    await paid_shop.pay(order, "tok_requires_action", return_url="https://shop.example/back")
    payment = await paid_shop.wait_for_payment(order, "requires_action")
    await paid_shop.answer_bank_challenge(payment, decision)
    if decision == "approve":
        await paid_shop.wait_for_order(order, state="confirmed", payment_status="paid")
    else:
        assert (await paid_shop.wait_for_payment(order, "failed"))["failure"] == "action_refused"


async def test_returning_from_bank_confirms_order_without_a_webhook(store: kvstore.Client, tmp_path: Path) -> None:
    async with PaidShop(store, tmp_path, webhooks=False) as paid_shop:
        await paid_shop.shop.stock(paid_shop.staff, "cup", 10)
        order = await paid_shop.place_order()
        payment = await paid_shop.start_bank_challenge(order)
        await paid_shop.answer_bank_challenge(payment)
        await paid_shop.post_ok(paid_shop.buyer, f"/v1/orders/{order['id']}/payments/1/complete")
        await paid_shop.wait_for_order(order, state="confirmed")


async def test_capture_always_covers_the_full_amount_due(paid_shop: PaidShop) -> None:
    order = await authorised_order(paid_shop)
    path = f"/v1/orders/{order['id']}"
    shipping = {"lines": [{"sku": "cup", "quantity": 1}], "carrier": "Post", "tracking": "P"}
    await problem(await paid_shop.post(paid_shop.staff, f"{path}/shipments", shipping), 409, "not_paid")
    await problem(
        await paid_shop.post(paid_shop.staff, f"{path}/payments/1/capture", {"amount": 1000}), 422, "invalid_body"
    )
    await paid_shop.post_ok(paid_shop.staff, f"{path}/payments/1/capture", {})
    await paid_shop.wait_for_order(order, payment_status="paid", captured=2500)
    (charge,) = await paid_shop.charges()
    assert charge.captured == 2500


async def test_only_staff_can_choose_manual_capture(paid_shop: PaidShop) -> None:
    order = await paid_shop.place_order()
    body = {"token": "tok_ok", "capture": "manual"}
    response = await paid_shop.post(paid_shop.buyer, f"/v1/orders/{order['id']}/payments", body)
    await problem(response, 403, "forbidden")
    assert await paid_shop.get(f"/v1/orders/{order['id']}/payments") == []
    await paid_shop.pay(order)
    await paid_shop.wait_for_order(order, payment_status="paid")


@pytest.mark.parametrize("status", [401, 403])
async def test_payment_and_refund_stay_pending_while_api_key_is_invalid(paid_shop: PaidShop, status: int) -> None:
    order = await paid_shop.place_paid_order()
    await paid_shop.stop_workers()
    original_provider = paid_shop.provider
    request_count = 0

    async def reject(request: web.Request) -> web.Response:
        nonlocal request_count
        request_count += 1
        is_lookup = request.method == "GET"
        error = {"error": {"code": "unauthorised", "message": "no such key"}}
        return web.json_response(error, status=404 if is_lookup else status)

    app = web.Application()
    app.router.add_route("*", "/{path:.*}", reject)
    async with TestServer(app) as server:
        paid_shop.provider = SandboxProvider(
            paid_shop.session, str(server.make_url("")), "sk_wrong", [WEBHOOK_SECRET], timeout_s=PATIENCE_S
        )
        paid_shop.start_workers(1)
        await paid_shop.post_ok(paid_shop.staff, f"/v1/orders/{order['id']}/refunds", {"reason": "late", "amount": 10})
        other = await paid_shop.place_order({"cup": 1})
        await paid_shop.pay(other)

        async def has_retried() -> bool:
            return request_count >= 6

        await until(has_retried, PATIENCE_S, "several provider calls", poll_s=0.02)
        assert (await paid_shop.get(f"/v1/orders/{order['id']}/refunds/1"))["state"] == "pending"
        assert (await paid_shop.get(f"/v1/orders/{other['id']}/payments/1"))["failure"] is None
        await paid_shop.stop_workers()
    paid_shop.provider = original_provider
    paid_shop.start_workers(1)
    await paid_shop.wait_for_order(order, refunded=10)
    await paid_shop.wait_for_order(other, payment_status="paid")


async def test_cancelling_unpaid_order_releases_stock_and_is_final(paid_shop: PaidShop) -> None:
    order = await paid_shop.place_order()
    cancelled = await paid_shop.post_ok(
        paid_shop.buyer, f"/v1/orders/{order['id']}/cancel", {"reason": "changed my mind"}
    )
    assert cancelled["state"] == "cancelled"
    assert await paid_shop.stock_levels("cup") == (10, 0, 0)
    payment_response = await paid_shop.post(paid_shop.buyer, f"/v1/orders/{order['id']}/payments", {"token": "tok_ok"})
    await problem(payment_response, 409, "order_state")
    cancel_response = await paid_shop.post(paid_shop.buyer, f"/v1/orders/{order['id']}/cancel", {"reason": "again"})
    await problem(cancel_response, 409, "order_state")


@pytest.mark.parametrize(("capture", "status"), [("automatic", "paid"), ("manual", "authorised")])
async def test_cancelling_paid_order_refunds_or_voids_the_charge(
    paid_shop: PaidShop, capture: str, status: str
) -> None:
    order = await paid_shop.place_order()
    await paid_shop.pay(order, capture=capture)
    await paid_shop.wait_for_order(order, payment_status=status)
    await paid_shop.post_ok(paid_shop.buyer, f"/v1/orders/{order['id']}/cancel", {"reason": "changed my mind"})
    cancelled = await paid_shop.wait_for_order(order, state="cancelled")
    assert await paid_shop.stock_levels("cup") == (10, 0, 0)
    (charge,) = await paid_shop.charges()
    if capture == "automatic":
        assert (charge.captured, charge.refunded, cancelled["payment_status"]) == (2500, 2500, "refunded")
    else:
        assert (charge.is_voided, cancelled["payment_status"]) == (True, "none")


@pytest.mark.parametrize("token", ["tok_ok", "tok_timeout_after", "tok_timeout_before", "tok_pending", "tok_acts_late"])
async def test_cancelling_during_payment_leaves_nothing_charged_or_held(paid_shop: PaidShop, token: str) -> None:
    await paid_shop.shorten_provider_timeout()
    order = await paid_shop.place_order()
    await paid_shop.pay(order, token)
    await paid_shop.post_ok(paid_shop.buyer, f"/v1/orders/{order['id']}/cancel", {"reason": "changed my mind"})
    await paid_shop.wait_for_order(order, state="cancelled")
    assert await paid_shop.stock_levels("cup") == (10, 0, 0)
    for charge in await paid_shop.charges():
        assert charge.captured == charge.refunded
        assert charge.is_voided or charge.captured or not charge.authorised


async def test_only_unshipped_lines_can_be_cancelled(paid_shop: PaidShop) -> None:
    order = await paid_shop.place_paid_order({"cup": 2, "pot": 2})
    path = f"/v1/orders/{order['id']}"
    shipping = {"lines": [{"sku": "cup", "quantity": 2}], "carrier": "Post", "tracking": "P"}
    await paid_shop.post_ok(paid_shop.staff, f"{path}/shipments", shipping)
    await problem(await paid_shop.post(paid_shop.buyer, f"{path}/cancel", {"reason": "late"}), 409, "order_state")
    body = {"lines": [{"sku": "pot", "quantity": 2}], "reason": "broken in the warehouse"}
    await paid_shop.post_ok(paid_shop.staff, f"{path}/cancel-lines", body)
    await paid_shop.wait_for_order(order, refunded=8000)
    await paid_shop.post_ok(paid_shop.staff, f"{path}/shipments/1/deliver")
    await paid_shop.wait_for_order(order, state="completed", payment_status="partially_refunded")
    assert await paid_shop.stock_levels("pot") == (3, 0, 0)  # the broken units are not restocked


async def test_failed_refund_flags_order_for_attention(paid_shop: PaidShop) -> None:
    order = await paid_shop.place_paid_order(token="tok_refund_fails")
    await paid_shop.post_ok(paid_shop.staff, f"/v1/orders/{order['id']}/refunds", {"amount": 100, "reason": "late"})

    async def flagged_order_ids() -> list[int]:
        page = await paid_shop.get("/v1/orders?needs_attention=true", paid_shop.staff)
        return [flagged["id"] for flagged in page["data"]]

    await paid_shop.wait_for_order(order, refunded=0, payment_status="paid")
    details: dict[str, Any] = {}
    while not details.get("needs_attention"):
        details = await paid_shop.get(f"/v1/orders/{order['id']}/details", paid_shop.staff)
    assert details["needs_attention"] == "refund_failed"
    assert await flagged_order_ids() == [order["id"]]
    await paid_shop.post_ok(paid_shop.staff, f"/v1/orders/{order['id']}/attended")
    assert await flagged_order_ids() == [order["id"]]  # cannot be dismissed while money is owed
    await paid_shop.post_ok(
        paid_shop.staff, f"/v1/orders/{order['id']}/grants/1/withdraw", {"note": "the customer has waived it"}
    )
    assert await flagged_order_ids() == []


async def test_cancellation_completes_once_staff_settle_the_failed_refund(paid_shop: PaidShop) -> None:
    order = await paid_shop.place_paid_order(token="tok_refund_fails")
    path = f"/v1/orders/{order['id']}"
    settlement = {"via": "outside", "note": "by transfer"}
    await problem(await paid_shop.post(paid_shop.staff, f"{path}/grants/1/pay", settlement), 404, "not_found")
    await paid_shop.stop_workers()  # keeps the refund pending
    await paid_shop.post_ok(paid_shop.buyer, f"{path}/cancel", {"reason": "no"})
    response = await paid_shop.post(paid_shop.staff, f"{path}/grants/1/pay", settlement)
    await problem(response, 409, "order_state")
    paid_shop.start_workers(1)

    async def has_failed() -> bool:
        return bool((await paid_shop.get(f"{path}/refunds/1"))["state"] == "failed")

    await until(has_failed, PATIENCE_S, "the refund to fail", poll_s=0.02)
    assert (await paid_shop.get(path))["state"] == "cancelling"
    await problem(await paid_shop.post(paid_shop.buyer, f"{path}/grants/1/pay", settlement), 403, "forbidden")
    refund = await paid_shop.post_ok(paid_shop.staff, f"{path}/grants/1/pay", settlement)
    assert (refund["state"], refund["note"], refund["grant"]) == ("settled_outside", "by transfer", 1)
    cancelled = await paid_shop.get(path)
    assert (cancelled["state"], cancelled["payment_status"], cancelled["refunded"]) == ("cancelled", "refunded", 2500)
    assert await paid_shop.stock_levels("cup") == (10, 0, 0)
    await problem(await paid_shop.post(paid_shop.staff, f"{path}/grants/1/pay", settlement), 409, "order_state")
    await paid_shop.assert_audit_clean()


async def test_failed_refund_is_retried_rather_than_granted_again(paid_shop: PaidShop) -> None:
    order = await paid_shop.place_paid_order(token="tok_refund_fails")
    path = f"/v1/orders/{order['id']}"
    goodwill = {"reason": "goodwill", "amount": 1000}

    async def is_open() -> bool:
        return bool((await paid_shop.get(f"{path}/grants/1"))["state"] == "open")

    await paid_shop.post_ok(paid_shop.staff, f"{path}/refunds", goodwill)
    await until(is_open, PATIENCE_S, "the refund to fail", poll_s=0.02)
    await problem(await paid_shop.post(paid_shop.staff, f"{path}/refunds", goodwill), 409, "refund_outstanding")
    assert (await paid_shop.post_ok(paid_shop.staff, f"{path}/grants/1/pay", {"via": "provider"}))["number"] == 2
    await until(is_open, PATIENCE_S, "the retried refund to fail", poll_s=0.02)
    await paid_shop.stop_workers()
    await paid_shop.post_ok(paid_shop.staff, f"{path}/refunds", {**goodwill, "in_addition": True})
    balance = {"paid": 2500, "granted": 2000, "paid_out": 0, "pending": 1000, "owed": 1000, "unassigned": 0}
    assert (await paid_shop.get(f"{path}/overview"))["balance"] == balance
    await problem(await paid_shop.post(paid_shop.buyer, f"{path}/grants/1/withdraw", {"note": "x"}), 403, "forbidden")
    await paid_shop.post_ok(paid_shop.staff, f"{path}/grants/1/withdraw", {"note": "entered twice"})
    await problem(await paid_shop.post(paid_shop.staff, f"{path}/grants/1/pay", {"via": "outside"}), 409, "order_state")
    assert (await paid_shop.get(f"{path}/overview"))["balance"] == balance | {"granted": 1000, "owed": 0}


async def test_unpaid_order_expires(store: kvstore.Client, tmp_path: Path) -> None:
    async with PaidShop(store, tmp_path, workers=0, pay_within_s=0.3) as paid_shop:
        await paid_shop.shop.stock(paid_shop.staff, "cup", 10)
        order = await paid_shop.place_order()
        assert await paid_shop.stock_levels("cup") == (8, 2, 0)
        paid_shop.start_workers(1)
        await paid_shop.wait_for_order(order, state="expired")
        assert await paid_shop.stock_levels("cup") == (10, 0, 0)
        response = await paid_shop.post(paid_shop.buyer, f"/v1/orders/{order['id']}/payments", {"token": "tok_ok"})
        await problem(response, 409, "order_state")


async def test_order_expires_if_bank_challenge_is_abandoned(store: kvstore.Client, tmp_path: Path) -> None:
    async with PaidShop(store, tmp_path) as paid_shop:
        await paid_shop.shop.stock(paid_shop.staff, "cup", 10)
        order = await paid_shop.place_order()
        await paid_shop.start_bank_challenge(order)
        await paid_shop.expire_payment_deadline(order)
        await paid_shop.wait_for_order(order, state="expired")
        assert await paid_shop.stock_levels("cup") == (10, 0, 0)
        assert (await paid_shop.wait_for_payment(order, "voided"))["action_url"] is None


async def test_payment_approved_before_deadline_counts_even_if_detected_late(
    store: kvstore.Client, tmp_path: Path
) -> None:
    """No webhook arrives, the customer does not return, and the next poll is not due until after the deadline."""
    async with PaidShop(store, tmp_path, webhooks=False) as paid_shop:
        await paid_shop.shop.stock(paid_shop.staff, "cup", 10)
        order = await paid_shop.place_order()
        payment = await paid_shop.start_bank_challenge(order)
        await paid_shop.stop_workers()
        await paid_shop.answer_bank_challenge(payment)
        assert (await paid_shop.get(f"/v1/orders/{order['id']}"))["state"] == "pending_payment"
        await paid_shop.expire_payment_deadline(order)
        paid_shop.start_workers(1)
        await paid_shop.wait_for_order(order, state="confirmed", payment_status="paid")


async def test_early_expiry_job_does_not_expire_the_order(paid_shop: PaidShop) -> None:
    order = await paid_shop.place_order()
    early_job = jobs.put(Service.ORDERS, "expire", str(order["id"]))
    await paid_shop.shop.store.txn(success=[early_job])

    async def is_job_done() -> bool:
        return await paid_shop.shop.store.get(early_job.key) is None

    await until(is_job_done, PATIENCE_S, "the job to finish", poll_s=0.02)
    assert (await paid_shop.get(f"/v1/orders/{order['id']}"))["state"] == "pending_payment"
    (remaining,) = (await paid_shop.shop.store.range(prefix=QUEUE.jobs_prefix)).records
    assert timestamp(decode_job(remaining.value).due_ms) == order["expires_at"]


async def test_repeated_complete_requests_leave_one_job(paid_shop: PaidShop) -> None:
    order = await paid_shop.place_order()
    await paid_shop.start_bank_challenge(order)

    async def payment_jobs() -> list[unstable.Job]:
        records = (await paid_shop.shop.store.range(prefix=QUEUE.jobs_prefix)).records
        return [job for job in (decode_job(record.value) for record in records) if job.kind == "payment"]

    async def no_immediate_jobs() -> bool:
        return all(job.due_ms for job in await payment_jobs())

    for _ in range(3):
        await paid_shop.post_ok(paid_shop.buyer, f"/v1/orders/{order['id']}/payments/1/complete")
        await until(no_immediate_jobs, PATIENCE_S, "the payment check to finish", poll_s=0.02)
    assert len(await payment_jobs()) == 1


async def test_payment_in_progress_at_deadline_still_counts(store: kvstore.Client, tmp_path: Path) -> None:
    async with PaidShop(store, tmp_path, settle_ms=1500) as paid_shop:
        await paid_shop.shop.stock(paid_shop.staff, "cup", 10)
        order = await paid_shop.place_order()
        await paid_shop.pay(order, "tok_pending")
        await paid_shop.expire_payment_deadline(order)
        other = await paid_shop.place_order()
        await paid_shop.pay(other, "tok_pending_declined")
        await paid_shop.expire_payment_deadline(other)
        await paid_shop.wait_for_order(order, state="confirmed")
        await paid_shop.wait_for_order(other, state="expired")
        assert await paid_shop.stock_levels("cup") == (8, 0, 2)


@pytest.mark.parametrize(
    "token",
    [
        *("tok_timeout_before", "tok_timeout_after", "tok_acts_late", "tok_error_before", "tok_error_after"),
        *("tok_reset_before", "tok_reset_after", "tok_slow", "tok_pending"),
        *("tok_capture_timeout_after", "tok_capture_error_before", "tok_capture_reset_after"),
        *("tok_webhook_duplicate", "tok_webhook_lost", "tok_webhook_late", "tok_webhook_reordered"),
    ],
)
async def test_customer_is_charged_once_despite_provider_faults(paid_shop: PaidShop, token: str) -> None:
    await paid_shop.shorten_provider_timeout()
    if token.startswith("tok_capture_"):
        paid_shop.capture_separately()
    order = await paid_shop.place_order()
    await paid_shop.pay(order, token)
    await paid_shop.wait_for_order(order, state="confirmed", payment_status="paid")
    (charge,) = await paid_shop.charges()
    assert (charge.authorised, charge.captured, charge.refunded) == (2500, 2500, 0)


async def test_free_order_is_confirmed_immediately(paid_shop: PaidShop) -> None:
    await paid_shop.shop.stock(paid_shop.staff, "sample", 3, price=0)
    order = await paid_shop.place_order({"sample": 1})
    assert (order["state"], order["payment_status"]) == ("confirmed", "paid")
    assert await paid_shop.stock_levels("sample") == (2, 0, 1)
    shipping = {"lines": [{"sku": "sample", "quantity": 1}], "carrier": "Post", "tracking": "P"}
    await paid_shop.post_ok(paid_shop.staff, f"/v1/orders/{order['id']}/shipments", shipping)
    await paid_shop.post_ok(paid_shop.staff, f"/v1/orders/{order['id']}/shipments/1/deliver")
    await paid_shop.wait_for_order(order, state="completed")


async def test_staff_can_list_and_retry_dead_lettered_jobs(
    store: kvstore.Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(QUEUE, "attempts_max", 2)
    async with PaidShop(store, tmp_path, rates={"reset_before": 1.0}) as paid_shop:
        await paid_shop.shop.stock(paid_shop.staff, "cup", 10)
        order = await paid_shop.place_order()
        await paid_shop.pay(order)

        async def dead_letters() -> list[dict[str, Any]]:
            entries: list[dict[str, Any]] = (await paid_shop.get("/v1/parked-jobs", paid_shop.staff))["data"]
            return entries

        await until(dead_letters, PATIENCE_S, "a dead-lettered job", poll_s=0.05)
        (job,) = await dead_letters()
        assert (job["kind"], job["subject"], job["code"]) == ("payment", f"{order['id']}-1", "provider_unknown")
        await problem(
            await paid_shop.shop.orders.get("/v1/parked-jobs", headers=paid_shop.buyer.headers), 403, "forbidden"
        )
        await paid_shop.control_sandbox("failures", {"rates": {}}, "PUT")
        await paid_shop.post_ok(paid_shop.staff, f"/v1/parked-jobs/payment/{order['id']}-1/retry")
        await paid_shop.wait_for_order(order, state="confirmed", payment_status="paid")
        assert await dead_letters() == []
        second_retry = await paid_shop.post(paid_shop.staff, f"/v1/parked-jobs/payment/{order['id']}-1/retry")
        await problem(second_retry, 404, "not_found")


async def test_order_with_dead_lettered_job_is_flagged_and_can_be_cancelled(
    store: kvstore.Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(QUEUE, "attempts_max", 2)
    async with PaidShop(store, tmp_path, rates={"reset_before": 1.0}) as paid_shop:
        await paid_shop.shop.stock(paid_shop.staff, "cup", 10)
        order = await paid_shop.place_order()
        await paid_shop.pay(order)
        name = f"payment/{order['id']}-1".encode()

        async def has_dead_letter() -> bool:
            return await store.get(QUEUE.parked_prefix + name) is not None

        await until(has_dead_letter, PATIENCE_S, "a dead-lettered job", poll_s=0.02)
        details = await paid_shop.get(f"/v1/orders/{order['id']}/details", paid_shop.staff)
        assert details["needs_attention"] == "provider_unknown"
        job = await store.get(QUEUE.parked_prefix + name)
        attention = await store.get(attention_key(order["id"]))
        assert job is not None
        assert attention is not None
        assert job.mod_revision == attention.mod_revision  # one transaction wrote both
        await paid_shop.control_sandbox("failures", {"rates": {}}, "PUT")
        await paid_shop.post_ok(paid_shop.buyer, f"/v1/orders/{order['id']}/cancel", {"reason": "it takes too long"})
        await paid_shop.wait_for_order(order, state="cancelled")
        assert await paid_shop.stock_levels("cup") == (10, 0, 0)
        assert not await has_dead_letter()


@pytest.mark.parametrize("action", ["void", "captures"])
async def test_void_or_capture_at_provider_before_our_request_is_honoured(
    store: kvstore.Client, tmp_path: Path, action: str
) -> None:
    async with PaidShop(store, tmp_path, webhooks=False) as paid_shop:
        await paid_shop.shop.stock(paid_shop.staff, "cup", 10, price=1250)
        paid_shop.capture_separately()
        order = await paid_shop.place_order()
        payment = await paid_shop.start_bank_challenge(order)
        await paid_shop.answer_bank_challenge(payment)
        await act_at_provider(paid_shop, action, {"amount": 2500, "currency": "EUR"} if action == "captures" else None)
        await paid_shop.post_ok(paid_shop.buyer, f"/v1/orders/{order['id']}/payments/1/complete")
        if action == "captures":
            await paid_shop.wait_for_order(order, state="confirmed", payment_status="paid", captured=2500)
            await paid_shop.post_ok(paid_shop.buyer, f"/v1/orders/{order['id']}/cancel", {"reason": "no"})
            await paid_shop.wait_for_order(order, state="cancelled", payment_status="refunded")
        else:
            assert (await paid_shop.wait_for_payment(order, "failed"))["failure"] == "voided"
            await paid_shop.pay(order)
            await paid_shop.wait_for_order(order, state="confirmed", payment_status="paid")
        await paid_shop.assert_audit_clean()


async def test_external_capture_satisfies_our_capture_request(paid_shop: PaidShop) -> None:
    order = await authorised_order(paid_shop)
    await paid_shop.stop_workers()  # or a worker might detect it before staff request the capture
    await act_at_provider(paid_shop, "captures", {"amount": 2500, "currency": "EUR"})
    await paid_shop.post_ok(paid_shop.staff, f"/v1/orders/{order['id']}/payments/1/capture", {})
    paid_shop.start_workers(1)
    await paid_shop.wait_for_order(order, payment_status="paid", captured=2500)
    assert (await paid_shop.get(f"/v1/orders/{order['id']}/details", paid_shop.staff))["needs_attention"] is None


@pytest.mark.parametrize("amount", [100, 2500])
async def test_external_capture_is_refunded_on_cancellation(paid_shop: PaidShop, amount: int) -> None:
    order = await authorised_order(paid_shop)
    await act_at_provider(paid_shop, "captures", {"amount": amount, "currency": "EUR"})
    await paid_shop.post_ok(paid_shop.buyer, f"/v1/orders/{order['id']}/cancel", {"reason": "no"})
    await paid_shop.wait_for_order(order, state="cancelled", captured=amount, refunded=amount)
    (charge,) = await paid_shop.charges()
    assert (charge.captured, charge.refunded) == (amount, amount)
    assert await paid_shop.stock_levels("cup") == (10, 0, 0)
    await paid_shop.assert_audit_clean()


async def test_order_with_rejected_capture_is_flagged_and_can_be_cancelled(paid_shop: PaidShop) -> None:
    order = await authorised_order(paid_shop)
    path = f"/v1/orders/{order['id']}"
    (charge,) = await paid_shop.charges()
    # Use up the shop's idempotency key, so that the provider rejects its capture but keeps the hold.
    key = request_key(order["id"], 1, Operation.CAPTURE)
    amount = 2501
    with pytest.raises(ProviderRefused):
        await paid_shop.provider.capture(Capture(key=key, amount=amount, currency="EUR", charge=charge.id))
    await paid_shop.post_ok(paid_shop.staff, f"{path}/payments/1/capture", {})

    async def is_rejected() -> bool:
        details = await paid_shop.get(f"{path}/details", paid_shop.staff)
        return bool(details["needs_attention"] == "capture_refused")

    await until(is_rejected, PATIENCE_S, "the capture to be rejected", poll_s=0.02)
    assert (await paid_shop.get(f"{path}/payments/1"))["state"] == "authorised"
    await paid_shop.post_ok(paid_shop.buyer, f"{path}/cancel", {"reason": "no"})
    await paid_shop.wait_for_order(order, state="cancelled")
    assert await paid_shop.stock_levels("cup") == (10, 0, 0)


@pytest.mark.parametrize("has_queued_capture", [False, True])
async def test_payment_partially_captured_by_1_0_0_can_continue(paid_shop: PaidShop, has_queued_capture: bool) -> None:
    """With `has_queued_capture`, version 1.0.0 also left a job for a second partial capture."""
    order = await authorised_order(paid_shop)
    orders = OrderStore(paid_shop.shop.store)
    path = f"/v1/orders/{order['id']}"

    async def capture_partially() -> None:
        await orders.apply(order["id"], lambda draft: draft.put(payment_rules.capture(draft, 1), capture_amount=1000))

    def capture_and_keep_hold(charge: Any, amount: int, _: str) -> Any:
        return sandbox_rules._next_version(
            charge, status=ChargeStatus.PARTIALLY_CAPTURED, captured=charge.captured + amount
        )

    with patch.object(sandbox_rules, "capture", capture_and_keep_hold):
        await capture_partially()
        await paid_shop.wait_for_order(order, captured=1000)
    if has_queued_capture:
        await capture_partially()
        await paid_shop.wait_for_order(order, captured=2000)
        await paid_shop.post_ok(
            paid_shop.staff, f"{path}/cancel-lines", {"lines": [{"sku": "cup", "quantity": 1}], "reason": "x"}
        )
        await paid_shop.wait_for_order(order, refunded=750)
    else:
        await paid_shop.post_ok(paid_shop.staff, f"{path}/payments/1/capture", {})
        await paid_shop.wait_for_order(order, payment_status="paid")
    await paid_shop.post_ok(
        paid_shop.staff, f"{path}/shipments", {"lines": [{"sku": "cup", "quantity": 1}], "carrier": "Post"}
    )
    await paid_shop.assert_audit_clean()
