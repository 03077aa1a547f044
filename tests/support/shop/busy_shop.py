"""Test data for the auditor: a store and provider ledger with one order for each lifecycle scenario."""

from __future__ import annotations

import asyncio
import tempfile
from dataclasses import dataclass
from pathlib import Path

import kvstore
from bench.rig.cluster import until
from bench.rig.patience import PATIENCE_S
from demo.sandbox.adapter import CARD
from demo.seed.prices import INVOICING
from services.orders.invoices.issuing import issue_all
from services.orders.providers.provider import Capture, ChargeEntry, RefundEntry
from tests.support.shop.paid_shop import PaidShop
from tests.support.shop.programs import service_clients
from tests.support.shop.shop import UNLIMITED_BUDGET
from tests.support.stores import embedded_store


@dataclass(frozen=True)
class Snapshot:
    """The store's records, without leases, and the provider's ledger. `orders` maps scenario names to order ids."""

    records: dict[bytes, bytes]
    charges: list[ChargeEntry]
    refunds: list[RefundEntry]
    orders: dict[str, int]

    async def restore(self, store: kvstore.Client) -> None:
        items = list(self.records.items())
        for start in range(0, len(items), 500):
            await store.txn(success=[kvstore.Put(key, value) for key, value in items[start : start + 500]])


class FixedBooks:
    """A fixed copy of the provider's ledger, served in pages."""

    method = CARD

    def __init__(self, charges: list[ChargeEntry], refunds: list[RefundEntry], page: int = 3) -> None:
        self._charges, self._refunds, self._page = list(charges), list(refunds), page

    async def charges(self, after: str = "") -> list[ChargeEntry]:
        ids = [entry.charge.id for entry in self._charges]
        start = ids.index(after) + 1 if after else 0
        return self._charges[start : start + self._page]

    async def refunds(self, after: str = "") -> list[RefundEntry]:
        ids = [entry.id for entry in self._refunds]
        start = ids.index(after) + 1 if after else 0
        return self._refunds[start : start + self._page]


def take_snapshot() -> Snapshot:
    """Run every scenario in a temporary shop and capture the result. This takes several seconds."""

    async def run() -> Snapshot:
        with tempfile.TemporaryDirectory() as path:
            async with (
                embedded_store(f"{path}/store") as store,
                service_clients(store),
                PaidShop(store, Path(path)) as paid_shop,
            ):
                await store.txn(success=[UNLIMITED_BUDGET])
                orders = await run_scenarios(paid_shop)
                await paid_shop.stop_workers()
                await issue_all(store)
                await _add_unprocessed_orders(paid_shop, orders)
                charges = await paid_shop.books.charges()
                refunds = await paid_shop.books.refunds()
                records = {record.key: record.value async for record in store.scan(b"\0", b"")}
        return Snapshot(
            {key: value for key, value in records.items() if b"/worker/" not in key}, charges, refunds, orders
        )

    return asyncio.run(run())


