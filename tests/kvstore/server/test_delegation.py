"""The leader passes scripts on to an executor: real nodes and clients, on a simulated network in virtual time."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any, cast

import pytest
from msgspec import Raw, msgpack

from kvstore import Client, Refused
from kvstore.client.turns import ask_leader
from kvstore.protocol import codec, model, versions
from kvstore.protocol.delegation import Delegate, Execute, decode_delegation
from kvstore.redis.database import REDIS_ROOT
from kvstore.state.access import NOBODY
from tests.kvstore.server.fakes import Answers
from tests.kvstore.server.test_relay import NAMES, SECRET, Cluster, running

RECEIPT = REDIS_ROOT + b"*receipts/a"


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    with running(Cluster()) as cluster:
        leader = cluster.nodes["n1"]
        cluster.until(lambda: leader.machine.version >= versions.WITH_EFFECTS)
        yield cluster
        left = leader._delegations
        cluster.until(lambda: not (left._executors or left._waiting or left._usage.total))


def ask(client: Client, request: Delegate | Execute) -> asyncio.Task[Any]:
    return asyncio.ensure_future(ask_leader(client, request, 3.0))


def test_scripts_reach_only_the_first_executor_of_their_access_key(cluster: Cluster) -> None:
    async def use() -> None:
        await cluster.client(*NAMES).access_add("admin", admin=True, secret=SECRET)
        admin = cluster.client(*NAMES, name="admin")
        for name, prefix in (("a", REDIS_ROOT), ("b", REDIS_ROOT), ("part", REDIS_ROOT + b"0/")):
            await admin.access_add(name, read=[prefix], write=[prefix], secret=SECRET)
        a, b, part = (cluster.client(*NAMES, name=name) for name in ("a", "b", "part"))
        other, relayed = cluster.client(*NAMES, name="a"), cluster.client("n2", name="a")
        await relayed.put(REDIS_ROOT + b"*other", b"")
        for client, wrong in ((part, Execute(1, 0)), (a, Delegate(b"secret", 1, b"", 0)), (relayed, Execute(1, 0))):
            with pytest.raises(Refused):
                await ask(client, wrong)
        of_a, of_b = ask(a, Execute(1, 1000)), ask(b, Execute(1, 1000))
        await asyncio.sleep(0.1)
        assert (await ask(other, Execute(2, 1000))).revision == 0
        delegated = ask(other, request := Delegate(RECEIPT, 0, b"scripts", 1000))
        assert list(map(decode_delegation, (await of_a).answers)) == [request]
        await a.put(RECEIPT, b"replies")
        assert (await asyncio.wait_for(delegated, 0.1)).records[0].value == b"replies"
        assert not (await of_b).answers
        # An executor that has got nothing does not ask again, so nobody may wait for it.
        assert (await ask(b, Execute(2, 0))).revision == 1

    cluster.do(use())


@pytest.mark.parametrize(("fault", "within_s"), [("hangs", 0.6), ("closes", 0.1), ("new leader", 0.4)])
def test_a_sender_does_not_wait_for_an_executor_that_is_gone(cluster: Cluster, fault: str, within_s: float) -> None:
    async def use(executor: Client, sender: Client) -> None:
        executing = ask(executor, Execute(1, 1000))
        await asyncio.sleep(0.1)
        delegated = ask(sender, Delegate(RECEIPT, 0, b"scripts", 2000))
        await executing
        if fault == "closes":
            await executor.close()
        elif fault == "new leader":
            cluster.nodes["n1"].raft.transfer("n2", lambda _error: None)
        assert not (await asyncio.wait_for(delegated, within_s)).records

    cluster.do(use(cluster.client(*NAMES), cluster.client(*NAMES)))


def test_a_client_that_reads_no_answers_gets_no_receipts(cluster: Cluster) -> None:
    cluster.do(cluster.client(*NAMES).put(RECEIPT, b"large"))
    postponed, answers = list[Any](), Answers()
    connection = SimpleNamespace(actor=NOBODY, congested=True, postpone=postponed.append)
    frame = codec.Read(id=1, request=Raw(msgpack.encode(Delegate(RECEIPT, 0, b"", 0))), level=0, min_revision=0)
    cluster.nodes["n1"].handle(frame, answers, cast(Any, connection))
    cluster.time.advance(0.01)
    assert not answers.frames
    connection.congested = False
    postponed.pop()()
    cluster.until(lambda: answers.frames)
    assert cast(model.RangeResult, answers.result()).records[0].value == b"large"
