"""The records of limited releases. See `limited_releases/waitlist_rules.py` for how places are granted.

| key, after `orders/limited/` | holds |
|---|---|
| `bought/{user}/{product}` | the units that count towards the customer's limit |
| `mailbox/{pseudonym of a product and a mailbox}` | `Mailbox` |
| `place/{user}/{product}` | `Place` |
| `held/{sku}/{number}/{unit}` | empty: one for each unit that is set aside, so that the store can count them |
| `waiting/{sku}/{number}` | a copy of a waiting `Place`, which is written at the same revision |
| `waitlist/{sku}` | `Waitlist` |

All but the first expire. A place is valid for as long as its record exists, so no process's clock matters, and an
election does not shorten it. Places never change the stock counters, so no stock can leak.

The *free* units are those on hand minus those set aside. An order removes its units from both, and therefore conflicts
with nothing. A transaction that takes free units must compare and rewrite the `Waitlist`.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import msgspec
from msgspec import Struct

import kvstore
from services.contracts.limited_releases import PlaceStatus
from services.contracts.states import ABORTED_ORDER_STATES
from services.orders.records.orders import Order
from services.orders.records.products import available_units, decode_item, escape_sku, item_key, on_hand_key
from services.shared.store.records import encode, record_of, revision_of

BOUGHT: Final = b"orders/limited/bought/"
MAILBOXES: Final = b"orders/limited/mailbox/"
PLACES: Final = b"orders/limited/place/"
HELD: Final = b"orders/limited/held/"
WAITING: Final = b"orders/limited/waiting/"
WAITLISTS: Final = b"orders/limited/waitlist/"

PLACE_TTL_S: Final = {
    PlaceStatus.WAITING: 360,  # the waiting page renews it every four minutes (`queue.js`)
    PlaceStatus.CALLED: 60,  # a hidden browser tab may poll only once a minute
    PlaceStatus.HELD: 240,  # enough to type an address. Each abandoned checkout delays the sale by this much
}
_GRACE_S: Final = 10  # for an order that was submitted just in time
_WAITLIST_LEASE: Final = kvstore.lease_for(2 * max(PLACE_TTL_S.values()))  # numbers restart only after the last place
_MAILBOX_LEASE: Final = kvstore.lease_for(14 * 86_400)  # outlasts a sale. `account_data.html` states it


class Place(Struct, frozen=True, tag_field="v", tag=1):
    """A customer's claim on units of one variant. `position` and `expires_ms` are only for display."""

    user_id: int
    product_id: int
    sku: str
    quantity: int
    status: PlaceStatus = PlaceStatus.WAITING
    number: int = 0
    position: int = 0
    expires_ms: int = 0

    @property
    def key(self) -> bytes:
        return place_key(self.user_id, self.product_id)

    def covers(self, wanted: Place) -> bool:
        return self.status is not PlaceStatus.WAITING and self.sku == wanted.sku and self.quantity >= wanted.quantity


class Waitlist(Struct, frozen=True, tag_field="v", tag=1):
    """A variant's waitlist. `issued` is the number of its latest place."""

    sku: str
    issued: int = 0
    has_waiters: bool = False
    is_closed: bool = False


class Mailbox(Struct, frozen=True, tag_field="v", tag=1):
    """A verified mailbox's orders of one product. `claimant` is the account that last asked for a place."""

    order_ids: tuple[int, ...] = ()
    claimant: int = 0
    claimed_ms: int = 0


class Demand(Struct, frozen=True):
    """A snapshot of a variant's stock and places. `first_waiting` are the earliest of `waiting_count` records."""

    waitlist: Waitlist
    unchanged: kvstore.Compare
    is_on_sale: bool
    on_hand: int
    held_units: int
    waiting_count: int
    first_waiting: Sequence[kvstore.Record]

    @property
    def claimed_units(self) -> int:
        """The units on hand that customers hold or wait for."""
        return self.on_hand if self.waiting_count else self.held_units


decode_mailbox: Final = msgspec.json.Decoder(Mailbox).decode
decode_place: Final = msgspec.json.Decoder(Place).decode
decode_waitlist: Final = msgspec.json.Decoder(Waitlist).decode


