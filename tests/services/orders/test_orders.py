"""Products, stock and orders over HTTP."""

from __future__ import annotations

import asyncio
import gzip
import json
import time
from typing import Any

import pytest
from aiohttp import ClientResponse
from aiohttp.test_utils import TestClient, TestServer
from yarl import URL

import kvstore
from services.orders.app import create_app
from services.orders.checkout.placement import OrderInput
from services.shared.store.ids import IdGenerator, parse_order_number
from tests.services.orders.without_users import shop
from tests.support.shop.shop import Person, Shop, bearer_header, problem

__all__ = ["shop"]


@pytest.fixture
async def ada(shop: Shop) -> Person:
    """Stock five cups, and return a customer."""
    await shop.stock(await shop.staff(), "cup", 5)
    return await shop.customer()


async def orders_in_store(shop: Shop) -> list[dict[str, Any]]:
    page = await shop.store.range(prefix=b"orders/order/")
    return [json.loads(record.value) for record in page.records]


async def assert_nothing_ordered(shop: Shop, sku: str, on_hand: int) -> None:
    assert await orders_in_store(shop) == []
    assert (await shop.store.range(prefix=b"orders/user-orders/")).records == ()
    assert await shop.on_hand(sku) == on_hand
    assert await shop.reserved(sku) == 0


# --- products and stock -----------------------------------------------------------------------------------------------


async def test_put_and_read_a_product(shop: Shop) -> None:
    staff = await shop.staff()
    body = {"name": "A cup", "price": 1250, "currency": "EUR"}
    response = await shop.orders.put("/v1/products/cup-1", json=body, headers=staff.headers)
    assert response.status == 201
    assert response.headers["Location"] == "/v1/products/cup-1"
    product = await response.json()
    assert product == {
        "sku": "cup-1", **body, "description": "", "category": "", "is_active": True, "tax_class": "standard",
        "created_at": product["created_at"], "updated_at": product["created_at"],
        "product_id": await shop.product_id("cup-1"), "handle": "a-cup", "is_counted": True,
    }  # fmt: skip
    etag = response.headers["ETag"]
    read = await shop.orders.get("/v1/products/cup-1")
    assert read.status == 200
    assert read.headers["ETag"] == etag
    assert await read.json() == product
    assert (await shop.orders.get("/v1/products/cup-1", headers={"If-None-Match": etag})).status == 304

    response = await shop.orders.put("/v1/products/cup-1", json={**body, "price": 1300}, headers=staff.headers)
    assert response.status == 200
    assert response.headers["ETag"] != etag
    assert (await (await shop.orders.get("/v1/products/cup-1")).json())["price"] == 1300
    assert (await shop.orders.get("/v1/products/cup-1", headers={"If-None-Match": etag})).status == 200


async def test_product_put_honours_conditional_headers(shop: Shop) -> None:
    staff = await shop.staff()
    body = {"name": "A cup", "price": 1250, "currency": "EUR"}

    async def put(**headers: str) -> ClientResponse:
        conditions = {name.replace("_", "-"): value for name, value in headers.items()}
        return await shop.orders.put("/v1/products/cup", json=body, headers={**staff.headers, **conditions})

    await problem(await put(If_Match="*"), 412, "precondition_failed")
    await problem(await put(If_Match='"1"'), 412, "precondition_failed")
    first = await put(If_None_Match="*")
    assert first.status == 201
    await problem(await put(If_None_Match="*"), 412, "precondition_failed")
    assert (await put(If_Match=first.headers["ETag"])).headers["ETag"] == first.headers["ETag"]  # nothing has changed
    body["price"] = 1300
    second = await put(If_Match=first.headers["ETag"])
    assert second.status == 200
    await problem(await put(If_Match=first.headers["ETag"]), 412, "precondition_failed")
    assert (await put(If_Match="*")).status == 200
    for headers in ({"If_Match": "x"}, {"If_None_Match": '"1"'}, {"If_Match": "*", "If_None_Match": "*"}):
        await problem(await put(**headers), 400, "malformed_request")


