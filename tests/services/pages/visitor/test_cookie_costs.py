"""Cookies cause little work until a request is admitted, and carts survive the requests that do not decode them."""

from __future__ import annotations

from typing import Any
from unittest.mock import Mock
from urllib.parse import unquote

import pytest
from aiohttp.test_utils import make_mocked_request

from services.pages.serving.routing import Router
from services.pages.visitor import cookie
from services.pages.visitor.backend import Refusal
from services.pages.visitor.visit import Visit
from tests.services.pages.conftest import Pages


@pytest.mark.parametrize("is_guest", [True, False])
async def test_cache_hit_does_not_decode_the_cart(
    pages: Pages, monkeypatch: pytest.MonkeyPatch, is_guest: bool
) -> None:
    await pages.serve(has_cache=True)
    visitor = await (pages.guest() if is_guest else pages.customer())
    await visitor.add_to_cart("cup", 2)
    monkeypatch.setattr(cookie, "unquote", decode := Mock(wraps=unquote))
    assert (await visitor.open("/")).text("[href='/cart'] .count") == "2"
    assert not decode.called
    assert "€25.00" in (await visitor.open("/cart")).text()
    assert decode.called


async def test_cart_survives_a_cookie_update_before_admission(pages: Pages, monkeypatch: pytest.MonkeyPatch) -> None:
    async def reject(router: Router, page: Any, visit: Visit, *arguments: Any) -> None:
        visit.memory.country = "GB"
        raise Refusal("overloaded", 503)

    guest = await (await pages.guest()).add_to_cart("cup", 2)
    with monkeypatch.context() as patch:
        patch.setattr(Router, "_admit", reject)
        assert "Set-Cookie" in ((await guest.open("/cart")).headers or {})
    assert "€25.00" in (await guest.open("/cart")).text()


def test_only_what_a_browser_could_send_is_parsed() -> None:
    header = f"shop={'A' * 10_000}{';' * 1000}shop-cart-0=cup:1"
    cookies = cookie.request_cookies(make_mocked_request("GET", "/", {"Cookie": header}))
    assert list(cookies) == ["shop"]
    assert len(cookies["shop"]) < 4096
