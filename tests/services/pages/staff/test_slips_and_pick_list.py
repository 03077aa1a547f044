from __future__ import annotations

from typing import Any

import pytest

from tests.services.pages.browsing import Visitor
from tests.services.pages.conftest import Pages
from tests.support.shop.paid_shop import ADDRESS

pytestmark = pytest.mark.integration

COLLECTS_ALL = "The carrier will collect €65.00 on delivery."
FOLLOW_UP = "including earlier shipments, is €65.00. You only need to pay it once."


async def open_order(staff: Visitor, order: dict[str, Any]) -> Visitor:
    return await staff.open(f"/staff/orders/{order['id']}")


async def reprint(staff: Visitor, order: dict[str, Any], number: int) -> Visitor:
    await open_order(staff, order)
    assert "Packing slip" in staff.text(f"#shipment-{number} a")
    return await staff.follow_link(f"#shipment-{number} a", "Packing slip")


async def open_pick_list(staff: Visitor) -> Visitor:
    assert "pick list" in (await staff.open("/staff/packing")).text()
    return await staff.follow_link("#pick-list")


async def cash_order(pages: Pages) -> dict[str, Any]:
    lines = [{"sku": "cup", "quantity": 2}, {"sku": "pot", "quantity": 1}]
    body = {"lines": lines, "ship_to": ADDRESS, "payment": {"provider": "cash_on_delivery"}}
    order = await pages.paid_shop.post_ok(pages.paid_shop.buyer, "/v1/orders", body)
    return await pages.paid_shop.wait_for_order(order, state="confirmed")


async def test_each_parcel_has_its_own_slip_before_and_after_it_ships(pages: Pages) -> None:
    order = await cash_order(pages)
    staff = await open_order(await pages.staff(), order)
    first_parcel = {"pieces:cup": 1, "pieces:pot": 0}
    assert "Packing slip" in staff.text("#ship")
    await staff.submit("ship", {**first_parcel, "then": "slip"})
    slip = staff.text(".sheet .sheet")
    assert staff.text("tbody") == "1 A cup cup"
    assert staff.text("tfoot .number") == "1"
    assert staff.text().endswith(slip)
    assert "Parcel 1" in slip
    assert f"{COLLECTS_ALL} This is the total for the whole order." in slip
    stored = await pages.paid_shop.get(f"/v1/orders/{order['id']}")
    assert stored["is_handed_over"]
    assert not any(line["shipped"] for line in stored["lines"])

    await (await open_order(staff, order)).submit("ship", first_parcel)
    await staff.submit("ship", {"then": "slip"})
    second_slip = staff.text(".sheet .sheet")
    assert staff.text("tbody") == "1 A cup cup 1 A pot pot"
    assert "Parcel 2" in second_slip
    assert FOLLOW_UP in second_slip

    await (await open_order(staff, order)).submit("ship")
    assert (await reprint(staff, order, 1)).text(".sheet .sheet") == slip
    assert (await reprint(staff, order, 2)).text(".sheet .sheet") == second_slip


async def test_cash_is_collected_by_the_first_parcel_that_has_not_failed(pages: Pages) -> None:
    order = await cash_order(pages)
    staff = await open_order(await pages.staff(), order)
    one_cup = {"pieces:cup": 1, "pieces:pot": 0}
    await staff.submit("ship", one_cup)
    await staff.submit("lose-1", {"reason": "lost"})
    await staff.submit("ship", one_cup)
    await staff.submit("ship", one_cup)
    assert "€" not in (await reprint(staff, order, 1)).text()
    assert COLLECTS_ALL in (await reprint(staff, order, 2)).text()
    await (await open_order(staff, order)).submit("lose-2", {"reason": "lost"})
    assert FOLLOW_UP in (await reprint(staff, order, 3)).text()  # its label asked for no cash
    await (await open_order(staff, order)).submit("deliver-3")
    assert "€" not in (await reprint(staff, order, 3)).text()


