"""Records what the services have acknowledged, and checks later responses against it.

- An acknowledged order exists exactly once, and its lines never change.
- States change only as the tables in `services/contracts/states.py` allow.
- Captured and refunded amounts never decrease, unless a refund is reversed.
- Changes initiated at the provider must be declared beforehand, in `paid_late` or `refunds_failed`.
- An unanswered request may or may not have placed an order, but no order exists without a request.

Responses can arrive out of order, so each is compared with a `TrackedOrder.snapshot` taken before its request was sent.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Mapping, Sequence
from enum import StrEnum
from typing import Any, Final, NamedTuple

from msgspec import Struct

from demo.shoppers.accounts import Account, Guest
from demo.shoppers.tally import Tally
from services.contracts.states import (
    GRANT,
    ORDER,
    PAYMENT,
    REFUND,
    RETURN,
    SHIPMENT,
    OrderEvent,
    PaymentEvent,
    RefundEvent,
    StateMachine,
)

# Kept low, because the final check is not a load test.
_READ_BACK_CONCURRENCY: Final = 16

PartId = tuple[str, int]
"""Identifies a part of an order, such as `("payment", 2)`."""
WHOLE_ORDER: Final[PartId] = ("order", 0)
Lines = tuple[tuple[str, int], ...]


def _reachable(machine: StateMachine[Any, Any], *excluded_events: StrEnum) -> dict[str, frozenset[str]]:
    """Map each state to the states reachable from it, including itself.

    `excluded_events` happen only when money moves outside the shop's control. `Ledger.check_state` allows for the
    declared cases.
    """
    successors: dict[str, set[str]] = {}
    for transition in machine.transitions:
        if any(transition.event is event for event in excluded_events):
            continue
        successors.setdefault(str(transition.target), {str(transition.target)})
        if transition.source is not None:
            successors.setdefault(str(transition.source), {str(transition.source)}).add(str(transition.target))
    for intermediate in successors:
        for reached in successors.values():
            if intermediate in reached:
                reached |= successors[intermediate]
    return {state: frozenset(reached) for state, reached in successors.items()}


_REACHABLE: Final = {
    "order": _reachable(ORDER, OrderEvent.LOSE_PAYMENT, OrderEvent.REOPEN),
    "payment": _reachable(PAYMENT, PaymentEvent.ARRIVE_LATE),
    "grant": _reachable(GRANT),
    "refund": _reachable(REFUND, RefundEvent.REVERSE),
    "shipment": _reachable(SHIPMENT),
    "return": _reachable(RETURN),
}


class OrderSnapshot(NamedTuple):
    states: Mapping[PartId, str]
    captured: int
    refunded: int


class Placement(Struct, eq=False):
    """A request to place an order."""

    account: Account
    lines: Lines
    cart_id: int | None


class TrackedOrder(Struct, eq=False):
    """The latest known state of an acknowledged order."""

    id: int
    number: str
    account: Account
    lines: Lines
    total: int
    states: dict[PartId, str]
    cart_id: int | None = None
    captured: int = 0
    refunded: int = 0
    events_seen: int = 0

    def snapshot(self) -> OrderSnapshot:
        return OrderSnapshot(dict(self.states), self.captured, self.refunded)

    @property
    def state(self) -> str:
        return self.states[WHOLE_ORDER]


class Ledger:
    """Tracks all acknowledged orders, and reports inconsistencies to the tally as errors."""

    def __init__(self, tally: Tally) -> None:
        self._tally = tally
        self._unanswered: set[Placement] = set()
        self.orders: dict[int, TrackedOrder] = {}
        self.paid_late: set[tuple[int, int]] = set()
        """(order id, attempt) for payments whose money may arrive after they have ended."""
        self.reopened: set[int] = set()
        self.refunds_failed: Counter[int] = Counter()
        """The amount of successful refunds that may be reversed, in minor units, by order id."""

    def record_request(self, account: Account, lines: Mapping[str, int], cart_id: int | None = None) -> Placement:
        """Record an attempt to place an order. Call this before sending the request."""
        placement = Placement(account, tuple(sorted(lines.items())), cart_id)
        self._unanswered.add(placement)
        return placement

    def record_rejection(self, placement: Placement) -> None:
        self._unanswered.discard(placement)

    def record_order(self, placement: Placement, body: Any) -> TrackedOrder:
        """Record an acknowledged order. Idempotent."""
        self._unanswered.discard(placement)
        tracked = self.orders.get(body["id"])
        if tracked is None:
            states = {WHOLE_ORDER: str(body["state"])}
            tracked = TrackedOrder(
                body["id"], body["number"], placement.account, _lines(body), body["total"], states, placement.cart_id
            )
            self.orders[tracked.id] = tracked
            if tracked.lines != placement.lines or body["user_id"] != placement.account.user_id:
                self._report_violation(
                    "order_differs", f"order {tracked.id} has {tracked.lines}, expected {placement.lines}"
                )
        return tracked

    def check_order(self, tracked: TrackedOrder, snapshot: OrderSnapshot, body: Any) -> None:
        """Check an order response against a `snapshot` taken before the request."""
        self.check_state(tracked, snapshot, WHOLE_ORDER, body["state"])
        actual = (body["id"], body["number"], _lines(body), body["total"], body["user_id"])
        expected = (tracked.id, tracked.number, tracked.lines, tracked.total, tracked.account.user_id)
        if actual != expected:
            self._report_violation("order_differs", f"order {tracked.id} is {actual}, expected {expected}")
        for name, allowed_decrease in (("captured", 0), ("refunded", self.refunds_failed[tracked.id])):
            if body[name] < getattr(snapshot, name) - allowed_decrease:
                self._report_violation(
                    "money_went_back", f"order {tracked.id}: {name} fell to {body[name]} from {snapshot}"
                )
        tracked.captured = max(tracked.captured, body["captured"])
        tracked.refunded = max(tracked.refunded, body["refunded"])

    def check_state(self, tracked: TrackedOrder, snapshot: OrderSnapshot, part_id: PartId, state: str) -> None:
        """Check and record the state of one part of an order. Any state is valid the first time."""
        reachable = _REACHABLE[part_id[0]]
        before = snapshot.states.get(part_id)
        is_late = (part_id[0], state) == ("payment", "captured") and (tracked.id, part_id[1]) in self.paid_late
        if part_id == WHOLE_ORDER and tracked.id in self.reopened:  # a reopened order can move to any state
            return
        if before is not None and state not in reachable[before] and not is_late:
            self._report_violation(
                "went_back", f"order {tracked.id}: {part_id[0]} {part_id[1]} went from {before} to {state}"
            )
        latest = tracked.states.get(part_id)
        if latest is None or state in reachable[latest]:
            tracked.states[part_id] = state

    def _report_violation(self, code: str, message: str) -> None:
        self._tally.error(f"{code}: {message}")

    async def read_back(self, accounts: Sequence[Account]) -> int:
        """Check all acknowledged orders and return the count. Raises `RetryTimeout` or `UnexpectedResponse`."""
        listed_orders: dict[int, Any] = {}
        for account in accounts:
            orders = await self._list_orders(account)
            self._check_unacknowledged(account, orders)
            listed_orders.update(orders)
        semaphore = asyncio.Semaphore(_READ_BACK_CONCURRENCY)
        async with asyncio.TaskGroup() as group:
            for tracked in self.orders.values():
                if tracked.id not in listed_orders and not isinstance(
                    tracked.account, Guest
                ):  # guests cannot list orders
                    self._report_violation(
                        "order_lost", f"order {tracked.id} of user {tracked.account.user_id} is not listed"
                    )
                group.create_task(self._check_parts(tracked, semaphore))
        return len(self.orders)

    async def _list_orders(self, account: Account) -> dict[int, Any]:
        """Return the account's orders from this simulation, by id."""
        orders: dict[int, Any] = {}
        snapshots = {tracked.id: tracked.snapshot() for tracked in self.orders.values() if tracked.account is account}
        query = "?limit=100"
        while True:
            page = await account.get("/v1/orders", query=query)
            for body in page["data"]:
                if body["id"] <= account.baseline_order_id:
                    return orders
                if body["id"] in orders:
                    self._report_violation("order_twice", f"order {body['id']} is listed twice")
                orders[body["id"]] = body
                if body["id"] in snapshots:
                    self.check_order(self.orders[body["id"]], snapshots[body["id"]], body)
            if not page["has_more"]:
                return orders
            query = f"?limit=100&starting_after={page['next_cursor']}"

    def _check_unacknowledged(self, account: Account, listed_orders: Mapping[int, Any]) -> None:
        """Check that each unacknowledged order matches a distinct unanswered request."""
        unanswered = Counter(
            (placement.lines, placement.cart_id) for placement in self._unanswered if placement.account is account
        )
        for order_id, body in listed_orders.items():
            if order_id in self.orders:
                continue
            contents = (_lines(body), body["cart_id"])
            if not unanswered[contents]:
                self._report_violation("order_unasked", f"order {order_id} with {contents} has no matching request")
            unanswered[contents] -= 1

    async def _check_parts(self, tracked: TrackedOrder, semaphore: asyncio.Semaphore) -> None:
        async with semaphore:
            snapshot = tracked.snapshot()
            body = await tracked.account.get("/v1/orders/{}", tracked.id)
            self.check_order(tracked, snapshot, body)
            for kind, path, id_field in (
                ("payment", "payments", "attempt"), ("grant", "overview", "number"), ("refund", "refunds", "number"),
                ("shipment", "shipments", "number"), ("return", "returns", "number"),
            ):  # fmt: skip
                expected = {part_id for part_id in snapshot.states if part_id[0] == kind}
                if not expected:
                    continue
                parts = await tracked.account.get("/v1/orders/{}/" + path, tracked.id)
                parts = parts["grants"] if kind == "grant" else parts
                for part in parts:
                    self.check_state(tracked, snapshot, (kind, part[id_field]), part["state"])
                for part_id in expected - {(kind, part[id_field]) for part in parts}:
                    self._report_violation("part_lost", f"order {tracked.id} has no {kind} {part_id[1]}")


def _lines(body: Any) -> Lines:
    return tuple(sorted((line["sku"], line["quantity"]) for line in body["lines"]))
