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
from demo.sandbox.adapter import CARD, PAGE, QR_CODE
from demo.shoppers.ledger import Ledger
from kvstore import unstable
from services.contracts.orders import HoldReason
from services.contracts.states import LIVE, PaymentState, RefundState
from services.orders.order.order_store import OrderStore
from services.orders.payments.lost_webhooks import CHANGES_JOB
from services.orders.payments.reconciliation_rounds import RECONCILE_JOB, ROUNDS
from services.orders.records.orders import ATTENTION, PAYMENTS, Payment, Refund, decode_payment, decode_refund, part_key
from services.orders.rules.draft import PAYMENT_JOB
from services.orders.rules.payment_rules import PAID_TWICE
from services.shared.store.ids import now_ms
from services.shared.store.owners import Service
from services.shared.work import jobs
from tests.campaigns.chaos_shop.provider import ProviderControl
from tests.campaigns.chaos_shop.stripe_server import FailingStripe
from tests.campaigns.runner import run_concurrently
from tests.support.rig.cluster import until

REFUNDS: Final = b"orders/refund/"
_PAID_LATE: Final = 0.7  # of voided hosted-page and QR payments
_FAILS_LATER: Final = {"sandbox": 0.15, "stripe": 0.6}  # higher for Stripe, which sees fewer refunds
_SUSPECT: Final = 0.15  # of captured sandbox card payments; includes fraud warnings
_DECIDED_AFTER_S: Final = 10.0  # long enough for staff and customers to act on a disputed order
_AFTER_S: Final = 3.0  # short enough that the order may still be changing
_WATCH_AGAIN_S: Final = 0.5
_QUEUE: Final = jobs.queue_of(Service.ORDERS)


