"""The loyalty service on an embedded store, without a shop. Copy these tests along with the example."""

import asyncio
import math
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any
from unittest.mock import Mock, patch

import aiohttp
import jwt
import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer, TestClient, TestServer
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

import kvstore
from examples.loyalty.app import Loyalty
from examples.loyalty.shop import Event, Sessions, follow

Http = TestClient[web.Request, web.Application]
KEY = Ed25519PrivateKey.generate()
ORDER = {"order_id": 1, "user_id": 7, "total": 2599, "currency": "EUR", "is_guest": False}


@pytest.fixture
async def loyalty(tmp_path: Path) -> AsyncIterator[Loyalty]:
    async with kvstore.open_embedded(tmp_path / "store") as kv:
        service = Loyalty(kv, "http://users.invalid")
        service.sessions.keys = Mock(get_signing_key_from_jwt=lambda token: jwt.Key.load(KEY.public_key(), "EdDSA"))
        service.sessions.current_until = math.inf  # no follower runs
        yield service


@pytest.fixture
async def http(loyalty: Loyalty) -> AsyncIterator[Http]:
    async with TestClient(TestServer(loyalty.app), headers=bearer()) as client:
        yield client


def bearer(key: Ed25519PrivateKey = KEY, **changes: Any) -> dict[str, str]:
    claims = {"iss": "users", "aud": "services", "sub": "7", "sid": "laptop", "exp": time.time() + 600}
    return {"Authorization": f"Bearer {jwt.encode(claims | changes, jwt.Key.load(key, 'EdDSA'))}"}


async def deliver(loyalty: Loyalty, event_type: str, data: dict[str, Any]) -> None:
    await loyalty.kv.run_transaction(lambda txn: loyalty.on_event(txn, {"type": event_type, "data": data}))


async def redeem(http: Http, key: str, points: object, user_id: str = "7") -> int:
    headers = {"Idempotency-Key": key, **bearer(sub=user_id)}
    return (await http.post("/redemptions", json={"points": points}, headers=headers)).status


async def test_order_confirmed_twice_earns_points_once(loyalty: Loyalty, http: Http) -> None:
    for order_id in (1, 2, 1):
        await deliver(loyalty, "order.confirmed", ORDER | {"order_id": order_id})
    assert await (await http.get("/points")).json() == {"points": 50}


@pytest.mark.parametrize("event_type", ["order.cancelled", "order.expired"])
async def test_cancelled_or_expired_order_loses_its_points(loyalty: Loyalty, http: Http, event_type: str) -> None:
    await deliver(loyalty, "order.confirmed", ORDER)
    assert await redeem(http, "a", 10) == 201
    for order_id in (1, 1, 2):
        await deliver(loyalty, event_type, {"order_id": order_id, "user_id": 7})
    assert await loyalty.balances.get(7) == -10
    await deliver(loyalty, "order.confirmed", ORDER)  # a late transfer
    assert await loyalty.balances.get(7) == 15


async def test_guests_other_currencies_and_old_events_earn_nothing(loyalty: Loyalty) -> None:
    for order in (ORDER | {"is_guest": True}, ORDER | {"currency": "JPY"}, {"order_id": 1, "user_id": 7}):
        await deliver(loyalty, "order.confirmed", order)
    assert await loyalty.balances.get(7) is None


async def test_late_order_does_not_recreate_erased_balance(loyalty: Loyalty) -> None:
    await deliver(loyalty, "order.confirmed", ORDER)
    await deliver(loyalty, "account.erased", {"user_id": 7})
    await deliver(loyalty, "order.confirmed", ORDER | {"order_id": 2})
    await deliver(loyalty, "order.cancelled", ORDER)
    assert await loyalty.balances.get(7) is None


async def test_rewards_are_listed_newest_first_until_erasure(loyalty: Loyalty, http: Http) -> None:
    for order_id, user_id in ((2, 7), (3, 8), (1, 7)):
        await deliver(loyalty, "order.confirmed", ORDER | {"order_id": order_id, "user_id": user_id})
    rewards = [{"order_id": 1, "points": 25}, {"order_id": 2, "points": 25}]
    assert await (await http.get("/rewards")).json() == {"rewards": rewards, "cursor": None}
    assert (await http.get("/rewards?cursor=junk")).status == 400
    await deliver(loyalty, "account.erased", {"user_id": 7})
    assert [item.key async for item in loyalty.rewards.scan()] == [3]


async def test_redemptions_are_idempotent_and_never_overdraw(loyalty: Loyalty, http: Http) -> None:
    await loyalty.balances.put(7, 25)
    assert await asyncio.gather(*(redeem(http, "a", 10) for _ in range(3))) == [201] * 3
    assert await redeem(http, "a", 11) == 422
    assert await redeem(http, "a", 10, user_id="8") == 409
    assert sorted(await asyncio.gather(*(redeem(http, key, 10) for key in "bcd"))) == [201, 409, 409]
    for key, points in (("", 1), ("x" * 256, 1), ("e", -1), ("e", "1")):
        assert await redeem(http, key, points) == 400
    assert await loyalty.balances.get(7) == 5


