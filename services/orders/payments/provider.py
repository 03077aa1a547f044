"""The interface that every payment provider's adapter implements.

Rules for callers
1. Each request has an idempotency key, `order:attempt:operation` (`request_key`). Store the key **before** you call the
   provider. If you send a request again, send the same key and the same content. A provider acts on a key only once.
2. There are four answers: `Succeeded`, `Declined`, `RequiresAction`, `Pending`. The last two end some time later in one
   of the first two. A webhook tells when. `find` tells the present state at any time.
3. `ProviderUnknown` means that nobody knows whether the request took effect. Ask with `find`. Never treat it as a
   failure.
4. `ProviderRefused` means that the request had no effect.
5. A webhook's event only tells you to look. Events may come twice, late, out of order, or never. The event names a key:
   call `find` with it, as you would without the webhook. `WebhookEvent.news` says when that is not needed.

`find` returns None if the provider has not acted on the key. The request may still be on its way, so it may take effect
later. To be certain, send the same request again and use its answer. If the payment is no longer wanted, void it then.

Money is an integer of minor units (cents) and a currency. docs/payments.md says what an adapter must do.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from enum import StrEnum
from typing import Final, Protocol, runtime_checkable

from msgspec import Struct

AMOUNT_MAX: Final = 2**53 - 1  # exact in JavaScript; the same limit as an order's total
TOKEN_CHARS_MAX: Final = 200
LIST_MAX: Final = 100

_CURRENCY: Final = re.compile(r"\A[A-Z]{3}\Z")
_EVENT_CHARS_MAX: Final = 255  # the id becomes a part of a key in the store. Real providers need some 40
_KEY: Final = re.compile(r"\A[0-9]{1,16}:[0-9]{1,6}:[a-z]{4,9}(-[0-9]{1,6})?\Z")


class Operation(StrEnum):
    AUTHORISE = "authorise"
    CAPTURE = "capture"
    VOID = "void"
    REFUND = "refund"


class Ability(StrEnum):
    """Something that not every provider can do."""

    CAPTURE_AT_ONCE = "capture_at_once"  # authorise and capture in one request: `Authorise.capture`


def request_key(order_id: int, attempt: int, operation: Operation, number: int = 1) -> str:
    """Return the key `order:attempt:operation`. A payment may have several captures and refunds. From the second one
    on, the key ends in its number: `12:1:refund-2`."""
    assert number >= 1, number
    key = f"{order_id}:{attempt}:{operation}" + (f"-{number}" if number > 1 else "")
    assert is_request_key(key), key
    return key


def next_request_key(key: str) -> str:
    """Return the key with which to request the same operation again, after the provider has refused it under `key`. A
    refusal is the final answer to its key."""
    order, attempt, operation = key.split(":")
    name, _, number = operation.partition("-")
    return request_key(int(order), int(attempt), Operation(name), int(number or 1) + 1)


def is_request_key(text: str) -> bool:
    return _KEY.match(text) is not None


# --- requests ---------------------------------------------------------------------------------------------------------


class _Request(Struct, frozen=True):
    key: str

    def __post_init__(self) -> None:
        if not is_request_key(self.key):
            raise ValueError(f"{self.key!r} is not the key of a request: use request_key")


class _Amount(_Request, frozen=True, kw_only=True):
    amount: int
    currency: str

    def __post_init__(self) -> None:
        super().__post_init__()
        if not 0 < self.amount <= AMOUNT_MAX:
            raise ValueError(f"the amount must be 1 to {AMOUNT_MAX} minor units, not {self.amount}")
        if not _CURRENCY.match(self.currency):
            raise ValueError(f"the currency must be three capital letters, not {self.currency!r}")


class Authorise(_Amount, frozen=True, kw_only=True):
    """Hold an amount on the customer's card or account. `token` stands for the card: the customer's browser gets it
    from the provider, so the shop never sees a card number. `reference` is shown to people. After a `RequiresAction`
    the provider sends the customer to `return_url`. With `capture` the provider also takes the whole amount, as soon as
    it is authorised. Only a provider with `Ability.CAPTURE_AT_ONCE` gets such a request."""

    token: str
    reference: str
    return_url: str = ""
    capture: bool = False

    def __post_init__(self) -> None:
        super().__post_init__()
        if not 0 < len(self.token) <= TOKEN_CHARS_MAX:
            raise ValueError(f"a payment token must have 1 to {TOKEN_CHARS_MAX} characters")


class Capture(_Amount, frozen=True, kw_only=True):
    """Take the authorised amount, or part of it. `charge` is the provider's id of the charge."""

    charge: str


