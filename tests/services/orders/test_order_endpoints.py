"""Order access control, addresses, search, events, and checkout from a cart."""

from __future__ import annotations

import asyncio
import time
from typing import Any
from urllib.parse import parse_qsl

import pytest

from bench.rig.cluster import until
from bench.rig.patience import PATIENCE_S
from services.orders.privacy.erasure import FORGET_CUSTOMER_JOB
from services.shared.events.signatures import new_secret, sign
from services.shared.store.owners import Service
from services.shared.work import jobs
from tests.services.orders.staff.searching import Search
from tests.support.shop.paid_shop import ADDRESS, PaidShop
from tests.support.shop.shop import problem

pytestmark = pytest.mark.integration


async def test_forged_webhook_is_rejected(paid_shop: PaidShop) -> None:
    body = b'{"id": "evt_1", "type": "charge.authorised", "key": "1:1:authorise", "charge": "ch_1", "created_ms": 1}'
    for headers in ({}, sign([new_secret()], "evt_1", body, time.time())):
        response = await paid_shop.shop.orders.post("/v1/webhooks/sandbox", data=body, headers=headers)
        await problem(response, 400, "invalid_webhook")
    assert (await paid_shop.shop.store.range(prefix=b"orders/inbox/")).records == ()
    other = await paid_shop.shop.orders.post("/v1/webhooks/other", data=body)
    await problem(other, 404, "not_found")


async def test_subresources_of_another_users_order_return_404(paid_shop: PaidShop) -> None:
    order = await paid_shop.place_paid_order()
    eve = await paid_shop.shop.customer()
    path = f"/v1/orders/{order['id']}"
    for suffix in ("", "/payments", "/payments/1", "/refunds", "/refunds/1", "/shipments", "/returns", "/events",
                 "/events/stream"):  # fmt: skip
        response = await paid_shop.shop.orders.get(path + suffix, headers=eve.headers)
        await problem(response, 404, "not_found")
    for suffix, body in (
        ("/payments", {"token": "tok_ok"}),
        ("/cancel", {"reason": "r"}),
        ("/returns", {"lines": [{"sku": "cup", "quantity": 1}], "reason": "r"}),
        ("/payments/1/complete", None),
    ):
        await problem(await paid_shop.post(eve, path + suffix, body), 404, "not_found")


async def test_erasure_keeps_orders_but_deletes_addresses_and_carts(paid_shop: PaidShop) -> None:
    body = {"lines": [{"sku": "cup", "quantity": 1}], "ship_to": ADDRESS}
    order = await paid_shop.post_ok(paid_shop.buyer, "/v1/orders", body)
    invalid_body = {**body, "ship_to": {**ADDRESS, "country": "XX"}}
    error = await problem(await paid_shop.post(paid_shop.buyer, "/v1/orders", invalid_body), 422, "invalid_body")
    assert error["errors"][0]["pointer"] == "/ship_to/country"
    cart = await paid_shop.post_ok(paid_shop.buyer, "/v1/carts")
    details = await paid_shop.get(f"/v1/orders/{order['id']}/details", paid_shop.staff)
    assert details["ship_to"]["line1"] == "1 Street"
    await paid_shop.shop.store.txn(
        success=[jobs.put(Service.ORDERS, FORGET_CUSTOMER_JOB, str(paid_shop.buyer.id), by_ms=0)]
    )

    async def is_address_deleted() -> bool:
        current = await paid_shop.get(f"/v1/orders/{order['id']}/details", paid_shop.staff)
        return current["ship_to"] is None

    await until(is_address_deleted, PATIENCE_S, "the address to be deleted", poll_s=0.02)
    assert (await paid_shop.get(f"/v1/orders/{order['id']}"))["total"] == 1250

    async def is_cart_deleted() -> bool:
        return (
            await paid_shop.shop.orders.get(f"/v1/carts/{cart['id']}", headers=paid_shop.buyer.headers)
        ).status == 404

    await until(is_cart_deleted, PATIENCE_S, "the cart to be deleted", poll_s=0.02)
    assert (await paid_shop.shop.store.range(prefix=b"orders/user-carts/")).records == ()
    assert (await paid_shop.shop.store.range(prefix=b"orders/user-active-carts/")).records == ()


