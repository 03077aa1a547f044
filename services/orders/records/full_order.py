"""An order together with its parts, and the reads that load them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from msgspec import Struct

import kvstore
from services.orders.records.orders import (
    Grant,
    Order,
    Part,
    Payment,
    Refund,
    Return,
    Shipment,
    address_key,
    decode_grant,
    decode_payment,
    decode_refund,
    decode_return,
    decode_shipment,
    order_key,
    part_key,
    part_prefix,
)


class FullOrder(Struct, frozen=True):
    """A snapshot of an order and its parts at one revision. Parts are keyed by number.

    `address` is the encoded `ShipTo`, if it was read. `is_sold_out` is set if the order `is_waiting_unreserved` and its
    goods have run out.

    `dead_letters` are those of pending refunds, by refund number. They are read after `revision`.
    """

    order: Order
    revision: int
    payments: dict[int, Payment]
    refunds: dict[int, Refund]
    shipments: dict[int, Shipment]
    returns: dict[int, Return]
    has_address: bool
    address: bytes = b""
    grants: dict[int, Grant] = {}
    is_sold_out: bool = False
    dead_letters: dict[int, kvstore.Record] = {}

    @property
    def unchanged(self) -> kvstore.Compare:
        """The comparison that holds until the order or one of its parts changes."""
        return kvstore.unchanged(order_key(self.order.id), self.revision)

    @property
    def has_lost_goods(self) -> bool:
        return any(parcel.missing or parcel.has_failed for parcel in self.shipments.values() if parcel.lines)

    @property
    def was_authorised(self) -> bool:
        return any(payment.authorised or payment.captured for payment in self.payments.values())


def base_reads(order_id: int) -> list[kvstore.Range]:
    """Return the reads for an order, its address and its first payment. Most orders have no other records."""
    return [
        kvstore.Range(order_key(order_id)),
        kvstore.Range(address_key(order_id)),
        kvstore.Range(part_key("payment", order_id, 1)),
    ]


def extra_part_prefixes(order: Order) -> dict[type[Part], bytes]:
    """Return the key prefixes of the parts that `base_reads` does not cover."""
    counts: dict[type[Part], int] = {
        Payment: order.payments - 1, Refund: order.refunds, Shipment: order.shipments, Return: order.returns,
        Grant: order.grants,
    }  # fmt: skip
    return {kind: part_prefix(kind.machine.noun, order.id) for kind, count in counts.items() if count > 0}


def build_full_order(
    order: Order, revision: int, parts: Mapping[type[Part], Sequence[kvstore.Record]], address: bytes
) -> FullOrder:
    return FullOrder(
        order,
        revision,
        {part.attempt: part for part in (decode_payment(record.value) for record in parts.get(Payment, ()))},
        {part.number: part for part in (decode_refund(record.value) for record in parts.get(Refund, ()))},
        {part.number: part for part in (decode_shipment(record.value) for record in parts.get(Shipment, ()))},
        {part.number: part for part in (decode_return(record.value) for record in parts.get(Return, ()))},
        bool(address),
        address,
        {part.number: part for part in (decode_grant(record.value) for record in parts.get(Grant, ()))},
    )
