"""The store's records of orders, and their keys. A record is JSON, with its format version in `v`.

| key, after `orders/` | holds |
|---|---|
| `order/{id}` | `Order` |
| `user-orders/{user}/{inverted time}/{order}` | nothing: the index of a user's orders, newest first |
| `order-state/{state}/{inverted id}` | the index by state, newest first. Nothing, or units in flight: see `stock.py` |
| `order-attention/{inverted id}` | `Order.needs_attention`: the index of orders that staff have to look at |
| `open-return/{decision or goods}/{inverted id}` | nothing: the index of orders with a return that waits for this |
| `order-index/…`, `order-index-position` | the index for staff: see `staff/index.py` |
| `order-address/{order}` | `ShipTo` |
| `order-proof/{order}` | `Proof` |
| `unreported-erasure/{order}`, `unreported-erasure/{order}/{ms}` | nothing: see `erasure_reports.py` |
| `order-note/{order}/{n}` | `Note` |
| `order-event/{order}/{seq}` | `EventRecord`, without those that are derived from the order: see `first_events` |
| `payment/{order}/{attempt}` | `Payment` |
| `payment-declined/{time}/…` | nothing: see `declined_cards.py` |
| `grant/{order}/{n}`, `refund/{order}/{n}` | `Grant`, `Refund` |
| `shipment/{order}/{n}`, `return/{order}/{n}` | `Shipment`, `Return` |
| `movement/{time}/{order}/{n}` | `Movement`, for the statistics: see `movements.py` |
| `budget/…`, `unpaid/…` | the budget for unpaid orders: see `unpaid_counts.py` and `checkout/unpaid_budget.py` |
| `withdrawal/{id}` | `Declaration`: see `withdrawals.py` |
| `migration/…` | see `services.shared.store.migrations` |
| `inbox/{provider}/{event}` | `InboxMark`, with a TTL |
| `job/…`, `worker/…`, `begun/…` | jobs about orders: see `services.shared.work.jobs` and `jobs.py` |

The *parts* of an order are its payments, grants, refunds, shipments and returns. Their numbers begin with 1, and have
six digits in keys, so that they sort. The `machine` of a part is its state machine. Its noun, such as `payment`, begins
the part's key.

Some records leave out the fields that have their default value. So a default must never change.

Money is an integer of minor units (cents), with a currency. There are no floats. `services/orders/records/products.py`
has the records of products and stock.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import StrEnum
from typing import Any, ClassVar, Final, TypeVar

import msgspec
from msgspec import Struct

from services.contracts.addresses import PostalAddress
from services.contracts.orders import (
    CaptureMode,
    Disputes,
    GrantOrigin,
    HoldReason,
    LineItem,
    PaymentFlow,
    RefundLine,
    RefundOrigin,
    without,
)
from services.contracts.prices import Quote, Taxed, price_without
from services.contracts.states import (
    GRANT,
    PAYMENT,
    REFUND,
    RETURN,
    SHIPMENT,
    GrantState,
    OrderState,
    PaymentState,
    RefundState,
    ReturnState,
    ShipmentState,
    StateMachine,
)
from services.contracts.withdrawals import WithdrawalSource, WithdrawalState
from services.shared.store.ids import ID_MAX
from services.shared.store.sealing import Personal

TOTAL_MAX: Final = 2**53 - 1  # exact in JavaScript
NOW_A_GRANT: Final = "now_a_grant"  # the `failure` of a refund of 2.0.0 that waited for staff
PAID_WITHOUT_STOCK: Final = "paid_without_stock"  # an attention code
_HOLD_REASONS: Final = frozenset(HoldReason)

# --- an order and its parts -------------------------------------------------------------------------------------------


class StockHeld(StrEnum):
    """The figure of the stock in which an order's unshipped units count: reserved, allocated, or neither."""

    RESERVED = "reserved"
    ALLOCATED = "allocated"
    NONE = "none"


class Reservation(StrEnum):
    """How long an unpaid order reserves its goods. `checkout/unpaid_budget.py` explains each kind."""

    PAYING = "paying"
    LONG = "long"


