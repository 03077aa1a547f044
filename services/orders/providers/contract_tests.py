"""Contract tests that every payment adapter must pass, including your own.

    @pytest.mark.parametrize("check", CHECKS)
    async def test_my_adapter(check):
        async with aiohttp.ClientSession() as session:
            await check(Rig(open_provider(session), reopen=open_provider, token="tok_ok"))

`python -m services check-provider` runs the same checks without pytest. They move money, so use a test account.

A check returns None if it passes, returns a reason if it is skipped, and raises `ContractBroken` if it fails.
"""

from __future__ import annotations

import asyncio
import secrets
import time
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from typing import Final, TypeVar

import aiohttp
from msgspec.structs import replace

from services.contracts.orders import PaymentFlow
from services.orders.providers.provider import (
    Ability,
    Authorise,
    Books,
    Capture,
    Changes,
    Charge,
    Declined,
    InvalidWebhook,
    Lookup,
    Operation,
    Pending,
    Provider,
    ProviderRefused,
    ProviderUnknown,
    Refund,
    RequiresAction,
    Result,
    Succeeded,
    Void,
    parts_of_key,
    payment_key,
    request_key,
)
from services.shared.store.ids import ID_MAX, now_ms

_POLL_INTERVAL_S: Final = 0.2  # in test mode, providers allow about 25 requests a second
_CLOCK_SKEW_MS: Final = 300_000  # the provider's clock may be this far behind
_OFFLINE_REASON: Final = "staff record these payments manually"
T = TypeVar("T")


class ContractBroken(AssertionError):
    """The adapter violates a rule in `provider.py`."""


class Rig:
    """The adapter under test and its fixtures. Override the hooks that your provider's test mode supports.

    - `reopen` creates a second adapter for the same account with another HTTP client, so that a check can drop its
      responses.
    - `token` and `declined_token` are cards that succeed immediately and are declined, respectively. Only the `token`
      flow uses them.
    - `amount` is in minor units, and must be at least four times the provider's minimum.
    - `user_id` identifies the customer.
    - `patience_s` is how many seconds to wait for a pending result.
    """

    def __init__(
        self,
        provider: Provider,
        *,
        reopen: Callable[[aiohttp.ClientSession], Provider] | None = None,
        token: str = "",
        declined_token: str = "",
        amount: int = 1000,
        currency: str = "EUR",
        user_id: int = 1,
        patience_s: float = 60.0,
    ) -> None:
        self.provider = provider
        self.reopen = reopen
        self.token = token
        self.declined_token = declined_token
        self.amount = amount
        self.currency = currency
        self.user_id = user_id
        self.patience_s = patience_s

    async def pay(self, action: RequiresAction) -> None:
        """Complete the payment as a customer would, on the provider's page or by scanning the QR code."""
        raise ContractBroken("the payment requires customer action: override `Rig.pay`")

    async def forget_keys(self) -> bool:
        """Make the provider forget all idempotency keys. Return False if unsupported."""
        return False

    async def fail_refund(self, refund_id: str) -> bool:
        """Make a successful refund fail retroactively. Return False if unsupported."""
        return False

    async def webhook(self, key: str) -> tuple[Mapping[str, str], bytes] | None:
        """Return `(headers, body)` of a webhook sent for the payment with this key, or None if unsupported."""
        return None


