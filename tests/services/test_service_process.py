"""Tests for the startup and shutdown of real service processes, and for the commands of `python -m services`."""

from __future__ import annotations

import asyncio
import json
import os
import signal
from pathlib import Path

import aiohttp
import pytest

from bench.rig.cluster import Cluster, free_ports, until
from bench.rig.patience import PATIENCE_S
from bench.rig.shop import ServiceProcess, command
from services.users.authentication.signing_keys import SigningKeys

pytestmark = pytest.mark.integration

PASSWORD = "correct horse battery staple"


async def test_sigterm_lets_running_requests_finish(tmp_path: Path) -> None:
    async with (
        Cluster(tmp_path, nodes=1) as cluster,
        ServiceProcess("users", cluster.endpoints, tmp_path) as users,
        aiohttp.ClientSession() as session,
    ):

        async def register(number: int) -> int:
            body = {"email": f"a{number}@example.com", "password": PASSWORD, "name": "Ada", "age": 36}
            async with session.post(f"{users.url}/v1/users", json=body) as response:
                return response.status

        # Hashing a password takes about 25 ms, so the other requests are still in flight when the first completes.
        tasks = [asyncio.ensure_future(register(number)) for number in range(16)]
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        code = await users.terminate()
        assert [await task for task in tasks] == [201] * 16
        assert code == 0
        log = [json.loads(line) for line in users.log().splitlines()]
        events = [line["event"] for line in log if line["event"] != "request"]
        assert events == ["listening", "cannot determine client addresses", "stopping", "stopped"]
        assert all(line["service"] == "users" for line in log)
        requests = [line for line in log if line["event"] == "request" and line["path"] == "/v1/users"]
        assert len(requests) == 16
        assert PASSWORD not in users.log()


async def test_service_without_store_is_live_but_not_ready(tmp_path: Path) -> None:
    (closed_port,) = free_ports(1)
    async with (
        ServiceProcess("orders", f"127.0.0.1:{closed_port}", tmp_path, wait_for="/livez") as orders,
        aiohttp.ClientSession() as session,
    ):
        async with session.get(f"{orders.url}/readyz") as response:
            assert response.status == 503
            assert (await response.json(content_type=None))["code"] == "store_unavailable"
            assert response.headers["Retry-After"] == "1"
        assert await orders.terminate() == 0


@pytest.mark.slow
async def test_port_in_use_is_an_error(tmp_path: Path) -> None:
    (closed_port,) = free_ports(1)
    async with ServiceProcess("orders", f"127.0.0.1:{closed_port}", tmp_path, wait_for="/livez") as orders:
        port = orders.url.rpartition(":")[2]
        code, output = await command("orders", "--port", port, "--endpoints", f"127.0.0.1:{closed_port}")
    assert code == 1
    assert "[address_in_use]" in output


def child_pids(pid: int) -> list[int]:
    return [int(child) for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()]


