"""The withdrawals that came without an order's link or a sign-in, until they are added to their order.

`orders/withdrawal/{id}` holds a `Declaration`. The request writes it with the job `MATCH_JOB` and never reads the
order, so neither its response nor its duration reveals whether the order exists. The job moves it into the order
(`fulfilment/withdrawals.py`). If it cannot, the record stays for staff.
"""

from __future__ import annotations

from typing import Final

from msgspec import Struct

from services.shared.store.sealing import Personal

DECLARATIONS: Final = b"orders/withdrawal/"
MATCH_JOB: Final = "match-withdrawal"
KEPT_S: Final = 90 * 24 * 3600.0  # it belongs to no customer, so no erasure finds it. A refund is due within 14 days


class Declaration(Struct, frozen=True, tag_field="v", tag=1):
    """A withdrawal as it was typed. `order` should be an order number. `items` is empty for the whole order."""

    id: int
    received_ms: int
    order: Personal[str]
    name: Personal[str]
    email: Personal[str]
    items: Personal[str]


def declaration_key(declaration_id: int) -> bytes:
    return b"%b%016d" % (DECLARATIONS, declaration_id)
