"""Behaviour common to all services: request ids, problems, limits, health checks and listen addresses."""

from __future__ import annotations

import asyncio
import errno
import io
import json
from typing import Any

import pytest
from aiohttp import web
from aiohttp.test_utils import TestClient, TestServer

import kvstore
from bench.rig.patience import PATIENCE_S
from services.orders.app import create_app
from services.shared.api.endpoints import Api
from services.shared.auth.tokens import Tokens
from services.shared.http import in_flight
from services.shared.http.in_flight import STATE
from services.shared.problems import PROBLEMS, Problem
from services.shared.serving import app as web_app
from services.shared.serving.app import create_api_app, create_monitoring_app
from services.shared.serving.runner import ServiceRunner
from services.shared.serving.serve import CannotServe, check_host
from services.shared.store.idempotency import Idempotency
from services.shared.store.owners import Service
from services.shared.telemetry.logs import AccessLog
from services.users.authentication.signing_keys import SigningKeys
from tests.support.shop.shop import Shop, problem

TRACEPARENT = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01"


def app_with_routes(store: kvstore.Client, *routes: web.RouteDef) -> web.Application:
    app = create_api_app(store, Api("Test", "", Tokens(SigningKeys(store)), Idempotency(store, Service.ORDERS)))
    app.add_routes(routes)
    return app


async def test_valid_request_id_is_echoed_and_invalid_one_is_replaced(shop: Shop) -> None:
    response = await shop.orders.get("/livez", headers={"X-Request-Id": "trace-0123.abc:1"})
    assert response.headers["X-Request-Id"] == "trace-0123.abc:1"
    generated = set()
    for invalid_id in (
        "",
        "short",
        "a b c d e f",
        "x" * 129,
        "<script>alert",
        "\u00e9\u00e9\u00e9\u00e9\u00e9\u00e9\u00e9\u00e9",
    ):
        response = await shop.orders.get("/livez", headers={"X-Request-Id": invalid_id})
        assert response.headers["X-Request-Id"] != invalid_id
        generated.add(response.headers["X-Request-Id"])
    assert len(generated) == 6
    response = await shop.orders.get("/nowhere", headers={"X-Request-Id": "trace-0123"})
    assert (await problem(response, 404, "not_found"))["request_id"] == "trace-0123"


async def test_unknown_path_is_404_and_unknown_method_is_405(shop: Shop) -> None:
    await problem(await shop.orders.get("/v1"), 404, "not_found")
    await problem(await shop.orders.get("/v1/orders/1/2"), 404, "not_found")
    response = await shop.orders.delete("/v1/orders")
    await problem(response, 405, "method_not_allowed")
    assert response.headers["Allow"] == "GET,HEAD,POST"


async def test_root_redirects_to_api_docs(shop: Shop) -> None:
    for service in (shop.users, shop.orders):
        response = await service.get("/")
        assert (response.status, response.url.path, response.content_type) == (200, "/docs", "text/html")


async def test_every_problem_code_is_documented(shop: Shop) -> None:
    for code, kind in PROBLEMS.items():
        response = await shop.users.get(f"/problems/{code}")
        assert await response.json() == {
            "code": code,
            "title": kind.title,
            "status": kind.status,
            "retryable": kind.retryable,
        }
    await problem(await shop.users.get("/problems/nonsense"), 404, "not_found")


async def test_readiness_ignores_backup_failure_and_fails_on_shutdown(shop: Shop, store: kvstore.Client) -> None:
    await store.note_backup_failure("the shop goes on")
    for client in (shop.users, shop.orders):
        assert (await client.get("/livez")).status == 200
        assert (await client.get("/readyz")).status == 200
    assert shop.orders.app is not None
    shop.orders.app[STATE].stopping = True
    await problem(await shop.orders.get("/readyz"), 503, "shutting_down")
    assert (await shop.orders.get("/livez")).status == 200


