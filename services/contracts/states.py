"""State machines for orders, payments, grants, refunds, shipments and returns.

An event with no transition from the current state raises `Problem` (`order_state`). Guards and effects are only
documentation of what the transaction checks and writes (`writes.py`). `docs/reference/order-states.md` is generated
from this module.
"""

from __future__ import annotations

from enum import StrEnum
from typing import Final, Generic, NamedTuple, TypeVar

from services.shared.problems import Problem

State = TypeVar("State", bound=StrEnum)
Event = TypeVar("Event", bound=StrEnum)


class Transition(NamedTuple, Generic[State, Event]):
    """A move from `source` to `target` on `event`. `source` is None if the event creates the record."""

    source: State | None
    event: Event
    target: State
    guard: str = ""
    effects: str = ""


class StateMachine(Generic[State, Event]):
    """A transition table. `noun` is the kind of record that it applies to, such as "order"."""

    def __init__(self, noun: str, *transitions: Transition[State, Event]) -> None:
        self.noun = noun
        self.transitions: Final = transitions
        self._targets = {(transition.source, transition.event): transition.target for transition in transitions}
        assert len(self._targets) == len(transitions), f"duplicate {noun} transitions for one state and event"

    def allows(self, source: State | None, event: Event) -> bool:
        """Return whether `event` is allowed in the state `source`."""
        return (source, event) in self._targets

    def next(self, source: State | None, event: Event) -> State:
        """Return the state after `event`. Raises `Problem` (`order_state`) if the event is not allowed."""
        target = self._targets.get((source, event))
        if target is None:
            subject = f"A {self.noun}" if self.noun[0] not in "aeio" else f"An {self.noun}"
            raise Problem("order_state", f"{subject} that is {source or 'new'} cannot {event.replace('_', ' ')}")
        return target


# --- Orders -----------------------------------------------------------------------------------------------------------


class OrderState(StrEnum):
    PENDING_PAYMENT = "pending_payment"
    CONFIRMED = "confirmed"
    COMPLETED = "completed"
    CANCELLING = "cancelling"
    CANCELLED = "cancelled"
    EXPIRED = "expired"


class OrderEvent(StrEnum):
    PLACE = "place"
    PAY = "be_paid"
    EXPIRE = "expire"
    CANCEL = "be_cancelled"
    SETTLE = "be_settled"
    COMPLETE = "complete"
    LOSE_PAYMENT = "lose_its_payment"
    REOPEN = "be_reopened"


_O = OrderState
_OE = OrderEvent
ORDER: Final = StateMachine(
    "order",
    Transition(
        None, _OE.PLACE, _O.PENDING_PAYMENT,
        "products and cart are unchanged, stock is sufficient",
        "stock moves from on hand to reserved, unless the order is unreserved; prices are fixed; the cart is closed; "
        "the expiry job or the accompanying payment is created",
    ),
    Transition(
        _O.PENDING_PAYMENT, _OE.PAY, _O.CONFIRMED,
        "the authorised or captured amount is at least the total",
        "stock moves from reserved, or from on hand, to allocated; the expiry job is deleted",
    ),
    Transition(
        _O.PENDING_PAYMENT, _OE.EXPIRE, _O.EXPIRED,
        "the payment deadline has passed, and no payment is in progress",
        "stock moves from reserved to on hand",
    ),
    Transition(
        _O.PENDING_PAYMENT, _OE.CANCEL, _O.CANCELLING, "", "an authorised payment will be voided",
    ),
    Transition(
        _O.CONFIRMED, _OE.CANCEL, _O.CANCELLING,
        "nothing is shipped, or an unpaid cash-on-delivery order was fully returned",
        "the payment will be voided or refunded",
    ),
    Transition(
        _O.CANCELLING, _OE.SETTLE, _O.CANCELLED,
        "no amount is authorised, and each grant is settled or waits for a dispute", "stock moves back to on hand",
    ),
    Transition(
        _O.CONFIRMED, _OE.LOSE_PAYMENT, _O.PENDING_PAYMENT,
        "the authorisation has expired, or was voided at the provider",
        "stock moves from allocated to reserved; a new expiry job is scheduled; the order needs attention",
    ),
    Transition(
        _O.EXPIRED, _OE.REOPEN, _O.CONFIRMED,
        "staff accept a late bank transfer, and the goods and coupon are still available",
        "stock moves from on hand to allocated; the coupon is used again; the same transaction records the money",
    ),
    Transition(_O.CANCELLED, _OE.REOPEN, _O.CONFIRMED, "as above, and the shop cancelled it", "as above"),
    Transition(
        _O.CONFIRMED, _OE.COMPLETE, _O.COMPLETED,
        "every line is delivered or cancelled, the balance is 0, no refund is pending", "",
    ),
)  # fmt: skip


