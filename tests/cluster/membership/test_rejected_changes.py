from __future__ import annotations

import json
import signal
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
import pytest_asyncio

from bench.rig.cluster import Cluster, free_ports, run_command, until
from bench.rig.patience import PATIENCE_S
from kvstore import Refused
from kvstore.server.identity import DataDirectory, Meta
from kvstore.system.env import SystemFiles


@pytest_asyncio.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[Cluster]:
    async with Cluster(tmp_path) as cluster:
        yield cluster


async def run_cli(cluster: Cluster, *arguments: str) -> tuple[int, str, str]:
    return await run_command(*arguments, environment={"KVSTORE_ENDPOINTS": cluster.endpoints})


def free_addresses() -> tuple[str, str]:
    peer, client = free_ports(2)
    return f"127.0.0.1:{peer}", f"127.0.0.1:{client}"


@pytest.mark.slow
async def test_rejected_join_changes_nothing(cluster: Cluster, tmp_path: Path) -> None:
    peer, client = free_addresses()
    _, port = client.split(":")
    n1 = cluster.nodes["n1"]
    new_dir, nonempty_dir, foreign_dir = (tmp_path / name for name in ("new", "filled", "other"))
    (nonempty_dir / "wal").mkdir(parents=True)
    (nonempty_dir / "wal" / "notes").touch()
    foreign_data = DataDirectory(SystemFiles(), str(foreign_dir))
    foreign_data.claim(Meta.of("n4", "another-cluster"))
    foreign_data.close()
    listen = ("--listen", peer, "--client-listen", client)
    public_listen = ("--listen", f"0.0.0.0:{port}", "--client-listen", client, "--insecure")
    cases: list[tuple[str, Path, tuple[str, ...], int, str]] = [
        ("n4", nonempty_dir, listen, 5, "data_dir_not_empty"),
        ("n1", new_dir, listen, 5, "node_identity_changed"),
        ("n4", foreign_dir, listen, 5, "pass the endpoints of the directory's cluster"),
        (
            "n4",
            new_dir,
            (*listen, "--advertise", "nonsense"),
            2,
            "--advertise: other machines cannot connect to 'nonsense'",
        ),
        (
            "n4",
            new_dir,
            (*listen, "--client-advertise", "[::1"),
            2,
            "--client-advertise: other machines cannot connect to '[::1'",
        ),
        ("n4", new_dir, public_listen, 2, "--advertise is not set): other machines cannot connect to '0.0.0.0:"),
        ("n4", new_dir, ("--listen", "127.0.0.1:0", "--client-listen", client), 2, "a port from 1 to 65535"),
        ("n4", new_dir, ("--listen", peer, "--client-listen", n1.client_address), 1, "invalid_request"),
        ("../n4", new_dir, listen, 1, "invalid_request"),
    ]
    for name, directory, options, expected, text in cases:
        code, _, err = await run_cli(cluster, "join", "--name", name, "--data-dir", str(directory), *options)
        assert (code, text in " ".join(err.split())) == (expected, True), err
    assert not new_dir.exists(), "a rejected join must not leave a directory behind"
    assert [path.name for path in nonempty_dir.iterdir()] == ["wal"]
    async with cluster.client() as kv:
        assert [member.name for member in (await kv.status()).members] == ["n1", "n2", "n3"]


@pytest.mark.slow
async def test_unreachable_member_is_not_promoted_or_mistaken_for_another(cluster: Cluster) -> None:
    peer, client = free_addresses()
    n1 = cluster.nodes["n1"]
    n2 = cluster.nodes["n2"]
    async with cluster.client() as kv:
        await kv.put(b"k", b"v")
        for name, peer_address, client_address, node_id in (
            ("../x y\n", peer, client, "1"),
            ("p4", "[::1", client, "1"),
            ("p4", peer, "bogus", "1"),
            ("p4", peer, client, "1" * 100_000),
            ("p4", n1.peer_address, n1.client_address, "1"),
        ):
            with pytest.raises(Refused) as caught:
                await kv.member_add(name, peer_address, client_address, node_id, cluster.cluster_id)
            assert caught.value.code == "invalid_request"
        await kv.member_add("p4", peer, client, "1", cluster.cluster_id)
    leader = await cluster.leader()
    for arguments, error_code in (
        (("member", "promote", "p4"), "member_unreachable"),
        (("transfer-leader", "p4"), "not_voter"),
        (("transfer-leader", "nosuch"), "member_unknown"),
    ):
        code, _, err = await run_cli(cluster, *arguments)
        assert (code, error_code in err) == (1, True), err
    assert await cluster.leader() == leader

    # Move n2 to the address registered for p4.
    cluster.stop("n2")
    cluster.initialised.add("n2")
    n2.peer_address = peer
    n2.client_address = client
    cluster.start("n2")

    errors: dict[str, Any] = {}

    async def has_moved() -> bool:  # polled, because a busy node may miss the command's one-second timeout
        _, out, _ = await run_cli(cluster, "status", "-o", "json")
        nodes = json.loads(out)
        errors.update({node["member"]["name"]: node["error"] for node in nodes})
        addresses = {node["member"]["name"]: node["member"]["client_address"] for node in nodes}
        return addresses["n2"] == client and not any(errors[name] for name in ("n1", "n2", "n3"))

    await until(has_moved, PATIENCE_S, "n2 to respond at its new address")
    assert errors["p4"]["code"] == "wrong_node"
    code, out, _ = await run_cli(cluster, "status")
    assert (code, "another node" in out) == (0, True)
    code, out, _ = await run_cli(cluster, "verify", "-o", "json")
    assert (code, [replica["status"] for replica in json.loads(out)["replicas"]]) == (
        3,
        ["same"] * 3 + ["another node"],
    )
    code, _, err = await run_cli(cluster, "member", "promote", "p4")
    assert (code, "member_unreachable" in err) == (1, True), err


async def test_leader_keeps_leadership_when_leave_is_rejected(cluster: Cluster) -> None:
    leader = await cluster.leader()
    before = await cluster.status(leader)
    assert before is not None
    cluster.kill(next(name for name in cluster.nodes if name != leader))
    code, _, err = await run_cli(cluster, "leave", leader)
    assert (code, "would_lose_quorum" in err) == (1, True), err
    after = await cluster.status(leader)
    assert after is not None
    assert (after.role, after.term, after.members) == ("leader", before.term, before.members)


async def test_new_node_rejects_nonempty_directory(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, nodes=1)
    directory = cluster.nodes["n1"].data_dir
    directory.mkdir()
    (directory / "important.txt").touch()
    code, _, err = await run_command(*cluster.serve_arguments("n1"))
    assert (code, "data_dir_not_empty" in err) == (5, True), err
    assert [path.name for path in directory.iterdir()] == ["important.txt"]
    (directory / "important.txt").unlink()
    (directory / "lost+found").mkdir()
    async with cluster:
        assert await cluster.leader() == "n1"
        cluster.nodes["n1"].signal(signal.SIGTERM)
        assert cluster.nodes["n1"].reap() == 0
