"""Store credit: what customers read of it, and the requests with which the order service moves it.

Amounts are in minor units. docs/shop/store-credit.md has the rules.
"""

from __future__ import annotations

from enum import StrEnum
from typing import Annotated, Final

from msgspec import Meta, Struct

from services.shared.store.ids import ID_MAX, Timestamp

PROVIDER: Final = "store_credit"  # its name as a payment method
REQUESTS_PATH: Final = "/v1/credit-requests"
SECRET_VARIABLE: Final = "STORE_CREDIT_SECRET"  # noqa: S105  # a name, not a secret
CREDIT_MAX: Final = 2**53 - 1  # exact in JavaScript
# All grants of a day, in minor units of each currency. A small shop refunds far less than 10,000 euros a day as credit.
GRANTED_PER_DAY: Final = 1_000_000

_KEY: Final = r"\A[1-9][0-9]{0,15}:[1-9][0-9]{0,5}:(authorise|(capture|void|refund)(-[1-9][0-9]{0,5})?)\Z"


class CreditOperation(StrEnum):
    """`hold` sets credit aside for a payment. `capture` spends it, and `release` frees it. `refund` gives spent credit
    back. `grant` gives new credit, for an order that is refunded in this way. A `correction` is not a request: an
    operator has made the ledger agree with an order, after a restore."""

    HOLD = "hold"
    CAPTURE = "capture"
    RELEASE = "release"
    REFUND = "refund"
    GRANT = "grant"
    CORRECTION = "correction"


class CreditRefusal(StrEnum):
    """Why a request has had no effect. A refusal is final for its idempotency key."""

    NO_ACCOUNT = "no_account"  # a guest, or an erased account
    ACCOUNT_BLOCKED = "account_blocked"
    NOT_ENOUGH = "not_enough"  # the balance, the held amount or the captured amount is smaller
    RELEASED = "released"
    CAPTURED = "captured"
    NO_HOLD = "no_hold"
    TOO_MUCH = "too_much"  # the balance would be above `CREDIT_MAX`
    DAILY_LIMIT = "daily_limit"  # the grants of this day would be above the user service's limit
    KEY_REUSED = "key_reused"  # another request had this key


class CreditRequest(Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """`key` is `order:attempt:operation`, and so it also names the payment. Without an `operation`, the request only
    asks for the result of its key. Only `hold` and `grant` have a `user_id`. `release` has no amount."""

    key: Annotated[str, Meta(pattern=_KEY)]
    operation: CreditOperation | None = None
    amount: Annotated[int, Meta(ge=0, le=CREDIT_MAX)] = 0
    currency: Annotated[str, Meta(pattern=r"\A([A-Z]{3})?\Z")] = ""
    user_id: Annotated[int, Meta(ge=0, le=ID_MAX)] = 0


class Hold(Struct, frozen=True, tag_field="v", tag=1):
    """The credit of one payment. `amount` is held until something is captured, or until it is released."""

    user_id: int
    amount: int
    currency: str
    captured: int = 0
    refunded: int = 0
    is_released: bool = False


class CreditResult(Struct, frozen=True):
    """The result of a key: it has taken effect, or it has a `refusal`, or no request with this key has arrived.
    `hold` is the current state of the key's payment, if that has ever held credit. `amount` is that of the first
    request with this key."""

    is_done: bool
    refusal: CreditRefusal | None
    hold: Hold | None
    amount: int = 0


def response_id(request_id: str) -> str:
    """Return the id under which the response to a signed request is signed. So it fits no other request."""
    return f"answer-{request_id}"


class BalanceBody(Struct, frozen=True):
    """`available` can be spent. A correction may make it negative. `held` is set aside for orders being paid."""

    currency: str
    available: int
    held: int


class CreditBody(Struct, frozen=True):
    """An account's store credit in each currency in which it has ever had some. Currencies are never exchanged."""

    balances: list[BalanceBody]


class CreditEntryBody(Struct, frozen=True):
    """A line of a statement: the available credit has changed by `amount`, and was `available` after that. `number`
    counts the lines of an account from 1. A `capture` has a line only if it has freed a rest of the held amount."""

    number: int
    operation: CreditOperation
    order_id: int
    amount: int
    currency: str
    available: int
    created_at: Timestamp
