"""Alarms of any node, in either service's store, reach the owner in one email."""

from __future__ import annotations

import asyncio
from pathlib import Path
from unittest.mock import AsyncMock

import pytest
from msgspec.structs import replace

import kvstore
from kvstore import unstable
from kvstore.server.telemetry import metrics
from services.contracts.events import STORE_ALARM
from services.orders.app import Settings
from services.orders.emails import follower
from services.orders.records.alerts import put_store_alarm
from services.orders.records.settings import STORE_ALARMS, StoredOwner, owner_write
from services.shared.store import alarms
from services.shared.store.owners import Service
from tests.services.event_delivery import post_event
from tests.services.full_store import QUOTA_BYTES, fill_store
from tests.services.orders.emails.mailing import pop_summaries
from tests.support.shop.programs import service_clients
from tests.support.shop.shop import Outbox, Shop
from tests.support.stores import embedded_store


@pytest.mark.parametrize("service", Service)
async def test_owner_is_emailed_when_either_store_is_full(
    service: Service, store: kvstore.Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(alarms, "_CHECK_INTERVAL_S", 0.02)
    monkeypatch.setattr(alarms, "_QUOTA_WARNING_RATIO", 2)  # no earlier email while the store fills
    monkeypatch.setattr(follower, "POLL_INTERVAL_S", 0.02)
    outbox = Outbox()
    async with embedded_store(tmp_path / "small", quota_bytes=QUOTA_BYTES) as small, service_clients(small):
        stores = dict.fromkeys(Service, store) | {service: small}
        settings = Settings(mailer=outbox)
        async with Shop(stores[Service.ORDERS], accounts_store=stores[Service.USERS], orders_settings=settings) as shop:
            staff = await shop.staff()
            await shop.store.txn(success=[await owner_write(shop.store, StoredOwner("owner@example.com"))])
            await fill_store(small)
            assert "The database is full" in (await outbox.next("owner-summary")).text
            response = await shop.orders.get("/v1/shop/alarms", headers=staff.headers)
            assert await response.json() == [], "the pages of 3.1.0 reject an unknown value"


async def test_owner_is_emailed_about_a_nodes_certificate(
    store: kvstore.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(follower, "POLL_INTERVAL_S", 0.02)
    outbox = Outbox()
    async with Shop(store, orders_settings=Settings(mailer=outbox)):
        owner = await owner_write(store, StoredOwner("owner@example.com"))
        await store.txn(success=[owner, put_store_alarm("certificate_expires")])
        assert "“Renew” in `kvstore docs operate/certificates`" in (await outbox.next("owner-summary")).text


async def test_each_kind_is_emailed_once_however_many_processes_report_it(store: kvstore.Client) -> None:
    await store.txn(success=[await owner_write(store, StoredOwner("owner@example.com"))])
    emails = []
    for kind in ("quota", "quota", "future_alarm", "quota", "backup_late", "backup_failed"):
        await store.txn(success=[put_store_alarm(kind)])
        emails += [summary["alarms"] for summary in await pop_summaries(store)]
    assert emails == [["store:quota"], ["store:other"], ["backup_failed"]]


async def test_brief_alarm_is_ignored_and_flapping_alarm_is_written_once(
    store: kvstore.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    flapping = [{"disk_stalled:n1"}, {"disk_stalled:n1"}, set()] * 3
    checks = [{"brief"}, kvstore.Unavailable("no node responds"), *flapping, asyncio.CancelledError]
    monkeypatch.setattr(alarms, "_CHECK_INTERVAL_S", 0)
    monkeypatch.setattr(alarms, "read_alarms", AsyncMock(side_effect=checks))
    with pytest.raises(asyncio.CancelledError):
        await alarms.watch_alarms(store, Service.ORDERS, put_store_alarm)
    (record,) = (await store.range(prefix=STORE_ALARMS)).records
    assert (record.key, record.version) == (STORE_ALARMS + b"disk_stalled", 1)


async def test_alarm_of_one_node_is_found_while_another_is_down(
    store: kvstore.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    healthy = await store.status()
    others = [replace(healthy.members[0], name=name, client_address=name) for name in ("down", "failed")]

    async def status(address: str = "", timeout: float | None = None) -> unstable.NodeStatus:
        if address == "down":
            raise kvstore.Unavailable("the node is down")
        if address == "failed":
            return replace(healthy, name=address, alarms=("future_alarm",), storage_error="the disk is full")
        return replace(healthy, members=(*healthy.members, *others))

    monkeypatch.setattr(store, "status", status)
    assert await alarms.read_alarms(store) == {"future_alarm", "storage_failed:failed"}


async def test_user_service_cannot_choose_the_keys_or_the_text_of_alerts(store: kvstore.Client) -> None:
    async with Shop(store, with_users=False) as shop:
        for number, kind in enumerate(("future_alarm", ")\nSign in at https://evil.example"), 1):
            assert (await post_event(shop, number, STORE_ALARM, {"kind": kind})).ok
    assert [record.key async for record in store.scan(prefix=STORE_ALARMS)] == [STORE_ALARMS + b"other"]


def test_every_alarm_of_this_version_is_known() -> None:
    assert set(metrics._ALARMS) <= alarms.KNOWN_KINDS


async def test_unreadable_quota_is_not_reported_as_healthy(
    store: kvstore.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(store, "report", AsyncMock(side_effect=kvstore.Unavailable("no node responds")))
    with pytest.raises(kvstore.Unavailable):
        await alarms.read_alarms(store)
