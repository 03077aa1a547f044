from __future__ import annotations

from collections.abc import AsyncIterator

import pytest

from tests.support.fakes.server import FakeCluster, FakeNode


@pytest.fixture
async def cluster() -> AsyncIterator[FakeCluster]:
    async with FakeCluster(1) as cluster:
        yield cluster


@pytest.fixture
async def node(cluster: FakeCluster) -> FakeNode:
    return cluster.nodes[0]
