from __future__ import annotations

import asyncio

import aiohttp
import pytest

from services.pages.staff import bulk_shipping
from services.pages.staff.tracking_file import TrackingFile
from services.pages.visitor.backend import Refusal
from services.shared.store.ids import order_number
from tests.services.pages.browsing import Visitor
from tests.services.pages.conftest import Pages
from tests.support.shop.paid_shop import ADDRESS


@pytest.mark.parametrize(
    ("text", "encoding"),
    [
        ("Empfänger;Sendungsreferenz;Sendungsnummer\r\nWeiß;Bestellung_{};0034\r\n;;\r\n", "cp1252"),
        ('sep=;\nReference;Tracking #\n{};="0034"', "utf-8-sig"),
        ("Return Tracking Number\tPackage Tracking Number\tRef\n9\t'0034\t{}", "utf-16"),
        ("备注,快递单号\n订单{},0034\t", "gbk"),
        ('Labels,,\nRef,Address,Tracking\n{},"Street 1\nTown",0034', "utf-8"),
    ],
)
def test_carrier_and_spreadsheet_formats_are_parsed(text: str, encoding: str) -> None:
    file = TrackingFile(text.format(order_number(7)).encode(encoding))
    assert file.tracking_column is not None
    [parcel] = file.labels(file.tracking_column, file.carrier_column, "DHL")
    assert (parcel.order_id, parcel.carrier, parcel.tracking) == (7, "DHL", "0034")


def test_unusable_files_are_rejected() -> None:
    for content in (
        b"",
        b"PK\3\4\0\xff",
        b"order\n1",
        b'tracking\n"1',
        b"tracking" + f"\n{order_number(7)}".encode() * 1001,
    ):
        with pytest.raises(Refusal, match="invalid_tracking_file"):
            TrackingFile(content)


@pytest.mark.parametrize("encoding", ["gbk", "utf-8"])
@pytest.mark.parametrize("carrier", ["韵达快递", "圆通", "中通", "申通", "顺丰", "极兔", "京东", "德邦", "邮政EMS"])
def test_chinese_carrier_is_decoded_under_english_headers(carrier: str, encoding: str) -> None:
    file = TrackingFile(f"order,tracking,carrier\n{order_number(7)},1,{carrier}".encode(encoding))
    assert file.labels(1, 2, "")[0].carrier == carrier


@pytest.mark.parametrize("later_name", ["Cy", '"Cy, Jr."'])
@pytest.mark.parametrize("name", ['"Bo', "Bo, Jr.", '"Bo""'])
def test_stray_character_affects_only_its_row(name: str, later_name: str) -> None:
    rows = [f"{order_number(index)},{cell},T{index}" for index, cell in enumerate(["Al", name, later_name], 1)]
    labels = TrackingFile("\n".join(["order,name,tracking", *rows]).encode()).labels(2, None, "")
    assert [(label.order_id, label.tracking) for label in labels] == [(1, "T1"), (2, ""), (3, "T3")]


async def upload(staff: Visitor, rows: list[str], header: str = "order,tracking") -> list[str]:
    """Import the rows, and return the report's entries."""
    form = aiohttp.FormData((await staff.open("/staff/packing")).fields("import"))
    form.add_field("file", "\n".join([header, *rows]).encode(), filename="parcels.csv")
    await staff.request("POST", staff.url, data=form)
    assert staff.status == 200, staff.text()
    return [entry.get_text() for entry in staff.page.select("#skipped li")]


async def test_staff_choose_among_labels_and_a_file_never_ships_twice(pages: Pages) -> None:
    paid_shop = pages.paid_shop
    staff = await pages.staff()
    order = await paid_shop.place_paid_order(ship_to=ADDRESS)
    path = f"/v1/orders/{order['id']}"
    rows = [f"{order['number']},{tracking}" for tracking in ("VOID", "USED")]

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
    for file in (rows, rows[1:], [f"{order['number']},NEW"]):
        assert "already has a shipment" in (await upload(staff, file))[0]
    await choose_last_label()
    shipments = (await paid_shop.get(f"{path}/overview", paid_shop.staff))["shipments"]
    assert [shipment["tracking"] for shipment in shipments] == ["EDITED", "NEW"]


