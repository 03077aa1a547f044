"""The rules of a guest's link and email address. `draft.py` explains what a rule is."""

from __future__ import annotations

from services.contracts.orders import HoldReason, is_guest
from services.orders.rules.draft import Draft
from services.shared.problems import Problem


def revoke_link(draft: Draft) -> None:
    """Revoke all tokens of a guest's order, which also ends their streams. Raises `Problem` `order_state`."""
    if not is_guest(draft.order.user_id):
        raise Problem("order_state", "This order belongs to an account, and has no link")
    draft.set(withdrawn_links=max(draft.now_ms, draft.order.withdrawn_links + 1))
    draft.add_event("order.link_revoked")


def correct_email(draft: Draft, ship_to: bytes, *, is_blocked: bool) -> None:
    """Replace the contact by `ship_to`, a stored `ShipTo` with the new address. Raises `Problem` `order_state`."""
    if not draft.has_address:
        raise Problem("order_state", "The contact of this order is erased")
    revoke_link(draft)
    draft.change_address(ship_to, "order.email_changed")
    draft.set(is_proved=False, email_changes=draft.order.email_changes + 1)
    if is_blocked and draft.order.is_under_way:
        draft.hold(HoldReason.CUSTOMER_BLOCKED)
