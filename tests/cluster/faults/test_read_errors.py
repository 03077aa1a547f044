"""Nodes recover automatically from transient read errors (EIO) that leave the data intact."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from pathlib import Path

import pytest

import kvstore
from bench.rig import patience
from bench.rig.cluster import Cluster, until
from tests.cluster.faults.flushed_records import KEY, SMALL_LIMITS_MAIN, VALUE, fill
from tests.support import read_errors
from tests.support.read_errors import ReadErrors
from tests.support.supervisor import FINAL_EXIT_CODES, supervised

pytestmark = pytest.mark.skipif(not read_errors.IS_SUPPORTED, reason="needs Linux and a C compiler")
OUTAGE_DURATION_S = 3.0


async def assert_recovers(cluster: Cluster) -> None:
    async def is_healthy() -> bool:
        for name, node in cluster.nodes.items():
            assert node.exit_code not in FINAL_EXIT_CODES, f"{name} exited with a permanent error"
        statuses = [await cluster.status(name) for name in cluster.nodes]
        return all(status and status.leader and not status.alarms and not status.storage_error for status in statuses)

    await until(is_healthy, patience.PATIENCE_S, "all nodes to become healthy")
    async with cluster.client() as client:
        assert (await client.get(KEY)).value == VALUE
        await client.put(b"after the errors", b"")
    await cluster.converged()
    assert not list(cluster.path.glob("n?/state/damaged-*")), "an intact state was replaced"


async def test_single_node_recovers_from_failed_read(tmp_path: Path) -> None:
    errors = ReadErrors(tmp_path)
    async with (
        Cluster(tmp_path, 1, main=SMALL_LIMITS_MAIN, environment=errors.environment) as cluster,
        supervised(cluster),
    ):
        await fill(cluster)
        cluster.stop("n1")  # empties the block cache
        cluster.start("n1")
        await cluster.leader()
        async with cluster.client(timeout_s=0.5) as client:
            with errors.failing("n1/*.sst"):
                while not errors.was_hit():
                    with pytest.raises(kvstore.Unavailable):
                        await client.get(KEY)
        await assert_recovers(cluster)


async def test_cluster_recovers_from_shared_storage_outage(tmp_path: Path) -> None:
    errors = ReadErrors(tmp_path)
    acknowledged = []
    cluster = Cluster(
        tmp_path, main=SMALL_LIMITS_MAIN, arguments=("--scrub-interval", "1"), environment=errors.environment
    )

    async def write(client: kvstore.Client, key: bytes) -> None:
        with suppress(kvstore.Unavailable, kvstore.OutcomeUnknown):
            await client.put(key, b"new")
            acknowledged.append(key)

    async with cluster, supervised(cluster):
        await fill(cluster)
        async with cluster.client(timeout_s=OUTAGE_DURATION_S) as client:
            with errors.failing("n?/*"):
                writes = (write(client, b"record 1 %d" % number) for number in range(160))  # enough for a flush
                await asyncio.gather(*writes, asyncio.sleep(OUTAGE_DURATION_S), patience.until(errors.was_hit))
        await assert_recovers(cluster)
        async with cluster.client() as client:
            for key in acknowledged:
                assert (await client.get(key)).value == b"new"
