"""Decides whether the labels that a carrier's file has for an order may ship it.

A file ships an order only if it has one intact label for it, no parcel to another address has that number, and the
order has neither a shipment nor a change that may have stopped the parcel. Otherwise staff choose, because a file does
not reliably show whether a label was voided, or belongs to an earlier parcel.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

from services.contracts.orders import OrderListBody, OrderPageBody, PaymentStatus, ShipmentBody, StaffOrderBody
from services.contracts.states import OrderState
from services.contracts.withdrawals import WithdrawalState
from services.pages.presentation.wording import N_, REFUSALS
from services.pages.staff.tracking_file import Label, Place
from services.pages.staff.tracking_numbers import normalise
from services.pages.visitor.backend import Service
from services.pages.visitor.visit import ADDRESS_FIELDS

_SEARCH_RESULTS_MAX: Final = 10  # more than the orders that share a parcel
_NO_SUCH_ORDER: Final = N_("There is no order with this number.")
_ALREADY_RECORDED: Final = N_("This tracking number is already recorded.")
_FULLY_SHIPPED: Final = N_("Nothing is left to ship. To correct a number, open the order and choose “Edit tracking”.")
_CANCELLED: Final = N_("The order has been cancelled. If its parcel has left, contact the carrier or the customer.")
_SHARED_IN_FILE: Final = N_("The file gives the same number to order %(other)s, which has a different address.")
_SHARED_WITH_SHIPMENT: Final = N_(
    "Order %(other)s was shipped to a different address with the same number. Choose it only if it matches the label."
)
_SEVERAL_LABELS: Final = N_(
    "The file has several labels for this order. Choose the one that you used. If you sent several parcels, open the "
    "order and ship each with its items."
)
_EARLIER_SHIPMENT: Final = N_("The order already has a shipment. Choose a number only if you sent another parcel.")
_OUTDATED_LABEL: Final = N_(
    "The order changed after it was sent to the warehouse, so this label may have been voided. Choose it only if you "
    "sent the parcel with it."
)
_WITHDRAWN: Final = N_(
    "The customer has asked to cancel all or part of this order. Has the parcel left? If so, choose its number. If "
    "not, stop the parcel and open the order."
)


class Remark(NamedTuple):
    """A line of the report. `other_order_id` fills in the placeholder `other` of `reason`."""

    reason: str
    places: Sequence[Place] = ()
    other_order_id: int | None = None


class Verdict(NamedTuple):
    """The labels that may ship an order at `version`. Without remarks there is exactly one, and staff are not asked."""

    remarks: list[Remark]
    candidates: Sequence[Label] = ()
    version: str = ""


class LabelChecks:
    """Checks the labels of one file. Its methods raise `Refusal`."""

    def __init__(self, orders: Service, labels: Iterable[Label]) -> None:
        self._orders = orders
        self._addresses: dict[int, str | None] = {}
        self._order_ids_by_number: dict[str, list[int]] = defaultdict(list)
        for label in labels:
            if label.order_id and label.is_usable:
                self._order_ids_by_number[normalise(label.tracking)].append(label.order_id)

    async def check(self, order_id: int | None, labels: list[Label]) -> Verdict:
        """Judge all of the file's labels for an order."""
        faults = [Remark(label.fault.reason, [label.place]) for label in labels if label.fault]
        usable = {normalise(label.tracking): label for label in labels if label.is_usable}
        if order_id is None or not usable:
            return Verdict(faults)
        places = [label.place for label in labels if label.is_usable]
        page = await self._orders.find(f"/v1/orders/{order_id}/page", OrderPageBody, limit="100")
        if page is None:
            return Verdict([Remark(_NO_SUCH_ORDER, places)])
        recorded = {normalise(shipment.tracking) for shipment in page.shipments}
        new_labels = [label for number, label in usable.items() if number not in recorded]
        if obstacle := (_find_obstacle(page) if new_labels else _ALREADY_RECORDED):
            return Verdict([Remark(obstacle, places)])
        # An unusable row counts too, because it may be the label that was used.
        has_several = len({normalise(label.tracking) for label in labels}) > 1
        remarks = [*faults, *(Remark(doubt, places) for doubt in _find_doubts(page, has_several_labels=has_several))]
        candidates = []
        for label in new_labels:
            if other_id := await self._find_other_address(
                order_id, self._order_ids_by_number[normalise(label.tracking)]
            ):
                remarks.append(Remark(_SHARED_IN_FILE, [label.place], other_id))
                continue
            if other_id := await self._find_other_address(order_id, await self._find_shipped_orders(label.tracking)):
                remarks.append(Remark(_SHARED_WITH_SHIPMENT, [label.place], other_id))  # carriers do reuse numbers
            candidates.append(label)
        return Verdict(remarks, candidates, page.version)

    async def _find_shipped_orders(self, tracking: str) -> list[int]:
        """Return the ids of the latest orders that have a shipment with this number."""
        number = normalise(tracking)
        results = await self._orders.get("/v1/staff-orders", OrderListBody, q=number, limit=_SEARCH_RESULTS_MAX)
        order_ids = []
        for entry in () if results.is_approximate else results.data:  # the search also matches the end of a number
            shipments = await self._orders.get(f"/v1/orders/{entry.order.id}/shipments", list[ShipmentBody])
            if any(normalise(shipment.tracking) == number for shipment in shipments):
                order_ids.append(entry.order.id)
        return order_ids

    async def _find_other_address(self, order_id: int, other_ids: Iterable[int]) -> int | None:
        """Return the first of the other orders that goes to a different address."""
        for other_id in other_ids:
            if other_id != order_id and await self._address(other_id) not in (None, await self._address(order_id)):
                return other_id
        return None

    async def _address(self, order_id: int) -> str | None:
        """Return the letters and digits of an order's recipient and address, or None if it has none."""
        if order_id not in self._addresses:
            details = await self._orders.find(f"/v1/orders/{order_id}/details", StaffOrderBody)
            ship_to = details.ship_to if details else None
            lines = [getattr(ship_to, name) for name in ADDRESS_FIELDS if ship_to and name != "phone"]
            self._addresses[order_id] = " ".join(re.findall(r"\w+", " ".join(lines).casefold())) or None
        return self._addresses[order_id]