class _Payment:
    """A test payment for a new order. Builds the requests that a worker would send."""

    def __init__(self, rig: Rig, *, capture_later: bool = False) -> None:
        self._rig = rig
        self.provider = rig.provider
        self.sent_ms = now_ms()
        method = self.provider.method
        self.request = Authorise(
            key=request_key(1 + secrets.randbelow(ID_MAX - 1), 1, Operation.AUTHORISE),
            amount=rig.amount,
            currency=rig.currency,
            token=rig.token,
            reference="Contract test",
            return_url="https://shop.example/back",
            capture=not capture_later and Ability.CAPTURE_AT_ONCE in method.abilities,
            user_id=rig.user_id,
            expires_ms=0 if method.flow is PaymentFlow.TOKEN else self.sent_ms + max(method.pay_within_ms, 1_800_000),
        )
        self.charge = ""

    def key(self, operation: Operation, number: int = 1) -> str:
        return request_key(*parts_of_key(self.request.key)[:2], operation, number)

    def capture(self, amount: int, number: int = 1) -> Capture:
        key = self.key(Operation.CAPTURE, number)
        return Capture(key=key, amount=amount, currency=self.request.currency, charge=self.charge)

    def refund(self, amount: int, number: int = 1) -> Refund:
        key = self.key(Operation.REFUND, number)
        return Refund(key=key, amount=amount, currency=self.request.currency, charge=self.charge)

    def void(self) -> Void:
        return Void(key=self.key(Operation.VOID), charge=self.charge)

    def lookup(self, key: str = "", refund_id: str = "") -> Lookup:
        return Lookup(key or self.request.key, self.sent_ms, self.charge, refund_id)

    async def find(self, key: str = "", refund_id: str = "") -> Result | None:
        return await self.provider.find(self.lookup(key, refund_id))

    async def send(self) -> Result:
        result = await self.provider.authorise(self.request)
        self.charge = result.charge.id if isinstance(result, Succeeded) else result.charge_id
        return result

    async def final_result(self, result: Result | None, key: str = "") -> Result | None:
        deadline_s = time.monotonic() + self._rig.patience_s
        while isinstance(result, Pending | RequiresAction):
            _expect(time.monotonic() < deadline_s, f"a result within {self._rig.patience_s:g} s", result)
            if isinstance(result := await self.find(key), Pending | RequiresAction):
                await asyncio.sleep(_POLL_INTERVAL_S)
        return result

    async def authorise(self) -> Charge:
        """Send the payment, complete any customer action, and return the charge."""
        result = await self.send()
        if isinstance(result, RequiresAction):
            await self._rig.pay(result)
        charge = _expect_type(Succeeded, await self.final_result(result), "a successful payment").charge
        self.charge = charge.id
        return charge

    async def pay(self) -> None:
        if not (await self.authorise()).captured:
            await self.expect_success(self.provider.capture, self.capture(self.request.amount))

    async def expect_success(
        self, send: Callable[..., Awaitable[Result]], request: Capture | Void | Refund
    ) -> Succeeded:
        return _expect_type(
            Succeeded, await self.final_result(await send(request), request.key), f"{request.key} to succeed"
        )

    async def expect_charge(self, **amounts: int) -> None:
        charge = _expect_type(Succeeded, await self.find(), "`find` to return the charge").charge
        _expect(all(getattr(charge, name) == value for name, value in amounts.items()), f"{amounts}", charge)

    async def expect_no_funds_held(self) -> None:
        result = await self.find()
        is_voided = isinstance(result, Succeeded) and result.charge.is_voided and not result.charge.captured
        _expect(is_voided or result is None or isinstance(result, Declined), "no funds to be held", result)


def _expect(condition: bool, expected: str, actual: object) -> None:
    if not condition:
        raise ContractBroken(f"expected {expected}, but found {actual!r}")


def _expect_type(kind: type[T], actual: object, expected: str) -> T:
    if not isinstance(actual, kind):
        raise ContractBroken(f"expected {expected} ({kind.__name__}), but found {actual!r}")
    return actual


async def _expect_rejection(response: Awaitable[Result], expected: str) -> None:
    with suppress(ProviderRefused):
        _expect_type(Declined, await response, expected)


def _skip_reason(rig: Rig, *abilities: Ability) -> str | None:
    method = rig.provider.method
    if method.flow.is_manual:
        return _OFFLINE_REASON
    return next(
        (f"the provider does not declare {ability}" for ability in abilities if ability not in method.abilities), None
    )


Check = Callable[[Rig], Awaitable[str | None]]
CHECKS: Final[list[Check]] = []


def _check(check: Check) -> Check:
    CHECKS.append(check)
    return check


