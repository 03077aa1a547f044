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
from tests.kvstore.redis.gateway.scripts.test_copy import LUA, numbers, script
from tests.kvstore.redis.gateway.scripts.test_mirror import Store
from tests.kvstore.redis.test_state import ROOT, block
from tests.kvstore.server.listeners.test_relay import NAMES, Cluster, running
from tests.support.fakes.gateway import Command, OwnGateway, OwnSandbox, RedisClient

# --- in the sandbox ---------------------------------------------------------------------------------------------------


def grown(store: Store, first: Part, *later: Part, meanwhile: str = "PING") -> Done:
    """Run a batch. After 30 ms another client runs `concurrent`, and then the `later` parts join one by one."""
    left = list(later)

    def ask(question: Query) -> bytes | MoreParts:
        if question.kind != "more":
            return store._ask(question)
        if len(left) == len(later):
            store.now_ms += 30
            store.run(block(meanwhile))
        return MoreParts([left.pop(0)] if left else [], 30)

    store.requests = 0
    done = execute_task(Run(ROOT, 1, [first], may_follow=True, may_grow=True), LUA, store.hints, store.mirror, ask)
    assert isinstance(done, Done), done
    return done


@pytest.mark.parametrize(
    ("meanwhile", "call"),
    [
        ("PING", "'TIME'"),
        ("PING", "'PTTL', 'a'"),
        ("PING", "'XPENDING', 's', 'g', '-', '+', 1"),
        ("PING", "'XCLAIM', 's', 'g', 'other', 30, '1-1', 'JUSTID'"),
    ],
)
def test_a_script_that_joins_sees_the_time_of_its_own_moment(meanwhile: str, call: str) -> None:
    store = Store("SET a 1 PX 9000", "XADD s 1-1 f v", "XGROUP CREATE s g 0", "XREADGROUP GROUP g c STREAMS s >")
    asks = script(f"return call({call})")
    done = grown(store, script("return 1"), asks, meanwhile=meanwhile)
    alone = store.batch(asks)
    assert isinstance(alone, Done)
    assert done.replies == [b":1\r\n", *alone.replies]
    assert len(grown(store, asks, asks).replies) == 1, "no script may join a batch that has read the time"


@pytest.mark.parametrize("call", ["'KEYS', 'n*'", "'DBSIZE'"])
def test_what_a_script_that_joins_has_listed_is_checked(call: str) -> None:
    store = Store("SET a 1")
    done = grown(store, script("return 1"), script(f"return call({call})"), meanwhile="SET new 1")
    assert not store.commit(done)


def test_what_a_script_that_joins_has_read_is_checked() -> None:
    store = Store("SET a old")
    done = grown(store, script("return 1", "a"), script("return call('GET', 'a')", "a"), meanwhile="SET a new")
    assert (done.replies[1], store.requests, store.commit(done)) == (b"$3\r\nold\r\n", 1, False)


@pytest.mark.parametrize("text", ["call('SET', 'a', 1, 'PX', 9000)", "call('PEXPIRE', 'a', 9000, 'GT')"])
@pytest.mark.parametrize("guess", ["", "call('GET', 'unknown')"], ids=["once", "again"])
def test_a_time_to_live_does_not_begin_before_its_script_has_joined(text: str, guess: str) -> None:
    store = Store("SET a 1 PX 9010", "SET unknown 1")
    for _ in range(10):
        store.run(block("INCR other"))  # pushes the first writes out of the node's recent changes
    done = grown(store, script("return 1", "a"), script(f"{text} {guess}", "a"))
    assert done.effects
    assert store.commit(done)
    assert store.run(block("PTTL a")) == [b":9000\r\n"]


