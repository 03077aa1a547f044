from __future__ import annotations

import uuid
from typing import Any

from jsonschema import Draft202012Validator

import kvstore
from services.contracts.orders import CaptureMode
from services.contracts.states import OrderState, PaymentState
from services.orders.order.writes import new_order_writes
from services.orders.records.orders import Order, Payment, order_key
from services.orders.records.texts import with_metadata
from services.shared.store.sealing import DataKey
from tests.services.orders.catalogue.import_export.files import run_import
from tests.support.shop.paid_shop import ADDRESS, PaidShop
from tests.support.shop.shop import Person, problem

CUP = {"lines": [{"sku": "cup", "quantity": 1}]}


async def event_metadata(paid_shop: PaidShop, subject: str) -> list[tuple[str, Any]]:
    """Validate all events against the OpenAPI schema, and return (type, metadata) for those about `subject`."""
    components = (await paid_shop.get("/openapi.json"))["components"]
    schema = Draft202012Validator({"$ref": "#/components/schemas/Event", "components": components})
    events = (await paid_shop.get("/v1/events", await paid_shop.shop.admin()))["data"]
    for event in events:
        schema.validate(event)
        assert not schema.is_valid(event | {"data": {}})
    return [(event["type"], event["data"].get("metadata")) for event in events if event["subject"] == subject]


async def test_order_events_carry_the_metadata_current_at_the_time(paid_shop: PaidShop) -> None:
    first = {"a": "1", "b": "茶"}
    second = {"b": "茶", "c": "3"}
    headers = paid_shop.buyer.command_headers()
    for metadata in (first, dict(reversed(first.items()))):  # the second request is a retry
        body = CUP | {"metadata": metadata, "payment": {"token": "tok_ok"}}
        order = await (await paid_shop.shop.orders.post("/v1/orders?wait=15", json=body, headers=headers)).json()
        assert order["metadata"] == first
    await paid_shop.wait_for_order(order, state="confirmed")
    path = f"/v1/orders/{order['id']}/metadata"
    change = {"metadata": {"a": "", "c": "3"}}
    await problem(await paid_shop.post(paid_shop.buyer, path, change), 403, "forbidden")
    for _ in range(2):
        assert (await paid_shop.post_ok(paid_shop.staff, path, change))["metadata"] == second
    oversized = {"metadata": dict.fromkeys("de", "x" * 500)}
    await problem(await paid_shop.post(paid_shop.staff, path, oversized), 422, "invalid_body")
    *earlier, last = await event_metadata(paid_shop, f"orders/{order['id']}")
    assert ("order.confirmed", first) in earlier
    assert all(metadata == first for _, metadata in earlier)
    assert last == ("order.updated", second)


async def test_invalid_metadata_or_note_without_address_is_rejected(paid_shop: PaidShop) -> None:
    for metadata in ({"a": 1}, {"a b": "1"}, {"a": "\x011:AAAA"}, {"a": "茶" * 400}, {"a": "x" * 501}, ["a"]):
        response = await paid_shop.post(paid_shop.buyer, "/v1/orders", CUP | {"metadata": metadata})
        assert (await problem(response, 422, "invalid_body"))["errors"][0]["pointer"] == "/metadata"
    megabyte = CUP | {"metadata": {"a": "x" * 10**6}}
    await problem(await paid_shop.post(paid_shop.buyer, "/v1/orders", megabyte), 413, "body_too_large")
    await problem(await paid_shop.post(paid_shop.buyer, "/v1/orders", CUP | {"note": "Ring"}), 422, "invalid_body")
    assert await paid_shop.stock_levels("cup") == (10, 0, 0)


