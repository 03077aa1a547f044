"""The peer's order services keep the promises for which they are compared with ours. Uses its own PostgreSQL."""

from __future__ import annotations

import asyncio
import os
import tempfile
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import asyncpg
import msgspec
import pytest
from fastapi import FastAPI, Request, Response
from httpx2 import ASGITransport, AsyncClient
from httpx2 import Response as Reply

from bench.common.results import BenchError
from bench.peers import postgres_server
from bench.peers.postgres_server import PostgresServer
from bench.peers.web import fastapi, orders, sale, sales, worker
from bench.peers.web.orders import Line, Orders, Placement
from bench.web.websystem import PRICE, SKU, STOCK
from services.shared.store.ids import Ids, now_ms
from services.shared.store.sealing import KEY_BYTES, DataKey
from tests.bench.test_http import RING, Clock, header
from tests.support.shop.psp import Psp, a_payment


def _is_installed() -> bool:
    try:
        postgres_server.program("postgres")
    except BenchError:
        return False
    return True


pytestmark = pytest.mark.skipif(not _is_installed(), reason="PostgreSQL is not installed: make bench-deps")


@pytest.fixture(scope="module")
def database() -> Iterator[PostgresServer]:
    # Not in pytest's own directory: for root, PostgreSQL runs as another user, who must be able to read it.
    with tempfile.TemporaryDirectory(prefix="kvstore-test-") as name:
        os.chmod(name, 0o711)
        (Path(name) / "p").mkdir()
        server = PostgresServer()
        try:
            server.start(Path(name) / "p")
            yield server
        finally:
            server.stop()


@pytest.fixture
async def pool(database: PostgresServer) -> AsyncIterator[Any]:
    dsn = fastapi.dsn(database.directory)
    async with asyncpg.create_pool(dsn, min_size=1, connection_class=orders.PlainConnection) as made:
        await made.execute(f"DROP SCHEMA public CASCADE; CREATE SCHEMA public; {fastapi.schema(RING)}")
        yield made


async def place(to: Orders, key: str | None, quantity: int = 1, sku: str = SKU, token: str | None = None) -> Response:
    token = header(Clock()) if token is None else token
    headers = [(b"authorization", token.encode()), *([(b"idempotency-key", key.encode())] if key else [])]
    request = Request({"type": "http", "headers": headers})
    return await to.place(request, Placement(lines=[Line(sku=sku, quantity=quantity)]))


def body(answer: Response) -> Any:
    return msgspec.json.decode(bytes(answer.body))


async def stock(pool: Any) -> tuple[int, int]:
    return tuple(await pool.fetchrow("SELECT on_hand, reserved FROM stock WHERE sku = $1", SKU))  # type: ignore[return-value]


async def rows(pool: Any) -> list[int]:
    tables = ("orders", "order_event", "job", "idempotency")
    return [await pool.fetchval(f"SELECT count(*) FROM {table}") for table in tables]


async def test_an_order_is_placed_once(pool: Any) -> None:
    service = Orders(pool)
    on_hand, reserved = await stock(pool)
    before = await rows(pool)
    first = await place(service, "once", 2)
    assert first.status_code == 201
    assert body(first)["total"] == 2 * PRICE
    assert first.headers["location"] == f"/v1/orders/{body(first)['id']}"
    # Repeated in the same process, in another one, and at the same time.
    others = await asyncio.gather(*(place(Orders(pool), "once", 2) for _ in range(5)), place(service, "once", 2))
    for other in others:
        assert (other.status_code, other.body) == (201, first.body)
        assert other.headers["idempotent-replayed"] == "true"
    assert (await place(service, "once", 3)).status_code == 422
    assert await stock(pool) == (on_hand - 2, reserved + 2)
    assert await rows(pool) == [count + 1 for count in before]


async def test_a_refused_order_changes_nothing_and_is_remembered(pool: Any) -> None:
    service = Orders(pool)
    level = await stock(pool)
    await pool.execute("UPDATE stock SET on_hand = 3 WHERE sku = $1", SKU)
    orders_before = await pool.fetchval("SELECT count(*) FROM orders")
    short = await place(service, "short", 4)
    assert (short.status_code, body(short)["code"]) == (409, "insufficient_stock")
    await pool.execute("UPDATE stock SET on_hand = $2, reserved = $3 WHERE sku = $1", SKU, *level)
    assert (await place(service, "short", 4)).status_code == 409
    unknown = await place(service, "unknown", sku="none")
    assert (unknown.status_code, body(unknown)["code"]) == (422, "unknown_product")
    assert (await place(service, None)).status_code == 400
    assert (await place(service, "a key")).status_code == 400
    assert (await place(service, "token", token="Bearer x")).status_code == 401
    assert await stock(pool) == level
    assert await pool.fetchval("SELECT count(*) FROM orders") == orders_before


async def test_a_price_that_changed_is_read_again(pool: Any) -> None:
    service = Orders(pool)
    assert (await place(service, "old-price")).status_code == 201
    await pool.execute("UPDATE product SET price = price + 5, version = version + 1 WHERE sku = $1", SKU)
    response = await place(service, "new-price")
    assert (response.status_code, body(response)["total"]) == (201, PRICE + 5)
    await pool.execute("UPDATE product SET price = price - 5, version = version + 1 WHERE sku = $1", SKU)


async def test_an_id_that_another_process_has_used_is_drawn_again(pool: Any) -> None:
    service, other = Orders(pool), Orders(pool)
    taken = body(await place(other, "first-id"))["id"]
    service._ids = Ids(clock_ms=lambda: 0)  # behind the last id, so it counts up from there
    service._ids._last = taken - 1
    response = await place(service, "second-id")
    assert (response.status_code, body(response)["id"]) == (201, taken + 1)


