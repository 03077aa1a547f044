"""Orders above `SHORT_ORDER_LINES_MAX` lines: when they are accepted, and that an accepted one never gets stuck."""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

import kvstore
from services.contracts.catalogue.products import QUANTITY_MAX
from services.contracts.orders import LINES_MAX, SHORT_ORDER_LINES_MAX, Disputes, LineItem, RefundLine
from services.orders.catalogue.catalogue import Catalogue
from services.orders.catalogue.inputs import ProductInput, VariantInput, to_input
from services.orders.checkout.order_size import LINES_BUDGET_BYTES, line_bytes
from services.orders.order.order_store import OrderStore
from services.orders.records.orders import TOTAL_MAX
from services.orders.records.public_events import EVENT_LOG
from services.orders.rules import cancellation_rules, fulfilment_rules, refund_rules
from services.orders.rules.draft import Draft
from services.shared.events.envelope import Event, is_event_id
from services.shared.problems import Problem
from tests.support.shop.paid_shop import ADDRESS, PaidShop
from tests.support.shop.shop import problem

pytestmark = pytest.mark.integration

LONGEST_REASON = "😀" * 500


@pytest.fixture
async def paid_shop(store: kvstore.Client, tmp_path: Path) -> AsyncIterator[PaidShop]:
    async with PaidShop(store, tmp_path, all_methods=True) as paid_shop:
        yield paid_shop


async def add_products(
    store: kvstore.Client, count: int, *, suffix: str = "", name: str = "Part", price: int = 100, units: int = 10
) -> list[str]:
    """Create `count` variants in products of 100, and return their SKUs."""
    skus = [f"{number:04}{suffix}" for number in range(count)]
    for start in range(0, count, 100):
        variants = tuple(VariantInput(sku, price, options=(sku[:4],)) for sku in skus[start : start + 100])
        product = ProductInput(name=name, currency="EUR", variants=variants, options=("Size",), handle=f"p{start}")
        stock = {variant.sku: units for variant in variants}
        await Catalogue(store).save(product, None, None, stock=stock, reason="received")
    return skus


def as_lines(skus: list[str], quantity: int) -> list[dict[str, Any]]:
    return [{"sku": sku, "quantity": quantity} for sku in skus]


async def read_events(store: kvstore.Client) -> list[Event]:
    """Page through the event log as a subscriber does, and check the ids on which that depends."""
    events: list[Event] = []
    while batch := (await EVENT_LOG.resume(store, events[-1].id if events else "", 700)).events:
        events += batch
    assert all(is_event_id(event.id) for event in events)
    assert [event.sequence for event in events] == sorted({event.sequence for event in events})
    return events


async def test_long_order_is_paid_shipped_and_returned(paid_shop: PaidShop, store: kvstore.Client) -> None:
    """It has more stock events than a log record can number, and more lines than 1,024 operations can change."""
    skus = await add_products(store, 1100)
    staff = paid_shop.staff
    order = await paid_shop.place_paid_order(dict.fromkeys(skus, 2))
    path = f"/v1/orders/{order['id']}"
    await paid_shop.post_ok(staff, f"{path}/shipments", {"carrier": "Post", "tracking": "1"})
    await paid_shop.post_ok(paid_shop.buyer, f"{path}/returns", {"lines": as_lines(skus, 2), "reason": "Wrong"})
    await paid_shop.post_ok(staff, f"{path}/returns/1/approve", {"note": "Send it back"})
    await paid_shop.post_ok(staff, f"{path}/returns/1/receive", {"restocked": as_lines(skus, 1)})
    await paid_shop.wait_for_order(order, state="completed", refunded=220_000)
    assert await paid_shop.stock_levels(skus[-1]) == (9, 0, 0)

    on_hand: Counter[str] = Counter()
    for event in await read_events(store):
        if event.type == "stock.changed":
            on_hand[event.data["sku"]] += event.data["on_hand"]
    assert on_hand == dict.fromkeys(skus, 9)


