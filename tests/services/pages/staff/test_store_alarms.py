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
from kvstore.backup.follow import _ROLLBACK_MESSAGE
from kvstore.raft.node import RaftNode
from services.contracts.shop import Alarm
from services.orders.records.alerts import raise_alert
from services.shared.auth.tokens import Role
from tests.services.pages.conftest import Pages
from tests.services.shared.store.test_full_store import JUNK_PREFIX, QUOTA_BYTES, fill_store, free_space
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
    assert "“Renew” in docs/operate/certificates.md" in attention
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


async def test_rollback_is_named_instead_of_a_failed_backup(pages: Pages) -> None:
    await pages.store.note_backup_failure(f"the backup has a gap: {_ROLLBACK_MESSAGE}")
    staff = await pages.staff()
    assert staff.text("#attention").count("The server was rolled back") == 1
    assert staff.text("#attention time")
    assert "Check the backup disk" not in staff.text()


async def test_full_store_records_the_shops_own_alerts(pages: Pages) -> None:
    staff = await pages.staff()
    await fill_store(pages.store)
    await raise_alert(pages.store, Alarm.DISK_FULL)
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
