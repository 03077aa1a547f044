"""Response bodies for orders and their payments, refunds, shipments and returns."""

from __future__ import annotations

from collections import Counter
from enum import StrEnum
from typing import Final, TypedDict

from msgspec import Struct

from services.contracts.addresses import PostalAddress
from services.contracts.invoices import Summary
from services.contracts.prices import Quote, Taxed
from services.contracts.states import (
    GrantState,
    OrderState,
    PaymentState,
    RefundState,
    ReturnState,
    ShipmentState,
)
from services.contracts.withdrawals import WithdrawalSource, WithdrawalState
from services.shared.api.paging import Page
from services.shared.store.ids import ID_MAX, Timestamp

# The maximum number of lines in an order, cart or command. A wholesaler's longest order in a year had 1,110. Fewer fit
# in a transaction if SKUs and names are long (`orders/checkout/order_size.py`).
LINES_MAX: Final = 1500
# This many lines fit with any SKUs and names, and in the 1,024 operations that every cluster version accepts. It is
# also the limit for guests, because their carts are kept in cookies, and anyone can make the shop price one.
SHORT_ORDER_LINES_MAX: Final = 250
LINES_BYTES_MAX: Final = 384 * 1024  # all lines of an order in a request body, even with JSON escapes in their SKUs
SOLD_OUT: Final = "sold_out"  # the `cancel_reason` of an unreserved order that sold out before it was paid
NOTE_CHARS_MAX: Final = 500  # a customer's note: one paragraph on the packing slip
SLIPS_MAX: Final = 50  # packing slips per request: a morning's work for one packer
# The `user_id` range for guest orders. Account ids do not reach it until 2094.
GUEST_IDS: Final = range(ID_MAX + 1 - 2**24, ID_MAX + 1)


def is_guest(user_id: int) -> bool:
    """Return whether an order's `user_id` denotes a guest. Different guests may share the same id."""
    return user_id in GUEST_IDS


class CaptureMode(StrEnum):
    """When a payment is captured: immediately on authorisation, or when staff request it."""

    AUTOMATIC = "automatic"
    MANUAL = "manual"


class RefundOrigin(StrEnum):
    """Where a refund was issued: in the shop, or in the provider's dashboard.

    Only version 1.0.0 recorded a `chargeback` as a refund. Such refunds are visible only to staff.
    """

    SHOP = "shop"
    PROVIDER = "provider"
    CHARGEBACK = "chargeback"


class GrantOrigin(StrEnum):
    """The cause of a grant.

    A `provider` grant is provisional: it accounts for a refund issued in the provider's dashboard until that refund is
    offset against another grant.
    """

    CANCELLATION = "cancellation"
    RETURN = "return"
    STAFF = "staff"
    PROVIDER = "provider"


class Payout(StrEnum):
    """How staff pay a grant: through the original payment provider, as store credit, or outside the shop."""

    PROVIDER = "provider"
    STORE_CREDIT = "store_credit"
    OUTSIDE = "outside"


class Disputes(Struct, frozen=True, omit_defaults=True, gc=False):
    """Chargeback amounts in minor units, by dispute state.

    The bank has withdrawn the `open` and `lost` amounts, and returned the `won` amount to the shop.
    """

    open: int = 0
    won: int = 0
    lost: int = 0

    @property
    def taken(self) -> int:
        return self.open + self.lost

    def changes_since(self, before: Disputes) -> list[tuple[str, int]]:
        """Return the changes since `before` with their amounts, e.g. `[("dispute_opened", 2500)]`."""
        won = self.won - before.won
        changes = {"opened": self.taken - before.taken + won, "won": won, "lost": self.lost - before.lost}
        return [(f"dispute_{name}", amount) for name, amount in changes.items() if amount > 0]


class LineItem(Struct, frozen=True, gc=False):
    """A quantity of one product."""

    sku: str
    quantity: int


def merge_lines(*line_groups: tuple[LineItem, ...]) -> tuple[LineItem, ...]:
    """Sum several lists of line items into one entry per SKU."""
    counts: Counter[str] = Counter()
    for lines in line_groups:
        for line in lines:
            counts[line.sku] += line.quantity
    return tuple(LineItem(sku, count) for sku, count in counts.items())


