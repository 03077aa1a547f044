"""The interface that every payment provider's adapter implements.

A shop may have several providers, and each payment names its own. `Method` says what a provider can do.

Rules for callers
1. Each request has an idempotency key, `order:attempt:operation` (`request_key`). Store the key and the time **before**
   you call the provider. For a retry, send the same key and the same content.
2. A provider acts on a key only once, but it may forget keys (`Method.keys_kept_ms`). So if a request may have been
   sent before, ask with `find` first. `find` does not forget.
3. There are four results: `Succeeded`, `Declined`, `RequiresAction`, `Pending`. The last two later turn into one of the
   first two. A refund that has succeeded may still fail. `find` tells the current state at any time.
4. `ProviderUnknown` means that the outcome is unknown, as after a timeout. Ask with `find`. Never treat it as a
   failure.
5. `ProviderRefused` means that the request had no effect. An earlier attempt with the same key may have had one.
6. A webhook is only a trigger to look up the state. Events may come twice, late, out of order, or never. The event
   names a key: call `find` with it, as you would without the webhook. `WebhookEvent.news` says when that is not needed.
   Only its `warning` is trusted directly, because a hold is always safe.
7. After a restore, a new request may get the key of a forgotten one. So trust the amounts of a result, and not those of
   the request. A result with another `refund_amount` belongs to another refund.

`find` returns None if the provider has not acted on the key. The request may still be on its way, so it may take effect
later. To be certain, retry the request and use its response. Or void it, if the provider has `Ability.VOID_UNSEEN`.

Money is an integer of minor units (cents) and a currency. docs/shop/payments.md says what an adapter must do.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from enum import StrEnum
from typing import Final, Protocol, runtime_checkable

from msgspec import Struct

from services.contracts.orders import DeclineCode as DeclineCode  # adapters import all names from this module
from services.contracts.orders import HoldReason, PaymentFlow

AMOUNT_MAX: Final = 2**53 - 1  # exact in JavaScript; the same limit as an order's total
TOKEN_CHARS_MAX: Final = 200
LIST_MAX: Final = 100

_CURRENCY: Final = re.compile(r"\A[A-Z]{3}\Z")
_EVENT_CHARS_MAX: Final = 255  # the id becomes a part of a key in the store. Real providers need some 40
_NAME: Final = re.compile(r"\A[a-z][a-z0-9_]{0,39}\Z")
_PLAIN_KEY: Final = re.compile(r"\A([0-9]{1,16})N([0-9]{1,6})([ACVR])([1-9][0-9]{0,5})\Z")
_KEY: Final = re.compile(r"\A[0-9]{1,16}:[0-9]{1,6}:(authorise|capture|void|refund)(-[1-9][0-9]{0,5})?\Z")


class Operation(StrEnum):
    AUTHORISE = "authorise"
    CAPTURE = "capture"
    VOID = "void"
    REFUND = "refund"


class Ability(StrEnum):
    """Something that not every provider can do."""

    CAPTURE_AT_ONCE = "capture_at_once"  # authorise and capture in one request: `Authorise.capture`
    CAPTURE_LATER = "capture_later"  # hold an amount, and take it with `capture`
    VOID_UNSEEN = "void_unseen"  # void a payment that has not arrived. If it arrives later, it has no effect


class Method(Struct, frozen=True, kw_only=True):
    """A payment method, as its provider declares it. Amounts are in minor units, and times in milliseconds.

    - `name` is stored in each payment, and is part of the webhooks' path. So it must never change.
    - `title` is for customers, in English: "Card".
    - `abilities` has at least one of `CAPTURE_AT_ONCE` and `CAPTURE_LATER`.
    - `currencies`: the currencies that the provider takes. If it is empty, it takes all.
    - `least`, `most`: the smallest and the largest amount of a payment, by currency. "" stands for all others.
    - `needs_return_url`: the provider refuses a payment without `Authorise.return_url`.
    - `wants_email`: the provider gets `Authorise.email`, which costs a read. Only for the flow `redirect`.
    - `keys_kept_ms`: how long the provider remembers an idempotency key, at least. 0 if it has no such keys.
    - `pay_within_ms`: an order that is paid in this way may be paid for at least this long after it was placed.
    - `calls_per_s`: all workers together call the adapter at most this often. 0 means no limit.
    - `same_books`: the names of all providers that use the same account, if there are several. For the auditor.
    - `is_test`: no real money moves. The back office warns of that.
    """

    name: str
    title: str
    flow: PaymentFlow
    abilities: frozenset[Ability]
    currencies: frozenset[str] = frozenset()
    least: Mapping[str, int] = {}
    most: Mapping[str, int] = {}
    needs_return_url: bool = False
    keys_kept_ms: int = 0
    pay_within_ms: int = 0
    calls_per_s: float = 0
    same_books: frozenset[str] = frozenset()
    is_test: bool = False
    wants_email: bool = False

    def __post_init__(self) -> None:
        if not _NAME.match(self.name):
            raise ValueError(f"a provider's name has at most 40 small letters, digits and _, not {self.name!r}")
        if self.abilities.isdisjoint((Ability.CAPTURE_AT_ONCE, Ability.CAPTURE_LATER)):
            raise ValueError(f"the provider {self.name} must be able to capture: at once, or later")
        if self.wants_email and self.flow is not PaymentFlow.REDIRECT:
            raise ValueError(f"the provider {self.name} can only get the buyer's email if its flow is redirect")

    @property
    def names_on_books(self) -> frozenset[str]:
        """The names of the providers whose payments are on the books of this one."""
        return self.same_books | {self.name}

    def amounts(self, currency: str) -> range:
        """Return the amounts that can be paid in a currency. There are none if the provider does not take it."""
        if self.currencies and currency not in self.currencies:
            return range(0)
        least, most = self.least, self.most
        return range(least.get(currency) or least.get("", 1), (most.get(currency) or most.get("", AMOUNT_MAX)) + 1)


def request_key(order_id: int, attempt: int, operation: Operation, number: int = 1) -> str:
    """Return the key `order:attempt:operation`. A payment may have several refunds, and a refused capture may be
    retried. From the second one on, the key ends in its number: `12:1:refund-2`."""
    assert number >= 1, number
    key = f"{order_id}:{attempt}:{operation}" + (f"-{number}" if number > 1 else "")
    assert is_request_key(key), key
    return key


def next_request_key(key: str) -> str:
    """Return the key with which to request the same operation again, after the provider has refused it under `key`. A
    refusal is final for its key."""
    order, attempt, operation, number = parts_of_key(key)
    return request_key(order, attempt, operation, number + 1)


def parts_of_key(key: str) -> tuple[int, int, Operation, int]:
    """Return the arguments with which `request_key` made a key."""
    order, attempt, operation = key.split(":")
    name, _, number = operation.partition("-")
    return int(order), int(attempt), Operation(name), int(number or 1)


def payment_key(key: str) -> str:
    """Return the key of the authorisation of the payment to which a request belongs."""
    return request_key(*parts_of_key(key)[:2], Operation.AUTHORISE)


def plain_key(key: str) -> str:
    """Return a key as at most 30 digits and capitals, for a provider that limits the form of keys: `12N1R2`."""
    order, attempt, operation, number = parts_of_key(key)
    return f"{order}N{attempt}{operation[0].upper()}{number}"


def key_from_plain(text: str) -> str | None:
    """Return the key from which `plain_key` made `text`, or None if it did not make it."""
    if (found := _PLAIN_KEY.match(text)) is None:
        return None
    operation = next(one for one in Operation if one[0].upper() == found[3])
    return request_key(int(found[1]), int(found[2]), operation, int(found[4]))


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
    """Hold an amount on the customer's card or account. With `capture` the provider also takes the whole amount, as
    soon as it is authorised. `capture` is always one that the provider's abilities allow.

    - `token` stands for the card, and is empty unless the flow is `token`. The customer's browser gets it from the
      provider, so the shop never sees a card number.
    - `reference` is shown to people. `user_id` is the owner of the order.
    - After a `RequiresAction` the provider sends the customer to `return_url`.
    - `expires_ms` is the end of the time to pay, or 0 if the flow is `token`. The provider's page may live longer: the
      shop voids the payment then.
    - `email` is the buyer's, if the order has one and the provider `wants_email`. Never log it.
    """

    reference: str
    token: str = ""
    return_url: str = ""
    capture: bool = False
    user_id: int = 0
    expires_ms: int = 0
    email: str = ""

    def __post_init__(self) -> None:
        super().__post_init__()
        if len(self.token) > TOKEN_CHARS_MAX:
            raise ValueError(f"a payment token must have at most {TOKEN_CHARS_MAX} characters")


class Capture(_Amount, frozen=True, kw_only=True):
    """Take the authorised amount, or less, and release the rest. `charge` is the provider's id of the charge."""

    charge: str


