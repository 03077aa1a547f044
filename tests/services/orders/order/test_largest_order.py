"""Take an order with the longest SKUs and names through its life cycle. No step may exceed the store's limits."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from msgspec.structs import replace

import kvstore
from services.admin.audit.run import audit
from services.contracts.catalogue.products import QUANTITY_MAX
from services.contracts.orders import SHORT_ORDER_LINES_MAX, LineItem
from services.orders.catalogue.catalogue import Catalogue
from services.orders.catalogue.inputs import VariantInput, to_input
from services.orders.order.order_store import OrderStore
from services.orders.rules import fulfilment_rules as rules
from services.orders.rules.draft import Draft
from services.orders.rules.fulfilment_rules import RETURNS_MAX, SHIPMENTS_MAX
from services.orders.staff import search
from tests.services.orders.erasure import run_erasure
from tests.support.shop.many_products import LONGEST_ITEM_NAME, LONGEST_NAME, SKUS, lines_for_all_skus, stock_all
from tests.support.shop.paid_shop import ADDRESS, PaidShop

pytestmark = pytest.mark.slow

LONGEST_REASON = "😀" * 500


def _all_lines(quantity: int) -> tuple[LineItem, ...]:
    return tuple(LineItem(sku, quantity) for sku in SKUS)


def _add_shipment(draft: Draft) -> None:
    """Add a shipment with missing units, unless it would be the last one allowed.

    The first shipment is delivered, and later ones are returned to sender.
    """
    if (number := draft.order.shipments + 1) < SHIPMENTS_MAX:
        rules.ship(draft, _all_lines(40_000), LONGEST_NAME, LONGEST_NAME)
        rules.mark_lost(draft, number, _all_lines(10_000), LONGEST_REASON)
        if number == 1:
            rules.deliver(draft, number)
        else:
            rules.take_back(draft, number, _all_lines(20_000), LONGEST_REASON)


def _add_return(draft: Draft) -> None:
    """Add a received return, unless it would be the last one allowed."""
    if (number := draft.order.returns + 1) < RETURNS_MAX:
        rules.request_return(draft, _all_lines(1000), LONGEST_REASON)
        rules.approve_return(draft, number, LONGEST_REASON)
        rules.receive_return(draft, number, None, _all_lines(1000), 0, LONGEST_REASON)


async def test_largest_order_completes_with_maximum_shipments_and_returns(
    store: kvstore.Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    await stock_all(store, description="😀" * 2000)
    async with PaidShop(store, tmp_path) as paid_shop:
        staff = paid_shop.staff
        buyer = paid_shop.buyer
        client = paid_shop.shop.orders

        # The cart spells the SKUs in lower case. Ordering it needs an internal retry, because a price changes first.
        cart = await paid_shop.post_ok(buyer, "/v1/carts")
        lines = [{"sku": sku.lower(), "quantity": QUANTITY_MAX} for sku in SKUS]
        json_headers = {**buyer.headers, "Content-Type": "application/json"}
        body = json.dumps({"lines": lines}, ensure_ascii=False)
        cart_response = await client.patch(f"/v1/carts/{cart['id']}", data=body, headers=json_headers)
        assert (await cart_response.json())["can_be_ordered"]
        body = json.dumps(
            {"lines": lines_for_all_skus(QUANTITY_MAX, name=LONGEST_ITEM_NAME), "ship_to": ADDRESS}, ensure_ascii=False
        )
        response = await client.post(
            "/v1/orders", data=body, headers={**buyer.command_headers(), "Content-Type": "application/json"}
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
        cart_order = await paid_shop.post_ok(buyer, "/v1/orders", with_payment)
        assert cart_order["total"] == order["total"] + QUANTITY_MAX
        await paid_shop.pay(order)
        for placed in (order, cart_order):
            await paid_shop.wait_for_order(placed, state="confirmed")
        monkeypatch.setattr(search, "_LINES_SHOWN_MAX", SHORT_ORDER_LINES_MAX)  # each of these orders fills a page
        first = await paid_shop.get("/v1/orders")
        second = await paid_shop.get(f"/v1/orders?starting_after={first['next_cursor']}")
        assert [[row["id"] for row in page["data"]] for page in (first, second)] == [[cart_order["id"]], [order["id"]]]
        await paid_shop.post_ok(buyer, f"/v1/orders/{cart_order['id']}/cancel", {"reason": LONGEST_REASON})
        await paid_shop.wait_for_order(cart_order, state="cancelled")

        # For speed, create all but the last shipment and return by applying the rules directly.
        for rule, count in ((_add_shipment, SHIPMENTS_MAX), (_add_return, RETURNS_MAX)):
            for _ in range(count - 1):
                await OrderStore(store).apply(order["id"], rule)
        path = f"/v1/orders/{order['id']}"
        parcel = {"lines": lines_for_all_skus(40_000), "carrier": LONGEST_NAME, "tracking": LONGEST_NAME}
        part_path = f"{path}/shipments/{SHIPMENTS_MAX}"
        await paid_shop.post_ok(staff, f"{path}/shipments", parcel)
        await paid_shop.post_ok(
            staff, f"{part_path}/lose", {"lines": lines_for_all_skus(10_000), "reason": LONGEST_REASON}
        )
        await paid_shop.post_ok(
            staff, f"{part_path}/take-back", {"restocked": lines_for_all_skus(20_000), "reason": LONGEST_REASON}
        )
        part_path = f"{path}/returns/{RETURNS_MAX}"
        await paid_shop.post_ok(buyer, f"{path}/returns", {"lines": lines_for_all_skus(1000), "reason": LONGEST_REASON})
        await paid_shop.post_ok(staff, f"{part_path}/approve", {"note": LONGEST_REASON})
        await paid_shop.post_ok(
            staff,
            f"{part_path}/receive",
            {"received": lines_for_all_skus(1000), "restocked": lines_for_all_skus(1000), "note": LONGEST_REASON},
        )
        await paid_shop.wait_for_order(order, payment_status="partially_refunded")
        assert len((await paid_shop.get(f"{path}/overview", staff))["returns"]) == RETURNS_MAX
        await run_erasure(paid_shop)
        await paid_shop.post_ok(
            staff,
            f"{path}/cancel-lines",
            {"lines": lines_for_all_skus(QUANTITY_MAX - 30_000), "reason": LONGEST_REASON},
        )
        await paid_shop.wait_for_order(order, state="completed")
        assert (await paid_shop.get(f"{path}/details", staff))["ship_to"] is None
        report = await audit(store, paid_shop.books)
        assert report.is_clean, report