def subtract_lines(lines: tuple[LineItem, ...], removed: tuple[LineItem, ...]) -> tuple[LineItem, ...]:
    """Subtract the `removed` units from `lines`. Each SKU may appear in `removed` only once."""
    removed_by_sku = {line.sku: line.quantity for line in removed}
    remaining = (LineItem(line.sku, line.quantity - removed_by_sku.get(line.sku, 0)) for line in lines)
    return tuple(line for line in remaining if line.quantity > 0)


class PaymentStatus(StrEnum):
    """The payment status, derived from the order's amounts. A free order is `paid` once it is confirmed."""

    NONE = "none"
    AUTHORISED = "authorised"
    DUE_ON_DELIVERY = "due_on_delivery"
    PARTIALLY_PAID = "partially_paid"
    PAID = "paid"
    PARTIALLY_REFUNDED = "partially_refunded"
    REFUNDED = "refunded"


class FulfilmentStatus(StrEnum):
    """The shipping and delivery status, derived from the line quantities."""

    NONE = "none"
    PARTIAL = "partial"
    SHIPPED = "shipped"
    DELIVERED = "delivered"


class DeliveryKind(StrEnum):
    """How an order reaches its customer. A `service` has only lines that need no shipping."""

    PARCEL = "parcel"
    PICKUP = "pickup"
    SERVICE = "service"


class OrderLineBody(Struct, frozen=True):
    """An order line, with the product's name and price at the time of ordering.

    `shipped`, `delivered`, `cancelled` and `returned` count units. `total` is the amount payable, after `discount` and
    including `tax`. `rate` is the tax rate in thousandths of a percent.
    """

    sku: str
    name: str
    quantity: int
    unit_price: int
    total: int
    shipped: int
    delivered: int
    cancelled: int
    returned: int
    discount: int
    rate: int
    tax: int


# How long after delivery a customer can dispute a payment. Card networks allow 120 days, and PayPal 180.
CLAIM_DAYS: Final = 180
CLAIM_WINDOW_MS: Final = CLAIM_DAYS * 24 * 3600 * 1000


class OrderBody(Struct, frozen=True):
    """An order. Amounts are in minor units of `currency`.

    - `refunded`: excludes pending refunds.
    - `return_status`: the state of the latest return.
    - `is_unreserved`: stock is claimed only on payment or, for cash on delivery, when staff accept the
      order. Warn the customer before they pay. If either has run out by then, staff wait for stock or refund the order
      with the `cancel_reason` `sold_out`.
    - `is_handed_over`: the warehouse has been instructed to ship the remaining units.
    - `may_have_left`: the order was handed over, or an upgrade or restore has left that unknown.
    - `is_on_hold`: a ready pickup must not be handed over, or undelivered goods await a decision by staff. Other
      holds are hidden from customers.
    - `needs_shipping`: false if no line needs shipping.
    - `is_test`: it was paid with a test card, so the shop has received no money. It is on hold, and gets no invoice.
    - `has_limited_release`: the order counts towards a limit per customer, and must be paid online.
    - `proof_kept_until`: after an erasure, a paid order retains its contact details and tracking numbers as hidden
      evidence until this time, or until a dispute that is then open ends.
    """

    id: int
    number: str
    user_id: int
    state: OrderState
    payment_status: PaymentStatus
    fulfilment_status: FulfilmentStatus
    return_status: ReturnState | None
    currency: str
    lines: tuple[OrderLineBody, ...]
    total: int
    authorised: int
    captured: int
    refunded: int
    created_at: Timestamp
    expires_at: Timestamp | None
    cancel_reason: str | None
    cart_id: int | None
    quote: Quote
    proof_kept_until: Timestamp | None = None
    metadata: dict[str, str] = {}
    is_unreserved: bool = False
    is_handed_over: bool = False
    may_have_left: bool = False
    has_limited_release: bool = False
    is_on_hold: bool = False
    needs_shipping: bool = True
    is_test: bool = False

    @property
    def delivery_kind(self) -> DeliveryKind:
        if self.quote.is_pickup:
            return DeliveryKind.PICKUP
        return DeliveryKind.PARCEL if self.needs_shipping else DeliveryKind.SERVICE


