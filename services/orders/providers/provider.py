"""The interface that every payment adapter implements.

A shop can have several providers, and each payment records which one it uses. `Method` declares a provider's
capabilities.

Rules for callers:

1. Every request has an idempotency key, `order:attempt:operation` (`request_key`). Store the key and the time
   **before** calling the provider. A retry must send the same key and content.
2. A provider acts on a key only once, but keys can expire (`Method.keys_kept_ms`). If a request may have been sent
   before, call `find` first, which works even after the key has expired.
3. There are four results: `Succeeded`, `Declined`, `RequiresAction` and `Pending`. The last two eventually resolve to
   one of the first two. A successful refund can still fail later. `find` always returns the current state.
4. `ProviderUnknown` means that the outcome is unknown, for example after a timeout. Resolve it with `find`, and never
   treat it as a failure.
5. `ProviderRefused` means that the request had no effect, although an earlier attempt with the same key may have had
   one.
6. A webhook only triggers a lookup, because events can be duplicated, delayed, reordered or lost. Call `find` with the
   event's key, unless `WebhookEvent.news` shows that this is unnecessary. Only `warning` is trusted directly, because
   putting an order on hold is always safe.
7. After a restore, a new request may reuse the key of a lost one, so trust the amounts in the result rather than those
   in the request. A result with a different `refund_amount` belongs to a different refund.

`find` returns None if the provider has not acted on the key, but the request may still be in flight and take effect
later. To be certain, either retry the request and use its response, or void it if the provider has
`Ability.VOID_UNSEEN`.

Some providers have no record of a payment until the customer acts, such as Alipay before its QR code is scanned. Once
`authorise` has returned `RequiresAction`, `find` must return `RequiresAction` for such a payment, because None would
leave its outcome unknown and keep the order from expiring.

Amounts are integers in minor units, such as cents. See `kvstore docs shop/payments` for how to write an adapter.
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
_EVENT_CHARS_MAX: Final = 255  # the id becomes part of a store key. Real ids have about 40 characters
_NAME: Final = re.compile(r"\A[a-z][a-z0-9_]{0,39}\Z")
_PLAIN_KEY: Final = re.compile(r"\A([0-9]{1,16})N([0-9]{1,6})([ACVR])([1-9][0-9]{0,5})\Z")
_KEY: Final = re.compile(r"\A[0-9]{1,16}:[0-9]{1,6}:(authorise|capture|void|refund)(-[1-9][0-9]{0,5})?\Z")


class Operation(StrEnum):
    AUTHORISE = "authorise"
    CAPTURE = "capture"
    VOID = "void"
    REFUND = "refund"


class Ability(StrEnum):
    """An optional capability of a provider."""

    CAPTURE_AT_ONCE = "capture_at_once"  # authorise and capture in one request: `Authorise.capture`
    CAPTURE_LATER = "capture_later"  # authorise first, and call `capture` separately
    VOID_UNSEEN = "void_unseen"  # void a payment before the provider receives it, so that it has no effect


class Method(Struct, frozen=True, kw_only=True):
    """A payment method, as declared by its provider. Amounts are in minor units, and durations in milliseconds.

    - `name`: stored in each payment and used in the webhook path, so it must never change.
    - `title`: the English label shown to customers, such as "Card".
    - `abilities`: must include `CAPTURE_AT_ONCE`, `CAPTURE_LATER` or both.
    - `currencies`: the accepted currencies. Empty means all.
    - `least`, `most`: the minimum and maximum amount, by currency. The key "" sets the default.
    - `needs_return_url`: whether `Authorise.return_url` is required.
    - `wants_email`: whether to fill in `Authorise.email`, which costs a read. Only for the `redirect` flow.
    - `keys_kept_ms`: the minimum time for which the provider retains idempotency keys, or 0 if it has none.
    - `pay_within_ms`: the minimum time allowed for payment, counted from when the order is placed. The shop voids
      the payment of a limited release earlier.
    - `calls_per_s`: the rate limit on adapter calls across all workers, or 0 for no limit.
    - `same_books`: the names of all providers that share this account, if there are several. Used by the auditor.
    - `is_test`: true if no real money moves, in which case the back office shows a warning.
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
            raise ValueError(f"provider name must be 1 to 40 lowercase letters, digits or _, not {self.name!r}")
        if self.abilities.isdisjoint((Ability.CAPTURE_AT_ONCE, Ability.CAPTURE_LATER)):
            raise ValueError(f"provider {self.name} must support CAPTURE_AT_ONCE or CAPTURE_LATER")
        if self.wants_email and self.flow is not PaymentFlow.REDIRECT:
            raise ValueError(f"provider {self.name} sets wants_email, which requires the redirect flow")

    @property
    def names_on_books(self) -> frozenset[str]:
        """The names of all providers that share this account, including this one."""
        return self.same_books | {self.name}

    def amounts(self, currency: str) -> range:
        """Return the range of accepted amounts in a currency, which is empty if the currency is unsupported."""
        if self.currencies and currency not in self.currencies:
            return range(0)
        minimums = self.least
        maximums = self.most
        return range(
            minimums.get(currency) or minimums.get("", 1), (maximums.get(currency) or maximums.get("", AMOUNT_MAX)) + 1
        )


