from __future__ import annotations

import asyncio
import json
import time
from collections import Counter
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web

from demo.sandbox.adapter import SandboxProvider
from demo.sandbox.connection_faults import ConnectionFaults
from demo.sandbox.failures import CARDS, REQUEST_FAILURES, TOKENS, Failure, Failures, Plan, Settings
from demo.sandbox.records import OperationKind
from services.orders.providers.provider import (
    Authorise,
    Capture,
    Declined,
    Lookup,
    Operation,
    ProviderRefused,
    ProviderUnknown,
    Refund,
    Result,
    Succeeded,
    Void,
)
from services.shared.emails.rendering import SHOP_URL
from tests.support.shop.psp import API_KEY, Psp, operation_key, payment_request, wait_for_result

EUR = {"amount": 100, "currency": "EUR"}
FAILURES_BEFORE_EFFECT = (Failure.TIMEOUT_BEFORE, Failure.ERROR_BEFORE, Failure.RESET_BEFORE)
FAILURES_AFTER_EFFECT = (Failure.TIMEOUT_AFTER, Failure.ERROR_AFTER, Failure.RESET_AFTER)


async def test_requests_without_api_key_are_rejected(tmp_path: Path) -> None:
    async with Psp(tmp_path) as psp:
        for headers in ({}, {"Authorization": "Bearer x"}, {"Authorization": API_KEY}, {"Authorization": "Bearer é"}):
            for path in ("/v1/charges", "/v1/operations?key=1", "/control/counts", "/nowhere"):
                async with psp.session.get(psp.url + path, headers=headers) as response:
                    assert response.status == 401
                    assert (await response.json())["error"]["code"] == "unauthorised"
        async with psp.session.get(psp.url + "/readyz") as response:
            assert response.status == 200
        assert (await psp.request("GET", "/nowhere"))[0] == 404
        assert (await psp.request("PUT", "/v1/charges"))[0] == 405


@pytest.mark.parametrize(
    ("body", "status", "code"),
    [
        (b"{", 400, "malformed_json"),
        (b"\xff", 400, "malformed_json"),
        (b"[]", 422, "invalid_body"),
        (b'{"amount":0,"currency":"EUR","token":"tok_ok","reference":"r"}', 422, "invalid_body"),
        (b'{"amount":1.5,"currency":"EUR","token":"tok_ok","reference":"r"}', 422, "invalid_body"),
        (b'{"amount":1,"currency":"eur","token":"tok_ok","reference":"r"}', 422, "invalid_body"),
        (b'{"amount":1,"currency":"EUR","token":"tok_ok","reference":"r","more":1}', 422, "invalid_body"),
        (
            b'{"amount":1,"currency":"EUR","token":"tok_ok","reference":"r","return_url":"javascript:1"}',
            422,
            "invalid_body",
        ),
        (b" " * 20_000, 413, "http"),
    ],
)
async def test_invalid_body_is_rejected(tmp_path: Path, body: bytes, status: int, code: str) -> None:
    async with Psp(tmp_path) as psp:
        actual_status, response = await psp.request("POST", "/v1/charges", data=body, headers={"Idempotency-Key": "k"})
        assert (actual_status, response["error"]["code"]) == (status, code)
        assert (await psp.counts("books"))["charges"] == 0


async def test_valid_idempotency_key_is_required(tmp_path: Path) -> None:
    async with Psp(tmp_path) as psp:
        body = {**EUR, "token": "tok_ok", "reference": "r"}
        for headers in ({}, {"Idempotency-Key": ""}, {"Idempotency-Key": "k" * 256}, {"Idempotency-Key": "a b"}):
            status, response = await psp.request("POST", "/v1/charges", json=body, headers=headers)
            assert (status, response["error"]["code"]) == (400, "idempotency_key")
        assert (await psp.request("GET", "/v1/operations"))[0] == 400


