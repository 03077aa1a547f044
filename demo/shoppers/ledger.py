"""Records what the services have acknowledged, and checks later responses against it.

- An acknowledged order exists exactly once, and its lines never change.
- States change only as the tables in `services/contracts/states.py` allow.
- Captured and refunded amounts never decrease.
- Changes initiated at the provider must be declared beforehand, in `paid_late` or `refunds_failed`.
- An unanswered request may or may not have placed an order, but no order exists without a request.

Responses can arrive out of order, so each is compared with a `TrackedOrder.snapshot` taken before its request was sent.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Mapping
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
_AT_ONCE_MAX: Final = 16

Fact = tuple[str, int]
"""Identifies a part of an order, such as `("payment", 2)`."""
THE_ORDER: Final[Fact] = ("order", 0)
Lines = tuple[tuple[str, int], ...]


def _reachable(machine: StateMachine[Any, Any], *without: StrEnum) -> dict[str, frozenset[str]]:
    """Map each state to the states reachable from it, including itself.

    `excluded_events` happen only when money moves outside the shop's control. `Ledger.check_state` allows for the
    declared cases.
    """
    following: dict[str, set[str]] = {}
    for transition in machine.transitions:
        if any(transition.event is event for event in without):
            continue
        following.setdefault(str(transition.target), {str(transition.target)})
        if transition.source is not None:
            following.setdefault(str(transition.source), {str(transition.source)}).add(str(transition.target))
    for middle in following:
        for reached in following.values():
            if middle in reached:
                reached |= following[middle]
    return {state: frozenset(reached) for state, reached in following.items()}


_REACHABLE: Final = {
    "order": _reachable(ORDER, OrderEvent.LOSE_PAYMENT, OrderEvent.REOPEN),
    "payment": _reachable(PAYMENT, PaymentEvent.ARRIVE_LATE),
    "grant": _reachable(GRANT),
    "refund": _reachable(REFUND, RefundEvent.REVERSE),
    "shipment": _reachable(SHIPMENT),
    "return": _reachable(RETURN),
}


class Known(NamedTuple):
    """An order's known states and amounts at a point in time."""

    states: Mapping[Fact, str]
    captured: int
    refunded: int


class Placement(Struct, eq=False):
    """A request to place an order."""

    account: Account
    lines: Lines
    cart_id: int | None


class OrderNote(Struct, eq=False):
    """The latest known state of an acknowledged order."""

    id: int
    number: str
    account: Account
    lines: Lines
    total: int
    states: dict[Fact, str]
    cart_id: int | None = None
    captured: int = 0
    refunded: int = 0
    events_seen: int = 0

    def known(self) -> Known:
        """Return a copy of the known states and amounts."""
        return Known(dict(self.states), self.captured, self.refunded)

    @property
    def state(self) -> str:
        return self.states[THE_ORDER]