def request_key(order_id: int, attempt: int, operation: Operation, number: int = 1) -> str:
    """Return the idempotency key `order:attempt:operation`.

    An operation can occur more than once, as with partial refunds or a retry of a rejected capture. From the second
    time on, `number` is appended: `12:1:refund-2`.
    """
    assert number >= 1, number
    key = f"{order_id}:{attempt}:{operation}" + (f"-{number}" if number > 1 else "")
    assert is_request_key(key), key
    return key


def next_request_key(key: str) -> str:
    """Return the key for retrying an operation that was rejected under `key`. A rejection is final for its key."""
    order, attempt, operation, number = parts_of_key(key)
    return request_key(order, attempt, operation, number + 1)


def parts_of_key(key: str) -> tuple[int, int, Operation, int]:
    """Parse a key into `(order_id, attempt, operation, number)`. The inverse of `request_key`."""
    order, attempt, operation = key.split(":")
    name, _, number = operation.partition("-")
    return int(order), int(attempt), Operation(name), int(number or 1)


def payment_key(key: str) -> str:
    """Return the authorisation key of the payment that a request belongs to."""
    return request_key(*parts_of_key(key)[:2], Operation.AUTHORISE)


def plain_key(key: str) -> str:
    """Encode a key as at most 30 digits and capital letters (`12N1R2`), for providers with a restricted key format."""
    order, attempt, operation, number = parts_of_key(key)
    return f"{order}N{attempt}{operation[0].upper()}{number}"


def key_from_plain(text: str) -> str | None:
    """Decode the output of `plain_key`, or return None if `text` is not in that format."""
    if (match := _PLAIN_KEY.match(text)) is None:
        return None
    operation = next(member for member in Operation if member[0].upper() == match[3])
    return request_key(int(match[1]), int(match[2]), operation, int(match[4]))


def is_request_key(text: str) -> bool:
    return _KEY.match(text) is not None


# --- requests ---------------------------------------------------------------------------------------------------------


class _Request(Struct, frozen=True):
    key: str

    def __post_init__(self) -> None:
        if not is_request_key(self.key):
            raise ValueError(f"{self.key!r} is not a valid request key: use request_key")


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
    """Hold an amount on the customer's card or account.

    - `capture`: also capture the full amount as soon as it is authorised. The value is always consistent with the
      provider's abilities.
    - `token`: the tokenised card for the `token` flow, otherwise empty. The browser obtains it from the provider, so
      the shop never sees a card number.
    - `reference`: a human-readable description.
    - `user_id`: the owner of the order.
    - `return_url`: where the provider redirects the customer after a `RequiresAction`.
    - `expires_ms`: the payment deadline, or 0 for the `token` flow. The provider does not have to enforce it, because
      the shop voids the payment at that time.
    - `email`: the buyer's address, if the order has one and the method sets `wants_email`. Never log it. If staff
      correct the address, a retry has the new one under the same key.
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
    """Capture all or part of the authorised amount, and release the rest. `charge` is the provider's charge id."""

    charge: str


class Void(_Request, frozen=True, kw_only=True):
    """Cancel an authorisation that is uncaptured, pending or awaiting customer action.

    A provider that cannot cancel a pending authorisation rejects the request, and the caller retries later with a new
    key.

    With `Ability.VOID_UNSEEN`, `charge` may be empty. The provider must then void the payment identified by
    `payment_key(key)`, whether or not it has received it yet.
    """

    charge: str


class Refund(_Amount, frozen=True, kw_only=True):
    """Refund all or part of the captured amount."""

    charge: str


class Lookup(_Request, frozen=True):
    """The details from which an adapter can find a request without relying on the provider's idempotency keys.

    - `sent_ms`: the earliest time at which the request could have been sent, in Unix milliseconds by the shop's clock.
    - `charge`, `refund`: the provider's ids, if known. Retrieve the object by id if possible. Otherwise, list the
      objects created since `sent_ms` and search them for the key.
    """

    sent_ms: int = 0
    charge: str = ""
    refund: str = ""