async def test_invalid_and_revoked_tokens_are_rejected(loyalty: Loyalty, http: Http) -> None:
    await deliver(loyalty, "session.ended", {"user_id": 7, "session_id": "phone"})
    forged = bearer(Ed25519PrivateKey.generate())
    for headers in (forged, bearer(sid="phone"), bearer(exp=1), bearer(aud="users"), {"Authorization": ""}):
        assert (await http.get("/points", headers=headers)).status == 401
    assert (await http.get("/points")).status == 200


async def test_tokens_from_before_a_restore_are_rejected(loyalty: Loyalty, http: Http) -> None:
    await deliver(loyalty, "session.all_ended", {"ended_ms": 100_000})
    assert [(await http.get("/points", headers=bearer(iat=iat))).status for iat in (99, 101)] == [401, 200]


@pytest.mark.parametrize("body", [b'{"x":' + b"[" * 500_000, b'{"\xff":1}'], ids=["nested", "not UTF-8"])
async def test_malformed_bodies_return_400(http: Http, body: bytes) -> None:
    assert (await http.post("/redemptions", data=body, headers={"Idempotency-Key": "a"})).status == 400


async def test_tokens_are_accepted_only_while_revocations_are_current(loyalty: Loyalty, http: Http) -> None:
    keys = loyalty.sessions.keys
    loyalty.sessions = Sessions(loyalty.kv, "loyalty", "http://users.invalid")
    loyalty.sessions.keys = keys
    assert [(await http.get(path)).status for path in ("/points", "/readyz")] == [503, 503]
    loyalty.sessions.on_caught_up()
    assert (await http.get("/points")).status == 200
    loyalty.sessions.current_until -= 10
    assert await redeem(http, "a", 1) == 503


async def test_replaced_signing_key_is_fetched_after_a_second(loyalty: Loyalty) -> None:
    key_ids = ["new", "old"]

    async def serve_keys(request: web.BaseRequest) -> web.Response:
        return web.json_response({"keys": [{"kty": "OKP", "crv": "Ed25519", "x": "A" * 43, "kid": key_ids.pop()}]})

    async with RawTestServer(serve_keys) as users:
        keys = Sessions(loyalty.kv, "loyalty", str(users.make_url(""))).keys
        await asyncio.to_thread(keys.get_signing_key, "old")
        with patch("jwt.jwks_client.time", monotonic=lambda: time.monotonic() + 1):
            assert (await asyncio.to_thread(keys.get_signing_key, "new")).key_id == "new"


async def test_polling_is_not_traced_and_reports_when_it_has_caught_up(loyalty: Loyalty) -> None:
    provider = TracerProvider()
    exporter = InMemorySpanExporter()
    has_more = [False, True]
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    kvstore.instrument(loyalty.kv, provider)

    async def serve_events(request: web.BaseRequest) -> web.Response:
        return web.json_response({"data": [], "next_cursor": "a", "has_more": has_more.pop()})

    async with RawTestServer(serve_events) as shop:
        stop = Mock(side_effect=EOFError)
        with pytest.raises(EOFError):
            await follow(loyalty.kv, ("cursor",), str(shop.make_url("")), "token", loyalty.on_event, stop)
    assert not has_more
    assert not exporter.get_finished_spans()


async def test_outages_return_503(loyalty: Loyalty, http: Http) -> None:
    assert (await http.get("/readyz")).status == 200
    with patch.object(loyalty.kv, "get", side_effect=kvstore.Unavailable("no leader")):
        assert (await http.get("/readyz")).status == 503
    for error in (kvstore.OutcomeUnknown("no response"), kvstore.Conflict("busy")):
        with patch.object(loyalty.kv, "run_transaction", side_effect=error):
            assert await redeem(http, "a", 1) == 503
    with patch.object(loyalty.sessions.keys, "get_signing_key_from_jwt", side_effect=jwt.PyJWKClientConnectionError):
        assert (await http.get("/points")).status == 503


async def test_racing_followers_apply_events_once_and_stop_at_expired_cursor(loyalty: Loyalty) -> None:
    events = [{"id": name, "type": "order.confirmed"} for name in "abc"]
    outages = [503, 429]
    both_polling = asyncio.Barrier(2)
    handled = loyalty.kv.collection("handled", str)

    async def serve_events(request: web.BaseRequest) -> web.Response:
        if outages:
            return web.Response(status=outages.pop())
        if "starting_after" in request.query:
            return web.Response(status=410)
        await both_polling.wait()
        return web.json_response({"data": events, "next_cursor": "d", "has_more": True})

    async def handle(txn: kvstore.Transaction, event: Event) -> None:
        handled.within(txn).append(event["id"])

    async def run_follower(url: str) -> None:
        with pytest.raises(aiohttp.ClientResponseError, match=r"^410"):
            await follow(loyalty.kv, ("cursor",), url, "token", handle)

    async with RawTestServer(serve_events) as shop:
        await asyncio.gather(*(run_follower(str(shop.make_url(""))) for _ in range(2)))
    assert [item.value async for item in handled.scan()] == ["a", "b", "c"]
    assert (await loyalty.kv.get(("cursor",), "")).text == "d"
