"""Changes at the provider that the shop did not request: manual refunds and voids, chargebacks and expired holds."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

import kvstore
from demo.sandbox.adapter import SandboxProvider
from demo.sandbox.webhooks import Webhooks
from kvstore import unstable
from services.admin.audit.run import audit
from services.orders.payments import reconciliation_rounds
from services.orders.providers.provider import DeclineCode, Declined, Lookup, Result, Succeeded
from services.shared.store.owners import Service
from services.shared.work import jobs
from tests.support.patience import PATIENCE_S
from tests.support.rig.cluster import until
from tests.support.shop.job_runs import decode_job, run_of, write_of
from tests.support.shop.paid_shop import PaidShop
from tests.support.shop.psp import API_KEY, WEBHOOK_SECRET
from tests.support.shop.shop import problem

SHIPMENT = {"lines": [{"sku": "cup", "quantity": 2}], "carrier": "Post", "tracking": "P"}


async def _at_the_desk(paid: PaidShop, what: str, body: dict[str, Any] | None = None, at: str = "v1") -> None:
    """Perform `action` on the latest charge directly at the provider, bypassing the shop."""
    charge = (await paid.charges())[-1]
    headers = {"Authorization": f"Bearer {API_KEY}", "Idempotency-Key": f"desk-{what}-{charge.id}"}
    url = paid.psp.make_url(f"/{at}/charges/{charge.id}/{what}")
    async with paid.session.post(url, json=body or {}, headers=headers) as response:
        assert response.status in (200, 201), await response.text()


async def _needs_attention(paid: PaidShop, order: dict[str, Any], code: str) -> None:
    async def does() -> bool:
        details = await paid.get(f"/v1/orders/{order['id']}/details", paid.staff)
        return code in details["attention_codes"]

    await until(does, PATIENCE_S, f"the order needs attention: {code}", poll_s=0.02)


async def _auditor_agrees(paid: PaidShop) -> None:
    report = await audit(paid.shop.store, paid.books)
    assert report.is_clean, report.violations


async def _paid(paid: PaidShop, token: str = "tok_ok", **more: str) -> dict[str, Any]:
    order = await paid.placed()
    await paid.paid(order, token, **more)
    return await paid.becomes(order, payment_status="authorised" if more else "paid")


@pytest.mark.parametrize("amount", [2500, 700])
async def test_a_refund_at_the_provider_is_noticed_and_the_order_is_not_shipped(paid: PaidShop, amount: int) -> None:
    order = await _paid(paid)
    path = f"/v1/orders/{order['id']}"
    await _at_the_desk(paid, "refunds", {"amount": amount, "currency": "EUR"})
    await _needs_attention(paid, order, "refunded_at_provider")
    await problem(await paid.say(paid.staff, f"{path}/shipments", SHIPMENT), 409, "order_held")
    (refund,) = await paid.get(f"{path}/refunds")
    assert (refund["state"], refund["amount"], refund["origin"]) == ("succeeded", amount, "provider")
    await _auditor_agrees(paid)
    await paid.did(paid.staff, f"{path}/release")
    response = await paid.say(paid.staff, f"{path}/shipments", SHIPMENT)
    assert response.status == (409 if amount == 2500 else 201), await response.text()


@pytest.mark.parametrize("is_told", [True, False])
async def test_a_refund_that_fails_after_it_succeeded_is_owed_again(
    paid: PaidShop, monkeypatch: pytest.MonkeyPatch, is_told: bool
) -> None:
    order = await _paid(paid)
    path = f"/v1/orders/{order['id']}"
    await paid.did(paid.buyer, f"{path}/cancel", {"reason": "no"})
    await paid.becomes(order, state="cancelled")
    if not is_told:
        monkeypatch.setattr(Webhooks, "deliver", lambda *_: None)
    await paid.fail_refund()
    if not is_told:  # queue the same job that reconciliation would
        await paid.did(paid.buyer, f"{path}/payments/1/complete")
    await _needs_attention(paid, order, "refund_failed")
    seen = await paid.get(f"{path}/overview")
    assert (seen["order"]["refunded"], seen["balance"]["owed"]) == (0, 2500)
    await _auditor_agrees(paid)
    await paid.did(paid.staff, f"{path}/grants/1/pay", {"via": "provider"})
    await problem(
        await paid.say(paid.staff, f"{path}/grants/1/pay", {"via": "outside", "note": "cash"}), 409, "order_state"
    )
    await paid.becomes(order, refunded=2500)
    await _auditor_agrees(paid)


async def test_an_order_that_was_refunded_at_the_provider_can_be_cancelled(paid: PaidShop) -> None:
    order = await _paid(paid)
    await _at_the_desk(paid, "refunds", {"amount": 700, "currency": "EUR"})
    await _needs_attention(paid, order, "refunded_at_provider")
    await paid.did(paid.buyer, f"/v1/orders/{order['id']}/cancel", {"reason": "no"})
    await paid.becomes(order, state="cancelled", refunded=2500)
    (charge,) = await paid.charges()
    assert charge.refunded == 2500
    await _auditor_agrees(paid)


@pytest.mark.parametrize("amount", [2500, 700])
async def test_a_refund_that_was_already_made_at_the_provider_counts(paid: PaidShop, amount: int) -> None:
    """The charge is fully or partly refunded at the provider before the worker sends the shop's own refund."""
    order = await _paid(paid)
    await paid.stop_workers()
    await paid.did(paid.buyer, f"/v1/orders/{order['id']}/cancel", {"reason": "no"})
    await _at_the_desk(paid, "refunds", {"amount": amount, "currency": "EUR"})
    paid._working = [paid.start_worker()]
    if amount < 2500:  # the provider rejected the full refund, so staff retry for the remainder
        await _needs_attention(paid, order, "refunded_at_provider")
        await paid.did(paid.staff, f"/v1/orders/{order['id']}/grants/1/pay", {"via": "provider"})
    await paid.becomes(order, state="cancelled", refunded=2500)
    await _auditor_agrees(paid)


