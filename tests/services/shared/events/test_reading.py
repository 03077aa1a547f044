from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

import kvstore
from bench.rig.patience import PATIENCE_S
from services.orders.records.public_events import EVENT_LOG
from services.shared.events import api, subscriptions
from services.shared.events.log import RETENTION_S, EventLog
from services.shared.http import streams
from services.shared.problems import Problem
from services.shared.store.ids import now_ms
from services.shared.store.owners import Service
from tests.services.restoring import restore_backup
from tests.services.shared.events.conftest import Publisher
from tests.services.shared.events.subscribing import get_events
from tests.support.shop.shop import problem
from tests.support.stores import embedded_store


async def read_page(publisher: Publisher, token: str, query: str = "") -> Any:
    response = await get_events(publisher, token, query)
    assert response.status == 200, await response.text()
    return await response.json()


def event_numbers(body: Any) -> list[int]:
    return [event["data"]["n"] for event in body["data"]]


async def test_pagination_returns_each_subscribed_event_once(publisher: Publisher) -> None:
    token = (await publisher.subscribe(types=["order.*"]))["token"]
    assert await read_page(publisher, token) == {"data": [], "has_more": False, "next_cursor": None}
    await publisher.emit((1, 1), (1, 2), (2, 3))
    await publisher.emit((1, 4), type_="order.expired")
    await publisher.emit((1, 5), type_="stock.changed")
    for limit in (1, 2, 5):
        pages = [await read_page(publisher, token, f"?limit={limit}")]
        while pages[-1]["has_more"]:
            pages.append(await read_page(publisher, token, f"?limit={limit}&starting_after={pages[-1]['next_cursor']}"))
        assert [n for body in pages for n in event_numbers(body)] == [1, 2, 3, 4]
    last = pages[-1]["next_cursor"]
    assert (await read_page(publisher, token, f"?starting_after={last}"))["next_cursor"] == last
    assert event_numbers(await read_page(publisher, token, "?type=order.expired,stock.*")) == [4]
    assert event_numbers(await read_page(publisher, publisher.admin.token, "?type=order.expired,stock.*")) == [4, 5]
    await problem(await get_events(publisher, token, "?type=order.expird"), 400, "invalid_parameter")


async def test_sweep_deletes_in_large_batches_and_archives_permanent_events(store: kvstore.Client) -> None:
    log = EventLog(Service.USERS, permanent=["kept"])
    for type_ in ("gone", "gone", "gone", "kept", "kept"):
        written = await store.txn(success=[log.append((type_, "", {}))] * 600)
    await log.sweep(store, now_ms() + 2 * RETENTION_S * 1000)
    remaining = await store.range(prefix=log.prefix)
    assert (remaining.count, remaining.revision - written.revision) == (0, 3)
    assert (await store.range(prefix=b"users/event-lasting/", count_only=True)).count == 1200


async def test_expired_or_unknown_cursor_is_rejected(publisher: Publisher) -> None:
    token = publisher.admin.token
    store = publisher.shop.store
    await publisher.emit((1, 1), (1, 2))
    first, second = (event["id"] for event in (await read_page(publisher, token))["data"])
    publisher.clock.ahead_s = RETENTION_S - 3600
    await publisher.delivery.sweep()
    assert event_numbers(await read_page(publisher, token)) == [1, 2]
    publisher.clock.ahead_s = RETENTION_S + 3600
    await publisher.delivery.sweep()
    await publisher.emit((1, 3))
    await problem(await get_events(publisher, token, f"?starting_after={first}"), 410, "cursor_expired")
    body = await read_page(publisher, token, f"?starting_after={second}")  # this cursor has not missed any events
    assert event_numbers(body) == [3]

    # Simulate two possible results of a restore: the cursor's key holds a different event, or no longer exists.
    [record] = (await store.range(prefix=EVENT_LOG.prefix)).records
    await store.put(record.key, b'[1,[["order.expired","orders/2",{}]]]')
    await problem(await get_events(publisher, token, f"?starting_after={body['next_cursor']}"), 410, "cursor_unknown")
    await store.delete(record.key)
    response = await get_events(publisher, token, "/stream", **{"Last-Event-ID": body["next_cursor"]})
    await problem(response, 410, "cursor_unknown")
    await problem(await get_events(publisher, token, "/stream", **{"Last-Event-ID": "7"}), 400, "malformed_request")


