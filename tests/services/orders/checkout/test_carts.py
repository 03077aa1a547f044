from __future__ import annotations

import asyncio
from typing import Any

import pytest
from aiohttp import ClientResponse

import kvstore
from demo.seed.load import load_prices
from services.contracts.carts import CartState
from services.contracts.orders import LINES_MAX
from services.orders.checkout.carts import (
    CART_TTL_S,
    CARTS_MAX,
    Cart,
    CartLine,
    active_carts_prefix,
    cart_key,
    cart_operations,
    decode_cart,
    read_cart,
    user_carts_prefix,
)
from services.orders.records.products import item_key
from services.shared.store.ids import IdGenerator
from services.shared.store.records import read_values
from tests.services.orders.checkout.shopping import create_cart, fill_cart, get_cart, put_line
from tests.services.orders.without_users import shop
from tests.support.shop.shop import Person, Shop, problem

__all__ = ["shop"]


async def archive(shop: Shop, staff: Person, sku: str) -> None:
    body = {"name": f"A {sku}", "price": 1, "currency": "EUR", "is_active": False}
    assert (await shop.orders.put(f"/v1/products/{sku}", json=body, headers=staff.headers)).status == 200


async def check_out(shop: Shop, person: Person, path: str, **fields: Any) -> ClientResponse:
    body = {"cart_id": int(path.rpartition("/")[2]), **fields}
    return await shop.orders.post("/v1/orders", json=body, headers=person.command_headers())


async def place_order(shop: Shop, person: Person, path: str) -> int:
    response = await check_out(shop, person, path)
    assert response.status == 201, await response.text()
    order_id: int = (await response.json())["id"]
    return order_id


async def count_carts(shop: Shop, person: Person) -> tuple[int, int, int]:
    """Count all carts, this person's carts, and this person's active carts."""
    prefixes = (b"orders/cart/", user_carts_prefix(person.id), active_carts_prefix(person.id))
    carts, own, active = [len((await shop.store.range(prefix=prefix)).records) for prefix in prefixes]
    return carts, own, active


# --- life cycle -------------------------------------------------------------------------------------------------------


async def test_cart_can_be_created_edited_emptied_and_deleted(shop: Shop) -> None:
    staff = await shop.staff()
    ada = await shop.customer()
    await shop.stock(staff, "cup", 5, price=1250)
    await shop.stock(staff, "pot", 1, price=4999)
    response = await shop.orders.post("/v1/carts", headers=ada.command_headers())
    assert response.status == 201
    cart = await response.json()
    path = response.headers["Location"]
    assert path == f"/v1/carts/{cart['id']}"
    assert (cart["user_id"], cart["state"], cart["version"], cart["lines"], cart["total"]) == (
        ada.id,
        "active",
        1,
        [],
        0,
    )
    assert (cart["currency"], cart["can_be_ordered"], cart["order_id"]) == (None, False, None)
    assert await get_cart(shop, ada, path) == cart

    response = await put_line(shop, ada, path, "cup", 3)
    assert response.status == 200
    cart = await response.json()
    assert cart["version"] == 2
    assert cart["lines"] == [
        {
            "sku": "cup", "quantity": 3, "name": "A cup", "unit_price": 1250, "currency": "EUR", "total": 3750,
            "available": 5, "problem": None, "product_id": await shop.product_id("cup"),
        }
    ]  # fmt: skip
    assert (cart["total"], cart["currency"], cart["can_be_ordered"]) == (3750, "EUR", True)
    tag = response.headers["ETag"]
    conditional = await shop.orders.get(path, headers={**ada.headers, "If-None-Match": tag})
    assert (conditional.status, conditional.headers["ETag"]) == (
        200,
        tag,
    )  # the ETag excludes prices

    cart = await fill_cart(shop, ada, path, pot=1, cup=2)
    assert [(line["sku"], line["quantity"]) for line in cart["lines"]] == [("cup", 2), ("pot", 1)]
    assert (cart["version"], cart["total"]) == (4, 7499)
    assert cart["updated_at"] >= cart["created_at"]
    unchanged = await put_line(shop, ada, path, "pot", 1)
    assert (await unchanged.json())["version"] == 4

    response = await shop.orders.delete(f"{path}/lines/cup", headers=ada.headers)
    assert response.status == 200
    assert [line["sku"] for line in (await response.json())["lines"]] == ["pot"]
    await problem(await shop.orders.delete(f"{path}/lines/cup", headers=ada.headers), 404, "not_found")
    cart = await (await shop.orders.delete(f"{path}/lines/pot", headers=ada.headers)).json()
    assert (cart["version"], cart["lines"], cart["currency"]) == (6, [], None)

    assert (await shop.orders.delete(path, headers=ada.headers)).status == 204
    for response in (
        await shop.orders.get(path, headers=ada.headers),
        await shop.orders.delete(path, headers=ada.headers),
        await put_line(shop, ada, path, "cup", 1),
    ):
        await problem(response, 404, "not_found")
    assert await count_carts(shop, ada) == (0, 0, 0)


