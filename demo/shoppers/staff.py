"""Simulated staff, who restock, change prices, ship orders, process returns and retry failed jobs.

Like real staff, they find their work by listing orders. Returns arrive through the `ReturnsDesk`. Only one member of
staff handles a listed order at a time, but customers and workers may change it concurrently.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from random import Random
from typing import Any, Final
from urllib.parse import urlencode

from demo.seed.prices import INVOICING, REDUCED_TAX_CLASS, TABLES
from demo.shoppers.accounts import ADDRESS, Account
from demo.shoppers.client import Refused, RetryTimeout, UnexpectedResponse
from demo.shoppers.ledger import Ledger, TrackedOrder
from demo.shoppers.tally import Tally
from services.contracts import credit
from services.contracts.orders import is_guest

POLL_INTERVAL_S: Final = 0.5  # delay between polls for work
RESTOCK_THRESHOLD: Final = 3
RESTOCK_RANGE: Final = (8, 20)  # units; deliberately low, so that products sell out
# Capacity of the returns queue. Further returns are dropped.
RETURNS_MAX: Final = 10_000
# Problems that are expected when a customer or worker changes the order first.
_CONFLICT_CODES: Final = (
    "order_state",
    "not_paid",
    "order_held",
    "amount_too_large",
    "invalid_body",
    "too_many_refunds",
    "refund_outstanding",
    "refund_amount_required",
    "customer_erased",
    "precondition_failed",
)
COUPON_TWICE: Final = "HOT-TWICE"  # usable twice per customer
COUPON_SCARCE: Final = "HOT-SCARCE"
COUPONS: Final = ("HOT-ALWAYS", COUPON_TWICE, COUPON_SCARCE)
_SCARCE_COUPON_TOP_UP: Final = 5  # uses added per top-up; low, so that customers often hit the limit
_NO_ADDRESS: Final = "no_delivery_address"
_SOLD_OUT: Final = "insufficient_stock"


def hot_skus(count: int) -> tuple[str, ...]:
    """Return the SKUs that customers buy.

    The last two of every five are variants of one product. They contain spaces and symbols, and differ only in case.
    """
    skus = []
    for start in range(0, count, 5):
        skus += [f"hot-{start + offset:02}" for offset in (1, 2, 3)]
        skus += [f"{prefix} {start + 4:02}/茶 5%" for prefix in ("hot", "HOT")]
    return tuple(skus[:count])


class ReturnsDesk:
    """A queue of returns waiting for staff."""

    def __init__(self) -> None:
        self._waiting: deque[tuple[TrackedOrder, int]] = deque()

    def submit(self, tracked: TrackedOrder, number: int) -> None:
        if len(self._waiting) < RETURNS_MAX:
            self._waiting.append((tracked, number))

    def next(self) -> tuple[TrackedOrder, int] | None:
        return self._waiting.popleft() if self._waiting else None


class Staff:
    """All simulated staff, sharing one account."""

    def __init__(
        self,
        account: Account,
        skus: tuple[str, ...],
        ledger: Ledger,
        tally: Tally,
        desk: ReturnsDesk,
        rng: Random,
    ) -> None:
        self._account = account
        self._skus = skus
        self._ledger = ledger
        self._tally = tally
        self._desk = desk
        self._rng = rng
        self.hidden_orders: set[int] = set()
        self._in_progress: set[int] = set()
        self._owns_tables = False  # never modify price tables that the simulation did not create

    # --- products -----------------------------------------------------------------------------------------------------

    async def open_shop(self, stock: int) -> None:
        """Create the coupons and products, with at least `stock` units each.

        If the shop has no tax and shipping tables, install the example ones and enable invoicing. Raises
        `UnexpectedResponse` or `RetryTimeout`.
        """
        if not (await self._account.get("/v1/price-tables"))["home"]:
            await self._account.request("PUT", "/v1/invoicing", body=INVOICING)
            await self._account.request("PUT", "/v1/price-tables", body=TABLES)
            self._owns_tables = True
        for code in COUPONS:
            await self._put_coupon(code)
        for number, sku in enumerate(self._skus):
            await self._put_product(sku, number)
            level = await self._account.get("/v1/products/{}/stock", sku)
            if level["on_hand"] < stock:
                await self._adjust_stock(sku, stock - level["on_hand"], "opening stock")

    async def run_restocking(self, interval_s: float) -> None:
        """Restock, write off broken units and occasionally change prices, coupons and tables, until cancelled."""
        while True:
            await asyncio.sleep(self._rng.expovariate(1.0) * interval_s)
            await self._attempt(self._maintain_product(self._rng.choice(self._skus)))

    async def _maintain_product(self, sku: str) -> None:
        level = await self._account.get("/v1/products/{}/stock", sku)
        if level["on_hand"] < RESTOCK_THRESHOLD:
            await self._adjust_stock(sku, self._rng.randint(*RESTOCK_RANGE), "delivery")
        elif self._with_probability(0.1):
            await self._adjust_stock(sku, -1, "broken")
        if self._with_probability(0.05):
            await self._put_product(sku, self._skus.index(sku))
        if self._with_probability(0.1):
            await self._import_price(sku)
        if self._with_probability(0.1):
            await self._put_coupon(self._rng.choice(COUPONS))
        if self._owns_tables and self._with_probability(0.05):
            await self._change_tables()

    async def _import_price(self, sku: str) -> None:
        """Import a price list, so that a worker writes a product while customers order it."""
        file = f"SKU,Regular price\n{sku},{self._rng.choice(('9.90', '12.50'))}\n".encode()
        kwargs: dict[str, Any] = {"query": "?currency=EUR", "headers": {"Content-Type": "text/csv"}}
        with suppress(Refused):
            await self._account.request("POST", "/v1/imports", body=file, allowed=("import_running",), **kwargs)
            self._tally.outcomes["(prices imported)"] += 1

    async def _change_tables(self) -> None:
        """Change every tax and shipping rate, and switch randomly between gross and net prices."""
        tax_delta = self._rng.choice((-1500, 0, 1000))
        shipping_delta = self._rng.choice((0, 1, 100))
        body = TABLES | {
            "prices": self._rng.choice(("gross", "net")),
            "tax_rates": [row | {"rate": row["rate"] + tax_delta} for row in TABLES["tax_rates"]],
            "shipping_rates": [row | {"price": row["price"] + shipping_delta} for row in TABLES["shipping_rates"]],
        }
        await self._account.request("PUT", "/v1/price-tables", body=body)
        self._tally.outcomes["(tables changed)"] += 1

    async def _put_coupon(self, code: str) -> None:
        body: dict[str, Any] = {"percent": self._rng.choice((5, 15, 33))}
        if code == COUPON_TWICE:
            body = {"amount": 333, "currency": "EUR", "customer_limit": 2}
        elif code == COUPON_SCARCE:
            body["limit"] = _SCARCE_COUPON_TOP_UP
            with suppress(Refused):  # it does not exist yet
                coupon = await self._account.get("/v1/coupons/{}", code, allowed=("not_found",))
                body["limit"] = max(coupon["limit"], coupon["used"] + _SCARCE_COUPON_TOP_UP)
        await self._account.request("PUT", "/v1/coupons/{}", code, body=body)

    async def _put_product(self, sku: str, number: int) -> None:
        if number % 5 >= 3:
            first = number - number % 5 + 3
            await self._put_variants(self._skus[first : first + 2], first)
            return
        body = {
            "name": f"Hot {('kettle', 'cup', 'lamp', 'oak table')[number % 4]} {number + 1}",
            "price": self._rng.choice((499, 990, 1250, 2000, 4999)),
            "currency": "EUR",
            "category": "hot",
            "tax_class": REDUCED_TAX_CLASS if number % 3 == 1 else "standard",
            "weight_g": 300 * (number % 4 + 1),
        }
        await self._account.request("PUT", "/v1/products/{}", sku, body=body)

    async def _put_variants(self, skus: tuple[str, ...], number: int) -> None:
        """Save a product with variants, toggling stock tracking at random even while orders are open."""
        variants = [
            {
                "sku": sku,
                "options": [size],
                "price": self._rng.choice((990, 1250)),
                "is_counted": self._with_probability(0.5),
            }
            for sku, size in zip(skus, "SM", strict=False)
        ]
        handle = f"hot-jumper-{number + 1}"
        body = {"name": f"Hot jumper {number + 1}", "handle": handle, "currency": "EUR", "options": ["Size"]}
        try:
            existing = await self._account.request("GET", "/v1/catalogue/handles/{}", handle, allowed=("not_found",))
        except Refused:
            with suppress(Refused):  # another simulation created it first
                await self._command(
                    "/v1/catalogue/products", body=body | {"variants": variants}, allowed=("handle_taken",)
                )
        else:
            await self._account.request(
                "PUT", "/v1/catalogue/products/{}", existing.body["id"], body=body | {"variants": variants}
            )

    async def _adjust_stock(self, sku: str, delta: int, reason: str) -> None:
        body = {"delta": delta, "reason": reason}
        await self._command("/v1/products/{}/stock", sku, body=body, allowed=("insufficient_stock",))

    # --- orders -------------------------------------------------------------------------------------------------------

    async def run_fulfilment(self) -> None:
        """Capture, ship and deliver confirmed orders until cancelled."""
        while True:
            await self._attempt(self._for_each_order("?state=confirmed&limit=50", self._fulfil))
            await self._attempt(self._simulate_support_call())
            await asyncio.sleep(POLL_INTERVAL_S)

    async def run_order_triage(self) -> None:
        while True:
            await self._attempt(self._for_each_order("?needs_attention=true&limit=50", self._resolve_attention))
            await self._attempt(self._retry_dead_letters())
            await asyncio.sleep(4 * POLL_INTERVAL_S)

    async def run_returns(self) -> None:
        while True:
            pending = self._desk.next()
            if pending is None:
                await asyncio.sleep(POLL_INTERVAL_S)
            else:
                await self._attempt(self._process_return(*pending))

    async def finish_returns(self) -> None:
        while (pending := self._desk.next()) is not None:
            await self._attempt(self._process_return(*pending))

    async def _for_each_order(self, query: str, handle: Callable[[Any], Awaitable[None]]) -> None:
        """Call `handle` for every order that matches `query`, skipping those hidden or already in progress."""
        cursor = ""
        while True:
            page = await self._account.get("/v1/orders", query=query + cursor)
            for order in page["data"]:
                if order["id"] in self._in_progress or order["id"] in self.hidden_orders:
                    continue
                self._in_progress.add(order["id"])
                try:
                    await self._attempt(handle(order))
                finally:
                    self._in_progress.discard(order["id"])
            if not page["has_more"]:
                return
            cursor = f"&starting_after={page['next_cursor']}"

    async def _simulate_support_call(self) -> None:
        """Search for an unshipped order by details that a caller might give, and fetch its packing slip.

        Raises `UnexpectedResponse` if the search misses the order.
        """
        query = "?waits_for=shipment&oldest_first=true&limit=5"
        rows = (await self._account.get("/v1/staff-orders", query=query))["data"]
        if not rows:
            return
        row = self._rng.choice(rows)
        order = row["order"]
        address = (row["contact"] or {}).get("ship_to", {})
        terms = [order["number"][-6:], address.get(self._rng.choice(("name", "postal_code")), "")]
        query = "?" + urlencode({"q": " ".join(terms), "limit": 100})
        results = await self._account.get("/v1/staff-orders", query=query)
        is_found = any(other["order"]["id"] == order["id"] for other in results["data"])
        if not is_found and results["is_complete"] and not results["has_more"]:
            details = await self._account.get("/v1/orders/{}/details", order["id"])
            if details["contact"] == row["contact"]:  # otherwise it was changed concurrently
                message = f"staff search did not find order {order['id']}"
                self._tally.error(message)
                raise UnexpectedResponse(message)
        await self._account.request("GET", "/v1/packing-slips", query=f"?orders={order['id']}")

    async def _fulfil(self, summary: Any) -> None:
        overview = await self._overview(summary["id"])  # the listing may be stale
        order = overview["order"]
        if order["state"] != "confirmed":
            return
        payment_status = order["payment_status"]
        if payment_status in ("authorised", "partially_paid"):
            await self._capture(order["id"])
        elif payment_status == "due_on_delivery" and order["fulfilment_status"] == "delivered":
            await self._record_cash_payment(order["id"])
        elif payment_status == "none":
            return
        elif overview["shipping_hold"] == "refunded":
            unshipped = (
                (line["sku"], line["quantity"] - line["shipped"] - line["cancelled"]) for line in order["lines"]
            )
            await self._cancel_unshippable(
                order["id"], [{"sku": sku, "quantity": quantity} for sku, quantity in unshipped if quantity]
            )
        elif order["fulfilment_status"] in ("none", "partial"):
            await self._ship(order, overview["version"])
        if order["fulfilment_status"] in ("shipped", "partial"):
            await self._deliver(order["id"])

    async def _capture(self, order_id: int) -> None:
        for payment in await self._account.get("/v1/orders/{}/payments", order_id):
            if payment["state"] == "authorised":
                await self._update_part(
                    "payment", "/v1/orders/{}/payments/{}/capture", order_id, payment["attempt"], body={}
                )

    async def _record_cash_payment(self, order_id: int) -> None:
        for action in await self._actions(order_id, "mark_paid"):
            path = "/v1/orders/{}/payments/{}/mark-paid"
            body = {"amount": action["amount"], "reference": "receipt 1"}
            await self._update_part(
                "payment", path, order_id, action["number"], body=body, allowed=(*_CONFLICT_CODES, "amount_not_due")
            )

    async def _actions(self, order_id: int, name: str) -> list[Any]:
        return [action for action in (await self._overview(order_id))["actions"] if action["name"] == name]

    async def _refund_amount_field(self, order_id: int, name: str) -> dict[str, Any]:
        """Return a `refund_amount` of 0 or 1 if the action requires one. At least a cent is refundable in that case."""
        is_needed = any(action.get("needs_amount") for action in await self._actions(order_id, name))
        return {"refund_amount": self._rng.randint(0, 1)} if is_needed else {}

    async def _overview(self, order_id: int) -> Any:
        return await self._account.get("/v1/orders/{}/overview", order_id)

    async def _ship(self, order: Any, version: str) -> None:
        lines = []
        for line in order["lines"]:
            unshipped = line["quantity"] - line["shipped"] - line["cancelled"]
            if unshipped and self._with_probability(0.8):
                lines.append({"sku": line["sku"], "quantity": self._rng.randint(1, unshipped)})
        if not lines:
            return
        if self._with_probability(0.03):
            body = {"lines": lines[:1], "reason": "fell off the shelf"}
            if self._with_probability(0.5):
                body = {"lines": lines[:1], "restocked": lines[:1], "reason": "not wanted any more"}
            # Units from a lost parcel cannot be restocked.
            allowed: tuple[str, ...] = (*_CONFLICT_CODES, "not_in_order")
            await self._command("/v1/orders/{}/cancel-lines", order["id"], body=body, allowed=allowed, if_match=version)
            return
        body = {"lines": lines, "carrier": "Post", "tracking": f"P{self._rng.getrandbits(32):08X}"}
        if self._with_probability(0.2):
            del body["tracking"]  # `_deliver` adds it
        allowed = (*_CONFLICT_CODES, _NO_ADDRESS, _SOLD_OUT)
        try:
            await self._update_part(
                "shipment", "/v1/orders/{}/shipments", order["id"], body=body, allowed=allowed, if_match=version
            )
        except Refused as error:
            if error.code == _SOLD_OUT:  # no stock is left to replace a lost parcel
                await self._cancel_unshippable(order["id"], lines)
            elif error.code == _NO_ADDRESS:
                # Add an address now, and ship on the next pass.
                await self._command("/v1/orders/{}/ship-to", order["id"], body=ADDRESS)
            else:
                raise

    async def _cancel_unshippable(self, order_id: int, lines: list[dict[str, Any]]) -> None:
        """Cancel lines that cannot be shipped, or the whole order if nothing else remains."""
        try:
            body: dict[str, Any] = {"lines": lines, "reason": "lost and sold out"}
            body |= await self._refund_amount_field(order_id, "cancel_lines")
            await self._command("/v1/orders/{}/cancel-lines", order_id, body=body)
        except Refused:
            body = {"reason": "lost and sold out"}
            await self._command("/v1/orders/{}/cancel", order_id, body=body)

    async def _deliver(self, order_id: int) -> None:
        """Deliver most shipments. A few are returned to sender or lost, and some lost ones arrive later."""
        for shipment in await self._account.get("/v1/orders/{}/shipments", order_id):
            if not (shipment["state"] == "shipped" or (shipment["state"] == "lost" and self._with_probability(0.3))):
                continue
            if not shipment["tracking"]:
                path = "/v1/orders/{}/shipments/{}/tracking"
                label = {"carrier": "Post", "tracking": f"L{order_id}"}
                await self._command(path, order_id, shipment["number"], body=label)
            missing = {line["sku"]: line["quantity"] for line in shipment["missing"]}
            remaining = [line for line in shipment["lines"] if line["quantity"] > missing.get(line["sku"], 0)]
            action = "deliver"
            body: dict[str, Any] | None = None
            if self._with_probability(0.05):
                action = "take-back"
                body = {"reason": "moved", "restocked": [{**remaining[0], "quantity": 1}]}
            elif shipment["state"] == "shipped" and self._with_probability(0.05):
                action = "lose"
                body = {"reason": "nobody has seen it"}
                if self._with_probability(0.3):
                    body = {"reason": "the box was open", "lines": [{**remaining[0], "quantity": 1}]}
            path = f"/v1/orders/{{}}/shipments/{{}}/{action}"
            await self._update_part("shipment", path, order_id, shipment["number"], body=body)
        if self._with_probability(0.1):
            await self._refund(order_id)
        if self._with_probability(0.15):
            await self._refund_to_credit(order_id)

    async def _refund_to_credit(self, order_id: int) -> None:
        """Refund a delivered order as store credit, if enabled, for customers to spend on later orders."""
        order = await self._account.get("/v1/orders/{}", order_id)
        if order["fulfilment_status"] != "delivered" or is_guest(order["user_id"]):
            return
        methods = await self._account.get("/v1/payment-methods", query="?amount=1000&currency=EUR")
        if any(method["provider"] == credit.PROVIDER for method in methods):
            body = {"reason": "it was the wrong colour", "to_credit": True}
            await self._update_part("grant", "/v1/orders/{}/refunds", order_id, body=body)
            self._tally.outcomes["(refunds to store credit)"] += 1

    async def _refund(self, order_id: int) -> None:
        """Issue a random refund: a unit, part of a line, shipping or goodwill."""
        overview = await self._overview(order_id)
        for action in overview["actions"]:
            if action["name"] != "refund":
                continue
            amount = self._rng.randint(1, 300)
            bodies: list[dict[str, Any]] = [{"amount": amount, "reason": "it came late"}]
            if "shipping" in action:
                bodies.append({"shipping": action["shipping"], "reason": "it came very late"})
            for line in action.get("lines", ()):
                bodies.append({"lines": [{"sku": line["sku"], "amount": amount}], "reason": "a scratch"})
                if line["quantity"]:
                    bodies.append({"lines": [{**line, "quantity": 1}], "reason": "it came broken"})
            body = self._rng.choice(bodies)
            await self._update_part("grant", "/v1/orders/{}/refunds", order_id, body=body, if_match=overview["version"])

    async def _resolve_attention(self, order: Any) -> None:
        details = await self._account.get("/v1/orders/{}/details", order["id"])
        if {"refund_by_hand", "refund_failed"} & set(details["attention_codes"]):
            await self._settle_grants(order["id"])
        overview = await self._overview(order["id"])
        if pending := [withdrawal["number"] for withdrawal in overview["withdrawals"] if withdrawal["state"] == "open"]:
            verb, body = ("close", {"note": "the parcel has left"}) if overview["shipments"] else ("apply", {})
            path = "/v1/orders/{}/withdrawals/{}/" + verb
            await self._command(path, order["id"], pending[0], body=body, if_match=overview["version"])
        elif overview["shipping_hold"] == "held":
            if overview["is_sold_out"] and "unreserved" in details["attention_codes"]:
                await self._command("/v1/orders/{}/cancel", order["id"], body={"reason": "sold out"})
                return
            allowed = (*_CONFLICT_CODES, _SOLD_OUT)
            await self._command("/v1/orders/{}/release", order["id"], allowed=allowed, if_match=overview["version"])
            self._tally.outcomes["(holds released)"] += 1
        await self._command("/v1/orders/{}/attended", order["id"], allowed=())

    async def _settle_grants(self, order_id: int) -> None:
        """Retry some open grants, withdraw a few, and pay the others by transfer."""
        retriable_grants = {action["number"] for action in await self._actions(order_id, "retry_refund")}
        path = "/v1/orders/{}/grants/{}/"
        for action in await self._actions(order_id, "settle_outside"):
            kind = "refund"
            verb = "pay"
            body = {"via": "outside", "note": "by transfer"}
            if action["number"] in retriable_grants and self._with_probability(0.3):
                body = {"via": "provider"}
            elif self._with_probability(0.1):
                kind = "grant"
                verb = "withdraw"
                body = {"note": "you took a replacement"}
            await self._update_part(kind, path + verb, order_id, action["number"], body=body)

    async def _retry_dead_letters(self) -> None:
        for job in (await self._account.get("/v1/parked-jobs", query="?limit=20"))["data"]:
            self._tally.outcomes[f"(parked: {job['code']})"] += 1
            path = "/v1/parked-jobs/{}/{}/retry"
            await self._command(path, job["kind"], job["subject"], allowed=("not_found",))

    async def _process_return(self, tracked: TrackedOrder, number: int) -> None:
        path = "/v1/orders/{}/returns/{}/"
        if self._with_probability(0.15):
            await self._update_part("return", path + "reject", tracked.id, number, body={"note": "it was worn"})
            return
        approved_return = await self._update_part(
            "return", path + "approve", tracked.id, number, body={"note": "send it back"}
        )
        lines = approved_return["lines"]
        if self._with_probability(0.2):  # only one unit arrives; the rest may follow
            lines = [{**lines[0], "quantity": 1}]
        receipt: dict[str, Any] = {"note": "checked", "received": lines, "restocked": lines}
        if self._with_probability(0.3):
            del receipt["restocked"]
        receipt |= await self._refund_amount_field(tracked.id, "receive_return")
        if self._with_probability(0.1):
            receipt["refund_amount"] = 0
        if not self._with_probability(0.1):
            snapshot = tracked.snapshot()
            received_return = await self._update_part("return", path + "receive", tracked.id, number, body=receipt)
            if received_return["grant"]:
                self._ledger.check_state(tracked, snapshot, ("grant", received_return["grant"]), "approved")
            if received_return["state"] == "received":
                return
        action = "close"
        body = {"note": "it never came"}
        if self._with_probability(0.5):
            action = "receive"
            body = {"note": "the rest", **await self._refund_amount_field(tracked.id, "receive_return")}
        await self._update_part("return", path + action, tracked.id, number, body=body)

    # --- helpers ------------------------------------------------------------------------------------------------------

    async def _update_part(self, kind: str, template: str, order_id: int, *parts: object, **kwargs: Any) -> Any:
        """Send a command for one part of an order, and check the part's new state against the ledger.

        Orders that predate the simulation are not in the ledger.
        """
        tracked = self._ledger.orders.get(order_id)
        snapshot = tracked.snapshot() if tracked is not None else None
        part = await self._command(template, order_id, *parts, **kwargs)
        if tracked is not None and snapshot is not None:
            number = part["attempt" if kind == "payment" else "number"]
            self._ledger.check_state(tracked, snapshot, (kind, number), part["state"])
        return part

    async def _command(
        self, template: str, *parts: object, allowed: tuple[str, ...] = _CONFLICT_CODES, **options: Any
    ) -> Any:
        return await self._account.command(template, *parts, allowed=allowed, **options)

    async def _attempt(self, work: Awaitable[None]) -> None:
        """Await `work`, counting a failed request as an outcome instead of raising."""
        try:
            await work
        except Refused:
            self._tally.outcomes["(staff: refused)"] += 1
        except RetryTimeout:
            self._tally.outcomes["(staff: gaveup)"] += 1
        except UnexpectedResponse:
            self._tally.outcomes["(staff: broken)"] += 1

    def _with_probability(self, probability: float) -> bool:
        return self._rng.random() < probability
