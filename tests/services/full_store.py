"""Fills a store beyond its quota, and frees the space again."""

from __future__ import annotations

import pytest

import kvstore
from bench.rig.cluster import until
from bench.rig.patience import PATIENCE_S
from kvstore.cli.data.history import compact_all

QUOTA_BYTES = 2 * 1024 * 1024
JUNK_PREFIX = b"junk/"


async def fill_store(store: kvstore.Client, reserve: bool = False) -> None:
    """Write records until the quota is exceeded. With `reserve`, exhaust the reserve too."""
    lease = (await store.grant_lease(600)).lease if reserve else 0

    async def put_many() -> None:
        for number in range(1000):
            await store.put(b"%b%d" % (JUNK_PREFIX, number), bytes(100_000), lease=lease)

    with pytest.raises(kvstore.Refused, match="quota_exceeded"):
        await put_many()


async def free_space(store: kvstore.Client) -> None:
    await store.delete_prefix(JUNK_PREFIX)
    await compact_all(store)

    async def alarms_cleared() -> bool:
        return not (await store.status()).alarms

    await until(alarms_cleared, PATIENCE_S, "the quota alarm to clear")