class Void(_Request, frozen=True, kw_only=True):
    """Cancel an authorisation of which nothing was captured, or one that still waits for the customer or is pending. If
    the provider cannot cancel a pending one, it refuses. Then ask again later, with another key."""

    charge: str


class Refund(_Amount, frozen=True, kw_only=True):
    """Give back the captured amount, or part of it."""

    charge: str


# --- results ----------------------------------------------------------------------------------------------------------


class Charge(Struct, frozen=True):
    """A charge as the provider's books show it now. It includes changes by the shop, by a person at the provider's own
    desk, and by a bank. Amounts are in minor units.

    - `authorised` ≥ `captured` ≥ `refunded`. A pending refund counts as refunded, a failed one does not.
    - `captured` ≥ `charged_back`: the amount that the customer's bank has taken back. A chargeback counts while it is
      open and when it is lost, but not when it is won. A bank may also take back money that was refunded before. So
      `refunded` and `charged_back` together may be more than `captured`.
    - `is_voided`: the provider holds nothing any more, because the authorisation was voided or has lapsed. `authorised`
      keeps its value.
    """

    id: str
    currency: str
    authorised: int
    captured: int
    refunded: int
    is_voided: bool = False
    charged_back: int = 0

    def __post_init__(self) -> None:
        gone = self.refunded, self.charged_back
        if min(gone) < 0 or not max(gone) <= self.captured <= self.authorised:
            # The numbers come from the provider, so this is not an assertion.
            raise ValueError(f"the amounts of this charge contradict each other: {self}")


class DeclineCode(StrEnum):
    """Why the provider declined. An adapter uses `OTHER` for a code that is not in this list, and keeps the provider's
    own code in `Declined.detail`."""

    INSUFFICIENT_FUNDS = "insufficient_funds"
    STOLEN_CARD = "stolen_card"
    EXPIRED_CARD = "expired_card"
    INVALID_TOKEN = "invalid_token"  # noqa: S105  # a reason, not a secret
    ACTION_REFUSED = "action_refused"  # the customer refused, or could not confirm their identity
    VOIDED = "voided"  # voided before it was authorised
    REFUND_FAILED = "refund_failed"  # the customer's bank does not accept the refund
    OTHER = "other"


class Succeeded(Struct, frozen=True, tag_field="status", tag="succeeded"):
    """The request has taken effect. `charge` is the charge at the time of the answer, or from `find`, as it is now. If
    the request was a refund, `refund` is the provider's id of it."""

    charge: Charge
    refund: str = ""


class Declined(Struct, frozen=True, tag_field="status", tag="declined"):
    """The provider said no, and this is final for the key. The request held, took or gave back nothing."""

    code: DeclineCode
    detail: str
    charge_id: str


class RequiresAction(Struct, frozen=True, tag_field="status", tag="requires_action"):
    """The customer must first open `url` and confirm the payment (3-D Secure)."""

    charge_id: str
    url: str


class Pending(Struct, frozen=True, tag_field="status", tag="pending"):
    """The provider has no result yet."""

    charge_id: str
    refund: str = ""


Result = Succeeded | Declined | RequiresAction | Pending


class ProviderUnknown(Exception):
    """There was no usable answer. The request may have taken effect, or may do so later, or never. `code` is stable."""

    def __init__(self, code: str, detail: str) -> None:
        super().__init__(f"{detail} [{code}]")
        self.code = code
        self.detail = detail


class ProviderRefused(Exception):
    """The provider said clearly that the request had no effect. `code` is the provider's own code, or `refused`.

    If `is_retryable`, the same request may succeed later: the provider is busy, or it does not accept the shop's API
    key. Otherwise the refusal is final for this request."""

    def __init__(self, code: str, detail: str, *, is_retryable: bool = False) -> None:
        super().__init__(f"{detail} [{code}]")
        self.code = code
        self.detail = detail
        self.is_retryable = is_retryable


