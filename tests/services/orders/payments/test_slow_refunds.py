"""A refund that stays pending is polled daily, and needs attention only after ten days."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest

import kvstore
from services.orders.migrations import MIGRATIONS
from services.orders.order import order_store
from services.orders.payments import payment_jobs
from services.orders.providers.provider import DeclineCode, Declined, Pending
from services.shared.store import migrations
from services.shared.store.ids import now_ms
from services.shared.store.owners import Service
from services.shared.store.records import encode
from services.shared.work import jobs
from tests.support.shop.job_runs import create_job_run, decode_job
from tests.support.shop.paid_shop import PaidShop
from tests.support.shop.programs import client_for

pytestmark = pytest.mark.integration

QUEUE = jobs.queue_of(Service.ORDERS)
DAY_MS = 24 * 3_600_000


class SlowRefund:
    """Runs the refund jobs of a cancelled order on a simulated clock. `find` replaces the provider's lookup."""

    def __init__(self, paid_shop: PaidShop, order: dict[str, Any]) -> None:
        self.paid_shop = paid_shop
        self.store = paid_shop.shop.store
        self.order = order
        self.now_ms = now_ms()
        self.find = AsyncMock(return_value=Pending("ch"))

    async def queued_jobs(self) -> list[kvstore.Record]:
        return [record async for record in self.store.scan(prefix=QUEUE.jobs_prefix) if b"/refund/" in record.key]

    async def advance(self, days: int) -> None:
        end_ms = self.now_ms + days * DAY_MS
        while (records := await self.queued_jobs()) and (due_ms := decode_job(records[0].value).due_ms) <= end_ms:
            self.now_ms = max(self.now_ms, due_ms)
            await self.paid_shop.worker.attempt(create_job_run(self.store, Service.ORDERS, records[0]))
        self.now_ms = end_ms

    async def receive_webhook(self) -> None:
        await self.store.txn(success=[jobs.put(Service.ORDERS, "refund", f"{self.order['id']}-1", once=True)])
        await self.advance(days=0)

    async def problems(self) -> tuple[list[str], int]:
        """Return the order's attention codes and the number of dead letters."""
        dead_letters = await self.store.range(prefix=QUEUE.parked_prefix, count_only=True)
        return await self.paid_shop.attention_codes(self.order), dead_letters.count


@pytest.fixture
async def refund(store: kvstore.Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[SlowRefund]:
    async with PaidShop(store, tmp_path, webhooks=False) as paid_shop:
        await paid_shop.shop.stock(paid_shop.staff, "cup", 10)
        order = await paid_shop.place_paid_order()
        await paid_shop.stop_workers()
        await paid_shop.post_ok(paid_shop.buyer, f"/v1/orders/{order['id']}/cancel", {"reason": "too big"})
        refund = SlowRefund(paid_shop, order)
        monkeypatch.setattr(paid_shop.provider, "find", refund.find)
        for module in (jobs, order_store, payment_jobs):
            monkeypatch.setattr(module, "now_ms", lambda: refund.now_ms)
        yield refund


@pytest.mark.parametrize("succeeds", [True, False])
async def test_refund_is_polled_daily_and_flagged_only_while_overdue(refund: SlowRefund, succeeds: bool) -> None:
    await refund.advance(days=1)
    assert await refund.problems() == ([], 0)
    await refund.receive_webhook()  # must not start a second series of polls
    refund.find.reset_mock()
    await refund.advance(days=8)
    assert (refund.find.call_count, await refund.problems()) == (8, ([], 0))
    await refund.advance(days=1)
    assert await refund.problems() == (["refund_overdue"], 0)
    await refund.advance(days=QUEUE.attempts_max)
    assert await refund.problems() == (["refund_overdue"], 0)
    assert (await refund.paid_shop.event_types(refund.order)).count("order.needs_attention") == 1
    await refund.paid_shop.assert_audit_clean()

    # Without a result, the refund is sent to the sandbox, where it succeeds.
    if succeeds:
        refund.find.side_effect = refund.paid_shop.books.find
    else:
        refund.find.return_value = Declined(DeclineCode.REFUND_FAILED, "no funds", "ch")
    await refund.advance(days=1)
    assert await refund.problems() == ([] if succeeds else ["refund_failed"], 0)
    assert await refund.queued_jobs() == []
    await refund.paid_shop.assert_audit_clean()


@pytest.mark.parametrize("has_succeeded", [True, False])
async def test_startup_removes_old_dead_letters_and_flags(
    store: kvstore.Client, refund: SlowRefund, monkeypatch: pytest.MonkeyPatch, has_succeeded: bool
) -> None:
    unpaid = await refund.paid_shop.place_order()
    await refund.paid_shop.pay(unpaid)
    await order_store.OrderStore(store).apply(unpaid["id"], lambda draft: draft.add_attention_code("provider_pending"))
    await store.put(MIGRATIONS.position_key, encode(migrations.Position(14)))
    with monkeypatch.context() as patch:  # 3.2.0 never switched to daily polls
        patch.setattr(payment_jobs, "_REFUND_BACKOFF_AGE_MAX_MS", 365 * DAY_MS)
        await refund.advance(days=11)
    assert await refund.problems() == (["provider_pending"], 1)
    if has_succeeded:
        refund.find.side_effect = refund.paid_shop.books.find
        await refund.receive_webhook()

    await asyncio.gather(*(MIGRATIONS.run(client_for(store, name)) for name in ("orders", "worker")))
    assert not (await store.range(prefix=b"orders/migration/skipped/")).records
    await refund.advance(days=0)
    assert await refund.problems() == ([] if has_succeeded else ["refund_overdue"], 0)
    assert await refund.paid_shop.attention_codes(unpaid) == ["provider_pending"]
