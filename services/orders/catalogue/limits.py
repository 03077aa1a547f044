"""The shop's limits: how many pieces one customer may order, and hold without paying."""

from __future__ import annotations

from msgspec import Struct

from services.contracts.catalogue import QUANTITY_MAX


class Limits(Struct, frozen=True, kw_only=True):
    """The shop's general limits. `order_pieces`: pieces of one product in one order. The other two apply only while a
    product is scarce (`orders/checkout/unpaid_limits.py`). `unpaid_orders`: unpaid orders of a customer in a day; ten
    allow for changes of mind. `unpaid_pieces`: pieces of the product in these orders; ten are the glasses for a
    party."""

    order_pieces: int = QUANTITY_MAX
    unpaid_orders: int = 10
    unpaid_pieces: int = 10

    def in_order(self, customer_limit: int) -> int:
        """Return how many pieces of a product one order may have. `customer_limit` is the product's own limit, or 0."""
        return min(customer_limit, self.order_pieces) if customer_limit else self.order_pieces
