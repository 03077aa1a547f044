"""The state machines of orders, payments, grants, refunds, shipments and returns, as tables.

A table has every possible transition. If there is none for an event in a state, the event is refused with `Problem`
`order_state`, which names the state. Guards and effects are only documentation: they say what the transaction checks
and writes (`draft.py`). The tables in `docs/shop/orders.md` are generated from these.
"""

from __future__ import annotations

from enum import StrEnum
from typing import Final, Generic, NamedTuple, TypeVar

from services.shared.problems import Problem

State = TypeVar("State", bound=StrEnum)
Event = TypeVar("Event", bound=StrEnum)


class Transition(NamedTuple, Generic[State, Event]):
    """`event` leads from the state `source` to the state `target`. `source` is None if the event creates the thing."""

    source: State | None
    event: Event
    target: State
    guard: str = ""
    effects: str = ""


class StateMachine(Generic[State, Event]):
    """A table of transitions. `noun` names the thing whose states it has: "order"."""

    def __init__(self, noun: str, *transitions: Transition[State, Event]) -> None:
        self.noun = noun
        self.transitions: Final = transitions
        self._targets = {(transition.source, transition.event): transition.target for transition in transitions}
        assert len(self._targets) == len(transitions), f"a {noun} has two transitions for one state and event"

    def allows(self, source: State | None, event: Event) -> bool:
        """Return whether the event is possible in the state `source`."""
        return (source, event) in self._targets

    def next(self, source: State | None, event: Event) -> State:
        """Return the state to which `event` leads. Raises `Problem` `order_state` if the event is not possible."""
        target = self._targets.get((source, event))
        if target is None:
            subject = f"A {self.noun}" if self.noun[0] not in "aeio" else f"An {self.noun}"
            raise Problem("order_state", f"{subject} that is {source or 'new'} cannot {event.replace('_', ' ')}")
        return target


# --- the order --------------------------------------------------------------------------------------------------------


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


_O, _OE = OrderState, OrderEvent
ORDER: Final = StateMachine(
    "order",
    Transition(
        None, _OE.PLACE, _O.PENDING_PAYMENT,
        "products and cart are unchanged, stock is sufficient",
        "stock moves from on hand to reserved, unless the order is unreserved; prices are fixed; the cart is ordered; "
        "the job for expiry is written, or the payment that came with the order",
    ),
    Transition(
        _O.PENDING_PAYMENT, _OE.PAY, _O.CONFIRMED,
        "the authorised or captured amount is at least the total",
        "stock moves from reserved, or from on hand, to allocated; the job for expiry is deleted",
    ),
    Transition(
        _O.PENDING_PAYMENT, _OE.EXPIRE, _O.EXPIRED,
        "the time to pay is over, and no payment is in progress",
        "stock moves from reserved to on hand",
    ),
    Transition(
        _O.PENDING_PAYMENT, _OE.CANCEL, _O.CANCELLING, "", "an authorised payment will be voided",
    ),
    Transition(
        _O.CONFIRMED, _OE.CANCEL, _O.CANCELLING,
        "nothing is shipped, or all came back and cash on delivery is unpaid",
        "the payment will be voided or refunded",
    ),
    Transition(
        _O.CANCELLING, _OE.SETTLE, _O.CANCELLED,
        "no amount is authorised, and each grant is settled or waits for a dispute", "stock moves back to on hand",
    ),
    Transition(
        _O.CONFIRMED, _OE.LOSE_PAYMENT, _O.PENDING_PAYMENT,
        "the authorisation has expired, or somebody voided it at the provider",
        "stock moves from allocated to reserved; a later job for expiry is written; the order needs attention",
    ),
    Transition(
        _O.EXPIRED, _OE.REOPEN, _O.CONFIRMED,
        "staff accept a late bank transfer, and the goods and the coupon are still there",
        "stock moves from on hand to allocated; the coupon is used again; the same transaction records the money",
    ),
    Transition(_O.CANCELLED, _OE.REOPEN, _O.CONFIRMED, "the same, and the shop has cancelled it", "the same"),
    Transition(
        _O.CONFIRMED, _OE.COMPLETE, _O.COMPLETED,
        "every line is delivered or cancelled, the balance is 0, no refund is pending", "",
    ),
)  # fmt: skip


# --- a payment attempt ------------------------------------------------------------------------------------------------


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


_P, _PE = PaymentState, PaymentEvent
# An order in these states has given its stock back, and keeps no money.
ENDED_EARLY: Final = frozenset({_O.EXPIRED, _O.CANCELLED})

