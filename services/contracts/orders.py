"""The responses about orders and their parts, as customers and staff see them."""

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

# The products in an order, a cart or a command. 99 % of a wholesaler's orders have fewer. One transaction changes all
# lines of an order. A line needs three of its 1,024 operations, and the rest of a change needs fewer than 50.
LINES_MAX: Final = 250
LINES_BYTES_MAX: Final = LINES_MAX * 1280  # of a list of lines in a request. JSON may write a character in 12 bytes
SOLD_OUT: Final = "sold_out"  # the `cancel_reason` of an unreserved order whose goods were gone when it was paid
NOTE_CHARS_MAX: Final = 500  # of a customer's note: a paragraph on the packing slip
SLIPS_MAX: Final = 50  # packing slips in one request: a morning's work at one table
# The `user_id` of a guest's order. Accounts get such ids only in the year 2094.
GUEST_IDS: Final = range(ID_MAX + 1 - 2**24, ID_MAX + 1)


def is_guest(user_id: int) -> bool:
    """Return whether the `user_id` of an order is that of a guest. It names no person: guests may share it."""
    return user_id in GUEST_IDS


class CaptureMode(StrEnum):
    """When a payment is captured: as soon as it is authorised, or when staff ask for it."""

    AUTOMATIC = "automatic"
    MANUAL = "manual"


class RefundOrigin(StrEnum):
    """The party that gave the money back: the shop, or a person in the provider's dashboard. Only version 1.0.0
    recorded a `chargeback` as a refund, and only staff see those."""

    SHOP = "shop"
    PROVIDER = "provider"
    CHARGEBACK = "chargeback"


class GrantOrigin(StrEnum):
    """The cause of a grant. A `provider` grant is provisional: it stands for a refund in the provider's dashboard until
    another grant takes that money."""

    CANCELLATION = "cancellation"
    RETURN = "return"
    STAFF = "staff"
    PROVIDER = "provider"


class Payout(StrEnum):
    """How staff pay a grant: through the provider of the payment, as store credit, or outside the shop."""

    PROVIDER = "provider"
    STORE_CREDIT = "store_credit"
    OUTSIDE = "outside"


class Disputes(Struct, frozen=True, omit_defaults=True, gc=False):
    """The money that the customer has disputed at their bank (chargebacks), in minor units, by the state of the
    dispute. The bank has taken what is `open` or `lost`, and has returned what the shop has `won`."""

    open: int = 0
    won: int = 0
    lost: int = 0

    @property
    def taken(self) -> int:
        return self.open + self.lost

    def news_since(self, before: Disputes) -> list[tuple[str, int]]:
        """Return what has happened since `before`, each with its amount: `[("dispute_opened", 2500)]`."""
        won = self.won - before.won
        news = {"opened": self.taken - before.taken + won, "won": won, "lost": self.lost - before.lost}
        return [(f"dispute_{name}", amount) for name, amount in news.items() if amount > 0]


class LineItem(Struct, frozen=True, gc=False):
    """A quantity of one product."""

    sku: str
    quantity: int


def added(*parts: tuple[LineItem, ...]) -> tuple[LineItem, ...]:
    """Return the sum of several lists of goods, with one entry for each product."""
    counts: Counter[str] = Counter()
    for lines in parts:
        for one in lines:
            counts[one.sku] += one.quantity
    return tuple(LineItem(sku, count) for sku, count in counts.items())


def without(lines: tuple[LineItem, ...], less: tuple[LineItem, ...]) -> tuple[LineItem, ...]:
    """Return `lines` without the units of `less`. Each product may be in `less` only once."""
    gone = {one.sku: one.quantity for one in less}
    left = (LineItem(one.sku, one.quantity - gone.get(one.sku, 0)) for one in lines)
    return tuple(one for one in left if one.quantity > 0)


class PaymentStatus(StrEnum):
    """How far the order is paid. It follows from the authorised, captured and refunded amounts. An order that costs
    nothing is `paid` once it is confirmed."""

    NONE = "none"
    AUTHORISED = "authorised"
    DUE_ON_DELIVERY = "due_on_delivery"
    PARTIALLY_PAID = "partially_paid"
    PAID = "paid"
    PARTIALLY_REFUNDED = "partially_refunded"
    REFUNDED = "refunded"


class FulfilmentStatus(StrEnum):
    """How far the order is shipped and delivered. It follows from the quantities of the lines."""

    NONE = "none"
    PARTIAL = "partial"
    SHIPPED = "shipped"
    DELIVERED = "delivered"


class OrderLineBody(Struct, frozen=True):
    """One product in an order. Name and price are those of the moment when the order was placed. `shipped`,
    `delivered`, `cancelled` and `returned` are numbers of units. `total` is what the customer pays for the line: after
    its `discount`, and with its `tax`. `rate` is the tax rate, in thousandths of a percent."""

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


