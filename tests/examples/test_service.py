"""`examples/service.py`, and its handler for orders on other frameworks."""

from __future__ import annotations

import asyncio
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager
from dataclasses import dataclass
from typing import Annotated
from uuid import uuid4

import aiohttp
import flask
import pytest
from fastapi import FastAPI, Header, HTTPException
from fastapi.testclient import TestClient

import kvstore
from bench.rig.cluster import Cluster, free_ports, run_command
from bench.rig.patience import PATIENCE_S
from tests.examples.programs import EXAMPLES, documented_command, example_process

pytestmark = pytest.mark.integration

STOCK = 150
REQUESTS = 200


def test_service_has_about_seventy_lines_of_code():
    code = (EXAMPLES / "service.py").read_text(encoding="utf-8").split('"""', 2)[2]
    assert len([line for line in code.splitlines() if line]) <= 70


@asynccontextmanager
async def running_services(cluster, directory, count):
    """Yield an HTTP session for each copy of the example."""
    async with AsyncExitStack() as stack:
        sessions = []
        for port in free_ports(count):
            argv = [*documented_command("service.py", "python")[:2], str(port)]
            process = stack.enter_context(example_process(argv, directory, KVSTORE_URL=cluster.endpoints))
            await asyncio.to_thread(process.wait_for_port, port)
            sessions.append(await stack.enter_async_context(aiohttp.ClientSession(f"http://127.0.0.1:{port}")))
        yield sessions


async def send(session, method, path, body=None, key=None):
    """Return the status and body of the first response that does not ask for a repeat."""
    headers = {} if key is None else {"Idempotency-Key": key}
    async with asyncio.timeout(PATIENCE_S):
        while True:
            async with session.request(method, path, json=body, headers=headers) as response:
                if response.status != 503:
                    return response.status, await (response.json() if response.ok else response.text())


async def test_two_copies_place_each_order_once_through_a_leader_kill(tmp_path):
    async with Cluster(tmp_path) as cluster, running_services(cluster, tmp_path, 2) as copies, cluster.client() as kv:
        await kv.put(("stock", "cup"), str(STOCK))
        _, user = await send(copies[0], "POST", "/user", {"name": "Ada", "email": "ada@example.com"})
        order = {"user": user["id"], "product": "cup", "quantity": 1}
        slots = asyncio.Semaphore(20)

        async def order_twice(number):
            async with slots:
                if number == STOCK // 2:
                    cluster.kill(await cluster.leader())
                first, second = await asyncio.gather(
                    *(send(copy, "POST", "/order", order, str(number)) for copy in copies)
                )
            assert first == second
            return first

        responses = await asyncio.gather(*map(order_twice, range(REQUESTS)))
        assert Counter(status for status, _ in responses) == {201: STOCK, 409: REQUESTS - STOCK}
        assert await asyncio.gather(*map(order_twice, range(10))) == responses[:10]  # although it is sold out
        listed = []
        query = ""
        while query != "?cursor=None":
            _, page = await send(copies[1], "GET", f"/user/{user['id']}/orders{query}")
            listed += page["orders"]
            query = f"?cursor={page['cursor']}"
        assert sorted(listed) == sorted(body["id"] for status, body in responses if status == 201)
        assert (await kv.get(("stock", "cup"))).text == "0"


async def test_documented_steps_and_bad_requests(tmp_path):
    async with Cluster(tmp_path, nodes=1) as cluster, running_services(cluster, tmp_path, 1) as (service,):
        await run_command(*documented_command("service.py", "kvstore put")[1:], "--endpoints", cluster.endpoints)
        ada = {"name": "Ada", "email": "ada@example.com"}
        _, user = await send(service, "POST", "/user", ada)
        assert await send(service, "GET", f"/user/{user['id']}") == (200, ada)
        assert await send(service, "POST", "/user", ada) == (409, "not_unique")
        order = {"user": user["id"], "product": "cup", "quantity": 2}
        _, placed = await send(service, "POST", "/order", order, "1")
        assert await send(service, "GET", f"/order/{placed['id']}") == (200, order)
        for change, key, status in [
            ({"quantity": 1}, "1", 422),
            ({}, "2", 409),
            ({"product": "sofa"}, "2", 409),
            ({"user": "nobody"}, "2", 404),
            ({"quantity": -1}, "2", 422),
            ({"product": "x" * 5000}, "2", 422),
            ({}, "x" * 5000, 422),
            ({}, None, 400),
        ]:
            assert (await send(service, "POST", "/order", order | change, key))[0] == status
        assert (await send(service, "GET", "/order/none"))[0] == 404
        assert (await send(service, "GET", f"/user/{user['id']}/orders?cursor=junk"))[0] == 422


