"""Embedded stores for tests."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import kvstore
from kvstore.protocol import versions
from tests.support.patience import PATIENCE_S
from tests.support.rig.cluster import until


@asynccontextmanager
async def embedded_store(directory: str | Path, **options: Any) -> AsyncIterator[kvstore.Client]:
    """Open a store as `kvstore.open_embedded` does, and wait until it can do everything, such as grant leases.

    A new store needs a moment to learn that all its members (this one) know the newest requests.
    """
    async with kvstore.open_embedded(directory, **options) as store:

        async def is_raised() -> bool:
            return (await store.status()).cluster_version == versions.VERSION

        await until(is_raised, PATIENCE_S, "the store's version is raised", poll_s=0.005)
        yield store
