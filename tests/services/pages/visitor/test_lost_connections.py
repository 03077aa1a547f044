"""Calls between services survive a lost connection, and only those that are safe to repeat are sent twice."""

from __future__ import annotations

from collections import Counter
from typing import Any

import aiohttp
import pytest
from aiohttp import web

from services.contracts.shop import fetch_public
from services.shared.api.endpoints import Call
from services.shared.http import retries
from services.shared.problems import Problem
from tests.services.clocks import set_clock_ahead
from tests.services.pages.browsing import ADDRESS
from tests.services.pages.conftest import Pages
from tests.support.shop.shop import PASSWORD

pytestmark = pytest.mark.integration


def lose_responses(monkeypatch: pytest.MonkeyPatch, losses: dict[str, int]) -> Counter[str]:
    """Close the connection after handling a request, as often as `losses` says for its route. Count all requests."""
    handled: Counter[str] = Counter()
    finish_response = web.RequestHandler.finish_response

    async def finish(connection: web.RequestHandler, request: Any, *arguments: Any) -> Any:
        resource = request.match_info.route.resource
        route = f"{request.method} {resource.canonical if resource is not None else ''}"
        handled[route] += 1
        if handled[route] <= losses.get(route, 0):
            request.transport.abort()
        return await finish_response(connection, request, *arguments)

    monkeypatch.setattr(web.RequestHandler, "finish_response", finish)
    return handled


async def test_purchases_take_effect_once(pages: Pages, monkeypatch: pytest.MonkeyPatch) -> None:
    routes = ("POST /v1/quote", "POST /v1/guest-orders", "POST /v1/carts", "PATCH /v1/carts/{id}", "POST /v1/orders")
    handled = lose_responses(monkeypatch, dict.fromkeys(routes, 1))
    await pages.guest_with_paid_order("guest@example.com")
    await (await pages.customer()).buy({"cup": 1})
    assert all(handled[route] > 1 for route in routes)
    staff = await (await pages.staff()).open("/staff/orders")
    assert len(staff.page.select("tbody tr")) == 2


@pytest.mark.parametrize(("code", "status"), [("rate_limited", 429), ("internal", 500)])
async def test_order_is_placed_once_if_its_retry_is_rejected(
    pages: Pages, monkeypatch: pytest.MonkeyPatch, code: str, status: int
) -> None:
    guest = await (await pages.guest()).start_checkout("cup")
    handled = lose_responses(monkeypatch, {"POST /v1/guest-orders": 1})

    def reject_retry(*_: object) -> None:
        if handled["POST /v1/guest-orders"] == 1:
            raise Problem(code, "Try again later")

    monkeypatch.setattr(Call, "charge_write", reject_retry)
    await guest.submit("order", {**ADDRESS, "email": "guest@example.com"}, status=status)
    await guest.submit("order")
    staff = await (await pages.staff()).open("/staff/orders")
    assert len(staff.page.select("tbody tr")) == 1


async def test_lost_refresh_is_repeated_before_it_looks_like_theft(
    pages: Pages, monkeypatch: pytest.MonkeyPatch
) -> None:
    customer = await pages.customer()
    lose_responses(monkeypatch, {"POST /v1/sessions/refresh": 1})
    set_clock_ahead(monkeypatch, 545)
    await customer.open("/")
    pages.paid_shop.shop.clock.ahead_s = 60
    assert (await customer.open("/account")).url.path == "/account"


async def test_sign_in_is_not_sent_twice(pages: Pages, monkeypatch: pytest.MonkeyPatch) -> None:
    guest = await (await pages.guest()).open("/sign-in")
    handled = lose_responses(monkeypatch, {"POST /v1/sessions": 1})
    await guest.submit("sign-in", {"email": "ada@example.com", "password": PASSWORD}, status=503)
    assert handled["POST /v1/sessions"] == 1


async def test_sign_in_opens_a_new_connection_and_retries_if_it_is_refused(
    pages: Pages, monkeypatch: pytest.MonkeyPatch
) -> None:
    await pages.customer("ada@example.com")
    refusals = [ConnectionRefusedError()]
    create_connection = aiohttp.TCPConnector._create_connection

    async def connect(connector: aiohttp.TCPConnector, request: aiohttp.ClientRequest, *arguments: Any) -> Any:
        if request.url.path == "/v1/sessions" and refusals:
            raise aiohttp.ClientConnectorError(request.connection_key, refusals.pop())
        return await create_connection(connector, request, *arguments)

    monkeypatch.setattr(aiohttp.TCPConnector, "_create_connection", connect)
    await (await pages.guest()).sign_in("ada@example.com")
    assert not refusals


async def test_retries_are_bounded(pages: Pages, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(retries, "DELAYS_S", (0, 0))
    handled = lose_responses(monkeypatch, {"GET /livez": 100})
    assert await fetch_public(str(pages.paid_shop.shop.orders.make_url("")), "/livez", dict) is None
    assert handled["GET /livez"] == 3
