"""Decides whether a long order or cart can be accepted. One of up to `SHORT_ORDER_LINES_MAX` lines always can.

Every change to an order is one transaction, which is limited to 1.5 MiB. An order is therefore accepted only if the
changes that cannot be split, such as its expiry or a full refund, will fit whatever happens to it. Staff can split the
others, such as a return that arrives before twenty parcels are marked as delivered (`order/order_store.py`).
"""

from __future__ import annotations

from typing import Final

from services.contracts.orders import SHORT_ORDER_LINES_MAX
from services.orders.records.orders import Order
from services.orders.records.products import escape_sku
from services.shared.problems import Problem
from services.shared.store.records import encode

# The rest of a transaction is for what does not grow with the lines, such as the text of withdrawals.
LINES_BUDGET_BYTES: Final = 1_450_000


def line_bytes(sku: str, name: str, quantity: int) -> int:
    """Return how many bytes a line can add to a transaction.

    The name is in the order and in the stored response. The SKU and the quantity are also in stock counters, events,
    and a grant, return or write-off. The constant covers field names and the largest amounts.
    """
    sku_bytes = len(encode(escape_sku(sku).decode())) - 2  # keys and JSON escape different characters
    return 760 + 24 * len(str(quantity)) + 12 * sku_bytes + 2 * (len(encode(name)) - 2)


def check_order_size(order: Order) -> None:
    """Raise `Problem` `too_many_lines` if the order could not be completed."""
    if len(order.lines) <= SHORT_ORDER_LINES_MAX:
        return
    size_bytes = sum(line_bytes(line.sku, line.name, line.quantity) for line in order.lines)
    if size_bytes > LINES_BUDGET_BYTES:
        fitting = max(SHORT_ORDER_LINES_MAX, len(order.lines) * LINES_BUDGET_BYTES // size_bytes)
        detail = f"With SKUs and names of this length, an order can contain about {fitting} products"
        raise Problem("too_many_lines", f"{detail}: split it into several orders")