async def test_charges_and_refunds_can_be_fetched_and_paginated(tmp_path: Path) -> None:
    async with Psp(tmp_path) as psp:
        payment = payment_request()
        charge = await psp.authorise(payment)
        assert (await psp.request("GET", f"/v1/charges/{charge.id}"))[1]["key"] == payment.key
        assert (await psp.request("GET", "/v1/charges/ch_9"))[0] == 404
        assert (await psp.request("GET", "/v1/refunds/re_9"))[0] == 404
        fields: dict[str, Any] = {"charge": charge.id, "amount": 1000, "currency": "EUR"}
        await psp.provider.capture(Capture(key=operation_key(payment, Operation.CAPTURE), **fields))
        await psp.provider.refund(Refund(key=operation_key(payment, Operation.REFUND), **fields))
        refund = (await psp.request("GET", "/v1/refunds/re_0000000001"))[1]
        assert (refund["charge"], refund["amount"], refund["status"]) == (charge.id, 1000, "succeeded")
        await psp.authorise(payment_request())
        status, page = await psp.request("GET", "/v1/charges?limit=1")
        assert (status, len(page["data"]), page["has_more"]) == (200, 1, True)
        _, page = await psp.request("GET", f"/v1/charges?limit=1&starting_after={charge.id}")
        assert (len(page["data"]), page["has_more"]) == (1, False)
        for query in ("limit=0", "limit=101", "limit=x", "limits=1"):
            assert (await psp.request("GET", f"/v1/charges?{query}"))[0] == 400


async def test_tokenising_a_card_needs_no_api_key(tmp_path: Path) -> None:
    async with Psp(tmp_path) as psp:
        for card, token in CARDS.items():
            async with psp.session.post(f"{psp.url}/v1/tokens", json={"card": f"{card[:4]} {card[4:]}"}) as response:
                assert (response.status, await response.json()) == (201, {"token": token})
        async with psp.session.post(f"{psp.url}/v1/tokens", json={"card": "4111111111111111"}) as response:
            assert response.status == 422
        assert set((await psp.request("GET", "/control/tokens"))[1]) == set(TOKENS) >= set(CARDS.values())


async def test_operations_invalid_for_the_charge_are_rejected(tmp_path: Path) -> None:
    async with Psp(tmp_path) as psp:
        payment = payment_request(amount=1000)
        charge = await psp.authorise(payment)

        async def assert_rejected(call: Any, code: str) -> None:
            with pytest.raises(ProviderRefused) as caught:
                await call
            assert caught.value.code == code

        def capture(number: int, amount: int, currency: str = "EUR") -> Any:
            key = operation_key(payment, Operation.CAPTURE, number)
            return psp.provider.capture(Capture(key=key, charge=charge.id, amount=amount, currency=currency))

        def refund(number: int, amount: int, currency: str = "EUR") -> Any:
            key = operation_key(payment, Operation.REFUND, number)
            return psp.provider.refund(Refund(key=key, charge=charge.id, amount=amount, currency=currency))

        await assert_rejected(refund(1, 1), "charge_state")
        await assert_rejected(capture(1, 1001), "amount_too_large")
        await assert_rejected(capture(2, 1, "USD"), "currency_mismatch")
        await capture(3, 700)
        await assert_rejected(capture(4, 300), "charge_state")
        await assert_rejected(
            psp.provider.void(Void(key=operation_key(payment, Operation.VOID), charge=charge.id)), "charge_state"
        )
        await assert_rejected(refund(2, 701), "amount_too_large")
        await assert_rejected(refund(3, 1, "USD"), "currency_mismatch")
        await refund(4, 700)
        await assert_rejected(refund(5, 1), "amount_too_large")
        # Rejections are replayed too, so a delayed duplicate has no effect even if the state has since changed.
        await assert_rejected(refund(1, 1), "charge_state")
        void_unknown_charge = Void(key=operation_key(payment, Operation.VOID, 2), charge="ch_0000000009")
        await assert_rejected(psp.provider.void(void_unknown_charge), "not_found")
        (entry,) = await psp.provider.charges()
        assert (entry.charge.authorised, entry.charge.captured, entry.charge.refunded) == (1000, 700, 700)


async def test_action_page_redirects_to_return_url(tmp_path: Path) -> None:
    async with Psp(tmp_path) as psp:
        body = {**EUR, "token": "tok_requires_action", "reference": "<b>", "return_url": "https://shop.test/back?o=1"}
        status, response = await psp.request("POST", "/v1/charges", json=body, headers={"Idempotency-Key": "k"})
        assert status == 201
        url = response["charge"]["action_url"]
        async with psp.session.get(url) as page:
            assert "&lt;b&gt;" in await page.text()
        form = "application/x-www-form-urlencoded"
        for data, content_type in ((b"decision=maybe", form), (b"\xff", form), (b"a", f"{form}; charset=none")):
            async with psp.session.post(url, data=data, headers={"Content-Type": content_type}) as rejection:
                assert rejection.status == 422
        async with psp.session.post(url, data={"decision": "approve"}, allow_redirects=False) as redirect:
            assert (redirect.status, redirect.headers["Location"]) == (303, "https://shop.test/back?o=1")


