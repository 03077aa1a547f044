"""Scripts that join a running batch get the same results as they would in the next batch."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import ExitStack
from random import Random
from typing import Any

import pytest

from kvstore.protocol import versions
from kvstore.redis.gateway.cluster.store import TIMEOUT_S
from kvstore.redis.gateway.connections import connection
from kvstore.redis.gateway.scripts.runs import Done, MoreParts, Outcome, Part, Query, Run, Task, execute_task
from kvstore.redis.gateway.scripts.sandbox import BATCH_TIMEOUT_S, QueryHandler, Sandboxes
from tests.kvstore.redis.fakes import ROOT
from tests.kvstore.redis.gateway.scripts.sandboxes import LUA, Store, script
from tests.kvstore.redis.node import block, numbers
from tests.kvstore.server.virtual_cluster import NAMES, Cluster, use_virtual_loop
from tests.support.fakes.gateway import Command, InProcessGateway, InProcessSandbox, RedisClient

# --- in the sandbox ---------------------------------------------------------------------------------------------------


def run_growing_batch(store: Store, first: Part, *later: Part, concurrent: str = "PING") -> Done:
    """Run a batch. After 30 ms another client runs `concurrent`, and then the `later` parts join one by one."""
    pending = list(later)

    def handle_query(query: Query) -> bytes | MoreParts:
        if query.kind != "more":
            return store.handle_query(query)
        if len(pending) == len(later):
            store.now_ms += 30
            store.run(block(concurrent))
        return MoreParts([pending.pop(0)] if pending else [], 30)

    store.requests = 0
    done = execute_task(
        Run(ROOT, 1, [first], may_use_mirror=True, may_grow=True), LUA, store.hints, store.mirror, handle_query
    )
    assert isinstance(done, Done), done
    return done


@pytest.mark.parametrize(
    ("concurrent", "call"),
    [
        ("PING", "'TIME'"),
        ("PING", "'PTTL', 'a'"),
        ("PING", "'XPENDING', 's', 'g', '-', '+', 1"),
        ("PING", "'XCLAIM', 's', 'g', 'other', 30, '1-1', 'JUSTID'"),
    ],
)
def test_joining_script_sees_the_time_at_which_it_joined(concurrent: str, call: str) -> None:
    store = Store("SET a 1 PX 9000", "XADD s 1-1 f v", "XGROUP CREATE s g 0", "XREADGROUP GROUP g c STREAMS s >")
    time_script = script(f"return call({call})")
    done = run_growing_batch(store, script("return 1"), time_script, concurrent=concurrent)
    separate_outcome = store.batch(time_script)
    assert isinstance(separate_outcome, Done)
    assert done.replies == [b":1\r\n", *separate_outcome.replies]
    assert len(run_growing_batch(store, time_script, time_script).replies) == 1, (
        "no script should join a batch whose first script reads the time"
    )


@pytest.mark.parametrize("call", ["'KEYS', 'n*'", "'DBSIZE'"])
def test_listing_by_a_joining_script_is_checked_on_commit(call: str) -> None:
    store = Store("SET a 1")
    done = run_growing_batch(store, script("return 1"), script(f"return call({call})"), concurrent="SET new 1")
    assert not store.commit(done)


def test_read_by_a_joining_script_is_checked_on_commit() -> None:
    store = Store("SET a old")
    done = run_growing_batch(
        store, script("return 1", "a"), script("return call('GET', 'a')", "a"), concurrent="SET a new"
    )
    assert (done.replies[1], store.requests, store.commit(done)) == (b"$3\r\nold\r\n", 1, False)


@pytest.mark.parametrize("source", ["call('SET', 'a', 1, 'PX', 9000)", "call('PEXPIRE', 'a', 9000, 'GT')"])
@pytest.mark.parametrize("guess", ["", "call('GET', 'unknown')"], ids=["once", "again"])
def test_ttl_does_not_start_before_its_script_joins(source: str, guess: str) -> None:
    store = Store("SET a 1 PX 9010", "SET unknown 1")
    for _ in range(10):
        store.run(block("INCR other"))  # pushes the first writes out of the node's recent changes
    done = run_growing_batch(store, script("return 1", "a"), script(f"{source} {guess}", "a"))
    assert done.effects
    assert store.commit(done)
    assert store.run(block("PTTL a")) == [b":9000\r\n"]


def test_workers_draining_an_old_backlog_need_one_read_per_job(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvstore.redis.gateway.scripts.hints._CLEAR_INTERVAL_BATCHES", 20)
    store = Store(f"RPUSH jobs {numbers(200)}", f"MSET {numbers(200, 'job:{0} {0}')}")
    for _ in range(10):
        store.run(block("INCR other"))
    take_job = script("return call('GETDEL', 'job:' .. call('LPOP', KEYS[1])) + 0", "jobs")
    requests = 0
    for number in range(12):
        done = run_growing_batch(store, *[take_job] * 4)
        assert (done.replies, store.commit(done)) == ([b":%d\r\n" % (4 * number + n) for n in range(4)], True)
        requests += store.requests
    assert requests <= 12 * (1 + 4) + 2, "expected one read per batch and per job, plus two list pages"
    assert store.mirror.is_trusted


# --- in the gateway: real nodes on a simulated network, in virtual time -----------------------------------------------


def call(source: str, *args: bytes) -> Command:
    return (b"EVAL", source.encode(), b"0", *args)


INCREMENT = call("return redis.call('INCR', 'n')")


class World:
    """A gateway with two clients. `batch_sizes` lists the number of scripts in each completed batch."""

    def __init__(self, cluster: Cluster, stack: ExitStack) -> None:
        self.cluster = cluster
        self.batch_sizes: list[int] = []
        self._scheduled: list[Callable[[], Awaitable[object]]] = []
        self._sent: list[asyncio.Task[list[Any]]] = []
        world = self

        class InterceptingSandbox(InProcessSandbox):
            async def run(self, task: Task, handle_query: QueryHandler, limit_s: float) -> Outcome:
                async def intercept(query: Query) -> bytes | MoreParts:
                    if query.kind == "more" and world._scheduled:
                        await world._scheduled.pop(0)()
                        await asyncio.sleep(0)  # let the commands arrive
                    return await handle_query(query)

                outcome = await super().run(task, intercept, limit_s)
                world.batch_sizes += [len(outcome.replies)] if isinstance(outcome, Done) else []
                return outcome

        self.gateway = InProcessGateway(cluster.client(*NAMES), Random(1))
        self.gateway.backend.sandboxes = Sandboxes(InterceptingSandbox)
        self.first, self.second = (stack.enter_context(self.gateway.connected()) for _ in range(2))

    def schedule(
        self, redis: RedisClient, *commands: Command, after: Callable[[], Awaitable[object]] | None = None
    ) -> None:
        """Send the commands when the sandbox next asks for more scripts, awaiting `after` first."""

        async def send() -> None:
            if after is not None:
                await after()
            self._sent.append(asyncio.create_task(redis.run(*commands)))

        self._scheduled.append(send)

    def replies(self, *commands: Command) -> list[list[Any]]:
        """Send the commands from the first client, and return their replies followed by those of scheduled commands."""

        async def run() -> list[list[Any]]:
            return [await self.first.run(*commands), *await asyncio.gather(*self._sent)]

        return self.cluster.run(run())


@pytest.fixture
def world() -> Iterator[World]:
    with use_virtual_loop(Cluster()) as cluster, ExitStack() as stack:
        cluster.until(lambda: cluster.nodes["n1"].machine.version == versions.VERSION)
        world = World(cluster, stack)
        cluster.run(world.first.run((b"SET", b"n", b"0")))
        yield world
        cluster.run(world.gateway.backend.close())


def test_each_client_gets_its_own_replies_when_a_batch_grows(world: World) -> None:
    world.cluster.run(world.second.run((b"SELECT", b"1")))
    world.schedule(world.second, INCREMENT)
    world.schedule(world.first, INCREMENT, INCREMENT)
    world.schedule(world.second, *[INCREMENT] * 70)
    assert world.replies(INCREMENT) == [[1], [1], [2, 3], list(range(2, 72))]
    assert world.batch_sizes == [64, 10]


def test_no_script_joins_an_old_batch(world: World) -> None:
    world.schedule(world.second, INCREMENT, after=lambda: asyncio.sleep(0.06))
    assert (world.replies(INCREMENT), world.batch_sizes) == ([[1], [2]], [1, 1])


def test_no_script_joins_a_batch_with_no_time_left_to_retry(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    async def restore_timeout() -> None:
        monkeypatch.setattr(connection, "TIMEOUT_S", TIMEOUT_S)

    monkeypatch.setattr(connection, "TIMEOUT_S", BATCH_TIMEOUT_S)
    world.schedule(world.second, INCREMENT, after=restore_timeout)
    assert world.replies(INCREMENT)[0] == [1]
    assert world.batch_sizes[0] == 1


def test_gateway_passes_the_join_time_to_the_sandbox(world: World) -> None:
    world.schedule(world.second, call("redis.call('SET', 'a', 1, 'PX', 9000)"), after=lambda: asyncio.sleep(0.04))
    [(seconds, microseconds)] = world.cluster.run(world.first.run((b"TIME",)))
    world.replies(INCREMENT)
    [deadline_ms] = world.cluster.run(world.first.run((b"PEXPIRETIME", b"a")))
    assert world.batch_sizes == [2]
    assert deadline_ms >= 1000 * int(seconds) + int(microseconds) // 1000 + 40 + 9000


def test_function_call_joins_a_batch_with_its_library(world: World) -> None:
    library = b"#!lua name=l\nredis.register_function('f', function() return redis.call('INCR', 'n') end)"
    world.cluster.run(world.first.run((b"FUNCTION", b"LOAD", library)))
    world.schedule(world.second, (b"FCALL", b"f", b"0"))
    assert (world.replies(INCREMENT), world.batch_sizes) == ([[1], [2]], [2])


def test_rejected_joining_script_does_not_affect_the_others(world: World) -> None:
    world.schedule(world.second, call("redis.call('INCR', 'n') redis.call('PUBLISH', 'c', string.rep('x', 2^20))"))
    world.schedule(world.first, INCREMENT)
    first, [error], last = world.replies(INCREMENT)
    assert (first, isinstance(error, Exception), last, world.batch_sizes[0]) == ([1], True, [2], 3)
