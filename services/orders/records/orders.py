"""Order records and their keys. Records are JSON, with the format version in `v`.

| key, after `orders/` | holds |
|---|---|
| `order/{id}` | `Order` |
| `user-orders/{user}/{inverted time}/{order}` | empty: index of a user's orders, newest first |
| `order-state/{state}/{inverted id}` | index by state, newest first. Empty, or the units in flight: see `stock.py` |
| `order-attention/{inverted id}` | `Order.needs_attention`: index of orders flagged for staff |
| `open-return/{decision or goods}/{inverted id}` | empty: index of orders by what their open returns await |
| `order-index/…`, `order-index-position` | the staff index: see `staff/index.py` |
| `order-address/{order}` | `ShipTo` |
| `order-proof/{order}` | `Proof` |
| `unreported-erasure/{order}`, `unreported-erasure/{order}/{ms}` | empty: see `erasure_reports.py` |
| `order-note/{order}/{n}` | `Note` |
| `order-event/{order}/{seq}` | `EventRecord`, except for events derived from the order: see `first_events` |
| `payment/{order}/{attempt}` | `Payment` |
| `guest-cart/{hash}` | an order id: see `checkout/guest_carts.py` |
| `payment-declined/{time}/…` | empty: see `declined_cards.py` |
| `grant/{order}/{n}`, `refund/{order}/{n}` | `Grant`, `Refund` |
| `shipment/{order}/{n}`, `return/{order}/{n}` | `Shipment`, `Return` |
| `movement/{time}/{order}/{n}` | `Movement`, for statistics: see `movements.py` |
| `budget/…`, `unpaid/…` | unpaid orders: see `unpaid_counts.py`, `unreserved.py` and `checkout/unpaid_budget.py` |
| `withdrawal/{id}` | `Declaration`: see `withdrawals.py` |
| `migration/…` | see `services.shared.store.migrations` |
| `inbox/{provider}/{event}` | `InboxMark`, with a TTL |
| `job/…`, `worker/…`, `begun/…` | order jobs: see `services.shared.work.jobs` and `jobs.py` |

An order's *parts* are its payments, grants, refunds, shipments and returns. They are numbered from 1, and padded to six
digits in keys so that they sort. A part's key starts with the noun of its state machine, such as `payment`.

Some records omit fields that equal their default, so defaults must never change. Amounts are integers in minor units
(cents). For products and stock, see `products.py`.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import StrEnum
from typing import Any, ClassVar, Final, TypeVar

import msgspec
from msgspec import Struct
from msgspec.structs import replace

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
    subtract_lines,
)
from services.contracts.prices import Quote, Taxed, remaining_total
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

TOTAL_MAX: Final = 2**53 - 1  # JavaScript's largest safe integer
MIGRATED_TO_GRANT: Final = "now_a_grant"  # the `failure` of a 2.0.0 refund that was awaiting staff action
# Guards against unbounded growth if a bug derives codes from data. Fewer than half this many codes exist
# (docs/shop/orders.md), so none is dropped in practice.
ATTENTION_CODES_MAX: Final = 128
# The sequence numbers of a new order's events (`first_events`). `Order.events` is the number of the latest event.
PLACED_SEQ: Final = 1
INITIAL_PAYMENT_SEQ: Final = 2  # only if the order was placed with a payment


class Attention(StrEnum):
    """A reason for staff to review an order. Unlike a `HoldReason`, it does not put the order on hold.

    `kvstore docs shop/orders` explains each reason.
    """

    LATE_CAPTURE = "late_capture"
    CAPTURE_REFUSED = "capture_refused"
    PARTLY_PAID = "partly_paid"
    PAID_TWICE = "paid_twice"
    PAID_WITHOUT_STOCK = "paid_without_stock"
    HOLD_LOST = "hold_lost"
    REFUND_FAILED = "refund_failed"  # cleared once no grant is open
    REFUND_BY_HAND = "refund_by_hand"  # cleared once no grant is open
    REFUND_INCOMPLETE = "refund_incomplete"  # see rule 5 in `refund_rules.py`
    REFUND_OVERDUE = "refund_overdue"  # cleared once no pending refund is overdue
    REFUND_UNCLEAR = "refund_unclear"
    MONEY_CAME_BACK = "money_came_back"
    DISPUTE_WON = "dispute_won"
    DISPUTE_LOST = "dispute_lost"
    PENDING_WITHDRAWAL = "withdrawal"  # also a heading in the owner's digest
    PICKUP_WITHDRAWN = "pickup_withdrawn"
    REPLACEMENT_FAILED = "replacement_failed"
    ADDRESS_ERASED = "address_erased"
    EMAIL_CORRECTION_LOST = "email_correction_lost"
    EMAIL_REJECTED = "email_rejected"
    DOCUMENT_FAILED = "document_failed"
    OWN_ORDER = "own_order"


_ATTENTION_BY_CODE: Final = {reason.value: reason for reason in Attention}
_HOLD_BY_CODE: Final = {reason.value: reason for reason in HoldReason}


class StockHeld(StrEnum):
    """How stock is held for an order's unshipped units."""

    RESERVED = "reserved"
    ALLOCATED = "allocated"
    NONE = "none"