def bought_key(user_id: int, product_id: int) -> bytes:
    return b"%b%d/%d" % (BOUGHT, user_id, product_id)


def user_places_prefix(user_id: int) -> bytes:
    return b"%b%d/" % (PLACES, user_id)


def place_key(user_id: int, product_id: int) -> bytes:
    return b"%b%d" % (user_places_prefix(user_id), product_id)


def waitlist_key(sku: str) -> bytes:
    return WAITLISTS + escape_sku(sku)


def waitlist_write(waitlist: Waitlist) -> kvstore.Put:
    return kvstore.Put(waitlist_key(waitlist.sku), encode(waitlist), lease=_WAITLIST_LEASE)


def mailbox_write(key: bytes, mailbox: Mailbox) -> kvstore.Put:
    """Return the write of a mailbox. One without orders only needs to outlast its claimant's place."""
    return kvstore.Put(key, encode(mailbox), lease=_MAILBOX_LEASE if mailbox.order_ids else _WAITLIST_LEASE)


def place_writes(before: Place | None, after: Place | None) -> list[kvstore.Operation]:
    """Return the writes that create, replace or delete a place. The caller must check that it is unchanged."""
    records = _place_records(after)
    writes: list[kvstore.Operation] = [kvstore.Delete(key) for key in _place_records(before) if key not in records]
    if after is not None:
        lease = kvstore.lease_for(PLACE_TTL_S[after.status] + _GRACE_S)
        writes += [kvstore.Put(key, value, lease=lease) for key, value in records.items()]
    return writes


def _place_records(place: Place | None) -> dict[bytes, bytes]:
    if place is None:
        return {}
    sku = escape_sku(place.sku)
    if place.status is PlaceStatus.WAITING:
        return dict.fromkeys((place.key, b"%b%b/%016d" % (WAITING, sku, place.number)), encode(place))
    units = {b"%b%b/%d/%d" % (HELD, sku, place.number, unit): b"" for unit in range(place.quantity)}
    return {place.key: encode(place), **units}


async def read_demand(
    store: kvstore.Client, sku: str, waiting_max: int = 1, place_keys: Sequence[bytes] = ()
) -> tuple[Demand, list[kvstore.Record]]:
    """Return an existing variant's demand, and those of the given places that exist, all at one revision."""
    held_prefix = b"%b%b/" % (HELD, escape_sku(sku))
    waiting_prefix = b"%b%b/" % (WAITING, escape_sku(sku))
    reads = [
        kvstore.Range(held_prefix, kvstore.prefix_end(held_prefix), count_only=True),
        kvstore.Range(waiting_prefix, kvstore.prefix_end(waiting_prefix), count_only=True),
        kvstore.Range(waiting_prefix, kvstore.prefix_end(waiting_prefix), limit=waiting_max),
        *map(kvstore.Range, (item_key(sku), on_hand_key(sku), waitlist_key(sku), *place_keys)),
    ]
    held, waiting, first_waiting, items, *others = (await store.txn(success=reads)).ranges
    on_hand, waitlist, *places = map(record_of, others)
    item = decode_item(items.records[0].value)
    demand = Demand(
        waitlist=decode_waitlist(waitlist.value) if waitlist else Waitlist(sku),
        unchanged=kvstore.unchanged(waitlist_key(sku), revision_of(waitlist)),
        is_on_sale=item.is_limited_release and item.is_active,
        on_hand=available_units(on_hand),
        held_units=available_units(on_hand) if held.more else held.count,  # grant nothing from an incomplete count
        waiting_count=waiting.count,
        first_waiting=first_waiting.records,
    )
    return demand, [record for record in places if record is not None]


def bought_writes(before: Order | None, after: Order) -> list[kvstore.Operation]:
    """Return the update of the customer's counter for a new or changed order. It fails if it exceeds the limit."""
    release = after.limited_release
    if release is None or not (delta := counted_units(after) - counted_units(before)):
        return []
    return [kvstore.Add(bought_key(after.user_id, release.product_id), delta, max=release.limit if delta > 0 else None)]


def counted_units(order: Order | None) -> int:
    if order is None or order.limited_release is None or order.state in ABORTED_ORDER_STATES:
        return 0
    return sum(line.quantity - line.cancelled for line in order.lines if line.sku == order.limited_release.sku)