async def test_order_event_stream_can_be_resumed(paid_shop: PaidShop) -> None:
    order = await paid_shop.place_order()
    url = f"/v1/orders/{order['id']}/events/stream"

    async def read(stop_at: str, last_id: int = 0) -> list[tuple[int, str]]:
        headers = {**paid_shop.buyer.headers, **({"Last-Event-ID": str(last_id)} if last_id else {})}
        events: list[tuple[int, str]] = []
        async with paid_shop.shop.orders.get(url, headers=headers) as response:
            assert response.status == 200
            assert response.content_type == "text/event-stream"
            async for line in response.content:
                name, _, value = line.decode().strip().partition(": ")
                if name == "id":
                    number = int(value)
                elif name == "event":
                    events.append((number, value))
                    if value == stop_at:
                        return events
        raise AssertionError(f"the stream ended after {events}")

    async with asyncio.timeout(PATIENCE_S):
        reader = asyncio.create_task(read("order.confirmed"))
        await paid_shop.pay(order)
        live_events = await reader
        assert [name for _, name in live_events] == (await paid_shop.event_types(order))
        assert [number for number, _ in live_events] == list(range(1, len(live_events) + 1))
        assert await read("order.confirmed", last_id=live_events[1][0]) == live_events[2:]
    malformed = await paid_shop.shop.orders.get(url, headers={**paid_shop.buyer.headers, "Last-Event-ID": "x"})
    await problem(malformed, 400, "malformed_request")


async def test_cart_can_be_ordered_only_once(paid_shop: PaidShop) -> None:
    cart = await paid_shop.post_ok(paid_shop.buyer, "/v1/carts")
    headers = paid_shop.buyer.headers
    for sku, quantity in (("cup", 2), ("pot", 1)):
        path = f"/v1/carts/{cart['id']}/lines/{sku}"
        assert (await paid_shop.shop.orders.put(path, json={"quantity": quantity}, headers=headers)).status == 200
    filled_cart = await paid_shop.get(f"/v1/carts/{cart['id']}")
    stale = {"cart_id": cart["id"], "cart_version": filled_cart["version"] - 1}
    await problem(await paid_shop.post(paid_shop.buyer, "/v1/orders", stale), 409, "cart_changed")
    wrong_total = {"cart_id": cart["id"], "expected_total": 1}
    await problem(await paid_shop.post(paid_shop.buyer, "/v1/orders", wrong_total), 409, "total_changed")
    eve = await paid_shop.shop.customer()
    await problem(await paid_shop.post(eve, "/v1/orders", {"cart_id": cart["id"]}), 404, "not_found")
    body = {"cart_id": cart["id"], "cart_version": filled_cart["version"], "expected_total": 6500}
    responses = await asyncio.gather(*(paid_shop.post(paid_shop.buyer, "/v1/orders", body) for _ in range(4)))
    assert sorted(response.status for response in responses) == [201, 409, 409, 409]
    order = await next(response for response in responses if response.status == 201).json()
    assert (order["total"], order["cart_id"]) == (6500, cart["id"])
    ordered_cart = await paid_shop.get(f"/v1/carts/{cart['id']}")
    assert (ordered_cart["state"], ordered_cart["order_id"]) == ("ordered", order["id"])
    assert await paid_shop.stock_levels("cup") == (8, 2, 0)


async def test_orders_can_be_filtered_by_state_number_user_and_attention(paid_shop: PaidShop) -> None:
    orders = [await paid_shop.place_order({"cup": 1}) for _ in range(5)]
    await paid_shop.post_ok(paid_shop.buyer, f"/v1/orders/{orders[1]['id']}/cancel", {"reason": "no"})
    eve = await paid_shop.shop.customer()
    other = await (await paid_shop.shop.order(eve, {"pot": 1})).json()
    newest_first = [order["id"] for order in reversed([*orders, other])]

    async def search(query: str, caller: Any = None) -> list[int]:
        return await Search(paid_shop.shop, caller or paid_shop.staff)(limit=2, **dict(parse_qsl(query)))

    assert await search("") == newest_first
    assert await search("", paid_shop.buyer) == newest_first[1:]
    assert await search("state=cancelled") == [orders[1]["id"]]
    assert await search("state=cancelled", paid_shop.buyer) == [orders[1]["id"]]
    assert await search("state=pending_payment", eve) == [other["id"]]
    assert await search(f"user_id={eve.id}") == [other["id"]]
    assert await search(f"number={orders[2]['number'].lower()}") == [orders[2]["id"]]
    assert await search(f"number={orders[2]['number']}", eve) == []
    assert await search("number=nonsense") == []
    assert await search("needs_attention=true") == []
    assert await search(f"needs_attention=false&state=pending_payment&user_id={paid_shop.buyer.id}") == [
        order["id"] for order in reversed(orders) if order is not orders[1]
    ]
    for query in (f"?user_id={eve.id}", "?needs_attention=true"):
        await problem(
            await paid_shop.shop.orders.get(f"/v1/orders{query}", headers=paid_shop.buyer.headers), 403, "forbidden"
        )


