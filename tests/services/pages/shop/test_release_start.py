"""The start time of a limited release. The first test runs a whole release in the quick tier."""

from __future__ import annotations

import json
from typing import Any
from zoneinfo import ZoneInfo

import pytest
import time_machine
from aiohttp import ClientResponse

from bench.rig.patience import until
from services.orders.app import Settings
from services.shared.http.client_addresses import PROXIES, Proxies
from services.shared.http.limits import Allowance
from services.shared.queue.member import QUEUE
from services.shared.store.ids import now_ms, timestamp
from tests.services.orders.catalogue.import_export.files import run_import
from tests.services.pages.browsing import ADDRESS, Visitor
from tests.services.pages.conftest import Pages
from tests.services.pages.serving.queueing import ManualQueue, place_of, queue
from tests.support.shop.limited_releases import read_places, release_shoe, shoe
from tests.support.shop.shop import Shop, problem

__all__ = ["queue"]
LATER = "2100-07-01T08:00:30.000Z"
BUY_NOW = {"then": "checkout"}


@pytest.fixture(autouse=True)
async def _release(pages: Pages, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pages.paid_shop.shop.orders.app[PROXIES], "_networks", Proxies(["127.0.0.1"])._networks)
    await release_shoe(pages.paid_shop, 2, limit=2)


async def update(pages: Pages, **fields: Any) -> ClientResponse:
    shop = pages.paid_shop.shop
    path = f"/v1/catalogue/products/{await shop.product_id('S')}"
    return await shop.orders.put(path, json=shoe(2, **fields), headers=pages.paid_shop.staff.headers)


async def read_start(pages: Pages) -> Any:
    return (await (await pages.paid_shop.shop.orders.get("/v1/catalogue/handles/shoe")).json())["starts_at"]


async def test_open_page_sells_from_the_start(pages: Pages) -> None:
    starts_ms = now_ms() + 60_000
    assert (await update(pages, starts_at=timestamp(starts_ms))).ok
    await pages.serve(has_cache=True)
    guest = await (await pages.guest()).open("/products/shoe?sku=M")
    offer = json.loads(guest.page.select("script[type='application/ld+json']")[0].text)["offers"]
    assert offer["availabilityStarts"] == timestamp(starts_ms)
    customer = await (await pages.customer()).open("/products/shoe?sku=M")
    for visitor in (guest, customer):
        await visitor.submit("add", BUY_NOW | {"quantity": "2"})
        assert "too early" in visitor.text("#too-early")
        assert not visitor.page.select("a[href='/cart'] .count")
    assert not await read_places(pages.store)
    with time_machine.travel(starts_ms / 1000):
        await customer.submit("add", BUY_NOW)
        await customer.submit("order", {**ADDRESS, "way": "sandbox:tok_ok"})
        await customer.wait_for_text("Paid €20.00", "#sums")
        assert await pages.paid_shop.shop.on_hand("M") == 0
        await pages.paid_shop.assert_audit_clean()


@pytest.mark.integration
async def test_api_rejects_early_requests_without_using_up_their_key(pages: Pages) -> None:
    paid_shop = pages.paid_shop
    shop = paid_shop.shop
    buyer = paid_shop.buyer
    line = {"sku": "S", "quantity": 1}
    cart = await (await shop.orders.post("/v1/carts", headers={**buyer.headers, "Idempotency-Key": "cart"})).json()
    await update(pages, starts_at=LATER)
    for response in (
        await shop.order(buyer, {"S": 1}, "key"),
        await paid_shop.post(buyer, "/v1/places", line),
        await shop.orders.patch(f"/v1/carts/{cart['id']}", json={"lines": [line]}, headers=buyer.headers),
    ):
        await problem(response, 409, "release_not_started")
        assert response.headers["Retry-After"] == "60"
    assert not await read_places(pages.store)
    await update(pages, starts_at=None)
    placed = await (await shop.order(buyer, {"S": 1}, "key")).json()
    await update(pages, starts_at=LATER)
    assert (await (await shop.order(buyer, {"S": 1}, "key")).json())["id"] == placed["id"]


@pytest.mark.integration
async def test_postponing_stops_a_checkout(pages: Pages) -> None:
    customer = await (await (await pages.customer()).open("/products/shoe")).submit("add", BUY_NOW)
    await update(pages, starts_at=LATER)
    await customer.submit("order", {**ADDRESS, "way": "sandbox:tok_ok"}, 409)
    await (await customer.open("/cart")).submit("update", BUY_NOW, 409)
    assert "too early" in customer.text()
    assert customer.fields("update")["pieces:S"] == "1"


