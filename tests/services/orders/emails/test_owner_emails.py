from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

import kvstore
from services.contracts.shop import AlertKind, OwnerMailKind
from services.orders.emails import follower, owner
from services.orders.records.alerts import raise_alert
from services.orders.records.public_events import EVENT_LOG, shop_notice_entries
from services.orders.records.settings import StoredOwner, alert_key, owner_write
from services.shared.auth.tokens import Role
from services.shared.store.owners import Service
from services.shared.work import jobs
from services.users.records import USERS
from services.users.service import create_staff
from tests.services.orders.emails.mailing import QUEUE, place_guest_order, pop_summaries
from tests.services.orders.ordering import CARD, place_paid_order
from tests.support.shop.job_runs import decode_job
from tests.support.shop.paid_shop import PaidShop
from tests.support.shop.shop import PASSWORD, Outbox, problem


async def test_owner_is_notified_of_orders_returns_and_holds(
    store: kvstore.Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(follower, "POLL_INTERVAL_S", 0.02)
    outbox = Outbox()
    settings = {"email": "owner@example.com"}
    async with PaidShop(store, tmp_path, mailer=outbox) as paid_shop:
        put = paid_shop.shop.orders.put
        await problem(
            await put("/v1/shop/owner-mails", json=settings, headers=paid_shop.staff.headers), 403, "forbidden"
        )
        await put("/v1/shop/owner-mails", json=settings, headers=(await paid_shop.shop.admin()).headers)
        await paid_shop.shop.stock(paid_shop.staff, "cup", 1)
        order = (await place_guest_order(paid_shop, payment=CARD))["order"]
        path = f"/v1/orders/{order['id']}"
        summary = await outbox.next("owner-summary")
        assert (summary.to, summary.subject) == ("owner@example.com", "kvstore shop · Orders to ship: 1")
        assert f"/staff/orders/{order['id']}\n" in summary.text
        for command, body, heading in (
            ("hold", None, "Orders on hold"),
            ("release", None, "Orders to ship"),
            ("shipments", {}, ""),
            ("returns", {"lines": [{"sku": "cup", "quantity": 1}], "reason": "Jackpot"}, "Return requests"),
        ):
            await paid_shop.post_ok(paid_shop.staff, f"{path}/{command}", body)
            assert not heading or heading in (await outbox.next("owner-summary")).subject
        assert "Jackpot" not in (await outbox.next("order-return")).text
        await paid_shop.post_ok(paid_shop.staff, f"{path}/returns/1/approve", {"note": "Send it to 1 Yard."})
        approved = await outbox.next("order-return")
        assert ("has been approved" in approved.subject, "Send it to 1 Yard." in approved.text) == (True, True)


async def test_summary_omits_orders_that_staff_have_since_handled(paid_shop: PaidShop) -> None:
    await paid_shop.shop.stock(paid_shop.staff, "cup", 100)
    shipped, waiting = [await place_paid_order(paid_shop, paid_shop.buyer) for _ in range(2)]
    await paid_shop.post_ok(paid_shop.staff, f"/v1/orders/{shipped['id']}/shipments", {})
    news = {"ship": {"count": 12, "ids": [shipped["id"], waiting["id"]]}, "held": {"count": 1, "ids": [waiting["id"]]}}
    job = decode_job(jobs.put(Service.ORDERS, jobs.EMAIL_JOB, "1", news=news, alarms=[]).value)
    (topic,) = (await owner.summary_values(paid_shop.shop.store, job, "en", ""))["topics"]
    assert (topic["count"], [order["number"] for order in topic["orders"]]) == (11, [waiting["number"]])


async def test_flash_sale_notifications_are_merged_into_a_summary(
    store: kvstore.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def append_notices(name: str, *ids: int) -> None:
        await store.txn(
            success=[
                EVENT_LOG.append(("order.updated", "", {}), *shop_notice_entries(order_id, [name])) for order_id in ids
            ]
        )

    monkeypatch.setattr(follower, "_RECORDS_PER_STEP", 100)
    await append_notices("ship", 999)  # before the owner subscribes
    kinds = (OwnerMailKind.ORDERS, OwnerMailKind.ATTENTION)
    await store.txn(success=[await owner_write(store, StoredOwner("owner@example.com", "en", kinds))])
    sent = []
    for first in range(0, 1200, 120):
        await append_notices("ship", *range(first, first + 120))
        sent += await pop_summaries(store)
    await append_notices("decide_return", 1)
    await append_notices("a_code_of_tomorrow", 2)
    assert (len(sent), await pop_summaries(store)) == (owner.BURST_SIZE, [])
    later_ms = owner.now_ms() + owner.DIGEST_INTERVAL_MS
    monkeypatch.setattr(owner, "now_ms", lambda: later_ms)
    (summary,) = await pop_summaries(store)
    assert summary["news"] == {"ship": {"count": 600, "ids": [*range(600, 610)]}, "attention": {"count": 1, "ids": [2]}}


async def test_repeated_alert_is_stored_and_emailed_only_once(store: kvstore.Client) -> None:
    await store.txn(success=[await owner_write(store, StoredOwner("owner@example.com"))])
    await asyncio.gather(*(raise_alert(store, AlertKind.UNPAID_ORDERS) for _ in range(100)))
    record = await store.get(alert_key(AlertKind.UNPAID_ORDERS))
    assert record is not None
    assert record.version == 1
    await store.put(QUEUE.parked_prefix + b"1", b"")
    assert [summary["alarms"] for summary in await pop_summaries(store)] == [["unpaid_orders", "parked_jobs"]]
    await raise_alert(store, AlertKind.STOCK_SHORT)
    assert [summary["alarms"] for summary in await pop_summaries(store)] == [["stock_short"]]
    assert await pop_summaries(store) == []


@pytest.mark.parametrize(("choice", "expected"), [({}, "zh"), ({"language": "en"}, "en")])
async def test_summary_follows_the_shop_language_unless_one_was_chosen(
    store: kvstore.Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, choice: dict[str, str], expected: str
) -> None:
    monkeypatch.setattr(follower, "POLL_INTERVAL_S", 0.02)
    outbox = Outbox()
    async with PaidShop(store, tmp_path, mailer=outbox) as paid_shop:
        admin = await paid_shop.shop.admin()
        settings = {"email": "owner@example.com", **choice}
        await paid_shop.shop.orders.put("/v1/shop/owner-mails", json=settings, headers=admin.headers)
        monkeypatch.setenv("SHOP_LANGUAGE", "zh")
        await raise_alert(store, AlertKind.UNPAID_ORDERS)
        assert ("订单" in (await outbox.next("owner-summary")).text) == (expected == "zh")
        assert (await paid_shop.get("/v1/shop/owner-mails", admin))["language"] == expected


async def test_owner_account_follows_the_shop_language(store: kvstore.Client, monkeypatch: pytest.MonkeyPatch) -> None:
    admin = await create_staff(store, "owner@example.com", PASSWORD, "Owner", 0, Role.ADMIN, replace=True)
    monkeypatch.setenv("SHOP_LANGUAGE", "zh")
    assert admin.language == "zh"
    (record,) = (await store.range(prefix=USERS)).records
    assert b'"language":""' in record.value
