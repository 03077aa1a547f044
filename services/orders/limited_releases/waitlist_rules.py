"""Decides who gets the units of a limited release. This module does no I/O.

1. A newcomer's units are set aside if they are free and nobody waits. Otherwise the newcomer waits.
2. When units become free, waiting customers are called in order of arrival. Their units are set aside briefly, and for
   the whole checkout once they ask again.
3. A waitlist that has turned somebody away stays closed until nobody waits. Otherwise each vacancy would go to whoever
   retries fastest.
4. Asking again renews a waiting place, but does not extend a held one.
5. A customer who asks for another variant or more units is a newcomer, and keeps the old place if they get no new one.
   They never trade held units for a wait for the same variant.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from msgspec.structs import replace

import kvstore
from services.contracts.limited_releases import PlaceStatus
from services.orders.records.limited_releases import (
    PLACE_TTL_S,
    Demand,
    Place,
    decode_place,
    place_writes,
    waitlist_write,
)

_WAITERS_PER_UNIT: Final = 2  # enough to sell out even if two thirds of the people leave
_WAITERS_MIN: Final = 30  # so that a few accounts cannot close the waitlist for the last unit
# Each round counts both, which must stay far below the 100,000 records that one request may scan.
_WAITERS_MAX: Final = 10_000
_HELD_UNITS_MAX: Final = 10_000
_RENEWAL_INTERVAL_MS: Final = 30_000  # a customer who asks more often causes no write


class Round:
    """One transaction's changes to a variant's places. `own_places` are the records of the customers who ask."""

    def __init__(self, demand: Demand, own_places: Sequence[kvstore.Record], now_ms: int) -> None:
        self.demand = demand
        self.waitlist = demand.waitlist
        self.called_number = demand.waitlist.issued  # nobody waits with this number or a lower one
        self._now_ms = now_ms
        self._free_units = min(demand.on_hand, _HELD_UNITS_MAX) - demand.held_units
        self._waiting_count = demand.waiting_count
        self._stored: dict[bytes, Place] = {}
        self._revisions: dict[bytes, int] = {}
        self._changed: dict[bytes, Place] = {}
        for record in (*demand.first_waiting, *own_places):
            place = decode_place(record.value)
            self._stored[place.key] = place
            self._revisions[place.key] = record.mod_revision

    def call_waiters(self) -> None:
        for record in self.demand.first_waiting:
            place = decode_place(record.value)
            quantity = min(place.quantity, self.demand.on_hand)  # or wanting two would block the last unit for ever
            if not 0 < quantity <= self._free_units:
                self.called_number = place.number - 1
                break
            self._put(replace(place, quantity=quantity), PlaceStatus.CALLED)
            self._free_units -= quantity
            self._waiting_count -= 1
            self.called_number = place.number
        if not self._waiting_count:
            self.waitlist = replace(self.waitlist, has_waiters=False, is_closed=False)

    def ask(self, wanted: Place) -> Place | None:
        """Return the customer's place, which may be for fewer units, or None if they are turned away."""
        own = self._changed.get(wanted.key) or self._stored.get(wanted.key)
        if own is None or own.sku != wanted.sku:
            return self._grant(wanted, wanted.quantity) or self._enlist(wanted)
        if own.status is PlaceStatus.WAITING:
            is_recent = self._deadline_ms(own.status) - own.expires_ms < _RENEWAL_INTERVAL_MS
            if is_recent and own.quantity == wanted.quantity:
                return replace(own, position=self._position(own))
            return self._put(replace(own, quantity=wanted.quantity), PlaceStatus.WAITING)
        if wanted.quantity > own.quantity and (larger := self._grant(wanted, wanted.quantity - own.quantity)):
            return larger
        return own if own.status is PlaceStatus.HELD else self._put(own, PlaceStatus.HELD)

    def transaction(self) -> tuple[list[kvstore.Compare], list[kvstore.Operation]]:
        """Return the comparisons and writes. There are no writes if nothing has changed."""
        compare = [self.demand.unchanged]
        writes: list[kvstore.Operation] = []
        for key, place in self._changed.items():
            compare.append(kvstore.unchanged(key, self._revisions.get(key, 0)))
            writes += place_writes(self._stored.get(key), place)
        if writes or self.waitlist != self.demand.waitlist:
            writes.append(waitlist_write(self.waitlist))
        return compare, writes

    def _grant(self, wanted: Place, extra_units: int) -> Place | None:
        if self._waiting_count or extra_units > self._free_units:
            return None
        self._free_units -= extra_units
        return self._issue(wanted, PlaceStatus.HELD)

    def _enlist(self, wanted: Place) -> Place | None:
        if wanted.quantity > self.demand.on_hand:
            return None
        capacity = min(max(_WAITERS_PER_UNIT * self.demand.on_hand, _WAITERS_MIN), _WAITERS_MAX)
        if self.waitlist.is_closed or self._waiting_count >= capacity:
            self.waitlist = replace(self.waitlist, is_closed=True)
            return None
        self._waiting_count += 1
        self.waitlist = replace(self.waitlist, has_waiters=True)
        return self._issue(wanted, PlaceStatus.WAITING)

    def _issue(self, wanted: Place, status: PlaceStatus) -> Place:
        self.waitlist = replace(self.waitlist, issued=self.waitlist.issued + 1)
        return self._put(replace(wanted, number=self.waitlist.issued), status)

    def _put(self, place: Place, status: PlaceStatus) -> Place:
        position = self._position(place) if status is PlaceStatus.WAITING else 0
        self._changed[place.key] = replace(
            place, status=status, position=position, expires_ms=self._deadline_ms(status)
        )
        return self._changed[place.key]

    def _position(self, place: Place) -> int:
        return min(place.number - self.called_number, self._waiting_count)

    def _deadline_ms(self, status: PlaceStatus) -> int:
        return self._now_ms + 1000 * PLACE_TTL_S[status]
