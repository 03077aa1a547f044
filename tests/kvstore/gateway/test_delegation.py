"""Gateways that let one of them run their scripts: real nodes and gateways, on a simulated network in virtual time."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from random import Random
from typing import Any

import hiredis
import pytest
from msgspec import msgpack

from kvstore.client.turns import ask_leader
from kvstore.gateway import delegation
from kvstore.gateway.contention import Batch, Receipt
from kvstore.gateway.runs import More, Outcome, Run, Task
from kvstore.gateway.sandbox import Answer, Sandboxes
from kvstore.protocol import model, versions
from kvstore.protocol.delegation import Delegate
from kvstore.redis.database import REDIS_ROOT
from tests.fakes.gateway import Command, OwnGateway, OwnSandbox
from tests.kvstore.server.test_relay import NAMES, Cluster, running


def script(text: str, *args: bytes) -> Command:
    return (b"EVAL", text.encode(), b"1", b"n", *args)


COUNT = script("return redis.call('INCR', KEYS[1])")
RECEIPTS = REDIS_ROOT + delegation.RECEIPTS


class Member:
    """A gateway for which the key `n` is contested. `ran` counts its scripts. `then` is called after each batch, before
    the commit, which waits `delay_s`."""

    def __init__(self, cluster: Cluster, number: int) -> None:
        self.ran, self.delay_s = 0, 0.0
        self.then: Callable[[], object] = lambda: None
        self.client = cluster.client(*NAMES)
        self.host = f"c{cluster._clients}"
        self.gateway = OwnGateway(self.client, Random(number))
        member = self

        class Watched(OwnSandbox):
            async def run(self, task: Task, answer: Answer, limit_s: float) -> Outcome:
                outcome = await super().run(task, answer, limit_s)
                member.ran += len(task.parts) if isinstance(task, Run) else 0
                member.then()
                await asyncio.sleep(member.delay_s)
                return outcome

        self.gateway.backend.sandboxes = Sandboxes(Watched)
        self.runner = self.gateway.backend.runner_of(self.gateway.backend.own)
        lines = self.runner._lines
        lines.common.contested[lines.record(0, b"n")] = None

    async def ask(self, *commands: Command) -> list[Any]:
        with self.gateway.connected() as redis:
            return [
                str(reply) if isinstance(reply, hiredis.ReplyError) else reply for reply in await redis.run(*commands)
            ]


class Pair:
    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.executor, self.sender = Member(cluster, 1), Member(cluster, 2)
        self.meet()

    def meet(self) -> None:
        """Give the gateways their roles, and set `n` to 0."""
        self.cluster.time.advance(0.6)  # the pause after a failure
        for member in (self.executor, self.sender, self.sender):
            ran = self.sender.ran
            assert self.cluster.do(member.ask(script("redis.call('SET', KEYS[1], 0)"))) == [None]
        assert self.sender.ran == ran, "the executor has run the last one"
        self.sender.ran = self.executor.ran = 0

    def ask(self, *commands: Command) -> list[Any]:
        return self.cluster.do(self.sender.ask(*commands))


@pytest.fixture
def pair() -> Iterator[Pair]:
    with running(Cluster()) as cluster:
        cluster.until(lambda: cluster.nodes["n1"].machine.version >= versions.WITH_EFFECTS)
        pair = Pair(cluster)
        yield pair
        for member in (pair.executor, pair.sender):
            cluster.do(member.gateway.backend.close())
        cluster.until(lambda: not any(node._delegations._waiting for node in cluster.nodes.values()))


def test_the_executor_runs_a_pipeline_with_the_database_and_protocol_of_each_client(pair: Pair) -> None:
    library = b"#!lua name=l\nredis.register_function('f', function(keys) return redis.call('INCR', keys[1]) end)"
    assert pair.ask((b"FUNCTION", b"LOAD", library)) == [b"l"]
    fails = script("redis.call('INCR', KEYS[1]); return redis.error_reply('MINE wrong')")
    unknown, table = (b"EVALSHA", b"0" * 40, b"0"), script("return {map={n=redis.call('INCR', KEYS[1])}}")

    async def both() -> list[list[Any]]:
        first = pair.sender.ask(COUNT, fails, (b"FCALL", b"f", b"1", b"n"), unknown, table)
        return [*await asyncio.gather(first, pair.sender.ask((b"HELLO", b"3"), (b"SELECT", b"1"), table))]

    first, second = pair.cluster.do(both())
    assert first == [1, "MINE wrong", 3, "NOSCRIPT No matching script. Please use EVAL.", [b"n", 4]]
    assert second[-1] == {b"n": 1}
    assert pair.ask(script("redis.call('FLUSHALL')"), COUNT) == [None, 1]
    assert pair.sender.ran == 0


def test_scripts_of_another_gateway_join_a_batch_between_those_of_a_pipeline(
    pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    grow, sent = Batch.grow, list[asyncio.Task[list[Any]]]()

    async def grow_later(batch: Batch, left_min_s: float) -> More:
        if not sent:
            sent.append(asyncio.create_task(pair.sender.ask(COUNT, COUNT)))
            await asyncio.sleep(0.03)
        elif len(sent) == 1:
            sent.append(asyncio.create_task(redis.run(COUNT)))
            await asyncio.sleep(0)
        return await grow(batch, left_min_s)

    async def all_replies() -> list[list[Any]]:
        return [await redis.run(COUNT), *await asyncio.gather(*sent)]

    monkeypatch.setattr(Batch, "grow", grow_later)
    pair.executor.runner._follows_from = 0  # its first batch may have had no mirror
    with pair.executor.gateway.connected() as redis:
        assert pair.cluster.do(all_replies()) == [[1], [2, 3], [4]]
    assert (pair.executor.ran, pair.sender.ran) == (1, 0), "one batch, which has begun with one script"


def test_what_the_executor_cannot_do_runs_once_at_the_sender_without_a_long_wait(pair: Pair) -> None:
    def comes_back(*commands: Command) -> list[Any]:
        began, replies = pair.cluster.loop.time(), pair.ask(*commands)
        assert pair.sender.ran
        assert pair.cluster.loop.time() - began < 0.4
        pair.meet()
        return replies

    large, incr = b"x" * 400_000, "redis.call('INCR', KEYS[1]); "
    assert comes_back(script(incr + "return string.rep('x', 400000)"), COUNT) == [large, 2]
    assert comes_back(script(incr + "return #ARGV[1]", large), COUNT) == [len(large), 2]
    assert comes_back(script(incr + "return redis.call('SCAN', 0)"), COUNT) == [[b"0", [b"n"]], 2]
    refused = script(incr + "redis.call('PUBLISH', 'c', string.rep('x', 2^20))")
    assert comes_back(COUNT, refused, COUNT)[::2] == [1, 2]
    assert pair.ask(COUNT) == [1]
    pair.cluster.do(pair.executor.ask((b"SCRIPT", b"FLUSH")))
    assert comes_back(COUNT) == [2]


def test_a_full_store_takes_the_same_scripts_as_without_an_executor(pair: Pair) -> None:
    node = pair.cluster.nodes["n1"]
    node._quota._quota_bytes = 1
    node._quota.look()
    assert pair.ask(COUNT)[0].startswith("OOM")
    assert pair.executor.ran
    assert pair.ask(script("return redis.call('DEL', KEYS[1])")) == [1]


@pytest.mark.parametrize("fault", ["slow executor", "executor is cut off", "executor stops", "answer lost", "leader"])
def test_a_script_runs_once_after_a_fault_just_before_its_commit(pair: Pair, fault: str) -> None:
    cluster, executor = pair.cluster, pair.executor

    def fail() -> None:
        executor.then = lambda: None
        if fault == "slow executor":
            executor.delay_s = 1.5
        elif fault == "executor stops":
            cluster.loop.call_soon(executor.runner.stop)
            executor.delay_s = 0.1
        elif fault == "answer lost":
            cluster.network.break_streams(pair.sender.host, "n1")
        else:
            for other in NAMES[fault == "leader" :]:
                cluster.network.cut("n1" if fault == "leader" else executor.host, other)

    executor.then = fail
    assert pair.ask(COUNT, COUNT) == [1, 2]
    cluster.network.heal()
    cluster.time.advance(2.0)
    assert pair.ask((b"GET", b"n")) == [b"2"]
    assert executor.ran == 2, "it does not try again what the sender has taken back"


def test_an_old_receipt_from_a_leader_that_lags_does_not_make_a_script_run_twice(
    pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    old = pair.cluster.do(pair.sender.client.range(prefix=RECEIPTS))
    assert pair.ask(COUNT) == [1]

    async def sent_again(client: Any, request: Any, timeout_s: float) -> object:
        """The first leader dies before its answer. The next one has not applied the last two batches yet."""
        answer = await ask_leader(client, request, timeout_s)
        return old if isinstance(request, Delegate) else answer

    monkeypatch.setattr(delegation, "ask_leader", sent_again)
    assert pair.ask(COUNT, (b"GET", b"n")) == [2, b"2"]


def test_lost_receipts_cost_one_batch_its_answer(pair: Pair) -> None:
    sender = pair.sender.runner._delegation
    sender._receipts.append(delegation._Own(Receipt(RECEIPTS + b"other", 1), sender._receipts[0].until))
    pair.cluster.do(pair.sender.client.delete_prefix(RECEIPTS))
    assert pair.ask(COUNT)[0].startswith("ERR outcome unknown")
    pair.meet()


def test_an_executor_takes_a_bounded_amount_from_a_sender_that_does_not_wait(pair: Pair) -> None:
    executor, texts = pair.executor, pair.executor.gateway.backend.texts
    known, call = texts.count, (0, 2, list(COUNT))

    async def send(scripts: object, times: int = 1) -> None:
        for number in range(times):
            request = Delegate(RECEIPTS + b"%d" % number, 0, msgpack.encode(scripts), 0)
            assert isinstance(await ask_leader(pair.sender.client, request, 1.0), model.RangeResult)
            await asyncio.sleep(0.002)

    pair.cluster.do(send(([b"%d" % number for number in range(1000)], [call] * 1000)))
    pair.cluster.time.advance(0.1)
    assert (texts.count, executor.ran) == (known, 0)
    executor.delay_s, executor.runner._step_aside = 3.0, lambda _: None  # type: ignore[method-assign, assignment]
    pair.cluster.do(send(([], [call]), delegation._TAKEN_MAX + 20))
    assert delegation._TAKEN_MAX / 2 < len(executor.runner._lines.common.waiting) <= delegation._TAKEN_MAX