# How long a customer can dispute a payment, from the delivery. Card networks allow 120 days, and PayPal 180.
CLAIM_DAYS: Final = 180
CLAIM_MS: Final = CLAIM_DAYS * 24 * 3600 * 1000


class OrderBody(Struct, frozen=True):
    """An order. Amounts are in minor units of `currency`. `refunded` does not include pending refunds. `return_status`
    is the state of the newest return.

    If `is_unreserved`, tell the customer before they pay: the order gets its goods and its coupon only when it is paid.
    If they are gone by then, staff wait for stock, or refund it with the `cancel_reason` `sold_out`. With cash on
    delivery, it gets them when staff accept it. `is_handed_over`: the warehouse has been told to ship the open units.
    `may_have_left` is also true if an upgrade or a restore has left that unknown.

    If the customer is erased, a paid order keeps its contact and tracking numbers hidden, as a proof against claims.
    They are deleted at `proof_kept_until`. If a payment is disputed at that time, they go when the dispute ends."""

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


class GuestOrderBody(Struct, frozen=True):
    """The order of a guest. `token` is a bearer token for the customer's endpoints of this one order."""

    order: OrderBody
    token: str


class ContactBody(Struct, frozen=True):
    """All personal data of an order. `email` and `language` are those for its emails. If `bill_to` is null, the invoice
    has the delivery address. `name` is the buyer's, if it was given. `note` is the customer's note to the shop."""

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
    """An order with details for staff. `attention_codes` says why staff have to look at it, the oldest reason first.
    `needs_attention` is the newest of these codes. `ship_to` is the delivery address, and `contact` has all personal
    data of the order."""

    order: OrderBody
    needs_attention: str | None
    attention_codes: tuple[str, ...]
    ship_to: PostalAddress | None
    contact: ContactBody | None
    is_email_blocked: bool


class WaitsFor(StrEnum):
    """The work that an order waits for. An order may wait for several things at once.

    - `transfer`: the customer has chosen a bank transfer, and staff have not marked it as paid.
    - `capture`: it is confirmed, and less is captured than is owed.
    - `shipment`: it is confirmed, is paid or paid on delivery, and is not on hold, and has unrefunded units to ship.
    - `cancellation`: it is confirmed, and has unshipped units that were refunded. Only a cancellation frees them.
    - `delivery`: it has shipped units that are not delivered.
    - `return_decision`: it has a return that is requested.
    - `return_goods`: it has a return that is approved or partially received.
    """

    TRANSFER = "transfer"
    CAPTURE = "capture"
    SHIPMENT = "shipment"
    CANCELLATION = "cancellation"
    DELIVERY = "delivery"
    RETURN_DECISION = "return_decision"
    RETURN_GOODS = "return_goods"


class ListedOrderBody(Struct, frozen=True):
    """An order in a list for staff. `contact` is null if the order has none, or if it was erased. `version` is for
    `If-Match`."""

    order: OrderBody
    contact: ContactBody | None
    attention_codes: tuple[str, ...]
    version: str


class OrderListBody(Struct, frozen=True):
    """One page of orders for staff. `counts` has the number of all orders of the shop that wait for each kind of work.
    If `is_complete` is false, the index is still being built: orders may be missing, and counts may be wrong.
    If `is_approximate` is true, no order has all of `q`, and these have most of its words."""

    data: list[ListedOrderBody]
    has_more: bool
    next_cursor: str | None
    counts: dict[WaitsFor, int]
    is_complete: bool
    is_approximate: bool


class PackingSlipBody(Struct, frozen=True):
    """The goods and the address of a parcel. `lines` are the units that can be shipped now. If all is shipped, they
    are those of the newest parcel, and `is_shipped` is true. They are empty if the order must not be shipped now.
    `note` and `language` are the customer's."""

    order: OrderBody
    ship_to: PostalAddress | None
    lines: tuple[LineItem, ...]
    is_shipped: bool
    note: str | None = None
    language: str | None = None


class DeclineCode(StrEnum):
    """Why the provider declined. An adapter uses `OTHER` for a code that is not in this list, and keeps the provider's
    own code in `Declined.detail`."""

    INSUFFICIENT_FUNDS = "insufficient_funds"
    INSUFFICIENT_CREDIT = "insufficient_credit"  # of store credit
    STOLEN_CARD = "stolen_card"
    EXPIRED_CARD = "expired_card"
    INVALID_TOKEN = "invalid_token"  # noqa: S105  # a reason, not a secret
    ACTION_REFUSED = "action_refused"  # the customer refused, or could not confirm their identity
    VOIDED = "voided"  # voided before it was authorised
    REFUND_FAILED = "refund_failed"  # the customer's bank does not accept the refund
    OTHER = "other"


