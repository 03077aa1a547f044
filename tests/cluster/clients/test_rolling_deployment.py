"""A service's second version, which has a new field, starts beside the first under load."""

from __future__ import annotations

import asyncio
from collections import Counter
from contextlib import suppress
from pathlib import Path

import aiohttp

from bench.rig.cluster import Cluster, free_ports, until
from bench.rig.patience import PATIENCE_S
from bench.rig.process import Process, python
from tests.cluster.programs.user_service import NewUser

REQUESTS_AFTER_DEPLOYMENT = 30  # for each visitor
# Visitors compete for a record only through transactions, because a plain get and put is not atomic.
VISITORS = [("transaction", f"shared-{number % 2}") for number in range(6)] + [("plain", "ada"), ("plain", "bob")]


async def wait_until_listening(http: aiohttp.ClientSession, port: int) -> None:
    async def responds() -> bool:
        with suppress(aiohttp.ClientConnectionError):
            async with http.get(f"http://127.0.0.1:{port}/"):
                return True
        return False

    await until(responds, PATIENCE_S, "the service")


async def test_no_request_fails_and_no_field_is_lost(tmp_path: Path) -> None:
    ports = dict(zip(("old", "new"), free_ports(2), strict=True))
    served = Counter[tuple[str, str]]()
    is_deployed = asyncio.Event()

    async with Cluster(tmp_path) as cluster, aiohttp.ClientSession() as http:

        def service(version: str) -> Process:
            command = python("tests.cluster.programs.user_service", version, cluster.endpoints, str(ports[version]))
            return Process(tmp_path / f"{version}.log", command)

        async def request(version: str, method: str, name: str) -> None:
            async with http.post(f"http://127.0.0.1:{ports[version]}/{method}/{name}") as response:
                assert response.status == 200, f"the {version} version failed a {method} request"
            served[version, name] += 1

        async def visit(method: str, name: str) -> None:
            while not is_deployed.is_set():
                await request("old", method, name)
            for version in ("new", "old") * (REQUESTS_AFTER_DEPLOYMENT // 2):
                await request(version, method, name)

        with service("old"):
            await wait_until_listening(http, ports["old"])
            with service("new"):
                async with asyncio.TaskGroup() as visitors:
                    for method, name in VISITORS:
                        visitors.create_task(visit(method, name))
                    await wait_until_listening(http, ports["new"])
                    is_deployed.set()

        async with cluster.client() as kv:
            stored = {item.key: item.value async for item in kv.collection("users", NewUser).scan()}
    assert stored == {
        name: NewUser(visits=served["old", name] + served["new", name], new_visits=served["new", name])
        for _, name in VISITORS
    }
