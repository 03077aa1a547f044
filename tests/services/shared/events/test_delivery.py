from __future__ import annotations

import asyncio
import contextlib
import socket
from ipaddress import ip_address, ip_network
from typing import Any

import pytest
from aiohttp import web
from standardwebhooks import Webhook, WebhookVerificationError
from yarl import URL

import kvstore
from bench.rig import cluster as harness
from bench.rig.patience import PATIENCE_S, until
from services.orders.records.public_events import EVENT_LOG
from services.shared.events import delivery, rounds, sending
from services.shared.events.delivery import Delivery
from services.shared.events.envelope import Event
from services.shared.events.log import RETENTION_S
from services.shared.events.records import Progress, SubscriberKeys
from services.shared.events.rounds import RETRY_PERIOD_S, Subscriber
from services.shared.events.sending import ALL_NETWORKS, is_allowed, send, webhook_session, webhook_url_error
from services.shared.events.signatures import new_secret
from services.shared.serving.app import METRICS
from services.shared.store.owners import Service
from services.shared.store.records import encode
from tests.services.event_delivery import run_delivery
from tests.services.shared.events.conftest import Publisher, Receiver
from tests.support.shop.shop import problem

pytestmark = pytest.mark.integration

EVENT = Event("1.0", "1", "/orders", "order.placed", "orders/1", "", "1", {"n": 1})


async def test_reference_library_verifies_webhooks_during_secret_rotation(
    publisher: Publisher, receiver: Receiver
) -> None:
    await publisher.emit((1, 0))  # before the subscription
    old = await publisher.subscribe(url=receiver.url, types=["order.*"])
    new = await publisher.request_ok("POST", f"/{old['id']}/rotate", {"overlap_s": 60})
    await publisher.emit((1, 1), type_="stock.changed")
    await publisher.emit((1, 2))
    await publisher.wait_until_idle(old["id"])
    publisher.clock.ahead_s = 60
    await publisher.emit((1, 3))
    await publisher.wait_until_idle(old["id"])
    assert receiver.delivered == [2, 3]
    (headers, body), (later_headers, later_body) = receiver.requests
    assert headers["Content-Type"] == "application/cloudevents+json"
    for credentials in (old, new):
        assert Webhook(credentials["secret"]).verify(body, headers)["id"] == headers["webhook-id"]
    Webhook(new["secret"]).verify(later_body, later_headers)
    with pytest.raises(WebhookVerificationError):
        Webhook(old["secret"]).verify(later_body, later_headers)
    stored = b"".join([record.value async for record in publisher.shop.store.scan(prefix=b"")])
    assert not any(credentials[name].encode() in stored for credentials in (old, new) for name in ("secret", "token"))


async def test_failing_event_blocks_only_its_subject_until_dead_lettered(
    publisher: Publisher, receiver: Receiver
) -> None:
    subscription_id = (await publisher.subscribe(url=receiver.url))["id"]
    receiver.failing = {2}
    await publisher.emit((1, 1), (1, 2), (1, 3), (2, 4))
    await publisher.wait_until_idle(subscription_id)
    await publisher.emit((1, 5), (2, 6))
    publisher.clock.ahead_s = RETRY_PERIOD_S - 1
    await publisher.wait_until_idle(subscription_id)
    assert sorted(receiver.delivered) == [1, 4, 6]
    subscription = await publisher.request_ok("GET", f"/{subscription_id}")
    assert subscription["failure"] == "http_500"
    assert subscription["lag_s"] > RETRY_PERIOD_S - 2 * PATIENCE_S
    assert (await publisher.request_ok("GET", f"/{subscription_id}/given-up"))["data"] == []

    publisher.clock.ahead_s = RETRY_PERIOD_S + 3600
    await publisher.wait_until_idle(subscription_id)
    assert receiver.delivered[3:] == [3, 5]
    [dead_letter] = (await publisher.request_ok("GET", f"/{subscription_id}/given-up"))["data"]
    assert (dead_letter["event"]["data"], dead_letter["failure"]) == ({"n": 2}, "http_500")
    assert (await publisher.request_ok("GET", f"/{subscription_id}"))["lag_s"] == 0

    receiver.failing.clear()
    await publisher.request_ok("POST", f"/{subscription_id}/given-up/{dead_letter['event']['id']}/replay")
    await publisher.wait_until_idle(subscription_id)
    assert receiver.delivered[5:] == [2]
    await problem(
        await publisher.request("POST", f"/{subscription_id}/given-up/{dead_letter['event']['id']}/replay"),
        404,
        "not_found",
    )
    await publisher.request_ok("POST", f"/{subscription_id}/replay", {"after": dead_letter["event"]["id"]})
    await publisher.wait_until_idle(subscription_id)
    assert sorted(receiver.delivered[6:]) == [3, 4, 5, 6]
    assert not (await publisher.shop.store.range(prefix=b"orders/event-")).records


