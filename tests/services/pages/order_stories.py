"""Takes an order through its states, and reads what its customer and staff are told in each."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

import kvstore
from demo.seed.load import load_prices
from services.shared.auth.tokens import Role
from tests.services.orders.emails.mailing import drain_emails
from tests.services.pages.browsing import Visitor
from tests.services.pages.conftest import Pages
from tests.support.shop.paid_shop import ADDRESS, PaidShop
from tests.support.shop.shop import Outbox, Person

_PAYMENTS: dict[str, dict[str, Any]] = {
    "card": {"payment": {"token": "tok_ok"}},
    "transfer": {"payment": {"provider": "bank_transfer"}},
    "cash": {"payment": {"provider": "cash_on_delivery"}},
    "credit": {"payment": {"provider": "store_credit"}},
    "free": {"coupon": "FREE"},
}


@dataclass
class Story:
    """One customer, one member of staff, and their latest order."""

    pages: Pages
    outbox: Outbox
    buyer: Person
    customer: Visitor
    staff: Visitor
    order_id: int = 0

    async def place(self, payment: str, delivery: str, **quantities: int) -> None:
        """Order a cup (€12.50) and a pot (€40.00) by default. A `service` order has a course and a talk instead."""
        shop = self.pages.paid_shop
        quantities = quantities or dict.fromkeys(("course", "talk") if delivery == "service" else ("cup", "pot"), 1)
        body: dict[str, Any] = {"lines": [{"sku": sku, "quantity": count} for sku, count in quantities.items()]}
        if delivery == "pickup":
            options = (await shop.post_ok(self.buyer, "/v1/quote", body))["shipping_options"]
            body["shipping_method"] = options[-1]["id"]
        body |= {"ship_to": ADDRESS, "contact": {"email": self.buyer.email, "language": "en"}, **_PAYMENTS[payment]}
        self.order_id = (await shop.post_ok(self.buyer, "/v1/orders?wait=10", body))["id"]
        await self.open()
        await self.customer.wait_for_text(*(("IBAN",) if payment == "transfer" else ("Confirmed", "#state")))

    async def open(self) -> None:
        await self.customer.open(f"/orders/{self.order_id}")
        await self.staff.open(f"/staff/orders/{self.order_id}")

    async def do(self, form: str, values: dict[str, object] | None = None) -> None:
        """Submit a form on the staff page, and reload the customer's."""
        await self.staff.open(f"/staff/orders/{self.order_id}")
        await self.staff.submit(form, values or {})
        await self.customer.open(f"/orders/{self.order_id}")

    async def at_provider(self, action: str, body: dict[str, object], shows: str) -> None:
        """Act on the latest charge at the provider, and wait until the staff page `shows` it."""
        shop = self.pages.paid_shop
        await shop.control_sandbox(f"charges/{(await shop.charges())[-1].id}/{action}", body)
        await self.open()
        await self.staff.wait_for_text(shows)
        await self.open()

    async def emails(self) -> str:
        """Return the subjects and texts of the emails that were sent since the last call."""
        await drain_emails(self.pages.store)
        text = "\n".join(f"{mail.subject}\n{mail.text}" for mail in self.outbox.mails)
        self.outbox.mails.clear()
        return text

    async def list_rows(self) -> tuple[str, str]:
        """Return the order's row in the customer's list and in the back office's."""
        row = f"tr:has(a[href$='/{self.order_id}'])"
        await (await self.staff.open("/staff/orders")).wait_for_text("€", row)
        rows = (await self.customer.open("/account")).text(row), self.staff.text(row)
        await self.open()
        return rows


@pytest.fixture
async def story(store: kvstore.Client, tmp_path: Path) -> AsyncIterator[Story]:
    outbox = Outbox()
    async with (
        PaidShop(store, tmp_path, with_users=True, all_methods=True, with_credit=True, mailer=outbox) as shop,
        AsyncExitStack() as stack,
    ):
        await load_prices(store)
        for sku, price in (("cup", 1250), ("pot", 4000)):
            await shop.shop.stock(shop.staff, sku, 100, price=price)
        for sku, price in (("course", 1250), ("talk", 4000)):
            service = {"name": f"A {sku}", "price": price, "currency": "EUR", "needs_shipping": False}
            await shop.put_ok(shop.staff, f"/v1/products/{sku}", service)
            await shop.post_ok(shop.staff, f"/v1/products/{sku}/stock", {"delta": 100, "reason": "seats"})
        await shop.put_ok(shop.staff, "/v1/coupons/FREE", {"percent": 100})
        pages = Pages(store, shop, stack)
        await pages.serve()
        account = await shop.shop.register()
        token = (await shop.shop.signing_key()).sign(
            account.id, Role.CUSTOMER, "", email=account.email, is_email_verified=True
        )
        customer = await (await pages.guest()).sign_in(account.email)
        yield Story(pages, outbox, Person(account.id, account.email, token), customer, await pages.staff(Role.ADMIN))