class PaymentFlow(StrEnum):
    """The way in which a customer pays.

    - `token`: types a card into the shop's page. The browser gets a token for it from the provider.
    - `redirect`: opens the payment's `action_url`, and pays on the provider's page.
    - `qr`: scans a QR code of the payment's `action_qr`.
    - `account`: nothing. The money comes from an account that belongs to the customer, such as store credit.
    - `transfer`: follows the payment's `instructions`. The goods are shipped after staff have marked it as paid.
    - `on_delivery`: pays when the goods arrive. Staff mark it as paid after that.
    """

    TOKEN = "token"  # noqa: S105  # a name, not a secret
    REDIRECT = "redirect"
    QR = "qr"
    ACCOUNT = "account"
    TRANSFER = "transfer"
    ON_DELIVERY = "on_delivery"

    @property
    def takes_cards(self) -> bool:
        """Whether somebody could try a card in this way."""
        return self is PaymentFlow.TOKEN or self is PaymentFlow.REDIRECT

    @property
    def is_by_hand(self) -> bool:
        """Whether staff record the money that comes and goes, because no provider tell of it."""
        return self in (PaymentFlow.TRANSFER, PaymentFlow.ON_DELIVERY)

    @property
    def needs_account(self) -> bool:
        """Whether guests cannot pay in this way. With cash on delivery, a stranger could have all stock sent away."""
        return self in (PaymentFlow.ACCOUNT, PaymentFlow.ON_DELIVERY)

    @property
    def may_arrive_late(self) -> bool:
        """Whether money may still come after the payment has ended, because the customer pays outside the shop."""
        return self in (PaymentFlow.REDIRECT, PaymentFlow.QR, PaymentFlow.TRANSFER)


class PaymentMethodBody(Struct, frozen=True):
    """A payment method. Send `provider` with the payment. `title` is in English. If there is a `pay_within_s`, an order
    that is paid in this way has at least this many seconds to be paid."""

    provider: str
    title: str
    flow: PaymentFlow
    pay_within_s: int | None


class PaymentBody(Struct, frozen=True):
    """An attempt to pay an order. In the state `requires_action` the customer has to open `action_url`, scan a QR code
    of `action_qr`, or follow `instructions`. `failure` says why the attempt failed. If staff have marked it as paid,
    `reference` names their proof. Only staff see it."""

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
    """The part of a grant that is for one line of the order. `amount` is in minor units, with tax. `quantity` is the
    number of units, or 0 if only the price is reduced. `cancelled`: the units are not shipped."""

    sku: str
    quantity: int
    amount: int
    is_cancelled: bool = False


class GrantBody(Struct, frozen=True, rename={"is_goodwill": "goodwill"}):
    """A granted refund: an amount that the shop owes the customer, in minor units. It has one credit note.

    `lines` and `shipping` say what it is for, and `goodwill` that it names neither. `by_rate` splits the whole amount
    by tax rate. Of the `amount`, refunds have `paid_out` a part, including pending ones. The customer got `set_off`
    through a lost dispute or the provider's dashboard. The rest is `outstanding`. `note` says why it was withdrawn."""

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
    """Money that goes back to the customer. It pays the `grant` with this number, which is null if somebody made the
    refund at the provider (`origin`). `payment` is the attempt that is refunded. `note` says how staff sent the money,
    or why it came back. `to_credit`: the customer gets store credit, and the provider gives nothing back. A refund that
    has succeeded can still fail, days later."""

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
    """The money of an order, in minor units. The customer has `paid`, and the shop has `granted` a part of that back.
    `granted` is the sum of what is `paid_out` in any way, `pending` at the provider, and still `owed`. The customer got
    `unassigned` through a lost dispute or the provider's dashboard, and it will be set against the next grants."""

    paid: int
    granted: int
    paid_out: int
    pending: int
    owed: int
    unassigned: int


class ShipmentBody(Struct, frozen=True):
    """A parcel. `lines` are the units that were sent, and `missing` those that got lost. `reason` says why goods did
    not arrive. `restocked` are the units that came back and can be sold again. Only staff see these.
    `carrier` and `tracking` may be empty. A parcel of free `replacements` has no `lines`."""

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
    """Goods that a customer sends back. `lines` are the units that the customer announced, and `received` those that
    arrived. `restocked` are those that can be sold again; the others were scrapped. Only staff see these.
    `grant` is the number of the newest grant for the return."""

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
    """A withdrawal from the contract. Unless it `is_partial`, it is for the whole order. If its sender lacked the
    order's token, only staff see `name`, `email` and `items`. `note` says why staff have closed it."""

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
    """A command that changes an order, or one of its parts."""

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
    """An action that the caller can take now. `number` is the part of the order that it is about.
    `lines` are the most units that the command can name, and `amount` is the most money, in minor units. A field is
    left out if the action does not have it. A refund can name an amount for each of its `lines`, also if the quantity
    is 0, and at most `shipping` of the shipping costs. For a return, `shipping` is refunded with the last unit.
    `needs_amount` means that staff must choose the `refund_amount`."""

    name: OrderAction
    number: int = 0
    lines: tuple[LineItem, ...] = ()
    amount: int = 0
    shipping: int = 0
    needs_amount: bool = False


