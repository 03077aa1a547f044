"""Customer journeys without JavaScript."""

from __future__ import annotations

import asyncio
import json
import re

import pytest

from services.shared.emails.rendering import SHOP_URL
from tests.services.pages.browsing import ADDRESS
from tests.services.pages.conftest import Pages
from tests.support.shop.many_products import COOKIE_SKUS, stock_all
from tests.support.shop.shop import PASSWORD

pytestmark = pytest.mark.integration


async def list_orders(pages: Pages) -> list[dict[str, object]]:
    return list((await pages.paid_shop.get("/v1/orders", pages.paid_shop.staff))["data"])


async def test_guest_keeps_cart_on_registering_and_replaces_declined_card(pages: Pages) -> None:
    guest = await pages.guest()
    await guest.add_to_cart("cup", 2)
    await guest.add_to_cart("CUP", 1)
    await guest.add_to_cart("pot", 6)
    assert "Not enough stock" in guest.text()
    assert not guest.page.select("[value=checkout]")
    await guest.submit("update", {"remove": "pot", "pieces:cup": 1})
    await guest.submit("update", {"then": "checkout", "pieces:cup": 3})
    await guest.submit("order", {"leave": "register"})
    await guest.submit("register", {"name": "Ada", "email": "zoë@example.com", "password": PASSWORD})
    assert (guest.url.path, guest.text(".summary .total")) == ("/checkout", "Total €37.50")

    await guest.submit("order", {**ADDRESS, "phone": "12", "way": "sandbox:tok_declined"}, 422)
    assert guest.invalid_fields() == ["phone"]
    await guest.submit("order", {"phone": ""})  # the other fields keep their values
    await guest.wait_for_text("The bank declined the card")
    assert "Action required" in guest.text("#waits")
    await guest.submit("pay", {"way": "sandbox:tok_ok"})
    await guest.wait_for_text("being prepared for shipment", "#waits")
    assert "Zoë O'Neil 12 Bell Yard London WC2A 2JR United Kingdom" in guest.text("#ship-to")
    await guest.submit("cancel", {"reason": ""})
    await guest.wait_for_text("Cancelled", "#state")
    assert guest.forms() == {"refill"}
    assert "Your cart is empty" in (await guest.open("/cart")).text()
    assert "12 Bell Yard" in (await guest.open("/account/addresses")).text()


async def test_checkout_rejects_changed_price_and_ignores_double_click(pages: Pages) -> None:
    customer = await (await pages.customer()).start_checkout("cup")
    await pages.paid_shop.shop.stock(pages.paid_shop.staff, "cup", 1, price=1500)
    await customer.submit("order", ADDRESS, 409)
    assert "review the new total" in customer.text("[role=alert]")
    assert await list_orders(pages) == []

    fields = customer.fields("order")
    url = customer.url
    await asyncio.gather(*(customer.request("POST", url, data=fields) for _ in range(3)))
    await customer.request("POST", url, data={**fields, "late": "so that only the idempotency key protects"})
    await customer.wait_for_text("Paid €15.00", "#sums")
    assert len(await list_orders(pages)) == len(await pages.paid_shop.charges()) == 1
    assert len((await customer.open("/account/addresses")).page.select("address")) == 1


async def test_double_click_registers_once_and_adds_to_cart_once(pages: Pages) -> None:
    guest = await (await pages.guest()).open("/register")
    fields = guest.fields("register", {"name": "Ada", "email": "ada@example.com", "password": PASSWORD})
    url = guest.url
    await asyncio.gather(*(guest.request("POST", url, data=fields, allow_redirects=False) for _ in range(2)))
    assert guest.status == 303
    assert (await guest.request("POST", url, data=fields)).status == 200  # this request carries the new cookie
    attacker = await (await pages.guest()).open("/register")
    assert (await attacker.request("POST", url, data=fields)).status == 403

    fields, url = (await guest.open("/products/cup")).fields("add"), guest.url
    await asyncio.gather(*(guest.request("POST", url, data=fields) for _ in range(2)))
    assert (await guest.open("/cart")).text(".count") == "1"


async def test_form_can_be_resubmitted_after_service_outage(pages: Pages) -> None:
    customer = await (await pages.customer()).start_checkout("cup")
    fields = customer.fields("order", ADDRESS)
    healthy_url = customer.url
    await pages.serve(orders_url="http://127.0.0.1:1")  # the cookie is valid on every instance
    await customer.request("POST", pages.server.make_url("/checkout"), data=fields)
    assert customer.status == 503
    retry_fields = {str(field["name"]): str(field["value"]) for field in customer.page.select("main input")}
    assert retry_fields == fields
    await customer.request("POST", healthy_url, data=retry_fields)
    await customer.wait_for_text("Confirmed", "#state")


