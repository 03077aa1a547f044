from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from random import Random
from typing import Any

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from demo.shoppers.accounts import Account
from demo.shoppers.client import Refused, RetryTimeout, ServiceClient, UnexpectedResponse
from demo.shoppers.ledger import WHOLE_ORDER, Ledger, TrackedOrder
from demo.shoppers.simulation import Options, Simulation, StaffCredentials
from demo.shoppers.tally import Histogram, Tally
from services.shared.http.responses import problem_response
from services.shared.problems import Problem

Respond = Callable[[web.Request], Awaitable[web.Response]]


@asynccontextmanager
async def client_for(respond: Respond, patience_s: float = 5.0) -> AsyncIterator[tuple[ServiceClient, Tally]]:
    app = web.Application()
    app.router.add_route("*", "/{tail:.*}", respond)
    tally = Tally()
    async with TestServer(app) as server, aiohttp.ClientSession() as session:
        yield ServiceClient(session, [str(server.make_url(""))], tally, Random(1), patience_s), tally


def problem(code: str) -> web.Response:
    return problem_response(Problem(code, "so it is"), "/", "1")


async def test_request_is_retried_with_same_idempotency_key() -> None:
    keys: list[str] = []

    async def respond(request: web.Request) -> web.Response:
        keys.append(request.headers["Idempotency-Key"])
        if len(keys) == 1:
            return problem("store_unavailable")
        if len(keys) == 2:
            assert request.transport is not None
            request.transport.close()
        return web.json_response({"id": 1}, status=201)

    async with client_for(respond, patience_s=20.0) as (client, tally):
        response = await client.send("POST", "/v1/orders", key="k", body={})
    assert (response.status, response.body, response.attempts) == (201, {"id": 1}, 3)
    assert keys == ["k"] * 3
    (stats,) = tally.endpoints()
    assert stats.responses == {"store_unavailable": 1, "connection_lost": 1, "201": 1}
    assert tally.error_count == 0


async def test_retry_timeout_is_not_counted_as_an_error() -> None:
    async def respond(_: web.Request) -> web.Response:
        return problem("overloaded")

    async with client_for(respond, patience_s=0.1) as (client, tally):
        with pytest.raises(RetryTimeout):
            await client.send("GET", "/v1/orders")
    assert tally.error_count == 0


async def test_expected_problem_is_not_counted_as_an_error() -> None:
    async def respond(_: web.Request) -> web.Response:
        return problem("insufficient_stock")

    async with client_for(respond) as (client, tally):
        with pytest.raises(Refused) as caught:
            await client.send("POST", "/v1/orders", allowed=("insufficient_stock",))
        assert caught.value.code == "insufficient_stock"
        assert tally.error_count == 0
        with pytest.raises(UnexpectedResponse, match="returned unexpected error"):
            await client.send("POST", "/v1/orders")
        assert tally.error_count == 1


@pytest.mark.parametrize(
    ("response", "message"),
    [
        (lambda: problem("internal"), "internal"),
        (lambda: web.Response(status=500, text="oops"), "unrecognised error body"),
        (lambda: web.Response(status=502), "unrecognised error body"),
        (lambda: web.Response(status=503), "unrecognised error body"),
        (lambda: web.json_response({"code": "none_of_ours"}, status=409), "unrecognised error body"),
        (lambda: web.json_response({"code": "not_found"}, status=404), "unrecognised error body"),  # not problem+json
        (lambda: web.Response(status=302, headers={"Location": "/x/"}), "unrecognised error body"),
    ],
)
async def test_unexpected_response_is_an_error(response: Callable[[], web.Response], message: str) -> None:
    async def respond(_: web.Request) -> web.Response:
        return response()

    async with client_for(respond) as (client, tally):
        with pytest.raises(UnexpectedResponse):
            await client.send("GET", "/v1/orders", allowed=("not_found",))
        assert message in tally.error_messages[0]


async def test_gap_in_event_stream_is_an_error() -> None:
    async def respond(_: web.Request) -> web.Response:
        return web.Response(body=b"id: 1\nevent: a\ndata: {}\n\nid: 3\nevent: b\ndata: {}\n\n")

    async with client_for(respond) as (client, tally):
        events = client.stream("/v1/orders/{}/events/stream", 1, token="t", after=0)
        assert (await anext(events)).seq == 1
        with pytest.raises(UnexpectedResponse, match="received event 3, expected 2"):
            await anext(events)
    assert tally.error_count == 1


def order_body(order_id: int = 7, **changes: Any) -> dict[str, Any]:
    body = {
        "id": order_id, "number": f"N{order_id}", "user_id": 1, "state": "pending_payment", "total": 10,
        "lines": [{"sku": "cup", "quantity": 2}], "captured": 0, "refunded": 0, "cart_id": None,
    }  # fmt: skip
    return {**body, **changes}


class LedgerHarness:
    def __init__(self, client: ServiceClient) -> None:
        self.tally = Tally()
        self.ledger = Ledger(self.tally)
        self.account = Account(1, "a@example.com", "a password", client, client, Random(1))
        self.account.user_id = 1
        placement = self.ledger.record_request(self.account, {"cup": 2})
        self.order: TrackedOrder = self.ledger.record_order(placement, order_body())

    def observe(self, **changes: Any) -> str:
        self.ledger.check_order(self.order, self.order.snapshot(), order_body(**changes))
        return " ".join(message.partition(":")[0] for message in self.tally.error_messages)