async def test_no_slip_is_printed_for_items_that_cannot_ship(pages: Pages) -> None:
    order = await pages.paid_shop.place_paid_order({"cup": 2})
    staff = await open_order(await pages.staff(), order)
    for quantity, status in ((0, 422), (-1, 422), (3, 412)):
        await staff.submit("ship", {"pieces:cup": quantity, "then": "slip"}, status)
        assert not staff.text(".sheet")
    await pages.paid_shop.post_ok(pages.paid_shop.staff, f"/v1/orders/{order['id']}/hold")
    await staff.submit("ship", {"pieces:cup": 1, "then": "slip"}, 412)
    assert not staff.text(".sheet")


async def test_pick_list_totals_what_may_be_packed_and_hands_nothing_over(pages: Pages) -> None:
    paid_shop = pages.paid_shop
    await paid_shop.shop.stock(paid_shop.staff, "cup", 100)
    await paid_shop.place_order({"cup": 1})  # unpaid
    whole = await paid_shop.place_paid_order({"pot": 1, "cup": 2})
    partly_shipped, partly_cancelled, held, cancelled = [await paid_shop.place_paid_order({"cup": 4}) for _ in range(4)]
    one_cup = {"lines": [{"sku": "cup", "quantity": 1}]}
    for order, command, body in (
        (partly_shipped, "shipments", one_cup),
        (partly_cancelled, "cancel-lines", {**one_cup, "reason": "broken"}),
        (held, "hold", None),
        (cancelled, "cancel", {"reason": "asked"}),
    ):
        await paid_shop.post_ok(paid_shop.staff, f"/v1/orders/{order['id']}/{command}", body)
    staff = await open_pick_list(await pages.staff())
    assert staff.text("tbody") == "8 cup A cup 3 1 pot A pot 1"
    assert staff.text("tfoot") == "9 Total 3"
    assert not (await paid_shop.get(f"/v1/orders/{whole['id']}"))["is_handed_over"]

    await staff.open(f"/staff/packing/pick-list?order={whole['id']}&order={held['id']}")
    assert staff.text("tfoot") == "3 Total 1"
    assert held["number"] in staff.text("#omitted")

    await staff.open(f"/staff/packing/pick-list?order=0&order={whole['id']}&order={2**53}")  # no order has such an id
    assert staff.text("tfoot") == "3 Total 1"

    await staff.open("/staff/packing")
    (checkbox,) = staff.page.select(f"#order-{partly_shipped['id']} [type=checkbox]")
    form = {**staff.fields("selected", {"then": "pick"}), str(checkbox["name"]): checkbox["value"]}
    await staff.request("POST", staff.url, data=form, headers={"Origin": str(staff.url.origin())})
    assert staff.text("tbody") == "3 cup A cup 1"


async def test_pick_list_has_only_physical_goods(pages: Pages) -> None:
    paid_shop = pages.paid_shop
    course = {"name": "A course", "price": 1250, "currency": "EUR", "needs_shipping": False}
    await paid_shop.put_ok(paid_shop.staff, "/v1/products/course", course)
    await paid_shop.post_ok(paid_shop.staff, "/v1/products/course/stock", {"delta": 10, "reason": "seats"})
    await paid_shop.place_paid_order({"course": 1})
    await paid_shop.place_paid_order({"course": 1, "cup": 2})
    staff = await open_pick_list(await pages.staff())
    assert staff.text("tbody, tfoot, #omitted") == "2 cup A cup 1 2 Total 1"


async def test_pick_list_covers_more_orders_than_the_packing_page(
    pages: Pages, monkeypatch: pytest.MonkeyPatch
) -> None:
    await pages.paid_shop.shop.stock(pages.paid_shop.staff, "cup", 100)
    for _ in range(52):
        await pages.paid_shop.place_paid_order({"cup": 1})
    staff = await open_pick_list(await pages.staff())
    assert staff.text("tbody") == "52 cup A cup 52"

    monkeypatch.setattr("services.orders.staff.pick_list.PICK_ORDERS_MAX", 50)
    assert "Newer orders are on the next page" in (await staff.open()).text()
    assert staff.text("tbody") == "50 cup A cup 50"
    assert (await staff.follow_link("a[href*=starting_after]:not([href*=lang])")).text("tbody") == "2 cup A cup 2"