async def test_address_can_be_changed_until_order_is_shipped(paid_shop: PaidShop) -> None:
    order = await paid_shop.place_order({"cup": 2}, ship_to=None)
    path = f"/v1/orders/{order['id']}"
    await problem(await paid_shop.shop.orders.get(f"{path}/ship-to", headers=paid_shop.buyer.headers), 404, "not_found")
    await problem(
        await paid_shop.post(paid_shop.buyer, f"{path}/ship-to", {**ADDRESS, "country": "XX"}), 422, "invalid_body"
    )
    eve = await paid_shop.shop.customer()
    await problem(await paid_shop.post(eve, f"{path}/ship-to", ADDRESS), 404, "not_found")
    saved_address = await paid_shop.post_ok(paid_shop.buyer, f"{path}/ship-to", ADDRESS)
    assert (await paid_shop.get(f"{path}/ship-to")) == saved_address
    assert saved_address["line1"] == "1 Street"
    await paid_shop.pay(order)
    await paid_shop.wait_for_order(order, payment_status="paid")
    await paid_shop.post_ok(paid_shop.staff, f"{path}/ship-to", {**ADDRESS, "line1": "2 Street"})
    shipping = {"lines": [{"sku": "cup", "quantity": 1}], "carrier": "Post", "tracking": "P"}
    await paid_shop.post_ok(paid_shop.staff, f"{path}/shipments", shipping)
    await problem(await paid_shop.post(paid_shop.buyer, f"{path}/ship-to", ADDRESS), 409, "order_state")

    events = (await paid_shop.get(f"{path}/events?limit=100", paid_shop.staff))["data"]
    actors = [(event["type"], event["actor"]) for event in events]
    assert actors[:2] == [("shipment.shipped", paid_shop.staff.id), ("order.address_changed", paid_shop.staff.id)]
    assert ("order.address_changed", paid_shop.buyer.id) in actors
    assert ("payment.authorising", paid_shop.buyer.id) in actors
    assert ("payment.captured", None) in actors
    customer_events = (await paid_shop.get(f"{path}/events?limit=100"))["data"]
    assert [event["type"] for event in customer_events] == [event["type"] for event in events]
    assert {event["actor"] for event in customer_events} == {None}


async def test_order_list_handles_very_large_orders(paid_shop: PaidShop) -> None:
    """At about 60 KB each, the records do not fit in a single store response."""
    name = "ü" * 200
    for number in range(100):
        product = {"name": name, "price": 10, "currency": "EUR"}
        response = await paid_shop.shop.orders.put(
            f"/v1/products/p{number}", json=product, headers=paid_shop.staff.headers
        )
        assert response.status == 201
        await paid_shop.shop.store.put(f"orders/units/p{number}/on_hand".encode(), b"1000")
    orders = [await paid_shop.place_order({f"p{number}": 1 for number in range(100)}) for _ in range(25)]
    newest_first = [order["id"] for order in reversed(orders)]
    for query in (
        "?limit=100",
        "?limit=100&state=pending_payment",
        f"?limit=100&user_id={paid_shop.buyer.id}&state=pending_payment",
    ):
        page = await paid_shop.get(f"/v1/orders{query}", paid_shop.staff)
        assert [order["id"] for order in page["data"]] == newest_first
    page = await paid_shop.get("/v1/orders?limit=1&state=expired")
    assert page["data"] == []
    page = await paid_shop.get("/v1/orders?limit=1&state=pending_payment")
    assert [order["id"] for order in page["data"]] == newest_first[:1]
