"""Changes at the provider that the shop did not request: manual refunds and voids, chargebacks and expired holds."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

import kvstore
from bench.rig.cluster import until
from bench.rig.patience import PATIENCE_S
from demo.sandbox.adapter import SandboxProvider
from demo.sandbox.webhooks import Webhooks
from kvstore import unstable
from services.orders.payments import reconciliation_rounds
from services.orders.providers.provider import DeclineCode, Declined, Lookup, Result, Succeeded
from services.shared.store.owners import Service
from services.shared.work import jobs
from tests.services.orders.payments.transactions import QUEUE, act_at_provider
from tests.support.shop.job_runs import create_job_run, decode_job, job_put
from tests.support.shop.paid_shop import PaidShop
from tests.support.shop.psp import API_KEY, WEBHOOK_SECRET
from tests.support.shop.shop import problem

pytestmark = pytest.mark.integration

SHIPMENT = {"lines": [{"sku": "cup", "quantity": 2}], "carrier": "Post", "tracking": "P"}


async def _wait_for_attention(paid_shop: PaidShop, order: dict[str, Any], code: str) -> None:
    async def is_flagged() -> bool:
        return code in await paid_shop.attention_codes(order)

    await until(is_flagged, PATIENCE_S, f"attention code {code}", poll_s=0.02)


async def _paid_order(paid_shop: PaidShop, token: str = "tok_ok", **options: str) -> dict[str, Any]:
    order = await paid_shop.place_order()
    await paid_shop.pay(order, token, **options)
    return await paid_shop.wait_for_order(order, payment_status="authorised" if options else "paid")


@pytest.mark.parametrize("amount", [2500, 700])
async def test_refund_at_provider_is_recorded_and_puts_order_on_hold(paid_shop: PaidShop, amount: int) -> None:
    order = await _paid_order(paid_shop)
    path = f"/v1/orders/{order['id']}"
    await act_at_provider(paid_shop, "refunds", {"amount": amount, "currency": "EUR"})
    await _wait_for_attention(paid_shop, order, "refunded_at_provider")
    await problem(await paid_shop.post(paid_shop.staff, f"{path}/shipments", SHIPMENT), 409, "order_held")
    (refund,) = await paid_shop.get(f"{path}/refunds")
    assert (refund["state"], refund["amount"], refund["origin"]) == ("succeeded", amount, "provider")
    await paid_shop.assert_audit_clean()
    await paid_shop.post_ok(paid_shop.staff, f"{path}/release")
    response = await paid_shop.post(paid_shop.staff, f"{path}/shipments", SHIPMENT)
    assert response.status == (409 if amount == 2500 else 201), await response.text()


@pytest.mark.parametrize("with_webhook", [True, False])
async def test_refund_that_fails_after_succeeding_is_owed_again(
    paid_shop: PaidShop, monkeypatch: pytest.MonkeyPatch, with_webhook: bool
) -> None:
    order = await _paid_order(paid_shop)
    path = f"/v1/orders/{order['id']}"
    await paid_shop.post_ok(paid_shop.buyer, f"{path}/cancel", {"reason": "no"})
    await paid_shop.wait_for_order(order, state="cancelled")
    if not with_webhook:
        monkeypatch.setattr(Webhooks, "deliver", lambda *_: None)
    await paid_shop.fail_refund()
    if not with_webhook:  # queue the same job that reconciliation would
        await paid_shop.post_ok(paid_shop.buyer, f"{path}/payments/1/complete")
    await _wait_for_attention(paid_shop, order, "refund_failed")
    overview = await paid_shop.get(f"{path}/overview")
    assert (overview["order"]["refunded"], overview["balance"]["owed"]) == (0, 2500)
    await paid_shop.assert_audit_clean()
    await paid_shop.post_ok(paid_shop.staff, f"{path}/grants/1/pay", {"via": "provider"})
    await problem(
        await paid_shop.post(paid_shop.staff, f"{path}/grants/1/pay", {"via": "outside", "note": "cash"}),
        409,
        "order_state",
    )
    await paid_shop.wait_for_order(order, refunded=2500)
    await paid_shop.assert_audit_clean()


async def test_order_refunded_at_provider_can_be_cancelled(paid_shop: PaidShop) -> None:
    order = await _paid_order(paid_shop)
    await act_at_provider(paid_shop, "refunds", {"amount": 700, "currency": "EUR"})
    await _wait_for_attention(paid_shop, order, "refunded_at_provider")
    await paid_shop.post_ok(paid_shop.buyer, f"/v1/orders/{order['id']}/cancel", {"reason": "no"})
    await paid_shop.wait_for_order(order, state="cancelled", refunded=2500)
    (charge,) = await paid_shop.charges()
    assert charge.refunded == 2500
    await paid_shop.assert_audit_clean()


@pytest.mark.parametrize("amount", [2500, 700])
async def test_refund_at_provider_counts_towards_cancellation_refund(paid_shop: PaidShop, amount: int) -> None:
    """The charge is fully or partly refunded at the provider before the worker sends the shop's own refund."""
    order = await _paid_order(paid_shop)
    await paid_shop.stop_workers()
    await paid_shop.post_ok(paid_shop.buyer, f"/v1/orders/{order['id']}/cancel", {"reason": "no"})
    await act_at_provider(paid_shop, "refunds", {"amount": amount, "currency": "EUR"})
    paid_shop.start_workers(1)
    if amount < 2500:  # the provider rejected the full refund, so staff retry for the remainder
        await _wait_for_attention(paid_shop, order, "refunded_at_provider")
        await paid_shop.post_ok(paid_shop.staff, f"/v1/orders/{order['id']}/grants/1/pay", {"via": "provider"})
    await paid_shop.wait_for_order(order, state="cancelled", refunded=2500)
    await paid_shop.assert_audit_clean()