class GuestOrderBody(Struct, frozen=True):
    """A guest order. `token` is a bearer token for the customer endpoints, valid for this order only."""

    order: OrderBody
    token: str


class ContactBody(Struct, frozen=True):
    """An order's personal data.

    `email` and `language` are used for order emails. If `bill_to` is null, invoices use the delivery address. `name` is
    the buyer's name, if provided, and `note` is their message to the shop.
    """

    order_id: int
    email: str | None
    language: str | None
    ship_to: PostalAddress
    bill_to: PostalAddress | None
    name: str | None
    note: str | None = None


class OrderTotalBody(Struct, frozen=True):
    """An order with only its owner and its total, in minor units."""

    id: int
    user_id: int
    total: int


class StaffOrderBody(Struct, frozen=True):
    """An order with staff-only details.

    `attention_codes` lists the reasons why it needs attention, oldest first, and `needs_attention` is the latest one.
    `ship_to` is the delivery address, and `contact` contains all the order's personal data.
    `is_mailed` is false if the customer gets no emails, as when the order was placed without a mail server.
    """

    order: OrderBody
    needs_attention: str | None
    attention_codes: tuple[str, ...]
    ship_to: PostalAddress | None
    contact: ContactBody | None
    is_email_blocked: bool
    is_mailed: bool = True


class WaitsFor(StrEnum):
    """An action that an order is waiting for. Several may apply at the same time.

    - `transfer`: the customer chose bank transfer, and staff have not marked it as paid.
    - `capture`: the order is confirmed, and less has been captured than is owed.
    - `shipment`: it is confirmed, paid or cash on delivery, not on hold, and has unrefunded units to ship.
    - `cancellation`: it is confirmed, and has refunded but unshipped units, which only cancelling releases.
    - `delivery`: some shipped units have not been delivered.
    - `return_decision`: a return has been requested.
    - `return_goods`: a return is approved or partially received.
    """

    TRANSFER = "transfer"
    CAPTURE = "capture"
    SHIPMENT = "shipment"
    CANCELLATION = "cancellation"
    DELIVERY = "delivery"
    RETURN_DECISION = "return_decision"
    RETURN_GOODS = "return_goods"


class ExportStatus(StrEnum):
    """Whether an order's next parcel has been in a shipping export.

    It is `unknown` after a restore, and for a handover that was recorded in the format of 3.1.0.
    """

    NEW = "new"
    EXPORTED = "exported"
    UNKNOWN = "unknown"


class ListedOrderBody(Struct, frozen=True):
    """An order in a staff list. `contact` is null if absent or erased. `version` is the value for `If-Match`.

    `export_status` applies to orders that wait for shipment, and is null if the shipping export excludes the order.
    `last_event` is the `seq` of its latest event.
    """

    order: OrderBody
    contact: ContactBody | None
    attention_codes: tuple[str, ...]
    version: str
    export_status: ExportStatus | None = None
    last_event: int = 0


class OrderListBody(Struct, frozen=True):
    """One page of orders for staff.

    - `counts`: the shop-wide number of orders waiting for each action.
    - `is_complete`: false while the index is being built, when orders may be missing and counts inaccurate.
    - `is_approximate`: true if no order matches all the terms in `q`, so the results match most of them.
    """

    data: list[ListedOrderBody]
    has_more: bool
    next_cursor: str | None
    counts: dict[WaitsFor, int]
    is_complete: bool
    is_approximate: bool


class PackingSlipBody(Struct, frozen=True):
    """A parcel's contents and address, with the customer's `note` and `language`.

    `lines` are the units ready to ship, and are empty if the order must not be shipped now. If everything has shipped,
    `is_shipped` is true and `lines` repeats the latest shipment. `is_replacement` marks a free replacement.
    """

    order: OrderBody
    ship_to: PostalAddress | None
    lines: tuple[LineItem, ...]
    is_shipped: bool
    note: str | None = None
    language: str | None = None
    is_replacement: bool = False