async def test_delivery_resumes_after_the_clock_was_ahead(publisher: Publisher, receiver: Receiver) -> None:
    async def are_both_delivered() -> bool:
        return receiver.delivered == [1, 2]

    subscription_id = (await publisher.subscribe(url=receiver.url))["id"]
    publisher.clock.ahead_s = 365 * 24 * 3600
    receiver.failing = {1}
    await publisher.emit((1, 1), (1, 2))
    await publisher.wait_until_idle(subscription_id)
    receiver.failing.clear()
    publisher.clock.ahead_s = 0
    await harness.until(are_both_delivered, PATIENCE_S, "the held events")


async def test_events_are_delivered_once_and_in_order_after_an_outage(
    publisher: Publisher, receiver: Receiver, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rounds, "_BACKOFF_S", 0.0)
    monkeypatch.setattr(rounds, "_EVENTS_MAX", 10)
    monkeypatch.setattr(rounds, "_SUBJECTS_MAX", 5)
    subscription_id = (await publisher.subscribe(url=receiver.url))["id"]
    receiver.failing = set(range(60))
    await publisher.emit(*((n % 7, n) for n in range(60)))
    await publisher.wait_until_idle(subscription_id)
    assert len(receiver.requests) == 7
    receiver.failing.clear()
    publisher.clock.ahead_s = 1
    await publisher.emit(*((n % 7, n) for n in range(60, 90)))
    await publisher.wait_until_idle(subscription_id)
    for subject in range(7):
        assert [n for n in receiver.delivered if n % 7 == subject] == list(range(subject, 90, 7))


@pytest.mark.parametrize("subjects", [1, 40])
async def test_backlog_too_large_for_one_transaction_is_dead_lettered(
    publisher: Publisher, receiver: Receiver, monkeypatch: pytest.MonkeyPatch, subjects: int
) -> None:
    monkeypatch.setattr(rounds, "_BACKOFF_S", 0.0)
    subscription_id = (await publisher.subscribe(url=receiver.url))["id"]
    receiver.failing = set(range(80))
    for n in range(80):
        event = ("shipment.shipped", f"orders/{n % subjects}", {"n": n, "lines": "x" * 24_000})
        await publisher.shop.store.txn(success=[EVENT_LOG.append(event)])
    await publisher.wait_until_idle(subscription_id)
    publisher.clock.ahead_s = RETRY_PERIOD_S + 3600
    await publisher.wait_until_idle(subscription_id)
    dead_letters = await publisher.shop.store.range(
        prefix=SubscriberKeys(Service.ORDERS, subscription_id).given_up, keys_only=True
    )
    assert dead_letters.count == 80


async def test_slow_receiver_loses_nothing_when_rounds_end_early(
    publisher: Publisher, receiver: Receiver, monkeypatch: pytest.MonkeyPatch
) -> None:
    ticks = iter(range(10**6))
    monkeypatch.setattr(rounds, "time", type("Time", (), {"monotonic": ticks.__next__}))  # four requests per round
    subscription_id = (await publisher.subscribe(url=receiver.url))["id"]
    await publisher.emit(*((n % 5, n) for n in range(20)))
    await publisher.wait_until_idle(subscription_id)
    for subject in range(5):
        assert [n for n in receiver.delivered if n % 5 == subject] == list(range(subject, 20, 5))