class Reservation(StrEnum):
    """How long an unpaid order reserves its goods. `checkout/unpaid_budget.py` explains each kind."""

    PAYING = "paying"
    LONG = "long"


class CouponClaim(StrEnum):
    """How an order came to count as a use of its coupon, which it then does even without a reservation."""

    WITHIN_LIMITS = "within_limits"
    HONOURED = "honoured"  # 3.6.0 granted the discount without counting it, so it may exceed the limits


class LimitedRelease(Struct, frozen=True):
    """The line of an order that counts towards its customer's limit for a product, and that limit at placement."""

    product_id: int
    sku: str
    limit: int


class OrderLine(Struct, frozen=True, omit_defaults=True, gc=False):
    """One product in an order, as it was at placement, and the fulfilment state of its units.

    - `total`: what the customer pays, after `discount` and including `tax` at `rate`. To price part of a line, use
      `contracts/prices.py` rather than multiplying `unit_price`.
    - `shipped`: units in transit or delivered.
    - `returning`, `returned`: units in an open return, and units received back.
    - `unheld`: unshipped units with no stock behind them, because their parcel was lost or they were written off when
      the whole order was cancelled.
    - `missed`: units from a lost or undeliverable parcel that have not been reshipped or cancelled.
    - `written_off`: cancelled units that were broken or missing in the warehouse, and were removed from stock.
    - `uncharged`: the part of `total` that was never captured, because units were cancelled first.
    - `deducted`: the amount that staff chose not to refund for cancelled or returned units.
    - `is_counted`: whether stock was tracked at placement. If not, this line never affects stock, even if tracking is
      enabled later.
    - `needs_shipping`: false if the line does not contribute to the shipping cost.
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
        return self.quantity - self.cancelled - self.shipped

    @property
    def cancelled_or_returned(self) -> int:
        return self.cancelled + self.returned

    @property
    def returnable(self) -> int:
        """The number of units eligible for a return, whether or not they are marked as delivered."""
        return self.shipped - self.returning - self.returned

    @property
    def held(self) -> int:
        """The number of open units backed by reserved or allocated stock."""
        return self.open - self.unheld


class Withdrawal(Struct, frozen=True, omit_defaults=True):
    """A withdrawal from the contract. See `WithdrawalBody` for the fields. Free text is encrypted (`texts.py`).

    `quantities` is either empty or parallel to the order's lines, which is far more compact than listing SKUs.
    """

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
    """An order. Every update to it or its parts does a compare-and-set on this record, which serialises updates.

    Customer and contact:

    - `user_id`: the account id or guest number (`contacts.py`).
    - `is_mailed`: updates trigger emails, because it has a contact and email was enabled at placement.
    - `is_proved`: the contact's email address is verified. True by default, and if the shop sends no emails.
    - `email_changed_ms`: when staff last corrected the email address, or 0.
    - `is_email_wrong`: a restore undid that correction, so emails are suspended until staff repeat it.
    - `is_email_rejected`: the order has been flagged because its mailbox does not exist. Emails are still attempted.
    - `withdrawn_links`: guest links with a lower number are revoked (`contacts.py`).
    - `forget_by_ms`: the deadline for deleting an erased customer's address, or 0 (`erasure.py`).
    - `proof_until_ms`: when the `Proof` expires, or 0 if there is none. An open dispute postpones its deletion.
    - `text_key`: encrypts free text and `metadata` (`texts.py`). Erased together with the address.

    Money:

    - `quote`: the immutable breakdown of `total`.
    - `coupon_max`, `coupon_limit`: the coupon's `limit` and `customer_limit` when the order was placed or reopened. The
      order counts towards the latter only if it is non-zero.
    - `coupon_claim`: None without a coupon, and for orders from before the upgrade to 4.0.0 was finished.
    - `live_payment`: the attempt number of the live payment, or 0.
    - `with_payment`: the first payment was created in the same transaction as the order.
    - `paid_ms`: when that payment was captured, provided nothing else happened first. Otherwise 0.
    - `is_due_on_delivery`: cash on delivery that staff have not yet marked as paid.
    - `is_written_off`: cancelled by staff although the customer kept goods without paying.
    - `refunded`: includes `refunds_pending`, but not the live payment's chargebacks, which are in `disputes`.
    - `outstanding`: the amount granted for which no refund is pending or paid.
    - `shipping_deducted`: like `OrderLine.deducted`, for the shipping cost.
    - `is_invoiced`: invoicing was enabled at placement. `edition` is the number of times the invoice was reissued.
    - `is_test`: the live payment was made with a test card in a public shop, so none of the amounts is real money.

    Fulfilment:

    - `reservation`: None once the order is paid or has a shipment, and for orders from 1.0.0.
    - `is_unreserved`: it claims no stock until it is paid or accepted. Remains set if it ends first.
    - `availability_changes`: how often its goods have sold out or come back since it became unreserved.
    - `is_handed_over`: the warehouse was instructed to ship the open units, so they may already have left.
    - `is_handover_unknown`: it was open during a restore or the upgrade from 3.0.0, so a handover may be unrecorded.
    - `is_exported`: whether the handed-over parcel has been in a shipping export, or None if that was not recorded.
    - `needs_attention`: the stored form of `attention_codes`, separated by spaces. Rules test `attention` and `holds`.
    - `was_released`: staff released a hold, so a new address or payment puts the order on hold again.
    - `is_cancelled_by_shop`: cancelled by the shop rather than the customer. Not recorded by 1.0.0.

    Bookkeeping:

    - `payments`, `grants`, `refunds`, `shipments`, `returns`, `events`, `documents`: the number of each.
    - `changes`: counts the updates that staff must see before acting: user commands, and changes to refunded amounts or
      attention codes. A provider's expected response to a capture or refund does not count.
    - `trace`: the trace of the request that placed the order, if sampled. Later updates join it.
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
    coupon_claim: CouponClaim | None = None
    availability_changes: int = 0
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
    is_email_rejected: bool = False
    is_exported: bool | None = None
    limited_release: LimitedRelease | None = None
    is_test: bool = False

    @property
    def gets_documents(self) -> bool:
        """Whether invoices and credit notes are issued. An invoice that predates `is_test` can still be credited."""
        return self.is_invoiced and (self.documents > 0 or not self.is_test)

    @property
    def may_have_left(self) -> bool:
        """Whether unshipped units may already be packed, in which case only staff can cancel them."""
        is_in_doubt = self.is_handover_unknown and (self.state is OrderState.CONFIRMED or self.may_have_been_paid)
        return self.is_handed_over or (is_in_doubt and any(line.open for line in self.lines))

    @property
    def may_have_been_paid(self) -> bool:
        """Whether the order is unpaid, but a restore has lost its payment or acceptance, and staff are asked."""
        return self.state is OrderState.PENDING_PAYMENT and HoldReason.MAY_HAVE_SHIPPED in self.holds

    @property
    def version(self) -> str:
        """An `If-Match` value that stays valid until `changes` is incremented."""
        return f'"v{self.changes}"'

    @property
    def strict_version(self) -> str:
        """An `If-Match` value like `version`, which the handover and the end of the order also invalidate.

        Both change what a command does, but `version` must survive the handover so that the warehouse can ship.
        """
        has_ended = self.state in (OrderState.CANCELLING, OrderState.CANCELLED, OrderState.EXPIRED)
        return f'"v{self.changes}-{self.may_have_left:d}-{has_ended:d}"'

    @property
    def awaits_initial_payment(self) -> bool:
        """Whether the order was placed with a payment and nothing has happened since.

        It cannot expire in this state, so its expiry job is deferred. Most orders never need one.
        """
        return self.with_payment and self.events == INITIAL_PAYMENT_SEQ

    @property
    def is_in_flight(self) -> bool:
        """Whether an initial online payment is pending, so the `reserved` counters omit its units (`stock.py`)."""
        return self.reservation is Reservation.PAYING and self.awaits_initial_payment

    @property
    def has_ended_unpaid(self) -> bool:
        return self.state in (OrderState.CANCELLED, OrderState.EXPIRED) and not self.captured

    @property
    def is_unpaid(self) -> bool:
        return self.state is OrderState.PENDING_PAYMENT or self.is_due_on_delivery

    @property
    def is_waiting_unreserved(self) -> bool:
        """Whether the order is awaiting payment or staff acceptance without a reservation."""
        return self.is_unreserved and self.state in (OrderState.PENDING_PAYMENT, OrderState.CONFIRMED)

    @property
    def is_reported_sold_out(self) -> bool:
        """Whether the latest news about an unreserved order's goods is that they have sold out."""
        return self.availability_changes % 2 == 1

    @property
    def has_uncounted_coupon(self) -> bool:
        """Whether its coupon is counted only once it is paid or accepted, as 3.6.0 did for unreserved orders."""
        return self.is_unreserved and bool(self.quote.coupon) and self.coupon_claim is None

    @property
    def waits_for_stock(self) -> bool:
        """Whether a transfer arrived after the goods sold out and staff chose to wait. Such an order cannot expire."""
        return self.state is OrderState.PENDING_PAYMENT and Attention.PAID_WITHOUT_STOCK in self.attention

    @property
    def units(self) -> dict[str, int]:
        """The stock-tracked units that are neither cancelled nor delivered, by SKU."""
        return {line.sku: line.quantity - line.cancelled - line.delivered for line in self.lines if line.is_counted}

    @property
    def is_in_progress(self) -> bool:
        """Whether goods remain to be shipped or delivered. Once false, only a late transfer can make it true again."""
        if self.state is OrderState.CONFIRMED:
            return any(line.delivered + line.cancelled < line.quantity for line in self.lines)
        return self.state is OrderState.PENDING_PAYMENT

    @property
    def has_open_dispute(self) -> bool:
        return self.disputes.open > 0

    @property
    def has_open_withdrawal(self) -> bool:
        return any(withdrawal.state is WithdrawalState.OPEN for withdrawal in self.withdrawals)

    @property
    def withdrawn_units(self) -> dict[str, int]:
        """The units covered by applied withdrawals, by SKU."""
        applied = [
            withdrawal.quantities for withdrawal in self.withdrawals if withdrawal.state is WithdrawalState.APPLIED
        ]
        lines = enumerate(self.lines)
        return {
            line.sku: sum(counts[index] if counts else line.quantity for counts in applied) for index, line in lines
        }

    @property
    def refundable(self) -> int:
        """The captured amount that has not been refunded or charged back, in minor units."""
        return max(0, self.captured - self.refunded - self.disputes.taken)

    @property
    def owes_refund(self) -> bool:
        """Whether a refund may still be due, in which case staff may need to contact the customer."""
        return bool(self.outstanding or self.refunds_pending or self.is_unmigrated)

    @property
    def is_unmigrated(self) -> bool:
        """Whether it has refunds from an earlier release that `old_refunds.py` has not yet converted to grants."""
        return bool(self.refunds and not self.grants)

    @property
    def first_state(self) -> OrderState:
        return OrderState.PENDING_PAYMENT if self.total else OrderState.CONFIRMED

    @property
    def attention(self) -> frozenset[Attention]:
        """The reasons for which the shop's rules flagged the order, other than its `holds`."""
        if not self.needs_attention:
            return frozenset()
        return frozenset(_ATTENTION_BY_CODE[code] for code in self.attention_codes if code in _ATTENTION_BY_CODE)

    @property
    def holds(self) -> frozenset[HoldReason]:
        if not self.needs_attention:
            return frozenset()
        return frozenset(_HOLD_BY_CODE[code] for code in self.attention_codes if code in _HOLD_BY_CODE)

    @property
    def attention_codes(self) -> tuple[str, ...]:
        """All codes as the API lists them, oldest first.

        In addition to `attention` and `holds`, they include the errors of dead-lettered jobs and any codes that only
        another release knows. Every update must preserve those.
        """
        return tuple(self.needs_attention.split())

    def with_attention_code(self, code: str) -> Order:
        """Return the order with `code` as its latest attention code, or unchanged if it already has the code."""
        assert len(code.split()) == 1, code
        if code in self.attention_codes:
            return self
        return replace(self, needs_attention=" ".join([*self.attention_codes, code][-ATTENTION_CODES_MAX:]))

    def without_attention_codes(self, *codes: str) -> Order:
        return replace(self, needs_attention=" ".join(code for code in self.attention_codes if code not in codes))

    @property
    def owed(self) -> int:
        """The price of the units that were not cancelled, with shipping, in minor units."""
        return remaining_total(self.total, [(line, line.cancelled) for line in self.lines])