class DeclineCode(StrEnum):
    """Why the provider declined. Adapters map unlisted codes to `OTHER`, and put the original in `Declined.detail`."""

    INSUFFICIENT_FUNDS = "insufficient_funds"
    INSUFFICIENT_CREDIT = "insufficient_credit"  # store credit
    STOLEN_CARD = "stolen_card"
    EXPIRED_CARD = "expired_card"
    INVALID_TOKEN = "invalid_token"  # noqa: S105  # a reason, not a secret
    ACTION_REFUSED = "action_refused"  # the customer cancelled or failed authentication
    VOIDED = "voided"  # voided before it was authorised
    REFUND_FAILED = "refund_failed"  # the customer's bank rejected the refund
    OTHER = "other"


class PaymentFlow(StrEnum):
    """How the customer completes a payment.

    - `token`: they enter card details on the shop's page, and the browser exchanges them for a provider token.
    - `redirect`: they open the payment's `action_url`, and pay on the provider's page.
    - `qr`: they scan a QR code that encodes the payment's `action_qr`.
    - `account`: no action is needed. The money comes from a customer balance, such as store credit.
    - `transfer`: they follow the payment's `instructions`. The order ships after staff mark it as paid.
    - `on_delivery`: they pay when the goods arrive, and staff then mark the order as paid.
    """

    TOKEN = "token"  # noqa: S105  # a name, not a secret
    REDIRECT = "redirect"
    QR = "qr"
    ACCOUNT = "account"
    TRANSFER = "transfer"
    ON_DELIVERY = "on_delivery"

    @property
    def takes_cards(self) -> bool:
        """Whether this flow could be used for card testing."""
        return self is PaymentFlow.TOKEN or self is PaymentFlow.REDIRECT

    @property
    def is_manual(self) -> bool:
        """Whether staff record payments and refunds manually, because no provider reports them."""
        return self in (PaymentFlow.TRANSFER, PaymentFlow.ON_DELIVERY)

    @property
    def needs_account(self) -> bool:
        """Whether guests are barred from this flow. Anonymous cash-on-delivery orders could drain all stock."""
        return self in (PaymentFlow.ACCOUNT, PaymentFlow.ON_DELIVERY)

    @property
    def may_arrive_late(self) -> bool:
        """Whether money may arrive after the payment has ended, because the customer pays outside the shop."""
        return self in (PaymentFlow.REDIRECT, PaymentFlow.QR, PaymentFlow.TRANSFER)


class PaymentMethodBody(Struct, frozen=True):
    """A payment method, selected by sending its `provider` with the payment.

    `title` is in English. `pay_within_s`, if set, is the minimum number of seconds allowed for paying by this method.
    """

    provider: str
    title: str
    flow: PaymentFlow
    pay_within_s: int | None


class PaymentBody(Struct, frozen=True):
    """A payment attempt.

    In the `requires_action` state, the customer must open `action_url`, scan `action_qr` as a QR code, or follow
    `instructions`. `failure` is the reason for a failed attempt. `reference`, which only staff see, is the evidence
    that they entered when marking it as paid.
    """

    order_id: int
    attempt: int
    state: PaymentState
    amount: int
    currency: str
    capture: CaptureMode
    authorised: int
    captured: int
    refunded: int
    provider: str
    flow: PaymentFlow
    action_url: str | None
    action_qr: str | None
    instructions: str | None
    reference: str | None
    failure: str | None
    created_at: Timestamp
    updated_at: Timestamp


class RefundLine(Struct, frozen=True, gc=False, rename={"is_cancelled": "cancelled"}):
    """The part of a grant that covers one order line.

    `amount` is in minor units, including tax. `quantity` is 0 for a price reduction. `cancelled` is true if the units
    will not be shipped.
    """

    sku: str
    quantity: int
    amount: int
    is_cancelled: bool = False


class GrantBody(Struct, frozen=True, rename={"is_goodwill": "goodwill"}):
    """A granted refund: an amount, in minor units, that the shop owes the customer. Each has one credit note.

    - `lines`, `shipping`: what it covers. `goodwill` is true if it is tied to neither.
    - `by_rate`: the whole amount, split by tax rate.
    - `paid_out`: the part paid by refunds, including pending ones.
    - `set_off`: the part that the customer received through a lost dispute or the provider's dashboard.
    - `outstanding`: the remainder.
    - `note`: why the grant was withdrawn.
    """

    order_id: int
    number: int
    state: GrantState
    origin: GrantOrigin
    amount: int
    currency: str
    reason: str
    return_number: int | None
    is_goodwill: bool
    lines: tuple[RefundLine, ...]
    shipping: tuple[Taxed, ...]
    by_rate: tuple[Taxed, ...]
    paid_out: int
    set_off: int
    outstanding: int
    note: str | None
    created_at: Timestamp
    updated_at: Timestamp


