"""Sample addresses, and steps of a purchase in the storefront."""

from __future__ import annotations

from tests.services.pages.browsing import Visitor
from tests.services.pages.conftest import Pages

BEIJING = {"name": "收件人", "country": "CN", "region": "北京市", "city": "北京市", "line1": "建国路1号"}
PHONE = {"phone": "13800138000"}


async def buy_now(visitor: Visitor, sku: str, quantity: int = 1, status: int = 200) -> Visitor:
    await visitor.open(f"/products/{sku}")
    return await visitor.submit("add", {"quantity": quantity, "then": "checkout"}, status)


async def open_paid_order(pages: Pages, cups: int = 1, card: str = "tok_ok") -> tuple[Visitor, Visitor]:
    """Return a customer and a staff member, both viewing a paid order. Each cup costs €12.50."""
    customer = await (await pages.customer()).buy({"cup": cups}, card)
    staff = await pages.staff()
    await customer.wait_for_text("Paid", "#sums")
    assert "efund" not in customer.text("#sums")
    return customer, await staff.open(f"/staff{customer.url.path}")
