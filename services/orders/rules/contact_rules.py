"""Rules for an order's link and email address. See `draft.py` for how rules work."""

from __future__ import annotations

from typing import Final

from services.contracts.orders import HoldReason, is_guest
from services.orders.records.orders import Attention, Order
from services.orders.rules.draft import Draft
from services.shared.problems import Problem

CHECK_CORRECTION_JOB: Final = "check-email-correction"


def has_link(order: Order) -> bool:
    """Return whether the buyer uses a link instead of signing in: they are a guest, or their account was erased."""
    return is_guest(order.user_id) or order.forget_by_ms > 0


def revoke_link(draft: Draft) -> None:
    """Revoke all tokens for an order, which also closes their event streams. Raises `Problem` `order_state`."""
    if not has_link(draft.order):
        raise Problem("order_state", "This order belongs to an account, so it has no guest link")
    draft.set(withdrawn_links=max(draft.now_ms, draft.order.withdrawn_links + 1))
    draft.add_event("order.link_revoked")


def correct_email(draft: Draft, ship_to: bytes, *, is_blocked: bool) -> None:
    """Replace the contact with `ship_to`, an encoded `ShipTo` with the new address. Raises `Problem` `order_state`."""
    if not draft.has_address:
        raise Problem("order_state", "This order's contact details have been erased")
    revoke_link(draft)
    draft.change_address(ship_to, "order.email_changed")
    draft.set(
        is_proved=False, is_email_wrong=False, is_email_rejected=False, email_changed_ms=draft.order.withdrawn_links
    )
    draft.clear_flags(Attention.EMAIL_CORRECTION_LOST, Attention.EMAIL_REJECTED)
    if is_blocked and draft.order.is_in_progress:
        draft.hold(HoldReason.CUSTOMER_BLOCKED)


def follow_account_email(draft: Draft, ship_to: bytes) -> None:
    """Replace the contact with `ship_to`, an encoded `ShipTo` with the account's new address.

    A released order stays released, because its buyer, payment and delivery address are those that staff approved.
    """
    draft.set_contact(ship_to, "order.email_changed")
    draft.set(is_email_rejected=False)
    draft.clear_flags(Attention.EMAIL_REJECTED)


def flag_rejected_email(draft: Draft, email_changed_ms: int) -> None:
    """Flag the order because its mailbox does not exist, at most once for each address.

    `email_changed_ms` is the order's value when the email was sent, because staff may have since corrected the address.
    """
    order = draft.order
    is_current_address = draft.has_address and order.email_changed_ms == email_changed_ms
    if is_current_address and not (order.is_email_rejected or order.has_ended_unpaid):
        draft.set(is_email_rejected=True)
        draft.flag_for_review(Attention.EMAIL_REJECTED)


def check_correction(draft: Draft, corrected_ms: int) -> None:
    """Suspend the order's emails and flag it if a restore undid the correction made at `corrected_ms`."""
    if draft.order.email_changed_ms < corrected_ms and draft.has_address and not draft.order.is_email_wrong:
        revoke_link(draft)
        draft.set(is_email_wrong=True)
        draft.flag_for_review(Attention.EMAIL_CORRECTION_LOST)