class Void(_Request, frozen=True, kw_only=True):
    """Cancel an authorisation of which nothing was captured, or one that still waits for the customer or is pending. If
    the provider cannot cancel a pending one, it refuses. Then ask again later, with another key.

    A provider with `Ability.VOID_UNSEEN` may get an empty `charge`. Then it voids the payment of `payment_key(key)`,
    whether that has arrived or not."""

    charge: str


class Refund(_Amount, frozen=True, kw_only=True):
    """Give back the captured amount, or part of it."""

    charge: str


class Lookup(_Request, frozen=True):
    """All that the shop knows of a request, so that an adapter can find it without the provider's idempotency keys.

    - `sent_ms`: the request was not sent before this time, in milliseconds since 1970 by the shop's clock.
    - `charge`, `refund`: the provider's ids, as far as the shop knows them. With an id, retrieve the thing. Without
      one, list what was made since `sent_ms`, and look for the key.
    """

    sent_ms: int = 0
    charge: str = ""
    refund: str = ""


# --- results ----------------------------------------------------------------------------------------------------------


class Charge(Struct, frozen=True):
    """A charge as the provider's books show it now. It includes changes by the shop, by a person in the provider's
    dashboard, and by a bank. Amounts are in minor units.

    - `authorised` ≥ `captured` ≥ `refunded`. A pending refund counts as refunded, a failed one does not.
    - `captured` ≥ `charged_back`: the amount that the customer's bank has taken back. A chargeback counts while it is
      open and when it is lost, but not when it is won. A bank may also take back money that was refunded before. So
      `refunded` and `charged_back` together may be more than `captured`.
    - `charged_back` ≥ `lost`: the part of it that the bank keeps for good. The rest is in open disputes.
    - `is_voided`: the provider holds nothing any more, because the authorisation was voided or has expired.
      `authorised` keeps its value.
    - `is_risky`: the provider suspects fraud, but has let the payment through. The order is put on hold.
    """

    id: str
    currency: str
    authorised: int
    captured: int
    refunded: int
    is_voided: bool = False
    charged_back: int = 0
    lost: int = 0
    is_risky: bool = False

    def __post_init__(self) -> None:
        gone = self.refunded, self.charged_back
        if (
            self.refunded < 0
            or not 0 <= self.lost <= self.charged_back
            or not max(gone) <= self.captured <= self.authorised
        ):
            # The numbers come from the provider, so this is not an assertion.
            raise ValueError(f"the amounts of this charge contradict each other: {self}")