class Ledger:
    """Tracks all acknowledged orders, and reports inconsistencies to the tally as errors."""

    def __init__(self, tally: Tally) -> None:
        self._tally = tally
        self._outcome_unknown: set[Placement] = set()
        self.orders: dict[int, OrderNote] = {}
        self.paid_late: set[tuple[int, int]] = set()
        self.reopened: set[int] = set()
        """The payments whose money may arrive after they have ended, as order and attempt."""
        self.refunds_failed: Counter[int] = Counter()
        """The amount of successful refunds that may be reversed, in minor units, by order id."""

    # --- during the simulation ----------------------------------------------------------------------------------------

    def asks(self, account: Account, lines: Mapping[str, int], cart_id: int | None = None) -> Placement:
        """Record an attempt to place an order. Call this before sending the request."""
        placement = Placement(account, tuple(sorted(lines.items())), cart_id)
        self._outcome_unknown.add(placement)
        return placement

    def refused(self, placement: Placement) -> None:
        self._outcome_unknown.discard(placement)

    def placed(self, placement: Placement, body: Any) -> OrderNote:
        """Record an acknowledged order. Idempotent."""
        self._outcome_unknown.discard(placement)
        note = self.orders.get(body["id"])
        if note is None:
            states = {THE_ORDER: str(body["state"])}
            note = OrderNote(
                body["id"], body["number"], placement.account, _lines(body), body["total"], states, placement.cart_id
            )
            self.orders[note.id] = note
            if note.lines != placement.lines or body["user_id"] != placement.account.user_id:
                self._violation("order_differs", f"order {note.id} has {note.lines}, expected {placement.lines}")
        return note

    def saw_order(self, note: OrderNote, known: Known, body: Any) -> None:
        """Check an order response against a `snapshot` taken before the request."""
        self.saw(note, known, THE_ORDER, body["state"])
        same = (body["id"], body["number"], _lines(body), body["total"], body["user_id"])
        was = (note.id, note.number, note.lines, note.total, note.account.user_id)
        if same != was:
            self._violation("order_differs", f"order {note.id} is {same}, expected {was}")
        for name, may_fall in (("captured", 0), ("refunded", self.refunds_failed[note.id])):
            if body[name] < getattr(known, name) - may_fall:
                self._violation("money_went_back", f"order {note.id}: {name} fell to {body[name]} from {known}")
        note.captured = max(note.captured, body["captured"])
        note.refunded = max(note.refunded, body["refunded"])

    def saw(self, note: OrderNote, known: Known, fact: Fact, state: str) -> None:
        """Check and record the state of one part of an order. Any state is valid the first time."""
        reachable = _REACHABLE[fact[0]]
        before = known.states.get(fact)
        is_late = (fact[0], state) == ("payment", "captured") and (note.id, fact[1]) in self.paid_late
        if fact == THE_ORDER and note.id in self.reopened:  # a reopened order can move to any state
            return
        if before is not None and state not in reachable[before] and not is_late:
            self._violation("went_back", f"order {note.id}: {fact[0]} {fact[1]} went from {before} to {state}")
        latest = note.states.get(fact)
        if latest is None or state in reachable[latest]:
            note.states[fact] = state

    def _violation(self, code: str, text: str) -> None:
        self._tally.error(f"{code}: {text}")

    # --- at the end ---------------------------------------------------------------------------------------------------

    async def read_back(self, accounts: list[Account]) -> int:
        """Re-read and check all acknowledged orders, and return the count.

        Raises `RetryTimeout` or `UnexpectedResponse`.
        """
        listed: dict[int, Any] = {}
        for account in accounts:
            found = await self._orders_of(account)
            self._judge_unasked(account, found)
            listed.update(found)
        at_once = asyncio.Semaphore(_AT_ONCE_MAX)
        async with asyncio.TaskGroup() as group:
            for note in self.orders.values():
                if note.id not in listed and not isinstance(note.account, Guest):  # guests cannot list orders
                    self._violation("order_lost", f"order {note.id} of user {note.account.user_id} is not listed")
                group.create_task(self._read_parts(note, at_once))
        return len(self.orders)

    async def _orders_of(self, account: Account) -> dict[int, Any]:
        """Return the account's orders from this simulation, by id."""
        found: dict[int, Any] = {}
        known = {note.id: note.known() for note in self.orders.values() if note.account is account}
        query = "?limit=100"
        while True:
            page = (await account.ask("GET", "/v1/orders", query=query)).body
            for body in page["data"]:
                if body["id"] <= account.newest_before:
                    return found
                if body["id"] in found:
                    self._violation("order_twice", f"order {body['id']} is listed twice")
                found[body["id"]] = body
                if body["id"] in known:
                    self.saw_order(self.orders[body["id"]], known[body["id"]], body)
            if not page["has_more"]:
                return found
            query = f"?limit=100&starting_after={page['next_cursor']}"

    def _judge_unasked(self, account: Account, listed: Mapping[int, Any]) -> None:
        """Check that each unacknowledged order matches a distinct unanswered request."""
        unknown = Counter((one.lines, one.cart_id) for one in self._outcome_unknown if one.account is account)
        for order_id, body in listed.items():
            if order_id in self.orders:
                continue
            asked = (_lines(body), body["cart_id"])
            if not unknown[asked]:
                self._violation("order_unasked", f"order {order_id} with {asked} has no matching request")
            unknown[asked] -= 1

    async def _read_parts(self, note: OrderNote, at_once: asyncio.Semaphore) -> None:
        async with at_once:
            known = note.known()
            body = (await note.account.ask("GET", "/v1/orders/{}", note.id)).body
            self.saw_order(note, known, body)
            for kind, path, number in (
                ("payment", "payments", "attempt"), ("grant", "overview", "number"), ("refund", "refunds", "number"),
                ("shipment", "shipments", "number"), ("return", "returns", "number"),
            ):  # fmt: skip
                told = {fact for fact in known.states if fact[0] == kind}
                if not told:
                    continue
                parts = (await note.account.ask("GET", "/v1/orders/{}/" + path, note.id)).body
                parts = parts["grants"] if kind == "grant" else parts
                for part in parts:
                    self.saw(note, known, (kind, part[number]), part["state"])
                for fact in told - {(kind, part[number]) for part in parts}:
                    self._violation("part_lost", f"order {note.id} has no {kind} {fact[1]}")


def _lines(body: Any) -> Lines:
    return tuple(sorted((line["sku"], line["quantity"]) for line in body["lines"]))