# --- Payments ---------------------------------------------------------------------------------------------------------


class PaymentState(StrEnum):
    CREATED = "created"
    AUTHORISING = "authorising"
    UNKNOWN = "unknown"
    REQUIRES_ACTION = "requires_action"
    AUTHORISED = "authorised"
    CAPTURING = "capturing"
    PARTIALLY_CAPTURED = "partially_captured"
    CAPTURED = "captured"
    VOIDING = "voiding"
    VOIDED = "voided"
    FAILED = "failed"


class PaymentEvent(StrEnum):
    CREATE = "begin"
    QUEUE = "be_queued"
    SEND = "be_sent"
    GET_NO_ANSWER = "get_no_answer"
    REQUIRE_ACTION = "require_action"
    AUTHORISE = "be_authorised"
    DECLINE = "be_declined"
    WITHDRAW = "be_withdrawn"
    CAPTURE = "be_captured"
    CAPTURE_PART = "be_partially_captured"
    CAPTURE_ALL = "be_fully_captured"
    REFUSE = "be_refused"
    VOID = "be_voided"
    FINISH_VOID = "finish_voiding"
    LAPSE = "lapse"
    ARRIVE_LATE = "arrive_late"


_P = PaymentState
_PE = PaymentEvent
# Orders in these states have released their stock, and retain no money.
ABORTED_ORDER_STATES: Final = frozenset({_O.EXPIRED, _O.CANCELLED})