class OrderLine(Struct, frozen=True, omit_defaults=True, gc=False):
    """One product in an order, as it was when the order was placed, and the progress of its units.

    - `total`: what the customer pays for the line: after its `discount`, and with its `tax` at `rate`.
      `contracts/prices.py` says what some of its units are worth. That is not `unit_price` × units.
    - `shipped`: units that are on their way or delivered.
    - `delivered`: units that arrived.
    - `returning`: units in an open return. `returned`: units that came back.
    - `unheld`: units that are still to be shipped, but have no stock, because their parcel was lost, or because they
      were written off when the whole order was cancelled.
    - `missed`: units whose parcel was lost or came back, and that are neither shipped again nor cancelled yet.
    - `written_off`: units that broke or went missing in the shop, and were cancelled. They have left the stock.
    - `uncharged`: the part of `total` that was never captured, because units were cancelled before.
    - `deducted`: the part of the price of cancelled or returned units that staff have decided not to refund.
    - `is_counted`: whether the variant's stock was counted when the order was placed. If not, nothing that happens to
      this line changes the stock, even if it is counted later.
    - `needs_shipping`: false if the line has no part in the shipping costs.
    """

    sku: str
    name: str
    quantity: int
    unit_price: int
    total: int
    shipped: int = 0
    delivered: int = 0
    cancelled: int = 0
    returning: int = 0
    returned: int = 0
    unheld: int = 0
    discount: int = 0
    rate: int = 0
    tax: int = 0
    uncharged: int = 0
    written_off: int = 0
    missed: int = 0
    is_counted: bool = True
    needs_shipping: bool = True
    deducted: int = 0

    @property
    def open(self) -> int:
        """The number of units that are still to be shipped."""
        return self.quantity - self.cancelled - self.shipped

    @property
    def gone(self) -> int:
        """The number of units that are cancelled or returned."""
        return self.cancelled + self.returned

    @property
    def returnable(self) -> int:
        """The number of units for which the customer can still request a return. Nobody has to mark them as
        delivered first."""
        return self.shipped - self.returning - self.returned

    @property
    def held(self) -> int:
        """The number of open units that have stock. It is reserved or allocated, as the order's `stock` says."""
        return self.open - self.unheld


class Withdrawal(Struct, frozen=True, omit_defaults=True):
    """A withdrawal from the contract. `WithdrawalBody` describes the fields, and the texts are encrypted (`texts.py`).
    `quantities` has a number for each line of the order, which is far smaller than their SKUs, or is empty."""

    number: int
    state: WithdrawalState
    source: WithdrawalSource
    received_ms: int
    name: str
    email: str = ""
    items: str = ""
    quantities: tuple[int, ...] = ()
    note: str = ""