async def test_expired_events_are_dead_lettered_even_if_not_retried(
    publisher: Publisher, receiver: Receiver, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rounds, "_BACKOFF_S", 0.0)
    subscription_id = (await publisher.subscribe(url=receiver.url))["id"]
    receiver.failing = set(range(20))
    await publisher.emit(*((n, n) for n in range(20)))
    await publisher.wait_until_idle(subscription_id)
    ticks = iter(range(10**6))
    monkeypatch.setattr(rounds, "time", type("Time", (), {"monotonic": ticks.__next__}))  # four requests per round
    publisher.clock.ahead_s = RETRY_PERIOD_S
    await publisher.wait_until_idle(subscription_id)
    assert len((await publisher.request_ok("GET", f"/{subscription_id}/given-up"))["data"]) == 20
    assert len(receiver.requests) == 24
    publisher.clock.ahead_s = RETENTION_S + 3600
    await publisher.delivery.sweep()
    assert (await publisher.request_ok("GET", f"/{subscription_id}/given-up"))["data"] == []


async def test_hung_receiver_does_not_delay_others_and_its_lag_is_reported(
    monkeypatch: pytest.MonkeyPatch, publisher: Publisher, receiver: Receiver
) -> None:
    monkeypatch.setattr(delivery, "MEASURE_EVERY_S", 0.02)
    with socket.create_server(("127.0.0.1", 0)) as silent_server:
        hung_id = (await publisher.subscribe(url=f"http://127.0.0.1:{silent_server.getsockname()[1]}/"))["id"]
        healthy_id = (await publisher.subscribe(url=receiver.url))["id"]
        await publisher.emit(*((n, n) for n in range(40)))
        await publisher.wait_until_idle(healthy_id)
        assert len(receiver.delivered) == 40
        publisher.clock.ahead_s = 3600
        metric = publisher.shop.orders.app[METRICS].registry.get_sample_value
        await until(lambda: (metric("webhook_lag_seconds", {"subscriber": str(hung_id)}) or 0) > 3000)
        await until(lambda: metric("webhooks_total", {"subscriber": str(healthy_id), "outcome": "delivered"}) == 40)


async def test_deleting_a_subscription_removes_all_its_records(publisher: Publisher, receiver: Receiver) -> None:
    subscription_id = (await publisher.subscribe(url=receiver.url))["id"]
    receiver.failing = {1}
    await publisher.emit((1, 1))
    await publisher.wait_until_idle(subscription_id)
    await publisher.request_ok("DELETE", f"/{subscription_id}")

    async def is_gone() -> bool:
        return not (await publisher.shop.store.range(b"orders/event-", b"orders/events/")).records

    await harness.until(is_gone, PATIENCE_S, "the subscription's records to be deleted", poll_s=0.01)


