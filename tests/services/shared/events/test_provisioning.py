"""Subscriptions provisioned by deployment scripts, and the sales data that they receive."""

import asyncio
import uuid
from pathlib import Path

import pytest
from click.testing import CliRunner

import kvstore
from services.__main__ import main
from services.admin.audit.run import audit
from services.contracts.events import ORDER_TYPES
from services.orders.records.public_events import EVENT_LOG
from services.shared.auth.tokens import Role
from services.shared.events.subscriptions import SUBSCRIPTIONS_MAX
from services.shared.problems import Problem
from services.shared.store.owners import Service
from tests.services.shared.events.subscribing import provision
from tests.services.subscription_api import URL
from tests.services.subscription_api import Subscriptions as SubscriptionApi
from tests.support.shop.event_history import assert_has_type
from tests.support.shop.paid_shop import ADDRESS, PaidShop
from tests.support.shop.shop import Person, Shop
from tests.support.stores import embedded_store


@pytest.mark.parametrize("service", Service)
async def test_subscription_is_audited_survives_demotions_and_stays_revoked(shop: Shop, service: Service) -> None:
    api = SubscriptionApi(shop, service)
    admin = await shop.register(Role.ADMIN)
    former_admin = await shop.register(Role.ADMIN)
    token = await provision(shop.store, service)
    await shop.confirm_account(former_admin.id, Role.CUSTOMER)
    await shop.wait_for_user_events()
    assert await provision(shop.store, service, token) == token
    assert await api.statuses({"token": token}) == [200]
    rotated = await provision(shop.store, service, token, rotate=True)
    assert await api.statuses({"token": token}, {"token": rotated}) == [401, 200]

    (subscription,) = (await api.request_ok(admin, "GET", ""))["data"]
    client, headers = (shop.users, admin.account_headers) if service is Service.USERS else (shop.orders, admin.headers)
    log = await (await client.get(f"/v1/audit?about=subscriptions/{subscription['id']}", headers=headers)).json()
    assert [entry["action"] for entry in log["data"]] == ["rotate_subscription", "create_subscription"]
    assert not (await audit(shop.store)).violations

    await api.request_ok(admin, "DELETE", f"/{subscription['id']}")
    with pytest.raises(ValueError, match="--rotate"):
        await provision(shop.store, service, rotated)
    assert await api.statuses({"token": rotated}) == [401]


async def test_provisioning_does_not_replace_a_webhook_subscription(shop: Shop) -> None:
    await SubscriptionApi(shop).create(await shop.admin(), **URL)
    with pytest.raises(ValueError, match="webhook"):
        await provision(shop.store, rotate=True)


async def test_provisioning_is_atomic_and_respects_the_subscription_limit(store: kvstore.Client) -> None:
    results = await asyncio.gather(provision(store), provision(store), return_exceptions=True)
    assert set(map(type, results)) == {str, ValueError}
    for number in range(1, SUBSCRIPTIONS_MAX):
        await provision(store, name=str(number))
    with pytest.raises(Problem, match="At most"):
        await provision(store, name="extra")


@pytest.mark.parametrize(("service", "event_type"), [("orders", "order.*"), ("users", "session.ended")])
def test_subscribe_command_saves_token_in_a_private_file(
    service: str, event_type: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("services.shared.subscribe.connect_command", lambda *_: embedded_store(tmp_path / "store"))
    file = tmp_path / "books/token"

    def subscribe(*options: str) -> str:
        return CliRunner().invoke(main, [service, "subscribe", "books", "--token-file", str(file), *options]).output

    assert "Unknown event type" in subscribe("--type", "misspelt")
    assert "Saved" in subscribe()
    assert file.stat().st_mode & 0o777 == 0o600
    assert "--rotate" in subscribe("--type", event_type)
    assert "Saved" in subscribe("--type", event_type, "--rotate")
    assert "up to date" in subscribe("--type", event_type)


@pytest.mark.parametrize("price", [0, 1250])
async def test_order_confirmed_contains_the_total_and_identifies_guests(paid_shop: PaidShop, price: int) -> None:
    await paid_shop.shop.stock(paid_shop.staff, "jug", 50, price=price)
    order = {"lines": [{"sku": "jug", "quantity": 2}], "ship_to": ADDRESS, "contact": {"email": paid_shop.buyer.email}}
    order |= {"payment": {"token": "tok_ok"}} if price else {}
    await paid_shop.wait_for_order(await paid_shop.post_ok(paid_shop.buyer, "/v1/orders", order), state="confirmed")
    response = await paid_shop.shop.orders.post(
        "/v1/guest-orders", json=order, headers={"Idempotency-Key": uuid.uuid4().hex}
    )
    assert response.status == 201, await response.text()
    paid_shop.buyer = Person(0, "", (await response.json())["token"])
    await paid_shop.wait_for_order((await response.json())["order"], state="confirmed")
    events = (await EVENT_LOG.read(paid_shop.shop.store, "", 10, ["order.confirmed"])).events
    for event, is_guest in zip(events, (False, True), strict=True):
        assert (event.data["total"], event.data["currency"], event.data["is_guest"]) == (2 * price, "EUR", is_guest)
        assert_has_type(event.data, ORDER_TYPES[event.type])
