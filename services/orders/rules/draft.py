"""A draft is the next state of an order, built in memory and then written in one transaction.

1. An order and its *parts* (payments, grants, refunds, shipments, returns) are read at one revision (`FullOrder`).
2. A `Draft` is made from them. Rules change the draft: `payment_rules.py`, `fulfilment_rules.py`,
   `cancellation_rules.py`, `refund_rules.py`, `reconciliation_rules.py`.
3. One transaction writes the draft's `operations`, on the condition `unchanged`: nobody has changed the order since it
   was read. This is optimistic concurrency control.

Rules are pure functions: they use no store and no provider, and their only clock is `now_ms`. A rule refuses by raising
`Problem`. The draft is then discarded.

Example: a payment is captured. The rule changes the payment and confirms the order. The draft moves the stock from
reserved to allocated, and adds the index entries, the events, and the confirmation email.

Every draft does this:
- It writes the order's record, even if only a part has changed. This serialises all changes of one order.
- It changes stock by atomic `Add`, so orders of the same product do not conflict. Stock never falls below 0. Lines
  without stock tracking are skipped. `records/stock.py` says which counters change.
- It writes an event for each new state into the order's history. (For a typical sale they are derived from the order:
  `first_events`.)
- It appends these events, other visible changes and stock changes to the outbox, for other services
  (`public_events.py`).
- It maintains the indexes: orders by state, orders that staff have to review (`needs_attention`), and open returns.
- It writes the job for the expiry of an order that was placed with its payment, and is still not paid.
- It notifies the customer or the shop when they have to act, and of each outcome (`notifications.py`).
- It records money and new states for the statistics (`movements.py`), and asks for invoices and credit notes.
- It releases the coupon when the order expires, loses its reservation, or is cancelled unpaid or by the shop.
- It counts the unpaid orders (`unpaid_counts.py`).
- It records a declined card for the limit on card testing (`declined_cards.py`).
- It encrypts the texts that a person has typed (`texts.py`).
- It removes the personal data if the customer is erased, and no goods or money are due (`forget_contact`).

`creation` returns the writes of a new order. So all writes of orders are in this module.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from enum import StrEnum
from functools import cached_property
from typing import Any, Final

from msgspec import Struct, ValidationError, convert
from msgspec.structs import asdict, replace

import kvstore
from services.contracts.metadata import merged_metadata
from services.contracts.orders import CLAIM_MS, HoldReason, PaymentFlow
from services.contracts.states import IN_FLIGHT, LIVE, ORDER, TAKEN, OrderEvent, OrderState, PaymentEvent, PaymentState
from services.orders.records.declined_cards import UNRESOLVED, record_decline
from services.orders.records.invoices import REISSUES_MAX, WAITING, buyer_key, issue_job, required_documents
from services.orders.records.movements import record_movement
from services.orders.records.orders import (
    DECODERS,
    EventRecord,
    Grant,
    Order,
    OrderLine,
    P,
    Part,
    Payment,
    Proof,
    Refund,
    Reservation,
    Return,
    ReturnWait,
    Shipment,
    StockHeld,
    address_key,
    attention_key,
    decode_grant,
    decode_payment,
    decode_refund,
    decode_return,
    decode_shipment,
    event_key,
    open_return_key,
    order_key,
    order_state_key,
    paid_events,
    part_key,
    part_prefix,
    proof_key,
    unreported_key,
    user_order_key,
)
from services.orders.records.prices import redeem_coupon, release_coupon
from services.orders.records.public_events import (
    EVENT_LOG,
    email_entries,
    order_event,
    order_stock_entry,
    placement_entry,
    shop_notice_entries,
)
from services.orders.records.stock import stock_writes, units_in_flight
from services.orders.records.texts import (
    is_same_text,
    metadata_of,
    new_text_key,
    plaintext_fields,
    seal_text,
    with_metadata,
)
from services.orders.records.unpaid_counts import reservation_writes
from services.orders.rules.bodies import order_of, part_body
from services.orders.rules.notifications import due_email, news_for_customer, news_for_shop
from services.shared.events.log import RawEvent
from services.shared.problems import Problem
from services.shared.store.owners import Service
from services.shared.store.records import encode
from services.shared.store.sealing import DataKey
from services.shared.work import jobs

# The indexes of the three figures of the stock in a list of changes.
_ON_HAND: Final = 0
_HELD: Final = {StockHeld.RESERVED: 1, StockHeld.ALLOCATED: 2}

PAYMENT_JOB: Final = "payment"
REFUND_JOB: Final = "refund"
EXPIRY_JOB: Final = "expire"
FORGET_ORDER: Final = "forget-guest"  # see `erasure.py`. Stored jobs have this name, so it cannot change
WITHDRAWN: Final = "withdrawn"  # the `failure` of a payment that was never sent

# There are fewer than half as many codes (docs/shop/orders.md lists them), so none is ever dropped. The limit is for a
# mistake: if a code were made from data, the record would grow with each failure.
ATTENTION_CODES_MAX: Final = 100
# The job of an order's first payment has a copy of the order, if that has at most this many bytes (some 35 lines). A
# larger copy would cost the store more than the read that it saves.
_COPY_BYTES_MAX: Final = 4096
_COPY: Final = "_order"
_CANCELLATIONS: Final = ("order.cancelling", "order.lines_cancelled")


class FullOrder(Struct, frozen=True):
    """An order with its parts, all read at one revision. Parts are keyed by their numbers. `address` is the stored
    `ShipTo`, if `usual_keys` has read it. `is_sold_out` says that the order `is_waiting_unreserved`, and that its goods
    or its coupon are gone. `coupon_max` is the present limit of such an order's coupon."""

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
    coupon_max: int | None = None

    @property
    def has_lost_goods(self) -> bool:
        return any(parcel.missing or parcel.has_failed for parcel in self.shipments.values() if parcel.lines)

    @property
    def was_authorised(self) -> bool:
        """Whether a payment has ever been authorised or captured."""
        return any(one.authorised or one.captured for one in self.payments.values())


