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
from bench.rig import patience
from bench.rig.cluster import Cluster, free_base_port, free_ports, run_command, until
from bench.rig.patience import PATIENCE_S
from bench.rig.process import Process, python
from kvstore import KvError, OutcomeUnknown
from kvstore.server.identity import DATA_FORMAT
from tests.cluster.operations import startup_error


async def test_killed_leader_is_replaced_and_catches_up_after_restart(tmp_path: Path) -> None:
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


async def test_leader_transfers_leadership_before_stopping(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster, cluster.client() as client:
        await client.put(b"k", b"v")
        leader = await cluster.leader()
        cluster.nodes[leader].signal(signal.SIGTERM)
        assert await cluster.leader(other_than=leader) != leader
        assert cluster.nodes[leader].reap() == 0
        _, _, shutdown_log = cluster.nodes[leader].log().partition('"stopping"')
        assert '"became follower"' in shutdown_log, "the leader exited without transferring leadership"
        record = await client.get(b"k")
        assert record is not None
        assert record.value == b"v"


async def test_second_sigterm_stops_node_immediately(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster:
        leader = await cluster.leader()
        for name in cluster.nodes:
            if name != leader:
                cluster.pause(name)  # stalls the leadership transfer, and with it the graceful shutdown
        node = cluster.nodes[leader]
        node.signal(signal.SIGTERM)
        await patience.until(lambda: '"stopping"' in node.log())
        node.signal(signal.SIGTERM)
        assert node.reap() == 128 + signal.SIGTERM
        for name in cluster.nodes:
            if name != leader:
                cluster.resume(name)


async def test_paused_leader_is_replaced_and_serves_no_stale_read(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster, cluster.client() as client:
        await client.put(b"k", b"old")
        leader = await cluster.leader()
        cluster.pause(leader)
        await client.put(b"k", b"new")
        cluster.resume(leader)
        async with kvstore.connect(cluster.nodes[leader].client_address) as direct_client:
            record = await direct_client.get(b"k")
        assert record is not None
        assert record.value == b"new"
        await cluster.converged()


class _Load:
    def __init__(self, client: kvstore.Client, writers: int = 8) -> None:
        self._written: dict[bytes, bytes] = {}
        self._stopping = False
        self._tasks = [asyncio.create_task(self._write(client, number)) for number in range(writers)]

    async def __aenter__(self) -> _Load:
        return self

    async def __aexit__(self, *_: object) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    async def _write(self, client: kvstore.Client, writer: int) -> None:
        number = 0
        while not self._stopping:
            key = b"w%d/%d" % (writer, number % 100)
            value = b"%d" % number
            await client.put(key, value)
            self._written[key] = value
            number += 1

    async def stop(self) -> dict[bytes, bytes]:
        """Stop the writers and return the last acknowledged value of each key. Writer errors propagate."""
        self._stopping = True
        await asyncio.gather(*self._tasks)
        return self._written


@pytest.mark.slow
async def test_members_join_and_leave_under_load(tmp_path: Path) -> None:
    async with (
        Cluster(tmp_path) as cluster,
        cluster.client() as client,
        _Load(client) as load,
    ):
        new_node = cluster.join("n4")

        async def is_voter() -> bool:
            assert new_node.running, new_node.log()
            members = (await client.status()).members
            return any(member.name == "n4" and member.voter for member in members)

        await until(is_voter, PATIENCE_S, "n4 to become a voter")
        leader = await cluster.leader()
        code, out, err = await run_command("leave", leader, "--endpoints", cluster.endpoints)
        assert code == 0, err
        assert f"{leader} has left" in out
        members = {member.name for member in (await client.status()).members}
        assert members == {"n1", "n2", "n3", "n4"} - {leader}
        await patience.until(lambda: not cluster.nodes[leader].running)
        assert cluster.nodes[leader].reap() == 0
        written = await load.stop()
        await cluster.converged()
        stored = {record.key: record.value async for record in client.scan(prefix=b"w")}
        assert stored == written
        # The new node can restart without being told its peers.
        cluster.stop("n4")
        cluster.start("n4")
        await cluster.converged()


async def test_minority_serves_only_local_reads(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster, cluster.client() as client:
        await client.put(b"k", b"v")
        await cluster.converged()
        leader = await cluster.leader()
        survivor = next(name for name in cluster.nodes if name != leader)
        for name in cluster.nodes:
            if name != survivor:
                cluster.kill(name)
        async with kvstore.connect(cluster.nodes[survivor].client_address, timeout_s=2) as direct_client:
            record = await direct_client.get(b"k", level="local")
            assert record is not None
            with pytest.raises(KvError):
                await direct_client.get(b"k")
            with pytest.raises(KvError) as caught:
                await direct_client.put(b"k", b"w")
            assert not isinstance(caught.value, OutcomeUnknown), "the write should be rejected outright"


async def test_startup_errors_report_their_cause(tmp_path: Path) -> None:
    async with Cluster(tmp_path, nodes=1) as cluster, cluster.client() as client:
        await client.put(b"k", b"v" * 100)
        node = cluster.nodes["n1"]
        arguments = cluster.serve_arguments("n1")
        assert "data_dir_in_use" in await startup_error(*arguments)
        second_node = ["serve", "--name", "n1", "--data-dir", str(tmp_path / "other"), "--cluster-token", "t"]
        peer, other = (f"127.0.0.1:{port}" for port in free_ports(2))
        error = await startup_error(*second_node, "--peers", f"n1={peer}/{node.client_address}")
        assert "address_in_use" in error
        assert node.client_address in error
        assert "address_in_use" in await startup_error(*second_node, "--peers", f"n1={node.peer_address}/{other}")
        public_listen = ("--listen", "0.0.0.0:1", "--advertise", peer)
        assert "address_not_loopback" in await startup_error(
            *second_node, "--peers", f"n1={peer}/{other}", *public_listen
        )
        record = await client.get(b"k")
        assert record is not None, "the running node should be unaffected"
        cluster.stop("n1")
        assert "data_dir_mismatch" in await startup_error(*arguments, "--cluster-token", "another")
        wrong_name = ["--name", "n9", "--data-dir", str(node.data_dir), "--listen", peer, "--client-listen", other]
        assert "data_dir_mismatch" in await startup_error("serve", *wrong_name)
        meta = node.data_dir / "META"
        before = meta.read_bytes()
        meta.write_bytes(before.replace(b'"format":%d' % DATA_FORMAT, b'"format":%d' % (DATA_FORMAT + 1)))
        assert "data_format_newer" in await startup_error(*arguments)
        meta.write_bytes(before)
        cluster.start("n1")
        await cluster.leader()
        record = await client.get(b"k")
        assert record is not None


@pytest.mark.slow
async def test_failed_first_start_can_be_retried_with_other_options(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, nodes=1)
    node = cluster.nodes["n1"]
    arguments = [*cluster.serve_arguments("n1"), "--cluster-token", "a mistyped token"]
    for address in (node.peer_address, node.client_address):
        with socket.create_server(("127.0.0.1", int(address.rpartition(":")[2]))):
            error = await startup_error(*arguments)
        assert "address_in_use" in error
        assert address in error
        assert not (node.data_dir / "META").exists()
    async with cluster, cluster.client() as client:
        await client.put(b"k", b"v")
        assert (node.data_dir / "META").exists()
        status = await client.status()
        assert status.cluster_id == cluster.cluster_id


async def test_node_with_missing_log_fails_to_start(tmp_path: Path) -> None:
    async with Cluster(tmp_path, nodes=1) as cluster, cluster.client() as client:
        await client.put(b"k", b"v")
        cluster.kill("n1")
        wal = cluster.nodes["n1"].data_dir / "wal"
        wal.rename(tmp_path / "elsewhere")
        error = await startup_error(*cluster.serve_arguments("n1"))
        assert "wal_damaged" in error
        assert str(wal) in error
        (tmp_path / "elsewhere").rename(wal)
        cluster.start("n1")
        await cluster.leader()
        record = await client.get(b"k")
        assert record is not None


async def test_node_with_damaged_log_fails_to_start_and_names_segment(tmp_path: Path) -> None:
    async with Cluster(tmp_path, nodes=1) as cluster, cluster.client() as client:
        for number in range(20):
            await client.put(b"k%d" % number, b"v" * 1000)
        cluster.kill("n1")
        segment = max((cluster.nodes["n1"].data_dir / "wal").iterdir(), key=lambda path: path.stat().st_size)
        content = bytearray(segment.read_bytes())
        content[4000] ^= 0xFF
        segment.write_bytes(content)
        error = await startup_error(*cluster.serve_arguments("n1"))
        assert "wal_damaged" in error
        assert segment.name in error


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
async def test_usage_error_exits_with_code_2(arguments: list[str], tmp_path: Path) -> None:
    code, _, err = await run_command(
        *[str(tmp_path / arg) if arg == "d" else arg for arg in arguments], stdin=b"{nonsense"
    )
    assert code == 2, err
    assert "Traceback" not in err


def dev_process(path: Path, *options: str) -> Process:
    return Process(path / "dev.log", python("kvstore.cli.main", "dev", "--data-dir", str(path / "data"), *options))


@pytest.mark.slow
async def test_dev_restarts_dead_nodes_and_stops_all_on_exit(tmp_path: Path) -> None:
    with dev_process(
        tmp_path, "--nodes", "3", "--base-port", str(free_base_port()), "--restart-after", "0.5"
    ) as process:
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

            async def has_restarted() -> bool:
                current = json.loads(cluster_json.read_text())
                node = next(node for node in current["nodes"] if node["name"] == leader)
                return node["pid"] not in (None, victim["pid"]) and node["starts"] == 2

            await until(has_restarted, PATIENCE_S, "the killed node to restart")

            async def has_caught_up() -> bool:
                with suppress(KvError):
                    status = await client.status(victim["client_address"], timeout=1)
                    return status.applied_index >= (await client.status()).commit_index
                return False

            await until(has_caught_up, PATIENCE_S, "the killed node to catch up")
        pids = [node["pid"] for node in json.loads(cluster_json.read_text())["nodes"]]
        assert await process.terminate() == 0
        assert not any(_is_alive(pid) for pid in pids)
        created_paths = [tmp_path / "data", *(tmp_path / "data").iterdir(), cluster_json]
        assert [path.name for path in created_paths if path.exists() and path.stat().st_mode & 0o077] == []


@pytest.mark.slow
async def test_second_dev_on_same_directory_or_ports_fails_harmlessly(tmp_path: Path) -> None:
    base = str(free_base_port())
    with dev_process(tmp_path, "--nodes", "1", "--base-port", base) as process:
        cluster_json = tmp_path / "data" / "cluster.json"
        await patience.until(cluster_json.exists)
        before = cluster_json.read_bytes()
        async with kvstore.connect(json.loads(before)["endpoints"], timeout_s=20) as client:
            await client.put(b"k", b"v")
        # Same directory, different ports.
        other_base = str(free_base_port())
        code, out, err = await run_command(
            "dev", "--nodes", "1", "--data-dir", str(tmp_path / "data"), "--base-port", other_base
        )
        assert (code, out) == (5, "")
        assert "data_dir_in_use" in err
        assert cluster_json.read_bytes() == before
        # Same ports, different directory. The first cluster responds there and must not be mistaken for the new one.
        code, out, err = await run_command(
            "dev", "--nodes", "1", "--data-dir", str(tmp_path / "other"), "--base-port", base
        )
        assert code == 5, err
        last_line = out.splitlines()[-1]
        assert "n1 failed to start: [address_in_use]" in last_line, "the cause should be printed last"
        assert last_line.endswith("stop it or choose another port: use --base-port")
        assert "nodes, leader" not in out
        assert "KVSTORE_URL" not in out
        assert cluster_json.read_bytes() == before
        assert await process.terminate() == 0
        assert not cluster_json.exists()


async def test_nodes_exit_when_dev_is_killed(tmp_path: Path) -> None:
    cluster_json = tmp_path / "data" / "cluster.json"
    with dev_process(tmp_path, "--nodes", "1", "--base-port", str(free_base_port())) as process:
        await patience.until(cluster_json.exists)
        (pid,) = (node["pid"] for node in json.loads(cluster_json.read_text())["nodes"])
        process.kill()
    await patience.until(lambda: not _is_alive(pid))


def _is_alive(pid: int) -> bool:
    try:
        state = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
    except OSError:
        return False
    return state not in "ZX"
