"""ETags and conditional requests (RFC 9110, section 13)."""

from __future__ import annotations

import re

import pytest
from aiohttp.test_utils import make_mocked_request
from multidict import CIMultiDict

from services.shared.api.etags import IF_MATCH_PATTERN, check_match
from services.shared.problems import Problem
from tests.support.shop.paid_shop import PaidShop
from tests.support.shop.shop import Person, Shop, problem


def evaluate(revision: int, **headers: str | list[str]) -> str:
    request_headers: CIMultiDict[str] = CIMultiDict()
    for name, values in headers.items():
        for value in [values] if isinstance(values, str) else values:
            request_headers.add(name.replace("_", "-"), value)
    try:
        check_match(make_mocked_request("PUT", "/", headers=request_headers), revision)
    except Problem as error:
        return error.code
    return "holds"


@pytest.mark.parametrize(
    ("tags", "expected"),
    [
        ('"7"', "holds"),
        (' "7" ', "holds"),
        ('"6", "7"', "holds"),
        ('"6","7","8"', "holds"),
        (['"6"', '"7"'], "holds"),
        ('W/"6", "7"', "holds"),
        ("*", "holds"),
        ('"6"', "precondition_failed"),
        ('"6", "8"', "precondition_failed"),
        ('W/"7"', "precondition_failed"),
        ('"6", W/"7"', "precondition_failed"),
        ('"of another service, perhaps"', "malformed_request"),  # a tag cannot contain a space
        ('"another"', "precondition_failed"),
        ('"a,\\"', "precondition_failed"),
        ('""', "precondition_failed"),
        ("7", "malformed_request"),
        ("", "malformed_request"),
        ('"7', "malformed_request"),
        ('"7" "8"', "malformed_request"),
        ('*, "7"', "malformed_request"),
        ('"7",', "malformed_request"),
        ('w/"7"', "malformed_request"),
    ],
)
def test_if_match(tags: str | list[str], expected: str) -> None:
    assert evaluate(7, If_Match=tags) == expected
    joined = (tags if isinstance(tags, str) else ", ".join(tags)).strip()
    assert bool(re.search(IF_MATCH_PATTERN, joined)) is (expected != "malformed_request")  # OpenAPI uses the same rule


def test_conditions_on_a_missing_record() -> None:
    assert evaluate(0) == "holds"
    assert evaluate(0, If_Match="*") == "precondition_failed"
    assert evaluate(0, If_Match='"0"') == "precondition_failed"
    assert evaluate(0, If_None_Match="*") == "holds"
    assert evaluate(7, If_None_Match="*") == "precondition_failed"
    assert evaluate(7, If_None_Match='"6"') == "malformed_request"
    assert evaluate(7, If_Match='"7"', If_None_Match="*") == "malformed_request"


async def test_if_match_accepts_a_list_but_not_a_weak_etag(shop: Shop) -> None:
    staff = await shop.staff()
    await shop.stock(staff, "cup", 0)
    tag = (await shop.orders.get("/v1/products/cup")).headers["ETag"]
    body = {"name": "A cup", "price": 1, "currency": "EUR"}
    weak = await shop.orders.put("/v1/products/cup", json=body, headers={**staff.headers, "If-Match": f"W/{tag}"})
    await problem(weak, 412, "precondition_failed")
    headers = {**staff.headers, "If-Match": f'"999", {tag}'}
    assert (await shop.orders.put("/v1/products/cup", json=body, headers=headers)).status == 200
    await problem(await shop.orders.put("/v1/products/cup", json=body, headers=headers), 412, "precondition_failed")


async def read(shop: Shop, path: str, caller: Person | None = None, etag: str | None = None) -> tuple[int, str, bytes]:
    headers = {**(caller.headers if caller else {}), **({"If-None-Match": etag} if etag is not None else {})}
    response = await shop.orders.get(path, headers=headers)
    # Authenticated responses may contain personal data.
    assert response.headers["Cache-Control"] == ("private, no-cache" if caller is None else "no-store")
    return response.status, response.headers["ETag"], await response.read()


async def is_unchanged(shop: Shop, path: str, caller: Person | None, tag: str) -> bool:
    """Return whether a request with this ETag gets 304, and check it against an unconditional request."""
    status, current_tag, body = await read(shop, path, caller, tag)
    assert status == (304 if current_tag == tag else 200)
    full_status, full_tag, full_body = await read(shop, path, caller)
    assert (full_status, full_tag) == (200, current_tag)
    assert body == (b"" if status == 304 else full_body)
    return status == 304


async def revision_of(shop: Shop, key: str) -> int:
    record = await shop.store.get(key.encode())
    return record.mod_revision if record is not None else 0


