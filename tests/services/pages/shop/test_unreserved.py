"""Orders without a stock reservation, and bulk cancellation of unpaid orders."""

from __future__ import annotations

import pytest

from tests.services.orders.checkout.unpaid_orders import mark_paid, place_order, set_budget
from tests.services.orders.ordering import CASH, PAGE, TRANSFER
from tests.services.pages.browsing import ADDRESS
from tests.services.pages.conftest import Pages

pytestmark = pytest.mark.integration


async def test_customer_is_warned_when_items_are_unreserved_or_sold_out(pages: Pages) -> None:
    paid_shop = pages.paid_shop
    await set_budget(paid_shop)
    guest = await (await pages.guest()).open("/products/cup")
    await guest.submit("add", {"quantity": "8"})
    await (await guest.open("/checkout")).submit(
        "order", {**ADDRESS, "email": "ada@example.com", "way": "bank_transfer"}
    )
    assert ("not reserved" in guest.text("#unreserved"), "IBAN" in guest.text("#instructions")) == (True, True)
    (order,) = (await paid_shop.get("/v1/orders", paid_shop.staff))["data"]
    staff = await (await pages.staff()).open(f"/staff/orders/{order['id']}")
    await place_order(paid_shop, {"cup": 3}, None)
    assert "do not pay" in (await guest.open(f"/orders/{order['id']}")).text("#sold-out")
    await staff.submit("mark-paid-1", {"reference": "statement 1"}, 409)
    assert "restock" in staff.text("#sold-out")
    await staff.submit("mark-paid-1", {"if_sold_out": "wait"})
    assert "Mark as done" not in staff.text("#attention-paid_without_stock")
    assert "Payment received" in (await guest.open()).text("#waits")
    assert "do not pay" not in guest.text()
    assert "awaiting payment" not in (await guest.open("/cart")).text()
    await staff.submit("mark-paid-1", {"if_sold_out": "refund"})
    assert "no longer available" in (await guest.open(f"/orders/{order['id']}")).text("#waits")


async def test_staff_accept_unreserved_cash_on_delivery(pages: Pages) -> None:
    await set_budget(pages.paid_shop)
    first, second = [await place_order(pages.paid_shop, {"cup": 6}, CASH) for _ in range(2)]
    staff = await (await pages.staff()).open(f"/staff/orders/{first['id']}")
    assert "Accept order" in staff.text("#hold")
    await staff.submit("release", {})
    assert await pages.paid_shop.stock_levels("cup") == (4, 0, 6)
    assert "restock" in (await staff.open(f"/staff/orders/{second['id']}")).text("#sold-out")
    assert staff.text("#hold").endswith("or cancel it.")  # neither "Accept order" nor "Put on hold"


async def test_bulk_cancellation_skips_orders_paid_in_the_meantime(pages: Pages) -> None:
    paid_shop = pages.paid_shop
    genuine, *fake_orders = [await place_order(paid_shop, {"cup": 1}, payment) for payment in (TRANSFER, PAGE, None)]
    staff = await (await pages.staff()).open("/staff/orders?state=pending_payment")
    await mark_paid(paid_shop, genuine)
    assert "order-" not in str(staff.fields("cancel-unpaid", {}))
    await staff.submit("cancel-unpaid", {f"order-{order['id']}": True for order in (genuine, *fake_orders)})
    assert "2 of 3" in staff.text("main")
    for order in fake_orders:
        await paid_shop.wait_for_order(order, state="cancelled")
    assert await paid_shop.stock_levels("cup") == (9, 0, 1)