async def test_full_guest_cart_fits_in_cookies_and_merges_into_account(
    pages: Pages, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Browsers have a higher limit, and aiohttp 3.14.0 has none.
    monkeypatch.setattr("aiohttp.cookiejar._MAX_COOKIE_HEADER_LENGTH", 100_000, raising=False)
    await stock_all(pages.store, "A thing", skus=COOKIE_SKUS)
    await (await pages.customer("ada@example.com")).add_to_cart("cup")
    guest = await (await pages.guest()).open("/sign-in")  # sets the main cookie
    await guest.open("/products/cup")
    fields = guest.fields("add", {"quantity": 1_000_000})
    jar = guest.session.cookie_jar
    lines = [f"{sku}:1000000" for sku in COOKIE_SKUS[:-1]] + ["../order:1"]  # guests can tamper with these cookies
    jar.update_cookies(
        {f"shop-cart-{start // 50}": "|".join(lines[start : start + 50]) for start in range(0, len(COOKIE_SKUS), 50)},
        guest.url.origin(),
    )
    await guest.request("POST", guest.url, data=fields | {"sku": COOKIE_SKUS[-1]}, allow_redirects=False)
    assert guest.status == 303
    assert 3600 < max(len(cookie.OutputString()) for cookie in jar) < 4096
    await guest.request("POST", guest.url.with_path("/products/cup"), data=fields)
    assert (guest.status, guest.text("[role=alert]")) == (409, "Your cart is full. Please check out or remove an item.")

    other = await (await pages.guest()).add_to_cart("cup")
    other.session.cookie_jar.clear(lambda cookie: cookie.key != "shop")
    assert "Some items are no longer available" in (await other.open("/cart")).html

    await guest.sign_in("ada@example.com")
    assert guest.text(".count") == "250,000,001"  # an account's cart can be longer than a guest's
    assert not any(":" in cookie.value for cookie in jar)  # only the copy of the account's cart is left
    await (await guest.open("/cart")).submit("update", {f"pieces:{sku}": 2 for sku in COOKIE_SKUS})
    assert guest.text(".count") == str(1 + 2 * len(COOKIE_SKUS))
    await guest.open("/cart", **{"Sec-Fetch-Site": "same-origin"})
    assert guest.headers is not None
    assert int(guest.headers["Content-Length"]) < 30_000  # compressed


async def test_customer_can_edit_export_and_erase_account(pages: Pages) -> None:
    customer = await (await pages.customer("ada@example.com")).buy({"cup": 1})
    other = await (await pages.guest(**{"User-Agent": "Mozilla/5.0 (X11; Linux) Firefox/140.0"})).sign_in(
        "ada@example.com"
    )
    await customer.open("/account/addresses")
    await customer.follow_link("a[href^='/account/addresses/']")
    await customer.submit("save", {"city": "Leeds"})
    assert "Leeds" in customer.text("address")
    await customer.submit(next(name for name in customer.forms() if name.startswith("delete-")))
    assert not customer.page.select("address")

    await customer.open("/account/settings")
    assert "Firefox, Linux" in customer.text("#sessions")
    await customer.submit("profile", {"name": "Ada L"})
    await customer.submit(next(name for name in customer.forms() if re.fullmatch("end-[0-9a-f]{32}", name)))
    await other.open("/account")
    await other.wait_for_text("Forgot your password?")
    await customer.submit("password", {"old_password": "not this one", "new_password": "five red green bicycles"}, 403)
    assert "bicycles" not in customer.html
    await customer.submit("email", {"email": "new@example.com", "password": PASSWORD})
    await (await customer.open(await _emailed_link(pages, "email-change"))).submit("confirm")

    await (await customer.open("/account/data")).submit("export")
    exported = json.loads(customer.html)
    assert (
        "new@example.com" in customer.html,
        len(exported["orders"]),
        exported["orders"][0]["contact"]["ship_to"]["city"],
    ) == (True, 1, "London")
    assert exported["orders"][0]["contact"]["name"], "expected the order's contact to include the account name"
    await (await customer.open("/account/data")).submit("erase", {"password": PASSWORD})
    assert "Your account has been deleted" in customer.text()
    assert (await customer.open("/account")).url.path == "/sign-in"


async def _emailed_link(pages: Pages, kind: str) -> str:
    return (await pages.paid_shop.shop.outbox.next(kind)).text.partition(SHOP_URL)[2].split()[0]


async def test_verification_email_is_localised_and_its_link_works_once(pages: Pages) -> None:
    ada = await (await pages.guest(**{"Accept-Language": "zh-CN"})).open("/register")
    await ada.submit("register", {"name": "Ada", "email": "ada@example.com", "password": PASSWORD})
    message = await pages.paid_shop.shop.outbox.next("email-verification")
    assert message.subject == "请确认您的邮箱地址"
    link = f"/account/email?token={message.token}"
    assert f'href="{SHOP_URL}{link}"' in message.html
    assert "verify" in (await ada.open("/account/settings")).forms()
    await (await ada.open(link)).submit("confirm")
    assert (ada.url.path, "verify" in ada.forms()) == ("/account/settings", False)
    await (await ada.open(link)).submit("confirm", {}, 422)


async def test_forgotten_password_can_be_reset(pages: Pages) -> None:
    customer = await (await pages.customer("ada@example.com")).submit("sign-out")
    await (await customer.open("/recovery")).submit("ask", {"email": "ada@example.com"})
    await customer.open(await _emailed_link(pages, "password-reset"))
    await customer.submit("set", {"password": " spaces count as well "})
    await customer.sign_in("ada@example.com", " spaces count as well ")
    assert (await customer.open("/account")).url.path == "/account"


async def test_language_follows_browser_until_visitor_chooses_one(pages: Pages) -> None:
    german = await (await pages.guest(**{"Accept-Language": "de-DE,de;q=0.9,en;q=0.5"})).open("/?q=cup")
    assert (german.text(".products strong"), german.text(".filters button")) == ("12,50 €", "Ergebnisse anzeigen")
    await german.follow_link("a[hreflang=zh]")
    assert (german.url.query_string, german.text(".filters button")) == ("q=cup", "查看结果")
    assert (await (await pages.guest(**{"Accept-Language": "zh-CN"})).open("/cart")).text("h1") == "我的购物车"
