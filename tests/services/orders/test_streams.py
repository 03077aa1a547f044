"""Order event streams: disconnects, token expiry and per-client limits."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import make_mocked_request

import kvstore
from bench.rig.cluster import until
from bench.rig.patience import PATIENCE_S
from services.contracts.states import OrderState
from services.orders.api.event_stream import EventFeed
from services.orders.records.orders import Order
from services.shared.auth import ended_sessions
from services.shared.auth.tokens import Caller, Role, Tokens
from services.shared.http import in_flight, streams
from services.shared.http.in_flight import STATE, State
from services.shared.http.responses import CONTEXT, RequestContext
from services.shared.http.streams import HEARTBEAT_INTERVAL_S, STREAMS_PER_CLIENT_MAX, Streams
from services.users.authentication.signing_keys import SigningKeys
from tests.support.shop.paid_shop import PaidShop
from tests.support.shop.shop import problem

pytestmark = pytest.mark.integration


@pytest.fixture
async def paid_shop(store: kvstore.Client, tmp_path: Path) -> AsyncIterator[PaidShop]:
    async with PaidShop(store, tmp_path, workers=0, with_users=True) as paid_shop:
        await paid_shop.shop.stock(paid_shop.staff, "cup", 10)
        yield paid_shop


def app_state(paid_shop: PaidShop) -> State:
    state: State = paid_shop.shop.orders.server.app[STATE]  # type: ignore[attr-defined]
    return state


def stream_url(order: dict[str, Any]) -> str:
    return f"/v1/orders/{order['id']}/events/stream"


async def test_disconnect_before_stream_starts_is_not_an_error(
    store: kvstore.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def reset_connection(*_: object) -> None:
        raise aiohttp.ClientConnectionResetError("Cannot write to closing transport")

    monkeypatch.setattr(web.StreamResponse, "prepare", reset_connection)
    request = make_mocked_request("GET", "/")
    request[CONTEXT] = RequestContext("1")
    order = Order(1, "", 7, OrderState.CONFIRMED, "EUR", (), 0, 0)
    feed = EventFeed(store, Tokens(SigningKeys(store)), Streams())
    response = await feed.stream(request, Caller(7, Role.CUSTOMER), order)
    assert not response.prepared


async def test_stream_ends_soon_after_client_disconnects(paid_shop: PaidShop) -> None:
    order = await paid_shop.place_order()
    state = app_state(paid_shop)
    async with paid_shop.shop.orders.get(stream_url(order), headers=paid_shop.buyer.headers) as response:
        assert (await response.content.readline()).startswith(b"retry")
        assert (state.streams, state.in_flight) == (1, 0)

    async def has_ended() -> bool:
        return state.streams == 0

    await until(has_ended, HEARTBEAT_INTERVAL_S / 3, "the stream to end", poll_s=0.01)
    assert state.in_flight == 0


async def test_streams_have_a_separate_per_caller_limit(paid_shop: PaidShop, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(in_flight, "IN_FLIGHT_MAX", 2)
    order = await paid_shop.place_order()
    orders = paid_shop.shop.orders
    async with AsyncExitStack() as stack:
        for _ in range(STREAMS_PER_CLIENT_MAX):
            response = await stack.enter_async_context(orders.get(stream_url(order), headers=paid_shop.buyer.headers))
            assert response.status == 200
        rejected = await orders.get(stream_url(order), headers=paid_shop.buyer.headers)
        await problem(rejected, 429, "too_many_streams")
        assert int(rejected.headers["Retry-After"]) > 0
        assert (await orders.get(stream_url(order), headers=paid_shop.staff.headers)).status == 200  # another caller
        assert (await orders.get(f"/v1/orders/{order['id']}", headers=paid_shop.buyer.headers)).status == 200
    state = app_state(paid_shop)

    async def has_ended() -> bool:
        return state.streams <= 1

    await until(has_ended, HEARTBEAT_INTERVAL_S / 3, "the streams to end", poll_s=0.01)
    assert (await orders.get(stream_url(order), headers=paid_shop.buyer.headers)).status == 200


async def test_closed_streams_do_not_count_towards_the_limit(
    paid_shop: PaidShop, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This must hold before the handler notices the disconnect, or quickly switching orders would hit the limit."""
    monkeypatch.setattr(streams, "POLL_EVERY_S", 6.0)
    order = await paid_shop.place_order()
    orders = paid_shop.shop.orders
    # Unlike production, aiohttp's test server cancels a handler when its client disconnects.
    orders.server.runner.server.handler_cancellation = False  # type: ignore[union-attr]
    async with AsyncExitStack() as stack:
        responses = [
            await stack.enter_async_context(orders.get(stream_url(order), headers=paid_shop.buyer.headers))
            for _ in range(STREAMS_PER_CLIENT_MAX)
        ]
        await paid_shop.post_ok(paid_shop.buyer, f"/v1/orders/{order['id']}/cancel", {"reason": "changed my mind"})
        for response in responses:  # wait until each stream is live
            while await response.content.readline() != b"event: order.cancelled\n":
                pass
    assert app_state(paid_shop).streams > 0

    async def can_open_stream() -> bool:
        response = await orders.get(stream_url(order), headers=paid_shop.buyer.headers)
        response.close()
        return response.status == 200

    await until(can_open_stream, PATIENCE_S, "another stream", poll_s=0.01)


