"""An order ships only to a known address. An erased customer's address is kept until the goods are delivered."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

import kvstore
from bench.rig.cluster import until
from bench.rig.patience import PATIENCE_S
from services.orders.privacy import erasure
from services.orders.privacy.erasure import FORGET_CUSTOMER_JOB
from services.orders.records.orders import Attention, Order, address_key, decode_order, order_key
from services.shared.problems import PROBLEMS
from services.shared.store.ids import now_ms
from services.shared.store.owners import Service
from services.shared.store.records import encode
from services.shared.work import jobs
from tests.services.orders.erasure import HOUR_MS, erasure_jobs, has_address, run_erasure
from tests.services.orders.ordering import order_path, parcel
from tests.support.shop.job_runs import job_put
from tests.support.shop.paid_shop import ADDRESS, PaidShop
from tests.support.shop.shop import PASSWORD, problem

pytestmark = pytest.mark.integration


async def stored_order(paid_shop: PaidShop, order: dict[str, Any]) -> Order:
    record = await paid_shop.shop.store.get(order_key(order["id"]))
    assert record is not None
    return decode_order(record.value)


# --- orders without an address ----------------------------------------------------------------------------------------


async def test_order_cannot_ship_until_it_has_an_address(paid_shop: PaidShop) -> None:
    order = await paid_shop.place_paid_order(ship_to=None)
    path = order_path(order)
    before = await stored_order(paid_shop, order)
    stock = await paid_shop.stock_levels("cup")
    headers = paid_shop.staff.command_headers()
    for _ in range(2):  # error responses are replayed too
        response = await paid_shop.shop.orders.post(f"{path}/shipments", json=parcel(), headers=headers)
        error = await problem(response, 409, "no_delivery_address")
        assert f"POST {path}/ship-to" in error["detail"]
        assert error["retryable"] is False
    assert response.headers["Idempotent-Replayed"] == "true"
    assert await stored_order(paid_shop, order) == before
    assert await paid_shop.stock_levels("cup") == stock
    assert await paid_shop.get(f"{path}/shipments") == []

    await paid_shop.post_ok(paid_shop.staff, f"{path}/ship-to", ADDRESS)
    await paid_shop.post_ok(paid_shop.staff, f"{path}/shipments", parcel())
    assert (await paid_shop.get(path))["fulfilment_status"] == "shipped"


async def test_missing_payment_is_reported_before_missing_address(paid_shop: PaidShop) -> None:
    order = await paid_shop.place_order(ship_to=None)
    await problem(await paid_shop.post(paid_shop.staff, f"{order_path(order)}/shipments", parcel()), 409, "order_state")
    await paid_shop.pay(order, capture="manual")
    await paid_shop.wait_for_order(order, state="confirmed")
    await problem(await paid_shop.post(paid_shop.staff, f"{order_path(order)}/shipments", parcel()), 409, "not_paid")


async def test_openapi_document_lists_no_delivery_address(paid_shop: PaidShop) -> None:
    document = await (await paid_shop.shop.orders.get("/openapi.json")).json()
    operation = document["paths"]["/v1/orders/{id}/shipments"]["post"]
    assert "no_delivery_address" in json.dumps(operation["responses"]["409"])
    assert PROBLEMS["no_delivery_address"].status == 409


async def test_missing_address_can_be_added_to_partly_shipped_order(paid_shop: PaidShop) -> None:
    order = await paid_shop.place_paid_order()
    path = order_path(order)
    await paid_shop.post_ok(paid_shop.staff, f"{path}/shipments", parcel(1))
    await paid_shop.shop.store.delete(address_key(order["id"]))
    await problem(await paid_shop.post(paid_shop.staff, f"{path}/shipments", parcel(1)), 409, "no_delivery_address")
    await paid_shop.post_ok(paid_shop.buyer, f"{path}/ship-to", ADDRESS)
    await problem(await paid_shop.post(paid_shop.buyer, f"{path}/ship-to", ADDRESS), 409, "order_state")
    await paid_shop.post_ok(paid_shop.staff, f"{path}/shipments", parcel(1))


async def test_address_cannot_be_added_to_cancelled_order(paid_shop: PaidShop) -> None:
    order = await paid_shop.place_order(ship_to=None)
    await paid_shop.post_ok(paid_shop.buyer, f"{order_path(order)}/cancel", {"reason": "no"})
    await paid_shop.wait_for_order(order, state="cancelled")
    await problem(await paid_shop.post(paid_shop.staff, f"{order_path(order)}/ship-to", ADDRESS), 409, "order_state")
    assert not await has_address(paid_shop, order)


# --- an erased customer's orders --------------------------------------------------------------------------------------


async def test_erasure_keeps_address_until_order_is_delivered(paid_shop: PaidShop) -> None:
    order = await paid_shop.place_paid_order({"cup": 2, "pot": 1})
    path = order_path(order)
    by_ms = await run_erasure(paid_shop)
    assert (await stored_order(paid_shop, order)).forget_by_ms == by_ms
    assert [(job.subject, job.due_ms, job.arguments) for job in await erasure_jobs(paid_shop)] == [
        (str(paid_shop.buyer.id), by_ms, {"by_ms": by_ms})
    ]
    details = await paid_shop.get(f"{path}/details", paid_shop.staff)
    assert details["ship_to"]["line1"] == ADDRESS["line1"]
    await paid_shop.post_ok(paid_shop.staff, f"{path}/shipments", parcel())
    await paid_shop.post_ok(paid_shop.staff, f"{path}/shipments", parcel(1, "pot"))
    await paid_shop.post_ok(paid_shop.staff, f"{path}/shipments/1/deliver")
    assert await has_address(paid_shop, order)  # the other parcel is still in transit
    await paid_shop.post_ok(paid_shop.staff, f"{path}/shipments/2/deliver")

    store = paid_shop.shop.store
    record = await store.get(order_key(order["id"]))
    assert record is not None
    assert decode_order(record.value).state == "completed"
    # The transaction that completes the order also deletes the address.
    assert await store.get(address_key(order["id"]), revision=record.mod_revision - 1) is not None
    assert await store.get(address_key(order["id"]), revision=record.mod_revision) is None
    assert (await paid_shop.get(f"{path}/details", paid_shop.staff))["ship_to"] is None


async def test_retained_address_is_deleted_when_order_is_cancelled(paid_shop: PaidShop) -> None:
    order = await paid_shop.place_paid_order()
    await run_erasure(paid_shop)
    assert await has_address(paid_shop, order)
    await paid_shop.stop_workers()
    response = await paid_shop.post_ok(paid_shop.staff, f"{order_path(order)}/cancel", {"reason": "out of order"})
    assert response["state"] == "cancelling"
    assert await has_address(paid_shop, order)  # the refund may still fail
    paid_shop.start_patient_worker()
    await paid_shop.wait_for_order(order, state="cancelled", payment_status="refunded")
    assert not await has_address(paid_shop, order)


async def test_retained_address_is_deleted_when_last_open_line_is_cancelled(paid_shop: PaidShop) -> None:
    order = await paid_shop.place_paid_order({"cup": 2, "pot": 1})
    path = order_path(order)
    await paid_shop.post_ok(paid_shop.staff, f"{path}/shipments", parcel())
    await run_erasure(paid_shop)
    await paid_shop.post_ok(paid_shop.staff, f"{path}/shipments/1/deliver")
    assert await has_address(paid_shop, order)
    await paid_shop.post_ok(
        paid_shop.staff, f"{path}/cancel-lines", {"lines": [{"sku": "pot", "quantity": 1}], "reason": "broken"}
    )
    await paid_shop.wait_for_order(order, state="completed")  # once the refund succeeds
    assert not await has_address(paid_shop, order)


async def test_erasure_deletes_addresses_of_closed_orders_immediately(paid_shop: PaidShop) -> None:
    delivered = await paid_shop.place_paid_order()
    cancelled = await paid_shop.place_order()
    await paid_shop.post_ok(paid_shop.staff, f"{order_path(delivered)}/shipments", parcel())
    await paid_shop.post_ok(paid_shop.staff, f"{order_path(delivered)}/shipments/1/deliver")
    await paid_shop.post_ok(paid_shop.buyer, f"{order_path(cancelled)}/cancel", {"reason": "no"})
    await paid_shop.wait_for_order(delivered, state="completed")
    await paid_shop.wait_for_order(cancelled, state="cancelled")
    assert await has_address(paid_shop, delivered)  # registered customers can still view it
    await run_erasure(paid_shop)
    assert not await has_address(paid_shop, delivered)
    assert not await has_address(paid_shop, cancelled)
    assert await erasure_jobs(paid_shop) == []


async def test_unpaid_order_can_be_paid_and_shipped_after_erasure(paid_shop: PaidShop) -> None:
    order = await paid_shop.place_order()
    await run_erasure(paid_shop)
    await paid_shop.pay(order)
    await paid_shop.wait_for_order(order, payment_status="paid")
    await paid_shop.post_ok(paid_shop.staff, f"{order_path(order)}/shipments", parcel())
    await paid_shop.post_ok(paid_shop.staff, f"{order_path(order)}/shipments/1/deliver")
    await paid_shop.wait_for_order(order, state="completed")
    assert not await has_address(paid_shop, order)


async def test_retained_address_is_deleted_when_order_expires(store: kvstore.Client, tmp_path: Path) -> None:
    async with PaidShop(store, tmp_path, workers=0, pay_within_s=0.2) as paid_shop:
        await paid_shop.shop.stock(paid_shop.staff, "cup", 10)
        order = await paid_shop.place_order()
        record = await stored_order(paid_shop, order)
        marked = encode(replace(record, forget_by_ms=now_ms() + HOUR_MS))
        await store.put(order_key(order["id"]), marked)
        paid_shop.start_workers(1)
        await paid_shop.wait_for_order(order, state="expired")
        assert not await has_address(paid_shop, order)


async def test_erasure_deadline_deletes_address_and_flags_open_order(paid_shop: PaidShop) -> None:
    order = await paid_shop.place_paid_order({"cup": 2, "pot": 1})
    path = order_path(order)
    await paid_shop.post_ok(paid_shop.staff, f"{path}/shipments", parcel(1))
    await run_erasure(paid_shop)
    await run_erasure(paid_shop, by_ms=now_ms())
    assert not await has_address(paid_shop, order)
    details = await paid_shop.get(f"{path}/details", paid_shop.staff)
    assert (details["needs_attention"], details["ship_to"]) == (Attention.ADDRESS_ERASED, None)
    error = await problem(
        await paid_shop.post(paid_shop.staff, f"{path}/shipments", parcel(1)), 409, "no_delivery_address"
    )
    assert "cancel" in error["detail"]
    # After the deadline, not even staff can restore the address.
    await problem(await paid_shop.post(paid_shop.staff, f"{path}/ship-to", ADDRESS), 409, "order_state")
    unshipped = [{"sku": "cup", "quantity": 1}, {"sku": "pot", "quantity": 1}]
    await paid_shop.post_ok(
        paid_shop.staff, f"{path}/cancel-lines", {"lines": unshipped, "reason": "nobody knows where to"}
    )
    await paid_shop.post_ok(paid_shop.staff, f"{path}/shipments/1/deliver")
    await paid_shop.wait_for_order(order, state="completed")


async def test_staff_can_correct_a_retained_address(paid_shop: PaidShop) -> None:
    order = await paid_shop.place_paid_order()
    await run_erasure(paid_shop)
    await paid_shop.post_ok(paid_shop.staff, f"{order_path(order)}/ship-to", {**ADDRESS, "line1": "2 Street"})
    await paid_shop.post_ok(paid_shop.staff, f"{order_path(order)}/shipments", parcel())
    await paid_shop.post_ok(paid_shop.staff, f"{order_path(order)}/shipments/1/deliver")
    assert not await has_address(paid_shop, order)


async def test_erasure_covers_every_batch_of_orders_and_is_idempotent(
    paid_shop: PaidShop, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(erasure, "_BATCH_SIZE", 2)
    orders = [await paid_shop.place_order({"cup": 1}) for _ in range(5)]
    for order in orders[1:4]:
        await paid_shop.post_ok(paid_shop.buyer, f"{order_path(order)}/cancel", {"reason": "no"})
        await paid_shop.wait_for_order(order, state="cancelled")
    by_ms = now_ms() + HOUR_MS
    for _ in range(2):
        await run_erasure(paid_shop, by_ms)
        assert [await has_address(paid_shop, order) for order in orders] == [True, False, False, False, True]
    assert {(await stored_order(paid_shop, order)).forget_by_ms for order in (orders[0], orders[4])} == {by_ms}


@pytest.mark.parametrize("batch", [1, 100])
@pytest.mark.parametrize("newest", ["ended", "under way"])
async def test_any_open_order_keeps_the_erasure_job_scheduled(
    paid_shop: PaidShop, monkeypatch: pytest.MonkeyPatch, newest: str, batch: int
) -> None:
    """If only the last order read were considered, the job could be dropped and an address kept for ever."""
    monkeypatch.setattr(erasure, "_BATCH_SIZE", batch)
    first = await paid_shop.place_order({"cup": 1})
    second = await paid_shop.place_order({"cup": 1})
    closed_order, open_order = (second, first) if newest == "ended" else (first, second)
    await paid_shop.post_ok(paid_shop.buyer, f"{order_path(closed_order)}/cancel", {"reason": "no"})
    await paid_shop.wait_for_order(closed_order, state="cancelled")
    by_ms = await run_erasure(paid_shop)
    assert [await has_address(paid_shop, order) for order in (closed_order, open_order)] == [False, True]
    [job] = await erasure_jobs(paid_shop)
    assert (job.due_ms, job.arguments) == (by_ms, {"by_ms": by_ms})
    # Simulate the job becoming due.
    await paid_shop.shop.store.delete(job_put(job).key)
    await run_erasure(paid_shop, by_ms=now_ms())
    assert not await has_address(paid_shop, open_order)
    assert await erasure_jobs(paid_shop) == []


async def test_erasure_returns_its_deadlines_and_schedules_the_job(store: kvstore.Client, tmp_path: Path) -> None:
    async with PaidShop(store, tmp_path, with_users=True) as paid_shop:
        await paid_shop.shop.stock(paid_shop.staff, "cup", 10)
        paid_shop.buyer = await paid_shop.shop.register()
        order = await paid_shop.place_paid_order()
        response = await paid_shop.shop.users.post(
            "/v1/users/me/erasure", json={"password": PASSWORD}, headers=paid_shop.buyer.account_headers
        )
        assert response.status == 200, await response.text()
        dates = await response.json()
        assert dates["erased_at"] < dates["free_by"] < dates["orders_free_by"]
        [job] = await erasure_jobs(paid_shop)
        # Simulate the job becoming due, which happens once the account's last token has expired.
        await store.txn(
            success=[
                kvstore.Delete(job_put(job).key),
                jobs.put(Service.ORDERS, FORGET_CUSTOMER_JOB, job.subject, due_ms=now_ms(), **job.arguments),
            ]
        )
        by_ms = job.arguments["by_ms"]

        async def is_marked() -> bool:
            return (await stored_order(paid_shop, order)).forget_by_ms == by_ms

        await until(is_marked, PATIENCE_S, "the order to be marked for erasure", poll_s=0.02)
        assert await has_address(paid_shop, order)
        await paid_shop.post_ok(paid_shop.staff, f"{order_path(order)}/shipments", parcel())
        await paid_shop.post_ok(paid_shop.staff, f"{order_path(order)}/shipments/1/deliver")
        assert not await has_address(paid_shop, order)
