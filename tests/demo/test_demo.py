from __future__ import annotations

import asyncio
import json
import os
import re
import secrets
import shutil
import signal
import socket
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, chdir
from pathlib import Path

import aiohttp
import pytest

from bench.rig.cluster import free_base_port, free_ports
from bench.rig.environment import ROOT
from bench.rig.process import Process, python
from bench.rig.shop import (
    SandboxProcess,
    ServiceProcess,
    WorkerProcess,
    sandbox_variables,
)
from demo.launch import claim_data_directory
from demo.page.local_cluster import DemoFailed, LocalCluster, _is_kvstore_process
from services.shared.local_shop import USERS_STORE, LocalStore
from services.shared.private_files import ADMIN, access_key
from services.shared.store.master_keys import MASTER_KEY
from tests.support.length import length

KILL_TO_ORDER_MS_MAX = 3000  # from killing the leader to the next order; twice the documented median


@asynccontextmanager
async def dev_cluster(path: Path, base_port: int, has_keys: bool, nodes: int = 3) -> AsyncIterator[LocalStore]:
    store = LocalStore(path, ",".join(f"127.0.0.1:{base_port + 10 + node}" for node in range(nodes)))
    if has_keys:
        access_key(store.access, ADMIN)
    arguments = ("--admin-key", str(store.access / ADMIN)) if has_keys else ()
    options = ("--nodes", str(nodes), "--data-dir", str(path), "--base-port", str(base_port), "--restart-after", "1")
    with Process(path.with_suffix(".log"), python("kvstore.cli.main", "dev", *options, *arguments)) as dev:
        yield store
        assert await dev.terminate() == 0


async def run_scenario(path: Path, users: str, orders: str, psp: str) -> dict[str, object]:
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", "demo", "scenario", "--json", "--users-url", users,
        "--orders-url", orders, "--psp-url", psp, "--data-dir", str(path / "data"),
        stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.PIPE,
    )  # fmt: skip
    out, err = await process.communicate()
    assert process.returncode == 0, out.decode() + err.decode()
    statistics: dict[str, object] = json.loads(out)
    return statistics


async def check_printed_urls_and_commands(statistics: dict[str, object], users_store: str) -> None:
    """Check that the printed URLs respond and the printed commands work outside the virtual environment."""
    addresses = statistics["addresses"]
    commands = statistics["commands"]
    assert isinstance(addresses, list)
    assert isinstance(commands, list)
    async with aiohttp.ClientSession() as session:
        for address in [*addresses, *(address.removesuffix("/docs") for address in addresses)]:
            async with session.get(address) as response:
                assert (response.status, response.content_type) == (200, "text/html"), address
    *others, create_staff = commands
    email = f"{secrets.token_hex(8)}@example.com"
    create_staff = f"{create_staff.replace('you@example.com', email)} --endpoints '{users_store}'"
    # Otherwise the command would expect the cluster of an earlier `make run` in this checkout.
    create_staff = f"KVSTORE_CLUSTER_FILE=none {create_staff}"
    script = "\n".join([*others, create_staff]).replace("curl -s", "curl -sSf")
    shell = await asyncio.create_subprocess_exec(
        "sh", "-e", "-c", script,
        cwd="/", env={
            "PATH": os.defpath, "STAFF_PASSWORD": secrets.token_hex(12),
            **{name: os.environ[name] for name in MASTER_KEY.values()},
        },
        stdin=asyncio.subprocess.DEVNULL, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.PIPE,
    )  # fmt: skip
    out, err = await shell.communicate()
    assert (shell.returncode, err) == (0, b""), script
    status, *responses, staff = re.split(rb"\n(?={|staff)", out.strip())
    assert b"leader" in status
    assert staff.endswith(email.encode())
    if shutil.which("curl"):
        user, order, placed = map(json.loads, responses)
        assert user["id"] == order["user_id"]
        assert order["id"] != placed["id"]