async def test_order_subresources_have_their_own_etags(paid_shop: PaidShop) -> None:
    shop = paid_shop.shop
    staff = paid_shop.staff
    buyer = paid_shop.buyer
    address = {"name": "Ada", "line1": "1 Street", "postal_code": "12345", "city": "Town", "country": "DE"}
    order = await paid_shop.post_ok(buyer, "/v1/orders", {"lines": [{"sku": "cup", "quantity": 2}], "ship_to": address})
    path = f"/v1/orders/{order['id']}"
    id_ = order["id"]
    lines = [{"sku": "cup", "quantity": 1}]
    await paid_shop.pay(order)
    await paid_shop.wait_for_order(order, payment_status="paid")
    await paid_shop.post_ok(staff, f"{path}/shipments", {"lines": lines, "carrier": "Post", "tracking": "P"})
    await paid_shop.post_ok(staff, f"{path}/shipments/1/deliver")
    await paid_shop.post_ok(buyer, f"{path}/returns", {"lines": lines, "reason": "too blue"})
    await paid_shop.post_ok(staff, f"{path}/refunds", {"amount": 100, "reason": "late"})
    await paid_shop.wait_for_order(order, refunded=100)
    eve = await shop.customer()
    tags: dict[str, str] = {}
    for subpath, key in (
        ("payments/1", f"orders/payment/{id_}/000001"), ("refunds/1", f"orders/refund/{id_}/000001"),
        ("shipments/1", f"orders/shipment/{id_}/000001"), ("returns/1", f"orders/return/{id_}/000001"),
        ("ship-to", f"orders/order-address/{id_}"),
    ):  # fmt: skip
        status, tag, body = await read(shop, f"{path}/{subpath}", buyer)
        assert (status, tag) == (200, f'"{await revision_of(shop, key)}"')
        assert await read(shop, f"{path}/{subpath}", staff) == (status, tag, body)
        for condition in (tag, f"W/{tag}", f'"1", {tag}', f'{tag},"1"', "*"):
            assert await read(shop, f"{path}/{subpath}", buyer, condition) == (304, tag, b"")
        for condition in ('"1"', tag.strip('"'), f'{tag[:-1]}-1"', '"x", "y"', ""):
            assert await read(shop, f"{path}/{subpath}", buyer, condition) == (200, tag, body)
        # Other users cannot find out whether a guessed ETag is correct.
        for caller, expected in ((eve, (404, "not_found")), (None, (401, "authentication_required"))):
            headers = {**(caller.headers if caller else {}), "If-None-Match": tag}
            await problem(await shop.orders.get(f"{path}/{subpath}", headers=headers), *expected)
        tags[subpath] = tag
    for subpath in ("payments/2", "refunds/2", "shipments/2", "returns/2"):
        response = await shop.orders.get(f"{path}/{subpath}", headers={**buyer.headers, "If-None-Match": "*"})
        await problem(response, 404, "not_found")
    other = await paid_shop.place_order({"cup": 1})
    response = await shop.orders.get(f"/v1/orders/{other['id']}/payments/1", headers=buyer.headers)
    await problem(response, 404, "not_found")
    # Changing a subresource needs no If-Match, and changes both its own ETag and the order's.
    order_tag = (await read(shop, path, buyer))[1]
    await paid_shop.post_ok(staff, f"{path}/returns/1/approve", {"note": "send it"})
    assert not await is_unchanged(shop, path, buyer, order_tag)
    assert not await is_unchanged(shop, f"{path}/returns/1", buyer, tags.pop("returns/1"))
    for subpath, tag in tags.items():
        assert await is_unchanged(shop, f"{path}/{subpath}", buyer, tag)
    await paid_shop.post_ok(staff, f"{path}/refunds", {"amount": 100, "reason": "very late"})
    await paid_shop.wait_for_order(order, refunded=200)
    assert not await is_unchanged(shop, f"{path}/payments/1", buyer, tags["payments/1"])
    assert await is_unchanged(shop, f"{path}/refunds/1", buyer, tags["refunds/1"])


async def test_order_details_etag_changes_with_order_and_address(paid_shop: PaidShop) -> None:
    shop = paid_shop.shop
    staff = paid_shop.staff
    order = await paid_shop.place_order(ship_to=None)
    path = f"/v1/orders/{order['id']}"
    key = f"orders/order-address/{order['id']}"

    async def check_etag() -> str:
        status, tag, _ = await read(shop, f"{path}/details", staff)
        order_revision = await revision_of(shop, f"orders/order/{order['id']}")
        address_revision = await revision_of(shop, key)
        assert (status, tag) == (200, f'"{order_revision}-{address_revision}"')
        assert await is_unchanged(shop, f"{path}/details", staff, tag)
        return tag

    tag = await check_etag()
    assert tag.endswith('-0"')
    address = {"name": "Ada", "line1": "1 Street", "postal_code": "12345", "city": "Town", "country": "DE"}
    await paid_shop.post_ok(paid_shop.buyer, f"{path}/ship-to", address)
    assert not await is_unchanged(shop, f"{path}/details", staff, tag)
    tag = await check_etag()
    await shop.store.delete(key.encode())  # like an erasure, which leaves the order record unchanged
    assert not await is_unchanged(shop, f"{path}/details", staff, tag)
    await check_etag()


async def test_stock_has_separate_etags_for_customers_and_staff(shop: Shop) -> None:
    staff = await shop.staff()
    ada = await shop.customer()
    await shop.stock(staff, "cup", 0)
    path = "/v1/products/cup/stock"
    item_revision = await revision_of(shop, "orders/item/cup/cup")  # the item records whether stock is tracked
    assert [(await read(shop, path, caller))[1] for caller in (None, staff)] == [
        f'"{item_revision}-0"',
        f'"{item_revision}-0-0-0-0"',
    ]
    await shop.stock(staff, "cup", 5)
    await shop.stock(staff, "pot", 5)
    (_, public_tag, _), (_, staff_tag, _) = await read(shop, path), await read(shop, path, staff)
    stock_revision = await revision_of(shop, "orders/units/cup/on_hand")
    assert (public_tag, staff_tag) == (
        f'"{item_revision}-{stock_revision}"',
        f'"{item_revision}-{stock_revision}-0-{stock_revision}-0"',
    )
    assert (await shop.order(ada, {"pot": 1})).status == 201
    for caller, tag in ((None, public_tag), (ada, public_tag), (staff, staff_tag)):
        assert await is_unchanged(shop, path, caller, tag)
    for caller, tag in ((None, staff_tag), (staff, public_tag)):  # the other view's ETag does not match
        assert not await is_unchanged(shop, path, caller, tag)
    assert (await shop.order(ada, {"cup": 1})).status == 201
    for caller, tag in ((None, public_tag), (staff, staff_tag)):
        assert not await is_unchanged(shop, path, caller, tag)
