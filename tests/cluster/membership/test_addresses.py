from __future__ import annotations

import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path

import pytest

import kvstore
from bench.rig.cluster import free_base_port, free_ports, run_command, until
from bench.rig.patience import PATIENCE_S
from bench.rig.process import Process, python
from tests.cluster.operations import startup_error


@asynccontextmanager
async def running_command(path: Path, *arguments: str) -> AsyncIterator[None]:
    with Process(path / "command.log", python("kvstore.cli.main", *arguments)) as process:
        yield
        assert await process.terminate() == 0


@pytest.mark.slow
async def test_cluster_restarts_with_all_ports_changed(tmp_path: Path) -> None:
    """Every node changes its address, as can happen after `docker compose down` and `up`."""
    data = tmp_path / "data"

    async def has_started() -> bool:
        return (data / "cluster.json").exists()

    for start in (1, 2):
        base = free_base_port()
        async with running_command(tmp_path, "dev", "--nodes", "3", "--data-dir", str(data), "--base-port", str(base)):
            await until(has_started, PATIENCE_S, "all nodes to start")
            endpoints = json.loads((data / "cluster.json").read_text())["endpoints"]
            async with kvstore.connect(endpoints, timeout_s=30) as client:
                assert (await client.add(b"starts", 1)).value == start
                await until(partial(advertises, client, endpoints), PATIENCE_S, "the new addresses to be advertised")


async def advertises(client: kvstore.Client, endpoints: str) -> bool:
    return ",".join(member.client_address for member in (await client.status()).members) == endpoints


@pytest.mark.slow
async def test_peers_option_without_token_only_sets_addresses(tmp_path: Path) -> None:
    """With a token, the names must match the founding members, but the membership may have changed since."""
    first, second, third, fourth = free_ports(4)
    data = str(tmp_path / "data")
    serve = ["serve", "--name", "n1", "--data-dir", data]
    peers = ["--peers", f"n1=127.0.0.1:{first}/127.0.0.1:{second}"]
    code, _, err = await run_command(*serve, *peers, environment={"KVSTORE_CLUSTER_TOKEN": ""})
    assert (code, "pass --peers and --cluster-token" in err) == (5, True), err
    async with (
        running_command(tmp_path, *serve, *peers, "--cluster-token", "t"),
        kvstore.connect(f"127.0.0.1:{second}") as client,
    ):
        await client.put(b"k", b"v", timeout=PATIENCE_S)
    moved_peers = ["--peers", f"n1=127.0.0.1:{third}/127.0.0.1:{fourth},n2=127.0.0.1:{first}/127.0.0.1:{second}"]
    assert "omit --cluster-token " in await startup_error(*serve, *moved_peers, "--cluster-token", "t")
    async with running_command(tmp_path, *serve, *moved_peers), kvstore.connect(f"127.0.0.1:{fourth}") as client:
        record = await client.get(b"k", timeout=PATIENCE_S)
        assert record is not None
