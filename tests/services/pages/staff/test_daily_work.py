from __future__ import annotations

from unittest.mock import AsyncMock

import pytest

from services.admin.audit.run import audit
from services.contracts.shop import BackupBody
from tests.services.orders.catalogue.import_export.files import run_import
from tests.services.orders.emails.mailing import place_guest_order
from tests.services.orders.ordering import configure_eu_shop
from tests.services.pages.conftest import Pages
from tests.services.pages.purchases import open_paid_order

pytestmark = pytest.mark.integration


async def test_staff_can_record_transfer_count_stock_and_send_replacement(pages: Pages) -> None:
    placement = await place_guest_order(pages.paid_shop, payment={"provider": "bank_transfer"})
    path = f"/staff/orders/{placement['order']['id']}"
    on_hand = pages.paid_shop.shop.on_hand
    staff = await (await pages.staff()).open(path)
    await staff.wait_for_text("Mark as paid", "#actions > :first-child")
    await staff.submit("email", {"email": "right@example.com"})
    assert "right@example.com" in staff.text()
    await staff.submit("mark-paid-1", {"reference": "statement 1"})

    await staff.open("/staff/variant?sku=cup")
    await staff.submit("save", {"on_shelf": 3, "delta": 1}, 422)
    await staff.submit("save", {"delta": ""})
    assert staff.text("#on-hand") == "2"

    await (await staff.open(path)).submit("ship", {"carrier": "DHL", "tracking": "<b>1"})
    assert staff.text("#shipment-1 a[href$='tracking-id=%3Cb%3E1']") == "<b>1"
    assert "replace" not in staff.forms()
    await staff.submit("deliver-1")
    totals = staff.text("#sums")
    await staff.submit("replace", {"pieces:cup": 1, "carrier": "", "tracking": "javascript:alert(1)"})
    assert not staff.page.select("#shipment-2 a[href*='alert']")
    await staff.submit("lose-2", {"reason": "stolen"})
    await staff.submit("replace", {"pieces:cup": 1})
    await staff.submit("attend-replacement_failed")
    assert await on_hand("cup") == 0
    await staff.submit("replace", {"pieces:cup": 1}, 409)
    await staff.submit("take-back-3", {"reason": "nobody at home"})
    assert "attend-replacement_failed" in staff.forms()
    assert (await on_hand("cup"), staff.text("#sums")) == (1, totals)
    assert (await audit(pages.store)).violations == []


async def test_staff_see_replacement_when_goods_come_back(pages: Pages) -> None:
    shop = pages.paid_shop
    order = await shop.place_order({"cup": 1})
    await shop.pay(order)
    await shop.wait_for_order(order, payment_status="paid")
    staff = await (await pages.staff()).open(f"/staff/orders/{order['id']}")
    await staff.submit("ship")
    await staff.submit("deliver-1")
    await staff.submit("replace", {"pieces:cup": 1})
    await staff.submit("return", {"pieces:cup": 1})
    await staff.submit("approve-1", {"note": "send it"})
    assert "Free replacement" in staff.text("#return-1")
    assert staff.page.select("#return-1 [name=refund_amount][required]")
    assert not staff.page.select("#return-1 [name='restocked:cup'][value='1']")
    await staff.submit("receive-1", {"refund_amount": "0"})

    await configure_eu_shop(shop)
    await shop.post_ok(shop.buyer, f"/v1/orders/{order['id']}/withdrawals", {"name": "Ada"})
    await staff.open(f"/staff/orders/{order['id']}")
    assert "may hold a replacement" in staff.text("#attention-refund_incomplete")
    assert (await audit(pages.store)).violations == []


async def test_replaced_unit_is_not_restocked_after_an_unrelated_return(pages: Pages) -> None:
    _, staff = await open_paid_order(pages, cups=2)
    await staff.submit("ship")
    await staff.submit("deliver-1")
    await staff.submit("return", {"pieces:cup": 1})
    await staff.submit("approve-1", {"note": "unwanted"})
    await staff.submit("receive-1")
    await staff.submit("replace", {"pieces:cup": 1})
    await staff.submit("return", {"pieces:cup": 1})
    await staff.submit("approve-2", {"note": "broken"})
    assert staff.page.select("#return-2 [name='restocked:cup'][value='0']")


async def test_untaxed_products_are_listed_by_import_and_setup_page(pages: Pages) -> None:
    file = "Handle,Title,Variant SKU,Variant Price,Variant Taxable\na,A,a,9,false\nb,B,b,9,true\nc,C,c,9,false\n"
    obstacles = (await run_import(pages.store, file)).survey.obstacles
    assert [sorted(obstacle.skus) for obstacle in obstacles if obstacle.code == "untaxed"] == [["a", "c"]]
    staff = await (await pages.staff()).open("/staff/setup")
    assert [link.text for link in staff.page.select("#survey small a")] == ["a", "c"]


async def test_overview_shows_backups_last_unless_they_fail(pages: Pages, monkeypatch: pytest.MonkeyPatch) -> None:
    await pages.guest_with_paid_order("ada@example.com")
    staff = await (await pages.staff()).open("/staff")
    work = ["next-steps", "list-shipment", "statistics"]
    for backup, expected in (
        (BackupBody(1, has_failed=False, is_on_same_disk=False), ["attention", *work, "backups"]),
        (BackupBody(1, has_failed=True, is_on_same_disk=False), ["attention", "backups", *work]),
        (BackupBody(None, has_failed=False, is_on_same_disk=False), ["attention", "backups", *work]),
    ):
        monkeypatch.setattr("services.orders.api.settings.read_backup", AsyncMock(return_value=(backup, set())))
        await staff.wait_for_text("Orders to ship")
        assert [section["id"] for section in staff.page.select("main section")] == expected