@pytest.mark.parametrize("decision", ["approve", "refuse"])
async def test_bank_pages_link_back_to_the_shop(tmp_path: Path, decision: str) -> None:
    async def assert_links_to(target: str, status: int, method: str, url: str, headers: dict | None = None) -> None:
        data = {"decision": decision}
        async with psp.session.request(method, url, data=data, headers=headers, allow_redirects=False) as page:
            assert (page.status, page.content_type) == (status, "text/html")
            assert f'<a href="{target}">Back to the shop</a>' in await page.text()

    async with Psp(tmp_path) as psp:
        for mode, return_url, target in (
            ("qr", 'https://shop.test/"', "https://shop.test/&quot;"),
            ("page", "", SHOP_URL),
        ):
            body = {**EUR, "token": "", "reference": "r", "mode": mode, "return_url": return_url}
            _, response = await psp.request("POST", "/v1/charges", json=body, headers={"Idempotency-Key": mode})
            for method in ("GET", "POST", "GET"):
                await assert_links_to(target, 200, method, response["charge"]["action_url"])
        for method, path in (("GET", "guess"), ("POST", "guess"), ("GET", ""), ("GET", "a/b")):
            await assert_links_to(SHOP_URL, 404, method, f"{psp.url}/actions/{path}")
        await assert_links_to(SHOP_URL, 401, "GET", f"{psp.url}/act", {"Accept": "text/html"})


async def test_duplicate_requests_create_one_charge(tmp_path: Path) -> None:
    async with Psp(tmp_path) as psp:
        payment = payment_request()
        body = {"amount": 1000, "currency": "EUR", "token": "tok_ok", "reference": "Order 0A2C-4E6G"}

        async def post_charge() -> tuple[bytes, bool]:
            headers = {"Authorization": f"Bearer {API_KEY}", "Idempotency-Key": payment.key}
            async with psp.session.post(f"{psp.url}/v1/charges", json=body, headers=headers) as response:
                assert response.status == 201
                return await response.read(), "Idempotent-Replayed" in response.headers

        responses = [*await asyncio.gather(*(post_charge() for _ in range(50))), await post_charge()]
        assert len({response for response, _ in responses}) == 1
        assert Counter(replayed for _, replayed in responses) == {False: 1, True: 50}
        assert (await psp.counts("books")) == {"charges": 1, "refunds": 0, "operations": 1}
        # Later operations replay their own responses, and leave the first response unchanged.
        charge = json.loads(responses[0][0])["charge"]["id"]
        capture = Capture(key=operation_key(payment, Operation.CAPTURE), charge=charge, amount=400, currency="EUR")
        refund = Refund(key=operation_key(payment, Operation.REFUND), charge=charge, amount=300, currency="EUR")
        assert len({await call for call in [psp.provider.capture(capture) for _ in range(5)]}) == 1
        assert len({await call for call in [psp.provider.refund(refund) for _ in range(5)]}) == 1
        assert await post_charge() == (responses[0][0], True)
        (entry,) = await psp.provider.charges()
        assert (entry.charge.captured, entry.charge.refunded) == (400, 300)


async def test_key_reused_for_different_request_is_rejected(tmp_path: Path) -> None:
    async with Psp(tmp_path) as psp:
        payment = payment_request(amount=1000)
        charge = await psp.authorise(payment)
        body = {"currency": "EUR", "token": "tok_ok", "reference": "Order 0A2C-4E6G"}
        for path, other_body in (
            ("/v1/charges", {**body, "amount": 1001}),
            (f"/v1/charges/{charge.id}/captures", {"amount": 1000, "currency": "EUR"}),
        ):
            status, response = await psp.request(
                "POST", path, json=other_body, headers={"Idempotency-Key": payment.key}
            )
            assert (status, response["error"]["code"]) == (409, "idempotency_key_reused")
        (entry,) = await psp.provider.charges()
        assert (entry.charge.authorised, entry.charge.captured) == (1000, 0)