async def test_lost_cursor_is_rejected_after_each_restore_of_a_backup(tmp_path: Path) -> None:
    async def emit(store: kvstore.Client, n: int) -> str:
        result = await store.txn(success=[EVENT_LOG.append(("a.b", "things/1", {"n": n})), EVENT_LOG.newest])
        last = EVENT_LOG.last_event(result.ranges[0])
        assert last is not None
        return last.id

    async with embedded_store(tmp_path / "first") as store:
        backed_up_cursor = await emit(store, 0)
        await store.backup(tmp_path / "backup")
        lost_cursor = await emit(store, 1)
    for n in (2, 3):
        async with embedded_store(await restore_backup(tmp_path / "backup")) as store:
            new_cursor = await emit(store, n)
            assert [event.data["n"] for event in (await EVENT_LOG.resume(store, backed_up_cursor, 9)).events] == [n]
            with pytest.raises(Problem) as caught:
                await EVENT_LOG.resume(store, lost_cursor, 9)
            assert caught.value.code == "cursor_unknown"
            lost_cursor = new_cursor


async def test_stream_resumes_and_ends_when_its_subscription_is_deleted(
    publisher: Publisher, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(api, "_CHECK_EVERY_S", 0.0)
    monkeypatch.setattr(streams, "POLL_EVERY_S", 0.02)
    subscription = await publisher.subscribe(types=["order.*"])
    await publisher.emit((1, 1), (1, 2))
    first, second = (event["id"] for event in (await read_page(publisher, subscription["token"]))["data"])
    async with asyncio.timeout(PATIENCE_S):
        stream = (await get_events(publisher, subscription["token"], "/stream", **{"Last-Event-ID": first})).content
        assert await stream.readuntil(b"\n\n") == b"retry: 1000\n\n"
        assert (await stream.readuntil(b"\n\n")).startswith(f"id: {second}\nevent: order.confirmed\ndata: ".encode())
        await publisher.emit((1, 3))
        assert (await stream.readuntil(b"\n\n")).endswith(b'"data":{"n":3}}\n\n')
        await publisher.emit((1, 4), type_="stock.changed")
        last = (await read_page(publisher, subscription["token"]))["next_cursor"]
        assert await stream.readuntil(b"\n\n") == f"id: {last}\n\n".encode()
        await publisher.request_ok("DELETE", f"/{subscription['id']}")
        assert await stream.read() == b""


async def test_events_require_admin_or_current_subscription_token(
    publisher: Publisher, monkeypatch: pytest.MonkeyPatch
) -> None:
    orders = publisher.shop.orders
    staff = await publisher.shop.staff()
    old = await publisher.subscribe(url="https://books.example/a-password")
    await problem(await orders.get("/v1/events"), 401, "authentication_required")
    await problem(await get_events(publisher, staff.token), 403, "forbidden")
    await problem(
        await orders.post("/v1/subscriptions", json={"name": "x"}, headers=staff.command_headers()), 403, "forbidden"
    )
    for path in ("/v1/subscriptions", "/v1/orders"):
        await problem(await orders.get(path, headers={"Authorization": f"Bearer {old['token']}"}), 401, "invalid_token")
    new = await publisher.request_ok("POST", f"/{old['id']}/rotate", {})
    await read_page(publisher, old["token"])
    newest = await publisher.request_ok("POST", f"/{old['id']}/rotate", {"overlap_s": 0})
    await read_page(publisher, newest["token"])
    for token in (old["token"], new["token"], newest["token"][:-1], "kvsub_", "kvsub_1_é"):
        await problem(await get_events(publisher, token), 401, "invalid_token")

    entries = await (await orders.get("/v1/audit", headers=publisher.admin.headers)).text()
    assert (entries.count("rotate_subscription"), entries.count("books.example")) == (2, 1)
    assert "a-password" not in entries
    for fields in ({"url": "https://10.0.0.1/"}, {"types": ["account.*"]}):
        await problem(await publisher.request("PATCH", f"/{old['id']}", fields), 422, "invalid_body")
    monkeypatch.setattr(subscriptions, "SUBSCRIPTIONS_MAX", 2)
    responses = await asyncio.gather(*(publisher.request("POST", "", {"name": "x"}) for _ in range(3)))
    assert sorted(response.status for response in responses) == [201, 409, 409]
    assert len((await publisher.request_ok("GET", ""))["data"]) == 2
