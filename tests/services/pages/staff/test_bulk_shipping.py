from __future__ import annotations

import asyncio
import base64
import random
from typing import Any

import pytest

from services.pages.staff import bulk_shipping
from services.shared.store.ids import order_number
from tests.services.orders.ordering import configure_eu_shop
from tests.services.pages.browsing import Visitor, attach
from tests.services.pages.conftest import Pages
from tests.services.pages.staff.workbooks import workbook
from tests.support.shop.paid_shop import ADDRESS

pytestmark = pytest.mark.integration

DHL = "00340434161094042557"
HEADER = "Reference;Tracking number;Carrier"


async def upload_file(staff: Visitor, content: bytes) -> Visitor:
    return await attach(await staff.open("/staff/packing"), "import", content)


async def upload(staff: Visitor, rows: list[str], header: str = "order,tracking") -> list[str]:
    """Import the rows, and return the report's entries."""
    await upload_file(staff, "\n".join([header, *rows]).encode())
    assert staff.status == 200, staff.text()
    return [" ".join(entry.get_text().split()) for entry in staff.page.select("#skipped li")]


async def choose_last(staff: Visitor) -> str:
    choice = staff.page.select("#skipped [type=radio]")[-1]
    return (await staff.submit("labels", {str(choice["name"]): choice["value"]})).text("#shipped")


async def place_orders(pages: Pages, *streets: str) -> list[dict[str, Any]]:
    return [await pages.paid_shop.place_paid_order({"cup": 1}, ship_to=ADDRESS | {"line1": name}) for name in streets]


async def tracking_of(pages: Pages, *orders: dict[str, Any]) -> list[str]:
    """Return each order's carriers and tracking numbers."""
    paid_shop = pages.paid_shop
    shipments = [await paid_shop.get(f"/v1/orders/{order['id']}/shipments", paid_shop.staff) for order in orders]
    return [", ".join(f"{parcel['carrier']} {parcel['tracking']}".strip() for parcel in own) for own in shipments]


async def test_only_tracking_numbers_ship_and_the_report_names_each_cell(pages: Pages) -> None:
    staff = await pages.staff()
    orders = await place_orders(pages, "1 Road", "2 Road", "3 Road", "4 Road")
    rows = [f"{order['number']};{cell};DHL" for order, cell in zip(orders, ("#NV", "#REF!", "0", DHL), strict=True)]
    report = await upload(staff, rows, f"Shipments of January 5, 2027\n\n{HEADER}")
    assert report[1].startswith(f"{orders[1]['number']} · Row 5, column “Tracking number”: #REF! · This is not a track")
    assert not staff.page.select("#skipped [type=radio]")
    assert await tracking_of(pages, *orders) == ["", "", "", f"DHL {DHL}"]


async def test_only_orders_to_the_same_address_share_a_number(pages: Pages) -> None:
    staff = await pages.staff()
    orders = await place_orders(pages, "1 Road", "2 Road", "3 High St.", "3 high st", "3 High St", "4 Road")
    numbers = ["RR123456785DE", "rr 123 456 785 de", DHL, DHL]
    rows = [f"{order['number']},{number}" for order, number in zip(orders, numbers, strict=False)]
    first, second = await upload(staff, rows)
    assert f"same number to order {orders[1]['number']}" in first
    assert f"same number to order {orders[0]['number']}" in second
    assert not staff.page.select("#skipped [type=radio]")

    assert await upload(staff, [f"{orders[4]['number']},{DHL}"]) == []
    assert await upload(staff, [f"{orders[0]['number']},{DHL[-12:]}"]) == []
    assert "was shipped to a different address" in (await upload(staff, [f"{orders[5]['number']},{DHL}"]))[0]
    assert await tracking_of(pages, *orders) == [DHL[-12:], "", DHL, DHL, DHL, ""]
    assert "1 of 1" in await choose_last(staff)


async def test_damaged_number_ships_only_if_staff_confirm_it(pages: Pages) -> None:
    staff = await pages.staff()
    orders = await place_orders(pages, "1 Road", "2 Road", "3 Road")
    cells = ["340434161094043000;DHL", "340434161094043000;DHL", "1015026003653;DPD"]
    report = await upload(staff, [f"{order['number']};{row}" for order, row in zip(orders, cells, strict=True)], HEADER)
    assert ["last digits" in entry for entry in report] == [True, True, False]
    assert "leading zeros" in report[2]
    assert len(staff.page.select("#skipped fieldset")) == 1
    assert await tracking_of(pages, *orders) == ["", "", ""]
    assert "1 of 1" in await choose_last(staff)