@pytest.mark.parametrize("is_won", [True, False])
async def test_a_chargeback_is_noticed_and_so_is_its_end(paid: PaidShop, is_won: bool) -> None:
    order = await _paid(paid)
    path = f"/v1/orders/{order['id']}"
    await _at_the_desk(paid, "chargeback", at="control")
    await _needs_attention(paid, order, "charged_back")
    await problem(await paid.say(paid.staff, f"{path}/shipments", SHIPMENT), 409, "order_held")
    await _auditor_agrees(paid)
    await _at_the_desk(paid, "chargeback/end", {"won": is_won}, at="control")
    if is_won:
        await _needs_attention(paid, order, "dispute_won")
        await paid.did(paid.staff, f"{path}/release")
        await paid.did(paid.staff, f"{path}/shipments", SHIPMENT)
    else:
        await _needs_attention(paid, order, "dispute_lost")
        await paid.did(paid.staff, f"{path}/release")
        await problem(await paid.say(paid.staff, f"{path}/shipments", SHIPMENT), 409, "not_paid")
        await paid.did(paid.staff, f"{path}/cancel", {"reason": "charged back"})
        await paid.becomes(order, state="cancelled")
    await _auditor_agrees(paid)


async def test_a_chargeback_that_is_won_after_the_order_was_cancelled_goes_to_the_customer(paid: PaidShop) -> None:
    order = await _paid(paid)
    await _at_the_desk(paid, "chargeback", at="control")
    await _needs_attention(paid, order, "charged_back")
    await paid.did(paid.buyer, f"/v1/orders/{order['id']}/cancel", {"reason": "no"})
    await paid.becomes(order, state="cancelled")
    await _at_the_desk(paid, "chargeback/end", {"won": True}, at="control")
    await _needs_attention(paid, order, "dispute_won")
    await paid.becomes(order, refunded=2500)
    (charge,) = await paid.charges()
    assert (charge.refunded, charge.charged_back) == (2500, 0)
    await _auditor_agrees(paid)