class ShipTo(PostalAddress, frozen=True, tag_field="v", tag=1):
    """An order's delivery address and other personal data, combined so that a sale writes a single record.

    It is encrypted with the shop's key rather than the customer's, because an order in progress needs its address even
    after the account is erased.

    `email` and `language` are empty if the order has no contact. `bill_to` is None if the billing and delivery
    addresses are the same. `note` is the buyer's note to the shop.
    """

    email: Personal[str] = ""
    language: str = ""
    bill_to: Personal[PostalAddress | None] = None
    buyer_name: Personal[str] = ""
    note: Personal[str] = ""


class Proof(Struct, frozen=True, tag_field="v", tag=1):
    """Chargeback evidence retained when a paid order is erased: its encrypted `ShipTo` and `text_key`.

    Only `GET /v1/orders/{id}/proof` exposes this record.
    """

    ship_to: bytes
    text_key: bytes


class Note(Struct, frozen=True, tag_field="v", tag=1):
    """A staff note on an order (`notes.py`). `user_id` is the author. The text is encrypted with the shop's key."""

    order_id: int
    number: int
    text: Personal[str]
    user_id: int
    created_ms: int


class Payment(Struct, frozen=True, omit_defaults=True, tag_field="v", tag=1):
    """One attempt to pay for an order. Amounts are in minor units.

    - `user_id`: the order's owner.
    - `request_key`: the idempotency key of the latest provider request, stored before the request is sent.
    - `requested_ms`: when that key was stored, or 0 for the authorisation, which uses `created_ms`.
    - `expires_ms`: the payment deadline sent to the provider, or 0 for the `token` flow.
    - `reference`: the evidence that staff entered when marking it as paid, such as a bank statement number.
    - `network`: the `guest_id_for_ip` of the IP address that submitted the card, or 0 (`declines.py`).
    - `charge`: the provider's charge id.
    - `captures`, `capture_amount`: the number of capture requests, and the amount of the latest.
    - `is_unwanted`: to be voided or refunded, because the order ended or the customer switched cards. If it is captured
      before the other card is charged, it pays for the order after all.
    - `failure`, `detail`: why the payment failed.
    - `poll_ms`: when to next poll the provider for the customer's confirmation.
    - `given_twice`: the amount refunded both by the shop through another channel and directly at the provider. It is
      excluded from `refunded`, which never exceeds `captured`.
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
        """An alias of `attempt`, for consistency with the other parts."""
        return self.attempt


class Grant(Struct, frozen=True, omit_defaults=True, tag_field="v", tag=1):
    """An amount that the shop owes the customer (`refund_rules.py`). See `GrantBody` for the fields.

    `is_migrated` marks grants created by `old_refunds.py`, whose history does not start with `approved`.
    """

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
    """A payout to the customer. See `RefundBody` for the fields.

    `request_key` is unused if the refund was issued directly at the provider or outside the shop.
    """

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
        """Whether customers can see this refund. Refunds superseded by `old_refunds.py` are hidden."""
        return self.origin is not RefundOrigin.CHARGEBACK and self.failure != MIGRATED_TO_GRANT


class Shipment(Struct, frozen=True, tag_field="v", tag=1):
    """A parcel.

    `lines` are the units sent, `missing` those lost, and `restocked` those that came back in sellable condition.
    `reason` explains a failed delivery. A parcel of free `replacements` has no `lines`.
    """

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
        return subtract_lines(self.lines, self.missing)


class ReturnWait(StrEnum):
    DECISION = "decision"
    GOODS = "goods"


_RETURN_WAITS: Final = {
    ReturnState.REQUESTED: ReturnWait.DECISION,
    ReturnState.APPROVED: ReturnWait.GOODS,
    ReturnState.PARTIALLY_RECEIVED: ReturnWait.GOODS,
}


class Return(Struct, frozen=True, tag_field="v", tag=1):
    """Goods that a customer sends back, possibly in several parcels.

    `lines` are the units requested, `received` those that arrived, and `restocked` those that were not scrapped. Each
    parcel creates at most one grant, and `grant_number` is the latest.
    """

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
    def awaited_lines(self) -> tuple[LineItem, ...]:
        return subtract_lines(self.lines, self.received)

    @property
    def waits_for(self) -> ReturnWait | None:
        return _RETURN_WAITS.get(self.state)


Part = Payment | Grant | Refund | Shipment | Return
P = TypeVar("P", bound=Part)


class EventRecord(Struct, frozen=True, omit_defaults=True, tag_field="v", tag=1):
    """An entry in an order's history, visible to its owner and to staff.

    `type` combines an object and its new state, as in `payment.failed`. `actor` is the user who issued the command, or
    0 for a worker, and is shown only to staff.
    """

    order_id: int
    seq: int
    type: str
    at_ms: int
    data: dict[str, Any] = {}
    actor: int = 0


def paid_events(order_id: int, at_ms: int) -> list[EventRecord]:
    """Return the events for a successful initial payment, which conclude a typical sale."""
    return [
        EventRecord(order_id, INITIAL_PAYMENT_SEQ + 1, "payment.captured", at_ms, {"attempt": 1}),
        EventRecord(order_id, INITIAL_PAYMENT_SEQ + 2, "order.confirmed", at_ms),
    ]


def first_events(order: Order) -> list[EventRecord]:
    """Return the placement and initial payment events, which are derived from the order rather than stored."""
    events = [EventRecord(order.id, PLACED_SEQ, f"order.{order.first_state}", order.created_ms)]
    if order.with_payment:
        events.append(
            EventRecord(
                order.id, INITIAL_PAYMENT_SEQ, "payment.authorising", order.created_ms, {"attempt": 1}, order.user_id
            )
        )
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
    return b"%b%016d/%d" % (user_orders_prefix(user_id), ID_MAX - created_ms, order_id)


def user_orders_prefix(user_id: int) -> bytes:
    return b"orders/user-orders/%d/" % user_id


STATE_INDEX: Final = b"orders/order-state/"
ATTENTION_INDEX: Final = b"orders/order-attention/"
OPEN_RETURNS: Final = b"orders/open-return/"
PAYMENTS: Final = b"orders/payment/"
EVENTS: Final = b"orders/order-event/"
ADDRESSES: Final = b"orders/order-address/"
PROOFS: Final = b"orders/order-proof/"
UNREPORTED_ERASURES: Final = b"orders/unreported-erasure/"
NOTES: Final = b"orders/order-note/"


def encode_descending(number: int) -> bytes:
    """Encode a number as 16 digits that sort in descending numeric order."""
    return b"%016d" % (ID_MAX - number)


def order_state_key(state: OrderState, order_id: int) -> bytes:
    return b"%b%b/%b" % (STATE_INDEX, state.encode(), encode_descending(order_id))


def attention_key(order_id: int) -> bytes:
    return ATTENTION_INDEX + encode_descending(order_id)


def open_returns_prefix(wait: ReturnWait) -> bytes:
    return b"%b%b/" % (OPEN_RETURNS, wait.encode())


def open_return_key(wait: ReturnWait, order_id: int) -> bytes:
    return open_returns_prefix(wait) + encode_descending(order_id)


def address_key(order_id: int) -> bytes:
    return b"%b%d" % (ADDRESSES, order_id)


def proof_key(order_id: int) -> bytes:
    return b"%b%d" % (PROOFS, order_id)


def unreported_key(order_id: int, corrected_ms: int = 0) -> bytes:
    return b"%b%d" % (UNREPORTED_ERASURES, order_id) + (b"/%d" % corrected_ms if corrected_ms else b"")


def notes_prefix(order_id: int) -> bytes:
    return b"%b%d/" % (NOTES, order_id)


def note_key(order_id: int, number: int) -> bytes:
    return b"%b%06d" % (notes_prefix(order_id), number)


def order_events_prefix(order_id: int) -> bytes:
    return b"%b%d/" % (EVENTS, order_id)


def event_key(order_id: int, seq: int) -> bytes:
    return b"%b%06d" % (order_events_prefix(order_id), seq)


def part_prefix(kind: str, order_id: int) -> bytes:
    """Return the prefix of an order's parts of one kind, such as `payment`."""
    return b"orders/%b/%d/" % (kind.encode(), order_id)


def part_key(kind: str, order_id: int, number: int) -> bytes:
    return b"%b%06d" % (part_prefix(kind, order_id), number)


def inbox_key(provider: str, event_id: str) -> bytes:
    return f"orders/inbox/{provider}/{event_id}".encode()