@_check
async def first_response_matches_the_flow(rig: Rig) -> str | None:
    result = await _Payment(rig).send()
    flow = rig.provider.method.flow
    field = {PaymentFlow.REDIRECT: "url", PaymentFlow.QR: "qr", PaymentFlow.TRANSFER: "instructions"}.get(flow)
    if field is not None:
        action = _expect_type(RequiresAction, result, f"an action for the flow {flow}")
        _expect(bool(getattr(action, field) and action.charge_id), f"`{field}` and `charge_id`", action)
    elif flow is PaymentFlow.ON_DELIVERY:
        charge = _expect_type(Succeeded, result, "an authorisation for cash on delivery").charge
        _expect((charge.authorised, charge.captured) == (rig.amount, 0), "a full, uncaptured authorisation", charge)
    else:
        _expect(isinstance(result, Succeeded | Pending), "a payment without customer action", result)
    return None


@_check
async def unsent_request_is_not_found(rig: Rig) -> str | None:
    payment = _Payment(rig)
    _expect((result := await payment.find()) is None, "None for an unknown payment", result)
    if not _skip_reason(rig):
        await payment.pay()
        _expect(
            (result := await payment.find(payment.key(Operation.REFUND))) is None, "None for an unknown refund", result
        )
        _expect((result := await payment.find(payment.key(Operation.VOID))) is None, "None for an unknown void", result)
    return None


@_check
async def payment_captures_the_full_amount(rig: Rig) -> str | None:
    if reason := _skip_reason(rig):
        return reason
    payment = _Payment(rig)
    await payment.pay()
    await payment.expect_charge(authorised=rig.amount, captured=rig.amount, refunded=0, charged_back=0, is_voided=False)
    currency = _expect_type(Succeeded, await payment.find(), "the charge").charge.currency
    _expect(currency == rig.currency, rig.currency, currency)
    return None