async def test_the_auditor_accepts_a_chargeback_after_a_refund_by_transfer(paid: PaidShop) -> None:
    order = await _paid(paid, "tok_refund_fails")
    path = f"/v1/orders/{order['id']}"
    await paid.did(paid.buyer, f"{path}/cancel", {"reason": "no"})
    await _needs_attention(paid, order, "refund_failed")
    await paid.did(paid.staff, f"{path}/grants/1/pay", {"via": "outside", "note": "by transfer"})
    await paid.becomes(order, state="cancelled")
    await _at_the_desk(paid, "chargeback", at="control")
    await _needs_attention(paid, order, "given_twice")
    await _auditor_agrees(paid)
    await _at_the_desk(paid, "chargeback/end", {"won": True}, at="control")
    await _needs_attention(paid, order, "dispute_won")
    await _auditor_agrees(paid)


async def test_a_refund_and_a_chargeback_count_as_paid_back_twice(paid: PaidShop) -> None:
    """Regression test: such a charge used to be rejected as inconsistent, so it was never reported."""
    order = await _paid(paid)
    await paid.did(paid.staff, f"/v1/orders/{order['id']}/refunds", {"reason": "broken", "amount": 700})
    await paid.becomes(order, refunded=700, payment_status="partially_refunded")
    await _at_the_desk(paid, "chargeback", {"amount": 2500}, at="control")
    await _needs_attention(paid, order, "given_twice")
    await paid.becomes(order, refunded=700)
    await _auditor_agrees(paid)
    await _at_the_desk(paid, "chargeback/end", {"won": True}, at="control")
    await _needs_attention(paid, order, "dispute_won")
    await paid.becomes(order, refunded=700)
    await _auditor_agrees(paid)


async def test_a_capture_made_at_the_provider_counts(paid: PaidShop) -> None:
    order = await _paid(paid, capture="manual")
    await _at_the_desk(paid, "captures", {"amount": 1000, "currency": "EUR"})
    await paid.becomes(order, payment_status="partially_paid", captured=1000)
    await _auditor_agrees(paid)


@pytest.mark.parametrize("how", ["lapse", "void", "capture of what has lapsed"])
async def test_a_hold_that_is_gone_lets_the_customer_pay_again(paid: PaidShop, how: str) -> None:
    order = await _paid(paid, capture="manual")
    path = f"/v1/orders/{order['id']}"
    if how == "void":
        await _at_the_desk(paid, "void")
    elif how == "lapse":
        await _at_the_desk(paid, "lapse", at="control")
    else:
        await paid.stop_workers()
        await _at_the_desk(paid, "lapse", at="control")
        await paid.did(paid.staff, f"{path}/payments/1/capture", {})
        paid._working = [paid.start_worker()]
    found = await paid.becomes(order, state="pending_payment", payment_status="none")
    assert found["expires_at"] > order["created_at"]
    await _needs_attention(paid, order, "hold_lost")
    assert await paid.stock_of("cup") == (8, 2, 0)
    first = await paid.get(f"{path}/payments/1")
    assert (first["state"], first["failure"]) == ("voided", "hold_lost")
    await _auditor_agrees(paid)
    await paid.paid(order)
    await paid.becomes(order, state="confirmed", payment_status="paid")
    assert await paid.stock_of("cup") == (8, 0, 2)
    await paid.did(paid.staff, f"{path}/shipments", SHIPMENT)
    await _auditor_agrees(paid)


class _SaysDeclined(SandboxProvider):
    """A provider that reports an expired hold as declined, as some real ones do."""

    async def find(self, lookup: Lookup, *, traceparent: str | None = None) -> Result | None:
        found = await super().find(lookup, traceparent=traceparent)
        if isinstance(found, Succeeded) and found.charge.is_voided:
            return Declined(DeclineCode.VOIDED, "expired", found.charge.id)
        return found