@pytest.mark.integration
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
    assert await upload(staff, [f"{early['number']},VALID"]) == []

    rows = [f"{order['number']},VOID" for order in (late, cash)]
    assert ["voided" in entry for entry in await upload(staff, rows)] == [True, True]
    await (await staff.open("/staff/packing/export")).submit("export")
    assert ["voided" in entry for entry in await upload(staff, rows)] == [True, True]
    choice = staff.page.select("#skipped [type=radio]")[1]
    assert "1 of 1" in (await staff.submit("labels", {str(choice["name"]): choice["value"]})).text("#shipped")


async def test_staff_choose_unrecognised_columns(pages: Pages) -> None:
    staff = await pages.staff()
    for header in ("ref,tracking,carrier_name", "订单,面单,物流公司", "ref,master tracking,tracking", ""):
        order = await pages.paid_shop.place_paid_order({"cup": 1}, ship_to=ADDRESS)
        await upload(staff, [f"{order['number']},0034,韵达"], header)
        await staff.submit("columns", {"tracking_column": 2, "carrier_column": 2})
        await staff.submit("columns", {"tracking_column": 1})
        assert "韵达 · 0034" in (await staff.open(f"/staff/orders/{order['id']}")).text("#shipment-1")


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
        f"{racing['number']},3.40434E+17": "invalid",
        f"{order_number(7)},A": "invalid",
        f"{held['number']},B": "on hold",
        f"{overlong['number']},{'B' * 999}": "invalid",
        f"{partial['number']},C": "already has a shipment",
    }
    rows = [*reasons, f"{late['number']},D"]
    with monkeypatch.context() as patch:
        patch.setattr(bulk_shipping, "_IMPORT_TIMEOUT_S", 0)
        assert "Interrupted" in (await upload(staff, rows))[-1]
    for extra_reasons in ([], ["already recorded"]):
        for entry, reason in zip(await upload(staff, rows), [*reasons.values(), *extra_reasons], strict=True):
            assert reason in entry
    await (await staff.open(f"/staff/orders/{late['id']}")).submit("apply-withdrawal-1")
    assert "Approved" in staff.text("#return-1")

    checkbox = (await staff.open("/staff/packing")).page.select(f"#order-{partial['id']} [type=checkbox]")[0]
    fields = {**staff.fields("selected"), str(checkbox["name"]): str(checkbox["value"]), "then": "ship"}
    await staff.request("POST", staff.url, data=fields)
    assert "1 of 1" in staff.text("#shipped")


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ('Ref,Name,Tracking\n{0},"Bo,T1\nebay-7,"Al",T7\n{1},Cy,T2', ["", "T2"]),
        ("Ref,Name,Tracking,Note\n{0},Doe, John,T1,\n{1},Cy,T2,", ["", "T2"]),
        ("Ref,Tracking\n{0},3.4e+17\n{1},T2", ["", "T2"]),
        ("Ref,Tracking\n{0},N/A\n{1},T1;T2\n{2},3.40434E17", ["", "", ""]),
        ("Ref,Tracking\n{0},T1,\n{1},T2,", ["T1", "T2"]),
        ("Versandliste\n\nReferenz;Sendungsnummer\n{0};T1", ["T1"]),
        ("Ref,Tracking,Id\n{0},T1,0123abcd-{2}-0123456789ab", ["T1"]),
        ("Ref,Tracking\n{0},{2}\n{1},{1}", [order_number(3), ""]),
    ],
)
def test_order_gets_its_own_tracking_number_or_none(text: str, expected: list[str]) -> None:
    file = TrackingFile(text.format(order_number(1), order_number(2), order_number(3)).encode())
    assert file.tracking_column is not None
    assert [label.tracking for label in file.labels(file.tracking_column, None, "")] == expected
