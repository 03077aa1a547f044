"""Per-order quantity limits."""

from __future__ import annotations

from msgspec import Struct

from services.contracts.catalogue.products import QUANTITY_MAX


class Limits(Struct, frozen=True, kw_only=True):
    """Shop-wide limits. `order_units` caps the quantity of any one product in an order."""

    order_units: int = QUANTITY_MAX

    def max_quantity(self, customer_limit: int) -> int:
        """Return a product's maximum quantity per order. `customer_limit` is the product's own limit, or 0."""
        return min(customer_limit, self.order_units) if customer_limit else self.order_units
