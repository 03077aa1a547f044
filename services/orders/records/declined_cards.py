"""The store's list of the declined cards of the last hour. `payments/declines.py` has the limit that counts them.

The transaction that ends a payment as declined adds an entry, and deletes those that are too old. So a sale without a
decline writes nothing here. An entry has no value: its key has the time, the payment, and who has sent it.
"""

from __future__ import annotations

from typing import Final

import kvstore
from services.contracts.states import IN_FLIGHT, PaymentState
from services.orders.records.orders import Payment

DECLINED: Final = b"orders/payment-declined/"
COUNTED_MS: Final = 3_600_000
OPEN: Final = frozenset({*IN_FLIGHT, PaymentState.CREATED})  # a payment without a result


def declined_since(now_ms: int) -> bytes:
    """Return the first key that still counts."""
    return b"%b%016d" % (DECLINED, max(0, now_ms - COUNTED_MS))


def record_decline(payment: Payment) -> tuple[kvstore.Delete, kvstore.Put]:
    """Return the writes for a payment that was declined by its last change."""
    names = (payment.updated_ms, payment.order_id, payment.attempt, payment.user_id, payment.network)
    old = kvstore.Delete(DECLINED, declined_since(payment.updated_ms))
    return old, kvstore.Put(DECLINED + b"%016d/%d/%d/%d/%d" % names, b"")


def declined_ms(key: bytes) -> int:
    """Return the time of an entry."""
    return int(key.removeprefix(DECLINED).partition(b"/")[0])


def sender_of(key: bytes) -> tuple[int, int]:
    """Return the customer and the number of the IP address of an entry."""
    *_, user_id, network = key.split(b"/")
    return int(user_id), int(network)