async def test_stock_adjustment_is_idempotent_and_records_its_reason(shop: Shop) -> None:
    staff = await shop.staff()
    await shop.stock(staff, "cup", 0)
    headers = staff.command_headers()
    body = {"delta": 10, "reason": "received"}
    first = await shop.orders.post("/v1/products/cup/stock", json=body, headers=headers)
    assert first.status == 201
    adjustment = await first.json()
    assert adjustment["delta"] == 10
    assert adjustment["user_id"] == staff.id
    replay = await shop.orders.post("/v1/products/cup/stock", json=body, headers=headers)
    assert replay.status == 201
    assert replay.headers["Idempotent-Replayed"] == "true"
    assert await replay.json() == adjustment
    assert await shop.on_hand("cup") == 10
    other = await shop.orders.post("/v1/products/cup/stock", json={**body, "delta": 11}, headers=headers)
    await problem(other, 422, "idempotency_key_reused")
    decrease = await shop.orders.post(
        "/v1/products/cup/stock", json={"delta": -4, "reason": "broken"}, headers=staff.command_headers()
    )
    assert decrease.status == 201
    assert await shop.on_hand("cup") == 6
    records = (await shop.store.range(prefix=b"orders/stock/cup/adjustment/")).records
    assert sorted((json.loads(record.value)["delta"], json.loads(record.value)["reason"]) for record in records) == [
        (-4, "broken"),
        (10, "received"),
    ]


async def test_stock_adjustment_out_of_range_is_rejected(shop: Shop) -> None:
    staff = await shop.staff()
    await shop.stock(staff, "cup", 5)
    headers = staff.command_headers()
    body = {"delta": -6, "reason": "count"}
    response = await shop.orders.post("/v1/products/cup/stock", json=body, headers=headers)
    error = await problem(response, 409, "insufficient_stock")
    assert error["errors"][0]["pointer"] == "/delta"
    assert await shop.on_hand("cup") == 5
    # The rejection is replayed even though there is now enough stock.
    await shop.stock(staff, "cup", 5)
    response = await shop.orders.post("/v1/products/cup/stock", json=body, headers=headers)
    assert response.headers["Idempotent-Replayed"] == "true"
    await problem(response, 409, "insufficient_stock")
    assert await shop.on_hand("cup") == 10

    await shop.store.put(b"orders/units/cup/on_hand", b"%d" % (2**53 - 2))
    response = await shop.orders.post(
        "/v1/products/cup/stock", json={"delta": 2, "reason": "count"}, headers=staff.command_headers()
    )
    await problem(response, 422, "stock_too_large")


async def test_only_staff_see_the_stock_breakdown(shop: Shop) -> None:
    staff = await shop.staff()
    ada = await shop.customer()
    await shop.stock(staff, "cup", 5)
    assert (await shop.order(ada, {"cup": 2})).status == 201
    for headers in ({}, ada.headers):
        response = await shop.orders.get("/v1/products/cup/stock", headers=headers)
        assert await response.json() == {"sku": "cup", "available": 3}
    response = await shop.orders.get("/v1/products/cup/stock", headers=staff.headers)
    assert await response.json() == {"sku": "cup", "on_hand": 3, "reserved": 2, "allocated": 0}
    await problem(await shop.orders.get("/v1/products/cap/stock"), 404, "not_found")


async def test_only_staff_can_change_products_and_stock(shop: Shop) -> None:
    ada = await shop.customer()
    product = {"name": "A cup", "price": 1, "currency": "EUR"}
    stock = {"delta": 1, "reason": "mine"}
    await problem(await shop.orders.put("/v1/products/cup", json=product, headers=ada.headers), 403, "forbidden")
    await problem(
        await shop.orders.post("/v1/products/cup/stock", json=stock, headers=ada.command_headers()), 403, "forbidden"
    )
    await problem(await shop.orders.put("/v1/products/cup", json=product), 401, "authentication_required")
    assert (await shop.store.range(prefix=b"orders/product/")).records == ()


