"""What remains of a customer's orders after an erasure, for `retained_data.html`."""

from __future__ import annotations

from typing import Final, NamedTuple

import msgspec

from services.contracts.invoices import Invoicing
from services.contracts.privacy import RetainedOrderBody
from services.pages.presentation.data_export import iter_items
from services.pages.visitor.visit import Visit

_OPEN_ORDERS_SHOWN_MAX: Final = 20  # the rest are only counted


class RetainedData(NamedTuple):
    orders: list[RetainedOrderBody]
    invoicing: Invoicing | None

    @property
    def open_orders(self) -> list[RetainedOrderBody]:
        return [order for order in self.orders if order.is_open]

    @property
    def shown_orders(self) -> list[RetainedOrderBody]:
        return self.open_orders[:_OPEN_ORDERS_SHOWN_MAX]

    @property
    def documents(self) -> int:
        return sum(order.documents for order in self.orders)


async def read_retained(visit: Visit, **selection: str) -> RetainedData:
    """Read the visitor's own data, or for an admin that of a `user_id` or `guest_email`. Raises `Refusal`."""
    items = await iter_items(visit.orders, "/v1/retained-orders", **selection)
    orders = [msgspec.json.decode(item, type=RetainedOrderBody) async for item in items]
    return RetainedData(orders, await visit.orders.find("/v1/invoicing", Invoicing))
