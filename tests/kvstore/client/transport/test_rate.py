"""A rate-limited client stays within its limit without losing its connection or leases. Runs in virtual time."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Coroutine, Iterator
from contextlib import contextmanager
from random import Random
from types import SimpleNamespace
from typing import Any, TypeVar

import pytest
from msgspec import Raw

from kvstore import Client, KvError
from kvstore.protocol import codec, model
from kvstore.server.listeners.native import NativeListener
from kvstore.server.requests.replies import ClientConnection, Reply
from kvstore.shares import ADMINS
from tests.campaigns.simulation.cluster.clients import SimulatedConnector
from tests.campaigns.simulation.cluster.loop import VirtualLoop
from tests.kvstore.server.fakes import RecordingLog, World, time_shares, virtual_environment
from tests.support.fakes.network import FakeNetwork, run

ADDRESS = "n1:7421"
T = TypeVar("T")


class FakeLeader:
    """Responds to every request immediately, and records when it arrived."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.time = time_shares(world)
        self.write_times: list[float] = []
        self.read_times: list[float] = []
        self.keep_alive_times: list[float] = []

    @property
    def request_times(self) -> list[float]:
        return sorted(self.write_times + self.read_times)

    def connection_closed(self, connection: ClientConnection) -> None: ...

    def share_owner(self, connection: ClientConnection) -> int:
        return ADMINS

    cpu_account = share_owner

    def handle(self, frame: codec.ClientFrame, reply: Reply, connection: ClientConnection | None = None) -> None:
        now_s = self.world.now_s
        if isinstance(frame, codec.Hello):
            reply(codec.Welcome(frame.id, 1, "ours", "n1", ADDRESS))
        elif isinstance(frame, codec.StatusRequest):
            self.keep_alive_times.append(now_s)
            status = model.NodeStatus("n1", "ours", "leader", "n1", ADDRESS, 1, 1, 1, 1, 1, 1, (), ())
            reply(codec.StatusAnswer(frame.id, status))
        elif isinstance(frame, codec.Read):
            self.read_times.append(now_s)
            reply(codec.Answer(frame.id, Raw(codec.encode_result(model.RangeResult(1, (), 0)))))
        else:
            assert isinstance(frame, codec.Write)
            mutation = codec.decode_mutation(frame.request)
            is_keep_alive = isinstance(mutation, (model.KeepLease, model.KeepSession))
            (self.keep_alive_times if is_keep_alive else self.write_times).append(now_s)
            reply(codec.Answer(frame.id, Raw(codec.encode_result(self._apply(mutation)))))

    @staticmethod
    def _apply(mutation: model.Mutation) -> model.Result:
        if isinstance(mutation, (model.OpenSession, model.CloseSession, model.KeepSession)):
            return model.SessionResult(1, 60_000)
        if isinstance(mutation, model.GrantLease):
            return model.LeaseResult(1, 7, mutation.ttl_ms)
        if isinstance(mutation, model.KeepLease):
            return model.LeaseResult(1, 7, 3000)
        return model.DoneResult(1) if isinstance(mutation, model.RevokeLease) else model.PutResult(1)


