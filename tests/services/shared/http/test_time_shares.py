"""Time shares, on fake clocks that advance only when a handler burns CPU time or everything sleeps."""

from __future__ import annotations

import asyncio
import selectors
from collections.abc import AsyncIterator, Awaitable, Callable
from contextvars import Context
from functools import partial
from typing import Any, cast
from unittest.mock import Mock

import msgspec
import pytest
from aiohttp import web
from aiohttp.test_utils import make_mocked_request
from prometheus_client import CollectorRegistry

from kvstore.client.queue.failures import run_isolated
from services.shared import metering
from services.shared.http import time_shares
from services.shared.http.admission import Gate, Stage
from services.shared.http.client_addresses import PROXIES, Proxies, storefront_forwarded_for
from services.shared.http.in_flight import STATE, State, release_slot
from services.shared.http.responses import CONTEXT, RequestContext

pytestmark = pytest.mark.idle_clock
ATTACKER = "203.0.113.1"
GUEST = "192.0.2.1"
Work = Callable[[web.Request], Awaitable[object]]


class Server:
    def __init__(self) -> None:
        self.cpu_s = 0.0
        self.registry = CollectorRegistry()
        self.shares = time_shares.TimeShares(self.registry)
        self.app = web.Application()
        self.app[PROXIES] = Proxies(["127.0.0.1"])
        self.app[STATE] = State()
        self.tasks: list[asyncio.Task[web.StreamResponse]] = []
        transport = Mock(get_extra_info={"peername": ("127.0.0.1", 1)}.get, is_closing=lambda: False)
        self._request = make_mocked_request("GET", "/", app=self.app, transport=transport)
        self.transport = transport

    async def burn(self, _: web.Request, cpu_s: float = 0.1) -> None:
        self.cpu_s += cpu_s
        cast(Any, asyncio.get_running_loop())._idle.now_s += cpu_s

    def send(self, address: str, work: Work | None = None, **headers: str) -> asyncio.Task[web.StreamResponse]:
        request = self._request.clone(headers={"X-Forwarded-For": address, **headers})

        async def handle(request: web.Request) -> web.Response:
            request[CONTEXT] = RequestContext("id")
            await (work or self.burn)(request)
            release_slot(request)
            return web.Response()

        self.tasks.append(asyncio.create_task(self.shares.middleware(request, handle)))
        return self.tasks[-1]

    async def flood(self, work: Work | None = None) -> None:
        """Send 10 s of work, and return once the attacker is in debt."""
        await [self.send(ATTACKER, work) for _ in range(100)][3]


@pytest.fixture
async def server(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Server]:
    monkeypatch.setattr(time_shares, "connections_max", lambda: time_shares._UNSTARTED_MAX)  # ignore `ulimit -n`
    server = Server()
    loop = asyncio.get_running_loop()
    monkeypatch.setattr(metering, "thread_time", lambda: server.cpu_s)
    monkeypatch.setattr(time_shares, "monotonic", loop.time)
    monkeypatch.setattr(selectors.DefaultSelector, "select", lambda *_: [])  # sleeping takes no real time
    await server.shares.start(server.app)
    yield server
    await asyncio.gather(*server.tasks, return_exceptions=True)
    await server.shares.stop(server.app)
    assert server.shares._unstarted == 0
    monkeypatch.undo()


@pytest.mark.parametrize("moment", ["immediately", "after-await", "after-error", "in-child", "after-unpaused"])
async def test_guest_overtakes_a_flood(server: Server, moment: str) -> None:
    async def attack(request: web.Request) -> None:
        if moment == "after-await":
            await asyncio.sleep(1)
        elif moment == "after-error":
            future = asyncio.get_running_loop().create_future()
            future.get_loop().call_soon(future.set_exception, ValueError())
            with pytest.raises(ValueError, match=r"^$"):
                await future
        elif moment == "after-unpaused":
            async with metering.unpaused():
                await asyncio.sleep(1)
        await (asyncio.create_task(server.burn(request)) if moment == "in-child" else server.burn(request))

    await server.flood(attack)
    await server.send(GUEST)
    assert server.cpu_s < 1
    assert {response.status for response in await asyncio.gather(*server.tasks)} == {200}


async def test_one_address_gets_all_of_an_idle_process(server: Server) -> None:
    started_s = asyncio.get_running_loop().time()
    await server.flood()
    await asyncio.gather(*server.tasks)
    assert asyncio.get_running_loop().time() - started_s == pytest.approx(10)


@pytest.mark.parametrize(("step_s", "share_min", "share_max"), [(0.0001, 0.9, 1.0), (0.01, 0.15, 0.3)])
async def test_flood_gives_way_as_far_as_others_need(
    server: Server, step_s: float, share_min: float, share_max: float
) -> None:
    loop = asyncio.get_running_loop()
    await server.flood()
    started_s = loop.time()
    while not server.tasks[23].done():  # two more seconds of its work
        await server.send(f"192.0.2.{len(server.tasks) % 256}", partial(server.burn, cpu_s=step_s))
        await asyncio.sleep(0.001)
    assert share_min < 2 / (loop.time() - started_s) <= share_max


@pytest.mark.parametrize("holder", ["service", "storefront"])
async def test_round_trips_of_a_guest_with_a_slot_do_not_cost_a_turn_each(server: Server, holder: str) -> None:
    async def buy(request: web.Request) -> None:
        if holder == "service":
            await Gate(4, server.registry).enter(request, Stage.ORDER, 0)
        for _ in range(20):
            await asyncio.sleep(0.005)

    await server.flood()
    await server.send(GUEST if holder == "service" else storefront_forwarded_for(GUEST), buy)
    assert server.cpu_s < 1


