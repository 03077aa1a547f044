"""The payment provider interface, and the sandbox adapter against both the sandbox and misbehaving servers."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import aiohttp
import msgspec
import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer
from multidict import CIMultiDict

from bench.rig.cluster import free_ports
from demo.sandbox import adapter
from demo.sandbox.adapter import SandboxProvider
from services.orders.providers.provider import (
    AMOUNT_MAX,
    Books,
    Capture,
    Charge,
    DeclineCode,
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
    Succeeded,
    Void,
    request_key,
)
from services.shared.events.signatures import TOLERANCE_S, new_secret, sign
from tests.support.shop.psp import Psp, operation_key, payment_request

NOW_S = 1_800_000_000.5
SECRET = new_secret()


# --- keys and requests ------------------------------------------------------------------------------------------------


def test_request_key_format() -> None:
    assert request_key(12, 1, Operation.AUTHORISE) == "12:1:authorise"
    assert request_key(12, 2, Operation.REFUND, 3) == "12:2:refund-3"
    assert request_key(12, 1, Operation.CAPTURE, 1) == "12:1:capture"


@pytest.mark.parametrize(
    "overrides",
    [
        {"amount": 0},
        {"amount": AMOUNT_MAX + 1},
        {"currency": "eur"},
        {"currency": "EURO"},
        {"key": "12:authorise"},
        {"key": "12:1:authorise\n"},
        {"key": "12:1:steal"},
        {"token": "x" * 201},
    ],
)
def test_invalid_provider_request_is_rejected(overrides: dict[str, Any]) -> None:
    with pytest.raises(ValueError):
        msgspec.structs.replace(payment_request(), **overrides)


def test_charge_with_inconsistent_amounts_is_rejected() -> None:
    Charge("ch_1", "EUR", 100, 100, 100)
    with pytest.raises(ValueError, match="inconsistent amounts"):
        Charge("ch_1", "EUR", 100, 50, 51)
    with pytest.raises(ValueError, match="inconsistent amounts"):
        Charge("ch_1", "EUR", 100, 101, 0)


# --- the adapter against the sandbox ----------------------------------------------------------------------------------


@pytest.fixture
async def psp(tmp_path: Path) -> AsyncIterator[Psp]:
    async with Psp(tmp_path) as psp:
        yield psp


async def test_payment_is_authorised_captured_and_refunded(psp: Psp) -> None:
    provider: Provider = psp.provider
    payment = payment_request(amount=1000)
    assert await provider.find(Lookup(payment.key)) is None
    authorised = await provider.authorise(payment)
    assert isinstance(authorised, Succeeded)
    charge = authorised.charge
    assert charge == Charge(charge.id, "EUR", 1000, 0, 0)
    capture = Capture(key=operation_key(payment, Operation.CAPTURE), charge=charge.id, amount=600, currency="EUR")
    assert await provider.capture(capture) == Succeeded(Charge(charge.id, "EUR", 1000, 600, 0))
    for number, total_refunded in ((1, 300), (2, 600)):
        refund = Refund(
            key=operation_key(payment, Operation.REFUND, number), charge=charge.id, amount=300, currency="EUR"
        )
        refunded = await provider.refund(refund)
        assert refunded == Succeeded(Charge(charge.id, "EUR", 1000, 600, total_refunded), f"re_{number:010d}", 300)
        assert await provider.find(Lookup(refund.key)) == refunded
    # A lookup returns the current state, even for the first request's key.
    assert await provider.find(Lookup(payment.key)) == Succeeded(Charge(charge.id, "EUR", 1000, 600, 600))


async def test_voided_charge_cannot_be_captured(psp: Psp) -> None:
    payment = payment_request()
    charge = await psp.authorise(payment)
    void = Void(key=operation_key(payment, Operation.VOID), charge=charge.id)
    voided = Succeeded(msgspec.structs.replace(charge, is_voided=True))
    assert await psp.provider.void(void) == voided
    assert await psp.provider.find(Lookup(void.key)) == voided
    assert await psp.provider.find(Lookup(payment.key)) == voided
    with pytest.raises(ProviderRefused) as caught:
        await psp.provider.capture(
            Capture(key=operation_key(payment, Operation.CAPTURE), charge=charge.id, amount=1, currency="EUR")
        )
    assert caught.value.code == "charge_state"
    assert not caught.value.is_retryable
    assert await psp.provider.find(Lookup(operation_key(payment, Operation.CAPTURE))) is None


@pytest.mark.parametrize(
    ("token", "code"),
    [
        ("tok_declined", DeclineCode.OTHER),
        ("tok_insufficient_funds", DeclineCode.INSUFFICIENT_FUNDS),
        ("tok_stolen_card", DeclineCode.STOLEN_CARD),
        ("tok_expired_card", DeclineCode.EXPIRED_CARD),
        ("tok_of_nobody", DeclineCode.INVALID_TOKEN),
    ],
)
async def test_declined_payment_reports_its_decline_code(psp: Psp, token: str, code: DeclineCode) -> None:
    payment = payment_request(token)
    result = await psp.provider.authorise(payment)
    assert isinstance(result, Declined)
    assert result.code is code
    assert await psp.provider.find(Lookup(payment.key)) == result


async def test_pending_payments_and_refunds_settle_later(tmp_path: Path) -> None:
    async with Psp(tmp_path, settle_ms=600_000) as psp:
        good = payment_request("tok_pending")
        bad = payment_request("tok_pending_declined")
        for payment in (good, bad):
            pending = await psp.provider.authorise(payment)
            assert isinstance(pending, Pending)
            assert await psp.provider.find(Lookup(payment.key)) == pending
        refunds = []
        for token in ("tok_refund_pending", "tok_refund_fails"):
            payment = payment_request(token)
            charge = await psp.authorise(payment)
            charge_args: dict[str, Any] = {"charge": charge.id, "amount": 1000, "currency": "EUR"}
            await psp.provider.capture(Capture(key=operation_key(payment, Operation.CAPTURE), **charge_args))
            refunds.append(operation_key(payment, Operation.REFUND))
            refund = await psp.provider.refund(Refund(key=refunds[-1], **charge_args))
            assert refund == Pending(charge.id, f"re_{len(refunds):010d}", 1000)
        assert (await psp.request("POST", "/control/settle"))[1] == {"settled": 4}
        assert isinstance(await psp.provider.find(Lookup(good.key)), Succeeded)
        declined = await psp.provider.find(Lookup(bad.key))
        assert isinstance(declined, Declined)
        assert isinstance(await psp.provider.find(Lookup(refunds[0])), Succeeded)
        failed = await psp.provider.find(Lookup(refunds[1]))
        assert isinstance(failed, Declined)
        assert failed.code is DeclineCode.REFUND_FAILED
        books = await psp.provider.charges()
        assert [entry.charge.refunded for entry in books] == [0, 0, 1000, 0]


async def test_payment_requiring_action_follows_the_first_decision(psp: Psp) -> None:
    for decision, result_type in (("approve", Succeeded), ("refuse", Declined)):
        payment = payment_request("tok_requires_action")
        result = await psp.provider.authorise(payment)
        assert isinstance(result, RequiresAction)
        async with psp.session.get(result.url) as page:
            assert "Approve" in await page.text()
        assert await psp.provider.find(Lookup(payment.key)) == result
        for _ in range(2):  # a double click
            async with psp.session.post(result.url, data={"decision": decision}) as response:
                assert response.status == 200
        assert isinstance(await psp.provider.find(Lookup(payment.key)), result_type)
        url = result.url
    async with psp.session.post(url, data={"decision": "approve"}) as response:
        assert "declined" in await response.text()  # too late to approve


async def test_voided_payment_cannot_be_approved_by_customer(psp: Psp) -> None:
    payment = payment_request("tok_requires_action")
    result = await psp.provider.authorise(payment)
    assert isinstance(result, RequiresAction)
    await psp.provider.void(Void(key=operation_key(payment, Operation.VOID), charge=result.charge_id))
    async with psp.session.post(result.url, data={"decision": "approve"}) as response:
        assert "voided" in await response.text()
    outcome = await psp.provider.find(Lookup(payment.key))
    assert isinstance(outcome, Declined)
    assert outcome.code is DeclineCode.VOIDED


async def test_charge_listing_is_paginated(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(adapter, "LIST_MAX", 2)
    async with Psp(tmp_path) as psp:
        books: Books = psp.provider
        payments = [payment_request() for _ in range(5)]
        for payment in payments:
            await psp.authorise(payment)
        keys: list[str] = []
        after = ""
        while page := await books.charges(after):
            assert len(page) <= 2
            keys += [entry.key for entry in page]
            after = page[-1].charge.id
        assert keys == [payment.key for payment in payments]
        assert await books.refunds() == []


async def test_sandbox_webhooks_are_verified_and_parsed(psp: Psp) -> None:
    payment = payment_request()
    charge = await psp.authorise(payment)
    await psp.merchant.wait_for_deliveries(1)
    headers, body = psp.merchant.deliveries[0]
    signed_at_s = int(headers["webhook-timestamp"])
    (event,) = (await psp.provider.verify(headers, body, signed_at_s)).events
    assert event is not None
    assert (event.kind, event.key, event.charge_id) == ("charge.authorised", payment.key, charge.id)
    with pytest.raises(InvalidWebhook, match="signature_expired"):
        await psp.provider.verify(headers, body, signed_at_s + TOLERANCE_S + 1)
    with pytest.raises(InvalidWebhook, match="signature_wrong"):
        await psp.provider.verify(headers, body.replace(charge.id.encode(), b"ch_0000000009"), signed_at_s)
    other = SandboxProvider(psp.session, psp.url, "", [SECRET])
    with pytest.raises(InvalidWebhook, match="signature_wrong"):
        await other.verify(headers, body, signed_at_s)


def signature_headers(body: bytes) -> CIMultiDict[str]:
    return CIMultiDict(sign([SECRET], "evt_1", body, NOW_S))


async def test_signed_but_malformed_webhooks_are_rejected() -> None:
    async with aiohttp.ClientSession() as session:
        provider = SandboxProvider(session, "http://127.0.0.1", "", [SECRET])
        for body in (b"", b"{", b"[]", b'{"id": 1}', b"\xff"):
            with pytest.raises(InvalidWebhook, match="body_invalid"):
                await provider.verify(signature_headers(body), body, NOW_S)
        # Other applications may share the provider account and use their own keys.
        body = b'{"id":"evt_1","type":"charge.authorised","key":"subscription 5","charge":"ch_1","created_ms":1}'
        assert not (await provider.verify(signature_headers(body), body, NOW_S)).events
        for secrets in ([], [""], [SECRET, ""]):
            with pytest.raises(ValueError):
                SandboxProvider(session, "http://127.0.0.1", "", secrets)


# --- rejections and inconclusive responses ----------------------------------------------------------------------------


async def test_invalid_api_key_rejects_requests_and_leaves_lookups_unknown(psp: Psp) -> None:
    unauthorised = psp.connect(api_key="sk_other")
    payment = payment_request()
    with pytest.raises(ProviderRefused) as rejected:
        await unauthorised.authorise(payment)
    assert rejected.value.code == "unauthorised"
    with pytest.raises(ProviderUnknown) as unknown:
        await unauthorised.find(Lookup(payment.key))
    assert unknown.value.code == "lookup_failed"
    assert await psp.provider.find(Lookup(payment.key)) is None


@asynccontextmanager
async def stub_provider(
    status: int, body: bytes, **headers: str
) -> AsyncIterator[tuple[SandboxProvider, list[web.Request]]]:
    """Yield an adapter whose server always sends the given response, and the list of requests received."""
    requests: list[web.Request] = []

    async def respond(request: web.Request) -> web.Response:
        requests.append(request)
        return web.Response(status=status, body=body, headers=headers)

    app = web.Application()
    app.router.add_route("*", "/{path:.*}", respond)
    async with TestServer(app) as server, aiohttp.ClientSession() as session:
        url = str(server.make_url("/"))
        yield SandboxProvider(session, url, "sk", [SECRET], timeout_s=10.0), requests


ERROR = b'{"error":{"code":"some_rule","message":"No"}}'
CHARGE = (
    b'{"id":"ch_1","key":"1:1:authorise","status":"%s","currency":"EUR","authorised":%d,"captured":%d,"refunded":0,'
    b'"decline_code":"","action_url":""}'
)
OPERATION = b'{"kind":"%s","http_status":201,"charge":%s,"refund":null}'


@pytest.mark.parametrize(
    ("status", "body", "code"),
    [
        (500, ERROR, "provider_failed"),
        (503, b"", "provider_failed"),
        (408, ERROR, "provider_failed"),
        (404, b"<html>", "provider_failed"),  # not from the provider itself
        (400, b"{}", "provider_failed"),
        (302, b"", "provider_failed"),
        (201, b"", "answer_invalid"),
        (201, b"\xff", "answer_invalid"),
        (201, b"{}", "answer_invalid"),
        (201, OPERATION % (b"authorise", b"null"), "answer_invalid"),
        (201, OPERATION % (b"refund", CHARGE % (b"captured", 5, 5)), "answer_invalid"),
        (201, OPERATION % (b"authorise", CHARGE % (b"captured", 5, 6)), "answer_invalid"),
        (201, OPERATION % (b"authorise", CHARGE % (b"strange", 0, 0)), "answer_invalid"),
        (201, OPERATION % (b"authorise", CHARGE % (b"requires_action", 0, 0)), "answer_invalid"),
        (201, b" " * (adapter.RESPONSE_BYTES_MAX + 1), "answer_too_large"),
    ],
)
async def test_ambiguous_response_raises_provider_unknown(status: int, body: bytes, code: str) -> None:
    async with stub_provider(status, body, Location="/elsewhere") as (provider, requests):
        with pytest.raises(ProviderUnknown) as caught:
            await provider.authorise(payment_request())
        assert caught.value.code == code
        assert len(requests) == 1  # neither retried nor redirected


@pytest.mark.parametrize(("status", "is_retryable"), [(400, False), (409, False), (422, False), (429, True)])
async def test_definite_rejection_raises_provider_refused(status: int, is_retryable: bool) -> None:
    async with stub_provider(status, ERROR) as (provider, requests):
        with pytest.raises(ProviderRefused) as caught:
            await provider.authorise(payment_request())
        assert (caught.value.code, caught.value.is_retryable) == ("some_rule", is_retryable)
        assert len(requests) == 1
        with pytest.raises(ProviderUnknown):  # a rejected lookup says nothing about the charge
            await provider.find(Lookup("1:1:authorise"))


async def test_adapter_sends_expected_headers_and_escapes_paths() -> None:
    async with stub_provider(201, OPERATION % (b"authorise", CHARGE % (b"authorised", 5, 0))) as (provider, requests):
        payment = payment_request()
        parent = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01"
        await provider.authorise(payment, traceparent=parent)
        await provider.void(Void(key=operation_key(payment, Operation.VOID), charge="ch/../1?x"))
        first, second = requests
        assert first.headers["Idempotency-Key"] == payment.key
        assert first.headers["traceparent"] == parent
        assert first.headers["Authorization"] == "Bearer sk"
        assert second.rel_url.raw_path == "/v1/charges/ch%2F..%2F1%3Fx/void"
        assert "traceparent" not in second.headers


async def test_unreachable_provider_raises_provider_unknown() -> None:
    (port,) = free_ports(1)
    async with aiohttp.ClientSession() as session:
        provider = SandboxProvider(session, f"http://127.0.0.1:{port}", "sk", [SECRET])
        with pytest.raises(ProviderUnknown) as caught:
            await provider.authorise(payment_request())
        assert caught.value.code == "connection_lost"
        for call in (provider.find(Lookup("1:1:authorise")), provider.charges(), provider.refunds()):
            with pytest.raises(ProviderUnknown):
                await call
