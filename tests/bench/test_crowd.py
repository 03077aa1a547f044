"""The visitors of `python -m bench crowd` obey the waiting page, and its counts detect a lost confirmation."""

from __future__ import annotations

from collections import Counter

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from bench.common.results import BenchError
from bench.crowd.measure import count_unconfirmed
from bench.crowd.visitors import COMPLETED, GAVE_UP, Habits, Observations, Visitor
from tests.support.patience import PATIENCE_S

_FIELDS = "".join(f'<input name="{name}">' for name in ("name", "line1", "postal_code", "city", "email"))
_BUTTONS = {"/product": "Add to cart", "/cart": "Go to checkout", "/checkout": "Order and pay"}
_NEXT = {"/product": "/cart", "/cart": "/checkout", "/checkout": "/orders/7"}
_REQUESTS = 7  # of a purchase: four pages and three forms


async def buy(retry_after_s: int, patience_s: float, *, is_hammerer: bool) -> tuple[Visitor, Observations]:
    """Buy in a shop that serves a request only when it is repeated unchanged, with the waiting page's cookie."""
    refused: list[object] = []

    async def respond(request: web.Request) -> web.Response:
        assert request.remote != "127.0.0.1"
        sent = request.method, request.path, await request.read()
        if refused[-1:] != [sent] or request.cookies["ticket"] != str(len(refused)):
            refused.append(sent)
            headers = {"Retry-After": str(retry_after_s), "Shop-Queue": "waiting"}
            return web.Response(status=503, text="Wait", headers=headers | {"Set-Cookie": f"ticket={len(refused)}"})
        if request.method == "POST":
            assert request.headers["Sec-Fetch-Site"] == "same-origin"
            assert request.headers["Origin"] == f"http://{request.host}"
            return web.Response(status=303, headers={"Location": _NEXT[request.path]})
        if request.path in _BUTTONS:
            return web.Response(text=f'<form method="post">{_FIELDS}<button>{_BUTTONS[request.path]}</button></form>')
        return web.Response(text="<dt>Paid</dt>")

    app, seen = web.Application(), Observations()
    app.router.add_route("*", "/{path:.*}", respond)
    async with TestServer(app) as server:
        assert server.port is not None
        visitor = Visitor(server.port, Habits(0, patience_s), seen, is_hammerer=is_hammerer)
        await visitor.buy("/product")
    return visitor, seen


@pytest.mark.parametrize(("retry_after_s", "is_hammerer"), [(0, False), (3600, True)])
async def test_a_buyer_repeats_each_request_until_it_is_admitted(retry_after_s: int, is_hammerer: bool) -> None:
    visitor, seen = await buy(retry_after_s, PATIENCE_S, is_hammerer=is_hammerer)
    assert (visitor.outcome, visitor.order_id, visitor.has_waited) == (COMPLETED, 7, True)
    assert seen.responses == {"waiting": _REQUESTS}
    assert len(seen.latencies_s) == _REQUESTS


async def test_a_patient_buyer_obeys_retry_after_and_gives_up() -> None:
    visitor, seen = await buy(3600, 0.5, is_hammerer=False)
    assert (visitor.outcome, visitor.order_id) == (GAVE_UP, 0)
    assert seen.responses["waiting"] <= 1


def test_each_charge_needs_a_confirmation_of_its_own() -> None:
    assert count_unconfirmed(Counter([1, 2]), {1, 2}) == 0
    assert count_unconfirmed(Counter([1, 2]), {1}) == 1
    assert count_unconfirmed(Counter([1, 1]), {1}) == 1
    with pytest.raises(BenchError, match="has not charged: 2"):
        count_unconfirmed(Counter([1]), {1, 2})
