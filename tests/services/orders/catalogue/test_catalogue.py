"""Products without options: fields, archiving and stock adjustments."""

from __future__ import annotations

from typing import Any

import pytest

from services.orders.catalogue.search.words import tokenise
from tests.services.orders.without_users import shop
from tests.support.shop.shop import Person, Shop, problem

__all__ = ["shop"]


CUP = {"name": "A cup", "price": 1250, "currency": "EUR"}


async def put_product(shop: Shop, staff: Person, sku: str, **fields: Any) -> dict[str, Any]:
    response = await shop.orders.put(f"/v1/products/{sku}", json={**CUP, **fields}, headers=staff.headers)
    assert response.status in (200, 201), await response.text()
    product: dict[str, Any] = await response.json()
    return product


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("A cup", ("a", "cup")),
        ("Café-Crème, 250 ml", ("cafe", "creme", "250", "ml")),
        ("STRASSE Straße", ("strasse", "strasse")),
        ("snake_case 1.5l", ("snake", "case", "1", "5l")),
        ("ＷＩＤＥ", ("wide",)),
        ("—…!", ()),
    ],
)
def test_tokenise(text: str, words: tuple[str, ...]) -> None:
    assert tuple(tokenise(text)) == words


async def test_put_stores_and_replaces_all_product_fields(shop: Shop) -> None:
    staff = await shop.staff()
    fields = {"description": "Holds tea.\nAlso coffee.", "category": "kitchen", "is_active": True}
    product = await put_product(shop, staff, "cup", **fields)
    assert {name: product[name] for name in fields} == fields
    updated = await put_product(shop, staff, "cup", name="A mug")
    assert (updated["name"], updated["description"], updated["category"]) == ("A mug", "", "")  # replaced, not merged
    assert updated["created_at"] == product["created_at"]
    assert updated["updated_at"] >= product["updated_at"]


@pytest.mark.parametrize(
    ("change", "pointer"),
    [
        ({"description": "x" * 100_001}, "/description"),
        ({"description": "<b>" * 5001, "category": "Kitchen"}, "/description"),
        ({"category": "a\nb"}, "/category"),
        ({"category": "a" * 256}, "/category"),
        ({"category": None}, "/category"),
        ({"is_active": "yes"}, "/is_active"),
        ({"created_ms": 1}, "/created_ms"),
        ({"price": -1}, "/price"),
    ],
)
async def test_invalid_product_is_rejected(shop: Shop, change: dict[str, Any], pointer: str) -> None:
    staff = await shop.staff()
    response = await shop.orders.put("/v1/products/cup", json={**CUP, **change}, headers=staff.headers)
    body = await problem(response, 422, "invalid_body")
    assert [error["pointer"] for error in body["errors"]] == [pointer]
    assert (await shop.store.range(prefix=b"orders/product")).records == ()


async def test_only_staff_can_see_an_archived_product(shop: Shop) -> None:
    staff = await shop.staff()
    ada = await shop.customer()
    await shop.stock(staff, "cup", 5)
    await put_product(shop, staff, "cup", is_active=False)
    for path in ("/v1/products/cup", "/v1/products/cup/stock"):
        for headers in ({}, ada.headers):
            await problem(await shop.orders.get(path, headers=headers), 404, "not_found")
        assert (await shop.orders.get(path, headers=staff.headers)).status == 200
    assert (await (await shop.orders.get("/v1/products", headers=ada.headers)).json())["data"] == []
    products = (await (await shop.orders.get("/v1/products", headers=staff.headers)).json())["data"]
    assert [(product["sku"], product["is_active"]) for product in products] == [("cup", False)]
    await put_product(shop, staff, "cup", is_active=True)
    assert (await shop.orders.get("/v1/products/cup")).status == 200


async def test_adjustments_are_listed_newest_first(shop: Shop) -> None:
    staff = await shop.staff()
    ada = await shop.customer()
    await put_product(shop, staff, "cup")
    path = "/v1/products/cup/stock/adjustments"
    empty = await (await shop.orders.get(path, headers=staff.headers)).json()
    assert empty == {"data": [], "has_more": False, "next_cursor": None}
    adjustments = []
    for delta, reason in ((10, "delivery"), (-2, "broken"), (3, "found again")):
        body = {"delta": delta, "reason": reason}
        response = await shop.orders.post("/v1/products/cup/stock", json=body, headers=staff.command_headers())
        adjustments.append(await response.json())
    first = await (await shop.orders.get(path, params={"limit": 2}, headers=staff.headers)).json()
    assert first["data"] == adjustments[:0:-1]
    params = {"limit": 2, "starting_after": first["next_cursor"]}
    second = await (await shop.orders.get(path, params=params, headers=staff.headers)).json()
    assert second == {"data": adjustments[:1], "has_more": False, "next_cursor": None}

    await problem(await shop.orders.get(path, headers=ada.headers), 403, "forbidden")
    await problem(await shop.orders.get(path), 401, "authentication_required")
    unknown = await shop.orders.get("/v1/products/cap/stock/adjustments", headers=staff.headers)
    await problem(unknown, 404, "not_found")
