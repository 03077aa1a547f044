"""The back office shows the store's alarms, with a next step, for as long as they last."""

from __future__ import annotations

import re
import time
from collections.abc import AsyncIterator
from datetime import UTC, datetime
from functools import partial
from pathlib import Path

import pyotp
import pytest

import kvstore
from kvstore.raft.node import RaftNode
from kvstore.state.backup_notes import BackupNotes
from services.contracts.shop import AlertKind
from services.orders.records.alerts import put_store_alarm, raise_alert, recent_alerts
from services.orders.records.backups import BACKUP_KEY, StoredBackup
from services.orders.records.settings import StoredAlert, alert_key
from services.shared.auth.tokens import Role
from services.shared.store.alarms import read_alarms
from services.shared.store.ids import now_ms
from services.shared.store.records import encode
from tests.services.full_store import JUNK_PREFIX, QUOTA_BYTES, fill_store, free_space
from tests.services.pages.conftest import Pages
from tests.support.shop.programs import service_clients
from tests.support.shop.shop import PASSWORD, Shop
from tests.support.stores import embedded_store

pytestmark = pytest.mark.integration


@pytest.fixture
async def store(tmp_path: Path, cheap_hashes: None) -> AsyncIterator[kvstore.Client]:
    async with embedded_store(tmp_path / "store", quota_bytes=QUOTA_BYTES) as client, service_clients(client):
        yield client


async def test_overview_reports_the_quota_until_there_is_room(pages: Pages) -> None:
    staff = await pages.staff()
    for name in (b"a", b"b", b"c", b"d"):
        await pages.store.put(JUNK_PREFIX + name, bytes(QUOTA_BYTES // 5))
    await staff.wait_for_text("The database is nearly full", "#attention")

    await fill_store(pages.store)
    staff = await (await pages.guest()).sign_in("staff-1@example.com")
    await fill_store(pages.store, reserve=True)
    attention = (await staff.open("/staff")).text("#attention")
    assert "The database is full" in attention
    assert attention.count("KVSTORE_QUOTA") == 1

    await free_space(pages.store)
    assert "database" not in (await staff.open("/staff")).text("#attention")


async def test_only_staff_are_told_why_a_full_store_rejects_their_sign_in(pages: Pages) -> None:
    staff = await (await pages.staff()).submit("sign-out")
    guest = await pages.guest()
    await fill_store(pages.store)
    await fill_store(pages.store, reserve=True)
    for visitor in (staff, guest):
        await visitor.open("/sign-in")
        await visitor.submit("sign-in", {"email": "staff-1@example.com", "password": PASSWORD}, 503)
        assert "cannot accept orders or changes" in visitor.text()
    assert "KVSTORE_QUOTA" in staff.text()
    assert "KVSTORE_QUOTA" not in guest.text()


async def test_overview_shows_known_and_unknown_alarms(pages: Pages, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(RaftNode, "_alarms", lambda _: ("state_damaged:n1", "replicas_differ:n3", "future_alarm:n2"))
    attention = (await pages.staff()).text("#attention")
    for text in ("restore the latest backup", "may be missing", "has reported a problem", "future_alarm:n2"):
        assert attention.count(text) == 1


async def test_overview_names_the_node_whose_certificate_expires(pages: Pages, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(RaftNode, "_alarms", lambda _: ("certificate_expires:n2",))
    attention = (await pages.staff()).text("#attention")
    assert "“Renew” in `kvstore docs operate/certificates`" in attention
    assert "certificate_expires:n2" in attention


async def test_damage_alert_shows_what_a_restore_would_lose(pages: Pages, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(RaftNode, "_alarms", lambda _: ("state_damaged:n1",))
    staff = await pages.staff()
    assert "No backups yet" in staff.text("#attention")

    stalled_at = datetime(2024, 3, 15, 12, 34, tzinfo=UTC)
    await pages.store.note_backup(1, age_s=time.time() - stalled_at.timestamp(), following=True)
    await staff.open("/staff")
    assert re.search("A restore would lose all orders .*15.*2024", staff.text("#attention"))
    assert staff.text('#attention a[href="/staff/orders?from=2024-03-15"]') == "Orders since that day"


async def test_repaired_backup_and_disk_leave_the_overview(pages: Pages, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("services.orders.records.backups.is_nearly_full", lambda free, total: False)
    alarms = {AlertKind.BACKUP_FAILED, AlertKind.BACKUP_ON_SAME_DISK, AlertKind.DISK_FULL}
    for alarm in alarms:
        await pages.store.put(alert_key(alarm), encode(StoredAlert(now_ms() - 14 * 60_000)))
    await pages.store.note_backup(1, following=True)
    broken = StoredBackup(has_failed=True, is_on_same_disk=True, has_directory=True, is_disk_full=True)
    await pages.store.put(BACKUP_KEY, encode(broken))
    staff = await pages.staff()
    assert "Free up some space" in staff.text("#attention")
    assert "Check the backup disk" in staff.text("#attention")

    await pages.store.put(BACKUP_KEY, encode(StoredBackup()))
    assert "No problems" in (await staff.open("/staff")).text("#attention")
    assert set(await recent_alerts(pages.store)) == alarms, "the owner's email needs them"


async def test_stores_backup_alarm_is_shown_until_backups_work(pages: Pages, monkeypatch: pytest.MonkeyPatch) -> None:
    async def overview(failed_minutes_ago: int, saved_minutes_ago: int) -> str:
        notes = BackupNotes(
            saved_ms=now_ms() - saved_minutes_ago * 60_000,
            failed_ms=now_ms() - failed_minutes_ago * 60_000,
            problem="the disk is full",
        )
        monkeypatch.setattr(BackupNotes, "with_note", lambda *_: notes)
        await pages.store.note_backup(1)
        return (await staff.open("/staff")).text()

    staff = await pages.staff()
    await pages.store.txn(success=[put_store_alarm("backup_failed")])
    assert "Check the backup disk" in await overview(failed_minutes_ago=1, saved_minutes_ago=0)
    assert "Check the backup disk" in await overview(failed_minutes_ago=14, saved_minutes_ago=15)
    assert "Check the backup disk" not in await overview(failed_minutes_ago=14, saved_minutes_ago=0)
    assert "backup_failed" in await read_alarms(pages.store, include_repaired=True)


async def test_full_store_records_the_shops_own_alerts(pages: Pages) -> None:
    staff = await pages.staff()
    await fill_store(pages.store)
    await raise_alert(pages.store, AlertKind.DISK_FULL)
    assert "Free up some space" in (await staff.open("/staff")).text("#attention")


async def test_owner_can_sign_in_with_a_second_factor_and_stay_signed_in_at_the_quota(store: kvstore.Client) -> None:
    async with Shop(store) as shop:
        owner = await shop.register(Role.ADMIN)
        post = partial(shop.users.post, headers=owner.account_headers, raise_for_status=True)
        enrolment = await (await post("/v1/users/me/second-factor", json={"password": PASSWORD})).json()
        totp = pyotp.TOTP(enrolment["secret"])
        await post("/v1/users/me/second-factor/confirmation", json={"code": totp.now()})
        await fill_store(store)
        for code in (totp.at(int(time.time()) + totp.interval), enrolment["recovery_codes"][0]):
            response = await shop.users.post(
                "/v1/sessions", json={"email": owner.email, "password": PASSWORD, "code": code}
            )
            assert response.ok, await response.text()
        session = await response.json()
        response = await shop.users.post("/v1/sessions/refresh", json={"refresh_token": session["refresh_token"]})
        assert response.ok, await response.text()
