from __future__ import annotations

import io
from typing import Any

import pytest
from python_calamine import CalamineWorkbook

from services.orders.staff.shipping_export import COLUMNS
from services.pages.staff.tracking_file import TrackingFile
from services.shared.auth.tokens import Scope
from services.shared.spreadsheets.questions import Answers
from services.shared.spreadsheets.writing import XLSX
from tests.services.orders.staff.api_keys import new_key
from tests.services.pages.conftest import Pages
from tests.services.pages.staff.workbooks import workbook
from tests.support.shop.paid_shop import ADDRESS

pytestmark = pytest.mark.integration

PATH = "/v1/shipping-export.xlsx"
DRESDEN = {"name": "=1+1", "line1": "Weg 1", "postal_code": "01067", "city": "Dresden", "country": "DE"}


def read_cells(content: bytes) -> list[list[Any]]:
    return (
        CalamineWorkbook.from_filelike(io.BytesIO(content)).get_sheet_by_index(0, load_merged_cells=False).to_python()
    )


async def test_workbook_has_typed_cells_and_can_be_uploaded_with_tracking_numbers(pages: Pages) -> None:
    paid_shop = pages.paid_shop
    vase = {"name": "Vase", "price": 1990, "currency": "EUR", "is_counted": False, "weight_g": 1200}
    assert (await paid_shop.shop.orders.put("/v1/products/vase", json=vase, headers=paid_shop.staff.headers)).ok
    body = {
        "lines": [{"sku": "vase", "quantity": 1}],
        "ship_to": DRESDEN | {"phone": "+49 351 123456"},
        "payment": {"provider": "cash_on_delivery"},
    }
    order = await paid_shop.post_ok(paid_shop.buyer, "/v1/orders", body)
    staff = await (await pages.staff()).open("/staff/packing/export")
    await staff.wait_for_text(order["number"])
    async with staff.session.post(staff.url, data=staff.fields("export") | {"then": "xlsx"}) as response:
        assert response.content_type == XLSX
        assert response.headers["Content-Disposition"].endswith('.xlsx"')
        titles, row = read_cells(await response.read())
    assert titles == [*COLUMNS, "tracking_number"]
    cells = dict(zip(titles, row, strict=True))
    assert (cells["name"], cells["postal_code"], cells["phone"][:4]) == ("=1+1", "01067", "0049")
    assert (cells["weight_g"], cells["cash_on_delivery"]) == (1200, 19.9)
    assert "Exported" in (await staff.open()).text(f"#order-{order['id']}")

    number = "00340434161094042557"
    for rows in ([titles, [*row[:-1], number]], [[*titles, "Tracking number"], [*row, number]]):
        file = TrackingFile(workbook(Sheet1=rows), Answers())
        assert file.tracking_column is not None
        [label] = file.labels(file.tracking_column, None, "DHL")
        assert (label.order_id, label.tracking, label.fault) == (order["id"], number, None)


async def test_only_a_download_hands_orders_over(pages: Pages) -> None:
    paid_shop = pages.paid_shop
    shop = paid_shop.shop
    order = await paid_shop.place_paid_order(ship_to=ADDRESS)
    read_only_key = await new_key(shop, await shop.admin(), Scope.READ_ORDERS)
    assert (await shop.orders.get(PATH, headers=read_only_key.headers)).status == 403
    assert (await shop.orders.head(PATH, headers=paid_shop.staff.headers)).status == 200
    path = f"/v1/orders/{order['id']}"
    assert not (await paid_shop.get(path, paid_shop.buyer))["is_handed_over"]
    assert (await shop.orders.get(PATH, headers=paid_shop.staff.headers)).status == 200
    assert (await paid_shop.get(path, paid_shop.buyer))["is_handed_over"]
