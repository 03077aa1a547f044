"""Payment events that follow an apparently final result: late payments, failed refunds, fraud warnings and disputes.

If the webhook for such an event is lost, the shop only notices an hour later. Instead of waiting,
`fast_forward_reconciliation` makes the shop's existing jobs due.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import suppress
from random import Random
from typing import Final

from msgspec.structs import replace

import kvstore
from bench.rig.cluster import until
from demo.sandbox.adapter import CARD, PAGE, QR_CODE
from demo.shoppers.ledger import Ledger
from kvstore import unstable
from services.contracts.orders import HoldReason
from services.contracts.states import LIVE_STATES, PaymentState, RefundState
from services.orders.order.order_store import OrderStore
from services.orders.payments.lost_webhooks import CHANGES_JOB
from services.orders.payments.reconciliation_rounds import RECONCILE_JOB, ROUNDS
from services.orders.records.orders import (
    ATTENTION_INDEX,
    PAYMENTS,
    Attention,
    Payment,
    Refund,
    decode_payment,
    decode_refund,
    part_key,
)
from services.orders.rules.draft import PAYMENT_JOB
from services.shared.store.ids import now_ms
from services.shared.store.owners import Service
from services.shared.work import jobs
from tests.campaigns.chaos_shop.provider import ProviderControl
from tests.campaigns.chaos_shop.stripe_server import FailingStripe
from tests.campaigns.runner import run_concurrently

REFUNDS: Final = b"orders/refund/"
_LATE_PAYMENT_RATE: Final = 0.7  # of voided hosted-page and QR payments
_REFUND_FAILURE_RATES: Final = {"sandbox": 0.15, "stripe": 0.6}  # higher for Stripe, which sees fewer refunds
_DISPUTE_RATE: Final = 0.15  # of captured sandbox card payments; includes fraud warnings
_DISPUTE_DURATION_MAX_S: Final = 10.0  # long enough for staff and customers to act on a disputed order
_DELAY_MAX_S: Final = 3.0  # short enough that the order may still be changing
_WATCH_RETRY_DELAY_S: Final = 0.5
_QUEUE: Final = jobs.queue_of(Service.ORDERS)


class LateEvents:
    """Watches the orders store and injects late events.

    Late payments and failed refunds are recorded in the ledger first, so that it can tell them from shop bugs.
    """

    def __init__(
        self, store: kvstore.Client, sandbox: ProviderControl, stripe: FailingStripe, ledger: Ledger, seed: int
    ) -> None:
        self._store = store
        self._sandbox = sandbox
        self._stripe = stripe
        self._ledger = ledger
        self._rng = Random(f"{seed} late money")
        self._seen: set[bytes] = set()
        self.holds: set[tuple[bytes, str]] = set()
        """The holds observed so far, as (index key, reason)."""
        self.refunded_duplicates: set[str] = set()
        """Duplicate charges that staff refunded directly at the provider."""

    async def run(self) -> None:
        async with asyncio.TaskGroup() as group:

            async def watch_payments() -> None:
                async for record in self._changes(PAYMENTS):
                    payment = decode_payment(record.value)
                    is_closed = payment.state is PaymentState.VOIDED and payment.provider in (PAGE.name, QR_CODE.name)
                    if is_closed and payment.charge and self._sample_once(record.key, _LATE_PAYMENT_RATE):
                        group.create_task(self._pay_late(payment))
                    is_paid = payment.state is PaymentState.CAPTURED and payment.provider == CARD.name
                    if is_paid and self._sample_once(record.key, _DISPUTE_RATE):
                        group.create_task(self._dispute(payment))

            async def watch_holds() -> None:
                async for record in self._changes(ATTENTION_INDEX):
                    self.holds |= {
                        (record.key, code) for code in record.value.decode().split() if code in set(HoldReason)
                    }

            async def watch_refunds() -> None:
                async for record in self._changes(REFUNDS):
                    refund = decode_refund(record.value)
                    provider = "stripe" if refund.provider_id in self._stripe.ledger.objects["refunds"] else "sandbox"
                    is_done = refund.state is RefundState.SUCCEEDED and refund.provider_id.startswith("re_")
                    if is_done and self._sample_once(record.key, _REFUND_FAILURE_RATES[provider]):
                        group.create_task(self._fail_refund(refund, provider))

            await run_concurrently(watch_payments(), watch_refunds(), watch_holds())

    async def _changes(self, prefix: bytes) -> AsyncIterator[kvstore.Record]:
        """Yield changed records. Missing some while the store is unavailable is harmless."""
        while True:
            with suppress(kvstore.KvError):
                async with self._store.watch(prefix=prefix, deletes=False) as changes:
                    async for change in changes:
                        assert change.record is not None
                        yield change.record
            await asyncio.sleep(_WATCH_RETRY_DELAY_S)

    def _sample_once(self, key: bytes, probability: float) -> bool:
        is_new = key not in self._seen
        self._seen.add(key)
        return is_new and self._rng.random() < probability

    async def _pay_late(self, payment: Payment) -> None:
        await asyncio.sleep(self._rng.uniform(0.0, _DELAY_MAX_S))
        self._ledger.paid_late.add((payment.order_id, payment.attempt))
        await self._sandbox.try_post(f"/control/charges/{payment.charge}/pay-late")

    async def _dispute(self, payment: Payment) -> None:
        """Send a fraud warning, or open a full or partial dispute that is won, lost or left open."""
        path = f"/control/charges/{payment.charge}"
        outcome = self._rng.choice(("warned", "open", "won", "lost"))
        await asyncio.sleep(self._rng.uniform(0.0, _DELAY_MAX_S))
        if outcome == "warned":
            await self._sandbox.try_post(f"{path}/fraud-warning")
            return
        await self._sandbox.try_post(f"{path}/chargeback", self._rng.choice(({}, {"amount": payment.captured // 2})))
        if outcome != "open":
            await asyncio.sleep(self._rng.uniform(0.0, _DISPUTE_DURATION_MAX_S))
            await self._sandbox.try_post(f"{path}/chargeback/end", {"won": outcome == "won"})

    async def _fail_refund(self, refund: Refund, provider: str) -> None:
        await asyncio.sleep(self._rng.uniform(0.0, _DELAY_MAX_S))
        self._ledger.refunds_failed[refund.order_id] += refund.amount
        if provider == "stripe":
            self._stripe.ledger.fail_refund(refund.provider_id)
        else:
            await self._sandbox.try_post(f"/control/refunds/{refund.provider_id}/fail")

    async def refund_duplicate_payments(self) -> None:
        """Refund the duplicate payments that the shop has flagged, as staff would. The auditor reports any others."""
        for order_id, attempt in sorted(self._ledger.paid_late):
            stored = await OrderStore(self._store).read(order_id)
            assert stored is not None
            payment = stored.payments[attempt]
            is_flagged = Attention.PAID_TWICE in stored.order.attention and payment.state not in LIVE_STATES
            if is_flagged and not payment.flow.is_manual and await self._sandbox.refund_directly(payment.charge):
                self.refunded_duplicates.add(payment.charge)


async def fast_forward_reconciliation(store: kvstore.Client, timeout_s: float) -> None:
    """Run the jobs that compensate for lost webhooks now, and wait for a full reconciliation of all orders."""
    for record, job in await _scheduled_jobs(store, lambda job: job.kind in (PAYMENT_JOB, CHANGES_JOB)):
        if job.kind == PAYMENT_JOB:
            payment = await store.get(part_key("payment", *map(int, job.subject.split("-"))))
            if payment is None or decode_payment(payment.value).state in LIVE_STATES:
                continue
        await _make_due(store, record, job)
    start_times: dict[str, set[int]] = {state: set() for state in ROUNDS}  # a round is over once the next is scheduled

    async def all_rounds_finished() -> bool:
        for record, job in await _scheduled_jobs(store, lambda job: job.kind == RECONCILE_JOB):
            if job.arguments["state"] == job.subject and not job.arguments["after"]:
                start_times[job.subject].add(job.arguments["began_ms"])
            if len(start_times[job.subject]) < 2:
                await _make_due(store, record, job)
        return all(len(times) >= 2 for times in start_times.values())

    await until(all_rounds_finished, timeout_s, "reconciliation to cover all orders", poll_s=0.02)


async def _scheduled_jobs(
    store: kvstore.Client, predicate: Callable[[unstable.Job], bool]
) -> list[tuple[kvstore.Record, unstable.Job]]:
    queued = [(record, _QUEUE.read(record)) async for record in store.scan(prefix=_QUEUE.jobs_prefix)]
    return [(record, job) for record, job in queued if job is not None and job.due_ms > now_ms() and predicate(job)]


async def _make_due(store: kvstore.Client, record: kvstore.Record, job: unstable.Job) -> None:
    operations: list[kvstore.Operation] = [kvstore.Delete(record.key), _QUEUE.write(replace(job, due_ms=now_ms()))]
    await store.txn(compare=[kvstore.unchanged(record.key, record.mod_revision)], success=operations)
