"""An order ships only to a known address. An erased customer's address is kept until the goods are delivered."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

import kvstore
from kvstore.unstable import Job
from services.orders.privacy import erasure
from services.orders.privacy.erasure import ADDRESS_ERASED, FORGET_CUSTOMER_JOB
from services.orders.records.orders import Order, address_key, decode_order, order_key
from services.shared.problems import PROBLEMS
from services.shared.store.ids import now_ms
from services.shared.store.owners import Service
from services.shared.store.records import encode
from services.shared.work import jobs
from tests.support.patience import PATIENCE_S
from tests.support.rig.cluster import until
from tests.support.shop.job_runs import job_put
from tests.support.shop.paid_shop import ADDRESS, PaidShop
from tests.support.shop.shop import PASSWORD, problem

HOUR_MS = 3_600_000


def order_path(order: dict[str, Any]) -> str:
    return f"/v1/orders/{order['id']}"


def parcel(quantity: int = 2, sku: str = "cup") -> dict[str, Any]:
    return {"lines": [{"sku": sku, "quantity": quantity}], "carrier": "Post", "tracking": "P"}


async def place_paid_order(paid: PaidShop, lines: dict[str, int] | None = None, **fields: Any) -> dict[str, Any]:
    order = await paid.place_order(lines, **fields)
    await paid.pay(order)
    return await paid.wait_for_order(order, payment_status="paid")


async def stored_order(paid: PaidShop, order: dict[str, Any]) -> Order:
    record = await paid.shop.store.get(order_key(order["id"]))
    assert record is not None
    return decode_order(record.value)


async def has_address(paid: PaidShop, order: dict[str, Any]) -> bool:
    return await paid.shop.store.get(address_key(order["id"])) is not None


async def erasure_jobs(paid: PaidShop) -> list[Job]:
    records = (await paid.shop.store.range(prefix=jobs.queue_of(Service.ORDERS).jobs_prefix)).records
    queued = [job for record in records if (job := jobs.queue_of(Service.ORDERS).read(record)) is not None]
    return [job for job in queued if job.kind == FORGET_CUSTOMER_JOB]


async def run_erasure(paid: PaidShop, by_ms: int | None = None, user_id: int = 0) -> int:
    """Run the erasure job for an account, by default the buyer's, and return its deadline.

    `by_ms` is the deadline for deleting addresses, and defaults to an hour from now.
    """
    by_ms = now_ms() + HOUR_MS if by_ms is None else by_ms
    job = jobs.put(Service.ORDERS, FORGET_CUSTOMER_JOB, str(user_id or paid.buyer.id), by_ms=by_ms)
    await paid.shop.store.txn(success=[job])

    async def is_done() -> bool:
        return await paid.shop.store.get(job.key) is None

    await until(is_done, PATIENCE_S, "the erasure job to finish", poll_s=0.02)
    return by_ms


# --- orders without an address ----------------------------------------------------------------------------------------


async def test_order_cannot_ship_until_it_has_an_address(paid: PaidShop) -> None:
    order = await place_paid_order(paid, ship_to=None)
    path = order_path(order)
    before = await stored_order(paid, order)
    stock = await paid.stock_levels("cup")
    headers = paid.staff.command_headers()
    for _ in range(2):  # error responses are replayed too
        response = await paid.shop.orders.post(f"{path}/shipments", json=parcel(), headers=headers)
        error = await problem(response, 409, "no_delivery_address")
        assert f"POST {path}/ship-to" in error["detail"]
        assert error["retryable"] is False
    assert response.headers["Idempotent-Replayed"] == "true"
    assert await stored_order(paid, order) == before
    assert await paid.stock_levels("cup") == stock
    assert await paid.get(f"{path}/shipments") == []

    await paid.post_ok(paid.staff, f"{path}/ship-to", ADDRESS)
    await paid.post_ok(paid.staff, f"{path}/shipments", parcel())
    assert (await paid.get(path))["fulfilment_status"] == "shipped"


async def test_missing_payment_is_reported_before_missing_address(paid: PaidShop) -> None:
    order = await paid.place_order(ship_to=None)
    await problem(await paid.post(paid.staff, f"{order_path(order)}/shipments", parcel()), 409, "order_state")
    await paid.pay(order, capture="manual")
    await paid.wait_for_order(order, state="confirmed")
    await problem(await paid.post(paid.staff, f"{order_path(order)}/shipments", parcel()), 409, "not_paid")


async def test_openapi_document_lists_no_delivery_address(paid: PaidShop) -> None:
    document = await (await paid.shop.orders.get("/openapi.json")).json()
    operation = document["paths"]["/v1/orders/{id}/shipments"]["post"]
    assert "no_delivery_address" in json.dumps(operation["responses"]["409"])
    assert PROBLEMS["no_delivery_address"].status == 409


async def test_missing_address_can_be_added_to_partly_shipped_order(paid: PaidShop) -> None:
    order = await place_paid_order(paid)
    path = order_path(order)
    await paid.post_ok(paid.staff, f"{path}/shipments", parcel(1))
    await paid.shop.store.delete(address_key(order["id"]))
    await problem(await paid.post(paid.staff, f"{path}/shipments", parcel(1)), 409, "no_delivery_address")
    await paid.post_ok(paid.buyer, f"{path}/ship-to", ADDRESS)
    await problem(await paid.post(paid.buyer, f"{path}/ship-to", ADDRESS), 409, "order_state")
    await paid.post_ok(paid.staff, f"{path}/shipments", parcel(1))


async def test_address_cannot_be_added_to_cancelled_order(paid: PaidShop) -> None:
    order = await paid.place_order(ship_to=None)
    await paid.post_ok(paid.buyer, f"{order_path(order)}/cancel", {"reason": "no"})
    await paid.wait_for_order(order, state="cancelled")
    await problem(await paid.post(paid.staff, f"{order_path(order)}/ship-to", ADDRESS), 409, "order_state")
    assert not await has_address(paid, order)


# --- an erased customer's orders --------------------------------------------------------------------------------------


async def test_erasure_keeps_address_until_order_is_delivered(paid: PaidShop) -> None:
    order = await place_paid_order(paid, {"cup": 2, "pot": 1})
    path = order_path(order)
    by_ms = await run_erasure(paid)
    assert (await stored_order(paid, order)).forget_by_ms == by_ms
    assert [(job.subject, job.due_ms, job.arguments) for job in await erasure_jobs(paid)] == [
        (str(paid.buyer.id), by_ms, {"by_ms": by_ms})
    ]
    details = await paid.get(f"{path}/details", paid.staff)
    assert details["ship_to"]["line1"] == ADDRESS["line1"]
    await paid.post_ok(paid.staff, f"{path}/shipments", parcel())
    await paid.post_ok(paid.staff, f"{path}/shipments", parcel(1, "pot"))
    await paid.post_ok(paid.staff, f"{path}/shipments/1/deliver")
    assert await has_address(paid, order)  # the other parcel is still in transit
    await paid.post_ok(paid.staff, f"{path}/shipments/2/deliver")

    store = paid.shop.store
    record = await store.get(order_key(order["id"]))
    assert record is not None
    assert decode_order(record.value).state == "completed"
    # The transaction that completes the order also deletes the address.
    assert await store.get(address_key(order["id"]), revision=record.mod_revision - 1) is not None
    assert await store.get(address_key(order["id"]), revision=record.mod_revision) is None
    assert (await paid.get(f"{path}/details", paid.staff))["ship_to"] is None


async def test_retained_address_is_deleted_when_order_is_cancelled(paid: PaidShop) -> None:
    order = await place_paid_order(paid)
    await run_erasure(paid)
    assert await has_address(paid, order)
    await paid.stop_workers()
    response = await paid.post_ok(paid.staff, f"{order_path(order)}/cancel", {"reason": "out of order"})
    assert response["state"] == "cancelling"
    assert await has_address(paid, order)  # the refund may still fail
    paid.start_patient_worker()
    await paid.wait_for_order(order, state="cancelled", payment_status="refunded")
    assert not await has_address(paid, order)


async def test_retained_address_is_deleted_when_last_open_line_is_cancelled(paid: PaidShop) -> None:
    order = await place_paid_order(paid, {"cup": 2, "pot": 1})
    path = order_path(order)
    await paid.post_ok(paid.staff, f"{path}/shipments", parcel())
    await run_erasure(paid)
    await paid.post_ok(paid.staff, f"{path}/shipments/1/deliver")
    assert await has_address(paid, order)
    await paid.post_ok(
        paid.staff, f"{path}/cancel-lines", {"lines": [{"sku": "pot", "quantity": 1}], "reason": "broken"}
    )
    await paid.wait_for_order(order, state="completed")  # once the refund succeeds
    assert not await has_address(paid, order)


async def test_erasure_deletes_addresses_of_closed_orders_immediately(paid: PaidShop) -> None:
    delivered, cancelled = await place_paid_order(paid), await paid.place_order()
    await paid.post_ok(paid.staff, f"{order_path(delivered)}/shipments", parcel())
    await paid.post_ok(paid.staff, f"{order_path(delivered)}/shipments/1/deliver")
    await paid.post_ok(paid.buyer, f"{order_path(cancelled)}/cancel", {"reason": "no"})
    await paid.wait_for_order(delivered, state="completed")
    await paid.wait_for_order(cancelled, state="cancelled")
    assert await has_address(paid, delivered)  # registered customers can still view it
    await run_erasure(paid)
    assert not await has_address(paid, delivered)
    assert not await has_address(paid, cancelled)
    assert await erasure_jobs(paid) == []


async def test_unpaid_order_can_be_paid_and_shipped_after_erasure(paid: PaidShop) -> None:
    order = await paid.place_order()
    await run_erasure(paid)
    await paid.pay(order)
    await paid.wait_for_order(order, payment_status="paid")
    await paid.post_ok(paid.staff, f"{order_path(order)}/shipments", parcel())
    await paid.post_ok(paid.staff, f"{order_path(order)}/shipments/1/deliver")
    await paid.wait_for_order(order, state="completed")
    assert not await has_address(paid, order)


async def test_retained_address_is_deleted_when_order_expires(store: kvstore.Client, tmp_path: Path) -> None:
    async with PaidShop(store, tmp_path, workers=0, pay_within_s=0.2) as paid:
        await paid.shop.stock(paid.staff, "cup", 10)
        order = await paid.place_order()
        record = await stored_order(paid, order)
        marked = encode(Order(**{**_fields(record), "forget_by_ms": now_ms() + HOUR_MS}))
        await store.put(order_key(order["id"]), marked)
        worker = paid.start_worker()
        try:
            await paid.wait_for_order(order, state="expired")
        finally:
            worker.cancel()
        assert not await has_address(paid, order)


def _fields(order: Order) -> dict[str, Any]:
    return {name: getattr(order, name) for name in order.__struct_fields__}


async def test_erasure_deadline_deletes_address_and_flags_open_order(paid: PaidShop) -> None:
    order = await place_paid_order(paid, {"cup": 2, "pot": 1})
    path = order_path(order)
    await paid.post_ok(paid.staff, f"{path}/shipments", parcel(1))
    await run_erasure(paid)
    await run_erasure(paid, by_ms=now_ms())
    assert not await has_address(paid, order)
    details = await paid.get(f"{path}/details", paid.staff)
    assert (details["needs_attention"], details["ship_to"]) == (ADDRESS_ERASED, None)
    error = await problem(await paid.post(paid.staff, f"{path}/shipments", parcel(1)), 409, "no_delivery_address")
    assert "cancel" in error["detail"]
    # After the deadline, not even staff can restore the address.
    await problem(await paid.post(paid.staff, f"{path}/ship-to", ADDRESS), 409, "order_state")
    unshipped = [{"sku": "cup", "quantity": 1}, {"sku": "pot", "quantity": 1}]
    await paid.post_ok(paid.staff, f"{path}/cancel-lines", {"lines": unshipped, "reason": "nobody knows where to"})
    await paid.post_ok(paid.staff, f"{path}/shipments/1/deliver")
    await paid.wait_for_order(order, state="completed")


async def test_staff_can_correct_a_retained_address(paid: PaidShop) -> None:
    order = await place_paid_order(paid)
    await run_erasure(paid)
    await paid.post_ok(paid.staff, f"{order_path(order)}/ship-to", {**ADDRESS, "line1": "2 Street"})
    await paid.post_ok(paid.staff, f"{order_path(order)}/shipments", parcel())
    await paid.post_ok(paid.staff, f"{order_path(order)}/shipments/1/deliver")
    assert not await has_address(paid, order)


async def test_erasure_covers_every_batch_of_orders_and_is_idempotent(
    paid: PaidShop, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(erasure, "_BATCH_SIZE", 2)
    orders = [await paid.place_order({"cup": 1}) for _ in range(5)]
    for order in orders[1:4]:
        await paid.post_ok(paid.buyer, f"{order_path(order)}/cancel", {"reason": "no"})
        await paid.wait_for_order(order, state="cancelled")
    by_ms = now_ms() + HOUR_MS
    for _ in range(2):
        await run_erasure(paid, by_ms)
        assert [await has_address(paid, order) for order in orders] == [True, False, False, False, True]
    assert {(await stored_order(paid, order)).forget_by_ms for order in (orders[0], orders[4])} == {by_ms}


@pytest.mark.parametrize("batch", [1, 100])
@pytest.mark.parametrize("newest", ["ended", "under way"])
async def test_any_open_order_keeps_the_erasure_job_scheduled(
    paid: PaidShop, monkeypatch: pytest.MonkeyPatch, newest: str, batch: int
) -> None:
    """If only the last order read were considered, the job could be dropped and an address kept for ever."""
    monkeypatch.setattr(erasure, "_BATCH_SIZE", batch)
    first, second = await paid.place_order({"cup": 1}), await paid.place_order({"cup": 1})
    closed_order, open_order = (second, first) if newest == "ended" else (first, second)
    await paid.post_ok(paid.buyer, f"{order_path(closed_order)}/cancel", {"reason": "no"})
    await paid.wait_for_order(closed_order, state="cancelled")
    by_ms = await run_erasure(paid)
    assert [await has_address(paid, order) for order in (closed_order, open_order)] == [False, True]
    [job] = await erasure_jobs(paid)
    assert (job.due_ms, job.arguments) == (by_ms, {"by_ms": by_ms})
    # Simulate the job becoming due.
    await paid.shop.store.delete(job_put(job).key)
    await run_erasure(paid, by_ms=now_ms())
    assert not await has_address(paid, open_order)
    assert await erasure_jobs(paid) == []


async def test_erasure_returns_its_deadlines_and_schedules_the_job(store: kvstore.Client, tmp_path: Path) -> None:
    async with PaidShop(store, tmp_path, with_users=True) as paid:
        await paid.shop.stock(paid.staff, "cup", 10)
        paid.buyer = await paid.shop.register()
        order = await place_paid_order(paid)
        response = await paid.shop.users.post(
            "/v1/users/me/erasure", json={"password": PASSWORD}, headers=paid.buyer.account_headers
        )
        assert response.status == 200, await response.text()
        dates = await response.json()
        assert dates["erased_at"] < dates["free_by"] < dates["orders_free_by"]
        [job] = await erasure_jobs(paid)
        # Simulate the job becoming due, which happens once the account's last token has expired.
        await store.txn(
            success=[
                kvstore.Delete(job_put(job).key),
                jobs.put(Service.ORDERS, FORGET_CUSTOMER_JOB, job.subject, due_ms=now_ms(), **job.arguments),
            ]
        )
        by_ms = job.arguments["by_ms"]

        async def is_marked() -> bool:
            return (await stored_order(paid, order)).forget_by_ms == by_ms

        await until(is_marked, PATIENCE_S, "the order to be marked for erasure", poll_s=0.02)
        assert await has_address(paid, order)
        await paid.post_ok(paid.staff, f"{order_path(order)}/shipments", parcel())
        await paid.post_ok(paid.staff, f"{order_path(order)}/shipments/1/deliver")
        assert not await has_address(paid, order)