def is_alive(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()[0] != b"Z"
    except OSError:
        return False


@pytest.mark.slow
async def test_workers_share_port_and_metrics_and_are_respawned(tmp_path: Path) -> None:
    (metrics_port,) = free_ports(1)
    options = ("--workers", "3", "--metrics-port", str(metrics_port))
    async with (
        Cluster(tmp_path, nodes=1) as cluster,
        ServiceProcess("orders", cluster.endpoints, tmp_path, *options) as orders,
    ):
        parent = orders.pid

        async def fetch(url: str) -> str:
            async with aiohttp.ClientSession() as session, session.get(url) as response:
                assert response.status == 200
                return await response.text()

        async def all_up() -> bool:
            return orders.log().count('"listening"') >= 6  # on two ports each

        await until(all_up, PATIENCE_S, "three workers")
        initial_pids = child_pids(parent)
        assert len(initial_pids) == 3
        for _ in range(30):
            await fetch(f"{orders.url}/livez")

        async def all_counted() -> bool:
            lines = (await fetch(f"http://127.0.0.1:{metrics_port}/metrics")).splitlines()
            samples = [line for line in lines if line.startswith("http_request_seconds_count") and "/livez" in line]
            return any(float(line.split()[-1]) >= 30 for line in samples)

        await until(all_counted, PATIENCE_S, "metrics aggregated across workers")

        os.kill(initial_pids[0], signal.SIGKILL)

        async def is_replaced() -> bool:
            pids = child_pids(parent)
            return len(pids) == 3 and initial_pids[0] not in pids and orders.log().count('"listening"') >= 8

        await until(is_replaced, PATIENCE_S, "a replacement worker")
        final_pids = child_pids(parent)
        assert await orders.terminate() == 0
        assert not any(is_alive(pid) for pid in final_pids)


@pytest.mark.slow
async def test_workers_exit_with_their_supervisor(tmp_path: Path) -> None:
    (closed_port,) = free_ports(1)
    endpoints = f"127.0.0.1:{closed_port}"
    async with ServiceProcess("orders", endpoints, tmp_path, "--workers", "2", wait_for="/livez") as orders:
        workers = child_pids(orders.pid)
        port = orders.url.rpartition(":")[2]
        code, output = await command("orders", "--port", port, "--endpoints", endpoints, "--workers", "2")
        assert (code, "[address_in_use]" in output) == (1, True)
        orders.kill()

        async def all_exited() -> bool:
            return not any(is_alive(pid) for pid in workers)

        await until(all_exited, PATIENCE_S, "all workers to exit")


@pytest.mark.parametrize(
    ("service", "option"),
    [
        ("users", "--host=0.0.0.0"),
        ("orders", "--host=0.0.0.0"),
        ("orders", "--users-url=http://users.example"),
        ("pages", "--users-url=http://10.0.0.7:8001"),
    ],
)
async def test_non_loopback_address_requires_insecure_flag(service: str, option: str) -> None:
    code, output = await command(service, option, "--port", "0")
    assert code == 1
    assert "[address_not_loopback]" in output
    assert "--insecure" in output


@pytest.mark.slow
@pytest.mark.parametrize("option", ["--workers=1", "--workers=2"])
async def test_metrics_port_must_differ_from_service_port(option: str) -> None:
    code, output = await command("orders", "--port", "8002", "--metrics-port", "8002", option)
    assert (code, "choose a different --metrics-port" in output) == (1, True)


@pytest.mark.slow
@pytest.mark.parametrize("endpoints", ["", "nonsense", "127.0.0.1:99999"])
async def test_invalid_endpoints_are_rejected(endpoints: str) -> None:
    code, output = await command("orders", "--port", "0", "--endpoints", endpoints)
    assert code == 1
    assert "Traceback" not in output


@pytest.mark.slow
async def test_staff_and_key_management_commands(tmp_path: Path) -> None:
    async with (
        Cluster(tmp_path, nodes=1) as cluster,
        ServiceProcess("users", cluster.endpoints, tmp_path) as users,
        aiohttp.ClientSession() as session,
    ):
        create = ["create-staff", "--endpoints", cluster.endpoints, "--email", "boss@example.com"]

        async def sign_in(password: str) -> int:
            body = {"email": "boss@example.com", "password": password}
            async with session.post(f"{users.url}/v1/sessions", json=body) as response:
                return response.status

        code, output = await command(*create, "--password-stdin", stdin="short\n")
        assert (code, "8 to 128" in output) == (1, True)
        code, output = await command(*create, "--password-stdin", stdin="password\n")
        assert (code, "[common_password]" in output) == (1, True)
        code, output = await command(*create, "--password-stdin", stdin=f"{PASSWORD}\n")
        assert code == 0, output
        assert await sign_in(PASSWORD) == 201
        code, output = await command(*create, STAFF_PASSWORD="another good password")
        assert (code, "[email_taken]" in output) == (1, True)
        code, output = await command(*create, "--replace", STAFF_PASSWORD="another good password")
        assert code == 0, output
        assert await sign_in(PASSWORD) == 401
        assert await sign_in("another good password") == 201
        async with cluster.client() as store:
            (record,) = (await store.range(prefix=b"users/user/")).records
        assert json.loads(record.value)["role"] == "staff"
        code, output = await command(*create, "--replace", "--role", "admin", STAFF_PASSWORD="another good password")
        assert (code, "admin account" in output) == (0, True), output
        code, output = await command(*create, "--replace", STAFF_PASSWORD="another good password")
        assert (code, "[last_admin]" in output) == (1, True)
        reset = ("users", "reset-second-factor", "--endpoints", cluster.endpoints, "--email", "nobody@example.com")
        assert "No account has this email" in (await command(*reset))[1]
        assert (await command("rotate-keys", "--endpoints", cluster.endpoints))[0] == 0
        async with cluster.client() as store:
            assert len((await SigningKeys(store).published()).keys) == 3
            entries = (await store.range(prefix=b"users/audit/entry/")).records
        assert json.loads(entries[0].value)["action"] == "signing_keys_rotated"
        keys = f"{'new' * 11} {os.environ['USERS_MASTER_KEY']}"
        code, output = await command(
            "users", "rotate-master-key", "--endpoints", cluster.endpoints, USERS_MASTER_KEY=keys
        )
        assert (code, "Keep the old key" in output) == (0, True), output
        code, output = await command(
            "users", "--port=0", "--orders-url=", "--endpoints", cluster.endpoints, USERS_MASTER_KEY="another" * 5
        )
        assert (code, "[wrong_master_key]" in output) == (1, True), output
        code, output = await command("users", "--endpoints", cluster.endpoints, "--trusted-proxy", "nowhere")
        assert (code, "nowhere" in output) == (1, True), output
        code, output = await command("users", "--endpoints", cluster.endpoints, MAIL_URL="smtp://mail.example")
        assert (code, "[bad_mail_url]" in output) == (1, True), output