def parts_of(order: FullOrder | Draft, kind: type[P]) -> dict[int, P]:
    """Return the parts of one kind by their numbers: for `Payment` these are `order.payments`."""
    found: dict[int, P] = getattr(order, f"{kind.machine.noun}s")
    return found


def usual_keys(order_id: int) -> list[kvstore.Range]:
    """Return the reads of an order's record, its address, and its first payment. Most orders have nothing else."""
    return [
        kvstore.Range(order_key(order_id)),
        kvstore.Range(address_key(order_id)),
        kvstore.Range(part_key("payment", order_id, 1)),
    ]


def other_parts(order: Order) -> dict[type[Part], bytes]:
    """Return the key prefixes of the parts that `usual_keys` does not cover."""
    counts: dict[type[Part], int] = {
        Payment: order.payments - 1, Refund: order.refunds, Shipment: order.shipments, Return: order.returns,
        Grant: order.grants,
    }  # fmt: skip
    return {kind: part_prefix(kind.machine.noun, order.id) for kind, count in counts.items() if count > 0}


def full_order(
    order: Order, revision: int, parts: Mapping[type[Part], Sequence[kvstore.Record]], address: bytes
) -> FullOrder:
    """Return an order with the parts in these records. `revision` is that of the order's record."""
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


class _Copy(Struct, frozen=True, array_like=True):
    """A snapshot of an order and its only payment, carried by the payment's job to save a read."""

    order: Order
    payment: Payment
    has_address: bool


def copied_order(arguments: Mapping[str, Any], revision: int) -> FullOrder | None:
    """Return the order snapshot from the arguments of a payment's job. The transaction of `revision` wrote both the job
    and the order. Return None if the job has no snapshot that this version can read."""
    if _COPY not in arguments:
        return None
    try:
        copy = convert(arguments[_COPY], _Copy)
    except ValidationError:
        return None
    return FullOrder(copy.order, revision, {copy.payment.attempt: copy.payment}, {}, {}, {}, copy.has_address)


def _first_payment_job(order: Order, size_bytes: int, payment: Payment, *, has_address: bool) -> kvstore.Put:
    """Return the job of an order's first payment. `size_bytes` is the size of the order's record. The copy has no
    personal data: the address is a record of its own."""
    has_copy = size_bytes <= _COPY_BYTES_MAX and not order.text_key  # a dead letter must not keep an erased key
    copy: dict[str, Any] = {_COPY: _Copy(order, payment, has_address)} if has_copy else {}
    return jobs.put(Service.ORDERS, PAYMENT_JOB, payment_subject(order.id, 1), due_ms=payment.created_ms, **copy)


