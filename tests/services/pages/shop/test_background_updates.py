"""When JavaScript recalculates the cart or the checkout, the fields show the values that the total is based on."""

from __future__ import annotations

import pytest
from playwright.async_api import Browser, Page, expect

from tests.services.pages.browsing import ADDRESS
from tests.services.pages.conftest import Pages
from tests.support.browser import NO_CHROMIUM, find_chromium

pytestmark = [pytest.mark.integration, pytest.mark.skipif(find_chromium() is None, reason=NO_CHROMIUM)]


async def open_cart(pages: Pages, browser: Browser, *skus: str) -> Page:
    context = await browser.new_context(base_url=str(pages.server.make_url("/")))
    tab = await context.new_page()
    for sku in skus:
        await tab.goto(f"/products/{sku}")
        await tab.get_by_role("button", name="Add to cart").click()
        await tab.wait_for_url("**/cart*")
    return tab


async def increase(tab: Page, sku: str, line_total: str) -> None:
    await tab.click(f"#line-{sku} [data-step='1']")
    await expect(tab.locator(f"#line-{sku} strong")).to_have_text(line_total)


async def test_quantity_from_another_tab_replaces_an_earlier_entry(pages: Pages, browser: Browser) -> None:
    first = await open_cart(pages, browser, "cup", "pot")
    await increase(first, "cup", "€25.00")
    second = await first.context.new_page()
    await second.goto("/cart")
    await increase(second, "cup", "€37.50")

    await increase(first, "pot", "€80.00")
    await expect(first.locator("[name='pieces:cup']")).to_have_value("3")
    await first.get_by_role("button", name="Go to checkout").click()
    await expect(first.locator("button.primary")).to_have_text("Order and pay €117.50")


async def test_removed_coupon_leaves_the_field_it_was_typed_in(pages: Pages, browser: Browser) -> None:
    paid_shop = pages.paid_shop
    await paid_shop.put_ok(paid_shop.staff, "/v1/coupons/TEN", {"percent": 10})
    tab = await open_cart(pages, browser, "cup")
    await tab.goto("/checkout")
    await tab.fill("#order-email", "ada@example.com")
    for name in ("name", "line1", "postal_code", "city"):
        await tab.fill(f"#order-{name}", ADDRESS[name])
    await tab.fill("#order-coupon", "ten")
    await tab.select_option("#order-country", "IE")
    await expect(tab.locator("#sums")).to_contain_text("Coupon TEN")

    await paid_shop.put_ok(paid_shop.staff, "/v1/coupons/TEN", {"percent": 10, "is_active": False})
    await tab.select_option("#order-country", "GB")
    await expect(tab.locator("#notice")).to_contain_text("removed the coupon")
    await expect(tab.locator("#order-coupon")).to_have_value("")
    await tab.get_by_role("button", name="Order and pay €12.50").click()
    await tab.wait_for_url("**/orders/*")