PAYMENT: Final = StateMachine(
    "payment",
    Transition(
        None, _PE.CREATE, _P.AUTHORISING,
        "the order awaits payment, and no other payment is live",
        "the idempotency key and payment job are stored; the request may now reach the provider",
    ),
    Transition(
        None, _PE.QUEUE, _P.CREATED,
        "the order awaits payment, and another payment is in progress", "the other payment is voided",
    ),
    Transition(
        _P.CREATED, _PE.SEND, _P.AUTHORISING,
        "the other payment has ended", "the payment job is stored; the request may now reach the provider",
    ),
    Transition(_P.CREATED, _PE.WITHDRAW, _P.FAILED, "it has no job, so it was never sent"),
    Transition(
        _P.AUTHORISING, _PE.GET_NO_ANSWER, _P.UNKNOWN,
        "the provider did not respond", "a worker asks the provider for the result",
    ),
    Transition(
        _P.AUTHORISING, _PE.REQUIRE_ACTION, _P.REQUIRES_ACTION, "", "the customer must visit the provider's page",
    ),
    Transition(_P.UNKNOWN, _PE.REQUIRE_ACTION, _P.REQUIRES_ACTION),
    Transition(
        _P.AUTHORISING, _PE.AUTHORISE, _P.AUTHORISED, "", "the order is confirmed; an automatic capture starts",
    ),
    Transition(_P.UNKNOWN, _PE.AUTHORISE, _P.AUTHORISED),
    Transition(_P.REQUIRES_ACTION, _PE.AUTHORISE, _P.AUTHORISED),
    Transition(
        _P.AUTHORISING, _PE.CAPTURE_ALL, _P.CAPTURED, "the provider authorised and captured it in one step",
        "the order is paid if it still awaits payment; otherwise the money is refunded",
    ),
    Transition(_P.UNKNOWN, _PE.CAPTURE_ALL, _P.CAPTURED),
    Transition(_P.REQUIRES_ACTION, _PE.CAPTURE_ALL, _P.CAPTURED),
    Transition(_P.AUTHORISING, _PE.DECLINE, _P.FAILED, "", "another attempt is possible"),
    Transition(_P.UNKNOWN, _PE.DECLINE, _P.FAILED),
    Transition(_P.REQUIRES_ACTION, _PE.DECLINE, _P.FAILED),
    Transition(_P.AUTHORISED, _PE.CAPTURE, _P.CAPTURING, "the order is confirmed", "the amount owed is captured"),
    Transition(
        _P.PARTIALLY_CAPTURED, _PE.CAPTURE, _P.CAPTURING,
        "it was partially captured by version 1.0.0, or a further capture is made at the provider",
    ),
    Transition(
        _P.CAPTURING, _PE.CAPTURE_PART, _P.PARTIALLY_CAPTURED,
        "lines were cancelled earlier, or it was partially captured at the provider",
        "if more is owed, the order needs attention",
    ),
    Transition(
        _P.CAPTURING, _PE.CAPTURE_ALL, _P.CAPTURED, "", "if the order is no longer confirmed, the money is refunded",
    ),
    Transition(
        _P.CAPTURING, _PE.REFUSE, _P.AUTHORISED, "nothing was captured before", "the order needs attention",
    ),
    Transition(
        _P.REQUIRES_ACTION, _PE.VOID, _P.VOIDING,
        "the order is cancelled or expires, or the customer tries another card",
    ),
    Transition(_P.AUTHORISING, _PE.VOID, _P.VOIDING, "as above, while the provider has no result yet"),
    Transition(_P.UNKNOWN, _PE.VOID, _P.VOIDING, "as above"),
    Transition(_P.AUTHORISED, _PE.VOID, _P.VOIDING, "the order or this payment is no longer needed"),
    Transition(
        _P.AUTHORISED, _PE.LAPSE, _P.VOIDED, "the provider no longer holds the amount", "the customer may pay again",
    ),
    Transition(_P.CAPTURING, _PE.LAPSE, _P.VOIDED, "as above, and nothing was captured", "as above"),
    Transition(_P.VOIDING, _PE.FINISH_VOID, _P.VOIDED, "", "a pending cancellation may complete"),
    Transition(
        _P.VOIDING, _PE.CAPTURE_ALL, _P.CAPTURED, "it was captured before the void arrived",
        "the order is paid if it still awaits payment; otherwise the money is refunded",
    ),
    Transition(
        _P.VOIDING, _PE.CAPTURE_PART, _P.PARTIALLY_CAPTURED, "as above, but partially", "the money is refunded",
    ),
    Transition(
        _P.VOIDED, _PE.ARRIVE_LATE, _P.CAPTURING,
        "the customer's external payment arrives late, and no other payment is live",
        "the same transaction records the capture",
    ),
    Transition(_P.FAILED, _PE.ARRIVE_LATE, _P.CAPTURING, "as above", "as above"),
)  # fmt: skip

# Payments that are in progress, authorised or captured. An order has at most one, apart from a `created` payment queued
# behind it, which the provider does not know about yet.
LIVE_STATES: Final = frozenset(_P) - {_P.VOIDED, _P.FAILED}
CAPTURED_STATES: Final = frozenset({_P.CAPTURED, _P.PARTIALLY_CAPTURED})
# The outcome is not yet known.
IN_FLIGHT_STATES: Final = frozenset(
    {_P.CREATED, _P.AUTHORISING, _P.UNKNOWN, _P.REQUIRES_ACTION, _P.CAPTURING, _P.VOIDING}
)
# In flight, with no action required from the customer.
AWAITING_PROVIDER: Final = IN_FLIGHT_STATES - {_P.REQUIRES_ACTION}


