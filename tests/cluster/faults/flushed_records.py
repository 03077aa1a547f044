"""Writes a known record that has left the log, so that a test can damage it in a node's tables."""

from __future__ import annotations

import asyncio

import kvstore
from bench.rig import patience
from bench.rig.cluster import Cluster

SMALL_LIMITS_MAIN = "tests.cluster.programs.small_limits"
KEY, VALUE = b"record 0 5", b"value of record 0 5."  # stored in a block that is not read at startup


def value_for(key: bytes) -> bytes:
    return VALUE if key == KEY else (b"value of %s." % key).ljust(1000)


async def fill(cluster: Cluster) -> None:
    """Write `KEY`, followed by enough data to push it out of the log."""
    async with cluster.client() as client:
        for batch in range(4):
            keys = [b"record %d %d" % (batch, number) for number in range(160)]
            await client.txn(success=[kvstore.Put(key, value_for(key)) for key in keys])
        await asyncio.gather(*(client.put(b"more %d" % number, b"") for number in range(300)))  # causes a flush
    await cluster.converged()
    await patience.until(
        lambda: not any((node.data_dir / f"wal/{0:020}.wal").exists() for node in cluster.nodes.values())
    )