@_check
async def duplicate_request_has_no_effect(rig: Rig) -> str | None:
    if not rig.provider.method.keys_kept_ms:
        return "the provider does not support idempotency keys"
    payment = _Payment(rig)
    await payment.send()
    first = payment.charge
    await payment.send()
    _expect(payment.charge == first, f"the charge {first} to be reused", payment.charge)
    if not _skip_reason(rig):
        await (payment := _Payment(rig)).pay()
        refund = payment.refund(rig.amount // 4)
        ids = {(await payment.expect_success(rig.provider.refund, refund)).refund for _ in range(2)}
        _expect(len(ids) == 1, "one refund", ids)
        await payment.expect_charge(refunded=refund.amount)
    return None


@_check
async def request_is_found_after_a_lost_response(rig: Rig) -> str | None:
    """Look up requests by key and time alone, after making the provider forget its keys if the rig supports that."""
    if reason := _skip_reason(rig):
        return reason
    lost_payment = _Payment(rig)
    paid_payment = _Payment(rig)
    await lost_payment.send()
    await paid_payment.pay()
    refunds = [paid_payment.refund(rig.amount // 4, number) for number in (1, 2)]
    ids = [(await paid_payment.expect_success(rig.provider.refund, request)).refund for request in refunds]
    _expect(len(set(ids) - {""}) == len(ids), "a unique id for each refund", ids)
    await rig.forget_keys()
    charge, lost_payment.charge = lost_payment.charge, ""
    result = await lost_payment.find()
    result_id = result.charge.id if isinstance(result, Succeeded) else result and result.charge_id
    _expect(result_id == charge, f"the charge {charge}", result)
    for refund, refund_id in zip(refunds, ids, strict=True):
        for known_id in ("", refund_id):
            result = _expect_type(Succeeded, await paid_payment.find(refund.key, known_id), f"the refund {refund.key}")
            _expect(result.refund == refund_id, refund_id, result)
            _expect(result.refund_amount == refund.amount, f"the `refund_amount` {refund.amount}", result)
    return None


@_check
async def lost_response_raises_provider_unknown(rig: Rig) -> str | None:
    """Ensure that `find` raises on a lost response. Returning None would make a worker send the refund twice."""
    if reason := _skip_reason(rig):
        return reason
    if rig.reopen is None:
        return "the rig cannot reopen the adapter"
    dropped_urls: list[object] = []

    async def drop_response(_session: object, _context: object, params: aiohttp.TraceRequestEndParams) -> None:
        dropped_urls.append(params.url)
        params.response.close()
        raise aiohttp.ClientConnectionError("response dropped by the contract test")

    await (payment := _Payment(rig)).pay()
    refund = payment.refund(rig.amount // 4)
    tracing = aiohttp.TraceConfig()
    tracing.on_request_end.append(drop_response)
    async with aiohttp.ClientSession(trace_configs=[tracing]) as session:
        adapter = rig.reopen(session)
        calls = adapter.refund(refund), adapter.find(payment.lookup(refund.key)), adapter.find(payment.lookup())
        outcomes = await asyncio.gather(*calls, return_exceptions=True)
    if not dropped_urls:
        return "the adapter does not use the HTTP client passed to it"
    for outcome in outcomes:
        _expect_type(ProviderUnknown, outcome, "an error for a lost response")
    return None


@_check
async def late_refund_failure_is_reported(rig: Rig) -> str | None:
    if reason := _skip_reason(rig):
        return reason
    await (payment := _Payment(rig)).pay()
    refund = payment.refund(rig.amount // 4)
    refund_id = (await payment.expect_success(rig.provider.refund, refund)).refund
    if not await rig.fail_refund(refund_id):
        return "the rig cannot make a refund fail"
    for known_id in ("", refund_id):
        _expect_type(Declined, await payment.find(refund.key, known_id), "`find` to report the failed refund")
    await payment.expect_charge(captured=rig.amount, refunded=0)
    if isinstance(rig.provider, Changes):  # with an event feed, closed orders are not polled
        keys = set[str]()
        after = ""
        while True:
            page = await rig.provider.changes(payment.sent_ms - _CLOCK_SKEW_MS, after)
            keys |= {payment_key(event.key) for event in page.events}
            if not (after := page.after):
                break
        _expect(payment.request.key in keys, "an event for the payment in `changes`", keys)
    return None


@_check
async def declined_card_is_reported(rig: Rig) -> str | None:
    if not rig.declined_token:
        return "the rig has no declined card"
    payment = _Payment(rig)
    payment.request = replace(payment.request, token=rig.declined_token)
    _expect_type(Declined, await payment.final_result(await payment.send()), "a declined payment")
    _expect_type(Declined, await payment.find(), "`find` to report the decline")
    return None


@_check
async def authorisation_can_be_captured_later(rig: Rig) -> str | None:
    if reason := _skip_reason(rig, Ability.CAPTURE_LATER):
        return reason
    payment = _Payment(rig, capture_later=True)
    part = rig.amount // 2
    await payment.authorise()
    await payment.expect_charge(authorised=rig.amount, captured=0)
    _expect((result := await payment.find(payment.key(Operation.CAPTURE))) is None, "None before the capture", result)
    await _expect_rejection(rig.provider.capture(payment.capture(rig.amount + 1)), "rejection of an excessive capture")
    await payment.expect_success(rig.provider.capture, payment.capture(part, 2))
    await rig.forget_keys()
    _expect_type(Succeeded, await payment.find(payment.key(Operation.CAPTURE, 2)), "`find` to return the capture")
    await payment.expect_charge(authorised=rig.amount, captured=part, is_voided=False)
    return None


@_check
async def voided_authorisation_cannot_be_captured(rig: Rig) -> str | None:
    if reason := _skip_reason(rig, Ability.CAPTURE_LATER):
        return reason
    payment = _Payment(rig, capture_later=True)
    await payment.authorise()
    await payment.expect_success(rig.provider.void, payment.void())
    await _expect_rejection(rig.provider.capture(payment.capture(rig.amount)), "rejection of the capture")
    await payment.expect_no_funds_held()
    return None


@_check
async def payment_awaiting_the_customer_can_be_voided(rig: Rig) -> str | None:
    payment = _Payment(rig)
    if not isinstance(await payment.send(), RequiresAction):
        return "the payment requires no customer action"
    _expect_type(RequiresAction, await payment.find(), "`find` to return the required action")
    await payment.expect_success(rig.provider.void, payment.void())
    if _skip_reason(rig):
        return None
    # A provider that has no record of an unscanned code has no record of its void either. A void that does nothing
    # looks the same, so tolerate this only in flows whose late payments the shop refunds.
    if rig.provider.method.flow.may_arrive_late and await payment.find() == RequiresAction(payment.charge):
        return "`find` does not confirm the void. Check manually that the customer cannot pay after `expires_ms`"
    await payment.expect_no_funds_held()
    return None


@_check
async def captured_payment_cannot_be_voided(rig: Rig) -> str | None:
    if reason := _skip_reason(rig):
        return reason
    payment = _Payment(rig)
    await payment.pay()
    with suppress(ProviderRefused):
        raise ContractBroken(f"expected `ProviderRefused`, but found {await rig.provider.void(payment.void())!r}")
    await payment.expect_charge(captured=rig.amount, is_voided=False)
    return None


@_check
async def payment_voided_in_advance_has_no_effect(rig: Rig) -> str | None:
    if reason := _skip_reason(rig, Ability.VOID_UNSEEN):
        return reason
    payment = _Payment(rig)
    await payment.expect_success(rig.provider.void, payment.void())
    await _expect_rejection(payment.send(), "rejection of the late payment")
    await payment.expect_no_funds_held()
    return None


@_check
async def refunds_cannot_exceed_the_captured_amount(rig: Rig) -> str | None:
    payment = _Payment(rig)
    part = rig.amount // 4
    if _skip_reason(rig):
        await payment.send()
        _expect_type(Pending, await rig.provider.refund(payment.refund(part)), "a pending manual refund")
        return None
    await payment.pay()
    await payment.expect_success(rig.provider.refund, payment.refund(part))
    await _expect_rejection(rig.provider.refund(payment.refund(rig.amount, 2)), "rejection of an excessive refund")
    await payment.expect_charge(captured=rig.amount, refunded=part)
    await payment.expect_success(rig.provider.refund, payment.refund(rig.amount - part, 3))
    await payment.expect_charge(captured=rig.amount, refunded=rig.amount)
    return None


@_check
async def forged_webhook_yields_no_events(rig: Rig) -> str | None:
    for body in (b"", b"\xff", b"[]", b'{"id": "evt_1", "type": "charge.captured", "key": "1:1:authorise"}'):
        with suppress(InvalidWebhook):
            webhook = await rig.provider.verify({}, body, time.time())
            _expect(not webhook.events, "`InvalidWebhook`, or no events", webhook)
    return None


@_check
async def webhook_identifies_its_payment(rig: Rig) -> str | None:
    if reason := _skip_reason(rig):
        return reason
    payment = _Payment(rig)
    await payment.pay()
    if (delivery := await rig.webhook(payment.request.key)) is None:
        return "the rig receives no webhooks"
    first, second = [await rig.provider.verify(*delivery, time.time()) for _ in range(2)]
    keys = {payment_key(event.key) for event in first.events}
    _expect(keys == {payment.request.key} and first.status in range(200, 300), "an event for the payment", first)
    _expect(
        [event.id for event in first.events] == [event.id for event in second.events],
        "the same ids on redelivery",
        second,
    )
    return None


@_check
async def each_charge_and_refund_is_listed_once(rig: Rig) -> str | None:
    books = rig.provider
    if not isinstance(books, Books):
        return "the provider does not implement `Books`"
    payment = _Payment(rig)
    await payment.pay()
    refund = payment.refund(rig.amount // 4)
    await payment.expect_success(rig.provider.refund, refund)
    amounts = []
    after = ""
    while charges := await books.charges(after):
        amounts += [entry.charge.captured for entry in charges if entry.key == payment.request.key]
        after = charges[-1].charge.id
    after = ""
    while refunds := await books.refunds(after):
        amounts += [entry.amount for entry in refunds if (entry.key, entry.charge_id) == (refund.key, payment.charge)]
        after = refunds[-1].id
    _expect(amounts == [rig.amount, refund.amount], "the amounts of the charge and the refund", amounts)
    return None
