"""Recurring work resumes after a clock that was ahead has been corrected."""

from __future__ import annotations

import asyncio
from unittest.mock import AsyncMock, Mock, patch

import pytest

import kvstore
from bench.rig.cluster import until
from bench.rig.patience import PATIENCE_S
from services.contracts.shop import AlertKind
from services.orders import schedules
from services.orders.payments import reconciliation_rounds
from services.orders.payments.inbox import INBOX_TTL_S, Inbox
from services.orders.payments.lost_webhooks import CHANGES_JOB, ensure_polling_jobs, read_changes
from services.orders.payments.reconciliation_rounds import (
    RECONCILE_JOB,
    ROUND_INTERVAL_MS,
    ensure_reconciliation_jobs,
    reconcile_page,
)
from services.orders.providers.provider import ChangesPage
from services.orders.records.alerts import put_alert, put_store_alarm, recent_alerts, recent_store_alarms
from services.orders.records.public_events import EVENT_LOG, shop_notice_entries
from services.orders.records.settings import StoredOwner, owner_write
from services.shared.events import log
from services.shared.store.ids import IdGenerator, first_id, now_ms
from services.shared.store.owners import Service
from services.shared.work import jobs
from services.users.authentication.signing_keys import RETIRED_KEY_TTL_S, SigningKeys
from tests.services.clocks import DAY_S, YEAR_S, clock_ahead
from tests.services.orders.emails.mailing import pop_summaries
from tests.support.shop.job_runs import create_job_run, decode_job
from tests.support.shop.paid_shop import PaidShop
from tests.support.shop.shop import Shop

QUEUE = jobs.queue_of(Service.ORDERS)


async def due_jobs(store: kvstore.Client, within_ms: int = 0) -> list[kvstore.Record]:
    return (await QUEUE.page(store, now_ms() + within_ms, 100))[0]


async def test_owner_emails_resume_and_old_alerts_end(store: kvstore.Client) -> None:
    await store.txn(success=[await owner_write(store, StoredOwner("owner@example.com"))])
    with clock_ahead(YEAR_S):
        await store.txn(success=[put_alert(AlertKind.DISK_FULL), put_store_alarm("quota")])
        assert await pop_summaries(store)
    await store.txn(success=[EVENT_LOG.append(("order.updated", "", {}), *shop_notice_entries(7, ["ship"]))])
    await schedules.reset_misdated_schedules(store)
    assert [summary["news"] for summary in await pop_summaries(store)] == [{"ship": {"count": 1, "ids": [7]}}]
    assert await pop_summaries(store) == []
    with clock_ahead(4 * DAY_S):
        assert not await recent_alerts(store)
        assert not await recent_store_alarms(store)
        await store.txn(success=[put_alert(AlertKind.DISK_FULL)])
        assert [summary["alarms"] for summary in await pop_summaries(store)] == [["disk_full"]]


async def test_recurring_jobs_restart_and_delayed_jobs_keep_their_times(store: kvstore.Client) -> None:
    provider = Mock(changes=AsyncMock(return_value=ChangesPage((), "")))
    provider.method.name = "feed"

    async def run_due_jobs() -> int:
        records = await due_jobs(store)
        for record in records:
            run = create_job_run(store, Service.ORDERS, record)
            if run.job.kind == CHANGES_JOB:
                await read_changes(store, run, provider, Inbox(store))
            else:
                await reconcile_page(store, run)
        return len(records)

    await ensure_reconciliation_jobs(store)
    await ensure_polling_jobs(store, [provider])
    with clock_ahead(YEAR_S):
        assert await run_due_jobs() == 3
        delayed = [jobs.put(Service.ORDERS, kind, "feed", due_ms=now_ms() + 1) for kind in ("expire", "forget-buyer")]
        await store.txn(success=delayed)
    await asyncio.gather(*(schedules.reset_misdated_schedules(store) for _ in range(3)))
    assert await run_due_jobs() == 3
    replayed_s = (now_ms() - provider.changes.await_args.args[0]) / 1000
    assert 27 * DAY_S < replayed_s < INBOX_TTL_S - DAY_S
    assert None not in await store.get_many(put.key for put in delayed)

    scheduled = await due_jobs(store, ROUND_INTERVAL_MS)
    assert sorted(decode_job(record.value).kind for record in scheduled) == [CHANGES_JOB, RECONCILE_JOB, RECONCILE_JOB]
    await schedules.reset_misdated_schedules(store)
    assert await due_jobs(store, ROUND_INTERVAL_MS) == scheduled