async def test_readiness_fails_when_the_store_rejects_requests(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:

    async def reject(*_: object, **__: object) -> None:
        raise kvstore.Refused("this is another cluster", code="wrong_cluster")

    monkeypatch.setattr(kvstore.Client, "get", reject)
    body = await problem(await shop.orders.get("/readyz"), 503, "store_unavailable")
    assert "wrong_cluster" not in body["detail"]  # the public endpoint hides the reason
    async with TestClient(TestServer(create_monitoring_app(shop.store))) as client:
        body = await problem(await client.get("/readyz"), 503, "store_unavailable")
        assert "(wrong_cluster); this is another cluster" in body["detail"]


async def test_metrics_are_not_served_on_the_public_port(shop: Shop) -> None:
    for client in (shop.users, shop.orders):
        await problem(await client.get("/metrics"), 404, "not_found")


async def test_readiness_result_is_cached(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    calls = 0
    status = kvstore.Client.status

    async def counting_status(store: kvstore.Client, *args: Any, **options: Any) -> kvstore.Status:
        nonlocal calls
        calls += 1
        return await status(store, *args, **options)

    monkeypatch.setattr(web_app, "READY_CACHE_TTL_S", PATIENCE_S)
    monkeypatch.setattr(kvstore.Client, "status", counting_status)
    responses = await asyncio.gather(*(shop.orders.get("/readyz") for _ in range(20)))
    assert {response.status for response in responses} == {200}
    assert calls == 1


async def test_requests_in_flight_are_limited(store: kvstore.Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(in_flight, "IN_FLIGHT_MAX", 2)
    release = asyncio.Event()

    async def wait(request: web.Request) -> web.Response:
        await release.wait()
        return web.Response()

    app = app_with_routes(store, web.get("/wait", wait))
    async with TestClient(TestServer(app)) as client:
        pending = [asyncio.ensure_future(client.get("/wait")) for _ in range(2)]
        while app[STATE].in_flight < 2:
            await asyncio.sleep(0)
        response = await client.get("/wait")
        assert (await problem(response, 503, "overloaded"))["retryable"] is True
        assert response.headers["Retry-After"] == "1"
        assert (await client.get("/livez")).status == 200
        release.set()
        assert [(await task).status for task in pending] == [200, 200]
        assert (await client.get("/wait")).status == 200


async def test_unexpected_error_reveals_nothing_to_the_client(store: kvstore.Client) -> None:
    async def fail(request: web.Request) -> web.Response:
        raise RuntimeError("a secret")

    app = app_with_routes(store, web.get("/fail", fail))
    async with TestClient(TestServer(app)) as client:
        response = await client.get("/fail")
        await problem(response, 500, "internal")
        assert "secret" not in await response.text()


async def test_unknown_outcome_is_retryable_only_if_idempotent(store: kvstore.Client) -> None:
    async def fail(request: web.Request) -> web.Response:
        raise kvstore.OutcomeUnknown("lost")

    app = app_with_routes(store, web.post("/do", fail), web.put("/do", fail))
    async with TestClient(TestServer(app)) as client:
        assert (await problem(await client.post("/do"), 503, "outcome_unknown"))["retryable"] is False
        assert (await problem(await client.put("/do"), 503, "outcome_unknown"))["retryable"] is True


@pytest.mark.parametrize("host", ["127.0.0.1", "127.8.8.8", "::1", "localhost"])
def test_loopback_is_allowed(host: str) -> None:
    check_host(host, insecure=False)


@pytest.mark.parametrize("host", ["0.0.0.0", "::", "192.0.2.1", "example.com", ""])
def test_public_address_requires_insecure_flag(host: str) -> None:
    with pytest.raises(CannotServe) as caught:
        check_host(host, insecure=False)
    assert caught.value.code == "address_not_loopback"
    check_host(host, insecure=True)


def test_every_problem_has_an_error_status() -> None:
    for code, kind in PROBLEMS.items():
        assert 400 <= kind.status < 600
        assert Problem(code, "x").body("/", "r")


async def test_access_log_has_one_line_per_request(store: kvstore.Client) -> None:
    stream = io.BytesIO()
    access_log = AccessLog("orders", stream)
    async with TestClient(TestServer(create_app(store, access_log))) as client:
        headers = {"X-Request-Id": "trace-0123", "traceparent": TRACEPARENT}
        await client.get("/order/7?token=secret", headers=headers)
        for _ in range(300):
            await client.get("/livez")
    access_log.flush()
    lines = [json.loads(line) for line in stream.getvalue().splitlines()]
    assert len(lines) == 301
    assert lines[0].pop("duration_ms") >= 0
    assert lines[0].pop("timestamp").endswith("Z")
    assert lines[0] == {
        "event": "request",
        "level": "info",
        "service": "orders",
        "method": "GET",
        "path": "/order/7",
        "status": 401,
        "request_id": "trace-0123",
        "user": None,
        "traceparent": TRACEPARENT,
    }


@pytest.mark.parametrize(
    ("request_bytes", "status"),
    [
        (b"GET /\xff\xfe HTTP/1.1\r\nHost: x\r\n\r\n", 400),
        (b"GET /order/%ff HTTP/1.1\r\nHost: x\r\n\r\n", 401),
        (b"GET /v1/products/\xff HTTP/1.1\r\nHost: x\r\n\r\n", 400),
        (b"GET /order/7 HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer \xff.\xfe.x\r\n\r\n", 401),
        (b"GET /order/7 HTTP/1.1\r\nHost: x\r\nAuthorization: \xff\r\n\r\n", 401),
        (b"GET /livez HTTP/1.1\r\nHost: x\r\nX-Request-Id: \xff\xff\xff\xff\xff\xff\xff\xff\r\n\r\n", 200),
        (b"GET /v1/products/x HTTP/1.1\r\nHost: x\r\nIf-None-Match: \xff\r\n\r\n", 404),
        (b"POST /v1/orders HTTP/1.1\r\nHost: x\r\nContent-Type: \xff\r\nContent-Length: 1\r\n\r\nx", 401),
        (b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03\r\n\r\n", 400),
        (b"GET /" + b"x" * 20_000 + b" HTTP/1.1\r\n\r\n", 400),
        (b"GET /livez HTTP/1.1\r\nHost: x\r\nX: " + b"x" * 20_000 + b"\r\n\r\n", 400),
    ],
)
async def test_invalid_bytes_get_a_well_formed_response(
    store: kvstore.Client, request_bytes: bytes, status: int
) -> None:
    stream = io.BytesIO()
    access_log = AccessLog("orders", stream)
    runner = ServiceRunner(create_app(store, access_log))
    await runner.setup()
    try:
        await web.TCPSite(runner, "127.0.0.1", 0).start()
        reader, writer = await asyncio.open_connection(*runner.addresses[0][:2])
        try:
            writer.write(request_bytes)
            head = (await reader.readuntil(b"\r\n\r\n")).decode("latin-1")
            length = next(line for line in head.splitlines() if line.startswith("Content-Length: ")).partition(" ")[2]
            body = json.loads(await reader.readexactly(int(length)))
        finally:
            writer.close()
            await writer.wait_closed()
    finally:
        await runner.cleanup()
    assert int(head.split()[1]) == status
    if status >= 400:
        assert "Content-Type: application/problem+json\r\n" in head
        assert (body["status"], body["retryable"]) == (status, False)
        assert f"X-Request-Id: {body['request_id']}\r\n" in head
    access_log.flush()
    for line in stream.getvalue().splitlines():
        assert json.loads(line)["status"] == status


async def test_access_log_ignores_write_errors() -> None:
    class FullDisk(io.BytesIO):
        def write(self, data: object) -> int:
            raise OSError(errno.ENOSPC, "No space left on device")

    access_log = AccessLog("orders", FullDisk())
    for number in range(1000):
        access_log.add("GET", "/", 200, 0.0, str(number), None, "")
    access_log.flush()
