"""Ensures that a guest's cart gives one order, although only the client stores that cart.

The client sends a secret cart id with each attempt. The order's transaction writes `orders/guest-cart/{hash of the id}`
with the order's id, provided that the record is absent, so a first order costs no extra request. Unlike an idempotency
key, the id is not used up by a rejection, and does not depend on the request body.

As with a stored cart, the id can be used again once its order has expired or been cancelled. The record contains no
personal data, and expires with the order's stored response.

The id alone does not reveal the order, because it exists beforehand. Someone who copied a shared computer's cookie
could otherwise open the orders of all later guests, or lead those guests to pay for the attacker's own order.
"""

from __future__ import annotations

import hashlib
import re
from typing import Final

import kvstore
from services.contracts.addresses import AddressInput, validate_address
from services.contracts.carts import GUEST_CART_HEADER
from services.contracts.email_addresses import mailbox_key
from services.contracts.states import ABORTED_ORDER_STATES
from services.orders.order.contacts import read_ship_to, token_version
from services.orders.records.orders import Order, decode_order, order_key
from services.orders.records.restores import read_restore
from services.shared.problems import Problem
from services.shared.store.idempotency import RETENTION_S
from services.shared.store.records import revision_of

GUEST_CARTS: Final = b"orders/guest-cart/"
_LEASE: Final = kvstore.lease_for(RETENTION_S)
_CART_ID: Final = re.compile(r"[!-~]{22,255}")  # 128 bits in base64, so that it cannot be guessed


class GuestCart:
    """The cart with the given secret id. Raises `Problem` `malformed_request`."""

    def __init__(self, store: kvstore.Client, cart_id: str) -> None:
        if not _CART_ID.fullmatch(cart_id):
            raise Problem("malformed_request", f"{GUEST_CART_HEADER} must be 22 to 255 random visible ASCII characters")
        self._store = store
        self._key = GUEST_CARTS + hashlib.blake2b(cart_id.encode(), digest_size=16).hexdigest().encode()

    async def check_active(self, *, after_conflict: bool) -> kvstore.Compare:
        """Return the comparison for an order's transaction. Raises `Problem` `cart_ordered`."""
        record = await self._store.get(self._key) if after_conflict else None
        if await self._live_order(record) is not None:
            raise _cart_ordered()
        return kvstore.unchanged(self._key, revision_of(record))

    def mark_ordered(self, order_id: int) -> kvstore.Put:
        return kvstore.Put(self._key, b"%d" % order_id, lease=_LEASE)

    async def read_order(self, email: str, address: AddressInput | None) -> Order | None:
        """Return the cart's order, if any.

        Raises `Problem` `cart_ordered` if the order has another email address or postal code, if those were erased, or
        if staff or a restore revoked its link. Also raises the problems of `validate_address`.
        """
        order = await self._live_order(await self._store.get(self._key))
        if order is None:
            return None
        postal_code = None if address is None else validate_address(address, "/ship_to").postal_code
        ship_to = await read_ship_to(self._store, order.id)
        if ship_to is None or mailbox_key(ship_to.email) != mailbox_key(email) or ship_to.postal_code != postal_code:
            raise _cart_ordered()
        if token_version(order, await read_restore(self._store)):
            raise _cart_ordered()
        return order

    async def _live_order(self, cart_record: kvstore.Record | None) -> Order | None:
        if cart_record is None or (record := await self._store.get(order_key(int(cart_record.value)))) is None:
            return None
        order = decode_order(record.value)
        return None if order.state in ABORTED_ORDER_STATES else order


def _cart_ordered() -> Problem:
    return Problem("cart_ordered", f"This cart was already ordered: send a new {GUEST_CART_HEADER} to order again")