@pytest.mark.integration
async def test_early_attempts_get_no_ticket(pages: Pages, queue: ManualQueue) -> None:
    shop = pages.paid_shop.shop
    await update(pages, starts_at=LATER)
    await queue.arrive()
    await queue.reported(1)
    assert "early" in (await queue.arrive("S")).url.query
    await shop.orders.app[QUEUE].report()
    await problem(await shop.order(pages.paid_shop.buyer, {"cup": 1, "S": 1}), 409, "release_not_started")
    await update(pages, starts_at=None)
    await until(lambda: not queue.member.status.starts)
    assert place_of(await queue.arrive("S"))["number"] == 2


@pytest.mark.integration
async def test_start_is_preserved(pages: Pages) -> None:
    await update(pages, starts_at="2100-07-01T10:00:30+02:00")
    assert (await update(pages, brand="Acme")).ok
    await run_import(pages.store, "Handle,Title,Variant SKU,Variant Price\nshoe,Shoe,S,12\n")
    assert await read_start(pages) == LATER
    await run_import(pages.store, "Handle,Title,Variant SKU,Limited Release\nshoe,Shoe,S,false\n")
    assert await read_start(pages) is None
    await problem(await update(pages, starts_at=LATER), 422, "unusable_value")


@pytest.mark.integration
async def test_staff_enter_the_start_in_the_shops_zone(pages: Pages) -> None:
    await update(pages, starts_at=LATER)
    await pages.serve(zone=ZoneInfo("Europe/Berlin"))
    guest = await (await pages.guest(**{"Accept-Language": "de"})).open("/products/shoe")
    assert "10:00 (Mitteleuropäische Sommerzeit)" in guest.text("#release-start")
    staff = await (await pages.staff()).open(f"/staff/products/{await pages.paid_shop.shop.product_id('S')}")
    await staff.submit("save", {"starts_at": "2100-03-28T02:30"}, 422)
    assert "clocks go forward" in staff.text()
    for entered, stored in (("2100-07-01T10:00", LATER), ("2100-10-31T02:30", "2100-10-31T00:30:00.000Z"), ("", None)):
        await staff.submit("save", {"starts_at": entered})
        assert await read_start(pages) == stored


@pytest.mark.integration
async def test_unticking_the_release_does_not_start_the_sale_early(pages: Pages) -> None:
    await update(pages, starts_at=LATER)
    staff = await (await pages.staff()).open(f"/staff/products/{await pages.paid_shop.shop.product_id('S')}")
    form = staff.fields("save", {})
    del form["is_limited_release"]
    await staff.request("POST", staff.url, data=form)
    assert await read_start(pages) == LATER
    assert "Only a limited release can have a start time" in staff.text()
    await staff.submit("save", {"starts_at": ""})
    assert await read_start(pages) is None
    assert not staff.page.select("[name=is_limited_release][checked]")


@pytest.mark.integration
async def test_early_attempts_leave_the_storage_quota_unused(pages: Pages) -> None:
    await update(pages, starts_at=LATER)
    async with Shop(pages.store, with_users=False, orders_settings=Settings(allowance=Allowance("orders", 1))) as shop:
        buyer = await shop.customer()
        for _ in range(2):
            await problem(await shop.order(buyer, {"S": 1}), 409, "release_not_started")
        await update(pages, starts_at=None)
        assert (await shop.order(buyer, {"S": 1})).status == 201


@pytest.mark.integration
@pytest.mark.parametrize(("in_cart", "pressed"), [("cup", "S"), ("cup", "S "), ("S", "S")])
async def test_early_press_leaves_a_guests_cart_unchanged(pages: Pages, in_cart: str, pressed: str) -> None:
    guest = await (await pages.guest()).add_to_cart(in_cart)
    await update(pages, starts_at=LATER)
    await pages.server.app[QUEUE].report()
    await (await guest.open("/products/shoe")).submit("add", {"sku": pressed})
    assert guest.text("a[href='/cart'] .count") == "1"
    assert guest.text("#too-early")


@pytest.mark.integration
async def test_open_page_sells_after_signing_in_in_another_tab(pages: Pages) -> None:
    await pages.customer("ann@example.com")
    other_tab = await (await pages.guest()).open("/sign-in")
    thief = await pages.guest()
    thief.session.cookie_jar.update_cookies(other_tab.session.cookie_jar.filter_cookies(thief.url), thief.url)
    tab = await Visitor(other_tab.session, other_tab.url).open("/products/shoe")
    await other_tab.sign_in("ann@example.com")
    form = tab.fields("add", BUY_NOW)
    assert (await other_tab.request("POST", tab.url, data=form)).status == 403  # without proof of its origin
    await tab.submit("add", BUY_NOW)
    assert "order" in tab.forms()
    await thief.request("POST", other_tab.url, data=form)
    assert thief.url.path == "/sign-in"
