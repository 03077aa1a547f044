"""A log of the past hour's card declines, used by the rate limit in `payments/declines.py`.

The transaction that records a decline adds an entry and deletes expired ones, so successful sales write nothing here.
Values are empty: the key encodes the time, the payment and the payer.
"""

from __future__ import annotations

from typing import Final

import kvstore
from services.contracts.states import IN_FLIGHT_STATES, PaymentState
from services.orders.records.orders import Payment

DECLINES: Final = b"orders/payment-declined/"
DECLINE_WINDOW_MS: Final = 3_600_000
UNRESOLVED_STATES: Final = frozenset({*IN_FLIGHT_STATES, PaymentState.CREATED})  # payment states without an outcome yet


def window_start_key(now_ms: int) -> bytes:
    return b"%b%016d" % (DECLINES, max(0, now_ms - DECLINE_WINDOW_MS))


def record_decline(payment: Payment) -> tuple[kvstore.Delete, kvstore.Put]:
    """Return the writes that log a newly declined payment and prune expired entries."""
    fields = (payment.updated_ms, payment.order_id, payment.attempt, payment.user_id, payment.network)
    prune = kvstore.Delete(DECLINES, end=window_start_key(payment.updated_ms))
    return prune, kvstore.Put(DECLINES + b"%016d/%d/%d/%d/%d" % fields, b"")


def parse_decline_time_ms(key: bytes) -> int:
    return int(key.removeprefix(DECLINES).partition(b"/")[0])


def parse_payer(key: bytes) -> tuple[int, int]:
    *_, user_id, network = key.split(b"/")
    return int(user_id), int(network)
