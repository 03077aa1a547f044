"""Products, stock and orders over HTTP."""

from __future__ import annotations

import asyncio
import gzip
import json
import time
from collections.abc import AsyncIterator
from typing import Any

import pytest
from aiohttp import ClientResponse
from aiohttp.test_utils import TestClient, TestServer
from yarl import URL

import kvstore
from services.orders.app import create_app
from services.orders.checkout.placement import OrderInput
from services.shared.store.ids import Ids, parse_order_number
from tests.support.shop.shop import Person, Shop, problem, signed


@pytest.fixture
async def shop(store: kvstore.Client) -> AsyncIterator[Shop]:
    async with Shop(store, with_users=False) as orders_only:
        yield orders_only


async def orders_in_store(shop: Shop) -> list[dict[str, Any]]:
    found = await shop.store.range(prefix=b"orders/order/")
    return [json.loads(record.value) for record in found.records]


async def untouched(shop: Shop, sku: str, on_hand: int) -> None:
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
    tag = response.headers["ETag"]
    read = await shop.orders.get("/v1/products/cup-1")
    assert read.status == 200
    assert read.headers["ETag"] == tag
    assert await read.json() == product
    assert (await shop.orders.get("/v1/products/cup-1", headers={"If-None-Match": tag})).status == 304

    response = await shop.orders.put("/v1/products/cup-1", json={**body, "price": 1300}, headers=staff.headers)
    assert response.status == 200
    assert response.headers["ETag"] != tag
    assert (await (await shop.orders.get("/v1/products/cup-1")).json())["price"] == 1300
    assert (await shop.orders.get("/v1/products/cup-1", headers={"If-None-Match": tag})).status == 200


async def test_preconditions_on_a_product(shop: Shop) -> None:
    staff = await shop.staff()
    body = {"name": "A cup", "price": 1250, "currency": "EUR"}

    async def put(**headers: str) -> ClientResponse:
        named = {name.replace("_", "-"): value for name, value in headers.items()}
        return await shop.orders.put("/v1/products/cup", json=body, headers={**staff.headers, **named})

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


async def test_stock_is_adjusted_once_per_key_with_a_reason(shop: Shop) -> None:
    staff = await shop.staff()
    await shop.stock(staff, "cup", 0)
    headers = staff.once()
    body = {"delta": 10, "reason": "received"}
    first = await shop.orders.post("/v1/products/cup/stock", json=body, headers=headers)
    assert first.status == 201
    adjustment = await first.json()
    assert adjustment["delta"] == 10
    assert adjustment["user_id"] == staff.id
    again = await shop.orders.post("/v1/products/cup/stock", json=body, headers=headers)
    assert again.status == 201
    assert again.headers["Idempotent-Replayed"] == "true"
    assert await again.json() == adjustment
    assert await shop.on_hand("cup") == 10
    other = await shop.orders.post("/v1/products/cup/stock", json={**body, "delta": 11}, headers=headers)
    await problem(other, 422, "idempotency_key_reused")
    down = await shop.orders.post(
        "/v1/products/cup/stock", json={"delta": -4, "reason": "broken"}, headers=staff.once()
    )
    assert down.status == 201
    assert await shop.on_hand("cup") == 6
    records = (await shop.store.range(prefix=b"orders/stock/cup/adjustment/")).records
    assert sorted((json.loads(one.value)["delta"], json.loads(one.value)["reason"]) for one in records) == [
        (-4, "broken"),
        (10, "received"),
    ]


async def test_stock_has_a_minimum_and_a_maximum(shop: Shop) -> None:
    staff = await shop.staff()
    await shop.stock(staff, "cup", 5)
    headers = staff.once()
    body = {"delta": -6, "reason": "count"}
    response = await shop.orders.post("/v1/products/cup/stock", json=body, headers=headers)
    found = await problem(response, 409, "insufficient_stock")
    assert found["errors"][0]["pointer"] == "/delta"
    assert await shop.on_hand("cup") == 5
    # The rejection is replayed even though there is now enough stock.
    await shop.stock(staff, "cup", 5)
    response = await shop.orders.post("/v1/products/cup/stock", json=body, headers=headers)
    assert response.headers["Idempotent-Replayed"] == "true"
    await problem(response, 409, "insufficient_stock")
    assert await shop.on_hand("cup") == 10

    await shop.store.put(b"orders/units/cup/on_hand", b"%d" % (2**53 - 2))
    response = await shop.orders.post(
        "/v1/products/cup/stock", json={"delta": 2, "reason": "count"}, headers=staff.once()
    )
    await problem(response, 422, "stock_too_large")