PAYMENT: Final = StateMachine(
    "payment",
    Transition(
        None, _PE.CREATE, _P.AUTHORISING,
        "the order waits for payment, and no other payment is live",
        "the request's key and the payment's job are stored; from now on the provider may have the request",
    ),
    Transition(
        None, _PE.QUEUE, _P.CREATED,
        "the order waits for payment, and another payment is in progress", "the other payment is voided",
    ),
    Transition(
        _P.CREATED, _PE.SEND, _P.AUTHORISING,
        "the other payment has ended", "the payment's job is stored; from now on the provider may have the request",
    ),
    Transition(_P.CREATED, _PE.WITHDRAW, _P.FAILED, "it has no job, so it was never sent"),
    Transition(
        _P.AUTHORISING, _PE.GET_NO_ANSWER, _P.UNKNOWN,
        "the provider did not respond", "a worker asks the provider for the result",
    ),
    Transition(
        _P.AUTHORISING, _PE.REQUIRE_ACTION, _P.REQUIRES_ACTION, "", "the customer has to open a page of the provider",
    ),
    Transition(_P.UNKNOWN, _PE.REQUIRE_ACTION, _P.REQUIRES_ACTION),
    Transition(
        _P.AUTHORISING, _PE.AUTHORISE, _P.AUTHORISED, "", "the order is confirmed; an automatic capture begins",
    ),
    Transition(_P.UNKNOWN, _PE.AUTHORISE, _P.AUTHORISED),
    Transition(_P.REQUIRES_ACTION, _PE.AUTHORISE, _P.AUTHORISED),
    Transition(
        _P.AUTHORISING, _PE.CAPTURE_ALL, _P.CAPTURED, "the provider has authorised and captured it at once",
        "the order is paid if it still waits for payment; otherwise the money is refunded",
    ),
    Transition(_P.UNKNOWN, _PE.CAPTURE_ALL, _P.CAPTURED),
    Transition(_P.REQUIRES_ACTION, _PE.CAPTURE_ALL, _P.CAPTURED),
    Transition(_P.AUTHORISING, _PE.DECLINE, _P.FAILED, "", "another attempt is possible"),
    Transition(_P.UNKNOWN, _PE.DECLINE, _P.FAILED),
    Transition(_P.REQUIRES_ACTION, _PE.DECLINE, _P.FAILED),
    Transition(_P.AUTHORISED, _PE.CAPTURE, _P.CAPTURING, "the order is confirmed", "all that is owed is captured"),
    Transition(
        _P.PARTIALLY_CAPTURED, _PE.CAPTURE, _P.CAPTURING,
        "version 1.0.0 captured only a part, or somebody captures more at the provider",
    ),
    Transition(
        _P.CAPTURING, _PE.CAPTURE_PART, _P.PARTIALLY_CAPTURED,
        "lines were cancelled before, or somebody captured a part at the provider",
        "if more is owed, the order needs attention",
    ),
    Transition(
        _P.CAPTURING, _PE.CAPTURE_ALL, _P.CAPTURED, "", "if the order is not confirmed any more, the money is refunded",
    ),
    Transition(
        _P.CAPTURING, _PE.REFUSE, _P.AUTHORISED, "nothing was captured before", "the order needs attention",
    ),
    Transition(
        _P.REQUIRES_ACTION, _PE.VOID, _P.VOIDING,
        "the order is cancelled or expires, or the customer tries another card",
    ),
    Transition(_P.AUTHORISING, _PE.VOID, _P.VOIDING, "the same, while the provider has no result yet"),
    Transition(_P.UNKNOWN, _PE.VOID, _P.VOIDING, "the same"),
    Transition(_P.AUTHORISED, _PE.VOID, _P.VOIDING, "the order, or this payment, is not wanted any more"),
    Transition(
        _P.AUTHORISED, _PE.LAPSE, _P.VOIDED, "the provider no longer holds the amount", "the customer may pay again",
    ),
    Transition(_P.CAPTURING, _PE.LAPSE, _P.VOIDED, "the same, and nothing was captured", "the same"),
    Transition(_P.VOIDING, _PE.FINISH_VOID, _P.VOIDED, "", "a cancelling order may be settled"),
    Transition(
        _P.VOIDING, _PE.CAPTURE_ALL, _P.CAPTURED, "it was captured before the void came",
        "the order is paid if it still waits for payment; otherwise the money is refunded",
    ),
    Transition(
        _P.VOIDING, _PE.CAPTURE_PART, _P.PARTIALLY_CAPTURED, "the same, for a part of it", "the money is refunded",
    ),
    Transition(
        _P.VOIDED, _PE.ARRIVE_LATE, _P.CAPTURING,
        "the customer has paid outside the shop after all, and no other payment is live",
        "the same transaction records the capture",
    ),
    Transition(_P.FAILED, _PE.ARRIVE_LATE, _P.CAPTURING, "the same", "the same"),
)  # fmt: skip

# The provider may be working on these payments, or holds or has taken money for them. An order has at most one such
# payment. A second one may be `created`: it waits for the end of the first, and the provider does not know it yet.
LIVE: Final = frozenset(_P) - {_P.VOIDED, _P.FAILED}
# Money was taken.
TAKEN: Final = frozenset({_P.CAPTURED, _P.PARTIALLY_CAPTURED})
# The result is still open.
IN_FLIGHT: Final = frozenset({_P.CREATED, _P.AUTHORISING, _P.UNKNOWN, _P.REQUIRES_ACTION, _P.CAPTURING, _P.VOIDING})
# The result is still open, and the customer can only wait for it.
AT_THE_PROVIDER: Final = IN_FLIGHT - {_P.REQUIRES_ACTION}