@pytest.mark.parametrize("is_won", [True, False])
async def test_chargeback_and_its_outcome_are_recorded(paid_shop: PaidShop, is_won: bool) -> None:
    order = await _paid_order(paid_shop)
    path = f"/v1/orders/{order['id']}"
    await act_at_provider(paid_shop, "chargeback", api="control")
    await _wait_for_attention(paid_shop, order, "charged_back")
    await problem(await paid_shop.post(paid_shop.staff, f"{path}/shipments", SHIPMENT), 409, "order_held")
    await paid_shop.assert_audit_clean()
    await act_at_provider(paid_shop, "chargeback/end", {"won": is_won}, api="control")
    if is_won:
        await _wait_for_attention(paid_shop, order, "dispute_won")
        await paid_shop.post_ok(paid_shop.staff, f"{path}/release")
        await paid_shop.post_ok(paid_shop.staff, f"{path}/shipments", SHIPMENT)
    else:
        await _wait_for_attention(paid_shop, order, "dispute_lost")
        await paid_shop.post_ok(paid_shop.staff, f"{path}/release")
        await problem(await paid_shop.post(paid_shop.staff, f"{path}/shipments", SHIPMENT), 409, "not_paid")
        await paid_shop.post_ok(paid_shop.staff, f"{path}/cancel", {"reason": "charged back"})
        await paid_shop.wait_for_order(order, state="cancelled")
    await paid_shop.assert_audit_clean()


async def test_chargeback_won_after_cancellation_is_refunded_to_customer(paid_shop: PaidShop) -> None:
    order = await _paid_order(paid_shop)
    await act_at_provider(paid_shop, "chargeback", api="control")
    await _wait_for_attention(paid_shop, order, "charged_back")
    await paid_shop.post_ok(paid_shop.buyer, f"/v1/orders/{order['id']}/cancel", {"reason": "no"})
    await paid_shop.wait_for_order(order, state="cancelled")
    await act_at_provider(paid_shop, "chargeback/end", {"won": True}, api="control")
    await _wait_for_attention(paid_shop, order, "dispute_won")
    await paid_shop.wait_for_order(order, refunded=2500)
    (charge,) = await paid_shop.charges()
    assert (charge.refunded, charge.charged_back) == (2500, 0)
    await paid_shop.assert_audit_clean()