async def run_scenarios(paid_shop: PaidShop) -> dict[str, int]:
    """Run the scenarios that need a worker, and return the order ids by scenario name."""
    staff = paid_shop.staff
    buyer = paid_shop.buyer
    await paid_shop.shop.stock(staff, "cup", 100, price=1250)
    await paid_shop.shop.stock(staff, "pot", 50, price=4000)
    await paid_shop.shop.stock(staff, "leaflet", 50, price=0)
    await paid_shop.post_ok(staff, "/v1/products/cup/stock", {"delta": -3, "reason": "broken"})
    assert (
        await paid_shop.shop.orders.put("/v1/invoicing", json=INVOICING, headers=(await paid_shop.shop.admin()).headers)
    ).ok
    orders: dict[str, int] = {}

    def path(name: str) -> str:
        return f"/v1/orders/{orders[name]}"

    async def start_order(name: str, lines: dict[str, int], token: str = "", **payment_fields: str) -> dict[str, int]:
        order = await paid_shop.place_order(lines)
        orders[name] = order["id"]
        if token:
            await paid_shop.pay(order, token, **payment_fields)
        return order

    def units(sku: str, quantity: int) -> list[dict[str, object]]:
        return [{"sku": sku, "quantity": quantity}]

    # Ordered from a cart, shipped, delivered and partly returned.
    cart = await paid_shop.post_ok(buyer, "/v1/carts")
    line = await paid_shop.shop.orders.put(
        f"/v1/carts/{cart['id']}/lines/cup", json={"quantity": 4}, headers=buyer.headers
    )
    assert line.status == 200, await line.text()
    order = await paid_shop.post_ok(buyer, "/v1/orders", {"cart_id": cart["id"], "ship_to": _ADDRESS})
    orders["returned"] = order["id"]
    await paid_shop.pay(order, "tok_ok")
    await paid_shop.wait_for_order(order, payment_status="paid")
    for quantity in (3, 1):
        parcel = {"lines": units("cup", quantity), "carrier": "Post", "tracking": "P"}
        await paid_shop.post_ok(staff, f"{path('returned')}/shipments", parcel)
    for number in (1, 2):
        await paid_shop.post_ok(staff, f"{path('returned')}/shipments/{number}/deliver")
    for number, quantity in ((1, 2), (2, 1), (3, 1)):
        request = {"lines": units("cup", quantity), "reason": "too blue"}
        await paid_shop.post_ok(buyer, f"{path('returned')}/returns", request)
        if number == 2:
            await paid_shop.post_ok(staff, f"{path('returned')}/returns/2/reject", {"note": "no"})
        elif number == 1:
            await paid_shop.post_ok(staff, f"{path('returned')}/returns/1/approve", {"note": "send it"})
            await paid_shop.post_ok(
                staff, f"{path('returned')}/returns/1/receive", {"note": "one is broken", "restocked": units("cup", 1)}
            )
    await paid_shop.post_ok(staff, f"{path('returned')}/notes", {"text": "She prefers green."})
    await paid_shop.wait_for_order(order, state="completed", payment_status="partially_refunded")

    # Only one of two units arrived back. A second return was closed because nothing arrived.
    order = await start_order("short return", {"cup": 3}, "tok_ok")
    await paid_shop.wait_for_order(order, payment_status="paid")
    parcel = {"lines": units("cup", 3), "carrier": "Post", "tracking": "P"}
    await paid_shop.post_ok(staff, f"{path('short return')}/shipments", parcel)
    await paid_shop.post_ok(staff, f"{path('short return')}/shipments/1/deliver")
    for number, quantity, ending in ((1, 2, "receive"), (2, 1, "close")):
        request = {"lines": units("cup", quantity), "reason": "too blue"}
        await paid_shop.post_ok(buyer, f"{path('short return')}/returns", request)
        await paid_shop.post_ok(staff, f"{path('short return')}/returns/{number}/approve", {"note": "send it"})
        received = {"received": units("cup", 1)} if ending == "receive" else {}
        await paid_shop.post_ok(
            staff, f"{path('short return')}/returns/{number}/{ending}", {"note": "checked", **received}
        )
    await paid_shop.wait_for_order(order, state="completed", refunded=1250)

    # One parcel was lost, and another came back with a broken unit. Two units were then shipped again.
    order = await start_order("lost parcel", {"cup": 4}, "tok_ok")
    await paid_shop.wait_for_order(order, payment_status="paid")
    for quantity in (2, 2):
        parcel = {"lines": units("cup", quantity), "carrier": "Post", "tracking": "P"}
        await paid_shop.post_ok(staff, f"{path('lost parcel')}/shipments", parcel)
    await paid_shop.post_ok(staff, f"{path('lost parcel')}/shipments/1/lose", {"reason": "nobody has seen it"})
    undeliverable = {"reason": "moved", "restocked": units("cup", 1)}
    await paid_shop.post_ok(staff, f"{path('lost parcel')}/shipments/2/take-back", undeliverable)
    parcel = {"lines": units("cup", 2), "carrier": "Post", "tracking": "P"}
    await paid_shop.post_ok(staff, f"{path('lost parcel')}/shipments", parcel)

    order = await start_order("lines cancelled", {"cup": 2, "pot": 2}, "tok_ok")
    await paid_shop.wait_for_order(order, payment_status="paid")
    parcel = {"lines": units("cup", 1), "carrier": "Post", "tracking": "P"}
    await paid_shop.post_ok(staff, f"{path('lines cancelled')}/shipments", parcel)
    lines = {"lines": units("pot", 1), "reason": "dropped"}
    await paid_shop.post_ok(staff, f"{path('lines cancelled')}/cancel-lines", lines)
    await paid_shop.wait_for_order(order, refunded=4000)

    order = await start_order("in parts", {"pot": 2}, "tok_ok", capture="manual")
    await paid_shop.wait_for_order(order, state="confirmed")
    (charge,) = (
        entry.charge.id for entry in await paid_shop.books.charges() if entry.key == f"{order['id']}:1:authorise"
    )
    await paid_shop.books.capture(Capture(key=f"{order['id']}:1:capture", amount=1000, currency="EUR", charge=charge))
    await paid_shop.post_ok(staff, f"{path('in parts')}/payments/1/complete")
    await paid_shop.wait_for_order(order, captured=1000)

    order = await start_order("cancelled", {"cup": 1}, "tok_ok")
    await paid_shop.wait_for_order(order, payment_status="paid")
    await paid_shop.post_ok(buyer, f"{path('cancelled')}/cancel", {"reason": "no"})
    await paid_shop.wait_for_order(order, state="cancelled")

    order = await start_order("voided", {"cup": 1}, "tok_ok", capture="manual")
    await paid_shop.wait_for_order(order, state="confirmed")
    await paid_shop.post_ok(buyer, f"{path('voided')}/cancel", {"reason": "no"})
    await paid_shop.wait_for_order(order, state="cancelled")

    order = await start_order("second attempt", {"pot": 1}, "tok_insufficient_funds")
    await paid_shop.wait_for_payment(order, "failed")
    await paid_shop.pay(order, "tok_timeout_after")
    await paid_shop.wait_for_order(order, payment_status="paid")

    order = await start_order("refund failed", {"cup": 2}, "tok_refund_fails")
    await paid_shop.wait_for_order(order, payment_status="paid")
    await paid_shop.post_ok(staff, f"{path('refund failed')}/refunds", {"amount": 100, "reason": "late"})

    async def needs_attention() -> bool:
        details = await paid_shop.get(f"{path('refund failed')}/details", staff)
        return bool(details["needs_attention"])

    await until(needs_attention, PATIENCE_S, "the refund to fail", poll_s=0.02)

    order = await start_order("at the bank", {"cup": 1}, "tok_requires_action")
    await paid_shop.wait_for_payment(order, "requires_action")
    await start_order("free", {"leaflet": 1})
    return orders


