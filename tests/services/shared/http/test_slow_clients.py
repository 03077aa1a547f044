"""A client that stalls while connecting, sending or reading only ties up its own connection."""

from __future__ import annotations

import asyncio
from typing import Final
from unittest.mock import create_autospec

import pytest
from aiohttp.test_utils import make_mocked_request
from structlog.testing import capture_logs

import kvstore
from bench.rig.patience import PATIENCE_S, until
from services.orders.api.event_stream import EventFeed
from services.shared.auth.tokens import Caller, Role, Tokens
from services.shared.http import connections, in_flight, streams
from services.shared.http.slow_clients import SlowClients
from services.shared.problems import Problem
from services.shared.serving import runner
from services.users.authentication.signing_keys import SigningKeys
from tests.support.shop.raw_clients import service

POST_HEADERS: Final = (
    b"POST /things HTTP/1.1\r\nHost: x\r\nContent-Type: application/json\r\nContent-Length: 12\r\n\r\n"
)
BODY: Final = b'{"name":"a"}'


@pytest.fixture(autouse=True)
def no_lingering(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(runner, "LINGER_TIMEOUT_S", 0.0)


async def test_clients_that_never_send_their_body_do_not_block_others(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(in_flight, "IN_FLIGHT_MAX", 2)
    monkeypatch.setattr(in_flight, "PARTIAL_BODIES_MAX", 3)
    async with service() as server:
        stalled = [await server.client(POST_HEADERS) for _ in range(8)]
        # The oldest are evicted with a 408 response.
        assert [await client.status() for client in stalled[:5]] == [408] * 5
        assert (len(server.state.arriving), server.state.in_flight) == (3, 0)
        healthy = await server.client()
        assert await healthy.status(POST_HEADERS + BODY) == 200
        assert await healthy.status(b"GET /livez HTTP/1.1\r\nHost: x\r\n\r\n") == 200
        late = await server.client(POST_HEADERS)
        assert await stalled[5].status() == 408
        assert await late.status(BODY) == 200  # the body arrives separately from the headers
        assert await stalled[7].status(BODY) == 200
        assert (len(server.state.arriving), server.state.in_flight) == (1, 0)


async def test_incomplete_body_times_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(in_flight, "BODY_TIMEOUT_S", 0.05)
    async with service() as server:
        assert await (await server.client(POST_HEADERS + BODY[:3])).status() == 408
        assert server.state.in_flight == 0


async def test_disconnect_during_body_logs_no_error() -> None:
    async with service() as server:
        with capture_logs() as logs:
            client = await server.client(POST_HEADERS + BODY[:3])
            await until(lambda: len(server.state.arriving))
            client.writer.close()
            await until(lambda: len(server.state.arriving) == server.state.in_flight == 0)
        assert logs == []


async def test_in_flight_limit_applies_when_a_delayed_body_arrives(monkeypatch: pytest.MonkeyPatch) -> None:
    async with service() as server:
        client = await server.client(POST_HEADERS)
        await until(lambda: len(server.state.arriving))
        monkeypatch.setattr(in_flight, "IN_FLIGHT_MAX", 0)
        assert await client.status(BODY) == 503


async def test_incomplete_headers_time_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connections, "HEADERS_TIMEOUT_S", 0.05)
    async with service() as server:
        assert await (await server.client(b"GET /livez HTTP/1.1\r\nHost:")).status() == 0


async def test_connection_that_never_sent_a_request_is_evicted_first(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connections, "connections_max", lambda: 2)
    request = b"GET /livez HTTP/1.1\r\nHost: x\r\n\r\n"
    async with service() as server:
        customer = await server.client()
        assert await customer.status(request) == 200
        silent = await server.client()
        assert await (await server.client()).status(request) == 200
        assert await silent.status() == 0
        assert await customer.status(request) == 200


@pytest.mark.parametrize("limit_name", ["WRITE_TIMEOUT_S", "UNREAD_RESPONSES_MAX"])
async def test_client_that_does_not_read_its_response_is_disconnected(
    monkeypatch: pytest.MonkeyPatch, limit_name: str
) -> None:
    monkeypatch.setattr(connections, limit_name, 0.05 if limit_name == "WRITE_TIMEOUT_S" else 1)
    abort = create_autospec(connections.Connection.abort, side_effect=connections.Connection.abort)
    monkeypatch.setattr(connections.Connection, "abort", abort)
    request = b"GET /large HTTP/1.1\r\nHost: x\r\n\r\n"
    async with service() as server:
        stalled = await server.client(request)
        await stalled.reader.readuntil(b"\r\n\r\n")  # the response has started
        await (await server.client(request)).reader.readuntil(b"\r\n\r\n")
        await until(lambda: abort.called)  # the client can only find out by reading, which would end the stall
        async with asyncio.timeout(PATIENCE_S):
            with pytest.raises((asyncio.IncompleteReadError, ConnectionError)):
                await stalled.reader.readexactly(20_000_000)


async def test_longest_waiting_client_is_evicted_first() -> None:
    evicted: list[str] = []
    clients = SlowClients(2, 60.0)
    for name in ("a", "b", "c"):
        clients.add(name, lambda name=name: evicted.append(name))  # type: ignore[misc]
    clients.discard("b")
    clients.discard("a")  # already evicted
    assert (evicted, len(clients)) == (["a"], 1)
    assert clients.evict_oldest()
    assert not clients.evict_oldest()
    assert evicted == ["a", "c"]


async def test_streams_leave_connections_for_other_requests(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(streams, "connections_max", lambda: 1)
    async with kvstore.connect("127.0.0.1:1") as store:
        feed = EventFeed(store, Tokens(SigningKeys(store)), streams.Streams())
        with pytest.raises(Problem) as caught:
            await feed.stream(make_mocked_request("GET", "/"), Caller(7, Role.CUSTOMER), 1)
    assert caught.value.code == "overloaded"