class Order(Struct, frozen=True, omit_defaults=True, tag_field="v", tag=1):
    """An order. Every change of an order or of one of its parts also writes this record, and compares its revision. So
    changes of one order follow each other.

    - `user_id`: the account, or the number of a guest (`contacts.py`).
    - `quote`: how `total` came about. It never changes.
    - `coupon_limit`: the coupon's `customer_limit` when the order was placed. If it is not 0, the order counts for it.
    - `coupon_max`: the coupon's `limit` at that time, or when the order took the coupon later, or 0.
    - `is_written_off`: staff cancelled it, though the customer keeps goods whose cash never came.
    - `is_cancelled_by_shop`: staff have cancelled it, and not its customer. Version 1.0.0 did not record this.
    - `is_handed_over`: the warehouse has been told to ship the open units, so they may have left.
    - `is_handover_unknown`: it was open at a restore, or at the upgrade from 3.0.0, so a handover may be unrecorded.
    - `email_changed_ms`: when staff last corrected the email address, or 0.
    - `is_email_wrong`: a restore has undone such a correction, so no emails are sent until staff repeat it.
    - `was_released`: staff have released a hold, so a new address or another payment holds the order again.
    - `withdrawn_links`: the links of a guest that have a lower number are revoked (`contacts.py`).
    - `is_invoiced`: invoices were on when it was placed. `documents` counts its invoices and credit notes.
    - `edition`: how often staff have issued its invoice again.
    - `changes`: counts the changes that staff must have seen before they act: each command of a person, and each change
      of the refunded money or of the attention codes. The expected response to a capture or refund does not count.
    - `stock`: the figure of the stock in which the unshipped units count.
    - `live_payment`: the attempt of the live payment, or 0.
    - `payments`, `grants`, `refunds`, `shipments`, `returns`, `events`: how many there are.
    - `refunded`: includes the pending refunds, whose amount is `refunds_pending`.
    - `outstanding`: the money that the shop has granted, and for which no refund is pending or paid.
    - `shipping_deducted`: like `OrderLine.deducted`, for the shipping costs.
    - `disputes`: the chargebacks of its live payment. They are not refunds, and do not count in `refunded`.
    - `needs_attention`: the codes for which staff have to look at the order, the oldest first, with spaces between
      them. The reasons of a hold are among them.
    - `forget_by_ms`: 0, unless the customer is erased. Then the address is deleted as soon as the order is no
      longer under way and owes no refund, and at this moment at the latest (`erasure.py`).
    - `proof_until_ms`: 0, unless the order has a `Proof`. That is deleted at this moment, or when its dispute ends.
    - `text_key`: encrypts what people have typed about the order (`texts.py`). It goes with the address.
    - `metadata`: of other programs (`contracts/metadata.py`). `text_key` encrypts it too.
    - `trace`: the trace of the request that placed it, if that was recorded. Later changes join this trace.
    - `is_mailed`: it has a contact, and the shop sent emails when it was placed. So its changes cause emails.
    - `reservation`: None once the order is paid or has a shipment. Orders of 1.0.0 have none.
    - `is_unreserved`: it holds neither goods nor its coupon until it is paid or accepted, even if it has ended.
    - `is_proved`: the contact's email address is verified. Also true if the shop sends no emails, and by default.
    - `with_payment`: the transaction that placed the order also stored its first payment.
    - `is_due_on_delivery`: the customer pays when the goods arrive, and staff have not marked that as paid yet.
    - `paid_ms`: when that payment paid the order, if this was the next thing that happened. Otherwise 0.
    """

    id: int
    number: str
    user_id: int
    state: OrderState
    currency: str
    lines: tuple[OrderLine, ...]
    total: int
    created_ms: int
    expires_ms: int = 0
    updated_ms: int = 0
    stock: StockHeld = StockHeld.RESERVED
    live_payment: int = 0
    payments: int = 0
    refunds: int = 0
    shipments: int = 0
    returns: int = 0
    events: int = 0
    authorised: int = 0
    captured: int = 0
    refunded: int = 0
    refunds_pending: int = 0
    disputes: Disputes = Disputes()
    return_status: ReturnState | None = None
    needs_attention: str = ""
    cancel_reason: str = ""
    cart_id: int = 0
    forget_by_ms: int = 0
    proof_until_ms: int = 0
    trace: str = ""
    with_payment: bool = False
    paid_ms: int = 0
    is_due_on_delivery: bool = False
    is_mailed: bool = False
    is_proved: bool = True
    reservation: Reservation | None = None
    is_unreserved: bool = False
    quote: Quote = Quote()
    coupon_limit: int = 0
    coupon_max: int = 0
    is_written_off: bool = False
    is_cancelled_by_shop: bool = False
    was_released: bool = False
    withdrawn_links: int = 0
    is_invoiced: bool = False
    documents: int = 0
    edition: int = 0
    changes: int = 0
    text_key: bytes = b""
    metadata: dict[str, str] = {}
    grants: int = 0
    outstanding: int = 0
    withdrawals: tuple[Withdrawal, ...] = ()
    shipping_deducted: int = 0
    is_handed_over: bool = False
    is_handover_unknown: bool = False
    email_changed_ms: int = 0
    is_email_wrong: bool = False

    @property
    def may_have_left(self) -> bool:
        """Whether units that are not recorded as shipped may be in a parcel, so that only staff can cancel them."""
        is_in_doubt = self.is_handover_unknown and self.state is OrderState.CONFIRMED
        return self.is_handed_over or (is_in_doubt and any(line.open for line in self.lines))

    @property
    def version(self) -> str:
        """The value for `If-Match` that allows a command only until the next of these `changes`."""
        return f'"v{self.changes}"'

    @property
    def is_first_paying(self) -> bool:
        """Whether the order was placed with its payment, and nothing has happened since. Such an order cannot expire,
        so it has no job for that yet. Most orders never need one."""
        return self.with_payment and self.events == 2

    @property
    def is_in_flight(self) -> bool:
        """Whether it `is_first_paying` with an immediate payment. Its units are reserved, but are not in the counters
        `reserved` yet (`stock.py`)."""
        return self.reservation is Reservation.PAYING and self.is_first_paying

    @property
    def is_unpaid(self) -> bool:
        """Whether the order is open, and its goods are not paid yet."""
        return self.state is OrderState.PENDING_PAYMENT or self.is_due_on_delivery

    @property
    def waits_unreserved(self) -> bool:
        """Whether the order waits for its payment, or for staff to accept it, without a reservation."""
        return self.is_unreserved and self.state in (OrderState.PENDING_PAYMENT, OrderState.CONFIRMED)

    @property
    def waits_for_stock(self) -> bool:
        """Whether its transfer has arrived while the goods were gone, and staff chose to wait. It cannot expire."""
        return self.state is OrderState.PENDING_PAYMENT and PAID_WITHOUT_STOCK in self.attention_codes

    @property
    def units(self) -> dict[str, int]:
        """The units of counted stock that the order needs until they are delivered, by SKU."""
        return {one.sku: one.quantity - one.cancelled - one.delivered for one in self.lines if one.is_counted}

    @property
    def is_under_way(self) -> bool:
        """Whether goods may still have to be shipped or to arrive. Only a late transfer can make it true again."""
        if self.state is OrderState.CONFIRMED:
            return any(line.delivered + line.cancelled < line.quantity for line in self.lines)
        return self.state is OrderState.PENDING_PAYMENT

    @property
    def has_open_dispute(self) -> bool:
        """Whether the customer has disputed the payment, and their bank has not decided yet."""
        return self.disputes.open > 0

    @property
    def has_open_withdrawal(self) -> bool:
        """Whether the customer has withdrawn, and staff have not decided yet."""
        return any(one.state is WithdrawalState.OPEN for one in self.withdrawals)

    @property
    def withdrawn_units(self) -> dict[str, int]:
        """The units that the applied withdrawals name, by SKU."""
        applied = [one.quantities for one in self.withdrawals if one.state is WithdrawalState.APPLIED]
        lines = enumerate(self.lines)
        return {line.sku: sum(counts[at] if counts else line.quantity for counts in applied) for at, line in lines}

    @property
    def refundable(self) -> int:
        """The money that the shop has and can still give back, in minor units."""
        return max(0, self.captured - self.refunded - self.disputes.taken)

    @property
    def owes_refund(self) -> bool:
        """Whether the shop may still have to reach the customer about money."""
        return bool(self.outstanding or self.refunds_pending or self.is_unmigrated)

    @property
    def is_unmigrated(self) -> bool:
        """Whether an earlier release has refunded it, and `old_refunds.py` has not recorded its grants yet."""
        return bool(self.refunds and not self.grants)

    @property
    def first_state(self) -> OrderState:
        """The state in which the order was placed."""
        return OrderState.PENDING_PAYMENT if self.total else OrderState.CONFIRMED

    @property
    def attention_codes(self) -> tuple[str, ...]:
        """The codes for which staff have to look at the order, the oldest first. Each comes once."""
        return tuple(self.needs_attention.split())

    @property
    def holds(self) -> tuple[str, ...]:
        """The reasons for which the order is on hold. It is empty if the order is not held."""
        return tuple(code for code in self.attention_codes if code in _HOLD_REASONS)

    @property
    def owed(self) -> int:
        """The price of the units that were not cancelled, with shipping, in minor units."""
        return price_without(self.total, [(line, line.cancelled) for line in self.lines])


