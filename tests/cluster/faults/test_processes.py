"""The lifecycle of node processes: failover, signals, membership changes, startup errors and `kvstore dev`."""

from __future__ import annotations

import asyncio
import json
import os
import signal
import socket
from contextlib import suppress
from pathlib import Path

import pytest

import kvstore
from kvstore import KvError, OutcomeUnknown
from kvstore.server.identity import DATA_FORMAT
from tests.support.patience import PATIENCE_S
from tests.support.rig.cluster import Cluster, free_base_port, free_ports, run_command, until
from tests.support.rig.process import Process, python


async def test_a_killed_leader_is_replaced_and_catches_up_when_it_returns(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster, cluster.client() as client:
        for number in range(50):
            await client.put(b"before/%d" % number, b"x")
        leader = await cluster.leader()
        cluster.kill(leader)
        await client.put(b"after", b"y")
        assert (await client.range(prefix=b"before/", count_only=True)).count == 50
        cluster.start(leader)
        await cluster.converged()
        assert await cluster.leader() != leader


async def test_a_stopping_leader_first_hands_leadership_over(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster, cluster.client() as client:
        await client.put(b"k", b"v")
        leader = await cluster.leader()
        cluster.nodes[leader].signal(signal.SIGTERM)
        assert await cluster.leader(other_than=leader) != leader
        assert cluster.nodes[leader].reap() == 0
        _, _, after = cluster.nodes[leader].log().partition('"stopping"')
        assert '"became follower"' in after, "the leader exited without transferring leadership"
        record = await client.get(b"k")
        assert record is not None
        assert record.value == b"v"


async def test_a_second_sigterm_ends_a_node_at_once(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster:
        leader = await cluster.leader()
        for name in cluster.nodes:
            if name != leader:
                cluster.pause(name)  # stalls the leadership transfer, and with it the graceful shutdown
        node = cluster.nodes[leader]
        node.signal(signal.SIGTERM)
        await until(lambda: _has(node.log(), '"stopping"'), PATIENCE_S, "the node to start shutting down")
        node.signal(signal.SIGTERM)
        assert node.reap() == 128 + signal.SIGTERM
        for name in cluster.nodes:
            if name != leader:
                cluster.resume(name)


async def test_a_paused_leader_is_replaced_and_serves_no_stale_read_when_it_returns(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster, cluster.client() as client:
        await client.put(b"k", b"old")
        leader = await cluster.leader()
        cluster.pause(leader)
        await client.put(b"k", b"new")
        cluster.resume(leader)
        async with kvstore.connect(cluster.nodes[leader].client_address) as returned:
            record = await returned.get(b"k")
        assert record is not None
        assert record.value == b"new"
        await cluster.converged()


class _Load:
    """Background writers that run until `stop` is called."""

    def __init__(self, client: kvstore.Client, writers: int = 8) -> None:
        self._written: dict[bytes, bytes] = {}
        self._over = False
        self._tasks = [asyncio.create_task(self._write(client, number)) for number in range(writers)]

    async def __aenter__(self) -> _Load:
        return self

    async def __aexit__(self, *_: object) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    async def _write(self, client: kvstore.Client, writer: int) -> None:
        number = 0
        while not self._over:
            key, value = b"w%d/%d" % (writer, number % 100), b"%d" % number
            await client.put(key, value)
            self._written[key] = value
            number += 1

    async def end(self) -> dict[bytes, bytes]:
        """Stop the writers and return the last acknowledged value of each key. Writer errors propagate."""
        self._over = True
        await asyncio.gather(*self._tasks)
        return self._written


@pytest.mark.slow
async def test_a_member_joins_and_another_leaves_under_load(tmp_path: Path) -> None:
    async with (
        Cluster(tmp_path) as cluster,
        cluster.client() as client,
        _Load(client) as load,
    ):
        joined = cluster.join("n4")

        async def is_voter() -> bool:
            assert joined.running, joined.log()
            members = (await client.status()).members
            return any(member.name == "n4" and member.voter for member in members)

        await until(is_voter, PATIENCE_S, "n4 to become a voter")
        leader = await cluster.leader()
        code, out, err = await run_command("leave", leader, "--endpoints", cluster.endpoints)
        assert code == 0, err
        assert f"{leader} has left" in out
        members = {member.name for member in (await client.status()).members}
        assert members == {"n1", "n2", "n3", "n4"} - {leader}

        async def gone() -> bool:
            return not cluster.nodes[leader].running

        await until(gone, PATIENCE_S, "the removed node to exit")
        assert cluster.nodes[leader].reap() == 0
        written = await load.end()
        await cluster.converged()
        found = {record.key: record.value async for record in client.scan(prefix=b"w")}
        assert found == written
        # The new node can restart without being told its peers.
        cluster.stop("n4")
        cluster.start("n4")
        await cluster.converged()


async def test_a_minority_refuses_writes_and_linearizable_reads_and_serves_local_ones(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster, cluster.client() as client:
        await client.put(b"k", b"v")
        await cluster.converged()
        leader = await cluster.leader()
        left = next(name for name in cluster.nodes if name != leader)
        for name in cluster.nodes:
            if name != left:
                cluster.kill(name)
        async with kvstore.connect(cluster.nodes[left].client_address, timeout_s=2) as alone:
            record = await alone.get(b"k", level="local")
            assert record is not None
            with pytest.raises(KvError):
                await alone.get(b"k")
            with pytest.raises(KvError) as refused:
                await alone.put(b"k", b"w")
            assert not isinstance(refused.value, OutcomeUnknown), "the write should be rejected outright"


# --- startup errors ---------------------------------------------------------------------------------------------------


async def refusal(*arguments: str) -> str:
    """Run a node that is expected to fail at startup, and return its stderr."""
    code, _, err = await run_command(*arguments)
    assert code == 5, (code, err)
    return err


async def test_reasons_why_a_node_refuses_to_start(tmp_path: Path) -> None:
    async with Cluster(tmp_path, nodes=1) as cluster, cluster.client() as client:
        await client.put(b"k", b"v" * 100)
        node = cluster.nodes["n1"]
        arguments = cluster.serve_arguments("n1")
        assert "data_dir_in_use" in await refusal(*arguments)
        elsewhere = ["serve", "--name", "n1", "--data-dir", str(tmp_path / "other"), "--cluster-token", "t"]
        peer, other = (f"127.0.0.1:{port}" for port in free_ports(2))
        taken = await refusal(*elsewhere, "--peers", f"n1={peer}/{node.client_address}")
        assert "address_in_use" in taken
        assert node.client_address in taken
        assert "address_in_use" in await refusal(*elsewhere, "--peers", f"n1={node.peer_address}/{other}")
        open_to_all = ("--listen", "0.0.0.0:1", "--advertise", peer)
        assert "address_not_loopback" in await refusal(*elsewhere, "--peers", f"n1={peer}/{other}", *open_to_all)
        record = await client.get(b"k")
        assert record is not None, "the running node should be unaffected"
        cluster.stop("n1")
        assert "data_dir_mismatch" in await refusal(*arguments, "--cluster-token", "another")
        of_another = ["--name", "n9", "--data-dir", str(node.data_dir), "--listen", peer, "--client-listen", other]
        assert "data_dir_mismatch" in await refusal("serve", *of_another)
        meta = node.data_dir / "META"
        before = meta.read_bytes()
        meta.write_bytes(before.replace(b'"format":%d' % DATA_FORMAT, b'"format":%d' % (DATA_FORMAT + 1)))
        assert "data_format_newer" in await refusal(*arguments)
        meta.write_bytes(before)
        cluster.start("n1")
        await cluster.leader()
        record = await client.get(b"k")
        assert record is not None


@pytest.mark.slow
async def test_after_a_first_start_that_failed_a_corrected_one_succeeds(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, nodes=1)
    node = cluster.nodes["n1"]
    arguments = [*cluster.serve_arguments("n1"), "--cluster-token", "a mistyped token"]
    for address in (node.peer_address, node.client_address):
        with socket.create_server(("127.0.0.1", int(address.rpartition(":")[2]))):
            said = await refusal(*arguments)
        assert "address_in_use" in said
        assert address in said
        assert not (node.data_dir / "META").exists()
    async with cluster, cluster.client() as client:
        await client.put(b"k", b"v")
        assert (node.data_dir / "META").exists()
        status = await client.status()
        assert status.cluster_id == cluster.cluster_id


async def test_a_node_whose_log_is_gone_refuses_to_start(tmp_path: Path) -> None:
    async with Cluster(tmp_path, nodes=1) as cluster, cluster.client() as client:
        await client.put(b"k", b"v")
        cluster.kill("n1")
        wal = cluster.nodes["n1"].data_dir / "wal"
        wal.rename(tmp_path / "elsewhere")
        said = await refusal(*cluster.serve_arguments("n1"))
        assert "wal_damaged" in said
        assert str(wal) in said
        (tmp_path / "elsewhere").rename(wal)
        cluster.start("n1")
        await cluster.leader()
        record = await client.get(b"k")
        assert record is not None


async def test_a_node_with_a_damaged_log_refuses_to_start_and_names_the_place(tmp_path: Path) -> None:
    async with Cluster(tmp_path, nodes=1) as cluster, cluster.client() as client:
        for number in range(20):
            await client.put(b"k%d" % number, b"v" * 1000)
        cluster.kill("n1")
        segment = max((cluster.nodes["n1"].data_dir / "wal").iterdir(), key=lambda path: path.stat().st_size)
        content = bytearray(segment.read_bytes())
        content[4000] ^= 0xFF
        segment.write_bytes(content)
        said = await refusal(*cluster.serve_arguments("n1"))
        assert "wal_damaged" in said
        assert segment.name in said


@pytest.mark.slow
@pytest.mark.parametrize(
    "arguments",
    [
        ["serve", "--name", "n1", "--data-dir", "d"],
        ["serve", "--name", "n1", "--data-dir", "d", "--cluster-token", "t", "--peers", "n1"],
        ["serve", "--name", "n1", "--data-dir", "d", "--cluster-token", "t", "--peers", "n1=x"],
        ["serve", "--name", "n1", "--data-dir", "d", "--cluster-token", "t", "--peers", "n2=127.0.0.1:1/127.0.0.1:2"],
        ["get", "k", "--endpoints", "nonsense"],
        ["txn", "--endpoints", "127.0.0.1:1", "-"],
    ],
)
async def test_wrong_usage_is_exit_code_2(arguments: list[str], tmp_path: Path) -> None:
    code, _, err = await run_command(*[str(tmp_path / a) if a == "d" else a for a in arguments], stdin=b"{nonsense")
    assert code == 2, err
    assert "Traceback" not in err


# --- kvstore dev ------------------------------------------------------------------------------------------------------


def dev(path: Path, *options: str) -> Process:
    """Return a `kvstore dev` process that keeps its data in `path / "data"`."""
    return Process(path / "dev.log", python("kvstore.cli.main", "dev", "--data-dir", str(path / "data"), *options))


@pytest.mark.slow
async def test_dev_runs_a_cluster_restarts_dead_nodes_and_stops_all(tmp_path: Path) -> None:
    with dev(tmp_path, "--nodes", "3", "--base-port", str(free_base_port()), "--restart-after", "0.5") as process:
        process.wait_for_log("\nexport KVSTORE_URL=")
        endpoints = next(line.split("=", 1)[1].strip() for line in process.log().splitlines() if "KVSTORE_URL" in line)
        cluster_json = tmp_path / "data" / "cluster.json"
        document = json.loads(cluster_json.read_text())
        assert document["endpoints"] == endpoints
        async with kvstore.connect(endpoints, timeout_s=10) as client:
            await client.put(b"k", b"v")
            leader = (await client.status()).leader
            victim = next(node for node in document["nodes"] if node["name"] == leader)
            os.kill(victim["pid"], signal.SIGKILL)
            await client.put(b"k", b"w")

            async def restarted() -> bool:
                now = json.loads(cluster_json.read_text())
                node = next(node for node in now["nodes"] if node["name"] == leader)
                return node["pid"] not in (None, victim["pid"]) and node["starts"] == 2

            await until(restarted, PATIENCE_S, "the killed node to restart")

            async def caught_up() -> bool:
                with suppress(KvError):
                    own = await client.status(victim["client_address"], timeout=1)
                    return own.applied_index >= (await client.status()).commit_index
                return False

            await until(caught_up, PATIENCE_S, "the killed node to catch up")
        pids = [node["pid"] for node in json.loads(cluster_json.read_text())["nodes"]]
        assert await process.terminate() == 0
        assert not any(_is_alive(pid) for pid in pids)
        made = [tmp_path / "data", *(tmp_path / "data").iterdir(), cluster_json]
        assert [path.name for path in made if path.exists() and path.stat().st_mode & 0o077] == []


@pytest.mark.slow
async def test_a_second_dev_leaves_the_first_one_s_directory_and_ports_alone(tmp_path: Path) -> None:
    base = str(free_base_port())
    with dev(tmp_path, "--nodes", "1", "--base-port", base) as process:
        cluster_json = tmp_path / "data" / "cluster.json"
        await until(lambda: _exists(cluster_json), PATIENCE_S, "the node to start")
        before = cluster_json.read_bytes()
        async with kvstore.connect(json.loads(before)["endpoints"], timeout_s=20) as client:
            await client.put(b"k", b"v")
        # Same directory, different ports.
        elsewhere = str(free_base_port())
        code, out, err = await run_command(
            "dev", "--nodes", "1", "--data-dir", str(tmp_path / "data"), "--base-port", elsewhere
        )
        assert (code, out) == (5, "")
        assert "data_dir_in_use" in err
        assert cluster_json.read_bytes() == before
        # Same ports, different directory. The first cluster responds there and must not be mistaken for the new one.
        code, out, err = await run_command(
            "dev", "--nodes", "1", "--data-dir", str(tmp_path / "other"), "--base-port", base
        )
        assert code == 5, err
        last = out.splitlines()[-1]
        assert "n1 failed to start: [address_in_use]" in last, "the cause should be printed last"
        assert last.endswith("stop it or choose another port: use --base-port")
        assert "nodes, leader" not in out
        assert "KVSTORE_URL" not in out
        assert cluster_json.read_bytes() == before
        assert await process.terminate() == 0
        assert not cluster_json.exists()


async def test_the_nodes_of_a_killed_kvstore_dev_also_end(tmp_path: Path) -> None:
    cluster_json = tmp_path / "data" / "cluster.json"
    with dev(tmp_path, "--nodes", "1", "--base-port", str(free_base_port())) as process:
        await until(lambda: _exists(cluster_json), PATIENCE_S, "the node to start")
        (pid,) = (node["pid"] for node in json.loads(cluster_json.read_text())["nodes"])
        process.kill()

    async def gone() -> bool:
        return not _is_alive(pid)

    await until(gone, PATIENCE_S, "the node to exit")


async def _has(text: str, part: str) -> bool:
    return part in text


async def _exists(path: Path) -> bool:
    return path.exists()


def _is_alive(pid: int) -> bool:
    try:
        state = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
    except OSError:
        return False
    return state not in "ZX"