async def test_repeated_request_creates_only_one_cart(shop: Shop) -> None:
    ada = await shop.customer()
    headers = ada.command_headers()
    responses = await asyncio.gather(*(shop.orders.post("/v1/carts", headers=headers) for _ in range(5)))
    assert {response.status for response in responses} == {201}
    assert len({response.headers["Location"] for response in responses}) == 1
    assert sum("Idempotent-Replayed" in response.headers for response in responses) == 4
    assert await count_carts(shop, ada) == (1, 1, 1)
    await problem(await shop.orders.post("/v1/carts", headers=ada.headers), 400, "idempotency_key_required")
    await problem(await shop.orders.post("/v1/carts"), 401, "authentication_required")


async def test_cart_id_collision_is_retried_with_a_new_id(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    ada = await shop.customer()
    first = int((await create_cart(shop, ada)).rpartition("/")[2])
    real_next = IdGenerator.next
    colliding_ids = iter([first, first])
    monkeypatch.setattr(IdGenerator, "next", lambda self: next(colliding_ids, None) or real_next(self))
    assert await create_cart(shop, ada) != f"/v1/carts/{first}"
    assert await count_carts(shop, ada) == (2, 2, 2)


async def test_another_users_cart_is_not_found(shop: Shop) -> None:
    staff = await shop.staff()
    ada = await shop.customer()
    bob = await shop.customer()
    await shop.stock(staff, "cup", 5)
    path = await create_cart(shop, ada)
    cart = await fill_cart(shop, ada, path, cup=1)
    for person in (bob, staff):
        for response in (
            await put_line(shop, person, path, "cup", 2),
            await shop.orders.delete(f"{path}/lines/cup", headers=person.headers),
            await shop.orders.delete(path, headers=person.headers),
        ):
            await problem(response, 404, "not_found")
    await problem(await shop.orders.get(path, headers=bob.headers), 404, "not_found")
    await problem(await shop.orders.get(path), 401, "authentication_required")
    assert await get_cart(shop, staff, path) == cart
    assert (await (await shop.orders.get("/v1/carts", headers=bob.headers)).json())["data"] == []
    for unknown in ("0", "x", "99999999999999999999", "1"):
        await problem(await shop.orders.get(f"/v1/carts/{unknown}", headers=ada.headers), 404, "not_found")


# --- lines ------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("quantity", [0, -1, 1_000_001, "1", 1.5, None])
async def test_invalid_quantity_is_rejected(shop: Shop, quantity: Any) -> None:
    staff = await shop.staff()
    ada = await shop.customer()
    await shop.stock(staff, "cup", 5)
    path = await create_cart(shop, ada)
    body = await problem(await put_line(shop, ada, path, "cup", quantity), 422, "invalid_body")
    assert [error["pointer"] for error in body["errors"]] == ["/quantity"]
    assert (await get_cart(shop, ada, path))["version"] == 1


async def test_unknown_archived_or_other_currency_product_cannot_be_added(shop: Shop) -> None:
    staff = await shop.staff()
    ada = await shop.customer()
    await shop.stock(staff, "cup", 5)
    await shop.stock(staff, "dollar", 5, currency="USD")
    await shop.stock(staff, "old", 5)
    await archive(shop, staff, "old")
    path = await create_cart(shop, ada)
    before = await fill_cart(shop, ada, path, cup=1)
    await problem(await put_line(shop, ada, path, "nothing", 1), 404, "not_found")
    await problem(await put_line(shop, ada, path, "a%00b", 1), 404, "not_found")
    await problem(await put_line(shop, ada, path, "old", 1), 409, "product_unavailable")
    await problem(await put_line(shop, ada, path, "dollar", 1), 422, "mixed_currencies")
    assert await get_cart(shop, ada, path) == before
    # Once empty, the cart accepts another currency.
    await shop.orders.delete(f"{path}/lines/cup", headers=ada.headers)
    assert (await fill_cart(shop, ada, path, dollar=2))["currency"] == "USD"


async def test_lines_show_why_they_cannot_be_ordered(shop: Shop) -> None:
    staff = await shop.staff()
    ada = await shop.customer()
    for sku, price in (("cup", 100), ("few", 200), ("old", 300), ("dear", 400), ("dollar", 500)):
        await shop.stock(staff, sku, 5, price=price)
    path = await create_cart(shop, ada)
    assert (await fill_cart(shop, ada, path, cup=1, few=6, old=1, dear=1, dollar=1))["can_be_ordered"] is False
    await archive(shop, staff, "old")
    await shop.stock(staff, "dear", 0, price=401)
    await shop.stock(staff, "dollar", 0, price=500, currency="USD")
    cart = await get_cart(shop, ada, path)
    assert [(line["sku"], line["unit_price"], line["total"], line["problem"]) for line in cart["lines"]] == [
        ("cup", 100, 100, None),
        ("few", 200, 1200, "insufficient_stock"),
        ("old", None, None, "product_unavailable"),
        ("dear", 401, 401, None),
        ("dollar", 500, None, "mixed_currencies"),
    ]
    assert (cart["total"], cart["can_be_ordered"]) == (1701, False)
    for sku in ("few", "old", "dollar"):
        response = await shop.orders.delete(f"{path}/lines/{sku}", headers=ada.headers)
    assert (await response.json())["can_be_ordered"] is True


async def test_cart_with_an_overflowing_total_cannot_be_ordered(shop: Shop) -> None:
    staff = await shop.staff()
    ada = await shop.customer()
    for number in range(11):
        await shop.stock(staff, f"sun{number}", 1000, price=10**12)
    path = await create_cart(shop, ada)
    cart = await fill_cart(shop, ada, path, sun0=1_000_000)
    assert (cart["lines"][0]["problem"], cart["lines"][0]["total"], cart["total"]) == ("total_too_large", None, None)
    cart = await fill_cart(shop, ada, path, **{f"sun{number}": 900 for number in range(11)})
    assert {line["problem"] for line in cart["lines"]} == {None}
    assert (cart["total"], cart["can_be_ordered"]) == (None, False)


async def test_lines_per_cart_are_limited(shop: Shop) -> None:
    staff = await shop.staff()
    ada = await shop.customer()
    await shop.stock(staff, "cup", 5)
    await shop.stock(staff, "one-more", 5)
    path = await create_cart(shop, ada, cup=1)
    stored = await read_cart(shop.store, ada.id, int(path.rpartition("/")[2]))
    lines = (*stored.cart.lines, *(CartLine(f"s{number}", 1) for number in range(LINES_MAX - 1)))
    full_cart = Cart(stored.cart.id, ada.id, CartState.ACTIVE, 2, lines, 1, 1, currency="EUR")
    await shop.store.txn(success=cart_operations(full_cart))
    await problem(await put_line(shop, ada, path, "one-more", 1), 409, "too_many_lines")
    assert len((await fill_cart(shop, ada, path, cup=2))["lines"]) == LINES_MAX


# --- concurrency ------------------------------------------------------------------------------------------------------


async def test_concurrent_cart_updates_are_not_lost(shop: Shop) -> None:
    staff = await shop.staff()
    ada = await shop.customer()
    skus = [f"s{number}" for number in range(6)]
    for sku in skus:
        await shop.stock(staff, sku, 9)
    path = await create_cart(shop, ada)
    async with Shop(shop.store, with_users=False) as other_process:
        responses = await asyncio.gather(
            *(put_line(shop if number % 2 else other_process, ada, path, sku, 1) for number, sku in enumerate(skus))
        )
    assert {response.status for response in responses} == {200}
    assert len({response.headers["ETag"] for response in responses}) == len(skus)
    cart = await get_cart(shop, ada, path)
    assert sorted(line["sku"] for line in cart["lines"]) == skus
    assert cart["version"] == 1 + len(skus)


async def test_cart_update_with_a_stale_etag_is_rejected(shop: Shop) -> None:
    staff = await shop.staff()
    ada = await shop.customer()
    await shop.stock(staff, "cup", 9)
    path = await create_cart(shop, ada)
    tag = (await shop.orders.get(path, headers=ada.headers)).headers["ETag"]
    responses = await asyncio.gather(*(put_line(shop, ada, path, "cup", number, tag) for number in range(1, 6)))
    assert sorted(response.status for response in responses) == [200, 412, 412, 412, 412]
    assert (await get_cart(shop, ada, path))["version"] == 2
    headers = {**ada.headers, "If-Match": tag}
    for target in (f"{path}/lines/cup", path):
        await problem(await shop.orders.delete(target, headers=headers), 412, "precondition_failed")
    await problem(await put_line(shop, ada, path, "cup", 1, "x"), 400, "malformed_request")
    current_tag = (await shop.orders.get(path, headers=ada.headers)).headers["ETag"]
    assert (await shop.orders.delete(path, headers={**ada.headers, "If-Match": current_tag})).status == 204


async def test_active_cart_limit_holds_under_concurrent_requests(shop: Shop) -> None:
    ada = await shop.customer()
    bob = await shop.customer()
    await shop.stock(await shop.staff(), "cup", 9)
    paths = [await create_cart(shop, ada) for _ in range(CARTS_MAX - 2)]
    responses = await asyncio.gather(*(shop.orders.post("/v1/carts", headers=ada.command_headers()) for _ in range(5)))
    assert sorted(response.status for response in responses) == [201, 201, 409, 409, 409]
    headers = ada.command_headers()
    await problem(await shop.orders.post("/v1/carts", headers=headers), 409, "too_many_carts")
    await create_cart(shop, bob)
    # An ordered cart no longer counts towards the limit, but a retry still replays the original rejection.
    await fill_cart(shop, ada, paths[0], cup=1)
    await place_order(shop, ada, paths[0])
    await problem(await shop.orders.post("/v1/carts", headers=headers), 409, "too_many_carts")
    await create_cart(shop, ada)
    assert (await shop.orders.delete(paths[1], headers=ada.headers)).status == 204
    await create_cart(shop, ada)
    await problem(await shop.orders.post("/v1/carts", headers=ada.command_headers()), 409, "too_many_carts")
    assert (await count_carts(shop, ada))[1:] == (CARTS_MAX + 1, CARTS_MAX)


# --- listing, ordering and expiry -------------------------------------------------------------------------------------


async def test_own_carts_are_listed_newest_first(shop: Shop) -> None:
    staff = await shop.staff()
    ada = await shop.customer()
    bob = await shop.customer()
    await shop.stock(staff, "cup", 9)
    paths = [await create_cart(shop, ada) for _ in range(3)]
    await create_cart(shop, bob)
    await fill_cart(shop, ada, paths[1], cup=2)
    order_id = await place_order(shop, ada, paths[1])
    first = await (await shop.orders.get("/v1/carts", params={"limit": 2}, headers=ada.headers)).json()
    assert [f"/v1/carts/{cart['id']}" for cart in first["data"]] == paths[:0:-1]
    summary = first["data"][1]
    assert (summary["state"], summary["order_id"], summary["line_count"]) == ("ordered", order_id, 1)
    params = {"limit": 2, "starting_after": first["next_cursor"]}
    second = await (await shop.orders.get("/v1/carts", params=params, headers=ada.headers)).json()
    assert [f"/v1/carts/{cart['id']}" for cart in second["data"]] == paths[:1]
    assert second["has_more"] is False


async def test_an_ordered_cart_cannot_be_changed(shop: Shop) -> None:
    staff = await shop.staff()
    ada = await shop.customer()
    await shop.stock(staff, "cup", 9)
    path = await create_cart(shop, ada, cup=2)
    order_id = await place_order(shop, ada, path)
    cart = await get_cart(shop, ada, path)
    assert (cart["state"], cart["order_id"], cart["version"], cart["can_be_ordered"]) == ("ordered", order_id, 3, False)
    for response in (
        await put_line(shop, ada, path, "cup", 1),
        await shop.orders.delete(f"{path}/lines/cup", headers=ada.headers),
        await shop.orders.delete(path, headers=ada.headers),
        await check_out(shop, ada, path),
    ):
        error = await problem(response, 409, "cart_ordered")
        assert str(order_id) in error["detail"]
    assert await get_cart(shop, ada, path) == cart


async def test_concurrent_checkouts_of_a_cart_create_one_order(shop: Shop) -> None:
    staff = await shop.staff()
    ada = await shop.customer()
    await shop.stock(staff, "cup", 9)
    path = await create_cart(shop, ada, cup=2)
    async with Shop(shop.store, with_users=False) as other_process:
        responses = await asyncio.gather(*(check_out(shop if n % 2 else other_process, ada, path) for n in range(6)))
    assert sorted(response.status for response in responses) == [201] + [409] * 5
    assert [await shop.on_hand("cup"), await shop.reserved("cup")] == [7, 2]


@pytest.mark.parametrize("first", ["order", "change"])
async def test_order_matches_a_cart_that_is_edited_during_checkout(shop: Shop, first: str) -> None:
    staff = await shop.staff()
    ada = await shop.customer()
    await shop.stock(staff, "cup", 100)
    for _ in range(5):
        path = await create_cart(shop, ada, cup=1)
        requests = [check_out(shop, ada, path), put_line(shop, ada, path, "cup", 2)]
        responses = await asyncio.gather(*(requests if first == "order" else reversed(requests)))
        order_response, edit_response = responses if first == "order" else reversed(responses)
        assert order_response.status == 201
        (line,) = (await order_response.json())["lines"]
        assert edit_response.status == (200 if line["quantity"] == 2 else 409)
        assert [cart_line["quantity"] for cart_line in (await get_cart(shop, ada, path))["lines"]] == [line["quantity"]]


async def test_cart_with_a_problem_cannot_be_ordered(shop: Shop) -> None:
    staff = await shop.staff()
    ada = await shop.customer()
    bob = await shop.customer()
    await shop.stock(staff, "cup", 1)
    await shop.stock(staff, "old", 5)
    path = await create_cart(shop, ada)
    cart = await fill_cart(shop, ada, path, cup=1, old=1)
    await problem(await check_out(shop, bob, path), 404, "not_found")
    await problem(await check_out(shop, ada, path, cart_version=cart["version"] - 1), 409, "cart_changed")
    await archive(shop, staff, "old")
    await problem(await check_out(shop, ada, path), 409, "product_unavailable")
    assert (await shop.orders.delete(f"{path}/lines/old", headers=ada.headers)).status == 200
    assert (await fill_cart(shop, ada, path, cup=2))["can_be_ordered"] is False
    await problem(await check_out(shop, ada, path), 409, "insufficient_stock")
    assert (await get_cart(shop, ada, path))["state"] == "active"
    assert [await shop.on_hand("cup"), await shop.reserved("cup")] == [1, 0]
    assert (await fill_cart(shop, ada, path, cup=1))["can_be_ordered"] is True
    await place_order(shop, ada, path)


async def test_cart_and_its_index_entries_expire_together(shop: Shop) -> None:
    """Deleting the lease's keys simulates its expiry, 30 days after the last change."""
    staff = await shop.staff()
    ada = await shop.customer()
    await shop.stock(staff, "cup", 9)
    path = await create_cart(shop, ada)
    async with Shop(shop.store, with_users=False) as other_process:
        await fill_cart(other_process, ada, path, cup=1)
    record = await shop.store.get(cart_key(int(path.rpartition("/")[2])))
    assert record is not None
    assert decode_cart(record.value).lines == (CartLine("cup", 1, "A cup"),)
    status = await shop.store.lease_status(record.lease, keys=True)
    assert status.ttl_ms >= CART_TTL_S * 1000
    assert status.key_count == 3
    await shop.store.txn(success=[kvstore.Delete(key) for key in status.keys])
    assert await count_carts(shop, ada) == (0, 0, 0)
    await problem(await shop.orders.get(path, headers=ada.headers), 404, "not_found")


async def test_bulk_line_update_is_atomic_unless_skip_refused_is_set(shop: Shop) -> None:
    staff = await shop.staff()
    ada = await shop.customer()
    for sku, currency in (("cup", "EUR"), ("pot", "EUR"), ("vase", "JPY")):
        await shop.stock(staff, sku, 5, currency=currency)
    path = (await shop.orders.post("/v1/carts", headers=ada.command_headers())).headers["Location"]

    async def patch_lines(quantities: dict[str, int], person: Person = ada, **options: bool) -> ClientResponse:
        lines = [{"sku": sku, "quantity": quantity} for sku, quantity in quantities.items()]
        return await shop.orders.patch(path, json={"lines": lines, **options}, headers=person.headers)

    await problem(await patch_lines({"cup": 1}, await shop.customer()), 404, "not_found")
    await problem(await patch_lines({"pot": 1, "vase": 1}), 422, "mixed_currencies")
    cart = await (await patch_lines({"CUP": 2, "vase": 1, "nothing": 1}, skip_refused=True)).json()
    assert (cart["version"], [(line["sku"], line["quantity"]) for line in cart["lines"]]) == (2, [("cup", 2)])
    cart = await (await patch_lines({"vase": 1, "cup": 0, "pot": 0})).json()
    assert (cart["currency"], [line["sku"] for line in cart["lines"]]) == ("JPY", ["vase"])


async def test_newest_cart_is_the_callers_own_and_shows_current_prices(shop: Shop) -> None:
    staff = await shop.staff()
    ada = await shop.customer()
    bob = await shop.customer()
    await shop.stock(staff, "cup", 5)
    await create_cart(shop, ada)
    newest = await fill_cart(shop, ada, await create_cart(shop, ada), cup=2)
    assert await get_cart(shop, ada, "/v1/carts/newest") == newest
    for other in (bob, staff):
        await problem(await shop.orders.get("/v1/carts/newest", headers=other.headers), 404, "not_found")
    await load_prices(shop.store)  # as another process would
    assert (await get_cart(shop, ada, "/v1/carts/newest"))["total"] == newest["total"] + 490


async def test_editing_a_product_does_not_conflict_with_a_cart(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    await shop.stock(await shop.staff(), "cup", 5)
    person = await shop.customer()
    path = await create_cart(shop, person)
    reads = []

    async def read_and_edit(store: kvstore.Client, keys: Any, decode: Any) -> Any:
        reads.append(await read_values(store, keys, decode))
        record = await shop.store.get(item_key("cup"))
        await shop.store.put(record.key, record.value)
        return reads[-1]

    monkeypatch.setattr("services.orders.checkout.carts.read_values", read_and_edit)
    assert (await put_line(shop, person, path, "cup", 1)).status == 200
    assert len(reads) == 1