async def test_staff_are_asked_whether_a_cancelled_parcel_has_left(pages: Pages) -> None:
    paid_shop = pages.paid_shop
    staff = await pages.staff()
    orders = [await paid_shop.place_paid_order({"cup": 2}, ship_to=ADDRESS) for _ in range(5)]
    await configure_eu_shop(paid_shop)
    closed, refunded, reduced, partial, whole = (f"/v1/orders/{order['id']}" for order in orders)
    for path in (closed, refunded, reduced, partial, whole):
        await paid_shop.post_ok(paid_shop.staff, f"{path}/hand-over")
    for path in (closed, refunded, whole):
        assert (await paid_shop.post(paid_shop.buyer, f"{path}/cancel", {})).status == 202
    one_cup = {"name": "Ada", "lines": [{"sku": "cup", "quantity": 1}]}
    for path in (reduced, partial):
        await paid_shop.post_ok(paid_shop.buyer, f"{path}/withdrawals", one_cup)
    await (await staff.open(f"/staff{closed[3:]}")).submit("close-withdrawal-1", {"note": "Sent by mistake"})
    for path in (refunded, reduced):
        await (await staff.open(f"/staff{path[3:]}")).submit("apply-withdrawal-1")

    report = await upload(staff, [f"{order['number']},PARCEL{index}" for index, order in enumerate(orders)])
    assert "has been cancelled" in report[0]
    assert ["Has the parcel left?" in entry for entry in report] == [False, True, True, True]
    assert "1 of 1" in await choose_last(staff)
    assert await tracking_of(pages, *orders) == ["PARCEL0", "", "", "", "PARCEL4"]


async def test_nothing_ships_until_the_encoding_is_chosen(pages: Pages) -> None:
    staff = await pages.staff()
    first, second = await place_orders(pages, "1 Road", "2 Road")
    await upload_file(staff, f"Objednávka;Číslo;Dopravce\n{first['number']};DR1234567890C;Česká pošta".encode("cp1250"))
    assert "Česká pošta" in staff.text("#answers")
    assert "answers" in (await staff.submit("answers")).forms()
    await staff.submit("answers", {"answer:encoding:0": "cp1250"})
    await staff.submit("columns", {"tracking_column": 1, "carrier_column": 2})

    await upload_file(staff, f"{HEADER}\n{second['number']};Z1234567890;Zásilkovna".encode("cp1250"))
    assert await tracking_of(pages, first, second) == ["Česká pošta DR1234567890C", ""]
    assert "1 of 1" in (await staff.submit("answers")).text("#shipped")


async def test_workbook_passes_through_the_choice_of_sheet_and_columns(pages: Pages) -> None:
    staff = await pages.staff()
    [order] = await place_orders(pages, "1 Road")
    sheets = {name: [["Ref", "Label"], [order["number"], cell]] for name, cell in (("Old", "VOID01"), ("New", DHL))}
    await (await upload_file(staff, workbook(**sheets))).submit("answers", {"answer:sheet:0": "New", "carrier": "DHL"})
    await staff.submit("columns", {"tracking_column": 1, "carrier_column": "absent"})
    assert await tracking_of(pages, order) == [f"DHL {DHL}"]


async def test_large_file_is_attached_again_to_choose_its_columns(pages: Pages) -> None:
    staff = await pages.staff()
    [order] = await place_orders(pages, "1 Road")
    image = base64.b64encode(random.Random(1).randbytes(2**20)).decode()
    content = f"Ref\tLabel\tImage\n{order['number']}\t{DHL}\t{image}".encode("utf-16")
    assert "attach it again" in (await upload_file(staff, content)).text()
    await attach(staff, "columns", content, {"tracking_column": 1, "carrier_column": "absent"})
    assert await tracking_of(pages, order) == [DHL]


async def test_page_shows_why_a_file_is_rejected(pages: Pages) -> None:
    staff = await pages.staff()
    for content, reason in (
        (b"", "is empty"),
        (b"PK\3\4\0\xff", "could not be read: The file is damaged"),
        (b"order,tracking\n1001,RR123456785DE", "none of this shop's order numbers"),
        (b"x" * (16 * 2**20 + 1), "16 MiB"),
    ):
        assert reason in (await upload_file(staff, content)).text()


async def test_staff_choose_among_labels_and_a_file_never_ships_twice(pages: Pages) -> None:
    paid_shop = pages.paid_shop
    staff = await pages.staff()
    order = await paid_shop.place_paid_order(ship_to=ADDRESS)
    path = f"/v1/orders/{order['id']}"
    rows = [f"{order['number']},{tracking}" for tracking in ("VOID01", "USED01")]

    async def choose_last_label() -> None:
        choice = staff.page.select("#skipped [type=radio]")[-1]
        fields = staff.fields("labels", {str(choice["name"]): choice["value"]})
        for expected in ("1 of 1", "0 of 1"):
            assert expected in (await staff.request("POST", staff.url, data=fields)).text("#shipped")

    assert "several labels" in (await upload(staff, rows))[0]
    await choose_last_label()
    assert "Edit tracking" in (await upload(staff, rows))[0]
    await paid_shop.post_ok(paid_shop.staff, f"{path}/shipments/1/tracking", {"tracking": "EDITED"})
    await paid_shop.post_ok(paid_shop.staff, f"{path}/shipments/1/lose", {"reason": "lost"})
    await paid_shop.post_ok(paid_shop.staff, f"{path}/hand-over")
    for file in (rows, rows[1:], [f"{order['number']},NEW001"]):
        assert "already has a shipment" in (await upload(staff, file))[0]
    await choose_last_label()
    shipments = (await paid_shop.get(f"{path}/overview", paid_shop.staff))["shipments"]
    assert [shipment["tracking"] for shipment in shipments] == ["EDITED", "NEW001"]


