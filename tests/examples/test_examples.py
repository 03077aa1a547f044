"""Tests that run the programs in `examples/` with the commands in their docstrings."""

from __future__ import annotations

import asyncio
import os
import runpy
import subprocess
import sys
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path
from random import Random

import httpx2
import pytest

import kvstore
from bench.rig.cluster import Cluster, free_ports, until
from bench.rig.patience import PATIENCE_S
from examples import tickets
from tests.examples.programs import EXAMPLES, documented_command, example_process
from tests.support.fakes.gateway import InProcessGateway
from tests.support.stores import embedded_store

HUGE_PRIME = 2**127 - 1  # too large for the example to factorise


async def wait_for_url(url: str) -> None:
    async def responds() -> bool:
        with suppress(httpx2.TransportError):
            async with httpx2.AsyncClient() as client:
                return (await client.get(url)).is_success
        return False

    await until(responds, PATIENCE_S, f"a response from {url}")


# --- a wallet ---------------------------------------------------------------------------------------------------------


def test_wallet_works_and_fits_in_forty_lines(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    text = (EXAMPLES / "wallet.py").read_text(encoding="utf-8")
    assert len(text.splitlines()) <= 40
    assert [word for word in ('b"', ".encode", "json") if word in text] == []
    monkeypatch.chdir(tmp_path)
    wallet = runpy.run_path(str(EXAMPLES / "wallet.py"))
    assert capsys.readouterr().out.splitlines() == [
        "'grace' now has 300 cents",
        "'grace' now has 250 cents",
        "Entry(other='grace', cents=-300)",
        "Entry(other='grace', cents=50)",
    ]
    with wallet["kv"]:
        with pytest.raises(kvstore.OutOfRange):
            wallet["transfer"]("grace", "ada", 251)
        wallet["transfer"]("grace", "ada/x", 1)
        assert wallet["balances"].get_many(["ada", "ada/x", "grace"]) == [750, 1, 249]
        assert len(list(wallet["entries"].scan(prefix="ada"))) == 2


# --- a ticket sale with Flask -----------------------------------------------------------------------------------------


async def test_ticket_sale_runs_under_flask(tmp_path: Path) -> None:
    (port,) = free_ports(1)
    url = f"http://127.0.0.1:{port}/orders"
    with example_process([*documented_command("tickets.py", "flask"), "--port", str(port)], tmp_path):
        await wait_for_url(url)
        async with httpx2.AsyncClient() as client:
            assert (await client.put(f"{url}/A17", data={"buyer": "Ada"})).status_code == 201
            assert (await client.get(url)).json() == {"orders": [{"number": "A17", "buyer": "Ada"}], "next": None}


def test_no_ticket_is_sold_twice(tmp_path: Path) -> None:
    with kvstore.open_embedded_sync(tmp_path / "data") as kv:
        app = tickets.create_app(kv)

        def buy(number: int) -> int:
            return app.test_client().put(f"/orders/{number:03}", data={"buyer": "Ada"}).status_code

        with ThreadPoolExecutor(8) as pool:
            codes = list(pool.map(buy, range(tickets.TICKETS + 10)))
        assert (codes.count(201), codes.count(409)) == (tickets.TICKETS, 10)
        client = app.test_client()
        pages = [client.get("/orders").get_json()]
        while pages[-1]["next"] is not None:
            pages.append(client.get("/orders", query_string={"cursor": pages[-1]["next"]}).get_json())
        order_numbers = [int(order["number"]) for page in pages for order in page["orders"]]
        assert client.get("/orders?cursor=nonsense").status_code == 400
        assert order_numbers == [number for number, code in enumerate(codes) if code == 201]


def test_order_retried_after_lost_response_sells_one_ticket(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with kvstore.open_embedded_sync(tmp_path / "data") as kv:
        client = tickets.create_app(kv).test_client()
        txn = kv.txn

        def lose_response(**arguments: list[kvstore.Operation]) -> None:
            txn(**arguments)  # type: ignore[arg-type]
            raise kvstore.OutcomeUnknown("no response in time")

        with monkeypatch.context() as patched:
            patched.setattr(kv, "txn", lose_response)
            assert client.put("/orders/A17", data={"buyer": "Ada"}).status_code == 503
        assert client.put("/orders/A17", data={"buyer": "Ada"}).status_code == 200
        assert client.put("/orders/A17", data={"buyer": "Grace"}).status_code == 409
        assert kv.add(tickets.SOLD, 0).value == 1


# --- short links with FastAPI -----------------------------------------------------------------------------------------


async def test_short_links_run_under_uvicorn(tmp_path: Path) -> None:
    (port,) = free_ports(1)
    url = f"http://127.0.0.1:{port}"
    with example_process([*documented_command("links.py", "uvicorn"), "--port", str(port)], tmp_path):
        await wait_for_url(f"{url}/links")
        async with httpx2.AsyncClient(base_url=url) as client:
            link = {"url": "https://www.python.org/", "days": 30}
            for _ in range(2):  # the request is idempotent
                assert (await client.put("/links/py", json=link)).json() == link
            assert (await client.put("/links/py", json=link | {"days": None})).status_code == 409
            assert (await client.get("/py")).headers["location"] == link["url"]
            assert (await client.get("/links")).json() == {"links": {"py": link}, "next": None}
            assert (await client.get("/links?cursor=nonsense")).status_code == 400
            assert (await client.get("/pie")).status_code == 404


# --- a Redis application ----------------------------------------------------------------------------------------------


async def test_redis_application_runs_against_gateway(tmp_path: Path) -> None:
    redis_port, port = free_ports(2)
    url = f"http://127.0.0.1:{port}"
    async with embedded_store(tmp_path / "data") as kv:
        gateway = InProcessGateway(kv, Random(1))
        await gateway.start(f"127.0.0.1:{redis_port}")
        with gateway.connected() as redis:
            await redis.run((b"HSET", b"user:1", b"name", b"Ada", b"city", b"London"))
            await redis.run((b"HSET", b"order:7", b"user", b"1"))
        flask = [*documented_command("plain_redis.py", "flask"), "--port", str(port)]
        with example_process(flask, tmp_path, REDIS_PORT=str(redis_port)):
            await wait_for_url(f"{url}/user/1")
            async with httpx2.AsyncClient(base_url=url) as client:
                assert (await client.get("/user/1")).json() == {"name": "Ada", "city": "London"}
                assert (await client.get("/order/7")).json() == {"user": "1"}
                assert (await client.get("/order/8")).status_code == 404
        await gateway.stop()


# --- multi-process examples -------------------------------------------------------------------------------------------


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[Cluster]:
    async with Cluster(tmp_path, nodes=1) as cluster:
        yield cluster


async def test_worker_processes_jobs_and_releases_them_on_sigterm(cluster: Cluster, tmp_path: Path) -> None:
    environment = {"KVSTORE_URL": cluster.endpoints}
    work, add, show = (
        documented_command("worker.py", f"python examples/worker.py {word}") for word in ("work", "add", "show")
    )

    async def run_python(*arguments: str) -> str:
        run = partial(subprocess.run, capture_output=True, text=True, check=True, timeout=PATIENCE_S)
        return (await asyncio.to_thread(run, [sys.executable, *arguments], env=os.environ | environment)).stdout

    async with cluster.client() as kv:
        numbers = kv.queue("numbers", int)
        with example_process(work, tmp_path, **environment) as process:
            await run_python(*add[1:], "0", str(HUGE_PRIME))

            async def only_prime_remains() -> bool:
                return await numbers.counts() == (1, 0, 1)

            await until(only_prime_remains, PATIENCE_S, "two results and a dead letter")
            assert await process.terminate() == 0
        assert (await kv.range(prefix="_queue/numbers/worker/")).count == 0
    assert (await run_python(*show[1:])).splitlines() == [
        "360 = 2 * 2 * 2 * 3 * 3 * 5",
        "600851475143 = 71 * 839 * 1471 * 6857",
        "0 has failed: The number must be at least 2",
        "2 done, 1 to do",
    ]


async def test_new_leader_takes_over_when_leader_dies(cluster: Cluster, tmp_path: Path) -> None:
    def candidate_command(name: str) -> list[str]:
        return [*documented_command("leader.py", "python")[:2], name]

    async with cluster.client() as kv, kv.watch(b"clock/now") as clock:

        async def wait_for_tick_from(name: bytes) -> None:
            async with asyncio.timeout(PATIENCE_S):
                async for tick in clock:
                    if tick.record is not None and tick.record.value.endswith(b" by " + name):
                        return

        with example_process(candidate_command("ada"), tmp_path, KVSTORE_URL=cluster.endpoints) as ada:
            await wait_for_tick_from(b"ada")
            with example_process(candidate_command("grace"), tmp_path, KVSTORE_URL=cluster.endpoints):
                ada.kill()
                await wait_for_tick_from(b"grace")
