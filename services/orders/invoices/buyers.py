"""The buyer shown on an order's documents.

To save a write per sale, documents use the order's billing address by default. Because documents are immutable and
outlive an erasure, code that changes or deletes an order's address must call `preserve_buyer` first.
"""

from __future__ import annotations

from typing import Final

import msgspec
import structlog

import kvstore
from services.contracts.addresses import PostalAddress
from services.orders.records.invoices import Buyer, buyer_key
from services.orders.records.orders import ShipTo, address_key
from services.shared.store.owners import Service
from services.shared.store.personal_data import SHOP, personal_data
from services.shared.store.records import body_of, revision_of
from services.shared.store.sealing import DecryptionError

_NO_BUYER: Final = Buyer(*[""] * len(Buyer.__struct_fields__))  # stops a later address from appearing on old documents

log = structlog.get_logger("services.orders")


async def read_buyer(store: kvstore.Client, order_id: int, edition: int) -> PostalAddress | None:
    """Return the buyer for this edition of an order's documents, or None if it is missing or erased."""
    buyer_record, address = await store.get_many((buyer_key(order_id, edition), address_key(order_id)))
    codec = personal_data(store, Service.ORDERS)
    if buyer_record is not None:
        buyer = await codec.decode(Buyer, buyer_record.value)
        return None if buyer == _NO_BUYER else body_of(PostalAddress, buyer)
    return body_of(PostalAddress, Buyer.from_ship_to(await codec.decode(ShipTo, address.value))) if address else None


async def preserve_buyer(store: kvstore.Client, order_id: int) -> None:
    """Copy an invoiced order's buyer into a separate record, unless that record already exists."""
    codec = personal_data(store, Service.ORDERS)
    key = buyer_key(order_id)
    buyer = _NO_BUYER
    address = await store.get(address_key(order_id))
    if address is not None:
        try:
            buyer = Buyer.from_ship_to(await codec.decode(ShipTo, address.value))
        except (DecryptionError, msgspec.DecodeError):  # must not block an erasure or address change
            log.error("order address is damaged, its documents will show no buyer", order_id=order_id)
    unchanged = kvstore.unchanged(address_key(order_id), revision_of(address))
    await store.txn([kvstore.absent(key), unchanged], [kvstore.Put(key, await codec.encode(buyer, SHOP))])
