from __future__ import annotations

import asyncio

import aiohttp
import pytest

from services.pages.staff import bulk_shipping
from services.pages.staff.bulk_shipping import read_parcels
from services.pages.visitor.backend import Refusal
from services.shared.store.ids import order_number
from tests.services.pages.conftest import Pages
from tests.services.pages.visitor import Visitor
from tests.support.shop.paid_shop import ADDRESS


@pytest.mark.parametrize(
    ("text", "encoding"),
    [
        ("Empfänger;Sendungsreferenz;Sendungsnummer\r\nWeiß;Bestellung_{};0034\r\n;;\r\n", "cp1252"),
        ('sep=;\nReference;Tracking #\n{};="0034"', "utf-8-sig"),
        ("Return Tracking Number\tPackage Tracking Number\tRef\n9\t'0034\t{}", "utf-16"),
        ("备注,快递单号\n订单{},0034\t", "gbk"),
    ],
)
def test_carrier_and_spreadsheet_formats_are_parsed(text: str, encoding: str) -> None:
    [parcel] = read_parcels(text.format(order_number(7)).encode(encoding), "DHL")
    assert (parcel.order_id, parcel.carrier, parcel.tracking) == (7, "DHL", "0034")


def test_unusable_files_are_rejected() -> None:
    for content in (b"", b"PK\3\4\0\xff", b"order\n1", b'tracking\n"1', b"tracking" + b"\n1" * 1001):
        with pytest.raises(Refusal, match="invalid_tracking_file"):
            read_parcels(content, "")


async def upload(staff: Visitor, rows: list[str]) -> list[str]:
    """Import the rows, and return the report's entries."""
    form = aiohttp.FormData((await staff.open("/staff/packing")).fields("import"))
    form.add_field("file", "\n".join(["order,tracking", *rows]).encode(), filename="parcels.csv")
    await staff.request("POST", staff.url, data=form)
    assert staff.status == 200, staff.text()
    return [entry.get_text() for entry in staff.page.select("#skipped li")]


@pytest.mark.slow
async def test_bad_rows_are_reported_and_nothing_ships_twice(pages: Pages, monkeypatch: pytest.MonkeyPatch) -> None:
    paid_shop, staff = pages.paid_shop, await pages.staff()
    late, held, partial, racing = [await paid_shop.place_paid_order({"cup": 2}, ship_to=ADDRESS) for _ in range(4)]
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
        f"{late['number']},3.40434E+17": "invalid",
        f"{order_number(7)},A": "invalid",
        f"{held['number']},B": "on hold",
        f"{held['number']},{'B' * 999}": "invalid",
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