async def test_note_is_encrypted_exported_and_erased_along_with_metadata(paid_shop: PaidShop) -> None:
    body = CUP | {"ship_to": ADDRESS, "contact": {"email": "ada@example.com"}, "note": "Ring twice"}
    key = {"Idempotency-Key": uuid.uuid4().hex}
    metadata = {"metadata": {"visit": "visit 17"}}
    placed = await (await paid_shop.shop.orders.post("/v1/guest-orders", json=body | metadata, headers=key)).json()
    guest = Person(placed["order"]["user_id"], "", placed["token"])
    admin = await paid_shop.shop.admin()
    path = f"/v1/orders/{placed['order']['id']}"
    export = f"/v1/order-exports?user_id={guest.id}"
    await paid_shop.post_ok(guest, f"{path}/ship-to", ADDRESS | {"line1": "2 Street"})
    assert not [
        record.key async for record in paid_shop.shop.store.scan(prefix=b"orders/") if b"Ring twice" in record.value
    ]
    before = str(await paid_shop.get(export, admin))
    await paid_shop.post_ok(guest, f"{path}/cancel", {})
    await paid_shop.post_ok(guest, f"{path}/erase-contact")
    await problem(await paid_shop.post(paid_shop.staff, f"{path}/metadata", metadata), 409, "customer_erased")
    after = str([await paid_shop.get(export, admin), await paid_shop.get(f"{path}/details", admin)])
    for text in ("Ring twice", "visit 17"):
        assert (text in before, text in after) == (True, False)


async def test_metadata_is_encrypted_at_rest_and_erasure_clears_every_copy(paid_shop: PaidShop) -> None:
    body = CUP | {"ship_to": ADDRESS, "contact": {"email": "ada@example.com"}, "metadata": {"for-grace": "With love"}}
    key = {"Idempotency-Key": uuid.uuid4().hex}
    placed = await (await paid_shop.shop.orders.post("/v1/guest-orders", json=body, headers=key)).json()
    guest = Person(placed["order"]["user_id"], "", placed["token"])
    subject = f"orders/{placed['order']['id']}"
    commands = [
        ("metadata", {"metadata": {"number": "client 17"}}, paid_shop.staff.command_headers()),
        ("cancel", {}, guest.command_headers()),
    ]

    async def metadata_copies() -> list[Any]:
        """Send or replay the commands, and return the metadata in their responses and in the order's events."""
        responses = [
            await paid_shop.shop.orders.post(f"/v1/{subject}/{name}", json=payload, headers=headers)
            for name, payload, headers in commands
        ]
        in_responses = [(await response.json())["metadata"] for response in responses]
        return in_responses + [metadata for _, metadata in await event_metadata(paid_shop, subject)]

    assert all(metadata["for-grace"] == "With love" for metadata in await metadata_copies())
    stored = b"".join([record.value async for record in paid_shop.shop.store.scan(prefix=b"")])
    assert not any(text in stored for text in (b"for-grace", b"With love", b"client 17"))
    await paid_shop.post_ok(guest, f"/v1/{subject}/erase-contact")
    assert not any(await metadata_copies())


def test_payment_job_does_not_contain_the_metadata_key() -> None:
    shop_key = DataKey(0, bytes(32))
    order = with_metadata(shop_key, Order(1, "1", 1, OrderState.PENDING_PAYMENT, "EUR", (), 1, 1), {"a": "1"})
    payment = Payment(1, 1, 1, PaymentState.AUTHORISING, 1, "EUR", "tok_ok", CaptureMode.MANUAL, "", 1, 1, "sandbox")
    puts = [operation for operation in new_order_writes(order, b"", payment) if isinstance(operation, kvstore.Put)]
    assert [put.key for put in puts if b"text_key" in put.value] == [order_key(1)]


async def test_product_metadata_survives_updates_that_omit_it(paid_shop: PaidShop) -> None:
    subject = f"products/{await paid_shop.shop.product_id('cup')}"
    metadata = {"erp_id": "A-17"}
    cup = {"name": "A cup", "currency": "EUR"}
    for path, body in (
        ("/v1/products/cup", cup | {"price": 1250, "metadata": metadata}),
        ("/v1/products/cup", cup | {"price": 1}),
        (f"/v1/catalogue/{subject}", cup | {"variants": [{"sku": "cup", "price": 2}]}),  # as the editor sends it
    ):
        response = await paid_shop.shop.orders.put(path, json=body, headers=paid_shop.staff.headers)
        assert (await response.json())["metadata"] == metadata
    await run_import(paid_shop.shop.store, "Handle,Variant SKU,Variant Price\na-cup,cup,3.00\n")
    assert await event_metadata(paid_shop, subject) == [("product.created", None), *[("product.updated", metadata)] * 4]
