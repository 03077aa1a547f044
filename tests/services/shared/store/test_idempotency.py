"""A replayed command gets its original response, even if the state has changed since."""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Sequence
from typing import Any

import msgspec
import pytest
from aiohttp import ClientResponse

import kvstore
from kvstore.unstable import Job, ParkedJob
from services.contracts.catalogue.products import QUANTITY_MAX
from services.orders.checkout import carts
from services.orders.records.orders import ShipTo
from services.orders.records.products import Item, item_key
from services.shared.problems import Problem
from services.shared.store.idempotency import Attempt, Idempotency, Response
from services.shared.store.ids import now_ms
from services.shared.store.owners import Service
from services.shared.store.records import encode
from services.shared.work import jobs
from tests.support.shop.job_runs import decode_parked, job_put
from tests.support.shop.paid_shop import PaidShop
from tests.support.shop.shop import Person, Shop, problem

RETRY_PATH = "/v1/parked-jobs/payment/1-1/retry"
RUN_PATH = "/v1/waiting-jobs/payment/1-1/run"


class RejectedCommand:
    """A command that is rejected at first and becomes valid later.

    A replay must still be rejected then, while the same command with a new idempotency key succeeds.
    """

    def __init__(self, shop: Shop, caller: Person, path: str, body: dict[str, Any] | None = None) -> None:
        self._shop = shop
        self._caller = caller
        self._path = path
        self._body = body
        self._headers = caller.command_headers()
        self._first_response: tuple[int, str] = (0, "")

    async def assert_rejected(self, status: int, code: str) -> None:
        response = await self._send(self._headers)
        await problem(response, status, code)
        assert "Idempotent-Replayed" not in response.headers
        self._first_response = response.status, await response.text()

    async def assert_replay_rejected(self) -> None:
        replay = await self._send(self._headers)
        assert (replay.status, await replay.text()) == self._first_response
        assert replay.headers["Idempotent-Replayed"] == "true"
        assert replay.content_type == "application/problem+json"

    async def assert_new_key_succeeds(self) -> None:
        response = await self._send(self._caller.command_headers())
        assert response.status in (200, 201), await response.text()

    async def _send(self, headers: dict[str, str]) -> ClientResponse:
        return await self._shop.orders.post(self._path, json=self._body, headers=headers)


async def dead_letter_job(store: kvstore.Client) -> None:
    parked = ParkedJob(Job("payment", "1-1", 1, 1), "provider_unknown", "no answer", 1)
    await store.put(jobs.queue_of(Service.ORDERS).parked_prefix + b"payment/1-1", msgspec.json.encode(parked))


async def test_replayed_adjustment_of_unknown_product_stays_rejected(shop: Shop) -> None:
    staff = await shop.staff()
    adjustment = RejectedCommand(shop, staff, "/v1/products/new/stock", {"delta": 5, "reason": "received"})
    await adjustment.assert_rejected(404, "not_found")
    await shop.stock(staff, "new", 0)
    await adjustment.assert_replay_rejected()
    assert await shop.on_hand("new") == 0


async def test_replayed_retry_requeues_a_dead_letter_only_once(shop: Shop) -> None:
    staff = await shop.staff()
    await dead_letter_job(shop.store)
    headers = staff.command_headers()
    responses = await asyncio.gather(*(shop.orders.post(RETRY_PATH, headers=headers) for _ in range(5)))
    assert [response.status for response in responses] == [200] * 5
    assert sum("Idempotent-Replayed" in response.headers for response in responses) == 4
    assert (await shop.store.range(prefix=jobs.queue_of(Service.ORDERS).jobs_prefix, count_only=True)).count == 1
    await dead_letter_job(shop.store)  # the job fails again, and the replay must not requeue it
    assert (await shop.orders.post(RETRY_PATH, headers=headers)).status == 200
    [record] = (await shop.store.range(prefix=jobs.queue_of(Service.ORDERS).parked_prefix)).records
    assert decode_parked(record.value).job.subject == "1-1"


async def test_replayed_retry_of_missing_dead_letter_stays_rejected(shop: Shop) -> None:
    staff = await shop.staff()
    headers = staff.command_headers()
    await problem(await shop.orders.post(RETRY_PATH, headers=headers), 404, "not_found")
    await dead_letter_job(shop.store)
    await problem(await shop.orders.post(RETRY_PATH, headers=headers), 404, "not_found")
    assert (await shop.orders.post(RETRY_PATH, headers=staff.command_headers())).status == 200


async def test_replayed_refund_stays_rejected_after_capture(paid_shop: PaidShop) -> None:
    """Unless the rejection is stored, a delayed duplicate would issue a refund that is no longer wanted."""
    order = await paid_shop.place_order()
    refund = RejectedCommand(
        paid_shop.shop, paid_shop.staff, f"/v1/orders/{order['id']}/refunds", {"amount": 500, "reason": "late"}
    )
    await refund.assert_rejected(409, "order_state")
    await paid_shop.pay(order)
    await paid_shop.wait_for_order(order, captured=2500)
    await refund.assert_replay_rejected()
    assert await paid_shop.get(f"/v1/orders/{order['id']}/refunds") == []
    await refund.assert_new_key_succeeds()
    await paid_shop.wait_for_order(order, refunded=500)


