"""Checks that all outstanding background work has a durable job.

A running job satisfies the checks, because its record remains until it finishes. A dead-lettered job does too, because
it is visible to staff.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

import msgspec

from kvstore import unstable
from services.admin.audit.findings import Difference, declare
from services.admin.audit.orders.money import is_queued
from services.admin.audit.orders.order_case import ORDER_CHECKS, DurableJobs, OrderRecords
from services.admin.audit.view import View
from services.orders.jobs import DEAD_LETTER_REASONS
from services.orders.payments.lost_webhooks import CHANGES_JOB
from services.orders.payments.reconciliation_rounds import JOBS_CREATED_KEY, RECONCILE_JOB, ROUNDS
from services.shared.store.owners import Service
from services.shared.work.jobs import queue_of

UNFINISHED_STATES: Final = ("created", "authorising", "unknown", "requires_action", "capturing", "voiding")
UNDECIDED_STATES: Final = ("authorising", "unknown", "requires_action", "voiding")
_QUEUE: Final = queue_of(Service.ORDERS)
JOBS: Final = _QUEUE.jobs_prefix
DEAD_LETTERS: Final = _QUEUE.parked_prefix
_decode_job = msgspec.json.Decoder(unstable.Job).decode
_decode_dead_letter = msgspec.json.Decoder(unstable.ParkedJob).decode

DEAD_LETTER_REASON_CHECK: Final = declare(
    "parked_reason", "Every dead-lettered job has a documented reason other than `internal`."
)
MISSING_RECONCILIATION: Final = declare(
    "forgotten_reconciliation", "Each periodic reconciliation with the payment provider has a scheduled job."
)
JOB_KEY: Final = declare("job_key", "The key of each durable job matches its kind, subject and due time.")


@ORDER_CHECKS("forgotten_expiry")
def missing_expiry_job(case: OrderRecords) -> Iterator[Difference]:
    """An unpaid order has an expiry job, unless it is waiting for stock or for the result of a payment. In the latter
    case, the payment's job expires the order."""
    if case.order.state != "pending_payment" or any(payment.state in UNDECIDED_STATES for payment in case.payments):
        return
    if not (case.jobs.has("expire", str(case.order.id)) or case.order.waits_for_stock):
        yield Difference(case.key, f"a job expire/{case.order.id}", "none")


@ORDER_CHECKS("forgotten_payment")
def missing_payment_job(case: OrderRecords) -> Iterator[Difference]:
    """Every unfinished payment has a job, unless it is queued behind another payment or is waiting for stock."""
    for payment in case.payments:
        if is_queued(case, payment) or (case.order.waits_for_stock and payment.state == "requires_action"):
            continue
        subject = f"{case.order.id}-{payment.attempt}"
        if payment.state in UNFINISHED_STATES and not case.jobs.has("payment", subject):
            yield Difference(case.child_key("payment", payment.attempt), f"a job payment/{subject}", "none")


@ORDER_CHECKS("forgotten_refund")
def missing_refund_job(case: OrderRecords) -> Iterator[Difference]:
    """Every pending refund has a job."""
    for refund in case.refunds:
        subject = f"{case.order.id}-{refund.number}"
        if refund.state == "pending" and not case.jobs.has("refund", subject):
            yield Difference(case.child_key("refund", refund.number), f"a job refund/{subject}", "none")


@ORDER_CHECKS("forgotten_cancellation")
def stalled_cancellation(case: OrderRecords) -> Iterator[Difference]:
    """An order that is being cancelled has an unfinished payment or refund, or an open grant for staff to pay."""
    order = case.order
    if order.state != "cancelling":
        return
    unfinished = [payment.attempt for payment in case.payments if payment.state in UNFINISHED_STATES]
    has_open_grant = any(grant.state == "open" for grant in case.grants)
    if not unfinished and not order.refunds_pending and not has_open_grant:
        yield Difference(case.key, "an unfinished payment or refund", "none")


async def check_reconciliation_jobs(view: View, jobs: DurableJobs) -> None:
    """Check that periodic reconciliation is still scheduled, if a worker has ever started it."""
    start_marker = await view.get([JOBS_CREATED_KEY], keys_only=True)
    for state in ROUNDS:
        if start_marker != [None] and not jobs.has(RECONCILE_JOB, state):
            view.findings.add(MISSING_RECONCILIATION, JOBS_CREATED_KEY, f"a job {RECONCILE_JOB}/{state}", "none")
    async for record in view.scan(JOBS_CREATED_KEY + b"/"):
        provider = record.key[len(JOBS_CREATED_KEY) + 1 :].decode(errors="replace")
        if not jobs.has(CHANGES_JOB, provider):
            view.findings.add(MISSING_RECONCILIATION, record.key, f"a job {CHANGES_JOB}/{provider}", "none")


async def read_jobs(view: View) -> DurableJobs:
    """Read and check all jobs."""
    scheduled_jobs: set[str] = set()
    async for record in view.scan(JOBS):
        job = view.decode(_decode_job, record)
        if job is not None:
            scheduled_jobs.add(f"{job.kind}/{job.subject}")
            expected = _QUEUE.key(job.kind, job.subject, job.due_ms).decode()
            if record.key != expected.encode():
                view.findings.add(JOB_KEY, record.key, expected, record.key.decode(errors="replace"))
    dead_letters: set[str] = set()
    async for record in view.scan(DEAD_LETTERS):
        entry = view.decode(_decode_dead_letter, record)
        if entry is not None:
            dead_letters.add(f"{entry.job.kind}/{entry.job.subject}")
            if entry.code not in DEAD_LETTER_REASONS:
                view.findings.add(
                    DEAD_LETTER_REASON_CHECK, record.key, "a documented reason", f"{entry.code}: {entry.detail}"
                )
    return DurableJobs(frozenset(scheduled_jobs), frozenset(dead_letters))