async def test_auditor_accepts_chargeback_after_refund_by_transfer(paid_shop: PaidShop) -> None:
    order = await _paid_order(paid_shop, "tok_refund_fails")
    path = f"/v1/orders/{order['id']}"
    await paid_shop.post_ok(paid_shop.buyer, f"{path}/cancel", {"reason": "no"})
    await _wait_for_attention(paid_shop, order, "refund_failed")
    await paid_shop.post_ok(paid_shop.staff, f"{path}/grants/1/pay", {"via": "outside", "note": "by transfer"})
    await paid_shop.wait_for_order(order, state="cancelled")
    await act_at_provider(paid_shop, "chargeback", api="control")
    await _wait_for_attention(paid_shop, order, "given_twice")
    await paid_shop.assert_audit_clean()
    await act_at_provider(paid_shop, "chargeback/end", {"won": True}, api="control")
    await _wait_for_attention(paid_shop, order, "dispute_won")
    await paid_shop.assert_audit_clean()


async def test_full_chargeback_after_refund_is_flagged_as_double_repayment(paid_shop: PaidShop) -> None:
    """Regression test: such a charge used to be rejected as inconsistent, so it was never reported."""
    order = await _paid_order(paid_shop)
    await paid_shop.post_ok(paid_shop.staff, f"/v1/orders/{order['id']}/refunds", {"reason": "broken", "amount": 700})
    await paid_shop.wait_for_order(order, refunded=700, payment_status="partially_refunded")
    await act_at_provider(paid_shop, "chargeback", {"amount": 2500}, api="control")
    await _wait_for_attention(paid_shop, order, "given_twice")
    await paid_shop.wait_for_order(order, refunded=700)
    await paid_shop.assert_audit_clean()
    await act_at_provider(paid_shop, "chargeback/end", {"won": True}, api="control")
    await _wait_for_attention(paid_shop, order, "dispute_won")
    await paid_shop.wait_for_order(order, refunded=700)
    await paid_shop.assert_audit_clean()


async def test_capture_at_provider_is_recorded(paid_shop: PaidShop) -> None:
    order = await _paid_order(paid_shop, capture="manual")
    await act_at_provider(paid_shop, "captures", {"amount": 1000, "currency": "EUR"})
    await paid_shop.wait_for_order(order, payment_status="partially_paid", captured=1000)
    await paid_shop.assert_audit_clean()


@pytest.mark.parametrize("scenario", ["lapse", "void", "capture of what has lapsed"])
async def test_customer_can_pay_again_after_hold_is_lost(paid_shop: PaidShop, scenario: str) -> None:
    order = await _paid_order(paid_shop, capture="manual")
    path = f"/v1/orders/{order['id']}"
    if scenario == "void":
        await act_at_provider(paid_shop, "void")
    elif scenario == "lapse":
        await act_at_provider(paid_shop, "lapse", api="control")
    else:
        await paid_shop.stop_workers()
        await act_at_provider(paid_shop, "lapse", api="control")
        await paid_shop.post_ok(paid_shop.staff, f"{path}/payments/1/capture", {})
        paid_shop.start_workers(1)
    reopened = await paid_shop.wait_for_order(order, state="pending_payment", payment_status="none")
    assert reopened["expires_at"] > order["created_at"]
    await _wait_for_attention(paid_shop, order, "hold_lost")
    assert await paid_shop.stock_levels("cup") == (8, 2, 0)
    first = await paid_shop.get(f"{path}/payments/1")
    assert (first["state"], first["failure"]) == ("voided", "hold_lost")
    await paid_shop.assert_audit_clean()
    await paid_shop.pay(order)
    await paid_shop.wait_for_order(order, state="confirmed", payment_status="paid")
    assert await paid_shop.stock_levels("cup") == (8, 0, 2)
    await paid_shop.post_ok(paid_shop.staff, f"{path}/shipments", SHIPMENT)
    await paid_shop.assert_audit_clean()


class _DecliningProvider(SandboxProvider):
    """A provider that reports an expired hold as declined, as some real ones do."""

    async def find(self, lookup: Lookup, *, traceparent: str | None = None) -> Result | None:
        result = await super().find(lookup, traceparent=traceparent)
        if isinstance(result, Succeeded) and result.charge.is_voided:
            return Declined(DeclineCode.VOIDED, "expired", result.charge.id)
        return result


