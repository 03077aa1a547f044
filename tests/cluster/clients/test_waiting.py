from __future__ import annotations

import asyncio
import os
import sys
from pathlib import Path

from bench.rig.cluster import CLI_MODULE, Cluster, until
from bench.rig.environment import ROOT
from bench.rig.patience import PATIENCE_S
from kvstore.client.coordination.lock import lock_prefix

# The outage lasts several times as long as the request timeout.
TIMEOUT_S = 1.0
OUTAGE_DURATION_S = 4.0
TTL_S = 30.0


async def test_waiters_survive_outage_shorter_than_their_leases(tmp_path: Path) -> None:
    async with (
        Cluster(tmp_path) as cluster,
        cluster.client() as holder,
        cluster.client(timeout_s=TIMEOUT_S) as waiter,
    ):
        leaders: list[bytes | None] = []

        async def observe() -> None:
            async for leader in waiter.election("job").observe():
                leaders.append(None if leader is None else leader.value)

        async def until_observed(*expected: bytes | None) -> None:
            """Wait for the observer, which may skip a leader that resigns immediately."""

            async def has_caught_up() -> bool:
                assert not observe_task.done(), observe_task
                return len(leaders) >= len(expected)

            await until(has_caught_up, PATIENCE_S, f"the observer to report {expected}")
            assert tuple(leaders) == expected

        async def wait() -> None:
            async with waiter.election("job").campaign(b"second", ttl_s=TTL_S):
                await until_observed(b"first", b"second")

        async def is_queued() -> bool:
            return (await holder.range(prefix=lock_prefix("job"), count_only=True)).count == 2

        async with holder.election("job").campaign(b"first", ttl_s=TTL_S) as first:
            observe_task, wait_task = asyncio.ensure_future(observe()), asyncio.ensure_future(wait())
            await until(is_queued, PATIENCE_S, "the second candidate to join the queue")
            await until_observed(b"first")
            # This TTL makes the next keep-alives fall within the outage.
            lease = (await holder.grant_lease(3 * OUTAGE_DURATION_S / 2)).lease
            keep_alive = await asyncio.create_subprocess_exec(
                sys.executable, "-m", CLI_MODULE, "lease", "keep-alive", str(lease), "--timeout", str(TIMEOUT_S),
                cwd=ROOT, env={**os.environ, "KVSTORE_ENDPOINTS": cluster.endpoints},
                stdout=asyncio.subprocess.PIPE,
            )  # fmt: skip
            assert keep_alive.stdout is not None
            async with asyncio.timeout(PATIENCE_S):
                assert b"renewed for" in await keep_alive.stdout.readline()
            paused_nodes = list(cluster.nodes)[:2]
            for name in paused_nodes:
                cluster.pause(name)
            await asyncio.sleep(OUTAGE_DURATION_S)
            assert not wait_task.done(), wait_task
            assert not observe_task.done(), observe_task
            for name in paused_nodes:
                cluster.resume(name)
            async with asyncio.timeout(PATIENCE_S):
                assert b"renewed for" in await keep_alive.stdout.readline()
            assert not first.lost
        async with asyncio.timeout(PATIENCE_S):
            await wait_task
        await until_observed(b"first", b"second", None)
        observe_task.cancel()
        keep_alive.terminate()
        await keep_alive.wait()
