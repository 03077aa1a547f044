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

from kvstore.client.transactions.intents import HOLD_TIMEOUT_MIN_S, WriteIntent
from kvstore.protocol import versions
from kvstore.redis.gateway.scripts import contention
from kvstore.redis.gateway.scripts.contention import RunQueues, ScriptRun
from kvstore.redis.gateway.scripts.runs import Outcome, Task
from kvstore.redis.gateway.scripts.sandbox import QueryHandler, Sandboxes
from kvstore.redis.storage import table as tables
from tests.kvstore.server.virtual_cluster import NAMES, SECRET, Cluster, use_virtual_loop
from tests.support.fakes.gateway import Command, InProcessGateway, InProcessSandbox

pytestmark = pytest.mark.integration

POP = (b"EVAL", b"return redis.call('LPOP', KEYS[1])", b"1", b"jobs")
POP_UNDECLARED = (b"EVAL", b"return redis.call('LPOP', 'jobs')", b"0")
PUSH = (b"RPUSH", b"jobs", b"job")
INCR_OTHER = (b"EVAL", b"return redis.call('INCR', KEYS[1])", b"1", b"other")


class World:
    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.done: Counter[str] = Counter()
        self._gateways: list[InProcessGateway] = []
        self._tasks: list[asyncio.Task[None]] = []

    def gateway(self, name: str = "", sandbox: type[InProcessSandbox] = InProcessSandbox) -> InProcessGateway:
        gateway = InProcessGateway(self.cluster.client(*NAMES, name=name), Random(len(self._gateways)))
        gateway.backend.sandboxes = Sandboxes(sandbox)
        self._gateways.append(gateway)
        return gateway

    async def execute(self, gateway: InProcessGateway, *commands: Command) -> Any:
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

    def repeat_commands(self, name: str, gateway: InProcessGateway, *commands: Command) -> None:
        self.repeat(name, lambda: self.execute(gateway, *commands))

    def time_iterations(self, name: str, times: int) -> float:
        """Return the seconds that the loop `name` takes to complete `times` more iterations."""
        start = self.cluster.loop.time()
        goal = self.done[name] + times
        self.cluster.until(lambda: self.done[name] >= goal or any(task.done() for task in self._tasks))
        for task in self._tasks:
            assert not task.done(), task.exception()
        return self.cluster.loop.time() - start

    def timed(self, call: Coroutine[Any, Any, object]) -> float:
        start = self.cluster.loop.time()
        self.cluster.run(call)
        return self.cluster.loop.time() - start

    async def close(self) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        for gateway in self._gateways:
            await gateway.backend.close()


@pytest.fixture
def world() -> Iterator[World]:
    with use_virtual_loop(Cluster()) as cluster:
        cluster.make_leader("n1")
        cluster.until(lambda: cluster.nodes["n1"].machine.version == versions.VERSION)
        world = World(cluster)
        yield world
        cluster.run(world.close())
        intent_tables = [node.components.intents for node in cluster.nodes.values()]
        cluster.until(lambda: not any(table._intents or table._held or table._readers for table in intent_tables))


@pytest.mark.parametrize(
    "commands",
    [[POP], [POP_UNDECLARED], [(b"MULTI",), POP, (b"EXEC",)]],
    ids=["declared", "undeclared", "transaction"],
)
def test_script_keeps_a_quarter_of_its_rate_against_four_writers(world: World, commands: list[Command]) -> None:
    primary = world.gateway()
    other = world.gateway()
    world.cluster.run(world.execute(primary, (b"RPUSH", b"jobs", *[b"job"] * 300)))
    world.repeat_commands("pop", primary, *commands)
    uncontended_s = world.time_iterations("pop", 15)
    for gateway in (primary, primary, other, other):
        world.repeat_commands("push", gateway, PUSH)
    assert world.time_iterations("pop", 15) < 4 * uncontended_s
    assert world.done["push"] >= 4 * 10, "the writers must not be starved"


def test_gateways_share_a_key_fairly_and_still_batch(world: World) -> None:
    gateways = [world.gateway() for _ in range(3)]
    for name, gateway in zip("abc", gateways, strict=True):
        for _ in range(8):
            world.repeat_commands(name, gateway, INCR_OTHER)
    world.time_iterations("a", 24)
    world.done.clear()
    revision = world.cluster.nodes["n1"].machine.revision
    world.time_iterations("a", 80)
    assert all(64 <= world.done[name] <= 96 for name in "bc")
    assert world.done.total() >= 6 * (world.cluster.nodes["n1"].machine.revision - revision)