class HoldReason(StrEnum):
    """Why an order is on hold. Each reason is also an attention code. A held order is not on the packing list, and
    cannot be shipped until a person releases it. Only staff see the hold."""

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


class ShippingHold(StrEnum):
    """Why an order cannot be shipped.

    - `held`: the order is on hold, and its attention codes say why. Only staff see this.
    - `restored`: an admin has to confirm a restore first. A customer sees this only if the order is unpaid: the shop
      may have lost its payment.
    - `refunded`: the price of a line that is still to be shipped was refunded. The other lines can be shipped.
    - `disputed`: the customer's bank has taken the money back.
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
    """Something that has to happen to an order."""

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
        """The one who has to take this step."""
        return _PARTIES.get(self, Party.SHOP)


_PARTIES: Final = {
    **dict.fromkeys((Step.PAY, Step.TRANSFER, Step.GIVE_ADDRESS, Step.SEND_GOODS_BACK), Party.CUSTOMER),
    **dict.fromkeys((Step.PROCESS_PAYMENT, Step.PROCESS_REFUND), Party.PROVIDER),
    **dict.fromkeys((Step.DELIVER, Step.COLLECT_CASH), Party.CARRIER),
}


class Turn(Struct, frozen=True):
    """A pending step that an order waits for. `number` is the part of the order that it is about, or 0. For
    `send_refund`, it is a grant."""

    step: Step
    number: int = 0


class OverviewBody(Struct, frozen=True):
    """An order with its parts, the oldest first, and with the actions that the caller can take now. All are of one
    moment. Send `version` as `If-Match` with a command. Then the command is refused if somebody has changed the order
    since. `disputes` is null for customers. `needs_colleague`: the caller is staff, and this is their own order, so
    somebody else has to decide on its money. `withdrawable` are the units that a withdrawal can name."""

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


class ProofBody(Struct, frozen=True):
    """The hidden data of an erased customer's order, with which the shop answers a dispute."""

    order: OrderBody
    contact: ContactBody
    shipments: list[ShipmentBody]


class NoteBody(Struct, frozen=True):
    """A note of staff on an order. `user_id` is its author."""

    number: int
    text: str
    user_id: int
    created_at: Timestamp


class EventDetails(TypedDict, total=False):
    """The data of an event in an order's history. A payment has an `attempt`, and other parts have a `number`. A
    dispute has an `amount`. A cancellation or a loss has a `reason`, and `lines` if it is partial."""

    attempt: int
    number: int
    amount: int
    reason: str
    lines: list[LineItem]


class EventBody(Struct, frozen=True):
    """Something that happened to an order. `type` names the thing and its new state: `payment.authorised`. `actor` is
    the user who gave the command. Only staff see it, in lists."""

    seq: int
    type: str
    at: Timestamp
    data: EventDetails
    actor: int | None = None


class OrderPageBody(OverviewBody, frozen=True):
    """The overview of an order, with all else that its page shows. `contact` is null unless the order is the caller's.
    `documents` are those that are issued, and `waiting_documents` more will follow in a moment. `pictures` has the hash
    of each product's image, by SKU. Send `last_event` as `Last-Event-ID` to stream the changes after this overview."""

    contact: ContactBody | None
    events: Page[EventBody]
    documents: list[Summary]
    waiting_documents: int
    pictures: dict[str, str]
    last_event: int = 0


class IntervalStatistics(Struct, frozen=True):
    """The figures of one interval. Later changes count in their own interval. `placed`, `paid` and `lost` are the
    orders that were placed, confirmed, and cancelled or expired. `revenue` is the captured less the refunded money, in
    minor units by currency. A refund counts when it succeeds. If no money has moved, the currency is left out."""

    begins_at: Timestamp
    placed: int
    paid: int
    lost: int
    revenue: dict[str, int]


class StatisticsBody(Struct, frozen=True):
    """All intervals of a period, the oldest first. If `is_complete` is false, the period has too many orders, and the
    oldest ones are not counted."""

    intervals: list[IntervalStatistics]
    is_complete: bool