class LateMoney:
    """Watches the orders store and injects late events.

    Late payments and failed refunds are recorded in the ledger first, so that it accepts only those.
    """

    def __init__(
        self, store: kvstore.Client, sandbox: ProviderControl, stripe: FailingStripe, ledger: Ledger, seed: int
    ) -> None:
        self._store, self._sandbox, self._stripe, self._ledger = store, sandbox, stripe, ledger
        self._chance = Random(f"{seed} late money")
        self._seen: set[bytes] = set()
        self.holds: set[tuple[bytes, str]] = set()
        """The holds observed so far, as (index key, reason)."""
        self.refunded_at_desk: set[str] = set()
        """Duplicate charges that staff refunded directly at the provider."""

    async def run(self) -> None:
        """Inject events until cancelled."""
        async with asyncio.TaskGroup() as group:

            async def payments() -> None:
                async for record in self._changes(PAYMENTS):
                    one = decode_payment(record.value)
                    is_closed = one.state is PaymentState.VOIDED and one.provider in (PAGE.name, QR_CODE.name)
                    if is_closed and one.charge and self._is_chosen(record.key, _PAID_LATE):
                        group.create_task(self._pay(one))
                    is_paid = one.state is PaymentState.CAPTURED and one.provider == CARD.name
                    if is_paid and self._is_chosen(record.key, _SUSPECT):
                        group.create_task(self._suspect(one))

            async def holds() -> None:
                async for record in self._changes(ATTENTION):
                    self.holds |= {
                        (record.key, code) for code in record.value.decode().split() if code in set(HoldReason)
                    }

            async def refunds() -> None:
                async for record in self._changes(REFUNDS):
                    one = decode_refund(record.value)
                    at = "stripe" if one.provider_id in self._stripe.ledger.objects["refunds"] else "sandbox"
                    is_done = one.state is RefundState.SUCCEEDED and one.provider_id.startswith("re_")
                    if is_done and self._is_chosen(record.key, _FAILS_LATER[at]):
                        group.create_task(self._fail(one, at))

            await run_concurrently(payments(), refunds(), holds())

    async def _changes(self, prefix: bytes) -> AsyncIterator[kvstore.Record]:
        """Yield changed records. Missing some while the store is unavailable is harmless."""
        while True:
            with suppress(kvstore.KvError):
                async with self._store.watch(prefix=prefix, deletes=False) as changes:
                    async for change in changes:
                        assert change.record is not None
                        yield change.record
            await asyncio.sleep(_WATCH_AGAIN_S)

    def _is_chosen(self, key: bytes, share: float) -> bool:
        is_new = key not in self._seen
        self._seen.add(key)
        return is_new and self._chance.random() < share

    async def _pay(self, payment: Payment) -> None:
        await asyncio.sleep(self._chance.uniform(0.0, _AFTER_S))
        self._ledger.paid_late.add((payment.order_id, payment.attempt))
        await self._sandbox.try_to(f"/control/charges/{payment.charge}/pay-late")

    async def _suspect(self, payment: Payment) -> None:
        """Send a fraud warning, or open a full or partial dispute that is won, lost or left open."""
        path, fate = f"/control/charges/{payment.charge}", self._chance.choice(("warned", "open", "won", "lost"))
        await asyncio.sleep(self._chance.uniform(0.0, _AFTER_S))
        if fate == "warned":
            await self._sandbox.try_to(f"{path}/fraud-warning")
            return
        await self._sandbox.try_to(f"{path}/chargeback", self._chance.choice(({}, {"amount": payment.captured // 2})))
        if fate != "open":
            await asyncio.sleep(self._chance.uniform(0.0, _DECIDED_AFTER_S))
            await self._sandbox.try_to(f"{path}/chargeback/end", {"won": fate == "won"})

    async def _fail(self, refund: Refund, at: str) -> None:
        await asyncio.sleep(self._chance.uniform(0.0, _AFTER_S))
        self._ledger.refunds_failed[refund.order_id] += refund.amount
        if at == "stripe":
            self._stripe.ledger.fail_refund(refund.provider_id)
        else:
            await self._sandbox.try_to(f"/control/refunds/{refund.provider_id}/fail")

    async def refund_second_payments(self) -> None:
        """Refund the duplicate payments that the shop has flagged, as staff would. The auditor reports any others."""
        for order_id, attempt in sorted(self._ledger.paid_late):
            found = await OrderStore(self._store).read(order_id)
            assert found is not None
            payment = found.payments[attempt]
            is_asked = PAID_TWICE in found.order.attention_codes and payment.state not in LIVE
            if is_asked and not payment.flow.is_manual and await self._sandbox.refund_at_desk(payment.charge):
                self.refunded_at_desk.add(payment.charge)


async def pass_an_hour(store: kvstore.Client, within_s: float) -> None:
    """Run the jobs that compensate for lost webhooks now, and wait for a full reconciliation of all orders.

    Raises `AssertionError` after `timeout_s`.
    """
    for record, job in await _planned(store, lambda job: job.kind in (PAYMENT_JOB, CHANGES_JOB)):
        if job.kind == PAYMENT_JOB:
            payment = await store.get(part_key("payment", *map(int, job.subject.split("-"))))
            if payment is None or decode_payment(payment.value).state in LIVE:
                continue
        await _make_due(store, record, job)
    starts: dict[str, set[int]] = {state: set() for state in ROUNDS}  # a round is over once the next is scheduled

    async def have_ended() -> bool:
        for record, job in await _planned(store, lambda job: job.kind == RECONCILE_JOB):
            if job.arguments["state"] == job.subject and not job.arguments["after"]:
                starts[job.subject].add(job.arguments["began_ms"])
            if len(starts[job.subject]) < 2:
                await _make_due(store, record, job)
        return all(len(times) >= 2 for times in starts.values())

    await until(have_ended, within_s, "reconciliation covers all orders", poll_s=0.02)


async def _planned(
    store: kvstore.Client, is_wanted: Callable[[unstable.Job], bool]
) -> list[tuple[kvstore.Record, unstable.Job]]:
    found = [(record, _QUEUE.read(record)) async for record in store.scan(prefix=_QUEUE.jobs_prefix)]
    return [(record, job) for record, job in found if job is not None and job.due_ms > now_ms() and is_wanted(job)]


async def _make_due(store: kvstore.Client, record: kvstore.Record, job: unstable.Job) -> None:
    moved: list[kvstore.Operation] = [kvstore.Delete(record.key), _QUEUE.write(replace(job, due_ms=now_ms()))]
    await store.txn(compare=[kvstore.unchanged(record.key, record.mod_revision)], success=moved)