class RefundBody(Struct, frozen=True, rename={"attempt": "payment"}):
    """Money returned to the customer. A successful refund can still fail days later.

    - `grant`: the number of the grant that it pays, or null if it was issued at the provider (see `origin`).
    - `payment`: the payment attempt being refunded.
    - `note`: how staff sent the money, or why it bounced.
    - `to_credit`: true if it is paid as store credit instead of through the provider.
    """

    order_id: int
    number: int
    state: RefundState
    amount: int
    currency: str
    reason: str
    grant: int | None
    attempt: int
    failure: str | None
    note: str | None
    origin: RefundOrigin
    to_credit: bool
    created_at: Timestamp
    updated_at: Timestamp


class Balance(Struct, frozen=True):
    """An order's balance, in minor units.

    `paid` is what the customer paid. `granted` is the total of refunds granted, split into `paid_out` (by any means),
    `pending` (at the provider) and `owed`. `unassigned` is money that the customer received through a lost dispute or
    the provider's dashboard, and will be offset against future grants.
    """

    paid: int
    granted: int
    paid_out: int
    pending: int
    owed: int
    unassigned: int


class ShipmentBody(Struct, frozen=True):
    """A shipment. `carrier` and `tracking` may be empty.

    `lines` are the units sent, `missing` those lost, and `restocked` (staff only) those returned to stock. `reason`
    explains a failed delivery. A shipment of free `replacements` has no `lines`.
    """

    order_id: int
    number: int
    state: ShipmentState
    lines: tuple[LineItem, ...]
    carrier: str
    tracking: str
    reason: str | None
    missing: tuple[LineItem, ...]
    restocked: tuple[LineItem, ...]
    created_at: Timestamp
    updated_at: Timestamp
    replacements: tuple[LineItem, ...] = ()


class ReturnBody(Struct, frozen=True, rename={"grant_number": "grant"}):
    """A customer return.

    `lines` are the units requested, `received` those that arrived, and `restocked` (staff only) those returned to stock
    rather than scrapped. `grant` is the number of the return's latest grant.
    """

    order_id: int
    number: int
    state: ReturnState
    lines: tuple[LineItem, ...]
    reason: str
    note: str | None
    received: tuple[LineItem, ...]
    restocked: tuple[LineItem, ...]
    grant_number: int | None
    created_at: Timestamp
    updated_at: Timestamp


class WithdrawalBody(Struct, frozen=True):
    """A withdrawal from the contract, which covers the whole order unless `is_partial` is true.

    If it was submitted without the order's token, only staff see `name`, `email` and `items`. `note` explains why staff
    closed it.
    """

    number: int
    state: WithdrawalState
    source: WithdrawalSource
    name: str
    email: str | None
    items: str | None
    lines: tuple[LineItem, ...]
    note: str | None
    received_at: Timestamp
    is_partial: bool = False


class OrderAction(StrEnum):
    """A command that changes an order or one of its child records."""

    PAY = "pay"
    CANCEL = "cancel"
    CHANGE_ADDRESS = "change_address"
    CONFIRM_EMAIL = "confirm_email"
    REQUEST_RETURN = "request_return"
    CAPTURE = "capture"
    MARK_PAID = "mark_paid"
    ACCEPT_LATE = "accept_late"
    REFUND = "refund"
    RETRY_REFUND = "retry_refund"
    PAY_AS_CREDIT = "pay_as_credit"
    SETTLE_OUTSIDE = "settle_outside"
    WITHDRAW_GRANT = "withdraw_grant"
    MARK_FAILED = "mark_failed"
    REISSUE_INVOICE = "reissue_invoice"
    HOLD = "hold"
    RELEASE = "release"
    SHIP = "ship"
    SEND_REPLACEMENT = "send_replacement"
    CANCEL_LINES = "cancel_lines"
    WRITE_OFF = "write_off"
    CHANGE_TRACKING = "change_tracking"
    DELIVER = "deliver"
    LOSE = "lose"
    TAKE_BACK = "take_back"
    APPROVE_RETURN = "approve_return"
    REJECT_RETURN = "reject_return"
    RECEIVE_RETURN = "receive_return"
    CLOSE_RETURN = "close_return"