def test_pipelined_scripts_commit_in_batches_and_in_order(world: World) -> None:
    primary = world.gateway()
    machine = world.cluster.nodes["n1"].machine
    world.cluster.run(world.execute(primary, INCR_OTHER))
    revision = machine.revision
    with primary.connected() as redis:
        assert world.cluster.run(redis.run(*[INCR_OTHER] * 100, (b"GET", b"other"))) == [*range(2, 102), b"101"]
        assert machine.revision == revision + 2
        # The store rejects the oversized script, and the two invalid ones cannot be batched with the others.
        oversized = (b"EVAL", b"redis.call('INCR', 'other'); redis.call('PUBLISH', 'c', string.rep('x', 2^20))", b"0")
        invalid = (b"EVAL", b"return 1", b"5"), (b"EVALSHA", b"0" * 40, b"0")
        replies = world.cluster.run(redis.run(INCR_OTHER, oversized, INCR_OTHER, INCR_OTHER, *invalid, INCR_OTHER))
    assert [reply if isinstance(reply, int) else None for reply in replies] == [102, None, 103, 104, None, None, 105]


def test_watch_detects_write_by_a_concurrently_queued_script(world: World) -> None:
    primary = world.gateway()

    async def race() -> list[Any]:
        with primary.connected() as first, primary.connected() as second:
            for redis in (first, second):
                await redis.run((b"WATCH", b"other"))
            replies = await asyncio.gather(
                *[redis.run((b"MULTI",), INCR_OTHER, (b"EXEC",)) for redis in (first, second)]
            )
        return [client_replies[-1] for client_replies in replies]

    assert world.cluster.run(race()) == [[1], None]


def test_intent_holder_still_waits_for_intents_on_other_keys(world: World) -> None:
    primary = world.gateway()
    other = world.gateway()
    for _ in range(2):
        world.repeat_commands("set", other, (b"INCR", b"a"))
    world.repeat_commands(
        "both", primary, (b"EVAL", b"redis.call('INCR', KEYS[1]); return redis.call('INCR', 'b')", b"1", b"a")
    )
    world.time_iterations("both", 3)
    world.stop("set")
    world.cluster.run(WriteIntent(other.backend.default_store.client, Random(1)).acquire([b"redis/0/b"], 1, 0))
    assert world.time_iterations("both", 2) > HOLD_TIMEOUT_MIN_S / 2


def test_script_commits_even_if_each_attempt_reads_different_keys(world: World) -> None:
    primary = world.gateway()
    other = world.gateway()
    numbers = count()
    script = b"local name = redis.call('GET', 'newest'); return redis.call('INCR', name)"
    world.cluster.run(world.execute(primary, (b"SET", b"newest", b"0")))

    async def advance_pointer() -> None:
        world.done["newest"] = number = next(numbers)
        await world.execute(other, (b"SET", b"newest", b"%d" % number))

    def write_recent_keys() -> Awaitable[object]:
        newest = world.done["newest"]
        return world.execute(other, *[(b"INCR", b"%d" % number) for number in (newest - 2, newest - 1, newest)])

    world.repeat("move", advance_pointer)
    for _ in range(2):
        world.repeat("disturb", write_recent_keys)
    world.repeat_commands("script", primary, (b"EVAL", script, b"0"))
    assert world.time_iterations("script", 5) < 1


def test_script_commits_with_more_keys_than_an_intent_can_list(world: World) -> None:
    primary = world.gateway()
    other = world.gateway()
    rng = Random(1)
    names = [b"%d" % number for number in range(600)]
    for _ in range(3):
        world.repeat("write", lambda: world.execute(other, (b"INCR", rng.choice(names))))
    world.time_iterations("write", 3)
    script = b"return redis.call('DEL', unpack(KEYS))"
    assert world.timed(world.execute(primary, (b"EVAL", script, b"600", *names))) < 0.5


def test_large_read_completes_despite_concurrent_writes(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tables, "SMALL_MEMBERS_MAX", 2)
    primary = world.gateway()
    world.cluster.run(world.execute(primary, (b"RPUSH", b"jobs", *[b"job"] * 400)))
    for _ in range(3):
        world.repeat_commands("push", primary, PUSH)
    world.time_iterations("push", 3)
    script = b"return #redis.call('LRANGE', 'jobs', 0, -1)"
    assert world.timed(world.execute(primary, (b"EVAL_RO", script, b"0"))) < 0.5


@pytest.mark.parametrize(
    "script",
    [
        b"return #redis.call('LRANGE', 'jobs', 0, -1)",
        b"for i = 1, 700 do redis.call('GET', string.rep('k', 3000) .. i) end",  # too large for one request
    ],
    ids=["contested", "many keys"],
)
def test_script_that_only_reads_needs_no_write_permission(
    world: World, script: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tables, "SMALL_MEMBERS_MAX", 2)
    world.cluster.run(world.cluster.client(*NAMES).access_add("ops", secret=SECRET, admin=True))
    primary = world.gateway("ops")
    reader = world.gateway("reader")
    world.cluster.run(primary.backend.default_store.client.access_add("reader", secret=SECRET, read=["redis/"]))
    world.cluster.run(world.execute(primary, (b"RPUSH", b"jobs", *[b"job"] * 400)))
    for _ in range(3):
        world.repeat_commands("push", primary, PUSH)
    world.time_iterations("push", 3)
    assert world.timed(world.execute(reader, (b"EVAL", script, b"0"))) < 0.5