async def test_hold_reported_as_declined_is_treated_as_lost(paid_shop: PaidShop) -> None:
    await paid_shop.stop_workers()
    url = str(paid_shop.psp.make_url(""))
    paid_shop.provider = _DecliningProvider(paid_shop.session, url, API_KEY, [WEBHOOK_SECRET], timeout_s=PATIENCE_S)
    paid_shop.start_workers(1)
    order = await _paid_order(paid_shop, capture="manual")
    await act_at_provider(paid_shop, "lapse", api="control")
    await paid_shop.wait_for_order(order, state="pending_payment")
    await paid_shop.pay(order)
    await paid_shop.wait_for_order(order, state="confirmed", payment_status="paid")


async def test_new_payment_excludes_cancelled_lines(paid_shop: PaidShop) -> None:
    order = await paid_shop.place_order({"cup": 2, "pot": 1})
    await paid_shop.pay(order, capture="manual")
    await paid_shop.wait_for_order(order, state="confirmed")
    lines = {"lines": [{"sku": "pot", "quantity": 1}], "reason": "dropped"}
    await paid_shop.post_ok(paid_shop.staff, f"/v1/orders/{order['id']}/cancel-lines", lines)
    await act_at_provider(paid_shop, "lapse", api="control")
    await paid_shop.wait_for_order(order, state="pending_payment")
    second = await paid_shop.pay(order)
    assert second["amount"] == 2500
    await paid_shop.wait_for_order(order, state="confirmed", payment_status="paid", captured=2500)
    await paid_shop.assert_audit_clean()