@pytest.mark.parametrize(
    ("body", "pointer"),
    [
        ({"delta": 0, "reason": "x"}, "/delta"),
        ({"delta": 1.5, "reason": "x"}, "/delta"),
        ({"delta": 10**10, "reason": "x"}, "/delta"),
        ({"delta": 1}, "/reason"),
        ({"delta": 1, "reason": ""}, "/reason"),
        ({"delta": 1, "reason": "x" * 501}, "/reason"),
        ({"set": 1, "reason": "x"}, "/set"),
    ],
)
async def test_invalid_stock_adjustment_is_rejected(shop: Shop, body: dict[str, Any], pointer: str) -> None:
    staff = await shop.staff()
    await shop.stock(staff, "cup", 1)
    response = await shop.orders.post("/v1/products/cup/stock", json=body, headers=staff.command_headers())
    error = await problem(response, 422, "invalid_body")
    assert error["errors"][0]["pointer"] == pointer
    assert await shop.on_hand("cup") == 1


async def test_adjusting_stock_of_unknown_product_returns_404(shop: Shop) -> None:
    staff = await shop.staff()
    body = {"delta": 1, "reason": "received"}
    for path in ("/v1/products/cup/stock", "/v1/products/%2e%2e/stock", "/v1/products/a%00b/stock"):
        response = await shop.orders.post(URL(path, encoded=True), json=body, headers=staff.command_headers())
        assert response.status == 404
        assert (await response.json(content_type=None))["code"] == "not_found"
    assert (await shop.store.range(prefix=b"orders/stock/")).records == ()
    assert (await shop.store.range(prefix=b"orders/units/")).records == ()


# --- placing an order -------------------------------------------------------------------------------------------------


async def test_place_and_read_an_order(shop: Shop) -> None:
    staff = await shop.staff()
    ada = await shop.customer()
    await shop.stock(staff, "cup", 10, price=1250)
    await shop.stock(staff, "pot", 10, price=4999)
    response = await shop.order(ada, {"pot": 1, "cup": 3})
    assert response.status == 201
    order = await response.json()
    assert response.headers["Location"] == f"/v1/orders/{order['id']}"
    assert "Idempotent-Replayed" not in response.headers
    assert order["state"] == "pending_payment"
    assert order["user_id"] == ada.id
    assert order["currency"] == "EUR"
    assert order["total"] == 3 * 1250 + 4999
    zeros = {"shipped": 0, "delivered": 0, "cancelled": 0, "returned": 0, "discount": 0, "rate": 0, "tax": 0}
    assert order["lines"] == [
        {"sku": "cup", "name": "A cup", "quantity": 3, "unit_price": 1250, "total": 3750, **zeros},
        {"sku": "pot", "name": "A pot", "quantity": 1, "unit_price": 4999, "total": 4999, **zeros},
    ]
    assert parse_order_number(order["number"]) == order["id"]
    assert 0 < order["id"] < 2**53
    assert [await shop.on_hand("cup"), await shop.reserved("cup")] == [7, 3]
    assert [await shop.on_hand("pot"), await shop.reserved("pot")] == [9, 1]
    index = (await shop.store.range(prefix=b"orders/user-orders/%d/" % ada.id)).records
    assert [record.key.rpartition(b"/")[2] for record in index] == [b"%d" % order["id"]]

    for reader in (ada, staff):
        read = await shop.orders.get(response.headers["Location"], headers=reader.headers)
        assert read.status == 200
        assert await read.json() == order
        total = await shop.orders.get(f"/order/{order['id']}", headers=reader.headers)
        assert await total.json() == {"id": order["id"], "user_id": ada.id, "total": order["total"]}
    conditional = {"If-None-Match": read.headers["ETag"]}
    assert (await shop.orders.get(response.headers["Location"], headers={**ada.headers, **conditional})).status == 304


