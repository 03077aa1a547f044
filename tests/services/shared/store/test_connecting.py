"""Services pin their cluster's id in a local file."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from click.testing import CliRunner

import kvstore
from services.__main__ import main
from services.shared.store.connecting import connect_service
from tests.support.fakes.server import FakeCluster

pytestmark = pytest.mark.integration


async def test_restarted_service_rejects_a_different_cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("KVSTORE_CLUSTER_FILE")
    async with FakeCluster(1, cluster_id="ours") as original, connect_service(original.endpoints, "orders") as store:
        await store.get(b"order")
    assert (tmp_path / "data" / "orders-cluster-id").read_text() == "ours\n"
    async with FakeCluster(1, cluster_id="empty") as empty, connect_service(empty.endpoints, "orders") as store:
        with pytest.raises(kvstore.Refused) as caught:
            await store.get(b"order")
    assert caught.value.code == "wrong_cluster"
    async with (
        FakeCluster(1, cluster_id="its own") as users_cluster,
        connect_service(users_cluster.endpoints, "users") as store,
    ):
        await store.get(b"user")


@pytest.mark.parametrize(
    "command",
    [
        ["audit"],
        ["export", "products.csv"],
        ["export-tables", "shop-export"],
        ["users", "rotate-master-key"],
        ["orders", "finish-upgrade"],
        ["rotate-keys", "--drop-old"],
        ["create-staff", "--role", "admin", "--email", "ada@shop.example"],
    ],
    ids=lambda command: command[0],
)
async def test_command_fails_against_a_different_cluster(
    command: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "id").write_text("ours\n")
    monkeypatch.setenv("KVSTORE_CLUSTER_FILE", str(tmp_path / "id"))
    monkeypatch.setenv("STAFF_PASSWORD", "a long word for tests")
    async with FakeCluster(1, cluster_id="empty") as empty:
        result = await asyncio.to_thread(CliRunner().invoke, main, [*command, "--endpoints", empty.endpoints])
    assert result.exit_code != 0
    assert "echo empty >" in result.output


async def test_command_does_not_create_a_cluster_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("KVSTORE_CLUSTER_FILE")
    async with FakeCluster(1) as cluster, connect_service(cluster.endpoints, "orders", is_command=True) as store:
        await store.get(b"order")
    assert not (tmp_path / "data").exists()


@pytest.mark.parametrize("is_in_url", [False, True])
async def test_only_a_service_moves_the_pin_to_a_restored_cluster(
    is_in_url: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = tmp_path / "id"
    file.write_text("ours\n")
    monkeypatch.setenv("KVSTORE_CLUSTER_FILE", str(file))
    async with FakeCluster(1, cluster_id="copy") as copy:
        copy.ancestors = ("ours",)
        endpoints = f"kvstore://{copy.endpoints}?cluster_file={file}" if is_in_url else copy.endpoints
        for is_command, expected in ((True, "ours\n"), (False, "copy\n")):
            async with connect_service(endpoints, "orders", is_command=is_command) as store:
                await store.get(b"order")
            assert file.read_text() == expected