class ActionBody(Struct, frozen=True, omit_defaults=True):
    """An action currently available to the caller. Fields that do not apply are omitted.

    - `number`: the payment, shipment or other child record that it applies to.
    - `lines`: the maximum quantities. A refund may specify an amount for any of these lines, even at quantity 0.
    - `amount`: the maximum amount, in minor units.
    - `shipping`: the maximum refundable shipping cost. A return refunds it together with the last unit.
    - `needs_amount`: true if staff must specify the `refund_amount`.
    - `missing`: the units of `lines` that were lost or written off. They are cancelled first, and cannot be restocked.
    """

    name: OrderAction
    number: int = 0
    lines: tuple[LineItem, ...] = ()
    amount: int = 0
    shipping: int = 0
    needs_amount: bool = False
    missing: tuple[LineItem, ...] = ()


class HoldReason(StrEnum):
    """Why an order is on hold. Each reason is also an attention code, and is visible only to staff.

    A held order is left off the packing list, and cannot be shipped or picked up until it is released manually.
    Shipping `undelivered` units again is itself the decision that their hold asks for.
    """

    REFUNDED_AT_PROVIDER = "refunded_at_provider"
    CHARGED_BACK = "charged_back"
    GIVEN_TWICE = "given_twice"
    PAYMENT_RISKY = "payment_risky"
    FRAUD_WARNING = "fraud_warning"
    PAYMENT_INQUIRY = "payment_inquiry"
    CUSTOMER_BLOCKED = "customer_blocked"
    HELD_BY_STAFF = "held_by_staff"
    CHANGED_AFTER_RELEASE = "changed_after_release"
    WITHDRAWN = "withdrawn_by_customer"
    LOST_AFTER_REFUND = "lost_after_refund"
    UNRESERVED = "unreserved"
    UNDELIVERED = "undelivered"
    PICKUP_REFUNDED = "pickup_refunded"
    TEST_PAYMENT = "test_payment"
    MAY_HAVE_SHIPPED = "may_have_shipped"


# Each asks a question of its own, so it ends only if it is released by name.
NAMED_HOLDS: Final = frozenset({HoldReason.TEST_PAYMENT, HoldReason.MAY_HAVE_SHIPPED})


class ShippingHold(StrEnum):
    """Why an order cannot be shipped.

    - `held`: the order is on hold for the reasons in its attention codes. Visible only to staff.
    - `restored`: an admin must first confirm a restore. Customers see this only on unpaid orders, whose payment the
      restore may have lost.
    - `refunded`: an unshipped line has been refunded. The other lines can still be shipped.
    - `disputed`: the payment has been charged back.
    """

    HELD = "held"
    RESTORED = "restored"
    REFUNDED = "refunded"
    DISPUTED = "disputed"


class Party(StrEnum):
    CUSTOMER = "customer"
    SHOP = "shop"
    PROVIDER = "provider"
    CARRIER = "carrier"


class Step(StrEnum):
    """A step in processing an order."""

    PAY = "pay"
    TRANSFER = "transfer"
    GIVE_ADDRESS = "give_address"
    SEND_GOODS_BACK = "send_goods_back"
    CAPTURE = "capture"
    SHIP = "ship"
    RESTOCK = "restock"
    DECIDE_RETURN = "decide_return"
    SEND_REFUND = "send_refund"
    PROCESS_PAYMENT = "process_payment"
    PROCESS_REFUND = "process_refund"
    DELIVER = "deliver"
    COLLECT_CASH = "collect_cash"

    @property
    def party(self) -> Party:
        """The party responsible for this step."""
        return _PARTIES.get(self, Party.SHOP)


_PARTIES: Final = {
    **dict.fromkeys((Step.PAY, Step.TRANSFER, Step.GIVE_ADDRESS, Step.SEND_GOODS_BACK), Party.CUSTOMER),
    **dict.fromkeys((Step.PROCESS_PAYMENT, Step.PROCESS_REFUND), Party.PROVIDER),
    **dict.fromkeys((Step.DELIVER, Step.COLLECT_CASH), Party.CARRIER),
}