# --- grants, refunds, shipments, returns ------------------------------------------------------------------------------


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


_G, _GE = GrantState, GrantEvent
GRANT: Final = StateMachine(
    "grant",
    Transition(
        None, _GE.APPROVE, _G.APPROVED,
        "all grants together are at most the captured amount",
        "a credit note is issued; a refund is requested as soon as no dispute is open",
    ),
    Transition(_G.APPROVED, _GE.SETTLE, _G.SETTLED, "the customer has all of the money"),
    Transition(
        _G.APPROVED, _GE.OPEN, _G.OPEN,
        "its refund has failed, or the order was paid by transfer or in cash", "the order needs attention",
    ),
    Transition(_G.SETTLED, _GE.OPEN, _G.OPEN, "its money came back to the shop", "the order needs attention"),
    Transition(_G.OPEN, _GE.APPROVE, _G.APPROVED, "staff retry it, or pay it as store credit", "a refund is requested"),
    Transition(_G.OPEN, _GE.SETTLE, _G.SETTLED, "staff have paid it elsewhere, or the customer got it by the provider"),
    Transition(_G.OPEN, _GE.WITHDRAW, _G.WITHDRAWN, "", "its credit note is corrected"),
    Transition(_G.APPROVED, _GE.WITHDRAW, _G.WITHDRAWN, "it waits for a dispute", "the same"),
    Transition(_G.SETTLED, _GE.WITHDRAW, _G.WITHDRAWN, "it is provisional, and another grant replaces it", "the same"),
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
        "all refunds together are at most the captured amount", "the request's key and the refund's job are stored",
    ),
    Transition(
        None, RefundEvent.FIND, RefundState.SUCCEEDED,
        "somebody made it at the provider", "the order needs attention",
    ),
    Transition(RefundState.PENDING, RefundEvent.SUCCEED, RefundState.SUCCEEDED),
    Transition(
        RefundState.SUCCEEDED, RefundEvent.REVERSE, RefundState.FAILED,
        "the shop did not make it, and the money came back",
        "the order needs attention",
    ),
    Transition(RefundState.PENDING, RefundEvent.FAIL, RefundState.FAILED, "", "its grant is open"),
    Transition(
        RefundState.SUCCEEDED, RefundEvent.FAIL, RefundState.FAILED,
        "the shop made it, and the customer's bank sent the money back later", "its grant is open",
    ),
    Transition(None, RefundEvent.SETTLE_OUTSIDE, RefundState.SETTLED_OUTSIDE, "staff have paid a grant elsewhere"),
    Transition(
        RefundState.SETTLED_OUTSIDE, RefundEvent.FAIL, RefundState.FAILED,
        "staff say that the money came back", "its grant is open",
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


_S, _SE = ShipmentState, ShipmentEvent
SHIPMENT: Final = StateMachine(
    "shipment",
    Transition(
        None, _SE.SHIP, _S.SHIPPED,
        "the order is confirmed and paid, and the goods are still to be shipped", "stock leaves allocated",
    ),
    Transition(_S.SHIPPED, _SE.DELIVER, _S.DELIVERED, "", "the order may be complete"),
    Transition(
        _S.SHIPPED, _SE.LOSE, _S.LOST,
        "", "the goods are written off; staff ship the order's lines again, or cancel them",
    ),
    Transition(
        _S.SHIPPED, _SE.LOSE_PART, _S.SHIPPED,
        "some of its goods are left", "the same for the missing units",
    ),
    Transition(
        _S.SHIPPED, _SE.COME_BACK, _S.RETURNED_TO_SENDER,
        "", "as for a lost shipment, but goods that can be sold again are allocated to the order",
    ),
    Transition(
        _S.LOST, _SE.DELIVER, _S.DELIVERED,
        "its goods were neither shipped again nor cancelled", "the order may be complete",
    ),
    Transition(
        _S.LOST, _SE.COME_BACK, _S.RETURNED_TO_SENDER,
        "", "goods that can be sold again are allocated to the order if it waits for them; otherwise they are on hand",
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


_R, _RE = ReturnState, ReturnEvent
RETURN: Final = StateMachine(
    "return",
    Transition(None, _RE.REQUEST, _R.REQUESTED, "the goods are shipped, and no other open return has them"),
    Transition(_R.REQUESTED, _RE.APPROVE, _R.APPROVED),
    Transition(_R.REQUESTED, _RE.REJECT, _R.REJECTED, "", "the customer may request another return of the goods"),
    Transition(
        _R.APPROVED, _RE.RECEIVE, _R.RECEIVED,
        "all goods arrived", "restocked goods are on hand again; their price is granted",
    ),
    Transition(
        _R.APPROVED, _RE.RECEIVE_PART, _R.PARTIALLY_RECEIVED,
        "some goods have not arrived yet", "the same, for the goods that arrived",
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