async def test_user_orders_are_indexed_newest_first(shop: Shop) -> None:
    staff = await shop.staff()
    ada = await shop.customer()
    await shop.stock(staff, "cup", 10)
    order_ids = []
    for _ in range(3):
        order_ids.append((await (await shop.order(ada, {"cup": 1})).json())["id"])
        before = time.time_ns() // 1_000_000
        while time.time_ns() // 1_000_000 == before:  # the index has millisecond resolution
            await asyncio.sleep(0)
    index = (await shop.store.range(prefix=b"orders/user-orders/%d/" % ada.id)).records
    assert [int(record.key.rpartition(b"/")[2]) for record in index] == order_ids[::-1]


_SALE = {"lines": [{"sku": "cup", "quantity": 1}], "payment": {"token": "tok_ok"}}


async def test_order_with_payment_takes_one_store_round_trip(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    staff = await shop.staff()
    ada = await shop.customer()
    await shop.stock(staff, "cup", 10)
    assert (await shop.orders.post("/v1/orders", json=_SALE, headers=ada.command_headers())).status == 201
    calls: list[str] = []
    for name in ("txn", "get", "put", "range"):
        original = getattr(shop.orders_store, name)

        async def record_call(*args: Any, name: str = name, original: Any = original, **kwargs: Any) -> Any:
            calls.append(name)
            return await original(*args, **kwargs)

        monkeypatch.setattr(shop.orders_store, name, record_call)
    assert (await shop.orders.post("/v1/orders", json=_SALE, headers=ada.command_headers())).status == 201
    assert calls == ["txn"]


async def test_lines_with_the_same_sku_are_summed(shop: Shop, ada: Person) -> None:
    lines = [{"sku": "cup", "quantity": 3}, {"sku": "cup", "quantity": 3}]
    response = await shop.orders.post("/v1/orders", json={"lines": lines}, headers=ada.command_headers())
    body = await problem(response, 409, "insufficient_stock")
    assert [error["pointer"] for error in body["errors"]] == ["/lines/0/quantity", "/lines/1/quantity"]
    await assert_nothing_ordered(shop, "cup", 5)
    lines[1]["quantity"] = 2
    response = await shop.orders.post("/v1/orders", json={"lines": lines}, headers=ada.command_headers())
    assert response.status == 201
    assert [line["quantity"] for line in (await response.json())["lines"]] == [5]
    assert await shop.on_hand("cup") == 0


async def test_order_reserves_nothing_if_any_product_is_short(shop: Shop) -> None:
    staff = await shop.staff()
    ada = await shop.customer()
    await shop.stock(staff, "cup", 5)
    await shop.stock(staff, "pot", 1)
    body = await problem(await shop.order(ada, {"cup": 2, "pot": 2}), 409, "insufficient_stock")
    assert [error["pointer"] for error in body["errors"]] == ["/lines/1/quantity"]
    assert "pot" in body["detail"]
    assert body["retryable"] is False
    await assert_nothing_ordered(shop, "cup", 5)
    await assert_nothing_ordered(shop, "pot", 1)


async def test_concurrent_orders_do_not_oversell(shop: Shop) -> None:
    staff = await shop.staff()
    ada = await shop.customer()
    await shop.stock(staff, "cup", 3)
    responses = await asyncio.gather(*(shop.order(ada, {"cup": 1}) for _ in range(12)))
    assert sorted(response.status for response in responses) == [201] * 3 + [409] * 9
    assert [await shop.on_hand("cup"), await shop.reserved("cup")] == [0, 3]
    assert len(await orders_in_store(shop)) == 3


async def test_order_for_out_of_stock_product_is_rejected(shop: Shop) -> None:
    staff = await shop.staff()
    ada = await shop.customer()
    await shop.stock(staff, "cup", 0)
    await problem(await shop.order(ada, {"cup": 1}), 409, "insufficient_stock")


async def test_order_error_lists_every_unknown_product(shop: Shop, ada: Person) -> None:
    body = await problem(await shop.order(ada, {"cap": 1, "cup": 1, "top": 1}), 422, "unknown_product")
    assert [error["pointer"] for error in body["errors"]] == ["/lines/0/sku", "/lines/2/sku"]
    await assert_nothing_ordered(shop, "cup", 5)


async def test_order_uses_price_changed_by_another_process(shop: Shop) -> None:
    """The transaction detects that this process's cache is stale."""
    staff = await shop.staff()
    ada = await shop.customer()
    await shop.stock(staff, "cup", 5, price=100)
    assert (await (await shop.order(ada, {"cup": 1})).json())["total"] == 100
    other_process = Shop(shop.store, with_users=False)
    async with other_process:
        await other_process.stock(staff, "cup", 0, price=250)
        await other_process.stock(staff, "new", 3, price=1)
    assert (await (await shop.order(ada, {"cup": 2})).json())["total"] == 500
    assert (await (await shop.order(ada, {"cup": 1, "new": 1})).json())["total"] == 251
    assert await shop.on_hand("cup") == 1


async def test_order_with_mixed_currencies_is_rejected(shop: Shop) -> None:
    staff = await shop.staff()
    ada = await shop.customer()
    await shop.stock(staff, "cup", 5, currency="EUR")
    await shop.stock(staff, "pot", 5, currency="USD")
    await problem(await shop.order(ada, {"cup": 1, "pot": 1}), 422, "mixed_currencies")
    await assert_nothing_ordered(shop, "cup", 5)
    # Another process corrects the currency, which takes effect despite this process's stale cache.
    async with Shop(shop.store, with_users=False) as other_process:
        await other_process.stock(staff, "pot", 0, currency="EUR")
    assert (await shop.order(ada, {"cup": 1, "pot": 1})).status == 201


async def test_order_with_oversized_total_is_rejected(shop: Shop) -> None:
    staff = await shop.staff()
    ada = await shop.customer()
    await shop.stock(staff, "sun", 1_000_000, price=10**12)
    await problem(await shop.order(ada, {"sun": 1_000_000}), 422, "total_too_large")
    await assert_nothing_ordered(shop, "sun", 1_000_000)


async def test_order_id_collision_is_retried_with_a_new_id(
    shop: Shop, ada: Person, monkeypatch: pytest.MonkeyPatch
) -> None:
    first = (await (await shop.order(ada, {"cup": 1})).json())["id"]
    original_next = IdGenerator.next
    colliding_ids = iter([first, first])
    monkeypatch.setattr(IdGenerator, "next", lambda self: next(colliding_ids, None) or original_next(self))
    response = await shop.order(ada, {"cup": 1})
    assert response.status == 201
    assert (await response.json())["id"] != first
    assert len(await orders_in_store(shop)) == 2


@pytest.mark.parametrize(
    ("body", "pointer"),
    [
        ({}, ""),
        ({"lines": []}, "/lines"),
        ({"lines": [{"sku": "cup", "quantity": 0}]}, "/lines/0/quantity"),
        ({"lines": [{"sku": "cup", "quantity": -1}]}, "/lines/0/quantity"),
        ({"lines": [{"sku": "cup", "quantity": 1}, {"sku": "cup", "quantity": -1}]}, "/lines/1/quantity"),
        ({"lines": [{"sku": "cup", "quantity": 2**64}]}, "/lines/0/quantity"),
        ({"lines": [{"sku": "cup", "quantity": "1"}]}, "/lines/0/quantity"),
        ({"lines": [{"sku": "cup"}]}, "/lines/0/quantity"),
        ({"lines": [{"sku": "cup", "quantity": 1, "unit_price": 0}]}, "/lines/0/unit_price"),
        ({"lines": [{"sku": "..", "quantity": 1}]}, "/lines/0/sku"),
        ({"lines": [{"sku": "cup", "quantity": 1}], "user_id": 1}, "/user_id"),
        ({"lines": [{"sku": "cup", "quantity": 1}], "total": 0}, "/total"),
    ],
)
async def test_invalid_order_body_is_rejected(shop: Shop, ada: Person, body: dict[str, Any], pointer: str) -> None:
    details = await problem(
        await shop.orders.post("/v1/orders", json=body, headers=ada.command_headers()), 422, "invalid_body"
    )
    assert [error["pointer"] for error in details["errors"]] == [pointer]
    await assert_nothing_ordered(shop, "cup", 5)


@pytest.mark.parametrize(
    ("raw", "content_type", "status", "code"),
    [
        (b"", "application/json", 400, "malformed_json"),
        (b"{", "application/json", 400, "malformed_json"),
        (b"\x80\x04K\x01.", "application/json", 400, "malformed_json"),
        (b"lines=1", "application/x-www-form-urlencoded", 415, "unsupported_media_type"),
        (b"{}", "text/plain", 415, "unsupported_media_type"),
        (b'{"lines":"' + b"x" * OrderInput.bytes_max + b'"}', "application/json", 413, "body_too_large"),
    ],
)
async def test_malformed_or_oversized_body_is_rejected(
    shop: Shop, raw: bytes, content_type: str, status: int, code: str
) -> None:
    ada = await shop.customer()
    response = await shop.orders.post(
        "/v1/orders", data=raw, headers={**ada.command_headers(), "Content-Type": content_type}
    )
    await problem(response, status, code)


async def test_compressed_body_is_rejected(shop: Shop) -> None:
    ada = await shop.customer()
    headers = {**ada.command_headers(), "Content-Type": "application/json", "Content-Encoding": "gzip"}
    response = await shop.orders.post("/v1/orders", data=gzip.compress(b"x" * 10_000_000), headers=headers)
    await problem(response, 415, "unsupported_media_type")


# --- idempotency ------------------------------------------------------------------------------------------------------


async def test_order_requires_a_valid_idempotency_key(shop: Shop, ada: Person) -> None:
    body = {"lines": [{"sku": "cup", "quantity": 1}]}
    response = await shop.orders.post("/v1/orders", json=body, headers=ada.headers)
    await problem(response, 400, "idempotency_key_required")
    for key in ("", "a b", "x" * 256, "\u00e9"):
        response = await shop.orders.post("/v1/orders", json=body, headers={**ada.headers, "Idempotency-Key": key})
        await problem(response, 400, "invalid_idempotency_key")
    await assert_nothing_ordered(shop, "cup", 5)


async def test_repeated_order_request_replays_the_stored_response(shop: Shop, ada: Person) -> None:
    first = await shop.order(ada, {"cup": 1}, "k")
    replay = await shop.order(ada, {"cup": 1}, "k")
    assert (first.status, replay.status) == (201, 201)
    assert await replay.read() == await first.read()
    assert replay.headers["Location"] == first.headers["Location"]
    assert replay.headers["Idempotent-Replayed"] == "true"
    assert replay.content_type == "application/json"
    assert await shop.on_hand("cup") == 4
    async with Shop(shop.store, with_users=False) as other_process:
        assert (await other_process.order(ada, {"cup": 1}, "k")).headers["Idempotent-Replayed"] == "true"
    assert await shop.on_hand("cup") == 4


async def test_key_reused_with_different_body_is_rejected(shop: Shop, ada: Person) -> None:
    assert (await shop.order(ada, {"cup": 1}, "k")).status == 201
    await problem(await shop.order(ada, {"cup": 2}, "k"), 422, "idempotency_key_reused")
    # Key reuse takes precedence over other errors.
    await problem(await shop.order(ada, {"cup": 100}, "k"), 422, "idempotency_key_reused")
    await problem(await shop.order(ada, {"cap": 1}, "k"), 422, "idempotency_key_reused")
    assert await shop.on_hand("cup") == 4


async def test_idempotency_ignores_json_whitespace_and_field_order(shop: Shop, ada: Person) -> None:
    headers = {**ada.command_headers("k"), "Content-Type": "application/json"}
    encodings = (b'{"lines":[{"sku":"cup","quantity":1}]}', b' {"lines": [{"quantity": 1, "sku": "cup"}]}\n')
    responses = [await shop.orders.post("/v1/orders", data=raw, headers=headers) for raw in encodings]
    assert [response.status for response in responses] == [201, 201]
    assert await shop.on_hand("cup") == 4


async def test_idempotency_key_is_scoped_to_caller_and_path(shop: Shop) -> None:
    staff = await shop.staff()
    ada = await shop.customer()
    await shop.stock(staff, "cup", 5)
    assert (await shop.order(ada, {"cup": 1}, "k")).status == 201
    other = await shop.order(staff, {"cup": 1}, "k")
    assert other.status == 201
    assert "Idempotent-Replayed" not in other.headers
    body = {"delta": 1, "reason": "received"}
    response = await shop.orders.post("/v1/products/cup/stock", json=body, headers=staff.command_headers("k"))
    assert response.status == 201
    assert "Idempotent-Replayed" not in response.headers
    assert await shop.on_hand("cup") == 4


@pytest.mark.parametrize("same_process", [True, False])
async def test_concurrent_requests_with_same_key_place_one_order(shop: Shop, same_process: bool) -> None:
    staff = await shop.staff()
    ada = await shop.customer()
    await shop.stock(staff, "cup", 50)
    async with Shop(shop.store, with_users=False) as other_process:
        shops = [shop, shop if same_process else other_process]
        responses = await asyncio.gather(*(shops[number % 2].order(ada, {"cup": 1}, "k") for number in range(16)))
        bodies = {await response.read() for response in responses}
    assert [response.status for response in responses] == [201] * 16
    assert len(bodies) == 1
    assert sum("Idempotent-Replayed" in response.headers for response in responses) == 15
    assert [await shop.on_hand("cup"), await shop.reserved("cup")] == [49, 1]
    assert len(await orders_in_store(shop)) == 1


async def test_rejection_is_replayed_even_if_request_would_now_succeed(shop: Shop) -> None:
    """Otherwise a delayed duplicate could place an order after the buyer was told that it had failed."""
    staff = await shop.staff()
    ada = await shop.customer()
    await shop.stock(staff, "cup", 1)
    first = await shop.order(ada, {"cup": 2}, "k")
    await problem(first, 409, "insufficient_stock")
    await problem(await shop.order(ada, {"cap": 1}, "u"), 422, "unknown_product")
    await shop.stock(staff, "cup", 10)
    await shop.stock(staff, "cap", 10)
    replay = await shop.order(ada, {"cup": 2}, "k")
    assert replay.headers["Idempotent-Replayed"] == "true"
    assert await replay.read() == await first.read()
    await problem(replay, 409, "insufficient_stock")
    await problem(await shop.order(ada, {"cap": 1}, "u"), 422, "unknown_product")
    await assert_nothing_ordered(shop, "cup", 11)
    assert (await shop.order(ada, {"cup": 2}, "new")).status == 201


# --- store failures ---------------------------------------------------------------------------------------------------


async def test_unavailable_store_returns_retryable_503(
    shop: Shop, ada: Person, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert (await shop.order(ada, {"cup": 1})).status == 201

    async def fail(*args: Any, **kwargs: Any) -> Any:
        raise kvstore.Unavailable("no leader", code="no_leader")

    monkeypatch.setattr(shop.orders_store, "txn", fail)
    monkeypatch.setattr(shop.orders_store, "get", fail)
    response = await shop.order(ada, {"cup": 1})
    error = await problem(response, 503, "store_unavailable")
    assert error["retryable"] is True
    assert response.headers["Retry-After"] == "1"
    await problem(await shop.orders.get("/readyz"), 503, "store_unavailable")
    assert (await shop.orders.get("/livez")).status == 200


async def test_retry_resolves_an_unknown_outcome(shop: Shop, ada: Person, monkeypatch: pytest.MonkeyPatch) -> None:
    assert (await shop.order(ada, {"cup": 1})).status == 201
    txn = shop.orders_store.txn

    async def drop_response(*args: Any, **kwargs: Any) -> Any:
        await txn(*args, **kwargs)
        monkeypatch.setattr(shop.orders_store, "txn", txn)
        raise kvstore.OutcomeUnknown("the connection broke")

    monkeypatch.setattr(shop.orders_store, "txn", drop_response)
    response = await shop.orders.post("/v1/orders", json=_SALE, headers=ada.command_headers("k"))
    error = await problem(response, 503, "outcome_unknown")
    assert error["retryable"] is True
    assert response.headers["Retry-After"] == "1"
    replay = await shop.orders.post("/v1/orders", json=_SALE, headers=ada.command_headers("k"))
    assert replay.status == 201
    assert replay.headers["Idempotent-Replayed"] == "true"
    assert [await shop.on_hand("cup"), await shop.reserved("cup")] == [3, 2]


async def test_unexpected_error_returns_500_without_details(
    shop: Shop, ada: Person, monkeypatch: pytest.MonkeyPatch
) -> None:
    await shop.store.put(b"orders/units/cup/on_hand", b"many")
    response = await shop.order(ada, {"cup": 1})
    error = await problem(response, 500, "internal")
    assert "number" not in error["detail"]


# --- read access ------------------------------------------------------------------------------------------------------


async def place_order(shop: Shop) -> tuple[Person, int]:
    staff = await shop.staff()
    ada = await shop.customer()
    await shop.stock(staff, "cup", 5)
    return ada, (await (await shop.order(ada, {"cup": 1})).json())["id"]


async def test_another_users_order_is_not_found(shop: Shop) -> None:
    ada, order_id = await place_order(shop)
    bob = await shop.customer()
    assert (await shop.orders.get(f"/order/{order_id}", headers=ada.headers)).status == 200
    for path in ("/order", "/v1/orders"):
        bodies = []
        for guess in (order_id, order_id + 1, order_id - 1):
            body = await problem(await shop.orders.get(f"{path}/{guess}", headers=bob.headers), 404, "not_found")
            bodies.append({key: value for key, value in body.items() if key not in ("request_id", "instance")})
        assert bodies[0] == bodies[1] == bodies[2]
        await problem(await shop.orders.get(f"{path}/{order_id}"), 401, "authentication_required")


@pytest.mark.parametrize("order_id", ["0", "-1", "x", "1e5", "0x10", str(2**53), "9" * 400, "1%2F..%2F2", "%00"])
async def test_invalid_order_id_returns_404(shop: Shop, order_id: str) -> None:
    staff = await shop.staff()
    for path in ("/order", "/v1/orders"):
        response = await shop.orders.get(URL(f"{path}/{order_id}", encoded=True), headers=staff.headers)
        assert response.status == 404
        assert (await response.json(content_type=None))["code"] == "not_found"


async def test_expired_token_cannot_place_or_read_orders(shop: Shop) -> None:
    ada, order_id = await place_order(shop)
    now = int(time.time())
    expired_token = bearer_header(await shop.signing_key(), sub=str(ada.id), iat=now - 700, exp=now - 100).removeprefix(
        "Bearer "
    )
    expired_user = Person(ada.id, ada.email, expired_token)
    await problem(await shop.order(expired_user, {"cup": 1}), 401, "token_expired")
    await problem(await shop.orders.get(f"/order/{order_id}", headers=expired_user.headers), 401, "token_expired")
    assert await shop.on_hand("cup") == 4


async def test_app_shutdown_leaves_the_store_client_open(store: kvstore.Client) -> None:
    client: TestClient[Any, Any] = TestClient(TestServer(create_app(store)))
    async with client:
        assert (await client.get("/readyz")).status == 200
    assert await store.get(b"ready") is None