class Succeeded(Struct, frozen=True, tag_field="status", tag="succeeded"):
    """The request has taken effect. `charge` is the charge at the time of the response, or from `find`, as it is now.
    If the request was a refund, `refund` is the provider's id of it, and `refund_amount` its amount on the provider's
    books."""

    charge: Charge
    refund: str = ""
    refund_amount: int | None = None


class Declined(Struct, frozen=True, tag_field="status", tag="declined"):
    """The provider said no. The request held, took or gave back nothing. `find` also returns this for a refund that had
    succeeded, and has failed since."""

    code: DeclineCode
    detail: str
    charge_id: str


class RequiresAction(Struct, frozen=True, tag_field="status", tag="requires_action"):
    """The customer must act first: open `url` (the provider's page, or 3-D Secure), scan a QR code of the text `qr`, or
    follow `instructions` (plain text, such as the shop's bank account). At least one of them is set."""

    charge_id: str
    url: str = ""
    qr: str = ""
    instructions: str = ""


class Pending(Struct, frozen=True, tag_field="status", tag="pending"):
    """The provider has no result yet. `refund` and `refund_amount` are as in `Succeeded`."""

    charge_id: str
    refund: str = ""
    refund_amount: int | None = None


Result = Succeeded | Declined | RequiresAction | Pending


class ProviderUnknown(Exception):
    """There was no usable response. The request may have taken effect, or may do so later, or never. `code` is
    stable."""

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
    """The kind of change that an event reports. If an adapter is not sure, it says `CHANGE`."""

    ANSWER = "answer"  # only what the provider's response to the request says as well
    RESULT = "result"  # the result of a request that returned `RequiresAction` or `Pending`
    CHANGE = "change"  # anything else