@pytest.mark.parametrize("failure", [*FAILURES_BEFORE_EFFECT, *FAILURES_AFTER_EFFECT])
@pytest.mark.idle_clock
async def test_authorisation_retried_after_failure_charges_once(tmp_path: Path, failure: Failure) -> None:
    async with Psp(tmp_path) as psp:
        payment = payment_request(f"tok_{failure}")
        with pytest.raises(ProviderUnknown):
            await psp.short_timeout_provider.authorise(payment)
        assert (await psp.counts("failures")) == {failure: 1}
        before_retry = await psp.provider.find(Lookup(payment.key))
        assert (before_retry is not None) == (failure in FAILURES_AFTER_EFFECT)
        retry_result = await psp.provider.authorise(payment)
        assert isinstance(retry_result, Succeeded)
        assert before_retry in (None, retry_result)
        assert len(await psp.provider.charges()) == 1


@pytest.mark.parametrize("operation", [Operation.CAPTURE, Operation.VOID, Operation.REFUND])
@pytest.mark.parametrize("failure", [Failure.TIMEOUT_AFTER, Failure.RESET_BEFORE])
@pytest.mark.idle_clock
async def test_later_operation_retried_after_failure_applies_once(
    tmp_path: Path, operation: Operation, failure: Failure
) -> None:
    async with Psp(tmp_path) as psp:
        payment = payment_request(f"tok_{operation}_{failure}", 1000)
        charge = await psp.authorise(payment)
        fields: dict[str, Any] = {"charge": charge.id, "amount": 1000, "currency": "EUR"}
        if operation is Operation.REFUND:
            await psp.provider.capture(Capture(key=operation_key(payment, Operation.CAPTURE), **fields))
        key = operation_key(payment, operation)

        async def send(provider: SandboxProvider) -> Result:
            if operation is Operation.VOID:
                return await provider.void(Void(key=key, charge=charge.id))
            if operation is Operation.CAPTURE:
                return await provider.capture(Capture(key=key, **fields))
            return await provider.refund(Refund(key=key, **fields))

        with pytest.raises(ProviderUnknown):
            await send(psp.short_timeout_provider)
        assert (await psp.provider.find(Lookup(key)) is not None) == (failure in FAILURES_AFTER_EFFECT)
        result = await send(psp.provider)
        assert isinstance(result, Succeeded)
        assert await psp.provider.find(Lookup(key)) == result
        assert result.charge.refunded == (1000 if operation is Operation.REFUND else 0)


@pytest.mark.idle_clock
async def test_request_can_take_effect_after_caller_times_out(tmp_path: Path) -> None:
    """An empty lookup does not prove that the request will never take effect. Only a retry settles the outcome."""
    async with Psp(tmp_path, late_ms=600) as psp:
        abandoned = payment_request("tok_acts_late")
        retried = payment_request("tok_acts_late")
        for payment in (abandoned, retried):
            with pytest.raises(ProviderUnknown):
                await psp.connect(timeout_s=0.1).authorise(payment)
            assert await psp.provider.find(Lookup(payment.key)) is None
        retry_result = await psp.provider.authorise(retried)
        assert isinstance(await wait_for_result(psp.provider, abandoned.key), Succeeded)
        assert await psp.provider.find(Lookup(retried.key)) == retry_result
        assert len(await psp.provider.charges()) == 2


@pytest.mark.idle_clock
async def test_slow_token_delays_response_but_not_charge(tmp_path: Path) -> None:
    async with Psp(tmp_path, slow_ms=60_000) as psp:
        payment = payment_request("tok_slow")
        with pytest.raises(ProviderUnknown):
            await psp.short_timeout_provider.authorise(payment)
        assert isinstance(await psp.provider.find(Lookup(payment.key)), Succeeded)
        await psp.request("PUT", "/control/failures", json={"slow_ms": 50})
        started = time.monotonic()
        await psp.authorise(payment_request("tok_slow"))
        assert time.monotonic() - started >= 0.05