@pytest.mark.parametrize("is_known", [False, True])
async def test_replayed_order_stays_rejected_after_restocking(shop: Shop, is_known: bool) -> None:
    """Cover both an unknown product and insufficient stock, whose rejections are stored in different places."""
    staff = await shop.staff()
    buyer = await shop.customer()
    if is_known:
        await shop.stock(staff, "cup", 1)
    order = RejectedCommand(shop, buyer, "/v1/orders", {"lines": [{"sku": "cup", "quantity": 2}]})
    await order.assert_rejected(*((409, "insufficient_stock") if is_known else (422, "unknown_product")))
    await shop.stock(staff, "cup", 9)
    await order.assert_replay_rejected()
    assert await shop.reserved("cup") == 0
    await order.assert_new_key_succeeds()


@pytest.mark.parametrize("is_known", [False, True])
async def test_idempotency_record_of_rejected_order_is_small(shop: Shop, is_known: bool) -> None:
    """Regression test: a rejected 100-line order took up 16 KB for a day, so one customer could fill the store."""
    buyer = await shop.customer()
    skus = [f"{number:02}{'x' * 62}" for number in range(100)]
    for sku in skus if is_known else ():
        await shop.store.put(item_key(sku), encode(Item(sku, 1, "A pot", 1, "EUR")))
    lines = [{"sku": sku, "quantity": QUANTITY_MAX, "name": "A cup"} for sku in skus]
    headers = {**buyer.command_headers(), "X-Request-Id": "r" * 128}
    first, second = [await shop.orders.post("/v1/orders", json={"lines": lines}, headers=headers) for _ in range(2)]
    body = await problem(first, *((409, "product_changed") if is_known else (422, "unknown_product")))
    assert [error["pointer"] for error in body["errors"]] == ["/lines/0/sku", "/lines/1/sku", "/lines/2/sku"]
    assert await second.text() == await first.text()
    [record] = (await shop.store.range(prefix=b"orders/idem/")).records
    assert len(record.value) < 1100


async def test_replayed_adjustment_stays_rejected_after_restocking(shop: Shop) -> None:
    staff = await shop.staff()
    await shop.stock(staff, "cup", 1)
    adjustment = RejectedCommand(shop, staff, "/v1/products/cup/stock", {"delta": -2, "reason": "lost"})
    await adjustment.assert_rejected(409, "insufficient_stock")
    await shop.stock(staff, "cup", 9)
    await adjustment.assert_replay_rejected()
    assert await shop.on_hand("cup") == 10
    await adjustment.assert_new_key_succeeds()


async def test_replayed_cart_creation_stays_rejected(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(carts, "CARTS_MAX", 1)
    buyer = await shop.customer()
    first = await shop.orders.post("/v1/carts", headers=buyer.command_headers())
    cart = RejectedCommand(shop, buyer, "/v1/carts")
    await cart.assert_rejected(409, "too_many_carts")
    assert (await shop.orders.delete(first.headers["Location"], headers=buyer.headers)).status == 204
    await cart.assert_replay_rejected()
    await cart.assert_new_key_succeeds()


async def test_replayed_run_request_stays_rejected(shop: Shop) -> None:
    staff = await shop.staff()
    run = RejectedCommand(shop, staff, RUN_PATH)
    await run.assert_rejected(404, "not_found")
    job = Job("payment", "1-1", now_ms() + 240_000, now_ms(), attempt=9, code="provider_unknown")
    await shop.store.txn(success=[job_put(job)])
    await run.assert_replay_rejected()
    assert await shop.store.get(job_put(job).key) is not None
    await run.assert_new_key_succeeds()


async def test_idempotency_record_does_not_reveal_the_request_body(store: kvstore.Client) -> None:
    """An unkeyed hash would let anyone with a backup guess addresses by brute force."""
    address = ShipTo("Ada", "12 Bell Yard", "", "", "London", "", "GB", "")

    async def prepare(ranges: Sequence[kvstore.RangeResult]) -> Attempt:
        return Attempt(Response(200, b"{}"), [], [])

    async def send(body: ShipTo) -> Response:
        return await Idempotency(store, Service.ORDERS).new("1 POST /x k", body, "/x", "").run(store, prepare)

    await send(address)
    [record] = (await store.range(prefix=b"orders/idem/")).records
    digest = hashlib.blake2b(msgspec.msgpack.encode(address), digest_size=16).hexdigest()
    assert digest.encode() not in record.value
    assert (await send(address)).is_replay
    with pytest.raises(Problem, match="each distinct request"):
        await send(msgspec.structs.replace(address, line1="13 Bell Yard"))