async def test_health_probes_bypass_the_in_flight_limit(paid_shop: PaidShop) -> None:
    app_state(paid_shop).in_flight += in_flight.IN_FLIGHT_MAX
    assert (await paid_shop.shop.orders.get("/readyz")).status == 200
    assert (await paid_shop.shop.orders.get("/livez")).status == 200
    await problem(await paid_shop.shop.orders.get("/v1/products"), 503, "overloaded")
    app_state(paid_shop).in_flight -= in_flight.IN_FLIGHT_MAX


async def test_stream_rejects_head_requests(paid_shop: PaidShop) -> None:
    order = await paid_shop.place_order()
    async with asyncio.timeout(PATIENCE_S):
        response = await paid_shop.shop.orders.head(stream_url(order), headers=paid_shop.buyer.headers)
    assert response.status == 405
    assert response.headers["Allow"] == "GET"
    assert (
        await paid_shop.shop.orders.head(f"/v1/orders/{order['id']}", headers=paid_shop.buyer.headers)
    ).status == 200


async def test_future_or_malformed_last_event_id_is_rejected(paid_shop: PaidShop) -> None:
    order = await paid_shop.place_order()
    for last_id in ("2", "900000", "1000000", "x"):
        headers = {**paid_shop.buyer.headers, "Last-Event-ID": last_id}
        await problem(await paid_shop.shop.orders.get(stream_url(order), headers=headers), 400, "malformed_request")
    response = await paid_shop.shop.orders.get(
        stream_url(order), headers={**paid_shop.buyer.headers, "Last-Event-ID": "1"}
    )
    assert response.status == 200
    response.close()


async def test_stream_ends_on_sign_out(paid_shop: PaidShop, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ended_sessions, "POLL_EVERY_S", 0.0)
    paid_shop.buyer = await paid_shop.shop.register()
    order = await paid_shop.place_order()
    async with paid_shop.shop.orders.get(stream_url(order), headers=paid_shop.buyer.headers) as response:
        assert (await response.content.readline()).startswith(b"retry")
        sign_out = await paid_shop.shop.users.delete("/v1/sessions/current", headers=paid_shop.buyer.account_headers)
        assert sign_out.status == 204
        async with asyncio.timeout(HEARTBEAT_INTERVAL_S / 3):
            await response.content.read()


async def test_stream_ends_when_token_expires(paid_shop: PaidShop, monkeypatch: pytest.MonkeyPatch) -> None:
    order = await paid_shop.place_order()
    clock_offset_s = 0.0
    is_still_valid = Tokens.is_still_valid

    async def is_valid_later(tokens: Tokens, caller: Caller) -> bool:
        return await is_still_valid(tokens, caller._replace(valid_until_s=caller.valid_until_s - clock_offset_s))

    monkeypatch.setattr(Tokens, "is_still_valid", is_valid_later)
    async with paid_shop.shop.orders.get(stream_url(order), headers=paid_shop.buyer.headers) as response:
        async with asyncio.timeout(HEARTBEAT_INTERVAL_S / 3):
            while await response.content.readline() != b"\n":
                pass
        clock_offset_s = 650.0
        async with asyncio.timeout(HEARTBEAT_INTERVAL_S / 3):
            await response.content.read()
