"""Summary emails to the shop's owner."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

import kvstore
from services.contracts.shop import Alarm, OwnerMailKind
from services.orders.emails import following, owner
from services.orders.records.alerts import raise_alert
from services.orders.records.public_events import EVENT_LOG, shop_notice_entries
from services.orders.records.settings import StoredOwner, alert_key, owner_write
from services.shared.store.owners import Service
from services.shared.work import jobs
from tests.services.orders.emails.test_order_emails import CARD, QUEUE, ordered
from tests.services.orders.fulfilment.test_holds import sold
from tests.support.shop.job_runs import decode_job
from tests.support.shop.paid_shop import PaidShop
from tests.support.shop.shop import Outbox, problem


async def summaries(store: kvstore.Client) -> list[dict[str, object]]:
    """Run two followers concurrently, then remove the queued email jobs and return their arguments."""
    await asyncio.gather(*(following.NotificationFollower(store, has_mailer=True).catch_up() for _ in range(2)))
    found = [QUEUE.read(record) async for record in store.scan(prefix=QUEUE.jobs_prefix)]
    await store.txn(success=[kvstore.Delete(QUEUE.jobs_prefix, kvstore.prefix_end(QUEUE.jobs_prefix))])
    return [dict(job.arguments) for job in found if job is not None]


async def test_the_owner_is_told_of_an_order_a_return_and_a_hold(
    store: kvstore.Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(following, "POLL_INTERVAL_S", 0.02)
    outbox, settings = Outbox(), {"email": "owner@example.com"}
    async with PaidShop(store, tmp_path, mailer=outbox) as paid:
        put = paid.shop.orders.put
        await problem(await put("/v1/shop/owner-mails", json=settings, headers=paid.staff.headers), 403, "forbidden")
        await put("/v1/shop/owner-mails", json=settings, headers=(await paid.shop.admin()).headers)
        await paid.shop.stock(paid.staff, "cup", 1)
        order = (await ordered(paid, payment=CARD))["order"]
        path, new = f"/v1/orders/{order['id']}", await outbox.next("owner-summary")
        assert (new.to, new.subject) == ("owner@example.com", "kvstore shop · Orders to ship: 1")
        assert f"/staff/orders/{order['id']}\n" in new.text
        for command, body, heading in (
            ("hold", None, "Orders on hold"),
            ("release", None, "Orders to ship"),
            ("shipments", {}, ""),
            ("returns", {"lines": [{"sku": "cup", "quantity": 1}], "reason": "Jackpot"}, "Return requests"),
        ):
            await paid.did(paid.staff, f"{path}/{command}", body)
            assert not heading or heading in (await outbox.next("owner-summary")).subject
        assert "Jackpot" not in (await outbox.next("order-return")).text
        await paid.did(paid.staff, f"{path}/returns/1/approve", {"note": "Send it to 1 Yard."})
        approved = await outbox.next("order-return")
        assert ("has been approved" in approved.subject, "Send it to 1 Yard." in approved.text) == (True, True)


async def test_a_summary_leaves_out_what_staff_have_done_meanwhile(paid: PaidShop) -> None:
    await paid.shop.stock(paid.staff, "cup", 100)
    shipped, waiting = await sold(paid, paid.buyer), await sold(paid, paid.buyer)
    await paid.did(paid.staff, f"/v1/orders/{shipped['id']}/shipments", {})
    news = {"ship": {"count": 12, "ids": [shipped["id"], waiting["id"]]}, "held": {"count": 1, "ids": [waiting["id"]]}}
    job = decode_job(jobs.put(Service.ORDERS, jobs.EMAIL_JOB, "1", news=news, alarms=[]).value)
    (topic,) = (await owner.summary_values(paid.shop.store, job, "en", ""))["topics"]
    assert (topic["count"], [one["number"] for one in topic["orders"]]) == (11, [waiting["number"]])


async def test_a_flash_sale_gives_a_summary(store: kvstore.Client, monkeypatch: pytest.MonkeyPatch) -> None:
    async def happen(name: str, *ids: int) -> None:
        await store.txn(
            success=[EVENT_LOG.append(("order.updated", "", {}), *shop_notice_entries(one, [name])) for one in ids]
        )

    monkeypatch.setattr(following, "_RECORDS_PER_STEP", 100)
    await happen("ship", 999)  # before the owner subscribes
    kinds = (OwnerMailKind.ORDERS, OwnerMailKind.ATTENTION)
    await store.txn(success=[await owner_write(store, StoredOwner("owner@example.com", "en", kinds))])
    sent = []
    for first in range(0, 1200, 120):
        await happen("ship", *range(first, first + 120))
        sent += await summaries(store)
    await happen("decide_return", 1)
    await happen("a_code_of_tomorrow", 2)
    assert (len(sent), await summaries(store)) == (owner.BURST_SIZE, [])
    later_ms = owner.now_ms() + owner.INTERVAL_MS
    monkeypatch.setattr(owner, "now_ms", lambda: later_ms)
    (summary,) = await summaries(store)
    assert summary["news"] == {"ship": {"count": 600, "ids": [*range(600, 610)]}, "attention": {"count": 1, "ids": [2]}}


async def test_an_alarm_is_written_once_a_minute_and_told_once_a_day(store: kvstore.Client) -> None:
    await store.txn(success=[await owner_write(store, StoredOwner("owner@example.com"))])
    await asyncio.gather(*(raise_alert(store, Alarm.UNPAID_ORDERS) for _ in range(100)))
    record = await store.get(alert_key(Alarm.UNPAID_ORDERS))
    assert record is not None
    assert record.version == 1
    await store.put(QUEUE.parked_prefix + b"1", b"")
    assert [one["alarms"] for one in await summaries(store)] == [["unpaid_orders", "parked_jobs"]]
    await raise_alert(store, Alarm.RESTORED)
    assert [one["alarms"] for one in await summaries(store)] == [["restored"]]
    assert await summaries(store) == []