async def test_order_expires_if_not_paid_again_after_hold_is_lost(
    paid_shop: PaidShop, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("services.orders.rules.payment_rules.PAY_AGAIN_WINDOW_MS", 200)
    order = await _paid_order(paid_shop, capture="manual")
    await act_at_provider(paid_shop, "lapse", api="control")
    await paid_shop.wait_for_order(order, state="expired")
    assert await paid_shop.stock_levels("cup") == (10, 0, 0)
    await paid_shop.assert_audit_clean()


async def test_reconciliation_finds_changes_without_webhooks(
    store: kvstore.Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Both the confirmed and the completed orders span more than one page."""
    monkeypatch.setattr(reconciliation_rounds, "PAGE_SIZE", 2)
    monkeypatch.setattr(reconciliation_rounds, "PAGE_DELAY_MS", 10)
    monkeypatch.setattr(reconciliation_rounds, "ROUND_INTERVAL_MS", 50)
    async with PaidShop(store, tmp_path, webhooks=False) as paid_shop:
        await paid_shop.shop.stock(paid_shop.staff, "cup", 100)
        orders = []
        for number in range(6):
            orders.append(await _paid_order(paid_shop))
            if number < 3:
                path = f"/v1/orders/{orders[-1]['id']}/shipments"
                await paid_shop.post_ok(paid_shop.staff, path, SHIPMENT)
                await paid_shop.post_ok(paid_shop.staff, f"{path}/1/deliver")
            await act_at_provider(paid_shop, "refunds", {"amount": 100 + number, "currency": "EUR"})
        assert not [order for order in orders if (await paid_shop.get(f"/v1/orders/{order['id']}"))["refunded"]]
        for _ in range(2):  # a second call, as from another worker, must not duplicate the jobs
            await reconciliation_rounds.ensure_reconciliation_jobs(store)
        for number, order in enumerate(orders):
            await paid_shop.wait_for_order(order, refunded=100 + number)
        await paid_shop.stop_workers()
        keys = [record.key async for record in store.scan(prefix=QUEUE.jobs_prefix)]
        assert sum(reconciliation_rounds.RECONCILE_JOB.encode() in key for key in keys) == len(
            reconciliation_rounds.ROUNDS
        )
        await paid_shop.assert_audit_clean()


async def test_reconciliation_finds_chargeback_on_cancelled_order(
    store: kvstore.Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reconciliation_rounds, "PAGE_DELAY_MS", 10)
    monkeypatch.setattr(reconciliation_rounds, "ROUND_INTERVAL_MS", 50)
    async with PaidShop(store, tmp_path, webhooks=False) as paid_shop:
        await paid_shop.shop.stock(paid_shop.staff, "cup", 100)
        order = await _paid_order(paid_shop)
        await paid_shop.post_ok(paid_shop.staff, f"/v1/orders/{order['id']}/cancel", {"reason": "changed my mind"})
        await paid_shop.wait_for_order(order, state="cancelled", refunded=2500)
        await act_at_provider(paid_shop, "chargeback", {"amount": 2500}, api="control")
        await reconciliation_rounds.ensure_reconciliation_jobs(store)
        await _wait_for_attention(paid_shop, order, "given_twice")
        await paid_shop.assert_audit_clean()


async def test_reconciliation_skips_orders_past_the_chargeback_window(
    store: kvstore.Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with PaidShop(store, tmp_path, webhooks=False) as paid_shop:
        await paid_shop.shop.stock(paid_shop.staff, "cup", 100)
        order = await _paid_order(paid_shop)
        path = f"/v1/orders/{order['id']}/shipments"
        await paid_shop.post_ok(paid_shop.staff, path, SHIPMENT)
        await paid_shop.post_ok(paid_shop.staff, f"{path}/1/deliver")
        await paid_shop.stop_workers()
        monkeypatch.setattr(reconciliation_rounds, "CHARGEBACK_WINDOW_MS", 0)
        job = unstable.Job(reconciliation_rounds.RECONCILE_JOB, "completed", 1, 1)
        await store.txn(success=[job_put(job)])
        record = await store.get(job_put(job).key)
        assert record is not None
        await reconciliation_rounds.reconcile_page(store, create_job_run(store, Service.ORDERS, record))
        (remaining,) = (await store.range(prefix=QUEUE.jobs_prefix)).records
        assert decode_job(remaining.value).kind == reconciliation_rounds.RECONCILE_JOB


@pytest.mark.parametrize("is_regular", [True, False])
async def test_failed_lookup_is_retried_unless_it_is_periodic(paid_shop: PaidShop, is_regular: bool) -> None:
    """Periodic checks recur anyway, so a provider outage must not leave a retry job for every order."""
    order = await _paid_order(paid_shop)
    await paid_shop.stop_workers()
    store = paid_shop.shop.store
    subject = f"{order['id']}-1"
    await store.delete_prefix(QUEUE.jobs_prefix)
    job_write = jobs.put(Service.ORDERS, "payment", subject, once=True, is_regular=is_regular)
    await store.txn(success=[job_write])
    # Nothing listens on port 1.
    paid_shop.provider = SandboxProvider(paid_shop.session, "http://127.0.0.1:1", API_KEY, [WEBHOOK_SECRET])
    paid_shop.start_workers(1)

    async def is_job_done() -> bool:
        return await store.get(job_write.key) is None

    await until(is_job_done, PATIENCE_S, "the job to finish", poll_s=0.02)
    await paid_shop.stop_workers()
    remaining = [decode_job(record.value).kind for record in (await store.range(prefix=QUEUE.jobs_prefix)).records]
    assert remaining == ([] if is_regular else ["payment"])


async def test_repeated_requests_during_provider_outage_leave_one_job(
    paid_shop: PaidShop, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Regression test: every return from the bank's page used to add a job that was retried for hours."""
    # Keep the whole test within one polling interval.
    monkeypatch.setattr("services.orders.payments.payment_jobs.POLL_RETRY_WINDOW_MS", 10**13)
    order = await _paid_order(paid_shop)
    await paid_shop.stop_workers()
    store = paid_shop.shop.store
    await store.delete_prefix(QUEUE.jobs_prefix)
    # Nothing listens on port 1.
    paid_shop.provider = SandboxProvider(paid_shop.session, "http://127.0.0.1:1", API_KEY, [WEBHOOK_SECRET])
    paid_shop.start_workers(1)

    async def is_job_done() -> bool:
        return await store.get(QUEUE.key("payment", f"{order['id']}-1", 0)) is None

    for _ in range(3):
        await paid_shop.post_ok(paid_shop.buyer, f"/v1/orders/{order['id']}/payments/1/complete")
        await until(is_job_done, PATIENCE_S, "the job to finish", poll_s=0.02)
    await paid_shop.stop_workers()
    assert len((await store.range(prefix=QUEUE.jobs_prefix)).records) == 1