async def test_a_hold_that_the_provider_reports_as_declined_has_ended(paid: PaidShop) -> None:
    await paid.stop_workers()
    url = str(paid.psp.make_url(""))
    paid.provider = _SaysDeclined(paid.session, url, API_KEY, [WEBHOOK_SECRET], timeout_s=PATIENCE_S)
    paid._working = [paid.start_worker()]
    order = await _paid(paid, capture="manual")
    await _at_the_desk(paid, "lapse", at="control")
    await paid.becomes(order, state="pending_payment")
    await paid.paid(order)
    await paid.becomes(order, state="confirmed", payment_status="paid")


async def test_a_new_payment_covers_only_the_lines_that_are_not_cancelled(paid: PaidShop) -> None:
    order = await paid.placed({"cup": 2, "pot": 1})
    await paid.paid(order, capture="manual")
    await paid.becomes(order, state="confirmed")
    lines = {"lines": [{"sku": "pot", "quantity": 1}], "reason": "dropped"}
    await paid.did(paid.staff, f"/v1/orders/{order['id']}/cancel-lines", lines)
    await _at_the_desk(paid, "lapse", at="control")
    await paid.becomes(order, state="pending_payment")
    second = await paid.paid(order)
    assert second["amount"] == 2500
    await paid.becomes(order, state="confirmed", payment_status="paid", captured=2500)
    await _auditor_agrees(paid)


