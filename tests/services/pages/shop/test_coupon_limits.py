"""Coupons that run out, or that unpaid orders hold, as customers and staff see them."""

from __future__ import annotations

import pytest

from services.orders.providers.methods import PaymentMethods
from tests.services.orders.checkout.unpaid_orders import place_order
from tests.services.orders.ordering import CARD, TRANSFER
from tests.services.pages.browsing import ADDRESS, Visitor
from tests.services.pages.conftest import Pages
from tests.support.shop.shop import PASSWORD

pytestmark = pytest.mark.integration

BY_TRANSFER = {**ADDRESS, "email": "ada@example.com", "way": "bank_transfer"}


async def set_coupon(pages: Pages, **fields: object) -> None:
    await pages.paid_shop.put_ok(pages.paid_shop.staff, "/v1/coupons/TEN", {"percent": 10, **fields})


async def check_out_with_coupon(visitor: Visitor, quantity: int = 1) -> Visitor:
    await visitor.add_to_cart("cup", quantity)
    await visitor.submit("update", {"coupon": "ten"})
    assert "Coupon TEN" in (await visitor.open("/checkout")).text("#sums")
    return visitor


@pytest.mark.parametrize("quantity", [1, 6], ids=["reserved", "unreserved"])
async def test_single_use_coupon_goes_to_one_of_three_transfers(pages: Pages, quantity: int) -> None:
    await set_coupon(pages, limit=1)
    first, *others = [await check_out_with_coupon(await pages.guest(), quantity) for _ in range(3)]
    assert "Coupon TEN" in (await first.submit("order", BY_TRANSFER)).text("#sums")
    for guest in others:
        assert "usage limit" in (await guest.submit("order", BY_TRANSFER, 409)).text("#refusal")
    assert "1 / 1" in (await (await pages.staff()).open("/staff/coupons")).text("#coupons")


async def test_transfers_may_hold_only_half_of_the_uses(pages: Pages) -> None:
    await set_coupon(pages, limit=3)
    await place_order(pages.paid_shop, {"cup": 1}, TRANSFER, coupon="TEN")
    guest = await check_out_with_coupon(await pages.guest())
    await guest.submit("order", BY_TRANSFER, 409)
    assert "still unpaid. Please choose another payment method" in guest.text("#refusal")
    await guest.submit("order", {"way": "sandbox:tok_ok"})
    await guest.wait_for_text("Paid €11.25", "#sums")


async def test_shop_with_only_transfers_offers_the_total_without_the_coupon(
    pages: Pages, monkeypatch: pytest.MonkeyPatch
) -> None:
    offered = PaymentMethods.offered
    monkeypatch.setattr(
        PaymentMethods, "offered", lambda *args: [method for method in offered(*args) if method.flow == "transfer"]
    )
    await set_coupon(pages, limit=2)
    await place_order(pages.paid_shop, {"cup": 1}, TRANSFER, coupon="TEN")
    guest = await check_out_with_coupon(await pages.guest())
    await guest.submit("order", BY_TRANSFER, 409)
    assert "still unpaid. We have removed the coupon" in guest.text("#refusal")
    assert "Total €12.50" in (await guest.submit("order")).text("#sums")


@pytest.mark.parametrize("change", [{"limit": 1}, {"is_active": False}, {"ends_at": "2020-01-01T00:00:00Z"}], ids=str)
@pytest.mark.parametrize("step", ["order", "update", "other tab"])
async def test_new_total_can_be_ordered_once_the_coupon_is_gone(
    pages: Pages, change: dict[str, object], step: str
) -> None:
    await set_coupon(pages)
    guest = await check_out_with_coupon(await pages.guest())
    await place_order(pages.paid_shop, {"cup": 1}, CARD, coupon="TEN")
    await set_coupon(pages, **change)
    if step == "other tab":
        await Visitor(guest.session, guest.url).open("/cart")
    if step == "update":
        await guest.submit("order", BY_TRANSFER | {"then": "update"})
    else:
        await guest.submit("order", BY_TRANSFER, 422 if "is_active" in change else 409)
    assert (guest.fields("order")["coupon"], guest.invalid_fields()) == ("", [])
    assert "removed the coupon" in guest.text()
    assert "Order and pay €12.50" in guest.text()
    await guest.submit("order")
    assert guest.url.path.startswith("/orders/")


async def test_removed_coupon_is_a_warning(pages: Pages) -> None:
    await set_coupon(pages)
    guest = await check_out_with_coupon(await pages.guest())
    await set_coupon(pages, is_active=False)
    assert "not valid" in (await guest.open("/cart")).text("#notice.warn")
    assert "updated" in (await guest.submit("update")).text("#notice.good")


async def test_password_change_keeps_the_coupon(pages: Pages) -> None:
    await set_coupon(pages)
    customer = await check_out_with_coupon(await pages.customer())
    await customer.open("/account/settings")
    await customer.submit("password", {"old_password": PASSWORD, "new_password": "another long phrase"})
    assert "Coupon TEN" in (await customer.open("/cart")).text("#sums")
