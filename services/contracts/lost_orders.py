"""What a later state of the store shows of the period that a restore has lost."""

from __future__ import annotations

from functools import cached_property
from typing import Final

from msgspec import Struct

from services.contracts.invoices import LostDocumentBody
from services.contracts.orders import (
    ContactBody,
    EventBody,
    OrderBody,
    PaymentBody,
    RefundBody,
    ReturnBody,
    ShipmentBody,
)
from services.contracts.states import ABORTED_ORDER_STATES
from services.shared.store.ids import Timestamp

_UNSETTLING_EVENTS: Final = ("order.withdrawal_received", "order.dispute_opened")


class LostPeriodBody(Struct, frozen=True):
    """The time of the last change that is known, or null if no later data exists, and the orders to be handled."""

    known_until: Timestamp | None
    open_orders: int


class LostChanges(Struct, frozen=True):
    """An order's parts that were created or changed in the lost period, and its events of that period."""

    payments: list[PaymentBody] = []
    shipments: list[ShipmentBody] = []
    returns: list[ReturnBody] = []
    refunds: list[RefundBody] = []
    events: list[EventBody] = []


class LostOrderBody(Struct, frozen=True, dict=True):
    """An order as it was at the end of the lost period.

    - `has_survived`: the shop still has the order, in an earlier state.
    - `is_open`: staff have not marked it as done.
    - `contact`: null once it is marked as done, or if the customer was erased.
    - `attention_codes`: the holds and reminders that the order had.
    """

    order: OrderBody
    has_survived: bool
    is_open: bool
    contact: ContactBody | None
    changes: LostChanges
    attention_codes: tuple[str, ...]
    documents: list[LostDocumentBody]

    def name_of(self, sku: str) -> str:
        return self._names.get(sku, sku)

    @cached_property
    def _names(self) -> dict[str, str]:
        return {line.sku: line.name for line in self.order.lines}

    @property
    def units_in_shop(self) -> dict[str, int]:
        """The units that never left or have come back, by SKU."""
        return {line.sku: line.quantity - line.shipped + line.returned for line in self.order.lines}

    def units_not_lost(self, survivor: OrderBody) -> dict[str, int]:
        """Return the units by SKU that were not shipped in the lost period, or that the shop has recorded since."""
        shipped = {line.sku: line.shipped for line in self.order.lines}
        return {line.sku: line.quantity - shipped.get(line.sku, 0) + line.shipped for line in survivor.lines}

    @property
    def is_settled(self) -> bool:
        """Whether the order was lost, but neither the shop nor the customer owes or awaits anything."""
        order = self.order
        has_claim = any(event.type in _UNSETTLING_EVENTS for event in self.changes.events)
        if self.has_survived or self.attention_codes or has_claim:
            return False
        if order.state in ABORTED_ORDER_STATES:
            return order.captured == order.refunded
        is_sent = all(
            (line.delivered if order.quote.is_pickup else line.shipped) == line.quantity for line in order.lines
        )
        return is_sent and order.captured >= order.total and order.return_status is None


class DoneBody(Struct, frozen=True):
    """Confirms that an item of the review was marked as done."""

    is_done: bool = True