@pytest.mark.parametrize(("address", "idle_s"), [(GUEST, 0), (storefront_forwarded_for(GUEST), 0.4)])
async def test_long_poll_delays_at_most_one_turn(server: Server, address: str, idle_s: float) -> None:
    started_s = asyncio.get_running_loop().time()
    await server.flood()
    server.send(address, lambda _: asyncio.sleep(60))
    await server.tasks[99]
    assert asyncio.get_running_loop().time() - started_s == pytest.approx(10 + idle_s, abs=0.01)


async def test_smaller_debt_goes_first(server: Server) -> None:
    await server.flood()
    await server.tasks[30]
    await asyncio.gather(*(server.send(GUEST) for _ in range(10)))
    assert not server.tasks[35].done()


async def test_new_request_does_not_overtake_paused_ones_when_usage_has_decayed(server: Server) -> None:
    await server.flood()
    server.shares._account_of(ATTACKER)._usage_s = 0
    await server.send(ATTACKER)
    assert server.tasks[99].done()


async def test_waiting_is_free_and_usage_decays(server: Server) -> None:
    await server.send(GUEST, partial(server.burn, cpu_s=5))
    await server.send(GUEST, lambda _: asyncio.sleep(60))
    assert server.shares._account_of(GUEST).usage_s() < 0.001


async def test_storefront_calls_and_ipv6_networks_are_charged_to_the_visitor(server: Server) -> None:
    await server.send("2001:db8:0:1::1")
    await server.send(storefront_forwarded_for("2001:db8:0:2::1"))
    assert server.shares._account_of("2001:db8::").usage_s() == pytest.approx(0.2, abs=0.01)


@pytest.mark.parametrize("resource", ["lock", "slot"])
async def test_paused_requests_do_not_keep_what_a_guest_needs(server: Server, resource: str) -> None:
    lock = asyncio.Lock()
    gate = Gate(4, server.registry)

    async def burn_later(request: web.Request) -> None:
        await asyncio.sleep(0.001)
        await server.burn(request)

    async def hold(request: web.Request) -> None:
        if resource == "lock":
            async with metering.unpaused(), lock:
                await asyncio.sleep(0.002)
        else:
            await gate.enter(request, Stage.PAGE, 0)
            await asyncio.sleep(0.002)

    for work in [burn_later] * 100 + [hold] * 2:
        server.send(ATTACKER, work)
    await server.send(GUEST, hold)
    assert server.cpu_s < 2


async def test_full_room_rejects_only_direct_requests_of_the_address(server: Server) -> None:
    server.shares._unstarted_max = 40
    await server.flood()
    rejection = await server.tasks[-1]
    assert isinstance(rejection, web.Response)
    assert (rejection.status, rejection.headers["Retry-After"]) == (429, "5")
    assert msgspec.json.decode(cast(bytes, rejection.body))["code"] == "rate_limited"
    assert server.registry.get_sample_value("http_requests_throttled_total") == 100 - 3 - 10
    others = [server.send(address) for address in [GUEST] * 5 + [storefront_forwarded_for(ATTACKER)] * 20]
    assert {response.status for response in await asyncio.gather(*others)} == {200}


@pytest.mark.parametrize(("pooled", "status"), [(10, 200), (100, 429)])
async def test_long_backlog_may_fill_only_part_of_the_proxys_pool(server: Server, pooled: int, status: int) -> None:
    send = partial(server.send, ATTACKER, None, **{"Shop-Proxy": "pool"})
    await server.flood()
    early = [send() for _ in range(pooled)]
    await server.tasks[30]
    assert ((await send()).status, (await early[-1]).status) == (status, 200)


async def test_abandoned_requests_do_not_start(server: Server) -> None:
    await server.flood()
    server.transport.is_closing = lambda: True
    await asyncio.gather(*server.tasks)
    assert server.cpu_s < 1


async def test_cancellation_reaches_paused_requests_and_their_children(server: Server) -> None:
    ended = []

    async def work(request: web.Request) -> None:
        try:
            await asyncio.sleep(1)
            await asyncio.create_task(server.burn(request))
        finally:
            ended.append(request)

    await server.flood(work)
    server.send(ATTACKER)
    await asyncio.sleep(0)
    for task in server.tasks:
        task.cancel()
    await asyncio.wait(server.tasks)
    assert (len(ended), server.cpu_s < 1) == (100, True)


async def test_stream_is_cleaned_up_if_its_task_is_cancelled_before_it_starts(server: Server) -> None:
    cleanup = Mock()

    async def events() -> AsyncIterator[None]:
        try:
            yield
        finally:
            await asyncio.sleep(1)
            cleanup()

    async def work(_: web.Request) -> None:
        await anext(stream := events())
        task = asyncio.ensure_future(anext(stream, None))
        task.cancel()
        await asyncio.wait([task])
        assert cleanup.called

    await server.send(GUEST, work)


async def test_jobs_stay_isolated(server: Server) -> None:
    async def leave() -> None:
        raise SystemExit

    with pytest.raises(RuntimeError, match="SystemExit"):
        await run_isolated(lambda: asyncio.create_task(leave()))


async def test_suspended_request_can_be_garbage_collected() -> None:
    meter = Mock()
    cleanup = Mock()

    async def work() -> None:
        try:
            await asyncio.sleep(0)
        finally:
            cleanup()

    async def request() -> None:
        await metering.run_metered(work(), meter)

    Context().run(request().send, None)
    assert (cleanup.call_count, meter.charge.call_count) == (1, 1)
