"""The size limits that accommodate the largest cart must not give an attacker an advantage."""

from __future__ import annotations

import pytest
from aiohttp import web
from yarl import URL

from services.contracts.orders import LINES_MAX
from services.pages.visitor import deduplication
from tests.services.pages.conftest import Pages
from tests.support.shop.many_products import COOKIE_SKUS, SKUS

pytestmark = pytest.mark.integration


async def test_page_inflated_by_an_attackers_link_is_not_compressed(pages: Pages) -> None:
    """Pages reflect their URL, so the compressed size would reveal whether it matches a secret (BREACH)."""
    customer = await pages.customer()
    for prefix in ("/cart?q=", "/"):
        await customer.request("GET", URL(f"{customer.url.origin()}{prefix}{chr(39) * 8000}", encoded=True))
        assert len(customer.html) > 64_000
        assert "Content-Encoding" not in (customer.headers or {})


async def test_large_headers_are_neither_forwarded_nor_fully_parsed(
    pages: Pages, monkeypatch: pytest.MonkeyPatch
) -> None:
    guest = await (await pages.guest()).add_to_cart("cup", 3)
    shop_cookies = "; ".join(f"{cookie.key}={cookie.value}" for cookie in guest.session.cookie_jar)
    other = await pages.guest()
    await other.open("/pictures/0123456789abcdef/small", **{"If-None-Match": "x" * 20_000})
    assert other.status == 404  # the order service would reject this header, which would look like an outage

    monkeypatch.delattr(web.BaseRequest, "cookies")  # would take almost 100 ms to parse the next header
    await other.request(
        "GET", guest.url, headers={"Cookie": "a;" * 170 + f"not-shop=1; {shop_cookies}; shop-cart=2" + ";a" * 10_000}
    )
    assert (other.status, other.text(".count")) == (200, "3")


async def test_full_carts_do_not_exhaust_double_click_protection(pages: Pages, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(deduplication, "_FORMS_MAX", 12)
    monkeypatch.setattr(deduplication, "_TTL_S", 600)
    attacker = await (await pages.guest()).add_to_cart("cup")
    fields = attacker.fields("update")
    cookies = {"shop-cart-0": "|".join(f"{sku}:1" for sku in COOKIE_SKUS[:50])}
    attacker.session.cookie_jar.update_cookies(cookies, attacker.url.origin())
    for number in range(3):
        await attacker.request("POST", attacker.url, data={**fields, "other": number}, allow_redirects=False)

    guest = await (await (await pages.guest()).open("/sign-in")).open("/products/cup")
    address = guest.url
    fields = guest.fields("add", {"quantity": 1})
    for _ in range(2):
        await guest.request("POST", address, data=fields)
    assert guest.text(".count") == "1"


@pytest.mark.parametrize("skus", [SKUS, [f"SKU-{number}" for number in range(2 * LINES_MAX)]], ids=["bytes", "fields"])
async def test_form_for_the_largest_order_is_accepted(pages: Pages, skus: list[str]) -> None:
    customer = await (await pages.customer()).add_to_cart("cup")
    units = {f"pieces:{sku}": "1000000" for sku in skus}
    await customer.request("POST", customer.url, data=customer.fields("update", {"pieces:cup": 2}) | units)
    assert (customer.status, customer.text(".count")) == (200, "2")


async def test_form_with_if_match_header_is_rejected(pages: Pages) -> None:
    guest = await (await pages.guest()).add_to_cart("cup")
    await guest.request("POST", guest.url, data=guest.fields("update"), headers={"If-Match": '"1"'})
    assert guest.status == 400