@pytest.mark.parametrize("jump_minutes", [12, 19, 25, 35, 60])
async def test_small_jump_skips_nothing_in_the_feed(store: kvstore.Client, jump_minutes: int) -> None:
    provider = Mock(changes=AsyncMock(return_value=ChangesPage((), "")))
    provider.method.name = "feed"

    async def poll() -> None:
        (record,) = await due_jobs(store, DAY_S * 1000)
        await read_changes(store, create_job_run(store, Service.ORDERS, record), provider, Inbox(store))

    await ensure_polling_jobs(store, [provider])
    polled_ms = now_ms()
    with clock_ahead(jump_minutes * 60):
        await poll()
    with clock_ahead(600):  # the longest time from a poll until the first check after the correction
        await schedules.reset_misdated_schedules(store)
        await poll()
    assert provider.changes.await_args.args[0] <= polled_ms


async def test_old_order_with_a_future_id_does_not_end_the_round(
    paid_shop: PaidShop, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = paid_shop.shop.store
    await paid_shop.stop_workers()
    for ahead_s in (0, YEAR_S):
        with patch.object(IdGenerator, "next", return_value=first_id(now_ms() + ahead_s * 1000)):
            order = await paid_shop.place_order()
        await paid_shop.post_ok(paid_shop.staff, f"/v1/orders/{order['id']}/cancel", {"reason": "a test"})
    await store.delete_prefix(QUEUE.jobs_prefix)
    await store.txn(success=[jobs.put(Service.ORDERS, RECONCILE_JOB, "completed", state="cancelled")])
    monkeypatch.setattr(reconciliation_rounds, "PAGE_SIZE", 1)
    monkeypatch.setattr(reconciliation_rounds, "CHARGEBACK_WINDOW_MS", 0)
    (record,) = await due_jobs(store)
    await reconcile_page(store, create_job_run(store, Service.ORDERS, record))
    (record,) = await due_jobs(store, ROUND_INTERVAL_MS)
    assert decode_job(record.value).arguments["state"] == "cancelled"


async def test_running_service_checks_the_schedules(store: kvstore.Client, monkeypatch: pytest.MonkeyPatch) -> None:
    async def are_both_due() -> bool:
        return len(await due_jobs(store)) == 2

    monkeypatch.setattr(schedules, "_CHECK_INTERVAL_S", 0.02)
    with clock_ahead(YEAR_S):
        await ensure_reconciliation_jobs(store)
    async with Shop(store, with_users=False):
        await until(are_both_due, PATIENCE_S, "the reconciliation to be due")


async def test_misdated_events_expire_with_their_successor(
    store: kvstore.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(log, "_SWEEP_BATCH_SIZE", 2)
    events = log.EventLog(Service.USERS, permanent=["erased"])

    async def types_after_sweep(ahead_s: int) -> list[str]:
        await events.sweep(store, now_ms() + ahead_s * 1000)
        return [event.type for event in (await events.read_with_archive(store, "", 10, ())).events]

    misdated = ["first", "erased", "third"]
    with clock_ahead(10 * YEAR_S):
        await store.txn(success=[events.append((name, "", {})) for name in misdated])
    assert await types_after_sweep(YEAR_S) == misdated
    await store.txn(success=[events.append(("correct", "", {}))])
    assert await types_after_sweep(log.RETENTION_S - DAY_S) == [*misdated, "correct"]
    assert await types_after_sweep(log.RETENTION_S + DAY_S) == ["erased"]


async def test_signing_keys_rotate_and_retire(store: kvstore.Client) -> None:
    keys = SigningKeys(store)
    first = await keys.current()
    with clock_ahead(10 * YEAR_S):
        second = await keys.current()
    third = await keys.current()
    assert third.kid not in (first.kid, second.kid)
    with clock_ahead(RETIRED_KEY_TTL_S + 1):
        assert await keys.current() == third
        assert not {key.kid for key in (await keys.published()).keys} & {first.kid, second.kid}


async def test_machines_whose_clocks_disagree_do_not_keep_rotating(store: kvstore.Client) -> None:
    correct = SigningKeys(store)
    fast = SigningKeys(store)
    key_ids = []
    for _ in range(4):
        with clock_ahead(2 * DAY_S):
            await fast.current()
        key_ids.append((await correct.current()).kid)
    assert len(set(key_ids[1:])) == 1