def _find_obstacle(page: OrderPageBody) -> str | None:
    """Return why no label can ship the order."""
    if page.order.state in (OrderState.CANCELLING, OrderState.CANCELLED):
        return _CANCELLED
    if page.order.is_on_hold:
        return REFUSALS["order_held"]
    has_open_units = any(line.quantity > line.shipped + line.cancelled for line in page.order.lines)
    return None if has_open_units else _FULLY_SHIPPED


def _find_doubts(page: OrderPageBody, *, has_several_labels: bool) -> list[str]:
    """Return the reasons why only staff know whether a parcel has left with the label."""
    doubts = [_WITHDRAWN] if _is_withdrawn_since_handover(page) else []
    if page.shipments:
        doubts.append(_EARLIER_SHIPMENT)
    elif has_several_labels:
        doubts.append(_SEVERAL_LABELS)
    elif _may_have_outdated_label(page):
        doubts.append(_OUTDATED_LABEL)
    return doubts


def _is_withdrawn_since_handover(page: OrderPageBody) -> bool:
    """Return whether a cancellation or withdrawal, other than a closed one, may have come too late for the parcel."""
    states = {withdrawal.state for withdrawal in page.withdrawals} - {WithdrawalState.CLOSED}
    if not (page.order.may_have_left and states):
        return False
    return WithdrawalState.OPEN in states or "order.withdrawal_received" in _events_since_handover(page)


def _may_have_outdated_label(page: OrderPageBody) -> bool:
    """Return whether the address, or the cash to collect, may have changed since the order's first handover.

    The export status cannot show this, because a second export resets it while the first label is still in the file.
    """
    if not page.order.may_have_left:
        return False
    if page.events.has_more:
        return True
    events = _events_since_handover(page)
    collects_cash = page.order.payment_status is PaymentStatus.DUE_ON_DELIVERY
    return "order.address_changed" in events or (collects_cash and "order.lines_cancelled" in events)


def _events_since_handover(page: OrderPageBody) -> list[str]:
    """Return the types of the events since the first handover, or of all events if a restore has lost it."""
    events = [event.type for event in reversed(page.events.data)]  # oldest first
    return events[events.index("order.handed_over") :] if "order.handed_over" in events else events
