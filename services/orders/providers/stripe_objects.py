"""The objects in Stripe's responses and webhooks, with only the fields that the adapter uses."""

from __future__ import annotations

from typing import Final, Generic, TypeVar

from msgspec import Struct

from services.contracts.orders import HoldReason
from services.contracts.prices import divide_half_up
from services.orders.providers.provider import ProviderUnknown, is_request_key

_WARNINGS: Final = {
    "review.opened": HoldReason.PAYMENT_RISKY,
    "radar.early_fraud_warning.created": HoldReason.FRAUD_WARNING,
}
_REFUND_STATES: Final = {
    "succeeded": "succeeded",
    "pending": "pending",
    "requires_action": "pending",
    "failed": "failed",
    "canceled": "failed",
}
OPEN_DISPUTE_STATES: Final = ("needs_response", "under_review")
_DEBITED_DISPUTE_STATES: Final = (*OPEN_DISPUTE_STATES, "lost")
_UNDEBITED_DISPUTE_STATES: Final = ("won", "warning_needs_response", "warning_under_review", "warning_closed")


class Resource(Struct, frozen=True, kw_only=True):
    id: str
    metadata: dict[str, str] | None = None

    def key(self, field: str) -> str:
        """Return the request key in a metadata field, or "" if we did not create the object."""
        key = (self.metadata or {}).get(field, "")
        return key if is_request_key(key) else ""


class _Outcome(Struct, frozen=True):
    risk_level: str | None = None


class _Charge(Struct, frozen=True):
    status: str
    amount_refunded: int
    disputed: bool
    outcome: _Outcome | None = None


class Intent(Resource, frozen=True, kw_only=True):
    status: str
    currency: str
    amount: int
    amount_received: int
    livemode: bool
    latest_charge: _Charge | None = None
    review: str | None = None

    @property
    def is_risky(self) -> bool:
        outcome = self.latest_charge.outcome if self.latest_charge is not None else None
        return self.review is not None or (outcome is not None and outcome.risk_level in ("elevated", "highest"))

    @property
    def was_authorised(self) -> bool:
        if self.status == "canceled":
            return self.latest_charge is not None and self.latest_charge.status == "succeeded"
        return self.status in ("requires_capture", "succeeded")


class CheckoutSession(Resource, frozen=True, kw_only=True):
    created: int
    status: str | None = None
    url: str | None = None
    payment_intent: str | None = None


class StripeRefund(Resource, frozen=True, kw_only=True):
    amount: int
    currency: str
    status: str
    payment_intent: str | None = None

    @property
    def state(self) -> str:
        if self.status not in _REFUND_STATES:
            raise unknown_status("refund", self.status)
        return _REFUND_STATES[self.status]


class _BalanceTransaction(Struct, frozen=True):
    amount: int


class Dispute(Resource, frozen=True, kw_only=True):
    amount: int
    status: str
    balance_transactions: list[_BalanceTransaction]

    @property
    def charged_back(self) -> int:
        """The part of `amount` that has been withdrawn from the shop and not reinstated.

        A `prevented` dispute was either blocked or resolved in the customer's favour, so only its transactions tell.
        Stripe may reinstate part of even a lost dispute, for example if it had already been refunded. Balance
        transactions are in the account's currency, so only their ratio is used.
        """
        withdrawn = -sum(txn.amount for txn in self.balance_transactions if txn.amount < 0)
        if self.status in _UNDEBITED_DISPUTE_STATES or not withdrawn:
            return self.amount if self.status in _DEBITED_DISPUTE_STATES else 0
        return divide_half_up(self.amount * max(0, -sum(txn.amount for txn in self.balance_transactions)), withdrawn)


class _EventObject(Resource, frozen=True, kw_only=True):
    """The object that an event refers to. These fields are the same in every API version."""

    id: str = ""
    status: str | None = None
    payment_intent: str | None = None


class _EventData(Struct, frozen=True):
    object: _EventObject


class Event(Resource, frozen=True, kw_only=True):
    type: str
    created: int
    data: _EventData

    @property
    def warning(self) -> HoldReason | None:
        """The hold reason, if the event indicates fraud. Formal chargebacks appear in the charge instead."""
        if self.type == "charge.dispute.created" and self.data.object.status not in _DEBITED_DISPUTE_STATES:
            return HoldReason.PAYMENT_INQUIRY
        return _WARNINGS.get(self.type)


class EventDelivery(Event, frozen=True, kw_only=True):
    pending_webhooks: int


class WebhookEndpoint(Resource, frozen=True, kw_only=True):
    url: str
    status: str
    enabled_events: list[str]
    application: str | None = None  # set if the endpoint belongs to a Connect application


ItemT = TypeVar("ItemT", bound=Resource)


class Page(Struct, Generic[ItemT], frozen=True):
    data: list[ItemT]
    has_more: bool

    @property
    def after(self) -> str:
        return self.data[-1].id if self.has_more and self.data else ""


def unknown_status(object_type: str, status: str | None) -> ProviderUnknown:
    return ProviderUnknown("answer_invalid", f"unknown {object_type} status: {str(status)[:50]}")
