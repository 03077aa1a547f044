"""Compare the responses to stock changes and rejected orders with a recorded transcript."""

from __future__ import annotations

from typing import Any

import pytest

import kvstore
from services.orders.catalogue import catalogue, writes
from services.orders.checkout import placement
from services.orders.records.products import HANDLES
from services.shared.store import idempotency
from services.shared.store.audit_log import decode_entry, entries_prefix
from services.shared.store.owners import Service
from tests.support.shop.shop import Shop
from tests.support.shop.stories.transcript import Transcript


async def test_rejections_identify_the_field_and_leave_stock_unchanged(
    store: kvstore.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(catalogue, "STOCK_MAX", 9)
    monkeypatch.setattr(writes, "STOCK_MAX", 9)
    monkeypatch.setattr(catalogue, "_CACHE_SIZE", 3)
    monkeypatch.setattr(placement, "TOTAL_MAX", 30)
    transcript = Transcript()
    async with Shop(store, with_users=False) as shop:
        staff = await shop.staff()

        async def send(method: str, path: str, **body: Any) -> Any:
            transcript.action(method, path, body or "")
            # `If-Match: *` fails for a new product.
            headers = staff.headers if method == "PUT" else staff.command_headers()
            response = await shop.orders.request(method, f"/v1/{path}", json=body or None, headers=headers)
            result = await response.json(content_type=None)
            names = ("code", "detail", "sku", "delta", "reason", "state", "total", "on_hand", "reserved", "allocated")
            transcript.effect(response.status, {name: result[name] for name in names if name in result})
            for error in result.get("errors", ()):
                transcript.effect(repr(error["pointer"]), error["code"], repr(error["message"]))
            return result

        async def order(lines: dict[str, int], **fields: Any) -> Any:
            items = [{"sku": sku, "quantity": quantity} for sku, quantity in lines.items()]
            return await send("POST", "orders", lines=items, **fields)

        transcript.title("Products and their stock")
        await send("PUT", "products/cup", name="A cup", price=10, currency="ABC")
        await send("PUT", "products/cup", name="A cup", price=10, currency="EUR")
        await send("PUT", "products/tea", name="A sample", price=0, currency="EUR")
        await send("PUT", "products/hat", name="A hat", price=1, currency="USD", customer_limit=2)
        await send("PUT", "products/old", name="A fax", price=1, currency="EUR", is_active=False)
        await send("PUT", "products/CUP", name="A cup", price=10, currency="EUR", description="Blue")
        for sku, delta in (("cup", 9), ("CUP", 1), ("Cup", -10), ("TEA", 2), ("Hat", -1), ("pot", 1)):
            await send("POST", f"products/{sku}/stock", delta=delta, reason="counted")

        transcript.title("Orders that are refused")
        await send("POST", "orders", expected_total=1)
        await order({"cup": 1}, cart_version=1)
        await order({"cup": 1}, ship_to={"name": "Ada", "line1": "1 Yard", "city": "London", "country": "QQ"})
        await order({"cup": 1}, expected_total=9)
        await order({"cup": 1}, expected_currency="USD")
        await send("POST", "orders", lines=[{"sku": "cup", "quantity": 1, "name": "A mug"}])
        for other in ({"pot": 1, "pan": 1}, {"old": 1}, {"hat": 1}, {"tea": 3}, {"CUP": 3}):
            await order({"cup": 1, **other})
        await order({"hat": 3})
        await order({"tea": 3})

        transcript.title("The last free samples, and the largest total")
        orders = [await order({"tea": 2}), await order({"cup": 3})]
        for sku in ("tea", "cup"):
            await send("GET", f"products/{sku}/stock")
        targets = {
            decode_entry(record.value).target async for record in store.scan(prefix=entries_prefix(Service.ORDERS))
        }
        products = {f"products/{int(record.value)}" async for record in store.scan(prefix=HANDLES)}
        assert len(products) == 4
        assert targets == products | {f"orders/{placed['id']}" for placed in orders}

        transcript.title("Other requests win every race")
        monkeypatch.setattr(idempotency, "_ATTEMPTS_MAX", 0)
        monkeypatch.setattr(catalogue, "UPDATE_ATTEMPTS_MAX", 0)
        await order({"cup": 1})
        await send("PUT", "products/cup", name="A cup", price=11, currency="EUR")
    transcript.check("catalogue")