class WebhookEvent(Struct, frozen=True):
    """The provider says that something has changed for the request with `key`.

    A charge may also change without a request of the shop: by a refund or a void in the provider's dashboard, by a
    chargeback, or because an authorisation expired. Then `key` is the key of the authorisation. `id` is the same each
    time the event is delivered. `kind` is the provider's own word, for logs.

    If the event is a sign of fraud, `warning` is the reason for which the order is put on hold, and `news` is `CHANGE`.

    Raises `InvalidWebhook` if the shop cannot store the event, whichever adapter makes it."""

    id: str
    kind: str
    key: str
    charge_id: str
    created_ms: int
    news: News = News.CHANGE
    warning: HoldReason | None = None

    def __post_init__(self) -> None:
        texts = (self.id, self.kind)
        if not self.id or not all(len(text) <= _EVENT_CHARS_MAX and text.isprintable() for text in texts):
            detail = f"An event has an id and a kind of at most {_EVENT_CHARS_MAX} printable characters each"
            raise InvalidWebhook("body_invalid", detail)
        if not is_request_key(self.key):
            raise InvalidWebhook("body_invalid", "The event is not about a request of this shop")


class Webhook(Struct, frozen=True):
    """A webhook that comes from the provider. `events` are those that concern the shop. When they are stored, the shop
    responds with `status` and with `body` as plain text."""

    events: tuple[WebhookEvent, ...] = ()
    status: int = 204
    body: bytes = b""


class InvalidWebhook(Exception):
    """The webhook does not come from the provider, was changed on its way, or is too old. Respond with 400, and change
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
    def method(self) -> Method:
        """The provider's name, and what it can do. It does not change while the process runs."""

    async def authorise(self, request: Authorise, *, traceparent: str | None = None) -> Result: ...

    async def capture(self, request: Capture, *, traceparent: str | None = None) -> Result: ...

    async def void(self, request: Void, *, traceparent: str | None = None) -> Result: ...

    async def refund(self, request: Refund, *, traceparent: str | None = None) -> Result: ...

    async def find(self, lookup: Lookup, *, traceparent: str | None = None) -> Result | None:
        """Return the current result of a request, or None if the provider refused it or has not acted on it. The
        response must not come from a cache or a search index, and must be right after the provider has forgotten the
        key."""

    async def verify(self, headers: Mapping[str, str], body: bytes, now_s: float) -> Webhook:
        """Check a webhook, and return its events and its response. If the webhook has only an id, ask the provider
        here. `headers` must find names in any case, as aiohttp's headers do. `now_s` is the time now, in seconds since
        1970. Raises `InvalidWebhook`, and `ProviderUnknown` if the provider has to send it again later."""


class ChangesPage(Struct, frozen=True):
    """Some events. If `after` is not empty, more pages follow: ask with it."""

    events: tuple[WebhookEvent, ...]
    after: str = ""


@runtime_checkable
class Changes(Protocol):
    """A provider with an event feed. Then the shop finds a lost webhook without asking about each payment."""

    async def changes(self, since_ms: int, after: str = "") -> ChangesPage:
        """Return a page of the events of `News.CHANGE` since a time, in milliseconds since 1970. They have the same ids
        as in webhooks. Raises `ProviderUnknown`."""


class ChargeEntry(Struct, frozen=True):
    """A charge with the key of the request that created it. `user_id` is its customer, if the provider knows that."""

    key: str
    charge: Charge
    user_id: int = 0


class RefundEntry(Struct, frozen=True):
    """A refund with the key of the request that created it. `user_id` is its customer, if the provider knows that."""

    id: str
    key: str
    charge_id: str
    amount: int
    currency: str
    status: str  # pending, succeeded or failed
    user_id: int = 0


@runtime_checkable
class Books(Protocol):
    """The provider's lists of all charges and refunds, for the auditor. Lists come in the order of time, forwards or
    backwards, in pages of at most `LIST_MAX`. `after` is the id of the last entry of the page before. An empty page is
    the end. Raises `ProviderUnknown`."""

    @property
    def method(self) -> Method: ...

    async def charges(self, after: str = "") -> list[ChargeEntry]: ...

    async def refunds(self, after: str = "") -> list[RefundEntry]: ...
