"""A limited release in the storefront and the back office."""

from __future__ import annotations

import json
import re
from unittest.mock import AsyncMock

import pytest
from playwright.async_api import Browser, expect

from bench.rig import cluster
from bench.rig.patience import PATIENCE_S
from services.contracts import credit
from services.contracts.orders import PaymentFlow, PaymentMethodBody
from services.orders.limited_releases import waitlist_rules, waitlists
from services.orders.limited_releases.eligibility import LimitedReleases
from services.orders.providers.methods import PaymentMethods
from services.pages.serving.queue_page import STATUS_PATH
from services.pages.shop import waitlist
from services.shared.http.client_addresses import PROXIES, Proxies
from services.shared.problems import Problem
from services.shared.queue.member import QUEUE
from services.shared.queue.messages import QueueStatus
from tests.services.pages.browsing import ADDRESS
from tests.services.pages.conftest import Pages
from tests.services.pages.purchases import buy_now
from tests.services.pages.serving.queueing import ManualQueue, place_of, queue
from tests.support.browser import NO_CHROMIUM, TIMEOUT_MS, find_chromium
from tests.support.shop.limited_releases import lapse_oldest_place, read_places, release_shoe
from tests.support.shop.shop import PASSWORD, problem

__all__ = ["queue"]

pytestmark = pytest.mark.integration
ORDER = {**ADDRESS, "way": "sandbox:tok_ok"}


