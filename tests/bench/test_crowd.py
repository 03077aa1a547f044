"""Tests for the simulated visitors and the statistics of `python -m bench crowd`."""

from __future__ import annotations

import asyncio
import math
import time
from collections import Counter
from contextlib import closing

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from bench.commands.crowd import format_results
from bench.common.results import BenchError
from bench.crowd import figures, queue_script
from bench.crowd.api_bots import ApiBot
from bench.crowd.measure import Result, count_unconfirmed
from bench.crowd.visitors import ABANDONED, COMPLETED, GAVE_UP, SOLD_OUT, Observations, Visitor, VisitorTiming
from bench.rig.patience import PATIENCE_S

pytestmark = pytest.mark.slow

_FIELDS = "".join(f'<input name="{name}">' for name in ("name", "line1", "postal_code", "city", "email"))
_BUTTONS = {"/product": "Buy now", "/cart": "Go to checkout", "/checkout": "Order and pay"}
_NEXT_PATH = {"/product": "/cart", "/cart": "/checkout", "/checkout": "/orders/7"}
_REQUESTS_PER_PURCHASE = 7  # four pages and three forms


async def buy(
    retry_after_s: int, patience_s: float, *, is_aggressive: bool, closes_in_s: float = math.inf
) -> tuple[Visitor, Observations]:
    """Buy from a fake shop that serves a request only when it is retried unchanged with the waiting page's cookie.

    The payment appears only in the order's event stream, and the first request for the cart loses its connection.
    """
    rejected: list[object] = []
    to_close = ["/cart"]

    async def respond(request: web.Request) -> web.StreamResponse:
        assert request.remote != "127.0.0.1"
        if request.path in to_close and request.transport:
            to_close.clear()
            request.transport.abort()
            return web.Response()
        if request.headers["Accept"] == "text/event-stream":
            assert request.query["shown_event"] == "3"
            stream = web.StreamResponse(headers={"Content-Type": "text/event-stream"})
            await stream.prepare(request)
            for chunk in (b":\n\ndata: <dt>Pa", b"id</dt>\n\n"):
                await stream.write(chunk)
            return stream
        signature = request.method, request.path, await request.read()
        if rejected[-1:] != [signature] or request.cookies["ticket"] != str(len(rejected)):
            rejected.append(signature)
            headers = {"Retry-After": str(retry_after_s), "Shop-Queue": "waiting"}
            return web.Response(status=503, text="Wait", headers=headers | {"Set-Cookie": f"ticket={len(rejected)}"})
        if request.method == "POST":
            assert request.headers["Sec-Fetch-Site"] == "same-origin"
            assert request.headers["Origin"] == f"http://{request.host}"
            return web.Response(status=303, headers={"Location": _NEXT_PATH[request.path]})
        if request.path in _BUTTONS:
            return web.Response(text=f'<form method="post">{_FIELDS}<button>{_BUTTONS[request.path]}</button></form>')
        return web.Response(text='<p class="stream-lost" data-shown-event="3">')

    app = web.Application()
    observations = Observations()
    app.router.add_route("*", "/{path:.*}", respond)
    async with TestServer(app) as server:
        assert server.port is not None
        visitor = Visitor(
            server.port, VisitorTiming(0, patience_s, reading_s=0), observations, is_aggressive=is_aggressive
        )
        observations.closes_at = time.monotonic() + closes_in_s
        with closing(observations):
            await visitor.buy("/product")
    return visitor, observations


@pytest.mark.parametrize(("retry_after_s", "is_aggressive"), [(0, False), (3600, True)])
async def test_buyer_retries_each_request_until_admitted(retry_after_s: int, is_aggressive: bool) -> None:
    visitor, observations = await buy(retry_after_s, PATIENCE_S, is_aggressive=is_aggressive)
    assert (visitor.outcome, visitor.order_id, visitor.has_waited) == (COMPLETED, 7, True)
    assert [observations.responses[kind] for kind in ("waiting", "error", "streamed page")] == [
        _REQUESTS_PER_PURCHASE,
        0,
        1,
    ]
    assert len(observations.latencies_s) == _REQUESTS_PER_PURCHASE


@pytest.mark.parametrize(("patience_s", "closes_in_s"), [(0.2, math.inf), (3600, 0.2)])
async def test_patient_buyer_obeys_retry_after_and_gives_up(patience_s: float, closes_in_s: float) -> None:
    visitor, observations = await buy(3600, patience_s, is_aggressive=False, closes_in_s=closes_in_s)
    assert (visitor.outcome, visitor.order_id) == (GAVE_UP, 0)
    assert observations.responses["waiting"] <= 1