async def test_long_cart_can_be_reserved(paid_shop: PaidShop, store: kvstore.Client) -> None:
    lines = as_lines(await add_products(store, SHORT_ORDER_LINES_MAX + 1), 1)
    buyer = paid_shop.buyer
    cart_path = f"/v1/carts/{(await paid_shop.post_ok(buyer, '/v1/carts'))['id']}"
    cart = await (await paid_shop.shop.orders.patch(cart_path, json={"lines": lines}, headers=buyer.headers)).json()
    assert (len(cart["lines"]), cart["can_be_reserved"]) == (len(lines), True)


async def test_guests_cannot_price_or_place_long_orders(paid_shop: PaidShop) -> None:
    lines = as_lines([str(number) for number in range(SHORT_ORDER_LINES_MAX + 1)], 1)
    for path in ("/v1/quote", "/v1/guest-orders"):
        response = await paid_shop.shop.orders.post(path, json={"lines": lines}, headers={"Idempotency-Key": "k" * 30})
        assert f"at most {SHORT_ORDER_LINES_MAX}" in (await problem(response, 422, "invalid_body"))["detail"]


# --- the worst cases --------------------------------------------------------------------------------------------------

SHAPES = {
    "most lines": ("-abcd", "A" * 25, 9),
    "largest quantities": ("", "A", QUANTITY_MAX),
    "longest SKUs": ("😀" * 31, "A", QUANTITY_MAX),
    "SKUs that JSON escapes": ('"' * 96, "A", 9),
    "SKUs that keys escape": ("%" * 96, "A", 9),
    "longest names": ("", "😀" * 255, 9),
}


