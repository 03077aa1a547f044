"""Builds each order's line in the staff search index. `services/shared/search_terms.py` describes the format.

If you change the line format or the index flags, increment `FORMAT_VERSION` to trigger a rebuild.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from services.orders.records.orders import Order, ShipTo
from services.shared.search_terms import compact, email_field, name_words, postal_code_words, truncate

FORMAT_VERSION: Final = 3
# A typical line is 120 bytes. This fits 20 parcels and 100 SKUs, and any further SKUs are dropped.
LINE_BYTES_MAX: Final = 2000


def index_line(order: Order, ship_to: ShipTo | None, tracking: Iterable[str]) -> str:
    """Build an order's index line. Without `ship_to`, all personal data is omitted, including tracking numbers."""
    start = f";{order.number.replace('-', '').lower()}#"
    end = "|"
    if ship_to is not None:
        addresses = [address for address in (ship_to, ship_to.bill_to) if address is not None]
        names = dict.fromkeys(filter(None, [*(address.name for address in addresses), ship_to.buyer_name]))
        words = " ".join(
            ["", *map(name_words, names), *(postal_code_words(address.postal_code) for address in addresses)]
        )
        start = f"{words};{compact(ship_to.phone)}{start}{''.join(compact(number) + ';' for number in tracking)}"
        end = email_field(ship_to.email)
    start += f"={'='.join([compact(line.sku) for line in order.lines])}="
    return truncate(start, LINE_BYTES_MAX - len(end.encode())) + end