async def test_failure_settings_are_validated_and_stored(tmp_path: Path) -> None:
    async with Psp(tmp_path, seed=7) as psp:
        _, before = await psp.request("GET", "/control/failures")
        assert (before["seed"], before["rates"]) == (7, {})
        rates = {"decline": 1.0, "timeout_before": 0.5, "webhook_lost": 0.5}
        status, settings = await psp.request("PUT", "/control/failures", json={"seed": 8, "rates": rates})
        assert (status, settings["seed"], settings["rates"]) == (200, 8, rates)
        for invalid_settings in (
            {"rates": {"nonsense": 0.5}},
            {"rates": {"slow": 1.1}},
            {"rates": {"slow": 0.6, "error_after": 0.6}},
            {"hold_ms": -1},
            {"speed": 1},
        ):
            assert (await psp.request("PUT", "/control/failures", json=invalid_settings))[0] == 422
        assert (await psp.request("GET", "/control/failures"))[1] == settings


@pytest.mark.parametrize("failure", [Failure.ERROR_BEFORE, Failure.RESET_AFTER])
async def test_failure_rate_of_one_spares_only_control_and_list_endpoints(tmp_path: Path, failure: Failure) -> None:
    async with Psp(tmp_path, rates={failure: 1.0}) as psp:
        payment = payment_request()
        for number in (1, 2):
            with pytest.raises(ProviderUnknown):
                await psp.provider.authorise(payment)
            assert await psp.counts("failures") == {failure: number}  # the adapter did not retry by itself
        with pytest.raises(ProviderUnknown):
            await psp.provider.find(Lookup(payment.key))
        assert len(await psp.provider.charges()) == (1 if failure in FAILURES_AFTER_EFFECT else 0)
        await psp.request("PUT", "/control/failures", json={})
        await psp.authorise(payment)
        assert len(await psp.provider.charges()) == 1


async def test_random_decline_is_replayed_on_retry(tmp_path: Path) -> None:
    async with Psp(tmp_path, rates={"decline": 1.0}) as psp:
        payment = payment_request()
        declined = await psp.provider.authorise(payment)
        assert isinstance(declined, Declined)
        await psp.request("PUT", "/control/failures", json={})
        assert await psp.provider.authorise(payment) == declined


def test_failures_are_determined_by_seed() -> None:
    def draw_failures(seed: int, keys: list[str]) -> dict[str, list[Failure | None]]:
        failures = Failures(Settings(seed=seed, rates=dict.fromkeys(REQUEST_FAILURES, 0.1)))
        return {key: [failures.for_request(key, OperationKind.AUTHORISE, Plan()) for _ in range(3)] for key in keys}

    keys = [f"{number}:1:authorise" for number in range(1000)]
    assert draw_failures(1, keys) == draw_failures(1, keys[::-1])
    assert draw_failures(1, keys) != draw_failures(2, keys)
    counts = Counter(failure for draws in draw_failures(1, keys).values() for failure in draws)
    # Allow five standard deviations, each about 16 for 3,000 draws with probability 0.1.
    assert all(abs(counts[failure] - 300) < 82 for failure in REQUEST_FAILURES), counts


async def test_retries_under_all_failures_create_one_charge_per_key(tmp_path: Path) -> None:
    rates = dict.fromkeys(REQUEST_FAILURES, 0.08) | {"decline": 0.2}
    async with Psp(tmp_path, seed=3, rates=rates, hold_ms=20, late_ms=20, slow_ms=20) as psp:

        async def pay(payment: Authorise) -> Result:
            for _ in range(100):
                try:
                    return await psp.provider.authorise(payment)
                except ProviderUnknown:
                    pass
            raise AssertionError("the payment failed 100 times in a row")

        payments = [payment_request() for _ in range(100)]
        results = await asyncio.gather(*(pay(payment) for payment in payments))
        entries = await psp.provider.charges()
        assert sorted(entry.key for entry in entries) == sorted(payment.key for payment in payments)
        by_key = {entry.key: entry.charge for entry in entries}
        for payment, result in zip(payments, results, strict=True):
            assert isinstance(result, Succeeded | Declined)
            assert by_key[payment.key].authorised == (1000 if isinstance(result, Succeeded) else 0)
        assert set(await psp.counts("failures")) == set(rates)


async def test_thousands_of_delayed_responses_wait_concurrently() -> None:
    faults = ConnectionFaults()
    held = [asyncio.create_task(faults.pause(600_000)) for _ in range(3000)]
    await faults.pause(0)  # lets the other tasks start
    assert not any(task.done() for task in held)
    await faults.close(web.Application())
    await asyncio.gather(*held)