async def test_an_order_whose_hold_is_gone_expires(paid: PaidShop, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("services.orders.rules.payment_rules.PAY_AGAIN_MS", 200)
    order = await _paid(paid, capture="manual")
    await _at_the_desk(paid, "lapse", at="control")
    await paid.becomes(order, state="expired")
    assert await paid.stock_of("cup") == (10, 0, 0)
    await _auditor_agrees(paid)


async def test_the_reconciliation_finds_changes_without_a_webhook(
    store: kvstore.Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Both the confirmed and the completed orders span more than one page."""
    monkeypatch.setattr(reconciliation_rounds, "PAGE_SIZE", 2)
    monkeypatch.setattr(reconciliation_rounds, "PAGE_DELAY_MS", 10)
    monkeypatch.setattr(reconciliation_rounds, "ROUND_MS", 50)
    async with PaidShop(store, tmp_path, webhooks=False) as paid:
        await paid.shop.stock(paid.staff, "cup", 100)
        orders = []
        for number in range(6):
            orders.append(await _paid(paid))
            if number < 3:
                path = f"/v1/orders/{orders[-1]['id']}/shipments"
                await paid.did(paid.staff, path, SHIPMENT)
                await paid.did(paid.staff, f"{path}/1/deliver")
            await _at_the_desk(paid, "refunds", {"amount": 100 + number, "currency": "EUR"})
        assert not [order for order in orders if (await paid.get(f"/v1/orders/{order['id']}"))["refunded"]]
        for _ in range(2):  # a second call, as from another worker, must not duplicate the jobs
            await reconciliation_rounds.ensure_reconciliation_jobs(store)
        for number, order in enumerate(orders):
            await paid.becomes(order, refunded=100 + number)
        await paid.stop_workers()
        keys = [
            record.key
            async for record in store.scan(
                jobs.queue_of(Service.ORDERS).jobs_prefix, kvstore.prefix_end(jobs.queue_of(Service.ORDERS).jobs_prefix)
            )
        ]
        assert sum(reconciliation_rounds.RECONCILE_JOB.encode() in key for key in keys) == len(
            reconciliation_rounds.ROUNDS
        )
        await _auditor_agrees(paid)


async def test_the_reconciliation_finds_a_chargeback_of_a_cancelled_order(
    store: kvstore.Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reconciliation_rounds, "PAGE_DELAY_MS", 10)
    monkeypatch.setattr(reconciliation_rounds, "ROUND_MS", 50)
    async with PaidShop(store, tmp_path, webhooks=False) as paid:
        await paid.shop.stock(paid.staff, "cup", 100)
        order = await _paid(paid)
        await paid.did(paid.staff, f"/v1/orders/{order['id']}/cancel", {"reason": "changed my mind"})
        await paid.becomes(order, state="cancelled", refunded=2500)
        await _at_the_desk(paid, "chargeback", {"amount": 2500}, at="control")
        await reconciliation_rounds.ensure_reconciliation_jobs(store)
        await _needs_attention(paid, order, "given_twice")
        await _auditor_agrees(paid)


async def test_the_reconciliation_skips_orders_completed_long_ago(
    store: kvstore.Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with PaidShop(store, tmp_path, webhooks=False) as paid:
        await paid.shop.stock(paid.staff, "cup", 100)
        order = await _paid(paid)
        path = f"/v1/orders/{order['id']}/shipments"
        await paid.did(paid.staff, path, SHIPMENT)
        await paid.did(paid.staff, f"{path}/1/deliver")
        await paid.stop_workers()
        monkeypatch.setattr(reconciliation_rounds, "CHARGEBACK_WINDOW_MS", 0)
        job = unstable.Job(reconciliation_rounds.RECONCILE_JOB, "completed", 1, 1)
        await store.txn(success=[write_of(job)])
        record = await store.get(write_of(job).key)
        assert record is not None
        await reconciliation_rounds.reconcile_page(store, run_of(store, Service.ORDERS, record))
        (left,) = (await store.range(prefix=jobs.queue_of(Service.ORDERS).jobs_prefix)).records
        assert decode_job(left.value).kind == reconciliation_rounds.RECONCILE_JOB


@pytest.mark.parametrize("is_regular", [True, False])
async def test_a_failed_look_is_repeated_only_if_a_webhook_asked_for_it(paid: PaidShop, is_regular: bool) -> None:
    """Periodic checks recur anyway, so a provider outage must not leave a retry job for every order."""
    order = await _paid(paid)
    await paid.stop_workers()
    store, subject = paid.shop.store, f"{order['id']}-1"
    for record in (await store.range(prefix=jobs.queue_of(Service.ORDERS).jobs_prefix)).records:
        await store.delete(record.key)
    asked = jobs.put(Service.ORDERS, "payment", subject, once=True, is_regular=is_regular)
    await store.txn(success=[asked])
    # Nothing listens on port 1.
    paid.provider = SandboxProvider(paid.session, "http://127.0.0.1:1", API_KEY, [WEBHOOK_SECRET])
    paid._working = [paid.start_worker()]

    async def has_ended() -> bool:
        return await store.get(asked.key) is None

    await until(has_ended, PATIENCE_S, "the job finishes", poll_s=0.02)
    await paid.stop_workers()
    left = [
        decode_job(record.value).kind
        for record in (await store.range(prefix=jobs.queue_of(Service.ORDERS).jobs_prefix)).records
    ]
    assert left == ([] if is_regular else ["payment"])


async def test_repeated_requests_during_an_outage_of_the_provider_leave_one_job(
    paid: PaidShop, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Regression test: every return from the bank's page used to add a job that was retried for hours."""
    monkeypatch.setattr(
        "services.orders.payments.payment_jobs.POLL_AGAIN_MS", 10**13
    )  # keep the whole test within one polling interval
    order = await _paid(paid)
    await paid.stop_workers()
    store = paid.shop.store
    for record in (await store.range(prefix=jobs.queue_of(Service.ORDERS).jobs_prefix)).records:
        await store.delete(record.key)
    # Nothing listens on port 1.
    paid.provider = SandboxProvider(paid.session, "http://127.0.0.1:1", API_KEY, [WEBHOOK_SECRET])
    paid._working = [paid.start_worker()]

    async def has_ended() -> bool:
        return await store.get(jobs.queue_of(Service.ORDERS).key("payment", f"{order['id']}-1", 0)) is None

    for _ in range(3):
        await paid.did(paid.buyer, f"/v1/orders/{order['id']}/payments/1/complete")
        await until(has_ended, PATIENCE_S, "the job finishes", poll_s=0.02)
    await paid.stop_workers()
    assert len((await store.range(prefix=jobs.queue_of(Service.ORDERS).jobs_prefix)).records) == 1
