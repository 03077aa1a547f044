"""A service remembers its cluster outside the store."""

from __future__ import annotations

from pathlib import Path

import pytest

import kvstore
from services.store.connecting import connect_service
from tests.fakes.server import FakeCluster


async def test_a_service_that_starts_again_refuses_another_cluster(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("KVSTORE_CLUSTER_FILE")
    async with FakeCluster(1, cluster_id="ours") as ours, connect_service(ours.endpoints) as store:
        await store.get(b"order")
    assert (tmp_path / "data" / "cluster-id").read_text() == "ours\n"
    async with FakeCluster(1, cluster_id="empty") as empty, connect_service(empty.endpoints) as store:
        with pytest.raises(kvstore.Refused) as caught:
            await store.get(b"order")
    assert caught.value.code == "wrong_cluster"
