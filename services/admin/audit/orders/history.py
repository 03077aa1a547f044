"""Checks that an order's event history is complete and leads to its current state.

Every state change emits an event, and must be allowed by the tables below. They deliberately duplicate those in
`services/contracts/states.py`, so that the auditor can catch a mistake there.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Final

from services.admin.audit.findings import Difference
from services.admin.audit.orders.order_case import ORDER_CHECKS, OrderRecords

Transitions = Mapping[str, tuple[str, ...]]  # state -> next states; "" maps to the initial states

ORDER_TRANSITIONS: Final[Transitions] = {
    "": ("pending_payment",),
    "pending_payment": ("confirmed", "expired", "cancelling"),
    "confirmed": ("cancelling", "completed", "pending_payment"),  # pending again if the authorisation expires
    "cancelling": ("cancelled",),
    "cancelled": ("confirmed",),  # if staff accept a late transfer
    "expired": ("confirmed",),
}
# A free order needs no payment, and is confirmed in the transaction that places it.
FREE_ORDER_TRANSITIONS: Final[Transitions] = {**ORDER_TRANSITIONS, "": ("confirmed",)}
PART_TRANSITIONS: Final[Mapping[str, Transitions]] = {
    "payment": {
        "": ("authorising", "created"),  # "created" if queued behind another payment
        "created": ("authorising", "failed"),
        "authorising": ("unknown", "requires_action", "authorised", "captured", "failed", "voiding"),
        "unknown": ("requires_action", "authorised", "captured", "failed", "voiding"),
        "requires_action": ("authorised", "captured", "failed", "voiding"),
        "authorised": ("capturing", "voiding", "voided"),  # "voided" if the authorisation expires
        "partially_captured": ("capturing",),
        # A rejected capture leads to "authorised" or "voided".
        "capturing": ("partially_captured", "captured", "authorised", "voided"),
        "voiding": ("voided", "captured", "partially_captured"),  # a capture may have preceded the void
        "voided": ("capturing",),  # if the money arrives late
        "failed": ("capturing",),
    },
    "grant": {
        "": ("approved",),
        "approved": ("open", "settled", "withdrawn"),
        "open": ("approved", "settled", "withdrawn"),
        "settled": ("open", "withdrawn"),  # "withdrawn" if it was provisional
    },
    "refund": {
        "": ("pending", "succeeded", "settled_outside"),  # "succeeded" if issued directly at the provider
        "pending": ("succeeded", "failed"),
        "succeeded": ("failed",),  # if the money bounced or never reached the customer
        "failed": ("settled_outside",),  # until 2.0.0
        "settled_outside": ("failed",),
    },
    "shipment": {
        "": ("shipped",),
        "shipped": ("delivered", "lost", "returned_to_sender"),
        "lost": ("delivered", "returned_to_sender"),  # if the parcel turns up
    },
    "return": {
        "": ("requested",),
        "requested": ("approved", "rejected"),
        "approved": ("received", "partially_received", "closed"),
        "partially_received": ("received", "partially_received", "closed"),
    },
}
# Order events that are not state changes.
_INFORMATIONAL_EVENTS: Final = (
    "order.lines_cancelled",
    "order.lines_lost",
    "order.invoice_reissued",
    "order.dispute_opened",
    "order.dispute_won",
    "order.dispute_lost",
    "order.needs_attention",
    "order.attended",
    "order.address_changed",
    "order.email_changed",
    "order.link_revoked",
    "order.handed_over",
    "order.email_confirmed",
    "order.sold_out",
    "order.back_in_stock",
    "order.withdrawal_received",
    "order.withdrawal_decided",
)


def _is_valid_sequence(states: list[str], transitions: Transitions) -> bool:
    return all(after in transitions.get(before, ()) for before, after in zip(["", *states], states, strict=False))


@ORDER_CHECKS("event_numbers")
def event_numbers(case: OrderRecords) -> Iterator[Difference]:
    """An order's events are numbered consecutively from 1 to its event count."""
    numbers = [event.seq for event in case.events]
    if numbers != list(range(1, case.order.events + 1)):
        missing = sorted(set(range(1, case.order.events + 1)) - set(numbers))[:10]
        yield Difference(case.key, f"events 1 to {case.order.events}", f"{len(numbers)} events, missing {missing}")


@ORDER_CHECKS("order_history")
def order_history(case: OrderRecords) -> Iterator[Difference]:
    """An order's events form a valid sequence of states that ends in its current state."""
    states = [
        event.type.removeprefix("order.")
        for event in case.events
        if event.type.startswith("order.") and event.type not in _INFORMATIONAL_EVENTS
    ]
    transitions = ORDER_TRANSITIONS if case.order.total else FREE_ORDER_TRANSITIONS
    if not _is_valid_sequence(states, transitions):
        yield Difference(case.key, "a valid sequence of states", " → ".join(states))
    if states[-1:] != [case.order.state]:
        yield Difference(case.key, f"events that end in {case.order.state}", " → ".join(states))


@ORDER_CHECKS("part_history")
def part_history(case: OrderRecords) -> Iterator[Difference]:
    """The events of each payment, grant, refund, shipment and return form a valid sequence of states that ends in its
    current state. A migrated grant has no events from before the migration."""
    migrated = {("grant", grant.number) for grant in case.grants if grant.is_migrated}
    histories: dict[tuple[str, int], list[str]] = {}
    for event in case.events:
        kind, _, state = event.type.partition(".")
        if kind != "order":
            number = event.data.get("attempt", event.data.get("number", 0))
            histories.setdefault((kind, number), []).append(state)
    for kind, number, state in _part_states(case):
        states = histories.pop((kind, number), [])
        transitions = PART_TRANSITIONS[kind]
        if (kind, number) in migrated:
            states = states or [state]
            transitions = {**transitions, "": (states[0],)}
        if not _is_valid_sequence(states, transitions) or states[-1:] != [state]:
            expected = f"a valid sequence of states that ends in {state}"
            yield Difference(case.child_key(kind, number), expected, " → ".join(states) or "no events")
    for (kind, number), states in histories.items():
        yield Difference(
            case.child_key(kind, number), f"no events, because there is no such {kind}", " → ".join(states)
        )


@ORDER_CHECKS("part_numbers")
def part_numbers(case: OrderRecords) -> Iterator[Difference]:
    """An order's payments are numbered consecutively from 1 to its payment count. The same applies to grants, refunds,
    shipments and returns."""
    order = case.order
    counters = {
        "payment": order.payments, "refund": order.refunds, "shipment": order.shipments, "return": order.returns,
        "grant": order.grants,
    }  # fmt: skip
    parts = list(_part_states(case))
    for kind, count in counters.items():
        numbers = [number for part_kind, number, _ in parts if part_kind == kind]
        if numbers != list(range(1, count + 1)):
            yield Difference(case.key, f"{kind}s 1 to {count}", numbers)


def _part_states(case: OrderRecords) -> Iterator[tuple[str, int, str]]:
    for payment in case.payments:
        yield "payment", payment.attempt, payment.state
    for grant in case.grants:
        yield "grant", grant.number, grant.state
    for refund in case.refunds:
        yield "refund", refund.number, refund.state
    for shipment in case.shipments:
        yield "shipment", shipment.number, shipment.state
    for return_ in case.returns:
        yield "return", return_.number, return_.state