@pytest.fixture(params=SHAPES)
async def largest(request: pytest.FixtureRequest, paid_shop: PaidShop, store: kvstore.Client) -> dict[str, int]:
    """Return the longest order of a shape, at the highest total. One more line is refused."""
    suffix, name, quantity = SHAPES[request.param]
    count = min(LINES_MAX, LINES_BUDGET_BYTES // line_bytes(f"0000{suffix}", f"{name} (0000)", quantity))
    price = min(10**12, TOTAL_MAX // ((count + 1) * quantity))
    skus = await add_products(store, count + 1, suffix=suffix, name=name, price=price, units=9 * quantity)
    response = await paid_shop.shop.order(paid_shop.buyer, dict.fromkeys(skus, quantity))
    await problem(response, *((422, "invalid_body") if count == LINES_MAX else (409, "too_many_lines")))
    return dict.fromkeys(skus[:-1], quantity)


async def discard_stock(store: kvstore.Client, skus: list[str]) -> None:
    catalogue = Catalogue(store)
    for start in range(0, len(skus), 100):
        stored = await catalogue.by_sku(skus[start])
        assert stored is not None
        data = replace(to_input(stored.product), discard_stock=tuple(skus[start : start + 100]))
        await catalogue.save(data, stored, None)


@pytest.mark.slow
async def test_largest_order_ends_although_its_stock_was_discarded(
    paid_shop: PaidShop, store: kvstore.Client, largest: dict[str, int]
) -> None:
    """Each line then needs a write-off, which makes these the largest updates that a worker runs."""
    buyer = paid_shop.buyer
    quantity = max(largest.values())
    cart = await paid_shop.post_ok(buyer, "/v1/carts")
    body = {"lines": as_lines(list(largest), quantity)}
    assert (await paid_shop.shop.orders.patch(f"/v1/carts/{cart['id']}", json=body, headers=buyer.headers)).ok
    payment = {"provider": "bank_transfer"}
    transfer = await paid_shop.post_ok(
        buyer, "/v1/orders", {"cart_id": cart["id"], "ship_to": ADDRESS, "payment": payment}
    )
    assert not transfer["is_unreserved"]
    unpaid = await paid_shop.place_order(largest)
    paid = await paid_shop.place_paid_order(largest)
    await discard_stock(store, list(largest))

    await paid_shop.expire_payment_deadline(unpaid)
    await paid_shop.wait_for_order(unpaid, state="expired")
    for order in (transfer, paid):
        await paid_shop.post_ok(buyer, f"/v1/orders/{order['id']}/cancel", {"reason": LONGEST_REASON})
        await paid_shop.wait_for_order(order, state="cancelled")
    await read_events(store)
    await paid_shop.assert_audit_clean()


@pytest.mark.slow
async def test_largest_order_survives_every_step_of_fulfilment(
    paid_shop: PaidShop, store: kvstore.Client, largest: dict[str, int]
) -> None:
    skus = list(largest)
    staff = paid_shop.staff
    part = max(largest.values()) // 9
    order = await paid_shop.place_paid_order(largest)
    path = f"/v1/orders/{order['id']}"

    async def post(action: str, **body: object) -> None:
        await paid_shop.post_ok(staff, f"{path}/{action}", body or None)

    await post("shipments", lines=as_lines(skus, 6 * part))
    await post("shipments/1/lose", lines=as_lines(skus, 2 * part), reason=LONGEST_REASON)
    await post("returns", lines=as_lines(skus, 3 * part), reason=LONGEST_REASON)
    await post("returns/1/approve", note=LONGEST_REASON)
    for _ in range(2):  # the first also marks the shipment as delivered
        await post("returns/1/receive", received=as_lines(skus, part), restocked=as_lines(skus, part), refund_amount=1)
    await post("cancel-lines", lines=as_lines(skus, 3 * part), restocked=as_lines(skus, 1), reason=LONGEST_REASON)
    await post("shipments", carrier="Post")
    await post("shipments/2/deliver")
    await post("refunds", reason=LONGEST_REASON, in_addition=True)
    await paid_shop.wait_for_order(order, state="completed", payment_status="refunded")
    await read_events(store)
    await paid_shop.assert_audit_clean()


@pytest.mark.slow
async def test_closing_a_dispute_fits_with_the_most_grants(
    paid_shop: PaidShop, store: kvstore.Client, largest: dict[str, int]
) -> None:
    """Grants wait while a dispute is open, so its end rewrites them all."""
    orders = OrderStore(store)
    order_id = (await paid_shop.place_paid_order(largest))["id"]
    await paid_shop.stop_workers()
    await orders.apply(order_id, lambda draft: draft.set(disputes=Disputes(open=1)))
    amounts = [RefundLine(sku, 0, 1) for sku in largest]

    def grant(draft: Draft) -> None:
        refund_rules.refund(draft, None, "Late", amounts, in_addition=True)

    async def grant_until_refused() -> None:
        while await orders.apply(order_id, grant):
            pass

    with pytest.raises(Problem, match="limited to 50 refunds"):
        await grant_until_refused()
    items = tuple(LineItem(sku, quantity) for sku, quantity in largest.items())
    await orders.apply(order_id, lambda draft: fulfilment_rules.ship(draft, items[:1], "", ""))
    await orders.apply(order_id, lambda draft: cancellation_rules.cancel_lines(draft, items[1:], LONGEST_REASON))

    def win_dispute(draft: Draft) -> None:
        draft.set(disputes=Disputes(won=1))
        refund_rules.rebalance(draft)

    await orders.apply(order_id, win_dispute)
    after = await orders.read(order_id)
    assert after is not None
    assert (after.order.outstanding, len(after.refunds)) == (0, len(after.grants))


@pytest.mark.slow
async def test_oversized_command_is_refused_and_succeeds_in_parts(paid_shop: PaidShop, store: kvstore.Client) -> None:
    skus = await add_products(store, 600, suffix="x" * 90, units=12)
    staff = paid_shop.staff
    order = await paid_shop.place_paid_order(dict.fromkeys(skus, 12))
    path = f"/v1/orders/{order['id']}"
    for _ in range(12):
        await paid_shop.post_ok(staff, f"{path}/shipments", {"lines": as_lines(skus, 1)})
    await paid_shop.post_ok(staff, f"{path}/returns", {"lines": as_lines(skus, 12), "reason": "Wrong"})
    await paid_shop.post_ok(staff, f"{path}/returns/1/approve", {"note": "Send it back"})
    response = await paid_shop.post(staff, f"{path}/returns/1/receive", {})
    assert "mark shipments as delivered" in (await problem(response, 409, "order_state"))["detail"]
    for number in range(1, 13):
        await paid_shop.post_ok(staff, f"{path}/shipments/{number}/deliver")
    await paid_shop.post_ok(staff, f"{path}/returns/1/receive", {})
    await paid_shop.wait_for_order(order, payment_status="refunded")