# --- results ----------------------------------------------------------------------------------------------------------


class Charge(Struct, frozen=True):
    """The current state of a charge at the provider, with amounts in minor units.

    It reflects changes made by the shop, in the provider's dashboard, and by the customer's bank.

    - `authorised` ≥ `captured` ≥ `refunded`. Pending refunds count as refunded, but failed ones do not.
    - `captured` ≥ `charged_back`, the amount in open or lost disputes. A bank can charge back money that was already
      refunded, so `refunded` plus `charged_back` may exceed `captured`.
    - `charged_back` ≥ `lost`, the amount in lost disputes.
    - `is_voided`: the authorisation was voided or has expired, so no funds are held. `authorised` keeps its value.
    - `is_risky`: the provider accepted the payment but suspects fraud. The order is put on hold.
    - `is_test`: no real money moved. The order is marked as a test, put on hold, and not invoiced.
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
    is_test: bool = False

    def __post_init__(self) -> None:
        reversals = self.refunded, self.charged_back
        if (
            self.refunded < 0
            or not 0 <= self.lost <= self.charged_back
            or not max(reversals) <= self.captured <= self.authorised
        ):
            # The numbers come from the provider, so this is not an assertion.
            raise ValueError(f"the charge has inconsistent amounts: {self}")


class Succeeded(Struct, frozen=True, tag_field="status", tag="succeeded"):
    """The request has taken effect.

    `charge` is the state of the charge at the time of the response. For a refund, `refund` and `refund_amount` are the
    id and amount that the provider recorded.
    """

    charge: Charge
    refund: str = ""
    refund_amount: int | None = None


class Declined(Struct, frozen=True, tag_field="status", tag="declined"):
    """The provider declined the request, and no money was held or moved.

    `find` also returns this for a refund that succeeded at first but has since failed. It sets `is_test` for a test
    payment that is out of reach since the switch to a live account.
    """

    code: DeclineCode
    detail: str
    charge_id: str
    is_test: bool = False


class RequiresAction(Struct, frozen=True, tag_field="status", tag="requires_action"):
    """The customer must act first. Except in the result of a lookup with a `charge`, one or more of these is set:

    - `url`: a page to open, such as a hosted checkout or 3-D Secure.
    - `qr`: the content of a QR code to scan.
    - `instructions`: plain text to follow, such as the shop's bank details.
    """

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


class AccountFault(StrEnum):
    """A problem with the shop's account at the provider. Pass it as an error's `account_fault` to open an incident.

    Never use it for an error that a customer can cause, such as an invalid amount or email address.
    """

    KEY_REJECTED = "key_rejected"
    PERMISSION_MISSING = "permission_missing"
    NOT_ACTIVATED = "account_not_activated"


class ProviderUnknown(Exception):
    """There was no usable response, so the request may or may not take effect.

    `code` is a stable error code. Use `timeout` or `connection_lost` if there was no response at all, so that a worker
    that is cut off leaves its jobs to the others.
    """

    def __init__(self, code: str, detail: str, *, account_fault: AccountFault | None = None) -> None:
        super().__init__(f"{detail} [{code}]")
        self.code = code
        self.detail = detail
        self.account_fault = account_fault


class ProviderRefused(Exception):
    """The provider rejected the request, which had no effect. `code` is the provider's error code, or `refused`.

    If `is_retryable` is true, the provider is overloaded or does not accept the shop's API key, and the same request
    may succeed later. Otherwise the rejection is final.

    Set `is_unexpected` on a final rejection that neither the customer's input nor an `account_fault` explains. The
    owner is notified if the payments of several orders in a row cannot be created for such a reason.
    """

    def __init__(
        self,
        code: str,
        detail: str,
        *,
        is_retryable: bool = False,
        account_fault: AccountFault | None = None,
        is_unexpected: bool = False,
    ) -> None:
        super().__init__(f"{detail} [{code}]")
        self.code = code
        self.detail = detail
        self.is_retryable = is_retryable
        self.is_unexpected = is_unexpected
        self.account_fault = account_fault


# --- webhooks ---------------------------------------------------------------------------------------------------------


class News(StrEnum):
    """The kind of change that an event reports. If in doubt, use `CHANGE`."""

    ANSWER = "answer"  # only repeats the provider's response to the request
    RESULT = "result"  # the result of a request that returned `RequiresAction` or `Pending`
    CHANGE = "change"  # anything else


class WebhookEvent(Struct, frozen=True):
    """A notification that something has changed for the request identified by `key`.

    For changes that the shop did not request, such as a dashboard refund, a chargeback or an expired authorisation,
    `key` is the authorisation's key. `id` must be the same on every delivery. `kind` is the provider's event type, for
    logging.

    If the event indicates fraud, `warning` is the reason for putting the order on hold, and `news` must be `CHANGE`.

    The constructor raises `InvalidWebhook` if `id`, `kind` or `key` is invalid.
    """

    id: str
    kind: str
    key: str
    charge_id: str
    created_ms: int
    news: News = News.CHANGE
    warning: HoldReason | None = None

    def __post_init__(self) -> None:
        values = (self.id, self.kind)
        if not self.id or not all(len(value) <= _EVENT_CHARS_MAX and value.isprintable() for value in values):
            detail = f"An event needs an id and a kind of at most {_EVENT_CHARS_MAX} printable characters each"
            raise InvalidWebhook("body_invalid", detail)
        if not is_request_key(self.key):
            raise InvalidWebhook("body_invalid", "The event does not refer to a request from this shop")


class Webhook(Struct, frozen=True):
    """A verified webhook, with the `events` that concern the shop.

    Once they are stored, the shop responds with `status` and the plain-text `body`.
    """

    events: tuple[WebhookEvent, ...] = ()
    status: int = 204
    body: bytes = b""


class InvalidWebhook(Exception):
    """The webhook is forged, malformed or too old. The shop responds with 400 and changes nothing."""

    def __init__(self, code: str, detail: str) -> None:
        super().__init__(f"{detail} [{code}]")
        self.code = code


# --- the interface ----------------------------------------------------------------------------------------------------


class Provider(Protocol):
    """The shop's account with one provider.

    Methods may be called concurrently. They must enforce a timeout and must not retry, because the caller retries from
    a durable job. `traceparent` is an optional W3C trace context to propagate.

    The four operations can raise `ProviderUnknown` or `ProviderRefused`. `find` raises only `ProviderUnknown`.
    """

    @property
    def method(self) -> Method:
        """The provider's name and capabilities, which must not change while the process runs."""

    async def authorise(self, request: Authorise, *, traceparent: str | None = None) -> Result: ...

    async def capture(self, request: Capture, *, traceparent: str | None = None) -> Result: ...

    async def void(self, request: Void, *, traceparent: str | None = None) -> Result: ...

    async def refund(self, request: Refund, *, traceparent: str | None = None) -> Result: ...

    async def find(self, lookup: Lookup, *, traceparent: str | None = None) -> Result | None:
        """Return a request's current result, or None if the provider rejected it or has not acted on it.

        For an authorisation with a `lookup.charge` that the provider has no record of yet, return
        `RequiresAction(lookup.charge)` instead of None.

        The result must not come from a cache or search index, and must be correct even after the idempotency key has
        expired.
        """

    async def verify(self, headers: Mapping[str, str], body: bytes, now_s: float) -> Webhook:
        """Verify a webhook, and return its events and the response to send.

        If the webhook contains only an id, fetch the details from the provider here. `headers` is case-insensitive, and
        `now_s` is the current Unix time in seconds.

        Raises `InvalidWebhook`, or `ProviderUnknown` if the provider should resend the webhook later.
        """


