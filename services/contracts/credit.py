"""Store credit: customer-facing response bodies, and the order service's requests to the ledger.

Amounts are in minor units. See docs/shop/store-credit.md for the rules.
"""

from __future__ import annotations

from enum import StrEnum
from typing import Annotated, Final

from msgspec import Meta, Struct

from services.shared.store.ids import ID_MAX, Timestamp

PROVIDER: Final = "store_credit"  # the payment method's name
REQUESTS_PATH: Final = "/v1/credit-requests"
SECRET_VARIABLE: Final = "STORE_CREDIT_SECRET"  # noqa: S105  # a name, not a secret
CREDIT_MAX: Final = 2**53 - 1  # the largest safe integer in JavaScript
# The daily cap on grants, in minor units per currency. A small shop refunds far less than €10,000 a day as credit.
DAILY_GRANT_LIMIT: Final = 1_000_000

_KEY_PATTERN: Final = r"\A[1-9][0-9]{0,15}:[1-9][0-9]{0,5}:(authorise|(capture|void|refund)(-[1-9][0-9]{0,5})?)\Z"


class CreditOperation(StrEnum):
    """A ledger operation.

    `hold` reserves credit for a payment, `capture` spends it, and `release` frees it. `refund` restores spent credit.
    `grant` issues new credit when an order is refunded as store credit. `correction` cannot be requested: it records an
    operator's reconciliation after a restore.
    """

    HOLD = "hold"
    CAPTURE = "capture"
    RELEASE = "release"
    REFUND = "refund"
    GRANT = "grant"
    CORRECTION = "correction"


class CreditRefusal(StrEnum):
    """Why a request was rejected. A rejection is final for its idempotency key."""

    NO_ACCOUNT = "no_account"  # a guest, or an erased account
    ACCOUNT_BLOCKED = "account_blocked"
    NOT_ENOUGH = "not_enough"  # the amount exceeds what is available, held or captured
    RELEASED = "released"
    CAPTURED = "captured"
    NO_HOLD = "no_hold"
    TOO_MUCH = "too_much"  # the balance would exceed `CREDIT_MAX`
    DAILY_LIMIT = "daily_limit"  # today's grants would exceed the user service's limit
    KEY_REUSED = "key_reused"  # the key was used for a different request


class CreditRequest(Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """A ledger request. `key` has the form `order:attempt:operation`, and so also identifies the payment.

    A request without an `operation` only looks up the key's result. `user_id` applies only to `hold` and `grant`, and
    `release` takes no amount.
    """

    key: Annotated[str, Meta(pattern=_KEY_PATTERN)]
    operation: CreditOperation | None = None
    amount: Annotated[int, Meta(ge=0, le=CREDIT_MAX)] = 0
    currency: Annotated[str, Meta(pattern=r"\A([A-Z]{3})?\Z")] = ""
    user_id: Annotated[int, Meta(ge=0, le=ID_MAX)] = 0


class Hold(Struct, frozen=True, tag_field="v", tag=1):
    """The credit reserved for one payment. `amount` is held until the first capture or a release."""

    user_id: int
    amount: int
    currency: str
    captured: int = 0
    refunded: int = 0
    is_released: bool = False


class CreditResult(Struct, frozen=True):
    """The outcome for an idempotency key: applied (`is_done`), rejected (`refusal`), or neither if the key is unknown.

    `hold` is the payment's current hold, if it ever had one. `amount` comes from the first request with this key.
    """

    is_done: bool
    refusal: CreditRefusal | None
    hold: Hold | None
    amount: int = 0


def response_id(request_id: str) -> str:
    """Return the id to sign a response with, which binds the response to its request."""
    return f"answer-{request_id}"


class BalanceBody(Struct, frozen=True):
    """A credit balance. `available` is spendable, and may be negative after a correction. `held` is reserved."""

    currency: str
    available: int
    held: int


class CreditBody(Struct, frozen=True):
    """An account's store credit, in every currency that it has ever held. Currencies are never converted."""

    balances: list[BalanceBody]


class CreditEntryBody(Struct, frozen=True):
    """A statement line. `amount` is the change in available credit, and `available` the resulting balance.

    An account's lines are numbered from 1. A `capture` appears only if it released part of the hold.
    """

    number: int
    operation: CreditOperation
    order_id: int
    amount: int
    currency: str
    available: int
    created_at: Timestamp