def test_workers_on_an_old_backlog_need_one_read_each_and_keep_their_hints(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvstore.redis.gateway.scripts.hints._RUNS_MAX", 20)
    store = Store(f"RPUSH jobs {numbers(200)}", f"MSET {numbers(200, 'job:{0} {0}')}")
    for _ in range(10):
        store.run(block("INCR other"))
    take = script("return call('GETDEL', 'job:' .. call('LPOP', KEYS[1])) + 0", "jobs")
    requests = 0
    for number in range(12):
        done = grown(store, *[take] * 4)
        assert (done.replies, store.commit(done)) == ([b":%d\r\n" % (4 * number + n) for n in range(4)], True)
        requests += store.requests
    assert requests <= 12 * (1 + 4) + 2, "expected one read per batch and per job, plus two list pages"
    assert store.mirror.is_trusted


# --- in the gateway: real nodes on a simulated network, in virtual time -----------------------------------------------


def call(text: str, *args: bytes) -> Command:
    return (b"EVAL", text.encode(), b"0", *args)


COUNT = call("return redis.call('INCR', 'n')")


class World:
    """A gateway with two clients. `batch_sizes` lists the number of scripts in each completed batch."""

    def __init__(self, cluster: Cluster, stack: ExitStack) -> None:
        self.cluster = cluster
        self.batches: list[int] = []
        self._meanwhile: list[Callable[[], Awaitable[object]]] = []
        self._sent: list[asyncio.Task[list[Any]]] = []
        world = self

        class Waiting(OwnSandbox):
            async def run(self, task: Task, answer: QueryHandler, limit_s: float) -> Outcome:
                async def later(question: Query) -> bytes | MoreParts:
                    if question.kind == "more" and world._meanwhile:
                        await world._meanwhile.pop(0)()
                        await asyncio.sleep(0)  # let the commands arrive
                    return await answer(question)

                outcome = await super().run(task, later, limit_s)
                world.batches += [len(outcome.replies)] if isinstance(outcome, Done) else []
                return outcome

        self.gateway = OwnGateway(cluster.client(*NAMES), Random(1))
        self.gateway.backend.sandboxes = Sandboxes(Waiting)
        self.one, self.other = (stack.enter_context(self.gateway.connected()) for _ in range(2))

    def then(
        self, redis: RedisClient, *commands: Command, after: Callable[[], Awaitable[object]] | None = None
    ) -> None:
        """Send the commands when the sandbox next asks for more scripts, awaiting `after` first."""

        async def send() -> None:
            if after is not None:
                await after()
            self._sent.append(asyncio.create_task(redis.run(*commands)))

        self._meanwhile.append(send)

    def replies(self, *commands: Command) -> list[list[Any]]:
        """Send the commands from the first client, and return their replies followed by those of scheduled commands."""

        async def run() -> list[list[Any]]:
            return [await self.one.run(*commands), *await asyncio.gather(*self._sent)]

        return self.cluster.do(run())


@pytest.fixture
def world() -> Iterator[World]:
    with running(Cluster()) as cluster, ExitStack() as stack:
        cluster.until(lambda: cluster.nodes["n1"].machine.version == versions.VERSION)
        world = World(cluster, stack)
        cluster.do(world.one.run((b"SET", b"n", b"0")))
        yield world
        cluster.do(world.gateway.backend.close())


def test_each_client_gets_its_own_replies_if_pipelines_grow(world: World) -> None:
    world.cluster.do(world.other.run((b"SELECT", b"1")))
    world.then(world.other, COUNT)
    world.then(world.one, COUNT, COUNT)
    world.then(world.other, *[COUNT] * 70)
    assert world.replies(COUNT) == [[1], [1], [2, 3], list(range(2, 72))]
    assert world.batches == [64, 10]


def test_no_script_joins_an_old_batch(world: World) -> None:
    world.then(world.other, COUNT, after=lambda: asyncio.sleep(0.06))
    assert (world.replies(COUNT), world.batches) == ([[1], [2]], [1, 1])


def test_no_script_joins_one_that_would_have_no_time_to_run_again(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def usual_time() -> None:
        monkeypatch.setattr(connection, "TIMEOUT_S", TIMEOUT_S)

    monkeypatch.setattr(connection, "TIMEOUT_S", BATCH_TIMEOUT_S)
    world.then(world.other, COUNT, after=usual_time)
    assert world.replies(COUNT)[0] == [1]
    assert world.batches[0] == 1


def test_the_gateway_tells_when_a_script_has_joined(world: World) -> None:
    world.then(world.other, call("redis.call('SET', 'a', 1, 'PX', 9000)"), after=lambda: asyncio.sleep(0.04))
    [(seconds, microseconds)] = world.cluster.do(world.one.run((b"TIME",)))
    world.replies(COUNT)
    [deadline_ms] = world.cluster.do(world.one.run((b"PEXPIRETIME", b"a")))
    assert world.batches == [2]
    assert deadline_ms >= 1000 * int(seconds) + int(microseconds) // 1000 + 40 + 9000


def test_a_function_joins_with_its_library(world: World) -> None:
    library = b"#!lua name=l\nredis.register_function('f', function() return redis.call('INCR', 'n') end)"
    world.cluster.do(world.one.run((b"FUNCTION", b"LOAD", library)))
    world.then(world.other, (b"FCALL", b"f", b"0"))
    assert (world.replies(COUNT), world.batches) == ([[1], [2]], [2])


def test_a_script_that_joins_and_is_refused_harms_no_other(world: World) -> None:
    world.then(world.other, call("redis.call('INCR', 'n') redis.call('PUBLISH', 'c', string.rep('x', 2^20))"))
    world.then(world.one, COUNT)
    first, [refused], last = world.replies(COUNT)
    assert (first, isinstance(refused, Exception), last, world.batches[0]) == ([1], True, [2], 3)