class Turn(Struct, frozen=True):
    """An order's pending step. `number` identifies the child record concerned (a grant for `send_refund`), or is 0."""

    step: Step
    number: int = 0


class OverviewBody(Struct, frozen=True):
    """A consistent snapshot of an order, its child records (oldest first), and the actions available to the caller.

    - `version`: send it as `If-Match`, so that a command fails if the order has changed since.
    - `disputes`: null for customers.
    - `needs_colleague`: true if staff are viewing their own order, so someone else must take financial actions.
    - `withdrawable`: the units that a withdrawal may cover.
    - `is_restored`: the order comes from a backup, so a payment, shipment or refund may be missing from it. Customers
      see this only while a payment or a refund is due.
    """

    order: OrderBody
    payments: list[PaymentBody]
    grants: list[GrantBody]
    refunds: list[RefundBody]
    shipments: list[ShipmentBody]
    returns: list[ReturnBody]
    actions: list[ActionBody]
    turns: list[Turn]
    shipping_hold: ShippingHold | None
    balance: Balance
    disputes: Disputes | None
    has_documents: bool
    version: str
    is_sold_out: bool
    needs_colleague: bool
    withdrawals: list[WithdrawalBody]
    withdrawable: tuple[LineItem, ...]
    is_restored: bool = False


class ProofBody(Struct, frozen=True):
    """The hidden evidence retained on an erased customer's order, for responding to a dispute."""

    order: OrderBody
    contact: ContactBody
    shipments: list[ShipmentBody]


class NoteBody(Struct, frozen=True):
    """A staff note on an order. `user_id` is its author."""

    number: int
    text: str
    user_id: int
    created_at: Timestamp


class EventDetails(TypedDict, total=False):
    """The details of an event in an order's history.

    Payments are identified by `attempt`, and other child records by `number`. Disputes include an `amount`.
    Cancellations and losses include a `reason`, and `lines` if they are partial.
    """

    attempt: int
    number: int
    amount: int
    reason: str
    lines: list[LineItem]


class EventBody(Struct, frozen=True):
    """An event in an order's history.

    `type` combines the record type and its new state, as in `payment.authorised`. `actor` is the user who issued the
    command, and appears only in lists requested by staff.
    """

    seq: int
    type: str
    at: Timestamp
    data: EventDetails
    actor: int | None = None


class OrderPageBody(OverviewBody, frozen=True, kw_only=True):
    """An order's overview, plus everything else that its page displays.

    - `contact`: null unless the order belongs to the caller.
    - `documents`: the issued documents. `waiting_documents` counts those about to be issued.
    - `pictures`: image hashes by SKU.
    - `last_event`: send it as `Last-Event-ID` to stream subsequent changes.
    - `strict_version`: like `version`, but a command also fails if the order has since expired or been handed over.
      Null for customers.

    For admins, `stuck_refunds` maps each refund that allows `record-outcome` to the provider's id of its payment.
    """

    contact: ContactBody | None
    events: Page[EventBody]
    documents: list[Summary]
    waiting_documents: int
    pictures: dict[str, str]
    last_event: int = 0
    strict_version: str | None = None
    stuck_refunds: dict[int, str] = {}


class IntervalStatistics(Struct, frozen=True):
    """Sales figures for one interval. Each change counts in the interval in which it happened.

    `placed`, `paid` and `lost` count the orders placed, confirmed, and cancelled or expired. `revenue` is captures
    minus successful refunds, in minor units per currency. Currencies without activity are omitted. Test orders
    count towards neither `paid` nor `revenue`.

    An order that is reopened is removed from `lost`, and one whose authorisation lapses from `paid`, in the interval
    in which it was counted.
    """

    begins_at: Timestamp
    placed: int
    paid: int
    lost: int
    revenue: dict[str, int]


class StatisticsBody(Struct, frozen=True):
    """The intervals of a period, oldest first.

    `is_complete` is false if the period contains too many orders, in which case the oldest are not counted.
    """

    intervals: list[IntervalStatistics]
    is_complete: bool
