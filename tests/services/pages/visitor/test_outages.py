"""When one service is down or hung, the storefront keeps using the other and says what is unavailable."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any

import aiohttp
import pytest

import kvstore
from bench.rig.cluster import until as eventually
from bench.rig.patience import PATIENCE_S, until
from services.pages.visitor import backend
from services.shared.auth.tokens import Role
from services.shared.serving import monitor
from tests.services.clocks import set_clock_ahead
from tests.services.pages.browsing import ADDRESS, Visitor
from tests.services.pages.conftest import Pages
from tests.services.pages.visitor.faulty_proxy import FaultyProxy, proxy
from tests.support.shop.shop import PASSWORD

__all__ = ["proxy"]
pytestmark = pytest.mark.integration

ACCOUNTS_UNAVAILABLE = "Accounts are temporarily unavailable"
ORDERS_UNAVAILABLE = "carts and orders are temporarily unavailable"


@pytest.mark.parametrize(("service", "failure"), [("users", "dead"), ("users", "hangs")])
async def test_ordering_and_shipping_work_without_the_user_service(
    pages: Pages, proxy: FaultyProxy, failure: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    customer = await (await pages.customer()).buy({"pot": 1})
    staff = await pages.staff()
    await customer.start_checkout("pot")
    proxy.set(failure)
    set_clock_ahead(monkeypatch, 545)  # the tokens are still valid, but every request tries to renew them
    await customer.submit("order")  # with the saved address
    assert "12 Bell Yard" in customer.text("#ship-to")
    await customer.start_checkout("cup")
    assert ACCOUNTS_UNAVAILABLE in customer.text("#users-unavailable")
    await customer.submit("order", {**ADDRESS, "email": "ada@example.com"})
    await customer.wait_for_text("Paid €12.50", "#sums")

    await staff.open(f"/staff{customer.url.path}")
    assert (ACCOUNTS_UNAVAILABLE in staff.text(), "erased" in staff.text()) == (True, False)
    await staff.submit("ship", {"carrier": "Post", "tracking": "1"})
    assert (await staff.open("/staff")).status == 200

    set_clock_ahead(monkeypatch, 700)  # the tokens have expired
    assert "A cup" in (await customer.open("/")).text()
    if failure == "dead":
        assert (ACCOUNTS_UNAVAILABLE in (await customer.open("/cart")).text(), customer.status) == (True, 503)
    else:  # the user service has rotated the refresh token; let the old one's grace period expire
        pages.paid_shop.shop.clock.ahead_s = 60
    proxy.set("works")
    assert "12 Bell Yard" in (await customer.open("/account/addresses")).text()


@pytest.mark.parametrize("service", ["users"])
async def test_customer_continues_as_a_guest_with_cart_and_address(
    pages: Pages, proxy: FaultyProxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    customer = await (await pages.customer()).start_checkout("cup", 2)
    proxy.set("dead")
    set_clock_ahead(monkeypatch, 700)
    await customer.submit("order", ADDRESS, status=503)
    await customer.submit("resubmit", status=503)
    assert "charge you twice" in customer.text("#duplicate-order")
    await customer.submit("as-guest")
    await customer.submit("order")
    await customer.wait_for_text("Paid €25.00", "#sums")
    assert "12 Bell Yard" in customer.text("#ship-to")


@pytest.mark.parametrize("service", ["users"])
async def test_guest_keeps_the_selected_saved_address(
    pages: Pages, proxy: FaultyProxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    customer = await (await pages.customer()).buy({"pot": 1})
    await customer.start_checkout("cup")
    proxy.set("dead")
    set_clock_ahead(monkeypatch, 700)
    await customer.submit("order", status=503)
    await customer.submit("as-guest")
    await customer.submit("order")
    assert "12 Bell Yard" in customer.text("#ship-to")


@pytest.mark.parametrize("service", ["users"])
async def test_guest_does_not_inherit_items_that_were_ordered(
    pages: Pages, proxy: FaultyProxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    customer = await (await pages.customer()).buy({"pot": 1})
    proxy.set("dead")
    set_clock_ahead(monkeypatch, 700)
    await (await customer.open("/products/cup")).submit("add", status=503)
    await customer.submit("as-guest")
    await customer.submit("add")
    assert (await customer.open("/checkout")).text(".summary .total") == "Total €12.50"


@pytest.mark.parametrize("service", ["users"])
async def test_guest_is_told_if_the_cart_has_no_copy(
    pages: Pages, proxy: FaultyProxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    customer = await (await pages.customer()).add_to_cart("cup")
    customer.session.cookie_jar.clear(lambda cookie: "cart" in cookie.key)
    proxy.set("dead")
    set_clock_ahead(monkeypatch, 700)
    await (await customer.open("/cart")).submit("as-guest")
    assert "could not be copied" in customer.text()


async def test_timeout_keeps_the_session(pages: Pages, monkeypatch: pytest.MonkeyPatch) -> None:
    customer = await (await pages.customer()).add_to_cart("cup")
    set_clock_ahead(monkeypatch, 700)
    request = aiohttp.ClientSession.request

    def time_out(session: aiohttp.ClientSession, method: str, url: str, **options: Any) -> Any:
        if str(url).endswith("/refresh"):
            raise TimeoutError
        return request(session, method, url, **options)

    with monkeypatch.context() as outage:
        outage.setattr(aiohttp.ClientSession, "request", time_out)
        await customer.open("/cart")
    await customer.submit("as-guest")  # no longer necessary, because the user service is back
    assert "A cup" in customer.text()
    assert (await customer.open("/account")).url.path == "/account"


@pytest.mark.parametrize(("service", "failure"), [("orders", "dead"), ("orders", "hangs")])
async def test_registration_works_and_keeps_cart_without_the_order_service(
    pages: Pages, proxy: FaultyProxy, failure: str
) -> None:
    staff = await pages.staff()
    guest = await (await pages.guest()).add_to_cart("cup", 2)
    proxy.set(failure)
    await guest.open("/register?next=/account")
    await guest.submit("register", {"name": "Ada", "email": "ada@example.com", "password": PASSWORD})
    assert ORDERS_UNAVAILABLE in guest.text("#orders-unavailable")
    await (await guest.open("/account/settings")).submit("profile", {"name": "Ada L"})
    await staff.open("/staff/customers?email=ada@example.com")
    await staff.follow_link("tbody a")
    assert (staff.text("h1"), ORDERS_UNAVAILABLE in staff.text()) == ("Ada L", True)
    if failure == "dead":
        assert (ORDERS_UNAVAILABLE in (await guest.open("/")).text(), guest.status) == (True, 503)
        assert (await staff.open("/staff")).page.select("main a[href='/staff/customers']")
    proxy.set("works")
    assert (await guest.open("/checkout")).text(".summary .total") == "Total €25.00"


async def test_admins_see_changes_the_order_service_has_not_confirmed(
    pages: Pages, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("services.users.orders_service.ACK_TIMEOUT_S", 0.0)
    shop = pages.paid_shop.shop
    admin = await pages.staff(Role.ADMIN)
    ada = await shop.register()
    bob = await shop.register()
    await shop.orders.close()
    await shop.users.post("/v1/users/me/erasure", json={"password": PASSWORD}, headers=ada.account_headers)
    assert "awaiting confirmation from the order service: 1" in (await admin.open("/staff/customers")).text()
    await (await admin.open(f"/staff/customers/{bob.id}")).submit("block", {"reason": "fraud"})
    assert "Account blocked. The order service has not confirmed the change" in admin.text()


@pytest.mark.parametrize("service", ["orders"])
async def test_requests_waiting_on_a_hung_service_are_limited(
    pages: Pages, proxy: FaultyProxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(backend, "_VISITS_MAX", 2)
    guests = [await pages.guest() for _ in range(3)]
    proxy.set("hangs")
    pending_requests = asyncio.gather(*(guest.open("/products/cup") for guest in guests[:2]))
    await until(lambda: proxy.withheld_count >= 2)
    assert ORDERS_UNAVAILABLE in (await guests[2].open("/")).text()
    proxy.set("works")
    assert [guest.status for guest in await pending_requests] == [200, 200]
    assert (await guests[2].open("/")).status == 200


async def test_storefront_needs_no_store_connection(pages: Pages) -> None:
    async with kvstore.connect("127.0.0.1:1") as unreachable_store:
        await pages.serve(store=unreachable_store)
        guest = await pages.guest()
        assert (await guest.open("/readyz")).status == (await guest.open("/")).status == 200


READINESS_PATH = "/readyz?exclude=writes"


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    """Run the background checks continuously, against a fake clock."""
    clock = SimpleNamespace(now_s=0.0)
    monkeypatch.setattr(monitor, "CHECK_EVERY_S", 0.002)
    monkeypatch.setattr(monitor, "monotonic", lambda: clock.now_s)
    return clock


async def wait_for_readiness(balancer: Visitor, status: int) -> None:
    async def has_status() -> bool:
        return (await balancer.open(READINESS_PATH)).status == status

    await eventually(has_status, PATIENCE_S, f"the readiness check to return {status}")


@pytest.mark.parametrize(("service", "failure"), [("orders", "dead"), ("orders", "hangs")])
async def test_storefront_is_not_ready_without_the_order_service(
    pages: Pages, proxy: FaultyProxy, failure: str, clock: SimpleNamespace, monkeypatch: pytest.MonkeyPatch
) -> None:
    balancer = await pages.guest()
    monkeypatch.setattr(backend, "OUTAGE_GRACE_S", 0.5)
    await wait_for_readiness(balancer, 200)
    proxy.set(failure)
    await wait_for_readiness(balancer, 503)
    assert "127.0.0.1" not in balancer.text()
    paths = ("/readyz", "/readyz?exclude=orders", "/livez")
    assert [(await balancer.open(path)).status for path in paths] == [503, 200, 200]
    proxy.set("works")
    await wait_for_readiness(balancer, 200)


@pytest.mark.parametrize("service", ["users"])
async def test_storefront_is_ready_without_the_user_service(pages: Pages, proxy: FaultyProxy) -> None:
    proxy.set("dead")
    assert (await (await pages.guest()).open(READINESS_PATH)).status == 200


async def test_readiness_survives_an_election_but_not_a_longer_outage(
    pages: Pages, clock: SimpleNamespace, monkeypatch: pytest.MonkeyPatch
) -> None:
    balancer = await pages.guest()
    services = (pages.paid_shop.shop.users, pages.paid_shop.shop.orders)
    failures = []

    async def statuses() -> set[int]:
        return {
            (await balancer.open(READINESS_PATH)).status,
            *[(await service.get(READINESS_PATH)).status for service in services],
        }

    async def no_leader(store: kvstore.Client, **_: object) -> None:
        failures.append(store)
        raise kvstore.Unavailable("no leader", code="no_leader")

    async def none_is_ready() -> bool:
        return await statuses() == {503}

    assert await statuses() == {200}
    with monkeypatch.context() as outage:
        outage.setattr(kvstore.Client, "status", no_leader)
        await until(lambda: len(failures) >= 20)
        clock.now_s = 6.0
        await until(lambda: len(failures) >= 60)
        assert await statuses() == {200}
        clock.now_s = 10.0
        await eventually(none_is_ready, PATIENCE_S, "all readiness checks to return 503")
    await wait_for_readiness(balancer, 200)


@pytest.mark.parametrize("service", ["orders"])
async def test_probes_neither_reach_the_order_service_nor_wait_for_it(
    pages: Pages, proxy: FaultyProxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(monitor, "CHECK_EVERY_S", PATIENCE_S)
    clients = [await pages.guest() for _ in range(10)]
    await clients[0].open(READINESS_PATH)
    proxy.set("hangs")
    assert {client.status for client in await asyncio.gather(*(client.open(READINESS_PATH) for client in clients))} == {
        200
    }