@asynccontextmanager
async def ledger_harness(
    orders: list[dict[str, Any]] | None = None, parts: list[Any] | None = None
) -> AsyncIterator[LedgerHarness]:
    orders = [order_body()] if orders is None else orders

    async def respond(request: web.Request) -> web.Response:
        path = request.path
        if path == "/v1/sessions/refresh":
            return web.json_response(
                {"access_token": "a", "account_token": "u", "expires_in": 600, "refresh_token": "r", "user_id": 1}
            )
        if path == "/v1/orders":
            return web.json_response({"data": orders, "has_more": False, "next_cursor": None})
        if path.count("/") == 3:
            matches = [body for body in orders if str(body["id"]) == path.rpartition("/")[2]]
            return web.json_response(matches[0]) if matches else problem("not_found")
        return web.json_response(parts or [])

    async with client_for(respond) as (client, _):
        yield LedgerHarness(client)


async def test_normal_order_is_not_an_error() -> None:
    async with ledger_harness(
        [order_body(state="completed", captured=10, refunded=3)], [{"attempt": 1, "state": "captured"}]
    ) as harness:
        assert harness.observe(state="confirmed", captured=10) == ""
        harness.ledger.check_state(harness.order, harness.order.snapshot(), ("payment", 1), "authorising")
        assert await harness.ledger.read_back([harness.account]) == 1
        assert harness.tally.error_messages == []
        assert harness.order.state == "completed"


@pytest.mark.parametrize(
    ("changes", "code"),
    [
        ({"state": "confirmed"}, "went_back"),
        ({"state": "cancelled", "captured": 5}, "money_went_back"),
        ({"state": "cancelled", "refunded": 1}, "money_went_back"),
        ({"state": "cancelled", "total": 11}, "order_differs"),
        ({"state": "cancelled", "number": "N8"}, "order_differs"),
        ({"state": "cancelled", "user_id": 2}, "order_differs"),
        ({"state": "cancelled", "lines": [{"sku": "cup", "quantity": 1}]}, "order_differs"),
    ],
)
async def test_regressed_or_altered_order_is_an_error(changes: dict[str, Any], code: str) -> None:
    async with ledger_harness() as harness:
        assert harness.observe(state="cancelled", captured=10, refunded=10) == ""
        assert harness.observe(**{"captured": 10, "refunded": 10, **changes}) == code


async def test_out_of_order_response_is_not_an_error() -> None:
    async with ledger_harness() as harness:
        before = harness.order.snapshot()
        harness.observe(state="completed")
        harness.ledger.check_order(harness.order, before, order_body())
        assert harness.tally.error_messages == []
        assert harness.order.state == "completed"


async def test_unlisted_order_is_reported_as_lost() -> None:
    async with ledger_harness([]) as harness:
        with pytest.raises(ExceptionGroup):
            await harness.ledger.read_back([harness.account])
        assert harness.tally.error_messages[0].startswith("order_lost")


async def test_unrequested_order_is_an_error() -> None:
    async with ledger_harness([order_body(9), order_body(8), order_body()]) as harness:
        harness.ledger.record_request(harness.account, {"cup": 2})  # an unanswered request explains one extra order
        await harness.ledger.read_back([harness.account])
        assert [message.partition(":")[0] for message in harness.tally.error_messages] == ["order_unasked"]


async def test_orders_from_before_the_run_are_ignored() -> None:
    async with ledger_harness([order_body(), order_body(6)]) as harness:
        harness.account.baseline_order_id = 6
        await harness.ledger.read_back([harness.account])
        assert harness.tally.error_messages == []


async def test_missing_acknowledged_payment_is_an_error() -> None:
    async with ledger_harness(parts=[{"attempt": 1, "state": "captured"}]) as harness:
        for attempt in (1, 2):
            harness.ledger.check_state(harness.order, harness.order.snapshot(), ("payment", attempt), "created")
        await harness.ledger.read_back([harness.account])
        assert harness.tally.error_messages == ["part_lost: order 7 has no payment 2"]
        assert harness.order.states[WHOLE_ORDER] == "pending_payment"


def test_percentiles_are_accurate_to_five_percent() -> None:
    histogram = Histogram()
    assert histogram.percentile_ms(0.5) == 0.0
    for latency_ms in range(1, 1001):
        histogram.add(float(latency_ms))
    assert histogram.percentile_ms(0.5) == pytest.approx(500, rel=0.05)
    assert histogram.percentile_ms(0.99) == pytest.approx(990, rel=0.05)
    assert histogram.percentile_ms(1.0) == 1000.0
    histogram.add(1e9)
    histogram.add(0.0)
    assert histogram.longest_ms == 1e9


async def test_run_fails_on_unexpected_responses() -> None:
    async with TestServer(web.Application()) as server, aiohttp.ClientSession() as session:
        url = str(server.make_url(""))
        options = Options(users_urls=[url], orders_urls=[url], accounts=1, hot_products=1)
        simulation = Simulation(options, StaffCredentials("staff@example.com", "x"), session)
        with pytest.raises(UnexpectedResponse):
            await simulation.prepare()
        assert simulation.tally.error_count == 1


async def test_parcel_returned_to_sender_is_not_an_error() -> None:
    async with ledger_harness() as harness:
        for state in ("shipped", "returned_to_sender"):
            harness.ledger.check_state(harness.order, harness.order.snapshot(), ("shipment", 1), state)
        assert harness.tally.error_messages == []
        assert harness.order.states["shipment", 1] == "returned_to_sender"
