from __future__ import annotations

import pytest
from playwright.async_api import Browser, expect

from tests.services.pages.conftest import Pages
from tests.support.browser import NO_CHROMIUM, find_chromium

pytestmark = [pytest.mark.integration, pytest.mark.skipif(find_chromium() is None, reason=NO_CHROMIUM)]


async def test_choosing_a_variant_keeps_the_quantity(pages: Pages, browser: Browser) -> None:
    staff = await (await pages.staff()).open("/staff/new-product")
    options = {"option-0": "Size", "values-0": "S\nM\nL", "is_counted": None}
    await staff.submit("save", {"name": "Shirt", "price": "10", **options})
    window = await browser.new_page()
    await window.goto(str(pages.server.make_url("/products/shirt")))
    await window.get_by_label("Quantity").fill("3")
    for size in ("M", "L"):
        await window.get_by_role("link", name=size, exact=True).click()
        await expect(window.locator(".option strong")).to_have_text(size)
        await expect(window.get_by_label("Quantity")).to_have_value("3")
