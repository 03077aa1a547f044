from __future__ import annotations

import json
import time
from collections import Counter
from pathlib import Path
from typing import Any

import pytest
from standardwebhooks import Webhook

from demo.sandbox import webhooks
from services.orders.providers.provider import Capture, Operation, Refund, RequiresAction, Void
from tests.support.shop.psp import WEBHOOK_SECRET, Psp, operation_key, payment_request


async def test_each_change_sends_one_webhook(tmp_path: Path) -> None:
    async with Psp(tmp_path) as psp:
        payment = payment_request()
        declined = payment_request("tok_declined")
        voided = payment_request()
        needs_action = payment_request("tok_requires_action")
        charge = await psp.authorise(payment)
        fields: dict[str, Any] = {"charge": charge.id, "currency": "EUR"}
        await psp.provider.capture(Capture(key=operation_key(payment, Operation.CAPTURE), amount=600, **fields))
        await psp.provider.refund(Refund(key=operation_key(payment, Operation.REFUND), amount=600, **fields))
        await psp.provider.authorise(declined)
        other = await psp.authorise(voided)
        await psp.provider.void(Void(key=operation_key(voided, Operation.VOID), charge=other.id))
        action = await psp.provider.authorise(needs_action)
        assert isinstance(action, RequiresAction)
        async with psp.session.post(action.url, data={"decision": "refuse"}):
            pass
        await psp.wait_for_webhooks(delivered=7)
        # A duplicate request sends no further webhook.
        await psp.provider.authorise(payment)
        assert Counter(psp.merchant.events) == Counter(
            {
                ("charge.authorised", payment.key): 1,
                ("charge.captured", operation_key(payment, Operation.CAPTURE)): 1,
                ("refund.succeeded", operation_key(payment, Operation.REFUND)): 1,
                ("charge.declined", declined.key): 1,
                ("charge.authorised", voided.key): 1,
                ("charge.voided", operation_key(voided, Operation.VOID)): 1,
                ("charge.declined", needs_action.key): 1,
            }
        )
        assert (await psp.counts("webhooks"))["delivered"] == 7


async def test_rejected_webhook_is_retried(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(webhooks, "BACKOFF_MIN_S", 0.01)
    async with Psp(tmp_path) as psp:
        psp.merchant.statuses = [500, 302, 404]
        await psp.authorise(payment_request())
        await psp.wait_for_webhooks(delivered=1, failed_attempts=3)
        assert len({json.loads(body)["id"] for _, body in psp.merchant.deliveries}) == 1
        for headers, body in psp.merchant.deliveries:
            Webhook(WEBHOOK_SECRET).verify(body, dict(headers))


async def test_webhook_is_abandoned_after_max_attempts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(webhooks, "BACKOFF_MIN_S", 0.001)
    monkeypatch.setattr(webhooks, "ATTEMPTS_MAX", 3)
    async with Psp(tmp_path) as psp:
        psp.merchant.statuses = [503] * 3
        await psp.authorise(payment_request())
        await psp.wait_for_webhooks(given_up=1, failed_attempts=3)
    async with Psp(tmp_path) as psp:  # after a restart it is not sent again
        await psp.wait_for_webhooks(waiting=0)
        assert psp.merchant.deliveries == []


async def test_webhook_queue_is_bounded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(webhooks, "PENDING_EVENTS_MAX", 2)
    async with Psp(tmp_path, late_ms=600_000) as psp:
        for _ in range(3):
            await psp.authorise(payment_request("tok_webhook_late"))
        await psp.wait_for_webhooks(waiting=2, overflown=1)


async def test_tokens_can_duplicate_or_drop_webhooks(tmp_path: Path) -> None:
    async with Psp(tmp_path) as psp:
        await psp.authorise(payment_request("tok_webhook_lost"))
        duplicated = payment_request("tok_webhook_duplicate")
        await psp.authorise(duplicated)
        await psp.merchant.wait_for_deliveries(2)
        await psp.wait_for_webhooks(delivered=1, lost=1)
        assert psp.merchant.events == [("charge.authorised", duplicated.key)] * 2
        assert len({json.loads(body)["id"] for _, body in psp.merchant.deliveries}) == 1
        assert await psp.counts("failures") == {"webhook_lost": 1, "webhook_duplicate": 1}


async def test_tokens_can_delay_or_reorder_webhooks(tmp_path: Path) -> None:
    async with Psp(tmp_path, late_ms=600_000) as psp:
        overtaken = payment_request("tok_webhook_reordered")
        late = payment_request("tok_webhook_late")
        normal = payment_request()
        for payment in (overtaken, late):
            await psp.authorise(payment)
        await psp.wait_for_webhooks(waiting=2)
        await psp.authorise(normal)
        await psp.merchant.wait_for_deliveries(2)

        await psp.request("PUT", "/control/failures", json={"late_ms": 400})  # `late` keeps its long delay
        slightly_late = payment_request("tok_webhook_late")
        started = time.monotonic()
        await psp.authorise(slightly_late)
        await psp.merchant.wait_for_deliveries(3)
        assert [key for _, key in psp.merchant.events] == [normal.key, overtaken.key, slightly_late.key]
        assert time.monotonic() - started >= 0.39  # uvloop's timers are rounded to milliseconds


async def test_reordered_webhook_is_sent_even_if_none_follows(tmp_path: Path) -> None:
    async with Psp(tmp_path, late_ms=20) as psp:
        await psp.authorise(payment_request("tok_webhook_reordered"))
        await psp.merchant.wait_for_deliveries(1)