class ChangesPage(Struct, frozen=True):
    """A page of events. `after` is the cursor for the next page, and is empty on the last one."""

    events: tuple[WebhookEvent, ...]
    after: str = ""


@runtime_checkable
class Changes(Protocol):
    """A provider with an event feed, which lets the shop recover lost webhooks without polling every payment."""

    async def changes(self, since_ms: int, after: str = "") -> ChangesPage:
        """Return a page of `News.CHANGE` events since `since_ms`, in Unix milliseconds.

        Events must have the same ids as in webhooks. Raises `ProviderUnknown`.
        """


class ChargeEntry(Struct, frozen=True):
    """A charge with the key of the request that created it. `user_id` identifies the customer, if known."""

    key: str
    charge: Charge
    user_id: int = 0


class RefundEntry(Struct, frozen=True):
    """A refund with the key of the request that created it. `user_id` identifies the customer, if known."""

    id: str
    key: str
    charge_id: str
    amount: int
    currency: str
    status: str  # pending, succeeded or failed
    user_id: int = 0


@runtime_checkable
class Books(Protocol):
    """A provider that can list all its charges and refunds, for the auditor.

    Entries are in chronological or reverse chronological order, in pages of at most `LIST_MAX`. `after` is the last id
    on the previous page, and an empty page marks the end. Both methods can raise `ProviderUnknown`.
    """

    @property
    def method(self) -> Method: ...

    async def charges(self, after: str = "") -> list[ChargeEntry]: ...

    async def refunds(self, after: str = "") -> list[RefundEntry]: ...
