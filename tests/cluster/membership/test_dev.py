"""Nodes join and leave a `kvstore dev` cluster."""

from __future__ import annotations

import asyncio
import os
import re
import signal
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from redis import Redis

from bench.rig.cluster import CLI_MODULE, free_base_port, free_ports, run_command
from bench.rig.environment import ROOT
from bench.rig.patience import until
from bench.rig.process import Process, python, wait_until
from kvstore.cli.shared.dev_cluster import DevNode, read_dev_cluster
from kvstore.protocol.secret import new_secret
from services.shared.private_files import ADMIN, access_key
from tests.kvstore.console.visitor import open_visitor


class Dev:
    """A `kvstore dev` with an admin key, which can be started repeatedly on the same data."""

    def __init__(self, path: Path) -> None:
        self.data = path / "data"
        self.base_port = free_base_port()
        access_key(self.data / "access", ADMIN)

    @asynccontextmanager
    async def running(self, *options: str) -> AsyncIterator[Process]:
        paths = "--data-dir", str(self.data), "--admin-key", str(self.data / "access" / ADMIN)
        command = python(CLI_MODULE, "dev", *paths, "--base-port", str(self.base_port), *options)
        with Process(self.data.with_suffix(".log"), command) as process:
            process.wait_for_log("export KVSTORE_URL=")
            yield process
            assert await process.terminate() == 0

    async def try_run(self, *arguments: str) -> tuple[int, str, str]:
        return await run_command(*arguments, "--dev", str(self.data), environment={"KVSTORE_URL": "another:1"})

    async def run(self, *arguments: str) -> str:
        code, out, err = await self.try_run(*arguments)
        assert code == 0, err
        return out.strip()

    def nodes(self) -> dict[str, DevNode]:
        return {node.name: node for node in read_dev_cluster(self.data).nodes}

    def kill(self, name: str, signum: int = signal.SIGKILL) -> None:
        pid = self.nodes()[name].pid
        assert pid is not None
        os.kill(pid, signum)


@pytest.fixture
def dev(tmp_path: Path) -> Dev:
    return Dev(tmp_path)


async def test_readme_commands_work_and_the_new_members_restart(dev: Dev) -> None:
    join, leave, bench = re.findall(
        r"^kvstore (.*) --dev data +# (.*)$", (ROOT / "README.md").read_text(), re.MULTILINE
    )
    async with dev.running():
        await dev.run("put", "greeting", "hello")
        for command, output in (join, leave):
            assert await dev.run(*command.split()) == output
        assert "p99" in await dev.run(bench[0], "--seconds", "0.1")
    async with dev.running("--nodes", "5"):
        assert list(dev.nodes()) == ["n2", "n3", "n4"]
        assert await dev.run("get", "greeting") == "hello"
    assert (dev.data / "n1/META").exists()


async def test_fixed_cluster_refuses_joins_and_leaves(dev: Dev) -> None:
    async with dev.running("--nodes", "1", "--fixed"):
        for command in ("join", "leave n1"):
            assert "members_fixed" in (await dev.try_run(*command.split()))[2]


async def test_dev_option_needs_a_running_supervisor_and_no_conflicting_option(dev: Dev) -> None:
    async with dev.running("--nodes", "1"):
        for command in ("join --name n7", "join --learner", "status --endpoints 127.0.0.1:1"):
            assert (await dev.try_run(*command.split()))[0] == 2
        (dev.data / "access" / ADMIN).write_text(f"{ADMIN}:{new_secret()}")
        assert "valid --admin-key" in (await dev.try_run("get", "key"))[2]
        description = (dev.data / "cluster.json").read_bytes()
    (dev.data / "cluster.json").write_bytes(description)  # as after SIGKILL; another cluster may have the ports now
    assert "dev_not_running" in (await dev.try_run("status"))[2]
    assert "Missing option '--name'" in (await run_command("join"))[2]


async def test_damaged_directory_is_not_mistaken_for_a_new_cluster(dev: Dev) -> None:
    (dev.data / "n4").mkdir()
    (dev.data / "n4/META").write_text("damaged")
    code, out, _ = await run_command("dev", "--data-dir", str(dev.data), "--base-port", str(dev.base_port))
    assert (code, "n4 failed to start: [state_damaged]" in out) == (5, True), out
    assert not (dev.data / "n1").exists()


@pytest.mark.slow
async def test_join_survives_a_timeout_and_a_kill(dev: Dev) -> None:
    async with dev.running("--nodes", "1", "--restart-after", "0"):
        join = asyncio.create_task(dev.try_run("join", "--timeout", "3"))
        await until(lambda: "n2" in dev.nodes())
        dev.kill("n2", signal.SIGSTOP)
        assert "n2 is still joining" in (await join)[2]
        dev.kill("n2")
        await until(lambda: not (dev.data / "n2.joining").exists())
        assert "2 of 2 voters" in await dev.run("health")