class Draft:
    """A change of an order that is not written yet."""

    def __init__(self, before: FullOrder, now_ms: int, actor: int = 0, shop_key: DataKey | None = None) -> None:
        """`actor` is the user who gave the command, or 0 for a worker. A command needs `shop_key` for its texts."""
        self._shop_key = shop_key
        self.before = before
        self.now_ms = now_ms
        self._actor = actor
        self.order = before.order
        self.payments = dict(before.payments)
        self.grants = dict(before.grants)
        self.refunds = dict(before.refunds)
        self.shipments = dict(before.shipments)
        self.returns = dict(before.returns)
        self.has_address = before.has_address
        self.is_sold_out = before.is_sold_out
        self._writes: dict[bytes, kvstore.Operation] = {}  # by key, so a later write replaces an earlier one
        self._stock: defaultdict[str, list[int]] = defaultdict(lambda: [0, 0, 0])  # changes, by SKU
        self._events: list[EventRecord] = []
        self.limits: Mapping[bytes, int] = {}  # upper bounds for the counters of unpaid orders

    # --- for rules ----------------------------------------------------------------------------------------------------

    @property
    def live_payment(self) -> Payment | None:
        """The payment that is in progress, authorised or captured. An order has at most one."""
        return self.payments[self.order.live_payment] if self.order.live_payment else None

    @property
    def waiting_payment(self) -> Payment | None:
        """The queued payment: the customer tries another card, which is charged after the live payment has failed or is
        voided."""
        return next((one for one in self.payments.values() if one.state is PaymentState.CREATED), None)

    @property
    def needs_contact(self) -> bool:
        """Whether the address has to stay though the customer is erased: goods or money may still have to be sent."""
        return self.order.is_in_progress or (self.has_address and self.order.owes_refund)

    def set(self, **changes: Any) -> None:
        """Change fields of the order."""
        if self._shop_key is not None:
            changes |= self._sealed(changes, self._shop_key)
        self.order = replace(self.order, **changes)

    def _sealed(self, fields: dict[str, Any], shop_key: DataKey) -> dict[str, str]:
        """Return the free texts among these fields, encrypted."""
        texts = plaintext_fields(fields)
        if texts and not self.order.text_key:
            self.order = replace(self.order, text_key=new_text_key(shop_key))
        return {name: seal_text(shop_key, self.order.id, self.order.text_key, text) for name, text in texts.items()}

    def seal(self, text: str) -> str:
        """Return a free text as it is stored, for a field that `set` and `put` do not encrypt themselves."""
        return text if self._shop_key is None else self._sealed({"note": text}, self._shop_key).get("note", "")

    def allows(self, rule: Callable[[Draft], object]) -> bool:
        """Return whether a rule accepts the order as it was read. This draft stays unchanged."""
        try:
            rule(Draft(self.before, self.now_ms))
        except Problem:
            return False
        return True

    def is_same_text(self, stored: str, text: str) -> bool:
        """Return whether a free text of this order, as it is stored, is `text`."""
        if self._shop_key is None:
            return stored == text
        return is_same_text(self._shop_key, self.order.id, self.order.text_key, stored, text)

    def change_metadata(self, changes: dict[str, str]) -> None:
        """Merge changes into the order's metadata. Raises `Problem`: `customer_erased`, `invalid_body`."""
        assert self._shop_key is not None, "only commands change metadata"
        if self.order.forget_by_ms:
            raise Problem("customer_erased", "The customer is erased, so the order takes no more metadata")
        before = metadata_of(self._shop_key, self.order)
        if (merged := merged_metadata(before, changes)) != before:
            self.order = with_metadata(self._shop_key, self.order, merged)

    def advance(self, event: OrderEvent, **data: Any) -> None:
        """Move the order itself to its next state. `data` is for the event. Raises `Problem` `order_state`."""
        state = ORDER.next(self.order.state, event)
        if self.order.state is OrderState.PENDING_PAYMENT and not self.before.order.awaits_initial_payment:
            self.unschedule(EXPIRY_JOB, str(self.order.id), self.order.expires_ms)
        self.set(state=state)
        self.add_event(f"order.{state}", **data)

    def find(self, kind: type[P], number: int) -> P:
        """Return a part of the order. Raises `Problem` `not_found`."""
        found = parts_of(self, kind).get(number)
        if found is None:
            raise Problem("not_found", f"The order has no such {kind.machine.noun}")
        return found

    def move(self, part: P, event: StrEnum, **changes: Any) -> P:
        """Move a part to its next state, and change fields of it. Raises `Problem` `order_state`."""
        return self.put(part, state=part.machine.next(part.state, event), **changes)

    def put(self, part: P, **changes: Any) -> P:
        """Add a part, or change fields of it. A new state also adds an event."""
        parts, noun = parts_of(self, type(part)), part.machine.noun
        before = parts.get(part.number)
        if self._shop_key is not None:
            changes |= self._sealed(asdict(part) | changes, self._shop_key)
        parts[part.number] = part = replace(part, updated_ms=self.now_ms, **changes)
        key = part_key(noun, self.order.id, part.number)
        self._writes[key] = kvstore.Put(key, encode(part))
        if before is None or before.state is not part.state:
            self.add_event(f"{noun}.{part.state}", **{"attempt" if noun == "payment" else "number": part.number})
        if isinstance(part, Payment):
            if (part.is_unwanted or not part.authorised) and isinstance(before, Payment) and before.state in UNRESOLVED:
                self._list_if_declined(part)
            if before is None and part.attempt > 1:
                self._void_release()
            self._follow(part)
        elif isinstance(part, Grant):
            self.set(outstanding=sum(one.outstanding for one in self.grants.values()))
        elif isinstance(part, Return):
            self.set(return_status=self.returns[max(self.returns)].state)
            self._index_returns()
        return part

    def _list_if_declined(self, payment: Payment) -> None:
        """Record a card payment that has just failed or was voided. A voided one may also have tested a stolen card."""
        if payment.flow.takes_cards and payment.state not in UNRESOLVED and payment.failure != WITHDRAWN:
            old, new = record_decline(payment)
            self._writes |= {old.start: old, new.key: new}

    def _index_returns(self) -> None:
        """Write or delete each entry of the order in the index of open returns."""
        waits = {one.waits_for for one in self.returns.values()}
        for wait in ReturnWait:
            key = open_return_key(wait, self.order.id)
            self._writes[key] = kvstore.Put(key, b"") if wait in waits else kvstore.Delete(key)

    def _follow(self, payment: Payment) -> None:
        """Keep the order's `live_payment` up to date. If that payment has failed or is voided, the queued one replaces
        it and is sent, unless the payment deadline has passed. Late money that it had blocked is reconciled again."""
        live = self.order.live_payment
        if payment.flow is PaymentFlow.ON_DELIVERY and live == payment.attempt:
            self.set(is_due_on_delivery=payment.state is PaymentState.AUTHORISED)
        if payment.state in LIVE and live != payment.attempt:
            assert not live or payment.state is PaymentState.CREATED, "an order has at most one live payment"
            self.set(live_payment=live or payment.attempt)
        elif payment.state not in LIVE and live == payment.attempt:
            self.set(live_payment=0)
            following = self.waiting_payment
            if following is not None and self.now_ms >= self.order.expires_ms:
                self.move(following, PaymentEvent.WITHDRAW, failure=WITHDRAWN)
            elif following is not None:
                self.move(following, PaymentEvent.SEND)
                self.schedule(PAYMENT_JOB, payment_subject(self.order.id, following.attempt))
            if self.order.needs_attention and not self.order.live_payment:  # such money sets `paid_twice`
                for ended in self.payments.values():
                    if ended.flow.may_arrive_late and ended.attempt != payment.attempt:
                        self.schedule(PAYMENT_JOB, payment_subject(self.order.id, ended.attempt), once=True)

    def add_event(self, type_: str, **data: Any) -> None:
        """Add an event, with the order's next number."""
        if self._shop_key is not None:
            data |= self._sealed(data, self._shop_key)
        seq = self.order.events + 1
        self.set(events=seq)
        self._events.append(EventRecord(self.order.id, seq, type_, self.now_ms, data, self._actor))

    def want_attention(self, code: str) -> None:
        """Flag the order for review by staff, with the reason `code`. Customers see the event without the code. If the
        code is open already, nothing changes. Past the limit, the oldest code is dropped."""
        assert len(code.split()) == 1, code
        open_codes = self.order.attention_codes
        if code not in open_codes:
            self.set(needs_attention=" ".join([*open_codes, code][-ATTENTION_CODES_MAX:]))
            self.add_event("order.needs_attention")

    def hold(self, reason: HoldReason) -> None:
        """Keep the order from being shipped until a person releases it (`fulfilment_rules.release`). The order needs
        attention meanwhile. Call this once for each fraud signal: another call after the release holds the order
        again."""
        self.want_attention(reason.value)

    def _void_release(self) -> None:
        """Hold a released order again, because staff have approved only the address and the payment that they saw."""
        if self.order.was_released:
            self.hold(HoldReason.CHANGED_AFTER_RELEASE)

    def mark_attended(self, *codes: str) -> None:
        """Clear the attention codes that staff have dealt with."""
        left = [code for code in self.order.attention_codes if code not in codes]
        if len(left) < len(self.order.attention_codes):
            self.set(needs_attention=" ".join(left))
            self.add_event("order.attended")

    def check_contact(self, ship_to: bytes) -> None:
        """Raise `Problem` `contended` unless `ship_to`, which a change is based on, is still the stored `ShipTo`."""
        if ship_to != self.before.address:
            raise Problem("contended", "The address or the email of this order has just changed: try again")

    def change_address(self, ship_to: bytes, event: str = "order.address_changed") -> None:
        """Set the addresses and the contact. `ship_to` is a `ShipTo` as it is stored."""
        key = address_key(self.order.id)
        self._writes[key] = kvstore.Put(key, ship_to)
        self.has_address = True
        self.add_event(event)
        if self.order.is_in_progress:
            self._void_release()

    def change_buyer(self, buyer: bytes) -> None:
        """Set the address for the order's invoices, if none was written yet. `buyer` is a `Buyer` as it is stored."""
        if self.order.is_invoiced and not self.order.documents:
            key = buyer_key(self.order.id)
            self._writes[key] = kvstore.Put(key, buyer)

    def reissue_invoice(self, buyer: bytes) -> None:
        """Cancel the order's invoice and its credit notes, and issue them again to `buyer`, which is a `Buyer` as it is
        stored. Raises `Problem`: `order_state`, `customer_erased`, `too_many_reissues`."""
        if not (self.order.is_invoiced and self.order.captured >= max(1, self.order.owed)):
            raise Problem("order_state", "Only the invoice of an order that was paid in full can be issued again")
        if self.order.forget_by_ms:
            raise Problem("customer_erased", "The customer is erased, so no new name can be stored")
        if self.order.edition >= REISSUES_MAX:
            raise Problem("too_many_reissues", f"This is possible {REISSUES_MAX} times: correct it outside the shop")
        self.set(edition=self.order.edition + 1)
        key = buyer_key(self.order.id, self.order.edition)
        self._writes[key] = kvstore.Put(key, buyer)
        self.add_event("order.invoice_reissued")

    def forget_contact(self) -> None:
        """Erase the addresses, the email, the free texts, the metadata and the payment details. While a chargeback is
        possible, the first three are kept as hidden evidence (`Proof`). Each later change calls this again."""
        order = self.order
        if self.has_address:
            self.has_address = False
            self._write(kvstore.Delete(address_key(order.id)), kvstore.Put(unreported_key(order.id), b""))
            until_ms = self._claims_end_ms()
            if until_ms > self.now_ms or order.has_open_dispute:
                self._write(kvstore.Put(proof_key(order.id), encode(Proof(self.before.address, order.text_key))))
                self.set(proof_until_ms=max(until_ms, self.now_ms))
                self.schedule(FORGET_ORDER, str(order.id), at_ms=until_ms)
        elif 0 < order.proof_until_ms <= self.now_ms and not order.has_open_dispute:
            self._write(kvstore.Delete(proof_key(order.id)))
            self.set(proof_until_ms=0)
        for payment in list(self.payments.values()):
            blank = replace(payment, token="", return_url="", detail="", network=0)
            if blank != payment and payment.state not in IN_FLIGHT:  # a retry has to send the same request
                self.put(blank)
        if self.order.text_key or self.order.metadata:
            self.set(text_key=b"", metadata={})

    def _claims_end_ms(self) -> int:
        """Return the time until which the customer can claim money back. It is 0 if nothing was paid, or if nothing was
        shipped and all was refunded."""
        order = self.order
        if not order.captured or (not order.shipments and order.captured == order.refunded):
            return 0
        return max((one.updated_ms for one in self.shipments.values()), default=order.created_ms) + CLAIM_MS

    def _write(self, *writes: kvstore.Put | kvstore.Delete) -> None:
        self._writes |= {one.key if isinstance(one, kvstore.Put) else one.start: one for one in writes}

    def set_lines(self, changed: Iterable[OrderLine]) -> None:
        """Replace the lines of the same SKUs. This copies all lines, so call it once for a command."""
        lines = list(self.order.lines)
        for line in changed:
            assert 0 <= line.returning + line.returned <= line.shipped, line
            assert line.returned <= line.delivered <= line.shipped, line
            assert 0 <= line.cancelled <= line.quantity - line.shipped, line
            assert 0 <= line.unheld <= line.open, line
            lines[self._places[line.sku]] = line
        self.set(lines=tuple(lines))

    def line(self, sku: str) -> OrderLine | None:
        """Return the line of a product, or None. `sku` may have other capitals, if only one line fits then."""
        place = self._places.get(sku)
        if place is None:
            small = sku.lower()
            alike = [line for line in self.order.lines if line.sku.lower() == small]
            return alike[0] if len(alike) == 1 else None
        return self.order.lines[place]

    @cached_property
    def _places(self) -> dict[str, int]:
        """The index of each line, by its SKU. Lines never move."""
        return {line.sku: place for place, line in enumerate(self.order.lines)}

    def take_from_stock(self, sku: str, quantity: int) -> None:
        """Take units that are shipped or cancelled out of the order's stock, which is on hand if it is unreserved."""
        self._stock[sku][_HELD.get(self.order.stock, _ON_HAND)] -= quantity

    def restock(self, sku: str, quantity: int) -> None:
        """Add units that came back to the stock on hand."""
        self._stock[sku][_ON_HAND] += quantity

    def hold_again(self, sku: str, quantity: int) -> None:
        """Add units that came back to the order's reserved or allocated stock."""
        self._stock[sku][_HELD[self.order.stock]] += quantity

    def replace_from_hand(self, sku: str, quantity: int) -> None:
        """Take units from the stock on hand, to replace lost ones. The store refuses if there are too few."""
        self._stock[sku][_ON_HAND] -= quantity

    def hold_stock_as(self, held: StockHeld) -> None:
        """Move the stock of the unshipped units to another figure. With `NONE` it is on hand again."""
        source, target = _HELD.get(self.order.stock, _ON_HAND), _HELD.get(held, _ON_HAND)
        for line in self.order.lines:
            changes, quantity = self._stock[line.sku], line.held
            changes[source] -= quantity
            changes[target] += quantity
        self.set(stock=held)
        if self.order.is_unreserved and held is not StockHeld.NONE:
            limit = self.before.coupon_max
            self.set(is_unreserved=False, coupon_max=self.order.coupon_max if limit is None else limit)

    def reserve(self, reservation: Reservation, limits: Mapping[bytes, int] | None) -> None:
        """Reserve the goods and the coupon of an unpaid order. The store refuses the change if it exceeds one of
        `limits`. If that is None, release them instead."""
        self.hold_stock_as(StockHeld.NONE if limits is None else StockHeld.RESERVED)
        self.set(reservation=None if limits is None else reservation, is_unreserved=limits is None)
        self.limits = limits or {}

    def schedule(self, kind: str, subject: str, *, at_ms: int = 0, once: bool = False) -> None:
        """Write a durable job that is due now or at `at_ms`. With `once` it gets one attempt (`jobs.put`)."""
        job = jobs.put(Service.ORDERS, kind, subject, due_ms=max(self.now_ms, at_ms), once=once)
        self._writes[job.key] = job

    def unschedule(self, kind: str, subject: str, due_ms: int) -> None:
        """Delete the durable job that is due at `due_ms`, if there is one."""
        job = jobs.cancel(Service.ORDERS, kind, subject, due_ms)
        self._writes[job.start] = job

    # --- for the store ------------------------------------------------------------------------------------------------

    @property
    def unchanged(self) -> kvstore.Compare:
        """A comparison that holds while nobody has changed the order since it was read."""
        return kvstore.unchanged(order_key(self.order.id), self.before.revision)

    def operations(self) -> list[kvstore.Operation]:
        """Return the writes of the change. The list is empty if nothing has changed."""
        if self.order is self.before.order and not self._writes:
            return []
        if self.before.order.is_unmigrated:  # it was skipped as damaged, or was just restored
            raise Problem("contended", "The refunds of this order are not migrated yet: try again in a minute")
        if self.order.forget_by_ms and not self.needs_contact:
            self.forget_contact()
        reservation = self.order.reservation if self.order.is_unpaid and not self.order.shipments else None
        order, before = replace(self.order, updated_ms=self.now_ms, reservation=reservation), self.before.order
        has_gone_back = (order.refunded, order.outstanding) != (before.refunded, before.outstanding)
        has_gone_back |= order.disputes is not before.disputes
        if self._actor or has_gone_back or order.needs_attention != before.needs_attention:
            order = replace(order, changes=order.changes + 1)
        stock = {sku: changes for sku, changes in sorted(self._stock.items()) if any(changes)}
        for line in order.lines:
            if not line.is_counted:
                stock.pop(line.sku, None)
        landed = {} if order.is_in_flight else units_in_flight(before)
        writes: list[kvstore.Operation] = [*stock_writes(stock, landed)]
        if before.awaits_initial_payment and self._events == paid_events(order.id, self.now_ms):
            order = replace(order, paid_ms=self.now_ms)
        else:
            writes += [kvstore.Put(event_key(order.id, event.seq), encode(event)) for event in self._events]
        if order.is_invoiced and (asked := self._documents()):
            order = replace(order, documents=order.documents + len(asked))
            writes += [*asked, issue_job(self.now_ms)]
        writes += record_movement(before, order, self._given_twice(), self.before.revision)
        stored = encode(order)
        writes.append(kvstore.Put(order_key(order.id), stored))
        if order.payments and not before.payments:
            job = _first_payment_job(order, len(stored), self.payments[1], has_address=self.has_address)
            self._writes[job.key] = job
        is_waiting = order.state is OrderState.PENDING_PAYMENT and order.live_payment  # otherwise `settle` has done it
        if before.awaits_initial_payment and not order.awaits_initial_payment and is_waiting:
            self.schedule(EXPIRY_JOB, str(order.id), at_ms=order.expires_ms)
        may_move = order.state is not before.state or order.is_unreserved != before.is_unreserved
        if order.quote.coupon and may_move and _holds_coupon(order) != _holds_coupon(before):
            writes += redeem_coupon(order, order.coupon_max) if _holds_coupon(order) else release_coupon(order)
        if order.state is not before.state:
            writes.append(kvstore.Delete(order_state_key(before.state, order.id)))
        if order.state is not before.state or landed:
            writes.append(kvstore.Put(order_state_key(order.state, order.id), b""))
        if order.email_changed_ms != before.email_changed_ms:
            writes.append(kvstore.Put(unreported_key(order.id, order.email_changed_ms), b""))
        if order.needs_attention != before.needs_attention:
            key = attention_key(order.id)
            needed = order.needs_attention.encode()
            writes.append(kvstore.Put(key, needed) if needed else kvstore.Delete(key))
        writes += reservation_writes(before, order, self.limits)
        notices = news_for_customer(self.before, self) if order.is_mailed else ()
        emails = [due_email(self.order, one, self._message()) for one in notices]
        happened = self._order_events(has_emails=bool(emails)) + email_entries(emails)
        if stock:
            happened.append(order_stock_entry(order.id, stock))
        if happened:
            writes.append(EVENT_LOG.append(*happened, *shop_notice_entries(order.id, news_for_shop(self.before, self))))
        writes += self._writes.values()
        return writes

    def _message(self) -> str | None:
        """Return the reason that staff have given for a cancellation in this change, or None if staff did not cancel. A
        customer's own reason is not emailed."""
        if self._actor in (0, self.order.user_id):
            return None
        return next((one.data["reason"] for one in self._events if one.type in _CANCELLATIONS), None)

    def _documents(self) -> list[kvstore.Append]:
        """Return a write for each invoice or credit note that the change needs. A job gives them their numbers."""
        lines = self.order.lines
        more: dict[str, Any] = {"at_ms": self.now_ms}
        if any(line.cancelled for line in lines):
            more["cancelled"] = tuple(line.cancelled for line in lines)
            more["uncharged"] = tuple(line.uncharged for line in lines)
        return [
            kvstore.Append(WAITING, encode(replace(cause, place=place, **more)))
            for place, cause in enumerate(required_documents(self.before, self), self.before.order.documents + 1)
        ]

    def _given_twice(self) -> int:
        """Return the money that was refunded twice by this change. That is possible only after a refund."""
        if not self.refunds:
            return 0
        now, before = (sum(one.given_twice for one in side.payments.values()) for side in (self, self.before))
        return now - before

    def _order_events(self, *, has_emails: bool) -> list[RawEvent]:
        """Return the events for other services. An order or part that has changed within its state gets the event
        `updated`. So does a change that only causes an email, because each record of the log needs an event."""
        parts: dict[tuple[str, int | None], Part] = {
            (kind.machine.noun, number): part for kind in DECODERS for number, part in parts_of(self, kind).items()
        }
        happened: list[RawEvent] = []
        untold = dict(parts)
        for event in self._events:
            name = (event.type.partition(".")[0], event.data.get("attempt", event.data.get("number")))
            untold.pop(name, None)
            figures = {field: event.data[field] for field in ("lines", "amount") if field in event.data}
            happened.append(order_event(event.type, self.order, parts.get(name), **figures))
        for (noun, _), part in untold.items():
            before = parts_of(self.before, type(part))[part.number]
            if part is not before and part_body(part) != part_body(replace(before, updated_ms=part.updated_ms)):
                happened.append(order_event(f"{noun}.updated", self.order, part))
        is_erased = self.before.has_address and not self.has_address
        if not happened and (is_erased or has_emails or order_of(self.order) != order_of(self.before.order)):
            happened.append(order_event("order.updated", self.order))
        return happened


