"""Checks of history: an order's events are complete, and lead to its present state.

Every new state has an event. So the events of a payment, for example, tell all states that it had. Each change of state
must be in the tables below. They repeat the tables of `services/contracts/states.py`, so that an error there is found.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Final

from services.admin.audit.findings import Difference
from services.admin.audit.orders.order_case import ORDER_CHECKS, Case

Paths = Mapping[str, tuple[str, ...]]  # the possible next states by state; "" stands for the beginning

ORDER_PATHS: Final[Paths] = {
    "": ("pending_payment",),
    "pending_payment": ("confirmed", "expired", "cancelling"),
    "confirmed": ("cancelling", "completed", "pending_payment"),  # the last one if the authorisation has expired
    "cancelling": ("cancelled",),
    "cancelled": ("confirmed",),  # if staff accept a late transfer
    "expired": ("confirmed",),
}
# An order that costs nothing needs no payment: it is confirmed by the transaction that places it.
FREE_ORDER_PATHS: Final[Paths] = {**ORDER_PATHS, "": ("confirmed",)}
PART_PATHS: Final[Mapping[str, Paths]] = {
    "payment": {
        "": ("authorising", "created"),  # the last one if it waits for another payment
        "created": ("authorising", "failed"),
        "authorising": ("unknown", "requires_action", "authorised", "captured", "failed", "voiding"),
        "unknown": ("requires_action", "authorised", "captured", "failed", "voiding"),
        "requires_action": ("authorised", "captured", "failed", "voiding"),
        "authorised": ("capturing", "voiding", "voided"),  # the last one if the authorisation has expired
        "partially_captured": ("capturing",),
        "capturing": (
            "partially_captured",
            "captured",
            "authorised",
            "voided",
        ),  # the last two if it is refused
        "voiding": ("voided", "captured", "partially_captured"),  # the last two if it was captured before the void
        "voided": ("capturing",),  # if the money came after all
        "failed": ("capturing",),
    },
    "grant": {
        "": ("approved",),
        "approved": ("open", "settled", "withdrawn"),
        "open": ("approved", "settled", "withdrawn"),
        "settled": ("open", "withdrawn"),  # the last one if it was provisional
    },
    "refund": {
        "": ("pending", "succeeded", "settled_outside"),  # the second one if somebody made it at the provider
        "pending": ("succeeded", "failed"),
        "succeeded": ("failed",),  # if the money came back, or never reached the customer
        "failed": ("settled_outside",),  # until 2.0.0
        "settled_outside": ("failed",),
    },
    "shipment": {
        "": ("shipped",),
        "shipped": ("delivered", "lost", "returned_to_sender"),
        "lost": ("delivered", "returned_to_sender"),  # it turned up after all
    },
    "return": {
        "": ("requested",),
        "requested": ("approved", "rejected"),
        "approved": ("received", "partially_received", "closed"),
        "partially_received": ("received", "partially_received", "closed"),
    },
}
# Events of an order that do not change its state.
_REMARKS: Final = (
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
    "order.withdrawal_received",
    "order.withdrawal_decided",
)


def _is_path(states: list[str], paths: Paths) -> bool:
    return all(after in paths.get(before, ()) for before, after in zip(["", *states], states, strict=False))


@ORDER_CHECKS("event_numbers")
def event_numbers(case: Case) -> Iterator[Difference]:
    """The events of an order have the numbers from 1 to the order's count of events, without a gap."""
    numbers = [event.seq for event in case.events]
    if numbers != list(range(1, case.order.events + 1)):
        missing = sorted(set(range(1, case.order.events + 1)) - set(numbers))[:10]
        yield Difference(case.key, f"events 1 to {case.order.events}", f"{len(numbers)} events, without {missing}")


@ORDER_CHECKS("order_history")
def order_history(case: Case) -> Iterator[Difference]:
    """The events of an order tell a possible sequence of states, which ends in its present state."""
    told = [
        event.type.removeprefix("order.")
        for event in case.events
        if event.type.startswith("order.") and event.type not in _REMARKS
    ]
    paths = ORDER_PATHS if case.order.total else FREE_ORDER_PATHS
    if not _is_path(told, paths):
        yield Difference(case.key, "a possible sequence of states", " → ".join(told))
    if told[-1:] != [case.order.state]:
        yield Difference(case.key, f"events that end in {case.order.state}", " → ".join(told))


@ORDER_CHECKS("part_history")
def part_history(case: Case) -> Iterator[Difference]:
    """For each part of an order, the events tell a possible sequence of states, which ends in its present state. A
    migrated grant has no events from the time before the migration."""
    migrated = {("grant", one.number) for one in case.grants if one.is_migrated}
    told: dict[tuple[str, int], list[str]] = {}
    for event in case.events:
        kind, _, state = event.type.partition(".")
        if kind != "order":
            number = event.data.get("attempt", event.data.get("number", 0))
            told.setdefault((kind, number), []).append(state)
    for kind, number, state in _parts(case):
        states = told.pop((kind, number), [])
        paths = PART_PATHS[kind]
        if (kind, number) in migrated:
            states = states or [state]
            paths = {**paths, "": (states[0],)}
        if not _is_path(states, paths) or states[-1:] != [state]:
            expected = f"a possible sequence of states that ends in {state}"
            yield Difference(case.part(kind, number), expected, " → ".join(states) or "no events")
    for (kind, number), states in told.items():
        yield Difference(case.part(kind, number), f"no events, because there is no such {kind}", " → ".join(states))


@ORDER_CHECKS("part_numbers")
def part_numbers(case: Case) -> Iterator[Difference]:
    """The payments of an order have the numbers from 1 to the order's count of payments. The same holds for grants,
    refunds, shipments and returns."""
    order = case.order
    counters = {
        "payment": order.payments, "refund": order.refunds, "shipment": order.shipments, "return": order.returns,
        "grant": order.grants,
    }  # fmt: skip
    parts = list(_parts(case))
    for kind, count in counters.items():
        numbers = [number for other, number, _ in parts if other == kind]
        if numbers != list(range(1, count + 1)):
            yield Difference(case.key, f"{kind}s 1 to {count}", numbers)


def _parts(case: Case) -> Iterator[tuple[str, int, str]]:
    for payment in case.payments:
        yield "payment", payment.attempt, payment.state
    for grant in case.grants:
        yield "grant", grant.number, grant.state
    for refund in case.refunds:
        yield "refund", refund.number, refund.state
    for shipment in case.shipments:
        yield "shipment", shipment.number, shipment.state
    for one in case.returns:
        yield "return", one.number, one.state
