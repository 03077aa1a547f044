"""How many units of one product an order may have."""

from __future__ import annotations

from msgspec import Struct

from services.contracts.catalogue.products import QUANTITY_MAX


class Limits(Struct, frozen=True, kw_only=True):
    """`order_units` is the limit for all products."""

    order_units: int = QUANTITY_MAX

    def in_order(self, customer_limit: int) -> int:
        """Return how many units of a product one order may have. `customer_limit` is the product's own limit, or 0."""
        return min(customer_limit, self.order_units) if customer_limit else self.order_units