async def test_reading_stock(shop: Shop) -> None:
    staff, ada = await shop.staff(), await shop.customer()
    await shop.stock(staff, "cup", 5)
    assert (await shop.order(ada, {"cup": 2})).status == 201
    for headers in ({}, ada.headers):
        response = await shop.orders.get("/v1/products/cup/stock", headers=headers)
        assert await response.json() == {"sku": "cup", "available": 3}
    response = await shop.orders.get("/v1/products/cup/stock", headers=staff.headers)
    assert await response.json() == {"sku": "cup", "on_hand": 3, "reserved": 2, "allocated": 0}
    await problem(await shop.orders.get("/v1/products/cap/stock"), 404, "not_found")


async def test_products_and_stock_are_for_staff(shop: Shop) -> None:
    ada = await shop.customer()
    product = {"name": "A cup", "price": 1, "currency": "EUR"}
    stock = {"delta": 1, "reason": "mine"}
    await problem(await shop.orders.put("/v1/products/cup", json=product, headers=ada.headers), 403, "forbidden")
    await problem(await shop.orders.post("/v1/products/cup/stock", json=stock, headers=ada.once()), 403, "forbidden")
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
async def test_bad_adjustments(shop: Shop, body: dict[str, Any], pointer: str) -> None:
    staff = await shop.staff()
    await shop.stock(staff, "cup", 1)
    response = await shop.orders.post("/v1/products/cup/stock", json=body, headers=staff.once())
    found = await problem(response, 422, "invalid_body")
    assert found["errors"][0]["pointer"] == pointer
    assert await shop.on_hand("cup") == 1


async def test_stock_of_an_unknown_product(shop: Shop) -> None:
    staff = await shop.staff()
    body = {"delta": 1, "reason": "received"}
    for path in ("/v1/products/cup/stock", "/v1/products/%2e%2e/stock", "/v1/products/a%00b/stock"):
        response = await shop.orders.post(URL(path, encoded=True), json=body, headers=staff.once())
        assert response.status == 404
        assert (await response.json(content_type=None))["code"] == "not_found"
    assert (await shop.store.range(prefix=b"orders/stock/")).records == ()
    assert (await shop.store.range(prefix=b"orders/units/")).records == ()


# --- placing an order -------------------------------------------------------------------------------------------------