async def _add_unprocessed_orders(paid_shop: PaidShop, orders: dict[str, int]) -> None:
    """Add orders that stay in an intermediate state because the workers have stopped."""
    order = await paid_shop.place_order({"cup": 1})
    orders["placed"] = order["id"]
    order = await paid_shop.place_order({"cup": 3})
    orders["just paid"] = order["id"]
    await paid_shop.pay(order)
    await paid_shop.pay({"id": orders["at the bank"]}, "tok_ok")  # a second card, queued behind the first
    refund_body = {"amount": 300, "reason": "late"}
    await paid_shop.post_ok(paid_shop.staff, f"/v1/orders/{orders['second attempt']}/refunds", refund_body)
    order = await paid_shop.place_order({"cup": 1})
    orders["expired"] = order["id"]
    await _expire(paid_shop, order["id"])
    await paid_shop.post_ok(paid_shop.buyer, "/v1/carts")
    await _add_coupon_orders(paid_shop, orders)


async def _add_coupon_orders(paid_shop: PaidShop, orders: dict[str, int]) -> None:
    tables = {
        "home": "DE",
        "tax_rates": [{"countries": ["DE"], "rate": 19000}],
        "shipping_rates": [{"countries": ["DE"], "currency": "EUR", "price": 495}],
    }
    for path, body in (("price-tables", tables), ("coupons/TEN", {"percent": 10, "limit": 2, "customer_limit": 2})):
        assert (await paid_shop.shop.orders.put(f"/v1/{path}", json=body, headers=paid_shop.staff.headers)).ok
    order = {"lines": [{"sku": "cup", "quantity": 1}, {"sku": "pot", "quantity": 1}], "coupon": "TEN"}
    buyer = await paid_shop.shop.customer()
    for name in ("coupon", "coupon again"):
        orders[name] = (await paid_shop.post_ok(buyer, "/v1/orders", order))["id"]


async def _expire(paid_shop: PaidShop, order_id: int) -> None:
    """Expire an order now instead of waiting for its job."""
    from services.orders.order.order_store import OrderStore
    from services.orders.rules import cancellation_rules
    from services.orders.rules.draft import Draft

    def expire(draft: Draft) -> None:
        draft.now_ms = draft.order.expires_ms
        cancellation_rules.expire(draft)

    assert await OrderStore(paid_shop.shop.store).apply(order_id, expire)


_ADDRESS = {"name": "Ada", "line1": "1 Road", "postal_code": "12345", "city": "Town", "country": "DE"}
