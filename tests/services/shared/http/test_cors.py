"""CORS handling. `make verify NAME=typed-client` also tests it in a real browser."""

from __future__ import annotations

from typing import Any

import pytest
from aiohttp.test_utils import TestClient, TestServer
from click.testing import CliRunner

import kvstore
from services.orders import app as orders
from services.orders.command import main as orders_command
from services.shared.http.client_addresses import PROXIES, Proxies
from services.shared.http.in_flight import IN_FLIGHT_MAX, STATE
from services.shared.http.limits import Limit
from services.users import app as users
from services.users.command import main as users_command
from tests.support.shop.shop import Shop, problem

APP_ORIGIN = "https://app.example"
ALLOW_ORIGIN = "Access-Control-Allow-Origin"
PREFLIGHT = {"Access-Control-Request-Method": "POST"}


@pytest.mark.parametrize("service", [users, orders])
async def test_only_configured_origins_can_read_responses_and_errors(store: kvstore.Client, service: Any) -> None:
    settings = service.Settings(cors_origins=["https://App.example:443/"])
    app = service.create_app(store, None, Limit("tests", 2), settings)
    app[PROXIES] = Proxies(["127.0.0.1"])
    async with TestClient(TestServer(app), headers={"X-Forwarded-For": "192.0.2.1"}) as client:
        for origin in ("null", "", "http://app.example", f"{APP_ORIGIN}:8443", f"{APP_ORIGIN}.evil.example"):
            rejected = await client.options("/v1/events", headers={"Origin": origin, **PREFLIGHT})
            await problem(rejected, 403, "origin_not_allowed")
            for response in (rejected, await client.get("/livez", headers={"Origin": origin})):
                assert (response.headers.get(ALLOW_ORIGIN), response.headers["Vary"]) == (None, "Origin")
        for path, status in (("/livez", 200), ("/no", 404), ("/v1/events", 401), ("/v1/events", 429), ("/no", 503)):
            app[STATE].in_flight = IN_FLIGHT_MAX if status == 503 else 0
            preflight = await client.options(path, headers={"Origin": APP_ORIGIN, **PREFLIGHT})
            response = await client.get(path, headers={"Origin": APP_ORIGIN})
            assert (preflight.status, response.status) == (204, status)
            assert preflight.headers[ALLOW_ORIGIN] == response.headers[ALLOW_ORIGIN] == APP_ORIGIN
            assert "Access-Control-Allow-Credentials" not in response.headers


async def test_configured_origin_can_be_a_return_url_and_read_streams(store: kvstore.Client) -> None:
    async with Shop(store, with_users=False, orders_settings=orders.Settings(cors_origins=[APP_ORIGIN])) as shop:
        await shop.stock(await shop.staff(), "cup", 1)
        buyer = await shop.customer()
        for site, status in (("https://evil.example", 422), (APP_ORIGIN, 201)):
            body = {"lines": [{"sku": "cup", "quantity": 1}], "payment": {"token": "tok_ok", "return_url": f"{site}/a"}}
            response = await shop.orders.post("/v1/orders", json=body, headers=buyer.command_headers())
            assert response.status == status
        path = f"{response.headers['Location']}/events/stream"
        async with shop.orders.get(path, headers={"Origin": APP_ORIGIN, **buyer.headers}) as stream:
            assert (stream.status, stream.headers[ALLOW_ORIGIN]) == (200, APP_ORIGIN)


@pytest.mark.parametrize(
    "origin", ["null", "*", "app.example", "https://*.example", f"{APP_ORIGIN}/a", f"{APP_ORIGIN},{APP_ORIGIN}"]
)
def test_invalid_origin_is_reported_at_startup(origin: str) -> None:
    for command in (users_command, orders_command):
        result = CliRunner().invoke(
            command, ["--endpoints=127.0.0.1:1"], env={"CORS_ORIGINS": f"{APP_ORIGIN} {origin}"}
        )
        assert result.exit_code == 2
        assert f"{origin!r} is not an origin" in result.output