@pytest.mark.parametrize("pop", [POP, POP_UNDECLARED], ids=["declared", "undeclared"])
def test_abandoned_intent_briefly_delays_only_its_own_keys(world: World, pop: Command) -> None:
    primary = world.gateway()
    stopped = world.gateway()
    world.cluster.run(world.execute(primary, (b"RPUSH", b"jobs", *[b"job"] * 9), INCR_OTHER))
    world.cluster.run(WriteIntent(stopped.backend.default_store.client, Random(1)).acquire([b"redis/0/jobs"], 1, 0))
    for name, command in ("pop", pop), ("push", PUSH), ("other", INCR_OTHER), ("set", (b"SET", b"a", b"1")):
        for _ in range(3):
            world.repeat_commands(name, primary, command)
    waited_s = world.time_iterations("other", 9)
    assert world.done["set"] >= 9
    assert world.done["pop"] == world.done["push"] == 0
    world.stop("other", "set")
    assert waited_s + world.time_iterations("pop", 1) + world.time_iterations("push", 1) < HOLD_TIMEOUT_MIN_S + 0.2


def test_contention_queue_lasts_as_long_as_the_contention(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(contention, "_QUIET_PERIOD_S", 0.03)
    primary = world.gateway()
    queues = primary.backend.runner_for(primary.backend.default_store)._queues
    world.repeat_commands("push", primary, PUSH)
    world.repeat_commands("pop", primary, POP)
    world.cluster.until(lambda: queues._queues)
    queue = queues._queues[0]
    world.cluster.time.advance(0.1)
    assert queues._queues == [queue]
    world.stop("push")
    world.cluster.until(lambda: not queues._queues, within_s=0.1)


def test_endless_script_briefly_delays_only_keys_it_may_write(world: World) -> None:
    class HangingSandbox(InProcessSandbox):
        async def run(self, task: Task, handle_query: QueryHandler, limit_s: float) -> Outcome:
            if should_hang.is_set():
                await asyncio.sleep(limit_s)
            return await super().run(task, handle_query, limit_s)

    should_hang, admin = asyncio.Event(), world.cluster.client(*NAMES)
    world.cluster.run(admin.access_add("ops", secret=SECRET, admin=True))
    primary = world.gateway("ops")
    hostile = world.gateway("eve", HangingSandbox)
    world.cluster.run(
        primary.backend.default_store.client.access_add("eve", secret=SECRET, read=["redis/"], write=["redis/0/jobs"])
    )
    two_key_script = (*POP[:2], b"2", b"jobs", b"other")
    world.repeat_commands("push", primary, PUSH)
    world.repeat_commands("hostile", hostile, two_key_script)
    world.time_iterations("hostile", 3)
    world.stop("push")
    should_hang.set()
    intents = world.cluster.nodes["n1"].components.intents
    world.cluster.time.advance(0.05)
    assert intents.granted
    assert world.timed(world.execute(primary, (b"INCR", b"other"), INCR_OTHER)) < 0.1
    for command in (PUSH, POP):
        assert world.timed(world.execute(primary, command)) < 2 * HOLD_TIMEOUT_MIN_S + 0.1


def test_writes_apply_exactly_once_across_a_leader_change(world: World) -> None:
    primary = world.gateway()
    other = world.gateway()

    async def run_repeatedly(gateway: InProcessGateway, command: Command) -> list[int]:
        return [await world.execute(gateway, command) for _ in range(12)]

    work = asyncio.gather(
        *[
            run_repeatedly(gateway, command)
            for gateway in (primary, other)
            for command in (INCR_OTHER, (b"INCR", b"other"))
        ]
    )
    world.cluster.until(lambda: world.cluster.nodes["n1"].components.intents._held)
    for name in ("n2", "n3"):
        world.cluster.network.cut("n1", name)
    world.cluster.until(work.done)
    assert sorted(number for numbers in work.result() for number in numbers) == list(range(1, 49))


async def test_queues_with_overlapping_intents_are_merged() -> None:
    """Producers conflict on their counter and workers on their list, but both declare the key `queue`."""
    queues = RunQueues(b"redis/")
    runs = [
        ScriptRun(0, 2, [[b"EVAL", keys[0]]], keys, lambda *_: None, 0.0)
        for keys in ([b"counter", b"queue"], [b"active", b"queue"], [b"other"])
    ]
    for run in runs:
        queues.record_conflict(queues.common, [run], [queues.record_key(0, run.keys[0])])
    assert len(set(map(queues.queue_for, runs))) == 3
    for run in runs:
        queues.queue_for(run).waiting.append(run)
        queues.plan_intent(queues.queue_for(run))
    producers, workers, others = map(queues.queue_for, runs)
    assert producers is workers is not others
    assert set(workers.contended_keys) == {b"redis/0/counter", b"redis/0/active"}