async def test_the_product_is_on_sale(pool: Any) -> None:
    assert await stock(pool) == (STOCK, 0)


# --- the sale ---------------------------------------------------------------------------------------------------------

ADDRESS = {"name": "Ada", "line1": "12 Bell Yard", "city": "London", "postal_code": "WC2A 2JR", "country": "GB"}
KEY = DataKey(0, bytes(KEY_BYTES))
AFTER_EXPIRY_MS = 2 * orders.EXPIRY_MS


class Peer:
    def __init__(self, server: PostgresServer, pool: Any, psp: Psp, client: AsyncClient) -> None:
        self.server, self.pool, self.psp, self.client = server, pool, psp, client
        self.worker = worker.Worker(pool, psp.provider)

    async def order(self, key: str, token: str = "", quantity: int = 1) -> Reply:
        body = {"lines": [{"sku": SKU, "quantity": quantity}], "ship_to": ADDRESS}
        return await self._post("/v1/orders", key, {**body, "payment": {"token": token}} if token else body)

    async def pay(self, order: Reply, key: str) -> Reply:
        return await self._post(f"{order.headers['location']}/payments", key, {"token": "tok_ok"})

    async def state(self, order: Reply) -> str:
        return str((await self.client.get(order.headers["location"])).json()["state"])

    async def work(self, later_ms: int = 0) -> None:
        """Do the jobs that are due at that time from now."""
        async with asyncio.TaskGroup() as group:
            await self.worker.claim(group, now_ms() + later_ms)

    async def audit(self, paid: int) -> None:
        await sale.audit(self.server, self.psp.provider, paid)

    async def _post(self, path: str, key: str, body: object) -> Reply:
        return await self.client.post(path, json=body, headers={"Idempotency-Key": key})


@pytest.fixture
async def peer(database: PostgresServer, pool: Any, tmp_path: Path) -> AsyncIterator[Peer]:
    async with Psp(tmp_path, settle_ms=600_000) as psp:
        await pool.execute(sale.SCHEMA.read_text())
        app = FastAPI()
        sales.add_routes(app, sales.Sales(pool, KEY, psp.provider))
        headers = {"Authorization": header(Clock())}
        async with AsyncClient(transport=ASGITransport(app), base_url="http://peer", headers=headers) as client:
            yield Peer(database, pool, psp, client)


async def test_each_order_of_a_batch_gets_its_own_answer_and_one_charge(peer: Peer) -> None:
    await peer.pool.execute("UPDATE stock SET on_hand = 10")
    plain, unpaid = await asyncio.gather(peer.order("plain", "tok_ok"), peer.order("unpaid"))
    first, copy, short = await asyncio.gather(*(peer.order("twice", "tok_ok") for _ in "12"), peer.order("9", "", 9))
    assert [one.status_code for one in (plain, unpaid, first, copy, short)] == [201, 201, 201, 201, 409]
    assert first.content == copy.content
    await peer.pool.execute(f"UPDATE stock SET on_hand = on_hand + {STOCK - 10}")
    paid = await asyncio.gather(peer.pay(unpaid, "a"), peer.pay(unpaid, "a"), peer.pay(plain, "b"))
    assert [one.status_code for one in paid] == [201, 201, 409]
    await peer.work()
    assert (await peer.client.get(unpaid.headers["location"])).json()["captured"] == PRICE
    stranger = {"Authorization": header(Clock(), sub="8")}
    assert (await peer.client.get(unpaid.headers["location"], headers=stranger)).status_code == 404
    assert b"Bell Yard" in KEY.decrypt(await peer.pool.fetchval("SELECT ship_to FROM orders"))
    assert await peer.pool.fetchval("SELECT count(*) FROM job") == 0
    await peer.audit(3)
    await peer.psp.authorised(a_payment())
    with pytest.raises(BenchError, match="only at the provider"):
        await peer.audit(3)
    await peer.pool.execute("UPDATE stock SET allocated = allocated - 1")
    with pytest.raises(BenchError, match="stock does not add up"):
        await peer.audit(3)


async def test_an_order_expires_only_after_its_payment_is_settled(peer: Peer) -> None:
    tokens = ("tok_reset_after", "tok_declined", "tok_requires_action")
    placed = [await peer.order(token, token) for token in tokens]
    await peer.work()
    assert [await peer.state(one) for one in placed] == ["pending_payment"] * 3
    for turn in range(1, 4):  # void the one that waits, find that, let it expire
        await peer.work(turn * AFTER_EXPIRY_MS)
    assert [await peer.state(one) for one in placed] == ["confirmed", "expired", "expired"]
    await peer.audit(1)


async def test_only_a_signed_webhook_makes_the_worker_ask(peer: Peer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(worker, "AGAIN_MS", AFTER_EXPIRY_MS)
    order = await peer.order("pending", "tok_pending")
    await peer.work()
    await peer.psp.ask("POST", "/control/settle")
    await peer.psp.merchant.has(1)
    headers, body = peer.psp.merchant.taken[0]
    for sent, status, state in ((body + b" ", 400, "pending_payment"), (body, 204, "confirmed")):
        for _ in range(2):  # a webhook may come twice
            assert (await peer.client.post("/v1/webhooks/sandbox", content=sent, headers=headers)).status_code == status
        await peer.work()
        assert await peer.state(order) == state
    await peer.audit(1)