class ShipTo(PostalAddress, frozen=True, tag_field="v", tag=1):
    """The delivery address of an order: a copy of the address that the customer gave. It is encrypted with the shop's
    key, and not with the customer's: an order that is under way needs its address, also if the account is erased.

    It also has the rest of the order's personal data, so that a sale needs one record for it. `email` and `language`
    are for the order's emails, and empty if it gets none. `bill_to` is None if the invoice has the delivery address.
    `buyer_name` is the name of the person who ordered, if it was given. `note` is their note to the shop."""

    email: Personal[str] = ""
    language: str = ""
    bill_to: Personal[PostalAddress | None] = None
    buyer_name: Personal[str] = ""
    note: Personal[str] = ""


class Proof(Struct, frozen=True, tag_field="v", tag=1):
    """The data that an erasure has taken out of a paid order: its `ShipTo` as it was stored, and its `text_key`. Both
    are encrypted. Only `GET /v1/orders/{id}/proof` reads this record, so the data is hidden everywhere else."""

    ship_to: bytes
    text_key: bytes


class Note(Struct, frozen=True, tag_field="v", tag=1):
    """A note of staff on an order (`notes.py`). `user_id` is its author. The text is encrypted with the shop's key."""

    order_id: int
    number: int
    text: Personal[str]
    user_id: int
    created_ms: int