async def take_one(txn) -> str:
    txn.add("taken", 1)
    return uuid4().hex


async def test_calls_whose_outcome_is_unknown_are_repeated_safely(tmp_path):
    async with Cluster(tmp_path) as cluster, cluster.client() as first, cluster.client() as second:
        await asyncio.gather(first.put("taken", "0"), second.put("taken", "0"))
        calls = [(kv, f"order-{number}") for number in range(50) for kv in (first, second)]
        for name in cluster.nodes:
            cluster.pause(name)
        failures = await asyncio.gather(
            *(kv.run_transaction(take_one, once=key, timeout=0.5) for kv, key in calls), return_exceptions=True
        )
        assert {type(failure) for failure in failures} == {kvstore.OutcomeUnknown}
        for name in cluster.nodes:
            cluster.resume(name)
        results = await asyncio.gather(*(kv.run_transaction(take_one, once=key) for kv, key in calls))
        assert results[0::2] == results[1::2]
        assert (await first.get("taken")).text == "50"


# --- the same handler on other frameworks -----------------------------------------------------------------------------


@dataclass
class Order:
    user: str
    product: str
    quantity: int


def write_order(kv, txn, order):
    order_id = uuid4().hex
    kv.collection("stock", int).within(txn).add(order.product, -order.quantity, min=0)
    kv.collection("orders", Order).within(txn).put(order_id, order)
    return order_id


def build_apps(blocking, asynchronous):
    """Return a Flask application and a FastAPI one, which has both kinds of endpoint."""

    def place(txn, order: Order) -> str:
        assert blocking.collection("users", str).within(txn).get(order.user)
        return write_order(blocking, txn, order)

    async def place_async(txn, order: Order) -> str:
        assert await asynchronous.collection("users", str).within(txn).get(order.user)
        return write_order(asynchronous, txn, order)

    flask_app = flask.Flask(__name__)
    fast_app = FastAPI()

    @flask_app.post("/flask")
    def order_in_flask():
        order = Order(**flask.request.json)
        key = flask.request.headers["Idempotency-Key"]
        try:
            return {"id": blocking.run_transaction(place, order, once=(order.user, key))}
        except kvstore.OutOfRange:
            return {}, 409

    @fast_app.post("/def")
    def order_in_thread(order: Order, idempotency_key: Annotated[str, Header()]):
        try:
            return {"id": blocking.run_transaction(place, order, once=(order.user, idempotency_key))}
        except kvstore.OutOfRange:
            raise HTTPException(409) from None

    @fast_app.post("/async-def")
    async def order_on_loop(order: Order, idempotency_key: Annotated[str, Header()]):
        try:
            return {"id": await asynchronous.run_transaction(place_async, order, once=(order.user, idempotency_key))}
        except kvstore.OutOfRange:
            raise HTTPException(409) from None

    return flask_app, fast_app


@pytest.mark.parametrize("paths", [["/flask"], ["/def"], ["/async-def"], ["/flask", "/def", "/async-def"]], ids=str)
def test_ten_buyers_of_four_seats_on_an_embedded_store(tmp_path, paths):
    with ExitStack() as stack:
        kv = stack.enter_context(kvstore.open_embedded_sync(tmp_path, timeout_s=PATIENCE_S))
        asynchronous = kvstore.open_embedded(tmp_path, timeout_s=PATIENCE_S)
        flask_app, fast_app = build_apps(kv, asynchronous)
        fast_client = stack.enter_context(TestClient(fast_app))
        stack.enter_context(fast_client.portal.wrap_async_context_manager(asynchronous))
        kv.collection("stock", int).put("seat", 4)
        kv.collection("users", str).put_many({f"user-{number}": "name" for number in range(10)})

        def buy(attempt):
            path = paths[attempt // 3 % len(paths)]
            client = flask_app.test_client() if path == "/flask" else fast_client
            order = {"user": f"user-{attempt // 3}", "product": "seat", "quantity": 1}
            response = client.post(path, json=order, headers={"Idempotency-Key": "1"})
            body = response.json if path == "/flask" else response.json()
            return order["user"], response.status_code, body.get("id")

        with ThreadPoolExecutor(10) as pool:
            outcomes = set(pool.map(buy, range(30)))
        assert Counter(status for _, status, _ in outcomes) == {200: 4, 409: 6}
        stored = {(item.value.user, 200, item.key) for item in kv.collection("orders", Order).scan()}
        assert stored == {outcome for outcome in outcomes if outcome[1] == 200}
        assert kv.collection("stock", int).get("seat") == 0