async def test_files_load_once_over_six_connections_that_outlast_the_visit() -> None:
    images = [f"/{number}.webp" for number in range(8)]
    page = "".join(f'<img src="{path}">' for path in [*images, *images, "/missing"]) + '<p class="badge">Sold out</p>'
    transports = set[asyncio.Transport | None]()

    async def respond(request: web.Request) -> web.Response:
        transports.add(request.transport)
        if request.path in images:
            return web.Response(body=b"x", content_type="image/webp", headers={"Cache-Control": "max-age=60"})
        return web.Response(text=page, status=200 if request.path == "/product" else 404)

    app = web.Application()
    app.router.add_get("/{path}", respond)
    async with TestServer(app) as server:
        assert server.port is not None
        with closing(Observations()) as observations:
            visitor = Visitor(server.port, VisitorTiming(0, PATIENCE_S), observations)
            for _ in range(2):
                visitor.path = "/"
                await visitor.buy("/product")
            assert [transport and transport.is_closing() for transport in transports] == [False] * 6
    assert visitor.outcome == SOLD_OUT
    assert observations.responses == {"file": len(images), "file failed": 2}


def test_table_says_when_the_generator_fell_behind() -> None:
    rounds = [Result(scenario="ample:2", figures={}, warnings=[], has_kept_up=number > 0) for number in range(3)]
    assert "1 of 3 invalid" in "".join(format_results(rounds))
    assert "invalid" not in "".join(format_results(rounds[1:]))


def test_sale_figures_when_a_bot_jumps_the_queue() -> None:
    observations = Observations()
    visits = [(5, 6, COMPLETED), (0, 2, COMPLETED), (1, 14, COMPLETED), (2, 30, GAVE_UP), (3, 20, SOLD_OUT)]
    for started_at, ended_at, outcome in visits:
        buyer = Visitor(0, VisitorTiming(0, 0), observations)
        buyer.started_at = started_at
        buyer.left_queue_at = ended_at
        buyer.ended_at = ended_at
        buyer.outcome = outcome
    assert figures.goodput(observations.visitors, 1, 0, 10) == (
        {figures.GOODPUT: 20, figures.DRAIN_GOODPUT: 5},
        [20, 10, 0],
    )
    assert round(figures.outcome_figures(observations)[figures.FAIRNESS]) == 67
    assert figures.sellout_figures(observations.visitors, observations.visitors[:1], 0) == {
        "last sale, s": 14,
        "winners who arrived in the first 3 s, %": 200 / 3,
        "API bots' wins": 0,
        "bots' wins": 1,
        "bots' proportional share of the wins": 0.6,
        "p99 of the losers' wait after it, s": 16,
        "losers told within 20 s, %": 50,
        "losers never told": 1,
    }


def test_release_figures_when_a_bot_overtakes_a_person() -> None:
    observations = Observations()
    observations.opens_at = 0
    visits = [(0, 0, ABANDONED), (1, 1, COMPLETED), (2, 8, SOLD_OUT), (5, 9, GAVE_UP)]
    # The last bot wins a returned unit after everyone has left, one of them because of "sold out".
    bot_visits = [(-1, 1, COMPLETED), (3, 4, COMPLETED), (4, 15, COMPLETED)]
    for kind, rows in ((Visitor, visits), (ApiBot, bot_visits)):
        for started_at, admitted_at, outcome in rows:
            buyer = kind(0, VisitorTiming(0, 0), observations, is_bot=kind is ApiBot, will_abandon=outcome == ABANDONED)
            buyer.started_at = started_at
            buyer.left_queue_at = buyer.ordered_at = buyer.ended_at = admitted_at
            buyer.has_submitted = outcome != GAVE_UP
            buyer.outcome = outcome
    assert figures.release_figures(observations, 5) == {
        "**units left unsold**": 1,
        "last sale, s": 15,
        "attempts before the start": 0,
        "polling bots' wins": 0,
        "polling API bots' wins": 1,
        "late bots' wins": 0,
        "late API bots' wins": 2,
        "**all late bots' wins while a person was waiting**": 2,
        "people who abandoned the payment": 1,
        '**people who submitted in time but read "sold out"**': 1,
        "**people who submitted in time but failed otherwise**": 0,
    }
    assert round(figures.outcome_figures(observations)[figures.FAIRNESS]) == 75
    assert figures.units_sold(observations.visitors, 0, 15) == [0, 3, 4]


@pytest.mark.parametrize(
    ("waitlists", "waited_s", "should_continue"),
    [({"cup": 6}, 240, False), ({"cup": 6}, 241, True), ({"cup": 7}, 0, True), ({}, 0, True)],
)
def test_waiter_returns_when_called_or_to_renew(
    waitlists: dict[str, int], waited_s: int, should_continue: bool
) -> None:
    status = queue_script.Status(issued=99, serving=99, speed=1, stock={}, closed=["cup"], waitlists=waitlists)
    place = queue_script.Place("waiting", "", "cup", delay=15, number=7, is_waitlist=True)
    assert status.should_continue(place, waited_s) is should_continue
    assert status.next_poll_s(place) == place.delay


def test_each_charge_needs_its_own_confirmation() -> None:
    assert count_unconfirmed(Counter([1, 2]), {1, 2}) == 0
    assert count_unconfirmed(Counter([1, 2]), {1}) == 1
    assert count_unconfirmed(Counter([1, 1]), {1}) == 1
    with pytest.raises(BenchError, match="never charged, such as order 2"):
        count_unconfirmed(Counter([1]), {1, 2})