# --- webhooks ---------------------------------------------------------------------------------------------------------


class News(StrEnum):
    """The kind of news in an event. If an adapter is not sure, it says `CHANGE`."""

    ANSWER = "answer"  # only what the provider's answer to the request says as well
    RESULT = "result"  # the result of a request that was answered with `RequiresAction` or `Pending`
    CHANGE = "change"  # anything else


class WebhookEvent(Struct, frozen=True):
    """The provider says that something has changed for the request with `key`.

    A charge may also change without a request of the shop: by a refund or a void at the provider's own desk, by a
    chargeback, or because an authorisation lapsed. Then `key` is the key of the authorisation. `id` is the same each
    time the event is delivered. `kind` is the provider's own word, for logs.

    Raises `InvalidWebhook` if the shop cannot store the event, whichever adapter makes it."""

    id: str
    kind: str
    key: str
    charge_id: str
    created_ms: int
    news: News = News.CHANGE

    def __post_init__(self) -> None:
        texts = (self.id, self.kind)
        if not self.id or not all(len(text) <= _EVENT_CHARS_MAX and text.isprintable() for text in texts):
            detail = f"An event has an id and a kind of at most {_EVENT_CHARS_MAX} printable characters each"
            raise InvalidWebhook("body_invalid", detail)
        if not is_request_key(self.key):
            raise InvalidWebhook("body_invalid", "The event is not about a request of this shop")


class InvalidWebhook(Exception):
    """The webhook does not come from the provider, was changed on its way, or is too old. Answer 400, and change
    nothing."""

    def __init__(self, code: str, detail: str) -> None:
        super().__init__(f"{detail} [{code}]")
        self.code = code


# --- the interface ----------------------------------------------------------------------------------------------------


class Provider(Protocol):
    """The shop's account with one provider.

    Methods may run at the same time. They never retry: the caller does that, in a durable job. Each method ends within
    a time limit of the adapter. `traceparent` (W3C) is passed on if it is given.

    The four operations raise `ProviderUnknown` and `ProviderRefused`. `find` raises only `ProviderUnknown`."""

    @property
    def name(self) -> str:
        """The provider's name. It is part of keys in the store (`inbox/{name}/{event}`), and of the webhooks' path."""

    @property
    def abilities(self) -> frozenset[Ability]:
        """The abilities of the provider beyond the four operations."""

    async def authorise(self, request: Authorise, *, traceparent: str | None = None) -> Result: ...

    async def capture(self, request: Capture, *, traceparent: str | None = None) -> Result: ...

    async def void(self, request: Void, *, traceparent: str | None = None) -> Result: ...

    async def refund(self, request: Refund, *, traceparent: str | None = None) -> Result: ...

    async def find(self, key: str, *, traceparent: str | None = None) -> Result | None:
        """Return the present result of the request with this key, or None if the provider refused it or has not acted
        on it. The answer must not come from a cache."""

    def verify(self, headers: Mapping[str, str], body: bytes, now_s: float) -> WebhookEvent | None:
        """Check a webhook and return its event, or None if the event does not concern the shop. `headers` must find
        names in any case, as aiohttp's headers do. `now_s` is the time now, in seconds since 1970. Raises
        `InvalidWebhook`."""


class ChargeEntry(Struct, frozen=True):
    """A charge with the key of the request that created it."""

    key: str
    charge: Charge


class RefundEntry(Struct, frozen=True):
    """A refund with the key of the request that created it."""

    id: str
    key: str
    charge_id: str
    amount: int
    currency: str
    status: str  # pending, succeeded or failed


@runtime_checkable
class Books(Protocol):
    """Everything on the provider's books, for the auditor. Lists come oldest first, in pages of at most `LIST_MAX`.
    `after` is the id of the last entry of the page before. An empty page is the end. Raises `ProviderUnknown`."""

    async def charges(self, after: str = "") -> list[ChargeEntry]: ...

    async def refunds(self, after: str = "") -> list[RefundEntry]: ...