# --- Grants, refunds, shipments and returns ---------------------------------------------------------------------------


class GrantState(StrEnum):
    APPROVED = "approved"
    OPEN = "open"
    SETTLED = "settled"
    WITHDRAWN = "withdrawn"


class GrantEvent(StrEnum):
    APPROVE = "be_approved"
    OPEN = "be_opened"
    SETTLE = "be_settled"
    WITHDRAW = "be_withdrawn"


_G = GrantState
_GE = GrantEvent
GRANT: Final = StateMachine(
    "grant",
    Transition(
        None, _GE.APPROVE, _G.APPROVED,
        "total grants do not exceed the captured amount",
        "a credit note is issued; a refund is requested as soon as no dispute is open",
    ),
    Transition(_G.APPROVED, _GE.SETTLE, _G.SETTLED, "the customer has received the full amount"),
    Transition(
        _G.APPROVED, _GE.OPEN, _G.OPEN,
        "its refund has failed, or the order was paid by transfer or in cash", "the order needs attention",
    ),
    Transition(_G.SETTLED, _GE.OPEN, _G.OPEN, "its refund bounced", "the order needs attention"),
    Transition(_G.OPEN, _GE.APPROVE, _G.APPROVED, "staff retry it, or pay it as store credit", "a refund is requested"),
    Transition(_G.OPEN, _GE.SETTLE, _G.SETTLED, "staff paid it externally, or it was repaid through the provider"),
    Transition(_G.OPEN, _GE.WITHDRAW, _G.WITHDRAWN, "", "its credit note is corrected"),
    Transition(_G.APPROVED, _GE.WITHDRAW, _G.WITHDRAWN, "it is waiting for a dispute", "as above"),
    Transition(_G.SETTLED, _GE.WITHDRAW, _G.WITHDRAWN, "it is provisional, and another grant replaces it", "as above"),
)  # fmt: skip


class RefundState(StrEnum):
    PENDING = "pending"
    SUCCEEDED = "succeeded"
    FAILED = "failed"
    SETTLED_OUTSIDE = "settled_outside"


class RefundEvent(StrEnum):
    REQUEST = "be_requested"
    SUCCEED = "succeed"
    FAIL = "fail"
    SETTLE_OUTSIDE = "be_settled_outside"
    FIND = "be_found"
    REVERSE = "be_reversed"


REFUND: Final = StateMachine(
    "refund",
    Transition(
        None, RefundEvent.REQUEST, RefundState.PENDING,
        "total refunds do not exceed the captured amount", "the idempotency key and refund job are stored",
    ),
    Transition(
        None, RefundEvent.FIND, RefundState.SUCCEEDED,
        "it was issued directly at the provider", "the order needs attention",
    ),
    Transition(RefundState.PENDING, RefundEvent.SUCCEED, RefundState.SUCCEEDED),
    Transition(
        RefundState.SUCCEEDED, RefundEvent.REVERSE, RefundState.FAILED,
        "it was not issued by the shop, and the money was returned",
        "the order needs attention",
    ),
    Transition(RefundState.PENDING, RefundEvent.FAIL, RefundState.FAILED, "", "staff must settle its grant"),
    Transition(
        RefundState.SUCCEEDED, RefundEvent.FAIL, RefundState.FAILED,
        "the shop issued it, and the customer's bank later returned the money", "staff must settle its grant",
    ),
    Transition(None, RefundEvent.SETTLE_OUTSIDE, RefundState.SETTLED_OUTSIDE, "staff paid a grant externally"),
    Transition(
        RefundState.SETTLED_OUTSIDE, RefundEvent.FAIL, RefundState.FAILED,
        "staff report that the money bounced", "staff must settle its grant",
    ),
)  # fmt: skip