class Payment(Struct, frozen=True, omit_defaults=True, tag_field="v", tag=1):
    """One attempt to pay an order. Amounts are in minor units.

    - `user_id`: the owner of the order.
    - `request_key`: the idempotency key of the current or last request to the provider. It is stored before the
      provider is called.
    - `requested_ms`: when that key was stored, or 0 for the authorisation, whose time is `created_ms`.
    - `provider`, `flow`: the provider's name, and what the customer does to pay.
    - `expires_ms`: the end of the time to pay, as the provider is told it. 0 if the flow is `token`.
    - `reference`: the proof with which staff marked it as paid, such as the number of a bank statement.
    - `network`: the number of the IP address from which a card came, or 0 (`declines.py`).
    - `charge`: the provider's id of the charge.
    - `captures`, `capture_amount`: how often the shop has asked for a capture, and for how much the last time.
    - `is_unwanted`: the order has ended, or another card is tried. So this payment is voided or refunded. But if it has
      taken the money before the other card was sent, it pays the order.
    - `failure`, `detail`: why the payment failed.
    - `poll_ms`: when the provider is asked again whether the customer has confirmed the payment.
    - `given_twice`: money that was refunded twice: by the shop in another way, and then by somebody at the provider.
      It does not count in `refunded`, which is never more than `captured`.
    """

    machine: ClassVar[StateMachine[Any, Any]] = PAYMENT

    order_id: int
    attempt: int
    user_id: int
    state: PaymentState
    amount: int
    currency: str
    token: str
    capture: CaptureMode
    request_key: str
    created_ms: int
    updated_ms: int
    provider: str
    flow: PaymentFlow = PaymentFlow.TOKEN
    requested_ms: int = 0
    expires_ms: int = 0
    reference: str = ""
    charge: str = ""
    action_url: str = ""
    action_qr: str = ""
    instructions: str = ""
    return_url: str = ""
    authorised: int = 0
    captured: int = 0
    refunded: int = 0
    captures: int = 0
    capture_amount: int = 0
    is_unwanted: bool = False
    failure: str = ""
    detail: str = ""
    poll_ms: int = 0
    given_twice: int = 0
    network: int = 0

    @property
    def number(self) -> int:
        """The attempt, under the name that the number of any other part has."""
        return self.attempt


class Grant(Struct, frozen=True, omit_defaults=True, tag_field="v", tag=1):
    """An amount that the shop owes the customer (`refund_rules.py`). `GrantBody` describes the fields. `is_migrated`:
    `old_refunds.py` made it, so its history does not begin with `approved`."""

    machine: ClassVar[StateMachine[Any, Any]] = GRANT

    order_id: int
    number: int
    state: GrantState
    origin: GrantOrigin
    amount: int
    currency: str
    reason: str
    created_ms: int
    updated_ms: int
    lines: tuple[RefundLine, ...] = ()
    shipping: tuple[Taxed, ...] = ()
    by_rate: tuple[Taxed, ...] = ()
    return_number: int = 0
    paid_out: int = 0
    set_off: int = 0
    note: str = ""
    is_migrated: bool = False

    @property
    def is_valid(self) -> bool:
        return self.state is not GrantState.WITHDRAWN

    @property
    def outstanding(self) -> int:
        return self.amount - self.paid_out - self.set_off if self.is_valid else 0

    @property
    def is_goodwill(self) -> bool:
        """Whether it is for something other than goods or shipping, such as a late parcel."""
        return self.origin is not GrantOrigin.PROVIDER and not (self.lines or self.shipping)


