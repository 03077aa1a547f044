"""The demo's order lifecycle, from cart to return.

A worker processes payments and refunds in the background, so those steps wait on the order's event stream.
"""

from __future__ import annotations

import asyncio
from contextlib import aclosing
from typing import Any, Final

from demo.page.local_cluster import DemoFailed
from demo.scenario.report import Report
from demo.shoppers.accounts import ADDRESS, Account

# Allows for a worker that is still starting, or for a leader election.
_EVENT_TIMEOUT_S: Final = 30.0


class OrderLifecycle:
    """The customer and staff actions on an order for two units of one product."""

    def __init__(self, report: Report, customer: Account, staff: Account, sku: str, price: int) -> None:
        self._report = report
        self._customer = customer
        self._staff = staff
        self._sku = sku
        self._price = price
        self._id = self._total = 0

    async def run(self) -> None:
        await self._place()
        await self._pay()
        await self._ship()
        await self._refund_partially()
        await self._return_unit()
        await self._print_events()

    async def _place(self) -> None:
        with self._report.step("fill a cart") as step:
            cart = await self._customer.command("/v1/carts")
            path = f"/v1/carts/{cart['id']}/lines/{self._sku}"
            cart = (await self._customer.request("PUT", path, body={"quantity": 2})).body
            step.detail = f"2 × {self._sku}, {cart['total']} cents"
        with self._report.step("check out the cart") as step:
            placement = {
                "cart_id": cart["id"], "cart_version": cart["version"], "expected_total": cart["total"],
                "ship_to": ADDRESS,
            }  # fmt: skip
            order = await self._customer.command("/v1/orders", body=placement)
            self._id, self._total = order["id"], order["total"]
            step.detail = f"{order['number']}, {order['state']}"

    async def _pay(self) -> None:
        with self._report.step("pay for the order") as step:
            await self._customer.pay(self._id)
            event_types = await self._wait_for_event("payment.captured")
            order = await self._expect_order(state="confirmed", payment_status="paid", captured=self._total)
            step.detail = f"{_format_payment_events(event_types)}: {order['payment_status']}"

    async def _ship(self) -> None:
        lines = [{"sku": self._sku, "quantity": 2}]
        with self._report.step("ship the order") as step:
            shipment = await self._post_as_staff(
                "shipments", {"lines": lines, "carrier": "Royal Mail", "tracking": "RM123456785GB"}
            )
            step.detail = f"{shipment['carrier']} {shipment['tracking']}"
        with self._report.step("deliver the order") as step:
            await self._post_as_staff(f"shipments/{shipment['number']}/deliver")
            order = await self._expect_order(state="completed", fulfilment_status="delivered")
            step.detail = f"{order['fulfilment_status']}, {order['state']}"

    async def _refund_partially(self) -> None:
        with self._report.step("issue a partial refund") as step:
            amount = self._price // 5
            refund = {"amount": amount, "reason": "late delivery"}
            await self._post_as_staff("refunds", refund)
            await self._wait_for_event("refund.succeeded")
            order = await self._expect_order(payment_status="partially_refunded", refunded=amount)
            step.detail = f"{order['refunded']} of {order['captured']} cents refunded"

    async def _return_unit(self) -> None:
        lines = [{"sku": self._sku, "quantity": 1}]
        with self._report.step("return one of the two units") as step:
            body = {"lines": lines, "reason": "too small"}
            return_request = await self._customer.command("/v1/orders/{}/returns", self._id, body=body)
            path = f"returns/{return_request['number']}"
            await self._post_as_staff(f"{path}/approve", {"note": "send it back"})
            before = (await fetch_stock(self._staff, self._sku))["on_hand"]
            await self._post_as_staff(f"{path}/receive", {"note": "as new", "restocked": lines})
            on_hand = (await fetch_stock(self._staff, self._sku))["on_hand"]
            if on_hand != before + 1:
                raise DemoFailed(f"{self._sku} has {on_hand} on hand, expected {before + 1}")
            step.detail = f"requested, approved, received, restocked: {on_hand} on hand"
        with self._report.step("refund the returned unit") as step:
            await self._wait_for_event("refund.succeeded", times=2)
            order = await self._expect_order(return_status="received", refunded=self._price // 5 + self._price)
            step.detail = f"{order['refunded']} of {order['captured']} cents refunded"

    async def _print_events(self) -> None:
        page = await self._customer.get("/v1/orders/{}/events", self._id, query="?limit=100")
        types = [event["type"] for event in reversed(page["data"])]
        if page["has_more"] or [event["seq"] for event in page["data"]] != list(range(len(types), 0, -1)):
            raise DemoFailed(f"the order's events are not numbered 1 to {len(types)}")
        self._report.print_markup("  [dim]the order's events:[/]")
        for start in range(0, len(types), 4):
            self._report.print_markup("  [dim]" + " → ".join(types[start : start + 4]) + "[/]")

    async def _wait_for_event(self, event_type: str, times: int = 1) -> list[str]:
        """Wait until `event_type` has occurred `times` times, and return all event types up to that point."""
        seen: list[str] = []
        try:
            async with (
                asyncio.timeout(_EVENT_TIMEOUT_S),
                aclosing(await self._customer.events(self._id)) as events,
            ):
                async for event in events:
                    seen.append(event.type)
                    if event.type in ("order.needs_attention", "payment.failed"):
                        raise DemoFailed(f"the order failed; its events are {', '.join(seen)}")
                    if seen.count(event_type) == times:
                        return seen
        except TimeoutError:
            pass
        message = f"no {event_type} event within {_EVENT_TIMEOUT_S:g} s; received only {', '.join(seen)}"
        raise DemoFailed(f"{message}. Are the sandbox provider and a worker running?")

    async def _expect_order(self, **expected: Any) -> dict[str, Any]:
        order: dict[str, Any] = await self._customer.get("/v1/orders/{}", self._id)
        mismatches = {name: order[name] for name, value in expected.items() if order[name] != value}
        if mismatches:
            raise DemoFailed(f"the order has {mismatches}, expected {expected}")
        return order

    async def _post_as_staff(self, path: str, body: dict[str, Any] | None = None) -> Any:
        order_path = f"/v1/orders/{self._id}"
        version = (await self._staff.get(f"{order_path}/overview"))["version"]
        return await self._staff.command(f"{order_path}/{path}", body=body, if_match=version)


async def fetch_stock(staff: Account, sku: str) -> Any:
    return await staff.get("/v1/products/{}/stock", sku)


def _format_payment_events(types: list[str]) -> str:
    return ", ".join(type_.removeprefix("payment.") for type_ in types if type_.startswith("payment."))
