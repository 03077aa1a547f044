"""The shortest purchase: "Buy now", the checkout, and a confirmation without a live stream."""

from __future__ import annotations

import aiohttp
import pytest

from demo.seed.prices import INVOICING
from tests.services.pages.browsing import ADDRESS, Visitor
from tests.services.pages.conftest import Pages
from tests.services.pages.purchases import buy_now
from tests.support.shop.shop import PASSWORD

pytestmark = pytest.mark.integration


@pytest.mark.parametrize("is_signed_in", [False, True])
async def test_buy_now_replaces_the_quantity_and_keeps_other_items(pages: Pages, is_signed_in: bool) -> None:
    buyer = await (pages.customer() if is_signed_in else pages.guest())
    steps = [("cup", 2, 2, False), ("cup", 3, 3, False), ("cup", 1, 1, False), ("pot", 1, 2, True)]
    for sku, quantity, units, has_notice in steps:
        await buy_now(buyer, sku, quantity)
        assert (buyer.url.path, buyer.text(".count")) == ("/cart" if has_notice else "/checkout", str(units))
        assert ("already in your cart" in buyer.text()) == has_notice


async def test_buy_now_explains_blocked_cookies(pages: Pages) -> None:
    async with aiohttp.ClientSession(cookie_jar=aiohttp.DummyCookieJar()) as session:
        guest = await buy_now(Visitor(session, pages.server.make_url("/")), "cup", status=403)
    assert "enable cookies" in guest.text()


async def test_buy_now_leads_to_the_cart_if_the_product_has_just_sold_out(pages: Pages) -> None:
    guest = await (await pages.guest()).open("/products/pot")
    await (await pages.customer()).buy({"pot": 5})
    await guest.submit("add", {"then": "checkout"})
    assert guest.url.path == "/cart"
    assert "Not enough stock" in guest.text()


async def test_paid_confirmation_is_complete_without_a_stream(pages: Pages) -> None:
    shop = pages.paid_shop.shop
    await shop.orders.put("/v1/invoicing", json=INVOICING, headers=(await shop.admin()).headers)
    customer = await buy_now(await pages.customer(), "cup")
    fields = customer.fields("order", {**ADDRESS, "way": "sandbox:tok_ok"})
    async with customer.session.post(customer.url, data=fields, allow_redirects=False) as response:
        path = response.headers["Location"]
    staff = await (await pages.staff()).open(f"/staff{path}")
    await staff.wait_for_text("being prepared for shipment")  # on a busy machine, the payment outlasts the checkout
    await customer.open(path)
    assert not customer.page.select(".stream-lost")
    assert "Invoice" in customer.text("#documents a")
    await customer.follow_link(".stream-none")
    assert customer.page.select(".stream-lost")


async def test_unpaid_confirmation_is_live(pages: Pages) -> None:
    customer = await buy_now(await pages.customer(), "cup")
    await customer.submit("order", {**ADDRESS, "way": "sandbox_page"})
    await customer.open(customer.url.path.removesuffix("/to-bank"))
    assert customer.page.select(".stream-lost")


@pytest.mark.parametrize("is_signed_in", [False, True])
async def test_buy_now_after_a_declined_card_leads_to_the_open_order(pages: Pages, is_signed_in: bool) -> None:
    buyer = await buy_now(await (pages.customer() if is_signed_in else pages.guest()), "cup")
    await buyer.submit("order", {**ADDRESS, "email": "ada@example.com", "way": "sandbox:tok_declined"})
    order_path = buyer.url.path
    assert (await buy_now(buyer, "cup")).url.path == order_path
    assert (await buy_now(buyer, "pot")).url.path == "/checkout"
    assert (await buyer.follow_link("#unpaid a")).url.path == order_path
    assert (await buyer.add_to_cart("cup")).text(".count") == "2"


async def test_signing_in_at_the_checkout_shows_the_cart_if_it_has_grown(pages: Pages) -> None:
    await (await pages.customer("ada@example.com")).add_to_cart("cup", 2)
    for sku, quantity, path in (("cup", 2, "/checkout"), ("cup", 1, "/cart"), ("pot", 1, "/cart")):
        guest = await buy_now(await pages.guest(), sku, quantity)
        await guest.submit("order", {"leave": "sign-in"})
        await guest.submit("sign-in", {"email": "ada@example.com", "password": PASSWORD})
        assert guest.url.path == path
        assert ("already in your cart" in guest.text()) == (path == "/cart")
        assert (await guest.open("/checkout")).url.path == "/checkout"


async def test_unpaid_limit_links_to_orders_from_another_browser(pages: Pages) -> None:
    paid_shop = pages.paid_shop
    lamp = {"name": "Lamp", "price": 4000, "currency": "EUR", "is_counted": False, "customer_limit": 1}
    assert (await paid_shop.shop.orders.put("/v1/products/lamp", json=lamp, headers=paid_shop.staff.headers)).ok
    phone = await (await pages.customer("ada@example.com")).buy({"lamp": 1}, "tok_declined")
    laptop = await buy_now(await (await pages.guest()).sign_in("ada@example.com"), "lamp")
    await laptop.submit("order", {"way": "sandbox:tok_ok"}, status=409)
    assert phone.url.path in (await laptop.follow_link("#open-orders")).html
