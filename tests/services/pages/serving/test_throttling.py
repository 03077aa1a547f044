"""A buyer whose address is throttled loses nothing."""

from __future__ import annotations

import pytest
from yarl import URL

from tests.services.pages.browsing import ADDRESS
from tests.services.pages.conftest import Pages
from tests.services.pages.serving.queueing import ManualQueue, buy_now, place_of, queue, throttled

__all__ = ["queue"]
pytestmark = pytest.mark.integration


async def test_page_repeats_only_the_shops_own_requests(pages: Pages) -> None:
    guest = await pages.guest(**{"Accept-Language": "de"})
    for method, path, site, refreshes, reloads in (
        ("GET", "/orders/1", "same-origin", True, False),
        ("GET", "/", "none", True, False),
        ("POST", "/checkout", "same-origin", False, True),
        ("POST", "/checkout", "cross-site", False, False),
        ("POST", "/checkout", "same-site", False, False),
        ("POST", "/checkout", "", False, False),
        ("GET", "/", "cross-site", False, False),
        ("GET", "/staff/orders", "same-origin", False, False),
    ):
        with throttled(pages.server.app):
            await guest.request(method, guest.url.with_path(path), headers={"Sec-Fetch-Site": site})
        headers = guest.headers or {}
        assert (guest.status, headers["Shop-Queue"]) == (429, "waiting")
        assert headers["Cache-Control"] == "no-store, no-transform"
        assert ("Refresh" in headers, "<script>" in guest.html) == (refreshes, reloads), (method, path, site)
        assert "Set-Cookie" not in headers
        assert "zu viele Anfragen" in guest.text()


async def test_429_from_the_order_service_keeps_ticket_form_pass_and_order(pages: Pages, queue: ManualQueue) -> None:
    orders = pages.paid_shop.shop.orders.app
    guest = await buy_now(await pages.guest())
    await queue.call(1)
    await guest.request("GET", guest.url.join(URL(place_of(guest)["url"])), allow_redirects=False)
    with throttled(orders):
        assert (await guest.open("/checkout")).status == 429
    assert "queue" in guest.session.cookie_jar.filter_cookies(guest.url)

    form = (await guest.open()).fields("order", {**ADDRESS, "email": "ada@example.com", "way": "sandbox:tok_ok"})
    with throttled(orders):
        assert (await guest.request("POST", guest.url, data=form)).status == 429
    assert {field["name"]: field["value"] for field in guest.page.select("main form input")} == form

    await guest.request("POST", guest.url, data=form, allow_redirects=False)
    with throttled(orders):
        assert (await guest.open((guest.headers or {})["Location"])).status == 429
    await guest.wait_for_text("Paid €12.50", "#sums")