@pytest.mark.slow
async def test_demo_passes_on_real_processes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Run twice on the same data, with one store per service.

    The second run requires access keys, as `make run` does. Short mode skips the first run.
    """
    base_port = free_base_port()
    orders_port, psp_port = free_ports(2)
    for name, value in sandbox_variables(f"http://127.0.0.1:{psp_port}").items():
        monkeypatch.setenv(name, value)
    data = tmp_path / "data"
    killed_nodes = []
    for directory in (data, tmp_path / "users"):
        directory.mkdir()
    users_port = free_base_port()
    for has_keys in length(short=(True,), long=(False, True)):
        # No service becomes ready until the demo has created the access keys.
        wait_for = "/livez" if has_keys else "/readyz"
        async with (
            dev_cluster(data, base_port, has_keys) as orders_store,
            dev_cluster(data / USERS_STORE, users_port, has_keys, nodes=1) as users_store,
            ServiceProcess(
                "users",
                users_store.url("users"),
                tmp_path / "users",
                f"--orders-url=http://127.0.0.1:{orders_port}",
                wait_for=wait_for,
            ) as users,
            SandboxProcess(tmp_path, orders_port=orders_port, port=psp_port) as psp,
            ServiceProcess(
                "orders",
                orders_store.url("orders"),
                tmp_path,
                f"--users-url={users.url}",
                port=orders_port,
                wait_for=wait_for,
            ) as orders,
            WorkerProcess(orders_store.url("worker"), tmp_path) as worker,
        ):
            statistics = await run_scenario(tmp_path, users.url, orders.url, psp.url)
            assert statistics["passed"] is True
            killed_nodes.append(statistics["killed"])
            assert statistics["new_leader"] != statistics["killed"]
            assert 0 < float(str(statistics["kill_to_order_ms"])) < KILL_TO_ORDER_MS_MAX
            assert float(str(statistics["kill_to_back_ms"])) > 1000
            steps = statistics["steps"]
            assert isinstance(steps, list)
            assert len(steps) == 22 + has_keys
            await check_printed_urls_and_commands(statistics, users_store.url("users"))
            for process in (worker, orders, psp, users):
                assert await process.terminate() == 0
    assert all(killed_nodes)


def test_unrelated_pid_is_not_recognised_as_kvstore() -> None:
    assert not _is_kvstore_process(None)
    assert not _is_kvstore_process(os.getpid())
    assert not _is_kvstore_process(1)
    assert not _is_kvstore_process(2**22 + 1)  # higher than any process id


@pytest.mark.parametrize("content", [None, "", "[]", '{"cluster_id":"x"}', '{"cluster_id":"x","nodes":[{"name":1}]}'])
def test_invalid_cluster_file_is_an_error(tmp_path: Path, content: str | None) -> None:
    if content is not None:
        (tmp_path / "cluster.json").write_text(content)
    with pytest.raises(DemoFailed, match="Start the demo" if content is None else "was not written by"):
        LocalCluster(None, str(tmp_path)).read()  # type: ignore[arg-type]  # reading the file needs no store


@asynccontextmanager
async def running_procfile(path: Path, procfile: str, *arguments: str) -> AsyncIterator[asyncio.subprocess.Process]:
    (path / "Procfile").write_text(procfile)
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", "demo", "--procfile=Procfile", *arguments,
        cwd=path, env=os.environ | {"PYTHONPATH": str(ROOT)},
        stdin=asyncio.subprocess.DEVNULL, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.PIPE,
    )  # fmt: skip
    try:
        yield process
    finally:
        if process.returncode is None:
            process.kill()
        await process.communicate()


async def test_only_the_demo_writes_to_the_terminal_until_ctrl_c(tmp_path: Path) -> None:
    store = "store: echo GET /; exec sleep 600"
    demo = "demo: until test -s data/logs/store.log; do sleep 0.1; done; echo '✓ 1'; exec sleep 600"
    async with running_procfile(tmp_path, f"{store}\n{demo}\n") as process:
        assert process.stdout is not None
        assert (await process.stdout.readline()).startswith(b"Starting")
        assert await process.stdout.readline() == "✓ 1\n".encode()
        assert (tmp_path / "data/logs/store.log").read_bytes() == b"GET /\n"
        process.send_signal(signal.SIGINT)
        rest = await process.stdout.read()  # EOF arrives once every process has exited
        assert await process.wait() == 0
    assert rest.decode().strip() == "Stopped. The same command continues with the same data. `rm -r data` deletes it."


async def test_first_process_to_exit_is_reported_with_its_log_tail(tmp_path: Path) -> None:
    procfile = "users: seq 20; echo 'Error: 127.0.0.1:8001 is in use'; exit 3\ndemo: exec sleep 600\n"
    async with running_procfile(tmp_path, procfile) as process:
        _, err = await process.communicate()
        assert process.returncode == 3
    message = err.decode()
    assert "The process users exited unexpectedly" in message
    assert "data/logs/users.log" in message
    assert "\n20\nError: 127.0.0.1:8001 is in use\n" in message
    assert "\n10\n" not in message


async def test_port_in_use_is_reported_before_anything_starts(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
        async with running_procfile(tmp_path, f"demo: true --port {port}\n") as process:
            assert (await process.communicate())[1].decode().startswith(f"Port {port} is in use")
    assert not (tmp_path / "data/logs").exists()


@pytest.mark.slow
async def test_incompatible_data_directory_gives_one_line_error(tmp_path: Path) -> None:
    async def startup_error(stores: int) -> str:
        async with running_procfile(
            tmp_path, "demo: true\nusers-store: exec sleep 600\n", f"--stores={stores}"
        ) as process:
            return (await process.communicate())[1].decode()

    assert await startup_error(2) == ""
    (tmp_path / "data.old1").mkdir()
    hint = "move it aside with `mv data data.old2`.\n"
    assert await startup_error(1) == f"./data was created with --stores 2: use that again, or {hint}"
    (tmp_path / "data/stores").unlink()
    assert (
        await startup_error(2)
        == f"./data holds files that this demo did not create: run it in another directory, or {hint}"
    )


@pytest.mark.parametrize(
    ("file", "message"), [("data/sales.csv", "did not create"), ("settings.env", "directory of your own shop")]
)
def test_demo_leaves_other_files_alone(tmp_path: Path, file: str, message: str) -> None:
    """It would end with the advice to delete ./data."""
    (tmp_path / "data").mkdir()
    (tmp_path / file).touch()
    with chdir(tmp_path), pytest.raises(SystemExit, match=message):
        claim_data_directory(1)
    assert set(tmp_path.rglob("*")) == {tmp_path / "data", tmp_path / file}