async def test_staff_confirm_a_label_if_the_order_changed_after_the_export(pages: Pages) -> None:
    paid_shop = pages.paid_shop
    staff = await pages.staff()
    early, late = [await paid_shop.place_paid_order({"cup": 2}, ship_to=ADDRESS) for _ in range(2)]
    body = {"lines": [{"sku": "cup", "quantity": 2}], "ship_to": ADDRESS, "payment": {"provider": "cash_on_delivery"}}
    cash = await paid_shop.post_ok(paid_shop.buyer, "/v1/orders", body)
    neighbour = {**ADDRESS, "name": "Neighbour"}
    await paid_shop.post_ok(paid_shop.staff, f"/v1/orders/{early['id']}/ship-to", neighbour)
    await (await staff.open("/staff/packing/export")).wait_for_text(cash["number"])
    await staff.submit("export")
    await paid_shop.post_ok(paid_shop.staff, f"/v1/orders/{late['id']}/ship-to", neighbour)
    one_cup = {"lines": [{"sku": "cup", "quantity": 1}], "reason": "broken"}
    for order in (early, cash):
        await paid_shop.post_ok(paid_shop.staff, f"/v1/orders/{order['id']}/cancel-lines", one_cup)
    assert await upload(staff, [f"{early['number']},VALID1"]) == []

    rows = [f"{order['number']},VOID{order['id']}" for order in (late, cash)]
    assert ["voided" in entry for entry in await upload(staff, rows)] == [True, True]
    await (await staff.open("/staff/packing/export")).submit("export")
    assert ["voided" in entry for entry in await upload(staff, rows)] == [True, True]
    assert "1 of 1" in await choose_last(staff)


async def test_staff_choose_unrecognised_columns(pages: Pages) -> None:
    staff = await pages.staff()
    for header in ("ref,tracking,carrier_name", "订单,面单,物流公司", "ref,master tracking,tracking", ""):
        order = await pages.paid_shop.place_paid_order({"cup": 1}, ship_to=ADDRESS)
        await upload(staff, [f"{order['number']},{DHL},韵达"], header)
        await staff.submit("columns", {"tracking_column": 2, "carrier_column": 2})
        await staff.submit("columns", {"tracking_column": 1})
        assert f"韵达 · {DHL}" in (await staff.open(f"/staff/orders/{order['id']}")).text("#shipment-1")


@pytest.mark.slow
async def test_bad_rows_are_reported_and_nothing_ships_twice(pages: Pages, monkeypatch: pytest.MonkeyPatch) -> None:
    paid_shop = pages.paid_shop
    staff = await pages.staff()
    late, held, partial, overlong, racing = [
        await paid_shop.place_paid_order({"cup": 2}, ship_to=ADDRESS) for _ in range(5)
    ]
    await (await staff.open("/staff/packing")).wait_for_text(racing["number"])
    export, cancellation = await asyncio.gather(
        paid_shop.shop.orders.get("/v1/shipping-export", headers=paid_shop.staff.headers),
        paid_shop.post(paid_shop.buyer, f"/v1/orders/{racing['id']}/cancel", {}),
    )
    assert cancellation.status == (202 if racing["number"] in await export.text() else 200)
    # Even outside the EU.
    assert (await paid_shop.post(paid_shop.buyer, f"/v1/orders/{late['id']}/cancel", {})).status == 202
    await paid_shop.post_ok(paid_shop.staff, f"/v1/orders/{held['id']}/hold")
    await paid_shop.post_ok(
        paid_shop.staff, f"/v1/orders/{partial['id']}/shipments", {"lines": [{"sku": "cup", "quantity": 1}]}
    )
    reasons = {
        f"{racing['number']},3.40434E+17": "rounded",
        f"{order_number(7)},PARCEL1": "no order",
        f"{held['number']},PARCEL2": "on hold",
        f"{overlong['number']},{'B' * 999}": "not a tracking number",
        f"{partial['number']},PARCEL3": "already has a shipment",
    }
    rows = [*reasons, f"{late['number']},PARCEL4"]
    with monkeypatch.context() as patch:
        patch.setattr(bulk_shipping, "_IMPORT_TIMEOUT_S", 0)
        assert "Interrupted" in (await upload(staff, rows))[-1]
    for last_reason in ("Has the parcel left?", "already recorded"):
        for entry, reason in zip(await upload(staff, rows), [*reasons.values(), last_reason], strict=True):
            assert reason in entry
        if last_reason != "already recorded":
            await choose_last(staff)
    await (await staff.open(f"/staff/orders/{late['id']}")).submit("apply-withdrawal-1")
    assert "Approved" in staff.text("#return-1")

    checkbox = (await staff.open("/staff/packing")).page.select(f"#order-{partial['id']} [type=checkbox]")[0]
    fields = {**staff.fields("selected"), str(checkbox["name"]): str(checkbox["value"]), "then": "ship"}
    await staff.request("POST", staff.url, data=fields)
    assert "1 of 1" in staff.text("#shipped")