def _holds_coupon(order: Order) -> bool:
    """Return whether an order that enters or leaves its state counts as a use of its coupon."""
    if order.is_unreserved:
        return False
    if order.state is OrderState.CANCELLED:
        return bool(order.captured) and not order.is_cancelled_by_shop
    return order.state is not OrderState.EXPIRED


def creation(
    order: Order, ship_to: bytes, payment: Payment | None = None, limits: Mapping[bytes, int] | None = None
) -> list[kvstore.Operation]:
    """Return the writes of a new order: its record, its index entries, its event, its address, and either its first
    payment with the job that sends it, or the job for its expiry. `ship_to` is a `ShipTo` as it is stored, or empty.
    The caller adds the stock, and a comparison that the order's id is free.

    A `Draft` could write the same, but that would make placing an order a fifth slower."""
    if payment is not None:
        order = replace(order, with_payment=True, payments=1, live_payment=1, events=2)
    stored, in_flight = encode(order), units_in_flight(order)
    # With a payment, the provider has to act next, so nobody is notified yet.
    new = FullOrder(order, 0, {}, {}, {}, {}, bool(ship_to)) if payment is None else None
    news = news_for_shop(None, new) if new else order.needs_attention.split()
    emails = [due_email(order, one) for one in news_for_customer(None, new)] if new and order.is_mailed else []
    writes: list[kvstore.Operation] = [
        kvstore.Put(order_key(order.id), stored),
        kvstore.Put(user_order_key(order.user_id, order.id, order.created_ms), b""),
        kvstore.Put(order_state_key(order.state, order.id), encode(in_flight) if in_flight else b""),
        EVENT_LOG.append(
            placement_entry(order), *(shop_notice_entries(order.id, news) if news else ()), *email_entries(emails)
        ),
    ]
    if payment is not None:
        writes.append(kvstore.Put(part_key("payment", order.id, 1), encode(payment)))
        writes.append(_first_payment_job(order, len(stored), payment, has_address=bool(ship_to)))
    elif order.state is OrderState.PENDING_PAYMENT:
        writes.append(jobs.put(Service.ORDERS, EXPIRY_JOB, str(order.id), due_ms=order.expires_ms))
    if order.needs_attention:
        writes.append(kvstore.Put(attention_key(order.id), order.needs_attention.encode()))
    writes += reservation_writes(None, order, limits or {})
    if ship_to:
        writes.append(kvstore.Put(address_key(order.id), ship_to))
    return writes