class Refund(Struct, frozen=True, tag_field="v", tag=1):
    """Money that goes back to the customer. `RefundBody` describes the fields. `request_key` was never sent if the
    refund was made at the provider, or outside the shop."""

    machine: ClassVar[StateMachine[Any, Any]] = REFUND

    order_id: int
    number: int
    attempt: int
    state: RefundState
    amount: int
    currency: str
    reason: str
    request_key: str
    created_ms: int
    updated_ms: int
    grant: int = 0
    provider_id: str = ""
    failure: str = ""
    note: str = ""
    origin: RefundOrigin = RefundOrigin.SHOP
    to_credit: bool = False

    @property
    def is_for_customer(self) -> bool:
        """Whether customers see it. They do not see a refund that `old_refunds.py` has replaced."""
        return self.origin is not RefundOrigin.CHARGEBACK and self.failure != NOW_A_GRANT


class Shipment(Struct, frozen=True, tag_field="v", tag=1):
    """A parcel. `lines` are the units that were sent, and `missing` those that got lost. `reason` says why goods did
    not arrive. `restocked` are the units that came back and can be sold again. A parcel of free `replacements` has no
    `lines`, because it does not fulfil any."""

    machine: ClassVar[StateMachine[Any, Any]] = SHIPMENT

    order_id: int
    number: int
    state: ShipmentState
    lines: tuple[LineItem, ...]
    carrier: str
    tracking: str
    created_ms: int
    updated_ms: int
    reason: str = ""
    restocked: tuple[LineItem, ...] = ()
    missing: tuple[LineItem, ...] = ()
    replacements: tuple[LineItem, ...] = ()

    @property
    def has_failed(self) -> bool:
        return self.state in (ShipmentState.LOST, ShipmentState.RETURNED_TO_SENDER)

    @property
    def goods(self) -> tuple[LineItem, ...]:
        """The units that were sent, without the missing ones."""
        return without(self.lines, self.missing)


class ReturnWait(StrEnum):
    """The thing that an open return waits for: a decision of staff, or the goods."""

    DECISION = "decision"
    GOODS = "goods"


_RETURN_WAITS: Final = {
    ReturnState.REQUESTED: ReturnWait.DECISION,
    ReturnState.APPROVED: ReturnWait.GOODS,
    ReturnState.PARTIALLY_RECEIVED: ReturnWait.GOODS,
}


class Return(Struct, frozen=True, tag_field="v", tag=1):
    """Goods that a customer sends back, perhaps in several parcels. `lines` are the units that the customer announced.
    `received` are those that arrived. `restocked` are those that can be sold again; the others were
    scrapped. `grant_number` is the newest grant for the return: each parcel has at most one."""

    machine: ClassVar[StateMachine[Any, Any]] = RETURN

    order_id: int
    number: int
    state: ReturnState
    lines: tuple[LineItem, ...]
    reason: str
    created_ms: int
    updated_ms: int
    note: str = ""
    restocked: tuple[LineItem, ...] = ()
    grant_number: int = msgspec.field(default=0, name="refund_number")
    received: tuple[LineItem, ...] = ()

    @property
    def to_come(self) -> tuple[LineItem, ...]:
        """The announced units that have not arrived."""
        return without(self.lines, self.received)

    @property
    def waits_for(self) -> ReturnWait | None:
        """The thing that the return waits for, or None if it has ended."""
        return _RETURN_WAITS.get(self.state)


Part = Payment | Grant | Refund | Shipment | Return
P = TypeVar("P", bound=Part)


class EventRecord(Struct, frozen=True, omit_defaults=True, tag_field="v", tag=1):
    """Something that happened to an order, for its owner and for staff. `type` names the thing and its new state:
    `order.confirmed`, `payment.failed`. `actor` is the user who gave the command, or 0 for a worker. Only staff see
    it."""

    order_id: int
    seq: int
    type: str
    at_ms: int
    data: dict[str, Any] = {}
    actor: int = 0


def paid_events(order_id: int, at_ms: int) -> list[EventRecord]:
    """Return the events with which a typical sale ends: the payment that came with the order has paid it."""
    return [
        EventRecord(order_id, 3, "payment.captured", at_ms, {"attempt": 1}),
        EventRecord(order_id, 4, "order.confirmed", at_ms),
    ]