class Harness:
    """A rate-limited node and an idle client with an open session."""

    def __init__(self, rate: int, timeout_s: float = 5.0) -> None:
        self.world = World()
        self.network = FakeNetwork(self.world)
        self.leader = FakeLeader(self.world)
        environment = virtual_environment(self.world, self.network.host("n1"))
        self.listener = NativeListener(environment, self.leader, RecordingLog(), rate)
        run(self.listener.start(ADDRESS))
        self.failures: list[dict[str, Any]] = []
        self.loop: Any = VirtualLoop(self.world.call_later, self.world.monotonic, self.failures.append)
        simulation: Any = SimpleNamespace(network=self.network, loop=self.loop)
        connector = SimulatedConnector(simulation, "client")
        self.client = Client([ADDRESS], timeout_s=timeout_s, connector=connector, chance=Random(1))
        self.wait(self.client.put(b"first", b"", timeout=60.0))
        self.advance(3.0)
        self.started_at = self.world.now_s
        self.leader.write_times.clear()
        self.leader.keep_alive_times.clear()

    @contextmanager
    def _running(self) -> Iterator[None]:
        outer = asyncio._get_running_loop()
        asyncio._set_running_loop(self.loop)
        try:
            yield
        finally:
            asyncio._set_running_loop(outer)

    def advance(self, seconds: float) -> None:
        with self._running():
            self.world.advance(seconds)

    def start(self, coroutine: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        with self._running():
            task: asyncio.Task[T] = self.loop.create_task(coroutine)
            return task

    def wait(self, coroutine: Coroutine[Any, Any, T], within_s: float = 100.0) -> T:
        task = self.start(coroutine)
        with self._running():
            self.world.run_until(task.done, within_s)
        return task.result()

    @property
    def elapsed_s(self) -> float:
        return self.world.now_s - self.started_at

    def close(self) -> None:
        self.wait(self.client.close())
        assert self.failures == []


def check_rate(times_s: list[float], rate: int) -> None:
    """Assert that no interval exceeds the rate by more than a one-second burst."""
    for first, last in itertools.combinations(range(len(times_s)), 2):
        assert last - first + 1 <= rate * (times_s[last] - times_s[first] + 1.0) + 1e-6


def count_successes(calls: list[asyncio.Task[Any]]) -> int:
    return sum(call.done() and call.exception() is None for call in calls)


def test_bursts_are_throttled_without_reconnecting() -> None:
    harness = Harness(20)

    async def put(number: int) -> None:
        await harness.client.put(b"%d" % number, b"", timeout=60.0)

    async def put_sequentially() -> None:
        for number in range(3):
            await put(1000 + number)

    calls = [harness.start(put(number)) for number in range(300)]
    harness.wait(put_sequentially())
    calls += [harness.start(put(2000 + number)) for number in range(300)]
    with harness._running():
        harness.world.run_until(lambda: all(call.done() for call in calls), 60.0)
    assert count_successes(calls) == 600
    check_rate(harness.leader.request_times, 20)
    assert len(harness.leader.write_times) == 603
    assert harness.elapsed_s < 603 / 20 + 2.0, "the client must reach its full rate"
    assert len(harness.leader.keep_alive_times) <= 10 * harness.elapsed_s
    assert harness.listener.stats().accepted == 1, "the client must not reconnect"
    harness.close()


@pytest.mark.parametrize(("workload", "count"), [("gets", 2_000), ("gets", 10_000), ("puts", 2_000)])
def test_throttled_client_keeps_its_leases(workload: str, count: int) -> None:
    harness = Harness(20)
    loss_times: list[float] = []
    remaining_ttls_s: list[float] = []

    async def hold() -> None:
        async with harness.client.lease(3.0, on_lost=lambda: loss_times.append(harness.elapsed_s)) as lease:
            for _ in range(100):
                await asyncio.sleep(0.1)
                remaining_ttls_s.append(lease.valid_for_s)

    async def flood() -> None:
        kv = harness.client
        await (kv.get(b"k", level="linearizable") if workload == "gets" else kv.put(b"k", b""))

    holder = harness.start(hold())
    harness.advance(0.5)
    calls = [harness.start(flood()) for _ in range(count)]
    harness.advance(9.0)
    assert not loss_times
    assert min(remaining_ttls_s) > 1.0
    assert harness.listener.stats().accepted == 1
    assert count_successes(calls) < count
    check_rate(harness.leader.request_times, 20)
    harness.advance(20.0)
    assert holder.done()
    for call in calls:
        call.exception()
    harness.close()


def test_client_exceeding_limit_still_gets_its_rate() -> None:
    """Calls that time out must not use up the allowance of other calls."""
    harness = Harness(20)
    outcomes: list[str] = []

    async def put() -> None:
        try:
            await harness.client.put(b"k", b"")
            outcomes.append("ok")
        except KvError as error:
            outcomes.append(error.code)

    tasks = []
    for _ in range(1000):
        tasks.append(harness.start(put()))
        harness.advance(1 / 40)
    assert harness.elapsed_s == pytest.approx(25.0)
    assert outcomes.count("ok") > 0.75 * 20 * harness.elapsed_s
    check_rate(harness.leader.request_times, 20)
    harness.advance(6.0)
    assert len(outcomes) == len(tasks) == 1000
    harness.close()


@pytest.mark.parametrize("rate", [1, 2, 3])
def test_keep_alives_do_not_starve_requests_at_lowest_rates(rate: int) -> None:
    harness = Harness(rate)
    loss_times: list[float] = []

    async def hold() -> None:
        async with harness.client.lease(3.0, on_lost=lambda: loss_times.append(harness.elapsed_s)):
            await asyncio.sleep(40.0)

    async def put() -> None:
        await harness.client.put(b"k", b"", timeout=20.0)

    holder = harness.start(hold())
    harness.advance(3.0)
    harness.leader.write_times.clear()
    calls = [harness.start(put()) for _ in range(200)]
    harness.advance(21.0)
    assert not loss_times
    assert len(harness.leader.request_times) >= 0.9 * rate * 20.0
    check_rate(harness.leader.request_times, rate)
    assert harness.listener.stats().accepted == 1
    harness.advance(30.0)
    assert holder.done()
    assert count_successes(calls) >= 0.8 * rate * 20.0
    harness.close()