@pytest.mark.slow
async def test_ports_are_reused_but_names_are_not(dev: Dev) -> None:
    async with dev.running("--nodes", "1"):
        for number in (*range(2, 10), 11):  # n10 would need the ports of n1
            assert await dev.run("join") == f"n{number} has joined; members: n1, n{number}"
            await dev.run("leave", f"n{number}")
            await until(lambda: list(dev.nodes()) == ["n1"])


@pytest.mark.slow
async def test_node_removed_while_dead_never_restarts(dev: Dev) -> None:
    async with dev.running("--restart-after", "3600") as process:
        dev.kill("n3")
        await dev.run("leave", "n3")
        process.wait_for_log("n3 has left the cluster")
    async with dev.running():
        assert list(dev.nodes()) == ["n1", "n2"]


@pytest.mark.slow
async def test_join_reports_why_it_failed_and_resumes_after_a_restart(dev: Dev) -> None:
    async with dev.running("--nodes", "1"):
        with socket.create_server(("127.0.0.1", dev.base_port + 1)):
            assert "n2 did not join: [address_in_use]" in (await dev.try_run("join"))[2]
    (dev.data / "n3.joining").touch()
    async with dev.running():
        await until(lambda: not (dev.data / "n3.joining").exists())
        assert "2 of 2 voters" in await dev.run("health")


@pytest.mark.slow
@pytest.mark.parametrize("is_inside", [True, False])
async def test_node_joined_by_hand_is_adopted_or_reported(dev: Dev, tmp_path: Path, is_inside: bool) -> None:
    async with dev.running():
        options = {
            "--name": "n4",
            "--data-dir": (dev.data if is_inside else tmp_path) / "n4",
            "--listen": f"127.0.0.1:{dev.base_port + 3}",
            "--client-listen": f"127.0.0.1:{dev.base_port + 13}",
            "--endpoints": read_dev_cluster(dev.data).url,
        }
        command = python(CLI_MODULE, "join", *(f"{name}={value}" for name, value in options.items()))
        with Process(tmp_path / "n4.log", command) as node:
            node.wait_for_log("joined")
            await until(lambda: "n4" in dev.nodes())
    async with dev.running() as process:
        assert dev.nodes()["n4"].starts == is_inside
        assert (f"kvstore leave n4 --dev {dev.data}" in process.log()) != is_inside


@pytest.mark.slow
async def test_console_names_the_key_file_and_outlives_the_nodes(dev: Dev, tmp_path: Path) -> None:
    key_file = dev.data / "access" / ADMIN
    key = key_file.read_text().strip()
    address = f"127.0.0.1:{free_ports(1)[0]}"
    command = python(CLI_MODULE, "console", "--dev", str(dev.data), "--listen", address)
    with Process(tmp_path / "console.log", command) as process:
        process.wait_for_log("Open the console")
        async with open_visitor(f"http://{address}") as visitor:
            assert "No local cluster is running" in (await visitor.open("/sign-in")).text()
            async with dev.running("--nodes", "1"):
                await dev.run("join")
                await dev.run("leave", "n1")
                await visitor.open("/sign-in")
                assert (visitor.texts("#key-file"), visitor.page.select("[name=guest]")) == ([str(key_file)], [])
                assert key.partition(":")[2] not in str(visitor.page)
                await (await visitor.sign_in(key)).wait_for("n2 is the leader")


@pytest.mark.slow
async def test_redis_gateway_accepts_a_first_login_after_its_nodes_have_left(dev: Dev, tmp_path: Path) -> None:
    key_file = dev.data / "access" / ADMIN
    name, _, secret = key_file.read_text().strip().partition(":")
    (port,) = free_ports(1)
    async with dev.running("--nodes", "1"):
        url = f"kvstore://{dev.nodes()['n1'].client_address}?secret_file={key_file}"
        command = python(CLI_MODULE, "redis", "--no-auth", "--endpoints", url, "--listen", f"127.0.0.1:{port}")
        with Process(tmp_path / "gateway.log", command) as gateway:
            gateway.wait_for_log("Redis clients can connect")
            await dev.run("join")
            with Redis(port=port) as anonymous:
                wait_until("the gateway to see n2", lambda: anonymous.wait(1, 1) == 1, [gateway])
            await dev.run("leave", "n1")
            with Redis(port=port, username=name, password=secret) as redis:
                assert redis.set("a", "b")
