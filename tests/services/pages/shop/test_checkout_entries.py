"""The checkout keeps what the customer has entered and selected, or says why it cannot."""

from __future__ import annotations

import random

import pytest
from playwright.async_api import Browser, expect

from tests.services.pages.browsing import ADDRESS, Visitor
from tests.services.pages.conftest import Pages
from tests.support.shop.shop import PASSWORD

pytestmark = pytest.mark.integration

ENTRIES = {**ADDRESS, "email": "ada@example.com", "note": "Ring twice", "way": "bank_transfer"}
GERMAN_ADDRESS = {"name": "Ada", "line1": "Hauptstr. 1", "postal_code": "10115", "city": "Berlin", "country": "DE"}


async def press(visitor: Visitor, label: str, values: dict[str, str]) -> Visitor:
    """Fill in the checkout form, and press the link or button with this label."""
    control = next(control for control in visitor.page.select("main a, main button") if control.get_text() == label)
    if control.name == "a":
        return await visitor.open(str(control["href"]))
    return await visitor.submit("order", {**values, str(control["name"]): control["value"]})


async def set_shipping_rates(pages: Pages) -> None:
    rates = [
        {"countries": ["DE", "GB"], "price": 490},
        {"countries": ["DE"], "price": 990, "name": "Express"},
        {"countries": ["DE"], "price": 0, "is_pickup": True},
    ]
    tables = {"home": "DE", "shipping_rates": [rate | {"currency": "EUR"} for rate in rates]}
    await pages.paid_shop.put_ok(pages.paid_shop.staff, "/v1/price-tables", tables)


def method_id(visitor: Visitor, name: str) -> str:
    option = next(option for option in visitor.page.select(".shipping-option") if name in option.get_text())
    return str(option.select("input")[0]["value"])


async def test_editing_the_cart_keeps_the_entries_until_the_order_is_placed(pages: Pages) -> None:
    await set_shipping_rates(pages)
    guest = await (await pages.guest()).start_checkout("cup")
    billing = {"has_billing": "on"} | {f"billing_{name}": value for name, value in ADDRESS.items()}
    entries = ENTRIES | GERMAN_ADDRESS | billing | {"shipping_method": method_id(guest, "Express")}
    await press(guest, "Edit", entries)
    assert guest.url.path_qs == "/cart"
    await guest.submit("update", {"pieces:cup": 2, "then": "checkout"})
    assert guest.fields("order").items() >= entries.items()
    assert "Total €34.90" in (await guest.submit("order")).text("#sums")
    assert (await guest.start_checkout("cup")).fields("order")["line1"] == ""


async def test_country_selected_in_the_cart_wins(pages: Pages) -> None:
    await set_shipping_rates(pages)
    guest = await press(await (await pages.guest()).start_checkout("cup"), "Edit", ENTRIES)
    await guest.submit("update", {"country": "DE", "then": "checkout"})
    assert guest.fields("order").items() >= (ENTRIES | {"country": "DE"}).items()


async def test_entries_survive_signing_in_but_not_signing_out(pages: Pages) -> None:
    await pages.customer("ada@example.com")
    visitor = await press(await (await pages.guest()).start_checkout("cup"), "Sign in", ENTRIES)
    await visitor.submit("sign-in", {"email": "ada@example.com", "password": PASSWORD})
    assert visitor.fields("order").items() >= (ENTRIES | {"save": "on"}).items()
    await visitor.submit("sign-out")
    assert [cookie.key for cookie in visitor.session.cookie_jar] == ["shop"]
    assert "Bell Yard" not in (await visitor.start_checkout("cup")).html


async def test_entries_that_exceed_a_cookie_are_reported(pages: Pages) -> None:
    rng = random.Random(1)
    lengths = {"note": 500, "line2": 200, "billing_name": 200, "billing_line1": 200, "billing_line2": 200}
    texts = {name: "".join(chr(rng.randrange(0x4E00, 0x9FFF)) for _ in range(count)) for name, count in lengths.items()}
    guest = await press(await (await pages.guest()).start_checkout("cup"), "Edit", ENTRIES | texts)
    assert "too long to keep" in guest.text("#notice")
    assert all(len(cookie.value) < 4000 for cookie in guest.session.cookie_jar)
    assert (await guest.open("/checkout")).fields("order").items() >= ADDRESS.items()


@pytest.mark.parametrize("then", ["update", None])
async def test_pickup_with_a_foreign_billing_address_says_why_it_cannot_be(pages: Pages, then: str | None) -> None:
    await set_shipping_rates(pages)
    guest = await (await pages.guest()).start_checkout("cup")
    await guest.submit("order", {"shipping_method": method_id(guest, "pickup"), "then": "update"})
    await guest.submit("order", {**ENTRIES, "then": then}, 200 if then else 409)
    assert "only available with a billing address in the shop's country (Germany)" in guest.text("#refusal")


async def test_replaced_shipping_and_payment_methods_are_reported(pages: Pages) -> None:
    await set_shipping_rates(pages)
    guest = await (await pages.guest()).start_checkout("cup")
    express = {"shipping_method": method_id(guest, "Express")}
    await guest.submit("order", ENTRIES | express | {"way": "cash_on_delivery", "then": "update"})  # needs an account
    assert "shipping method has changed" in guest.text("#notice")
    assert "payment method is not available" in guest.text("#notice")


@pytest.mark.parametrize("has_scripts", [True, False])
async def test_browser_keeps_the_address(pages: Pages, browser: Browser, has_scripts: bool) -> None:
    page = await browser.new_page(base_url=str(pages.server.make_url("/")), java_script_enabled=has_scripts)
    await page.goto("/products/cup")
    await page.get_by_role("button", name="Add to cart").click()
    await page.get_by_role("button", name="Go to checkout").click()
    await page.fill("#order-line1", "12 Bell Yard")
    for path in ("/cart", "/sign-in"):  # without JavaScript, the header's links would lose the entries
        await expect(page.locator(f"#visitor [href='{path}']")).to_be_visible(visible=has_scripts)
    await page.click("#visitor [href='/cart']" if has_scripts else "main :text-is('Edit')")
    await page.get_by_role("button", name="Go to checkout").click()
    await expect(page.locator("#order-line1")).to_have_value("12 Bell Yard")
    async with page.expect_navigation():
        await page.press("#order-line1", "Enter")  # must not press "Sign in"
    assert page.url.endswith("/checkout")
