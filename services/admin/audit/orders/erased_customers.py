"""Checks that erased customers' orders retain personal data no longer than necessary."""

from __future__ import annotations

from collections.abc import Iterator

from services.admin.audit.findings import Difference
from services.admin.audit.orders.order_case import ORDER_CHECKS, OrderRecords
from services.contracts.orders import is_guest
from services.orders.privacy.erasure import FORGET_CUSTOMER_JOB
from services.orders.rules.draft import FORGET_ORDER_JOB


@ORDER_CHECKS("erased_address")
def erased_address(case: OrderRecords) -> Iterator[Difference]:
    """An erased customer's order retains its address, free text and metadata only while it is unfinished or owes a
    refund, and a job is scheduled to delete them."""
    order = case.order
    if not (order.forget_by_ms and (case.has_address or order.text_key or order.metadata)):
        return
    kind, subject = (FORGET_ORDER_JOB, order.id) if is_guest(order.user_id) else (FORGET_CUSTOMER_JOB, order.user_id)
    if not (order.is_in_progress or (case.has_address and order.owes_refund)):
        yield Difference(case.key, "no personal data", f"personal data, although the order is {order.state}")
    elif not case.jobs.has(kind, str(subject)):
        yield Difference(case.key, f"a job {kind}/{subject}", "none")


@ORDER_CHECKS("erased_proof")
def erased_proof(case: OrderRecords) -> Iterator[Difference]:
    """An order retains hidden evidence for disputes if and only if it has a retention deadline. A job is scheduled to
    delete the evidence, unless a dispute is open."""
    order = case.order
    if case.has_dispute_evidence != bool(order.proof_until_ms):
        yield Difference(case.key, "both evidence and a retention deadline, or neither", "only one of them")
    elif case.has_dispute_evidence and not case.jobs.has(FORGET_ORDER_JOB, str(order.id)) and not order.disputes.open:
        yield Difference(case.key, f"a job {FORGET_ORDER_JOB}/{order.id}", "none")