class ShipmentState(StrEnum):
    SHIPPED = "shipped"
    DELIVERED = "delivered"
    LOST = "lost"
    RETURNED_TO_SENDER = "returned_to_sender"


class ShipmentEvent(StrEnum):
    SHIP = "be_shipped"
    DELIVER = "be_delivered"
    LOSE = "be_lost"
    LOSE_PART = "be_partially_lost"
    COME_BACK = "come_back"


_S = ShipmentState
_SE = ShipmentEvent
SHIPMENT: Final = StateMachine(
    "shipment",
    Transition(
        None, _SE.SHIP, _S.SHIPPED,
        "the order is confirmed and paid, and the goods are still to be shipped", "allocated stock is reduced",
    ),
    Transition(_S.SHIPPED, _SE.DELIVER, _S.DELIVERED, "", "the order may be complete"),
    Transition(
        _S.SHIPPED, _SE.LOSE, _S.LOST,
        "", "the goods are written off; staff reship or cancel the lines",
    ),
    Transition(
        _S.SHIPPED, _SE.LOSE_PART, _S.SHIPPED,
        "only some of its goods are missing", "as above, for the missing units",
    ),
    Transition(
        _S.SHIPPED, _SE.COME_BACK, _S.RETURNED_TO_SENDER,
        "", "as for a lost shipment, but resellable goods are allocated to the order",
    ),
    Transition(
        _S.LOST, _SE.DELIVER, _S.DELIVERED,
        "its goods were neither reshipped nor cancelled", "the order may be complete",
    ),
    Transition(
        _S.LOST, _SE.COME_BACK, _S.RETURNED_TO_SENDER,
        "", "resellable goods are allocated to the order if it still needs them, and otherwise restocked",
    ),
)  # fmt: skip


class ReturnState(StrEnum):
    REQUESTED = "requested"
    APPROVED = "approved"
    REJECTED = "rejected"
    PARTIALLY_RECEIVED = "partially_received"
    RECEIVED = "received"
    CLOSED = "closed"


class ReturnEvent(StrEnum):
    REQUEST = "be_requested"
    APPROVE = "be_approved"
    REJECT = "be_rejected"
    RECEIVE = "be_received"
    RECEIVE_PART = "be_partially_received"
    CLOSE = "be_closed"


_R = ReturnState
_RE = ReturnEvent
RETURN: Final = StateMachine(
    "return",
    Transition(None, _RE.REQUEST, _R.REQUESTED, "the goods are shipped, and not part of another open return"),
    Transition(_R.REQUESTED, _RE.APPROVE, _R.APPROVED),
    Transition(_R.REQUESTED, _RE.REJECT, _R.REJECTED, "", "the customer may request another return of the goods"),
    Transition(
        _R.APPROVED, _RE.RECEIVE, _R.RECEIVED,
        "all goods arrived", "restocked goods are on hand again; a refund is granted",
    ),
    Transition(
        _R.APPROVED, _RE.RECEIVE_PART, _R.PARTIALLY_RECEIVED,
        "some goods have not arrived yet", "as above, for the goods that arrived",
    ),
    Transition(_R.PARTIALLY_RECEIVED, _RE.RECEIVE_PART, _R.PARTIALLY_RECEIVED, "some goods have not arrived yet"),
    Transition(_R.PARTIALLY_RECEIVED, _RE.RECEIVE, _R.RECEIVED, "the rest arrived"),
    Transition(
        _R.APPROVED, _RE.CLOSE, _R.CLOSED,
        "", "the customer may request another return of the units that did not arrive",
    ),
    Transition(_R.PARTIALLY_RECEIVED, _RE.CLOSE, _R.CLOSED),
)  # fmt: skip

MACHINES: Final = (ORDER, PAYMENT, GRANT, REFUND, SHIPMENT, RETURN)