def first_events(order: Order) -> list[EventRecord]:
    """Return the events of the order's placement, and of the end of a typical sale. They have no records, because the
    order says the same."""
    events = [EventRecord(order.id, 1, f"order.{order.first_state}", order.created_ms)]
    if order.with_payment:
        events.append(EventRecord(order.id, 2, "payment.authorising", order.created_ms, {"attempt": 1}, order.user_id))
    if order.paid_ms:
        events += paid_events(order.id, order.paid_ms)
    return events[: order.events]


class InboxMark(Struct, frozen=True, tag_field="v", tag=1):
    """Marks a provider's event as received, so that a duplicate has no effect."""

    kind: str
    key: str
    at_ms: int


decode_order = msgspec.json.Decoder(Order).decode
decode_payment = msgspec.json.Decoder(Payment).decode
decode_grant = msgspec.json.Decoder(Grant).decode
decode_refund = msgspec.json.Decoder(Refund).decode
decode_shipment = msgspec.json.Decoder(Shipment).decode
decode_return = msgspec.json.Decoder(Return).decode
decode_proof = msgspec.json.Decoder(Proof).decode
decode_event = msgspec.json.Decoder(EventRecord).decode
DECODERS: Final[dict[type[Part], Callable[[bytes], Part]]] = {
    Payment: decode_payment,
    Grant: decode_grant,
    Refund: decode_refund,
    Shipment: decode_shipment,
    Return: decode_return,
}


def order_key(order_id: int) -> bytes:
    return b"orders/order/%d" % order_id


def user_order_key(user_id: int, order_id: int, created_ms: int) -> bytes:
    """Return the key of an order in the index of its user's orders. The time is inverted, so the newest comes first."""
    return b"%b%016d/%d" % (user_orders_of(user_id), ID_MAX - created_ms, order_id)


def user_orders_of(user_id: int) -> bytes:
    return b"orders/user-orders/%d/" % user_id


STATE_INDEX: Final = b"orders/order-state/"
ATTENTION: Final = b"orders/order-attention/"
OPEN_RETURNS: Final = b"orders/open-return/"
PAYMENTS: Final = b"orders/payment/"
EVENTS: Final = b"orders/order-event/"
ADDRESSES: Final = b"orders/order-address/"
PROOFS: Final = b"orders/order-proof/"
UNREPORTED: Final = b"orders/unreported-erasure/"
NOTES: Final = b"orders/order-note/"


def inverted(number: int) -> bytes:
    """Return 16 digits that sort in the reverse order of the numbers."""
    return b"%016d" % (ID_MAX - number)


def order_state_key(state: OrderState, order_id: int) -> bytes:
    return b"%b%b/%b" % (STATE_INDEX, state.encode(), inverted(order_id))


def attention_key(order_id: int) -> bytes:
    return ATTENTION + inverted(order_id)


def open_returns_of(wait: ReturnWait) -> bytes:
    return b"%b%b/" % (OPEN_RETURNS, wait.encode())


def open_return_key(wait: ReturnWait, order_id: int) -> bytes:
    return open_returns_of(wait) + inverted(order_id)


def address_key(order_id: int) -> bytes:
    return b"%b%d" % (ADDRESSES, order_id)


def proof_key(order_id: int) -> bytes:
    return b"%b%d" % (PROOFS, order_id)


def unreported_key(order_id: int, corrected_ms: int = 0) -> bytes:
    return b"%b%d" % (UNREPORTED, order_id) + (b"/%d" % corrected_ms if corrected_ms else b"")


def notes_of(order_id: int) -> bytes:
    return b"%b%d/" % (NOTES, order_id)


def note_key(order_id: int, number: int) -> bytes:
    return b"%b%06d" % (notes_of(order_id), number)


def events_of(order_id: int) -> bytes:
    return b"%b%d/" % (EVENTS, order_id)


def event_key(order_id: int, seq: int) -> bytes:
    return b"%b%06d" % (events_of(order_id), seq)


def part_prefix(kind: str, order_id: int) -> bytes:
    """Return the prefix of an order's parts of one kind, such as `payment`."""
    return b"orders/%b/%d/" % (kind.encode(), order_id)


def part_key(kind: str, order_id: int, number: int) -> bytes:
    return b"%b%06d" % (part_prefix(kind, order_id), number)


def inbox_key(provider: str, event_id: str) -> bytes:
    return f"orders/inbox/{provider}/{event_id}".encode()
