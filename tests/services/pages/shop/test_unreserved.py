"""The pages tell a customer before paying that goods are not reserved, and staff cancel unpaid orders in bulk."""

from __future__ import annotations

from tests.services.orders.checkout.test_budget import PAGE, TRANSFER, mark_paid, placed, set_budget
from tests.services.pages.conftest import Pages
from tests.services.pages.visitor import ADDRESS


async def test_the_customer_is_told_that_the_goods_are_not_reserved_and_when_they_are_gone(pages: Pages) -> None:
    paid = pages.paid
    await set_budget(paid)
    guest = await (await pages.guest()).open("/products/cup")
    await guest.submit("add", {"quantity": "8"})
    await (await guest.open("/checkout")).submit(
        "order", {**ADDRESS, "email": "ada@example.com", "way": "bank_transfer"}
    )
    assert ("not reserved" in guest.text("#unreserved"), "IBAN" in guest.text("#instructions")) == (True, True)
    (order,) = (await paid.get("/v1/orders", paid.staff))["data"]
    await placed(paid, {"cup": 3}, None)
    assert "do not pay" in (await guest.open(f"/orders/{order['id']}")).text("#sold-out")
    assert "owe a refund" in (await (await pages.staff()).open(f"/staff/orders/{order['id']}")).text("#sold-out")
    paid.buyer = paid.staff
    await mark_paid(paid, order)
    assert "no longer available" in (await guest.open(f"/orders/{order['id']}")).text("#waits")


async def test_staff_cancel_unpaid_orders_in_bulk_but_none_that_was_paid_meanwhile(pages: Pages) -> None:
    paid = pages.paid
    honest, *fake = [await placed(paid, {"cup": 1}, payment) for payment in (TRANSFER, PAGE, None)]
    staff = await (await pages.staff()).open("/staff/orders?state=pending_payment")
    await mark_paid(paid, honest)
    await staff.submit("cancel-unpaid", {})
    assert "2 of 3" in staff.text("main")
    for one in fake:
        await paid.becomes(one, state="cancelled")
    assert await paid.stock_of("cup") == (9, 0, 1)
