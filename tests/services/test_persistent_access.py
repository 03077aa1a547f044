"""Access that outlives a session needs a recent sign-in, and is revoked when its admin loses the role."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

import kvstore
from bench.rig.environment import ROOT
from bench.rig.patience import until
from services.admin.audit.run import audit
from services.contracts import events
from services.orders.records.alerts import AlertKind, recent_alerts
from services.orders.records.settings import read_owner
from services.shared.auth.tokens import RECENT_SIGN_IN_S, Role
from services.shared.events.records import SubscriberKeys, subscriptions_prefix
from services.shared.store.ids import now_ms
from services.shared.store.owners import Service
from tests.services.event_delivery import publish_user_event
from tests.services.orders.staff.api_keys import KEY_REQUEST
from tests.services.restoring import restore_backup
from tests.services.subscription_api import SUBSCRIPTION, URL, Subscriptions
from tests.services.users.accounts import set_role
from tests.support.shop.shop import PASSWORD, Person, Shop, bearer_header, problem
from tests.support.stores import embedded_store

pytestmark = pytest.mark.integration


async def test_stolen_session_cannot_create_persistent_access(shop: Shop) -> None:
    shop.clock.ahead_s = -RECENT_SIGN_IN_S - 1
    email = (await shop.register(Role.ADMIN)).email
    stolen_session = await (await shop.users.post("/v1/sessions", json={"email": email, "password": PASSWORD})).json()
    shop.clock.ahead_s = 0
    admin = await shop.sign_in(email)  # does not count as a recent sign-in for the older session
    tokens = await (
        await shop.users.post("/v1/sessions/refresh", json={"refresh_token": stolen_session["refresh_token"]})
    ).json()
    attacker = Person(admin.id, "", tokens["access_token"], tokens["account_token"])
    without_claim = Person(7, "", bearer_header(await shop.signing_key()).removeprefix("Bearer "))
    for caller in (attacker, without_claim):
        response = await shop.orders.post("/v1/api-keys", json=KEY_REQUEST, headers=caller.command_headers())
        await problem(response, 401, "sign_in_too_old")
        assert "insufficient_user_authentication" in response.headers["WWW-Authenticate"]
    redirected = await shop.orders.put(
        "/v1/shop/owner-mails", json={"email": "a@example.com"}, headers=attacker.headers
    )
    await problem(redirected, 401, "sign_in_too_old")
    for api in (Subscriptions(shop, service) for service in Service):
        await problem(await api.request(attacker, "POST", "", SUBSCRIPTION, "once"), 401, "sign_in_too_old")
        # The rejected request did not consume the idempotency key.
        path = f"/{(await api.request_ok(admin, 'POST', '', SUBSCRIPTION, 'once'))['id']}"
        # The stored response, which contains the secrets, is not replayed either.
        await problem(await api.request(attacker, "POST", "", SUBSCRIPTION, "once"), 401, "sign_in_too_old")
        await problem(await api.request(attacker, "POST", f"{path}/rotate", {}), 401, "sign_in_too_old")
        await problem(await api.request(attacker, "PATCH", path, URL), 401, "sign_in_too_old")
        await api.request_ok(attacker, "DELETE", path)


@pytest.mark.parametrize("service", Service)
async def test_demoting_admin_suspends_their_subscriptions(shop: Shop, service: Service) -> None:
    api = Subscriptions(shop, service)
    admin = await shop.register(Role.ADMIN)
    departing_admin = await shop.register(Role.ADMIN)
    own = await api.create(departing_admin)
    redirected = await api.create(admin)
    await api.request_ok(departing_admin, "PATCH", f"/{redirected['id']}", URL)
    rotated = await api.rotate(departing_admin, await api.create(admin))
    overlapping = await api.rotate(admin, await api.create(departing_admin))
    same_url = await api.rotate(admin, await api.create(departing_admin, **URL), overlap_s=0)
    taken_over = await api.rotate(admin, await api.create(departing_admin, **URL), overlap_s=0)
    await api.request_ok(admin, "PATCH", f"/{taken_over['id']}", URL)
    await api.request_ok(departing_admin, "PATCH", f"/{taken_over['id']}", {"name": "Ledger"})

    assert (await set_role(shop, admin, departing_admin.id, "staff")).status == 200
    await shop.wait_for_user_events()
    assert await api.statuses(own, redirected, rotated, overlapping, same_url, taken_over) == [401] * 5 + [200]
    assert [row["is_suspended"] for row in (await api.request_ok(admin, "GET", ""))["data"]] == [True] * 5 + [False]
    assert not [violation for violation in (await audit(shop.store)).violations if "subscription" in str(violation)]

    resumed = await api.rotate(admin, same_url)
    await shop.confirm_account(departing_admin.id, Role.CUSTOMER)
    await shop.wait_for_user_events()
    assert await api.statuses(same_url, resumed) == [401, 200]


@pytest.mark.parametrize("service", Service)
async def test_1_0_0_subscription_is_suspended_when_any_admin_leaves(shop: Shop, service: Service) -> None:
    api = Subscriptions(shop, service)
    admin = await shop.register(Role.ADMIN)
    departing_admin = await shop.register(Role.ADMIN)

    async def create_legacy(**options: str) -> Any:
        subscription = await api.create(departing_admin, **options)
        record = await shop.store.get(SubscriberKeys(service, subscription["id"]).subscription)
        fields = {name: value for name, value in json.loads(record.value).items() if not name.endswith("_grant")}
        await shop.store.put(record.key, json.dumps(fields, separators=(",", ":")))
        return subscription

    untouched = await create_legacy()
    overlapping = await api.rotate(admin, await create_legacy())
    same_url, taken_over = [
        await api.rotate(admin, await create_legacy(**options), overlap_s=0) for options in (URL, {})
    ]
    await shop.register(Role.STAFF)  # a role change that demotes no admin
    await shop.wait_for_user_events()
    assert await api.statuses(untouched, overlapping, same_url, taken_over) == [200] * 4

    assert (await set_role(shop, admin, departing_admin.id, "staff")).status == 200
    await shop.wait_for_user_events()
    assert await api.statuses(untouched, overlapping, same_url, taken_over) == [401] * 3 + [200]

    resumed = await api.rotate(admin, same_url)
    other_admin = await shop.register(Role.ADMIN)
    assert (await set_role(shop, admin, other_admin.id, "staff")).status == 200
    await shop.wait_for_user_events()
    assert await api.statuses(resumed) == [401], "expected another suspension, since it is unknown who set the URL"


async def test_demoted_admin_stops_receiving_owner_emails(shop: Shop) -> None:
    admin, first, last = [await shop.register(Role.ADMIN) for _ in range(3)]
    for person in (first, last):
        response = await shop.orders.put("/v1/shop/owner-mails", json={"email": person.email}, headers=person.headers)
        assert response.status == 200
    for departing_admin, address, alerts in ((first, last.email, []), (last, "", [AlertKind.OWNER_EMAIL_REMOVED])):
        assert (await set_role(shop, admin, departing_admin.id, "staff")).status == 200
        await shop.wait_for_user_events()
        assert (await read_owner(shop.store)).email == address
        assert list(await recent_alerts(shop.store)) == alerts


async def test_restore_clears_owner_email_only_if_newer_than_backup(tmp_path: Path) -> None:
    async def save(shop: Shop) -> None:
        admin = await shop.admin()
        assert (await shop.orders.put("/v1/shop/owner-mails", json={"email": "a@b.example"}, headers=admin.headers)).ok

    async def address_after_restore(shop: Shop) -> str:
        await publish_user_event(shop, events.ALL_SESSIONS_ENDED, known_until_ms=0, ended_ms=now_ms() + 1)
        return (await read_owner(shop.store)).email

    async with embedded_store(tmp_path / "store") as store, Shop(store) as shop:
        await save(shop)
        await store.backup(tmp_path / "backup")
        assert await address_after_restore(shop) == ""  # only the accounts were restored
    async with embedded_store(await restore_backup(tmp_path / "backup")) as store, Shop(store) as shop:
        assert await address_after_restore(shop) == "a@b.example"


async def test_user_events_suspend_order_service_subscriptions(shop: Shop) -> None:
    api = Subscriptions(shop)
    admin = await shop.admin()
    erased = await shop.admin()
    unaffected = await api.create(admin)
    orphaned = await api.create(erased)
    await publish_user_event(shop, events.ACCOUNT_ERASED, user_id=erased.id, tokens_gone_ms=1, addresses_until_ms=1)
    known_until_ms = now_ms()
    lost, ended_ms = await api.create(creator := await shop.admin(), **URL), now_ms() + 1
    await until(lambda: now_ms() > ended_ms)
    created_before_event = await api.create(admin)
    await publish_user_event(shop, events.ALL_SESSIONS_ENDED, known_until_ms=known_until_ms, ended_ms=ended_ms)
    assert await api.statuses(unaffected, orphaned, lost, created_before_event) == [200, 401, 401, 401]
    resumed = await api.rotate(await shop.admin(), lost)
    await publish_user_event(shop, events.ALL_SESSIONS_ENDED, known_until_ms=known_until_ms, ended_ms=ended_ms)
    assert await api.statuses(resumed) == [200]
    await publish_user_event(shop, events.ROLE_CHANGED, user_id=creator.id, role="staff")  # they chose the URL
    assert await api.statuses(resumed) == [401]

    departing_admin = await shop.admin()
    # `session.ended` has not arrived yet.
    await publish_user_event(shop, events.ROLE_CHANGED, user_id=departing_admin.id, role="staff")
    await problem(await api.request(departing_admin, "POST", f"/{unaffected['id']}/rotate", {}), 401, "invalid_token")


async def test_damaged_subscription_is_isolated_and_can_be_deleted(shop: Shop) -> None:
    api = Subscriptions(shop, Service.USERS)
    admin = await shop.register(Role.ADMIN)
    damaged = await api.create(admin)
    intact = await api.create(admin)
    await shop.store.put(SubscriberKeys(Service.USERS, damaged["id"]).subscription, b"{")
    departing_admin = await shop.register(Role.ADMIN)
    assert (await set_role(shop, admin, departing_admin.id, "staff")).status == 200
    await shop.wait_for_user_events()
    assert await api.statuses(damaged, intact) == [401, 200]
    assert [row["is_suspended"] for row in (await api.request_ok(admin, "GET", ""))["data"]] == [True, False]
    await api.request_ok(admin, "DELETE", f"/{damaged['id']}")


@pytest.mark.slow
@pytest.mark.parametrize("service", Service)
async def test_documented_breach_cleanup_removes_hidden_subscription(shop: Shop, service: Service) -> None:
    """An intruder who can write to the store hides a subscription from the API by deleting its progress."""
    page = (ROOT / "docs/operate/security.md").read_text(encoding="utf-8")
    api = Subscriptions(shop, service)
    admin = await shop.register(Role.ADMIN)
    planted = await api.create(admin)
    await shop.store.delete(SubscriberKeys(service, planted["id"]).progress)
    assert (await api.request_ok(admin, "GET", ""))["data"] == []
    assert await api.statuses(planted) == [200]

    prefix = subscriptions_prefix(service)
    assert prefix.decode() in page
    await shop.store.delete(prefix, end=kvstore.prefix_end(prefix))
    assert await api.statuses(planted, await api.create(admin)) == [401, 200]