@pytest.fixture(autouse=True)
async def _release(pages: Pages, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(waitlists, "_TICK_S", 0.02)
    monkeypatch.setattr(pages.paid_shop.shop.orders.app[PROXIES], "_networks", Proxies(["127.0.0.1"])._networks)
    await release_shoe(pages.paid_shop, 1)


async def wait_for_status(pages: Pages, field: str) -> None:
    guest = await pages.guest()

    async def is_published() -> bool:
        return "S" in json.loads((await guest.open(STATUS_PATH)).html)[field]

    await cluster.until(is_published, PATIENCE_S, f"the SKU in {field}")


async def wait_for_stock(pages: Pages, units: int) -> None:
    guest = await pages.guest()

    async def is_published() -> bool:
        return bool(json.loads((await guest.open(STATUS_PATH)).html)["stock"].get("S") == units)

    await cluster.until(is_published, PATIENCE_S, f"a published stock of {units}")


async def test_staff_turn_the_switch_on_and_off(pages: Pages) -> None:
    staff = await (await pages.staff()).open(f"/staff/products/{await pages.paid_shop.shop.product_id('cup')}")
    await staff.submit("save", {"is_limited_release": "on"}, 409)
    assert "needs tracked stock" in staff.text()
    guest = await pages.guest()
    for fields, is_limited in (({"customer_limit": "2"}, True), ({}, True), ({"is_limited_release": None}, False)):
        await staff.submit("save", fields)
        assert ("2 per customer" in (await guest.open("/products/cup")).text()) is is_limited


async def test_product_form_warns_if_a_release_cannot_be_paid_online(
    pages: Pages, monkeypatch: pytest.MonkeyPatch
) -> None:
    staff = await (await pages.staff()).open(f"/staff/products/{await pages.paid_shop.shop.product_id('S')}")
    assert not staff.page.select("#no-online-payment")
    methods = [PaymentMethodBody(flow, flow, flow, None) for flow in (PaymentFlow.TRANSFER, PaymentFlow.ON_DELIVERY)]
    methods.append(PaymentMethodBody(credit.PROVIDER, "Store credit", PaymentFlow.ACCOUNT, None))
    monkeypatch.setattr(PaymentMethods, "offered", lambda *_: methods)
    await staff.submit("save", {"brand": "Acme"})
    assert "no online payment method" in staff.text("#no-online-payment")
    await staff.submit("save", {"is_limited_release": None})
    assert not staff.page.select("#no-online-payment")


async def test_links_take_no_place(pages: Pages) -> None:
    customer = await (await pages.customer()).add_to_cart("S")
    for url in ("/checkout", "/checkout/place", "/checkout/place?token=förged"):
        assert (await customer.open(url)).url.path == "/cart"
    assert not await read_places(pages.store)


async def test_declined_card_keeps_the_unit_and_the_limit(pages: Pages) -> None:
    customer = await buy_now(await pages.customer(), "S")
    assert "bank_transfer" not in customer.html
    await customer.submit("order", ORDER | {"way": "sandbox:tok_declined"})
    await customer.wait_for_text("Pay", "#pay")
    assert "bank_transfer" not in customer.html
    await customer.submit("pay", {"way": "sandbox:tok_ok"})
    await customer.wait_for_text("Paid €10.00", "#sums")
    await buy_now(customer, "M", status=409)
    assert "limit per customer" in customer.text()


async def test_two_limited_items_are_rejected_before_typing(pages: Pages) -> None:
    paid_shop = pages.paid_shop
    variant = {"sku": "hat", "price": 1000, "customer_limit": 1}
    hat = {"name": "Hat", "currency": "EUR", "variants": [variant], "is_limited_release": True}
    await paid_shop.post_ok(paid_shop.staff, "/v1/catalogue/products", hat)
    await paid_shop.post_ok(paid_shop.staff, "/v1/products/hat/stock", {"delta": 1, "reason": "received"})
    customer = await (await (await pages.customer()).add_to_cart("S")).add_to_cart("hat")
    await customer.submit("update", {"then": "checkout"}, 422)
    assert "ordered separately" in customer.text()
    await customer.submit("update", {"pieces:S": 0, "then": "checkout"})
    assert "reserved for you until" in customer.text("#place")


async def test_late_buyer_goes_to_the_back(pages: Pages, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(waitlist_rules, "_WAITERS_MAX", 1)
    late = await buy_now(await pages.customer(), "S")
    waiter, turned_away = [await buy_now(await pages.customer(), "S", status=503) for _ in range(2)]
    assert (place_of(waiter)["state"], place_of(turned_away)["state"]) == ("waiting", "closed")
    await wait_for_status(pages, "closed")
    await lapse_oldest_place(pages.store)
    await late.submit("order", ORDER, 409)
    assert late.fields("order")["line1"] == ADDRESS["line1"]
    assert place_of(await late.follow_link("#place a"))["position"] == 1
    await (await waiter.open()).submit("order", ORDER)
    await wait_for_stock(pages, 0)
    assert (await late.open()).status == 409


@pytest.mark.parametrize("is_in_flight", [False, True])
async def test_waiter_gets_the_unit_of_an_unpaid_order(pages: Pages, is_in_flight: bool) -> None:
    paid_shop = pages.paid_shop
    line = {"sku": "S", "quantity": 1}
    await paid_shop.post_ok(paid_shop.buyer, "/v1/places", line)
    ben = await buy_now(await pages.customer(), "S", status=503)
    await paid_shop.stop_workers()
    payment = {"payment": {"provider": "sandbox_qr"}} if is_in_flight else {}
    unpaid = await paid_shop.post_ok(paid_shop.buyer, "/v1/orders", {"lines": [line], "ship_to": ADDRESS, **payment})
    process = waitlists.Waitlists(pages.store)
    await process._advance()
    assert process.add_to(QueueStatus(stock={"S": 0})).stock == {"S": 1}
    assert place_of(await ben.open())["state"] == "waiting"
    assert "not paid for in time" in ben.text("#waiting")
    await paid_shop.expire_payment_deadline(unpaid)
    paid_shop.start_worker()
    await paid_shop.wait_for_order(unpaid, state="expired")
    await problem(await paid_shop.shop.order(await paid_shop.shop.customer(), {"S": 1}), 409, "release_waiting")
    assert "within 10 min" in (await ben.open()).text("#pay-within")
    await ben.submit("order", ORDER)


@pytest.mark.parametrize("is_guest", [False, True])
async def test_another_size_replaces_the_first(pages: Pages, is_guest: bool) -> None:
    visitor = await (await (pages.guest() if is_guest else pages.customer())).add_to_cart("cup")
    for sku in "SMS":
        await visitor.add_to_cart(sku)
        assert set(re.findall(r'id="line-(\w+)"', visitor.html)) == {"cup", sku}
    assert "We replaced" in visitor.text()


@pytest.mark.parametrize("is_guest", [False, True])
async def test_sold_out_size_replaces_nothing(pages: Pages, is_guest: bool) -> None:
    visitor = await buy_now(await (pages.guest() if is_guest else pages.customer()), "S")
    await visitor.open("/variant?sku=M")
    await pages.paid_shop.place_order({"M": 1})
    await visitor.submit("add", {"sku": "M"})
    assert set(re.findall(r'id="line-(\w+)"', visitor.html)) == {"S", "M"}


async def test_cart_leads_back_to_the_waitlist(pages: Pages) -> None:
    paid_shop = pages.paid_shop
    await paid_shop.post_ok(paid_shop.buyer, "/v1/places", {"sku": "S", "quantity": 1})
    waiter = await buy_now(await pages.customer(), "S", status=503)
    newcomer = await (await pages.customer()).add_to_cart("S")
    await paid_shop.place_order({"S": 1})
    assert "remove the item" in (await newcomer.open("/cart")).text()
    assert "remove the item" not in (await waiter.open("/cart")).text()
    assert "Go to checkout" in waiter.text()
    assert place_of(await waiter.submit("update", {"then": "checkout"}, 503))["position"] == 1


async def test_buy_now_and_sign_in_replace_the_size(pages: Pages) -> None:
    customer = await buy_now(await buy_now(await pages.customer("ada@example.com"), "S"), "M")
    assert customer.url.path == "/checkout"
    assert [place.sku for place in await read_places(pages.store)] == ["M"]
    phone = await (await (await pages.guest()).add_to_cart("S")).sign_in("ada@example.com")
    assert re.findall(r'id="line-(\w+)"', (await phone.open("/cart")).html) == ["S"]


async def test_unverified_customer_is_offered_a_new_link(pages: Pages, monkeypatch: pytest.MonkeyPatch) -> None:
    refusal = Problem("release_needs_verified_email", "Verify your email address")
    monkeypatch.setattr(LimitedReleases, "take_place", AsyncMock(side_effect=refusal))  # this shop sends no emails
    customer = await pages.customer()
    assert "verify your address" in customer.text()
    await buy_now(customer, "S", status=403)
    assert "We have emailed you" in (await customer.submit("verify", {})).text()


async def test_holders_do_not_queue_again(pages: Pages, queue: ManualQueue) -> None:
    paid_shop = pages.paid_shop
    await paid_shop.post_ok(paid_shop.buyer, "/v1/places", {"sku": "M", "quantity": 1})
    customer = await buy_now(await pages.customer(), "S", status=503)
    await queue.call(1)
    await customer.open(place_of(customer)["url"])
    await queue.arrive()
    await queue.reported(2)
    await paid_shop.shop.orders.app[QUEUE].report()
    bot = await paid_shop.shop.customer()
    assert (await paid_shop.post(bot, "/v1/places", {"sku": "M", "quantity": 1})).status == 503
    assert (await paid_shop.shop.order(paid_shop.buyer, {"M": 1, "cup": 1})).status == 503

    async def is_ordered() -> bool:
        return (await paid_shop.shop.order(paid_shop.buyer, {"M": 1}, "key")).ok

    await cluster.until(is_ordered, PATIENCE_S, "the holder's order")
    await customer.submit("order", ORDER)


async def test_waiter_admitted_without_stock_does_not_queue_again(pages: Pages, queue: ManualQueue) -> None:
    paid_shop = pages.paid_shop
    waiter = await pages.customer("ada@example.com")
    ada = await paid_shop.shop.sign_in("ada@example.com")
    for person in (paid_shop.buyer, ada):
        await paid_shop.post_ok(person, "/v1/places", {"sku": "S", "quantity": 1})
    await waiter.open("/products/shoe")
    unpaid = await paid_shop.place_order({"S": 1})
    await wait_for_stock(pages, 1)
    await waiter.submit("add", {"sku": "S", "then": "checkout"}, 503)
    await queue.call(1)
    assert place_of(await waiter.open(place_of(waiter)["url"]))["isWaitlist"]
    assert place_of(await waiter.open())["isWaitlist"]
    await paid_shop.post_ok(paid_shop.buyer, f"/v1/orders/{unpaid['id']}/cancel", {})
    await (await waiter.open()).submit("order", ORDER)


async def test_pass_for_other_goods_takes_no_place(pages: Pages, queue: ManualQueue) -> None:
    """Otherwise a pass from before the sale would overtake the queue, and an honest holder would queue after typing."""
    customer = await buy_now(await pages.customer("ada@example.com"), "cup", status=503)
    await queue.call(1)
    await customer.open(place_of(customer)["url"])
    cart_path = f"/v1/carts/{customer.fields('order')['cart_id']}"
    shop = pages.paid_shop.shop
    ada = await shop.sign_in("ada@example.com")
    assert (await shop.orders.patch(cart_path, json={"lines": [{"sku": "S", "quantity": 1}]}, headers=ada.headers)).ok
    await (await customer.open("/cart")).submit("update", {"then": "checkout"}, 503)
    assert not await read_places(pages.store)
    await queue.call(2)
    await customer.open(place_of(customer)["url"])
    await customer.submit("order", ORDER)


async def test_sold_out_item_leads_to_the_cart(pages: Pages) -> None:
    customer = await (await pages.customer()).open("/products/shoe")
    await pages.paid_shop.place_order({"S": 1})
    await customer.submit("add", {"then": "checkout"}, 409)
    assert (await customer.open()).status == 409  # no pass covers this cart, which must not cause a redirect loop


@pytest.mark.slow
@pytest.mark.skipif(find_chromium() is None, reason=NO_CHROMIUM)
@pytest.mark.parametrize("has_script", [True, False])
async def test_browser_signs_in_waits_and_buys(
    pages: Pages, browser: Browser, monkeypatch: pytest.MonkeyPatch, has_script: bool
) -> None:
    monkeypatch.setattr(waitlist, "PLACE_POLL_S", 1)
    await buy_now(await pages.customer(), "S")
    await buy_now(await pages.customer(), "S", status=503)
    await wait_for_status(pages, "waitlists")
    await pages.customer("ada@example.com")
    page = await browser.new_page(java_script_enabled=has_script, locale="en-GB")
    page.set_default_timeout(TIMEOUT_MS)
    urls: list[str] = []
    page.on("request", lambda request: urls.append(request.url))
    await page.goto(str(pages.server.make_url("/products/shoe")))
    await expect(page.locator("#limited-release")).to_contain_text("1 per customer")
    await page.get_by_role("button", name="Buy now").click()
    await page.fill("#sign-in [name=email]", "ada@example.com")
    await page.fill("#sign-in [name=password]", PASSWORD)
    await page.press("#sign-in [name=password]", "Enter")
    await page.get_by_role("button", name="Go to checkout").click()
    await expect(page.locator("#waiting .waitlist")).to_be_visible(timeout=TIMEOUT_MS)
    for position in ("2", "1"):
        await expect(page.locator("#position")).to_have_text(position, timeout=TIMEOUT_MS)
        await lapse_oldest_place(pages.store)
    await expect(page.locator("#place")).to_contain_text("reserved for you until", timeout=TIMEOUT_MS)
    if has_script:  # in between, it polls only the status file
        assert sum("/checkout/place" in url for url in urls) == 2
    for name in ("name", "line1", "city", "postal_code"):
        await page.fill(f"#order [name={name}]", ADDRESS[name])
    await page.get_by_role("button", name=re.compile("Order and pay")).click()
    await page.wait_for_url("**/orders/*")
    assert await pages.paid_shop.shop.on_hand("S") == 0
