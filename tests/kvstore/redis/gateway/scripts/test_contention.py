"""Tests for scripts on contended keys, using real nodes and gateways on a simulated network in virtual time."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from itertools import count
from random import Random
from typing import Any

import hiredis
import pytest

from kvstore.client.transactions.intents import HOLD_S_MIN, WriteIntent
from kvstore.protocol import versions
from kvstore.redis.gateway.scripts import contention
from kvstore.redis.gateway.scripts.contention import RunQueues, ScriptRun
from kvstore.redis.gateway.scripts.runs import Outcome, Task
from kvstore.redis.gateway.scripts.sandbox import QueryHandler, Sandboxes
from kvstore.redis.storage import table as tables
from tests.kvstore.server.listeners.test_relay import NAMES, SECRET, Cluster, running
from tests.support.fakes.gateway import Command, OwnGateway, OwnSandbox

POP = (b"EVAL", b"return redis.call('LPOP', KEYS[1])", b"1", b"jobs")
POP_UNDECLARED = (b"EVAL", b"return redis.call('LPOP', 'jobs')", b"0")
PUSH = (b"RPUSH", b"jobs", b"job")
OTHER = (b"EVAL", b"return redis.call('INCR', KEYS[1])", b"1", b"other")


class World:
    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.done: Counter[str] = Counter()
        self._gateways: list[OwnGateway] = []
        self._tasks: list[asyncio.Task[None]] = []

    def gateway(self, name: str = "", sandbox: type[OwnSandbox] = OwnSandbox) -> OwnGateway:
        gateway = OwnGateway(self.cluster.client(*NAMES, name=name), Random(len(self._gateways)))
        gateway.backend.sandboxes = Sandboxes(sandbox)
        self._gateways.append(gateway)
        return gateway

    async def ask(self, gateway: OwnGateway, *commands: Command) -> Any:
        """Run the commands, assert that none fails, and return the last reply."""
        with gateway.connected() as redis:
            replies = await redis.run(*commands)
        assert not any(isinstance(reply, hiredis.ReplyError) for reply in replies), replies
        return replies[-1]

    def repeat(self, name: str, call: Callable[[], Awaitable[object]]) -> None:
        async def work() -> None:
            while True:
                await call()
                self.done[name] += 1

        self._tasks.append(self.cluster.loop.create_task(work(), name=name))

    def stop(self, *names: str) -> None:
        for task in [task for task in self._tasks if task.get_name() in names]:
            self._tasks.remove(task)
            task.cancel()

    def loop(self, name: str, gateway: OwnGateway, *commands: Command) -> None:
        self.repeat(name, lambda: self.ask(gateway, *commands))

    def seconds_for(self, name: str, times: int) -> float:
        """Return the seconds that the loop `name` takes to complete `times` more iterations."""
        began, goal = self.cluster.loop.time(), self.done[name] + times
        self.cluster.until(lambda: self.done[name] >= goal or any(task.done() for task in self._tasks))
        for task in self._tasks:
            assert not task.done(), task.exception()
        return self.cluster.loop.time() - began

    def timed(self, call: Coroutine[Any, Any, object]) -> float:
        began = self.cluster.loop.time()
        self.cluster.do(call)
        return self.cluster.loop.time() - began

    async def close(self) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        for gateway in self._gateways:
            await gateway.backend.close()


@pytest.fixture
def world() -> Iterator[World]:
    with running(Cluster()) as cluster:
        cluster.lead("n1")
        cluster.until(lambda: cluster.nodes["n1"].machine.version == versions.VERSION)
        world = World(cluster)
        yield world
        cluster.do(world.close())
        turns = [node._intents for node in cluster.nodes.values()]
        cluster.until(lambda: not any(each._intents or each._held or each._readers for each in turns))


@pytest.mark.parametrize(
    "commands",
    [[POP], [POP_UNDECLARED], [(b"MULTI",), POP, (b"EXEC",)]],
    ids=["declared", "undeclared", "transaction"],
)
def test_a_script_keeps_a_quarter_of_its_rate_among_four_writers(world: World, commands: list[Command]) -> None:
    own, other = world.gateway(), world.gateway()
    world.cluster.do(world.ask(own, (b"RPUSH", b"jobs", *[b"job"] * 300)))
    world.loop("pop", own, *commands)
    alone_s = world.seconds_for("pop", 15)
    for gateway in (own, own, other, other):
        world.loop("push", gateway, PUSH)
    assert world.seconds_for("pop", 15) < 4 * alone_s
    assert world.done["push"] >= 4 * 10, "the writers must not starve either"


def test_gateways_share_a_key_evenly_and_keep_their_batches(world: World) -> None:
    gateways = [world.gateway() for _ in range(3)]
    for name, gateway in zip("abc", gateways, strict=True):
        for _ in range(8):
            world.loop(name, gateway, OTHER)
    world.seconds_for("a", 24)
    world.done.clear()
    revision = world.cluster.nodes["n1"].machine.revision
    world.seconds_for("a", 80)
    assert all(64 <= world.done[name] <= 96 for name in "bc")
    assert world.done.total() >= 6 * (world.cluster.nodes["n1"].machine.revision - revision)


def test_the_scripts_of_a_pipeline_take_effect_together_and_in_order(world: World) -> None:
    own, machine = world.gateway(), world.cluster.nodes["n1"].machine
    world.cluster.do(world.ask(own, OTHER))
    revision = machine.revision
    with own.connected() as redis:
        assert world.cluster.do(redis.run(*[OTHER] * 100, (b"GET", b"other"))) == [*range(2, 102), b"101"]
        assert machine.revision == revision + 2
        # The store rejects the oversized script, and the two invalid ones cannot be batched with the others.
        refused = (b"EVAL", b"redis.call('INCR', 'other'); redis.call('PUBLISH', 'c', string.rep('x', 2^20))", b"0")
        wrong = (b"EVAL", b"return 1", b"5"), (b"EVALSHA", b"0" * 40, b"0")
        replies = world.cluster.do(redis.run(OTHER, refused, OTHER, OTHER, *wrong, OTHER))
    assert [reply if isinstance(reply, int) else None for reply in replies] == [102, None, 103, 104, None, None, 105]


def test_watch_sees_what_a_script_that_waits_at_the_same_time_writes(world: World) -> None:
    own = world.gateway()

    async def race() -> list[Any]:
        with own.connected() as first, own.connected() as second:
            for redis in (first, second):
                await redis.run((b"WATCH", b"other"))
            replies = await asyncio.gather(*[redis.run((b"MULTI",), OTHER, (b"EXEC",)) for redis in (first, second)])
        return [each[-1] for each in replies]

    assert world.cluster.do(race()) == [[1], None]


def test_an_intent_does_not_let_a_script_disturb_the_intent_for_another_key(world: World) -> None:
    own, other = world.gateway(), world.gateway()
    for _ in range(2):
        world.loop("set", other, (b"INCR", b"a"))
    world.loop("both", own, (b"EVAL", b"redis.call('INCR', KEYS[1]); return redis.call('INCR', 'b')", b"1", b"a"))
    world.seconds_for("both", 3)
    world.stop("set")
    world.cluster.do(WriteIntent(other.backend.default_store.client, Random(1)).acquire([b"redis/0/b"], 1, 0))
    assert world.seconds_for("both", 2) > HOLD_S_MIN / 2


def test_a_script_wins_although_it_reads_other_keys_each_time(world: World) -> None:
    own, other, numbers = world.gateway(), world.gateway(), count()
    follow = b"local name = redis.call('GET', 'newest'); return redis.call('INCR', name)"
    world.cluster.do(world.ask(own, (b"SET", b"newest", b"0")))

    async def move_on() -> None:
        world.done["newest"] = number = next(numbers)
        await world.ask(other, (b"SET", b"newest", b"%d" % number))

    def disturb() -> Awaitable[object]:
        newest = world.done["newest"]
        return world.ask(other, *[(b"INCR", b"%d" % number) for number in (newest - 2, newest - 1, newest)])

    world.repeat("move", move_on)
    for _ in range(2):
        world.repeat("disturb", disturb)
    world.loop("script", own, (b"EVAL", follow, b"0"))
    assert world.seconds_for("script", 5) < 1


def test_a_script_wins_although_it_reads_more_keys_than_an_intent_names(world: World) -> None:
    own, other, rng = world.gateway(), world.gateway(), Random(1)
    names = [b"%d" % number for number in range(600)]
    for _ in range(3):
        world.repeat("write", lambda: world.ask(other, (b"INCR", rng.choice(names))))
    world.seconds_for("write", 3)
    script = b"return redis.call('DEL', unpack(KEYS))"
    assert world.timed(world.ask(own, (b"EVAL", script, b"600", *names))) < 0.5


def test_a_large_read_ends_although_its_key_is_being_written(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tables, "SMALL_MEMBERS_MAX", 2)
    own = world.gateway()
    world.cluster.do(world.ask(own, (b"RPUSH", b"jobs", *[b"job"] * 400)))
    for _ in range(3):
        world.loop("push", own, PUSH)
    world.seconds_for("push", 3)
    script = b"return #redis.call('LRANGE', 'jobs', 0, -1)"
    assert world.timed(world.ask(own, (b"EVAL_RO", script, b"0"))) < 0.5


@pytest.mark.parametrize(
    "script",
    [
        b"return #redis.call('LRANGE', 'jobs', 0, -1)",
        b"for i = 1, 700 do redis.call('GET', string.rep('k', 3000) .. i) end",  # too large for one request
    ],
    ids=["contested", "many keys"],
)
def test_a_script_needs_no_right_to_write(world: World, script: bytes, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tables, "SMALL_MEMBERS_MAX", 2)
    world.cluster.do(world.cluster.client(*NAMES).access_add("ops", secret=SECRET, admin=True))
    own, reader = world.gateway("ops"), world.gateway("reader")
    world.cluster.do(own.backend.default_store.client.access_add("reader", secret=SECRET, read=["redis/"]))
    world.cluster.do(world.ask(own, (b"RPUSH", b"jobs", *[b"job"] * 400)))
    for _ in range(3):
        world.loop("push", own, PUSH)
    world.seconds_for("push", 3)
    assert world.timed(world.ask(reader, (b"EVAL", script, b"0"))) < 0.5


@pytest.mark.parametrize("pop", [POP, POP_UNDECLARED], ids=["declared", "undeclared"])
def test_a_gateway_that_stops_in_its_intent_delays_only_its_keys_and_not_for_long(world: World, pop: Command) -> None:
    own, stopped = world.gateway(), world.gateway()
    world.cluster.do(world.ask(own, (b"RPUSH", b"jobs", *[b"job"] * 9), OTHER))
    world.cluster.do(WriteIntent(stopped.backend.default_store.client, Random(1)).acquire([b"redis/0/jobs"], 1, 0))
    for name, command in ("pop", pop), ("push", PUSH), ("other", OTHER), ("set", (b"SET", b"a", b"1")):
        for _ in range(3):
            world.loop(name, own, command)
    waited_s = world.seconds_for("other", 9)
    assert world.done["set"] >= 9
    assert world.done["pop"] == world.done["push"] == 0
    world.stop("other", "set")
    assert waited_s + world.seconds_for("pop", 1) + world.seconds_for("push", 1) < HOLD_S_MIN + 0.2


def test_turns_are_taken_for_as_long_as_they_are_needed(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(contention, "_QUIET_S", 0.03)
    own = world.gateway()
    lines = own.backend.runner_for(own.backend.default_store)._queues
    world.loop("push", own, PUSH)
    world.loop("pop", own, POP)
    world.cluster.until(lambda: lines._queues)
    line = lines._queues[0]
    world.cluster.time.advance(0.1)
    assert lines._queues == [line]
    world.stop("push")
    world.cluster.until(lambda: not lines._queues, within_s=0.1)


def test_an_endless_script_delays_only_the_keys_that_it_may_write_and_not_for_long(world: World) -> None:
    class Hanging(OwnSandbox):
        async def run(self, task: Task, answer: QueryHandler, limit_s: float) -> Outcome:
            if hangs.is_set():
                await asyncio.sleep(limit_s)
            return await super().run(task, answer, limit_s)

    hangs, admin = asyncio.Event(), world.cluster.client(*NAMES)
    world.cluster.do(admin.access_add("ops", secret=SECRET, admin=True))
    own, hostile = world.gateway("ops"), world.gateway("eve", Hanging)
    world.cluster.do(
        own.backend.default_store.client.access_add("eve", secret=SECRET, read=["redis/"], write=["redis/0/jobs"])
    )
    both = (*POP[:2], b"2", b"jobs", b"other")
    world.loop("push", own, PUSH)
    world.loop("hostile", hostile, both)
    world.seconds_for("hostile", 3)
    world.stop("push")
    hangs.set()
    turns = world.cluster.nodes["n1"]._intents
    world.cluster.time.advance(0.05)
    assert turns.granted
    assert world.timed(world.ask(own, (b"INCR", b"other"), OTHER)) < 0.1
    for command in (PUSH, POP):
        assert world.timed(world.ask(own, command)) < 2 * HOLD_S_MIN + 0.1


def test_nothing_is_lost_or_done_twice_when_the_leader_changes(world: World) -> None:
    own, other = world.gateway(), world.gateway()

    async def often(gateway: OwnGateway, command: Command) -> list[int]:
        return [await world.ask(gateway, command) for _ in range(12)]

    work = asyncio.gather(
        *[often(gateway, command) for gateway in (own, other) for command in (OTHER, (b"INCR", b"other"))]
    )
    world.cluster.until(lambda: world.cluster.nodes["n1"]._intents._held)
    for name in ("n2", "n3"):
        world.cluster.network.cut("n1", name)
    world.cluster.until(work.done)
    assert sorted(number for numbers in work.result() for number in numbers) == list(range(1, 49))


async def test_two_lines_whose_intents_have_a_key_in_common_become_one() -> None:
    """Producers conflict on their counter and workers on their list, but both declare the key `queue`."""
    lines = RunQueues(b"redis/")
    runs = [
        ScriptRun(0, 2, [[b"EVAL", keys[0]]], keys, lambda *_: None, 0.0)
        for keys in ([b"counter", b"queue"], [b"active", b"queue"], [b"other"])
    ]
    for run in runs:
        lines.record_conflict(lines.common, [run], [lines.record_key(0, run.keys[0])])
    assert len(set(map(lines.queue_for, runs))) == 3
    for run in runs:
        lines.queue_for(run).waiting.append(run)
        lines.plan_intent(lines.queue_for(run))
    producers, workers, others = map(lines.queue_for, runs)
    assert producers is workers is not others
    assert set(workers.contended) == {b"redis/0/counter", b"redis/0/active"}
