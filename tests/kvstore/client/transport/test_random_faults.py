"""Seeded fault injection: lost responses, disconnects, rejections, elections, expired sessions and cancellations.

An increment must be applied exactly once if acknowledged, never if rejected or unsent, and at most once if its outcome
is unknown.
"""

from __future__ import annotations

import asyncio
import contextlib
import random

import pytest

import kvstore
from kvstore import AddResult, Client, OutcomeUnknown, Unavailable
from tests.support.fakes.server import FakeCluster, apply_and_close, apply_and_fail, close, fail, respond

ACTIONS = (
    *[respond] * 12,
    apply_and_close,
    close,
    apply_and_fail("outcome_unknown"),
    fail("outcome_unknown"),
    fail("overloaded"),
    fail("unavailable"),
    fail("not_leader"),
    fail("no_leader"),
    fail("shutting_down"),
    fail("storage_failed"),
)


@pytest.mark.parametrize("seed", range(12))
@pytest.mark.integration
async def test_increments_apply_at_most_once_under_random_faults(seed: int) -> None:
    rng = random.Random(seed)
    outcomes: list[object] = []

    async def worker(kv: Client) -> None:
        for _ in range(25):
            call = asyncio.ensure_future(kv.add(b"n", 1, timeout=rng.choice((0.05, 5.0, 5.0, 5.0))))
            if rng.random() < 0.03:
                asyncio.get_running_loop().call_later(0.002, call.cancel)
            await asyncio.wait((call,))
            outcomes.append(asyncio.CancelledError() if call.cancelled() else call.exception() or call.result())

    async def adversary(cluster: FakeCluster, done: asyncio.Event) -> None:
        while not done.is_set():
            await asyncio.sleep(0.005)
            node = rng.choice(cluster.nodes)
            roll = rng.random()
            if roll < 0.5:
                node.script.extend(rng.choices(ACTIONS, k=8))
            elif roll < 0.7:
                cluster.elect(rng.choice([*cluster.nodes, None]))
            elif roll < 0.8:
                for connection in tuple(node.connections):
                    connection.close()
            elif roll < 0.85:
                cluster.fake.sessions.clear()
            elif roll < 0.9:
                await node.stop()
                await node.start()
        cluster.elect(cluster.nodes[0])
        for node in cluster.nodes:
            node.script.clear()

    async with FakeCluster(3) as cluster:
        done = asyncio.Event()
        async with kvstore.connect(cluster.endpoints) as kv:
            adversary_task = asyncio.ensure_future(adversary(cluster, done))
            await asyncio.gather(*(worker(kv) for _ in range(12)))
            done.set()
            await adversary_task
            # This write makes the client notice a lost connection or an expired session.
            with contextlib.suppress(OutcomeUnknown):
                await kv.add(b"n", 0, timeout=20)
            final = (await kv.add(b"n", 0, timeout=20)).value
            assert kv._submitter.loop_state().sessions._in_flight_bytes == 0
            assert not kv._submitter.loop_state().sessions._queue
            assert kv._submitter.loop_state().dispatcher._read_count == 0

    acknowledged = [outcome.value for outcome in outcomes if isinstance(outcome, AddResult)]
    in_doubt = [outcome for outcome in outcomes if isinstance(outcome, (OutcomeUnknown, asyncio.CancelledError))]
    unsent = [outcome for outcome in outcomes if isinstance(outcome, Unavailable)]
    assert len(acknowledged) + len(in_doubt) + len(unsent) == len(outcomes) == 300
    assert len(set(acknowledged)) == len(acknowledged), "two increments returned the same value"
    assert len(acknowledged) <= final <= len(acknowledged) + len(in_doubt)
    assert max(cluster.fake.applied.values()) == 1
    assert len(acknowledged) > 100, "too few increments succeeded"
