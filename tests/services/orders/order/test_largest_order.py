"""Take the largest possible order through its life cycle, to show that no step exceeds the store's limits."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from msgspec.structs import replace

import kvstore
from services.admin.audit.run import audit
from services.contracts.catalogue.products import QUANTITY_MAX
from services.contracts.orders import LINES_MAX, LineItem
from services.orders.catalogue.catalogue import Catalogue
from services.orders.catalogue.inputs import VariantInput, to_input
from services.orders.order.order_store import OrderStore
from services.orders.rules import fulfilment_rules as rules
from services.orders.rules.draft import Draft
from services.orders.rules.fulfilment_rules import RETURNS_MAX, SHIPMENTS_MAX
from services.orders.staff import search
from services.shared.problems import Problem
from tests.services.orders.test_delivery_addresses import erased
from tests.support.shop.many_products import LONGEST_ITEM_NAME, LONGEST_NAME, SKUS, each, stock_all
from tests.support.shop.paid_shop import ADDRESS, PaidShop
from tests.support.shop.shop import problem

pytestmark = pytest.mark.slow

WHY = "😀" * 500


def _all(quantity: int) -> tuple[LineItem, ...]:
    return tuple(LineItem(sku, quantity) for sku in SKUS)


def _parcels(draft: Draft) -> None:
    """Add a shipment with missing units, unless it would be the last one allowed.

    The first shipment is delivered, and later ones are returned to sender.
    """
    for number in range(draft.order.shipments + 1, SHIPMENTS_MAX)[:1]:
        rules.ship(draft, _all(40_000), LONGEST_NAME, LONGEST_NAME)
        rules.mark_lost(draft, number, _all(10_000), WHY)
        if number == 1:
            rules.deliver(draft, number)
        else:
            rules.take_back(draft, number, _all(20_000), WHY)


def _returns(draft: Draft) -> None:
    """Add a received return, unless it would be the last one allowed."""
    for number in range(draft.order.returns + 1, RETURNS_MAX)[:1]:
        rules.request_return(draft, _all(1000), WHY)
        rules.approve_return(draft, number, WHY)
        rules.receive_return(draft, number, None, _all(1000), 0, WHY)


async def test_the_largest_order_with_the_most_parts(
    store: kvstore.Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    await stock_all(store, description="😀" * 2000)
    async with PaidShop(store, tmp_path) as paid:
        staff, buyer, client = paid.staff, paid.buyer, paid.shop.orders
        more = await paid.say(buyer, "/v1/orders", {"lines": [*each(1), {"sku": "cup", "quantity": 1}]})
        assert f"send at most {LINES_MAX}" in (await problem(more, 422, "invalid_body"))["detail"]

        # The cart spells the SKUs in lower case. Ordering it needs an internal retry, because a price changes first.
        cart = await paid.did(buyer, "/v1/carts")
        lines = [{"sku": sku.lower(), "quantity": QUANTITY_MAX} for sku in SKUS]
        as_json = {**buyer.headers, "Content-Type": "application/json"}
        body = json.dumps({"lines": lines}, ensure_ascii=False)
        filled = await client.patch(f"/v1/carts/{cart['id']}", data=body, headers=as_json)
        assert (await filled.json())["can_be_ordered"]
        body = json.dumps({"lines": each(QUANTITY_MAX, name=LONGEST_ITEM_NAME), "ship_to": ADDRESS}, ensure_ascii=False)
        response = await client.post(
            "/v1/orders", data=body, headers={**buyer.once(), "Content-Type": "application/json"}
        )
        assert response.status == 201, await response.text()
        order = await response.json()
        catalogue = Catalogue(store)  # stands in for another process
        before = await catalogue.by_sku(SKUS[-1])
        assert before is not None
        await catalogue.save(
            replace(to_input(before.product), variants=(VariantInput(SKUS[-1], 1_000_001),)), before, None
        )
        with_payment = {"cart_id": cart["id"], "ship_to": ADDRESS, "payment": {"token": "tok_ok"}}
        other = await paid.did(buyer, "/v1/orders", with_payment)
        assert other["total"] == order["total"] + QUANTITY_MAX
        await paid.paid(order)
        for one in (order, other):
            await paid.becomes(one, state="confirmed")
        monkeypatch.setattr(search, "_LINES_SHOWN_MAX", LINES_MAX)  # each of these orders fills a page
        first = await paid.get("/v1/orders")
        second = await paid.get(f"/v1/orders?starting_after={first['next_cursor']}")
        assert [[one["id"] for one in page["data"]] for page in (first, second)] == [[other["id"]], [order["id"]]]
        await paid.did(buyer, f"/v1/orders/{other['id']}/cancel", {"reason": WHY})
        await paid.becomes(other, state="cancelled")

        # For speed, create all but the last shipment and return by applying the rules directly.
        for rule, count in ((_parcels, SHIPMENTS_MAX), (_returns, RETURNS_MAX)):
            for _ in range(count - 1):
                await OrderStore(store).apply(order["id"], rule)
        path = f"/v1/orders/{order['id']}"
        parcel = {"lines": each(40_000), "carrier": LONGEST_NAME, "tracking": LONGEST_NAME}
        last = f"{path}/shipments/{SHIPMENTS_MAX}"
        await paid.did(staff, f"{path}/shipments", parcel)
        await paid.did(staff, f"{last}/lose", {"lines": each(10_000), "reason": WHY})
        found = await OrderStore(store).read(order["id"])
        assert found is not None
        draft = Draft(found, 0)  # receiving a return and delivering this parcel do not fit in one transaction
        rules.approve_return(draft, rules.request_return(draft, _all(30_000), WHY).number, WHY)
        with pytest.raises(Problem, match=f"mark shipment {SHIPMENTS_MAX} as delivered first"):
            rules.receive_return(draft, RETURNS_MAX, None, (), None, WHY)
        await paid.did(staff, f"{last}/take-back", {"restocked": each(20_000), "reason": WHY})
        last = f"{path}/returns/{RETURNS_MAX}"
        await paid.did(buyer, f"{path}/returns", {"lines": each(1000), "reason": WHY})
        await paid.did(staff, f"{last}/approve", {"note": WHY})
        await paid.did(staff, f"{last}/receive", {"received": each(1000), "restocked": each(1000), "note": WHY})
        await paid.becomes(order, payment_status="partially_refunded")
        assert len((await paid.get(f"{path}/overview", staff))["returns"]) == RETURNS_MAX
        await erased(paid)
        await paid.did(staff, f"{path}/cancel-lines", {"lines": each(QUANTITY_MAX - 30_000), "reason": WHY})
        await paid.becomes(order, state="completed")
        assert (await paid.get(f"{path}/details", staff))["ship_to"] is None
        report = await audit(store, paid.books)
        assert report.is_clean, report
