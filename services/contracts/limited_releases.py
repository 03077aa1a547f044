"""A customer's place in a limited release."""

from __future__ import annotations

from enum import StrEnum
from typing import Final

from msgspec import Struct

from services.shared.store.ids import Timestamp

PLACES_PATH: Final = "/v1/places"
PLACE_UNITS_MAX: Final = 10  # the highest `customer_limit`, because each unit that is set aside is a record
PLACE_POLL_S: Final = 15  # gives a waiting customer several chances to notice that they were called


class PlaceStatus(StrEnum):
    """`called` means that a waiting customer's units are set aside, but only briefly unless they return."""

    WAITING = "waiting"
    CALLED = "called"
    HELD = "held"


class PlaceBody(Struct, frozen=True):
    """A place, which lapses at `expires_at`. `number` gives the order of arrival for its variant.

    `position` is 1 for the first customer on the waitlist, and may be outdated. It is 0 once units are set aside.
    `pay_within_s` is the number of seconds allowed for payment once the order is placed.
    """

    sku: str
    quantity: int
    status: PlaceStatus
    number: int
    position: int
    expires_at: Timestamp
    pay_within_s: int