async def test_send_handles_endless_slow_and_redirect_responses(
    receiver: Receiver, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def stream_forever(request: web.BaseRequest, _: Any) -> web.StreamResponse:
        response = web.StreamResponse()
        await response.prepare(request)
        with contextlib.suppress(ConnectionError):
            while True:
                await response.write(bytes(65536))
                await asyncio.sleep(0)
        return response

    async def redirect(*_: Any) -> web.StreamResponse:
        return web.Response(status=307, headers={"Location": receiver.url})

    async with webhook_session([ip_network("127.0.0.0/8")]) as session:
        for receiver.responder, failure in ((stream_forever, ""), (redirect, "http_307")):
            assert (await send(session, receiver.url, [new_secret()], EVENT, {})).failure == failure
        assert len(receiver.requests) == 2
        monkeypatch.setattr(sending, "TIMEOUT_S", 0.02)
        with socket.create_server(("127.0.0.1", 0)) as silent_server:
            url = f"http://127.0.0.1:{silent_server.getsockname()[1]}/"
            assert (await send(session, url, [new_secret()], EVENT, {})).failure == "timeout"
        assert (await send(session, url, [new_secret()], EVENT, {})).failure in ("unreachable", "timeout")


@pytest.mark.parametrize(("status", "failure"), [(102, "unreachable"), (204, "")])
async def test_flood_of_responses_closes_the_connection(status: int, failure: str) -> None:
    disconnected = asyncio.Event()

    async def flood(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        response = b"HTTP/1.1 %d X\r\n\r\n" % status
        with contextlib.closing(writer), contextlib.suppress(ConnectionError):
            await reader.readuntil(b"}}")
            writer.write(response)
            if not failure:
                await asyncio.wait([send_task])  # the connection is idle now
            writer.write(response * 5000)
            await reader.read()
        disconnected.set()

    async with await asyncio.start_server(flood, "127.0.0.1") as server, webhook_session(ALL_NETWORKS) as session:
        url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}/"
        send_task = asyncio.ensure_future(send(session, url, [new_secret()], EVENT, {}))
        assert (await send_task).failure == failure
        await asyncio.wait_for(disconnected.wait(), 10)  # below the 15-second idle timeout


async def test_subscription_reports_events_swept_before_delivery(publisher: Publisher, receiver: Receiver) -> None:
    subscription_id = (await publisher.subscribe(url=receiver.url))["id"]
    key = SubscriberKeys(Service.ORDERS, subscription_id).progress
    store = publisher.shop.store
    now = publisher.clock.now_ms()
    cursor = await publisher.delivery.cursor(str(subscription_id))
    await store.put(key, encode(Progress(cursor, paused_until_ms=now + RETENTION_S * 1000 + 7_200_000)))
    await publisher.emit((1, 1))
    [missed] = (await EVENT_LOG.read(store, "", 9)).events
    publisher.clock.ahead_s = RETENTION_S + 3600
    await publisher.delivery.sweep()
    await publisher.emit((1, 2))
    publisher.clock.ahead_s += 3600
    await publisher.wait_until_idle(subscription_id)
    assert (receiver.delivered, (await publisher.request_ok("GET", f"/{subscription_id}"))["missed_to"]) == (
        [2],
        missed.id,
    )
    metric = publisher.shop.orders.app[METRICS].registry.get_sample_value
    await until(lambda: metric("webhooks_total", {"subscriber": str(subscription_id), "outcome": "missed"}) == 1)


async def test_damaged_and_stray_records_do_not_block_delivery(publisher: Publisher, receiver: Receiver) -> None:
    types: list[str] = []

    async def record_type(_: web.BaseRequest, event: Any) -> web.StreamResponse:
        types.append(event["type"])
        return web.Response()

    receiver.responder, store = record_type, publisher.shop.store
    subscription_id = (await publisher.subscribe(url=receiver.url, types=["order.*"]))["id"]
    for value in (b"\xff", b"[1,[]]", b'[1,[["order.placed","",{}]]]', b'[-1,[["order.expired","",{}]]]'):
        await store.txn(success=[kvstore.Append(EVENT_LOG.prefix, value)])
    strays = (b"0", b"00", b"note", b"0999999999999999999-0000")
    for name in strays:
        await store.put(EVENT_LOG.prefix + name, EVENT_LOG.append(("order.expired", "orders/1", {})).value)
    for n in range(2):
        await publisher.emit((1, n))
        await until(lambda n=n: len(types) == 5 + n)  # type: ignore[misc]
    assert sorted(types) == ["event.unreadable"] * 4 + ["order.confirmed"] * 2
    await publisher.wait_until_idle(subscription_id)
    await publisher.delivery.sweep()
    for _ in strays:  # each read moves one stray record aside
        await EVENT_LOG.read(store, "", 1)
    assert [event.type for event in (await EVENT_LOG.read(store, "", 1)).events] == ["event.unreadable"]
    assert len((await store.range(prefix=b"orders/event-stray/")).records) == len(strays)
    await EVENT_LOG.sweep(store, publisher.clock.now_ms() + 2 * RETENTION_S * 1000)
    assert not (await store.range(prefix=EVENT_LOG.prefix)).records


async def test_backlog_of_large_records_is_read_in_pages(store: kvstore.Client) -> None:
    for _ in range(4):  # the total size matches 500 records of 20 ended sessions each
        await store.txn(success=[EVENT_LOG.append(("a.b", "things/1", {"n": "x" * 300_000}))])
    first = await EVENT_LOG.read_with_archive(store, "", 9, ())
    rest = await EVENT_LOG.read_with_archive(store, first.events[-1].sequence, 9, ())
    assert len(first.events) + len(rest.events) == 4


async def test_three_processes_send_each_event_once_and_in_order(publisher: Publisher, receiver: Receiver) -> None:
    subscription_id = (await publisher.subscribe(url=receiver.url))["id"]
    second, third = (Delivery(publisher.shop.store, EVENT_LOG, (), ALL_NETWORKS) for _ in range(2))
    async with run_delivery(second), run_delivery(third):
        for n in range(30):
            await publisher.emit((n % 3, n))
            if n % 5 == 4:
                await publisher.wait_until_idle(subscription_id)
    for subject in range(3):
        assert [n for n in receiver.delivered if n % 3 == subject] == list(range(subject, 30, 3))


async def test_internal_addresses_are_blocked_in_every_notation(
    receiver: Receiver, monkeypatch: pytest.MonkeyPatch
) -> None:
    hosts = ("127.0.0.1", "127.1", "2130706433", "0x7f.1", "0177.0.0.1", "0", "localhost", "[::ffff:127.0.0.1]")
    for host in (*hosts, "[::1]", "169.254.169.254", "LOCALHOST.", "user@example.com", "", "[", "a..b"):
        assert webhook_url_error(f"https://{host}/", ()), host
    assert webhook_url_error("http://example.com/", ())
    assert not webhook_url_error("https://turns.example.com/", ())  # patched below to resolve to this machine
    getaddrinfo = socket.getaddrinfo
    monkeypatch.setattr(
        socket, "getaddrinfo", lambda host, *rest: getaddrinfo(host.replace("turns.example.com", "0"), *rest)
    )
    async with webhook_session(()) as session:
        for host in (*hosts, "turns.example.com"):
            result = await send(session, f"http://{host}:{URL(receiver.url).port}/", [new_secret()], EVENT, {})
            assert result.failure in ("internal_address", "unreachable"), host
        assert result.failure == "internal_address"
    assert not receiver.requests
    internal = "10.0.0.1 100.100.100.200 224.0.0.1 :: ::127.0.0.1 fd00:ec2::254 fe80::1 fec0::1 ff0e::1 2002:7f00:1::"
    assert not any(is_allowed(ip_address(address), ()) for address in (*internal.split(), "64:ff9b::10.0.0.1"))
    assert all(
        is_allowed(ip_address(address), ()) for address in ("93.184.216.34", "2606:2800::1", "64:ff9b::93.184.216.34")
    )


async def test_configured_subscriber_loses_no_events_and_can_rewind(
    store: kvstore.Client, receiver: Receiver, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rounds, "_BACKOFF_S", 0.01)
    secret = new_secret()
    subscriber = Subscriber(name="other", url=receiver.url, secrets=lambda: [secret], types=("a.b",))
    sender = Delivery(store, EVENT_LOG, [subscriber])

    async def emit(n: int, type_: str = "a.b") -> int:
        return (await store.txn(success=[EVENT_LOG.append((type_, f"things/{n}", {"n": n}))])).revision

    _, second, _, last = [await emit(1), await emit(2), await emit(3, "a.c"), await emit(4)]
    receiver.failing = {2}
    async with run_delivery(sender):
        await until(lambda: len(receiver.requests) >= 4)
        assert (receiver.delivered, await sender.acknowledged("other")) == ([1], second - 1)
        assert not await sender.wait_acknowledged("other", second, 0.01)
        receiver.failing.clear()
        assert await sender.wait_acknowledged("other", last, PATIENCE_S)
        ids = [event.id for event in (await EVENT_LOG.read(store, "", 9)).events]

        async def request_rewind(request: web.BaseRequest, _: Any) -> web.StreamResponse:
            receiver.responder = None
            assert request.headers["Webhook-After"] == ids[3]
            return web.Response(status=409, headers={"Webhook-Rewind": ids[0]})

        receiver.responder = request_rewind
        assert await sender.wait_acknowledged("other", await emit(5), PATIENCE_S)
        assert receiver.delivered == [1, 2, 4, 2, 4, 5]
