"""A customer pays on the hosted page of the Stripe fake, in a browser."""

from __future__ import annotations

import re
from contextlib import AsyncExitStack
from pathlib import Path

import pytest
from playwright.async_api import Browser, expect

import kvstore
from bench.rig.patience import PATIENCE_S
from services.admin.audit.run import audit
from tests.services.pages.browsing import ADDRESS
from tests.services.pages.conftest import Pages
from tests.support.browser import NO_CHROMIUM, find_chromium
from tests.support.fakes.fake_stripe import DECLINED_CARD, GOOD_CARD, fake_stripe
from tests.support.shop.paid_shop import PaidShop

pytestmark = [pytest.mark.integration, pytest.mark.skipif(find_chromium() is None, reason=NO_CHROMIUM)]


async def test_guest_pays_after_a_declined_card(store: kvstore.Client, tmp_path: Path, browser: Browser) -> None:
    async with (
        fake_stripe() as stripe,
        PaidShop(store, tmp_path, with_users=True, extra_providers=[stripe.provider]) as shop,
        AsyncExitStack() as stack,
    ):
        stripe.checkout_url = f"{stripe.url}/pay"
        await shop.shop.stock(shop.staff, "cup", 10, price=1250)
        pages = Pages(store, shop, stack)
        await pages.serve()
        window = await stack.enter_async_context(await browser.new_page())
        window.set_default_timeout(PATIENCE_S * 1000)

        async def pay_with(card: str) -> None:
            await window.wait_for_url(f"{stripe.checkout_url}/*")
            await window.get_by_label("Card number").fill(card)
            await window.get_by_role("button", name="Pay").click()

        await window.goto(str(pages.server.make_url("/products/cup")))
        await window.get_by_role("button", name="Buy now").click()
        async with window.expect_response(lambda response: response.request.method == "POST"):
            await window.select_option("[name=country]", ADDRESS["country"])
        for name, value in {**ADDRESS, "email": "ada@example.com"}.items():
            if name != "country":
                await window.fill(f"#order [name={name}]", value)
        await window.check("[name=way][value^=stripe]")
        await window.click("#order button.primary")
        await pay_with(DECLINED_CARD)
        await window.get_by_text("Your card was declined.").wait_for()

        await window.get_by_role("link", name="Back").click()
        await window.wait_for_url(re.compile("/orders/[0-9]+$"))
        await expect(window.locator("main")).to_contain_text("The order is awaiting payment.")
        assert await shop.stock_levels("cup") == (9, 1, 0)
        await window.get_by_role("link", name="Continue to payment").click()
        await pay_with(GOOD_CARD)

        await expect(window.locator("#sums")).to_contain_text(re.compile(r"Paid\s*€12\.50"), timeout=PATIENCE_S * 1000)
        assert [intent["amount_received"] for intent in stripe.ledger.objects["payment_intents"].values()] == [1250]
        assert await shop.stock_levels("cup") == (9, 0, 1)
        assert not (await audit(store, stripe.provider())).violations