def payment_subject(order_id: int, attempt: int) -> str:
    """Return the subject of the job of a payment, or of a refund with this number."""
    return f"{order_id}-{attempt}"


def reconcile_soon(draft: Draft, attempt: int) -> None:
    """Schedule a reconciliation of the payment with the provider's charge (`reconciliation_rules.py`). While a refund
    is pending, an external refund cannot be distinguished from it. And a refund may have failed because somebody else
    gave the money back."""
    draft.schedule(PAYMENT_JOB, payment_subject(draft.order.id, attempt), once=True)


def settle(draft: Draft) -> None:
    """Apply the consequences of a change: expiry becomes due again, a cancelling order is cancelled, a confirmed one
    completed. Rules that change money or goods end with this."""
    order, payment = draft.order, draft.live_payment
    taken = payment is not None and payment.state in TAKEN
    if order.state is OrderState.PENDING_PAYMENT and (payment is None or taken):
        # The expiry job may have found a payment in progress, and ended without effect. So write it again. (If an order
        # still waits for payment though money was taken, the amount was too small. It is refunded.)
        draft.schedule(EXPIRY_JOB, str(order.id), at_ms=order.expires_ms)
    if order.needs_attention and not (order.is_in_progress and any(line.open for line in order.lines)):
        draft.mark_attended(HoldReason.LOST_AFTER_REFUND)
    if order.refunds_pending:
        return
    if order.state is OrderState.CANCELLING:
        if (payment is None or taken) and (order.has_open_dispute or not order.outstanding):
            draft.hold_stock_as(StockHeld.NONE)
            draft.advance(OrderEvent.SETTLE)
    elif order.state is OrderState.CONFIRMED:
        arrived = all(line.delivered + line.cancelled == line.quantity for line in order.lines)
        if arrived and order.captured >= order.owed:
            draft.advance(OrderEvent.COMPLETE)