async def test_place_and_read_an_order(shop: Shop) -> None:
    staff, ada = await shop.staff(), await shop.customer()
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
    none_yet = {"shipped": 0, "delivered": 0, "cancelled": 0, "returned": 0, "discount": 0, "rate": 0, "tax": 0}
    assert order["lines"] == [
        {"sku": "cup", "name": "A cup", "quantity": 3, "unit_price": 1250, "total": 3750, **none_yet},
        {"sku": "pot", "name": "A pot", "quantity": 1, "unit_price": 4999, "total": 4999, **none_yet},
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
    tag = {"If-None-Match": read.headers["ETag"]}
    assert (await shop.orders.get(response.headers["Location"], headers={**ada.headers, **tag})).status == 304


async def test_a_users_orders_are_indexed_newest_first(shop: Shop) -> None:
    staff, ada = await shop.staff(), await shop.customer()
    await shop.stock(staff, "cup", 10)
    placed = []
    for _ in range(3):
        placed.append((await (await shop.order(ada, {"cup": 1})).json())["id"])
        before = time.time_ns() // 1_000_000
        while time.time_ns() // 1_000_000 == before:  # the index has millisecond resolution
            await asyncio.sleep(0)
    index = (await shop.store.range(prefix=b"orders/user-orders/%d/" % ada.id)).records
    assert [int(record.key.rpartition(b"/")[2]) for record in index] == placed[::-1]


_SALE = {"lines": [{"sku": "cup", "quantity": 1}], "payment": {"token": "tok_ok"}}


async def test_an_order_with_its_payment_costs_one_round_trip(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    staff, ada = await shop.staff(), await shop.customer()
    await shop.stock(staff, "cup", 10)
    assert (await shop.orders.post("/v1/orders", json=_SALE, headers=ada.once())).status == 201
    calls: list[str] = []
    for name in ("txn", "get", "put", "range"):
        original = getattr(shop.orders_store, name)

        async def counting(*args: Any, name: str = name, original: Any = original, **kwargs: Any) -> Any:
            calls.append(name)
            return await original(*args, **kwargs)

        monkeypatch.setattr(shop.orders_store, name, counting)
    assert (await shop.orders.post("/v1/orders", json=_SALE, headers=ada.once())).status == 201
    assert calls == ["txn"]


async def test_demand_for_a_product_in_several_lines_is_summed(shop: Shop) -> None:
    await shop.stock(await shop.staff(), "other", 100)  # an order for the shop's entire stock would not be reserved
    staff, ada = await shop.staff(), await shop.customer()
    await shop.stock(staff, "cup", 5)
    lines = [{"sku": "cup", "quantity": 3}, {"sku": "cup", "quantity": 3}]
    response = await shop.orders.post("/v1/orders", json={"lines": lines}, headers=ada.once())
    found = await problem(response, 409, "insufficient_stock")
    assert [error["pointer"] for error in found["errors"]] == ["/lines/0/quantity", "/lines/1/quantity"]
    await untouched(shop, "cup", 5)
    lines[1]["quantity"] = 2
    response = await shop.orders.post("/v1/orders", json={"lines": lines}, headers=ada.once())
    assert response.status == 201
    assert [line["quantity"] for line in (await response.json())["lines"]] == [5]
    assert await shop.on_hand("cup") == 0


async def test_an_order_takes_nothing_if_one_product_is_out_of_stock(shop: Shop) -> None:
    staff, ada = await shop.staff(), await shop.customer()
    await shop.stock(staff, "cup", 5)
    await shop.stock(staff, "pot", 1)
    found = await problem(await shop.order(ada, {"cup": 2, "pot": 2}), 409, "insufficient_stock")
    assert [error["pointer"] for error in found["errors"]] == ["/lines/1/quantity"]
    assert "pot" in found["detail"]
    assert found["retryable"] is False
    await untouched(shop, "cup", 5)
    await untouched(shop, "pot", 1)


async def test_the_last_unit_is_sold_once(shop: Shop) -> None:
    staff, ada = await shop.staff(), await shop.customer()
    await shop.stock(staff, "cup", 3)
    responses = await asyncio.gather(*(shop.order(ada, {"cup": 1}) for _ in range(12)))
    assert sorted(response.status for response in responses) == [201] * 3 + [409] * 9
    assert [await shop.on_hand("cup"), await shop.reserved("cup")] == [0, 3]
    assert len(await orders_in_store(shop)) == 3


async def test_a_product_without_stock(shop: Shop) -> None:
    staff, ada = await shop.staff(), await shop.customer()
    await shop.stock(staff, "cup", 0)
    await problem(await shop.order(ada, {"cup": 1}), 409, "insufficient_stock")


async def test_unknown_products(shop: Shop) -> None:
    staff, ada = await shop.staff(), await shop.customer()
    await shop.stock(staff, "cup", 5)
    found = await problem(await shop.order(ada, {"cap": 1, "cup": 1, "top": 1}), 422, "unknown_product")
    assert [error["pointer"] for error in found["errors"]] == ["/lines/0/sku", "/lines/2/sku"]
    await untouched(shop, "cup", 5)


async def test_an_order_has_the_newest_price_even_if_another_process_changed_it(shop: Shop) -> None:
    """The transaction detects that this process's cache is stale."""
    staff, ada = await shop.staff(), await shop.customer()
    await shop.stock(staff, "cup", 5, price=100)
    assert (await (await shop.order(ada, {"cup": 1})).json())["total"] == 100
    elsewhere = Shop(shop.store, with_users=False)
    async with elsewhere:
        await elsewhere.stock(staff, "cup", 0, price=250)
        await elsewhere.stock(staff, "new", 3, price=1)
    assert (await (await shop.order(ada, {"cup": 2})).json())["total"] == 500
    assert (await (await shop.order(ada, {"cup": 1, "new": 1})).json())["total"] == 251
    assert await shop.on_hand("cup") == 1


async def test_an_order_has_only_one_currency(shop: Shop) -> None:
    staff, ada = await shop.staff(), await shop.customer()
    await shop.stock(staff, "cup", 5, currency="EUR")
    await shop.stock(staff, "pot", 5, currency="USD")
    await problem(await shop.order(ada, {"cup": 1, "pot": 1}), 422, "mixed_currencies")
    await untouched(shop, "cup", 5)
    # Another process corrects the currency, which takes effect despite this process's stale cache.
    async with Shop(shop.store, with_users=False) as elsewhere:
        await elsewhere.stock(staff, "pot", 0, currency="EUR")
    assert (await shop.order(ada, {"cup": 1, "pot": 1})).status == 201


async def test_a_total_that_is_too_large_for_a_number_is_refused(shop: Shop) -> None:
    staff, ada = await shop.staff(), await shop.customer()
    await shop.stock(staff, "sun", 1_000_000, price=10**12)
    await problem(await shop.order(ada, {"sun": 1_000_000}), 422, "total_too_large")
    await untouched(shop, "sun", 1_000_000)


async def test_an_order_gets_another_id_if_the_first_one_is_taken(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    staff, ada = await shop.staff(), await shop.customer()
    await shop.stock(staff, "cup", 5)
    first = (await (await shop.order(ada, {"cup": 1})).json())["id"]
    fresh = Ids.next
    drawn = iter([first, first])
    monkeypatch.setattr(Ids, "next", lambda self: next(drawn, None) or fresh(self))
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
async def test_bad_orders(shop: Shop, body: dict[str, Any], pointer: str) -> None:
    staff, ada = await shop.staff(), await shop.customer()
    await shop.stock(staff, "cup", 5)
    found = await problem(await shop.orders.post("/v1/orders", json=body, headers=ada.once()), 422, "invalid_body")
    assert [error["pointer"] for error in found["errors"]] == [pointer]
    await untouched(shop, "cup", 5)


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
async def test_invalid_json_bodies(shop: Shop, raw: bytes, content_type: str, status: int, code: str) -> None:
    ada = await shop.customer()
    response = await shop.orders.post("/v1/orders", data=raw, headers={**ada.once(), "Content-Type": content_type})
    await problem(response, status, code)


async def test_a_compressed_body_is_not_unpacked(shop: Shop) -> None:
    ada = await shop.customer()
    headers = {**ada.once(), "Content-Type": "application/json", "Content-Encoding": "gzip"}
    response = await shop.orders.post("/v1/orders", data=gzip.compress(b"x" * 10_000_000), headers=headers)
    await problem(response, 415, "unsupported_media_type")


# --- idempotency ------------------------------------------------------------------------------------------------------


async def test_an_order_needs_an_idempotency_key(shop: Shop) -> None:
    staff, ada = await shop.staff(), await shop.customer()
    await shop.stock(staff, "cup", 5)
    body = {"lines": [{"sku": "cup", "quantity": 1}]}
    response = await shop.orders.post("/v1/orders", json=body, headers=ada.headers)
    await problem(response, 400, "idempotency_key_required")
    for key in ("", "a b", "x" * 256, "\u00e9"):
        response = await shop.orders.post("/v1/orders", json=body, headers={**ada.headers, "Idempotency-Key": key})
        await problem(response, 400, "invalid_idempotency_key")
    await untouched(shop, "cup", 5)


async def test_a_repeated_order_is_answered_from_its_record(shop: Shop) -> None:
    staff, ada = await shop.staff(), await shop.customer()
    await shop.stock(staff, "cup", 5)
    first = await shop.order(ada, {"cup": 1}, "k")
    again = await shop.order(ada, {"cup": 1}, "k")
    assert (first.status, again.status) == (201, 201)
    assert await again.read() == await first.read()
    assert again.headers["Location"] == first.headers["Location"]
    assert again.headers["Idempotent-Replayed"] == "true"
    assert again.content_type == "application/json"
    assert await shop.on_hand("cup") == 4
    async with Shop(shop.store, with_users=False) as elsewhere:
        assert (await elsewhere.order(ada, {"cup": 1}, "k")).headers["Idempotent-Replayed"] == "true"
    assert await shop.on_hand("cup") == 4


async def test_the_same_key_with_another_body(shop: Shop) -> None:
    staff, ada = await shop.staff(), await shop.customer()
    await shop.stock(staff, "cup", 5)
    assert (await shop.order(ada, {"cup": 1}, "k")).status == 201
    await problem(await shop.order(ada, {"cup": 2}, "k"), 422, "idempotency_key_reused")
    # Key reuse takes precedence over other errors.
    await problem(await shop.order(ada, {"cup": 100}, "k"), 422, "idempotency_key_reused")
    await problem(await shop.order(ada, {"cap": 1}, "k"), 422, "idempotency_key_reused")
    assert await shop.on_hand("cup") == 4


async def test_a_body_with_other_spacing_is_the_same_request(shop: Shop) -> None:
    staff, ada = await shop.staff(), await shop.customer()
    await shop.stock(staff, "cup", 5)
    headers = {**ada.once("k"), "Content-Type": "application/json"}
    spellings = (b'{"lines":[{"sku":"cup","quantity":1}]}', b' {"lines": [{"quantity": 1, "sku": "cup"}]}\n')
    responses = [await shop.orders.post("/v1/orders", data=raw, headers=headers) for raw in spellings]
    assert [response.status for response in responses] == [201, 201]
    assert await shop.on_hand("cup") == 4


async def test_a_keys_scope_is_the_caller_and_the_path(shop: Shop) -> None:
    staff, ada = await shop.staff(), await shop.customer()
    await shop.stock(staff, "cup", 5)
    assert (await shop.order(ada, {"cup": 1}, "k")).status == 201
    other = await shop.order(staff, {"cup": 1}, "k")
    assert other.status == 201
    assert "Idempotent-Replayed" not in other.headers
    body = {"delta": 1, "reason": "received"}
    response = await shop.orders.post("/v1/products/cup/stock", json=body, headers=staff.once("k"))
    assert response.status == 201
    assert "Idempotent-Replayed" not in response.headers
    assert await shop.on_hand("cup") == 4


@pytest.mark.parametrize("same_process", [True, False])
async def test_simultaneous_requests_with_one_key_place_one_order(shop: Shop, same_process: bool) -> None:
    staff, ada = await shop.staff(), await shop.customer()
    await shop.stock(staff, "cup", 50)
    async with Shop(shop.store, with_users=False) as elsewhere:
        shops = [shop, shop if same_process else elsewhere]
        responses = await asyncio.gather(*(shops[number % 2].order(ada, {"cup": 1}, "k") for number in range(16)))
        bodies = {await response.read() for response in responses}
    assert [response.status for response in responses] == [201] * 16
    assert len(bodies) == 1
    assert sum("Idempotent-Replayed" in response.headers for response in responses) == 15
    assert [await shop.on_hand("cup"), await shop.reserved("cup")] == [49, 1]
    assert len(await orders_in_store(shop)) == 1


async def test_a_refused_request_stays_refused(shop: Shop) -> None:
    """Otherwise a delayed duplicate could place an order after the buyer was told that it had failed."""
    staff, ada = await shop.staff(), await shop.customer()
    await shop.stock(staff, "cup", 1)
    first = await shop.order(ada, {"cup": 2}, "k")
    await problem(first, 409, "insufficient_stock")
    await problem(await shop.order(ada, {"cap": 1}, "u"), 422, "unknown_product")
    await shop.stock(staff, "cup", 10)
    await shop.stock(staff, "cap", 10)
    again = await shop.order(ada, {"cup": 2}, "k")
    assert again.headers["Idempotent-Replayed"] == "true"
    assert await again.read() == await first.read()
    await problem(again, 409, "insufficient_stock")
    await problem(await shop.order(ada, {"cap": 1}, "u"), 422, "unknown_product")
    await untouched(shop, "cup", 11)
    assert (await shop.order(ada, {"cup": 2}, "new")).status == 201


# --- store failures ---------------------------------------------------------------------------------------------------


async def test_an_unavailable_store(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    staff, ada = await shop.staff(), await shop.customer()
    await shop.stock(staff, "cup", 5)
    assert (await shop.order(ada, {"cup": 1})).status == 201

    async def fail(*args: Any, **kwargs: Any) -> Any:
        raise kvstore.Unavailable("no leader", code="no_leader")

    monkeypatch.setattr(shop.orders_store, "txn", fail)
    monkeypatch.setattr(shop.orders_store, "get", fail)
    response = await shop.order(ada, {"cup": 1})
    found = await problem(response, 503, "store_unavailable")
    assert found["retryable"] is True
    assert response.headers["Retry-After"] == "1"
    await problem(await shop.orders.get("/readyz"), 503, "store_unavailable")
    assert (await shop.orders.get("/livez")).status == 200


async def test_a_repeated_request_settles_an_unknown_outcome(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    staff, ada = await shop.staff(), await shop.customer()
    await shop.stock(staff, "cup", 5)
    assert (await shop.order(ada, {"cup": 1})).status == 201
    txn = shop.orders_store.txn

    async def lose_the_response(*args: Any, **kwargs: Any) -> Any:
        await txn(*args, **kwargs)
        monkeypatch.setattr(shop.orders_store, "txn", txn)
        raise kvstore.OutcomeUnknown("the connection broke")

    monkeypatch.setattr(shop.orders_store, "txn", lose_the_response)
    response = await shop.orders.post("/v1/orders", json=_SALE, headers=ada.once("k"))
    found = await problem(response, 503, "outcome_unknown")
    assert found["retryable"] is True
    assert response.headers["Retry-After"] == "1"
    again = await shop.orders.post("/v1/orders", json=_SALE, headers=ada.once("k"))
    assert again.status == 201
    assert again.headers["Idempotent-Replayed"] == "true"
    assert [await shop.on_hand("cup"), await shop.reserved("cup")] == [3, 2]


async def test_an_unexpected_error_is_a_500(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    staff, ada = await shop.staff(), await shop.customer()
    await shop.stock(staff, "cup", 5)
    await shop.store.put(b"orders/units/cup/on_hand", b"many")
    response = await shop.order(ada, {"cup": 1})
    found = await problem(response, 500, "internal")
    assert "number" not in found["detail"]


# --- read access ------------------------------------------------------------------------------------------------------


async def placed(shop: Shop) -> tuple[Person, int]:
    staff, ada = await shop.staff(), await shop.customer()
    await shop.stock(staff, "cup", 5)
    return ada, (await (await shop.order(ada, {"cup": 1})).json())["id"]


async def test_another_users_order_is_not_found(shop: Shop) -> None:
    ada, order_id = await placed(shop)
    bob = await shop.customer()
    assert (await shop.orders.get(f"/order/{order_id}", headers=ada.headers)).status == 200
    for path in ("/order", "/v1/orders"):
        bodies = []
        for guess in (order_id, order_id + 1, order_id - 1):
            body = await problem(await shop.orders.get(f"{path}/{guess}", headers=bob.headers), 404, "not_found")
            bodies.append({key: value for key, value in body.items() if key not in ("request_id", "instance")})
        assert bodies[0] == bodies[1] == bodies[2]
        await problem(await shop.orders.get(f"{path}/{order_id}"), 401, "authentication_required")


@pytest.mark.parametrize("guess", ["0", "-1", "x", "1e5", "0x10", str(2**53), "9" * 400, "1%2F..%2F2", "%00"])
async def test_invalid_order_ids(shop: Shop, guess: str) -> None:
    staff = await shop.staff()
    for path in ("/order", "/v1/orders"):
        response = await shop.orders.get(URL(f"{path}/{guess}", encoded=True), headers=staff.headers)
        assert response.status == 404
        assert (await response.json(content_type=None))["code"] == "not_found"


async def test_a_stale_token_places_and_reads_nothing(shop: Shop) -> None:
    ada, order_id = await placed(shop)
    now = int(time.time())
    stale = signed(await shop.signing_key(), sub=str(ada.id), iat=now - 700, exp=now - 100).removeprefix("Bearer ")
    old = Person(ada.id, ada.email, stale)
    await problem(await shop.order(old, {"cup": 1}), 401, "token_expired")
    await problem(await shop.orders.get(f"/order/{order_id}", headers=old.headers), 401, "token_expired")
    assert await shop.on_hand("cup") == 4


# --- the application --------------------------------------------------------------------------------------------------


async def test_the_application_does_not_own_the_store(store: kvstore.Client) -> None:
    client: TestClient[Any, Any] = TestClient(TestServer(create_app(store)))
    async with client:
        assert (await client.get("/readyz")).status == 200
    assert await store.get(b"ready") is None
