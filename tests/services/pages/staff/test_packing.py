from __future__ import annotations

import asyncio
from unittest.mock import AsyncMock

import pytest

from services.admin.audit.run import audit
from services.orders.fulfilment.restore_confirmation import advance_confirmation
from services.orders.order.order_store import OrderStore
from services.orders.records.restores import RESTORE_KEY, LostInterval, Restore
from services.pages.visitor.visit import Visit
from services.shared.auth.tokens import Role, Scope
from services.shared.store.ids import now_ms
from services.shared.store.records import encode
from tests.services.orders.staff.api_keys import new_key
from tests.services.pages.browsing import Visitor
from tests.services.pages.conftest import Pages
from tests.support.shop.paid_shop import ADDRESS

pytestmark = pytest.mark.integration


async def test_staff_can_ship_from_packing_list_and_correct_tracking_number(pages: Pages) -> None:
    paid_shop = pages.paid_shop
    staff = await pages.staff()
    old, new = [await paid_shop.place_paid_order(ship_to={**ADDRESS, "name": name}) for name in ("Zoë Quill", "张伟")]
    unpaid = await paid_shop.place_order()
    await paid_shop.post_ok(paid_shop.buyer, f"/v1/orders/{unpaid['id']}/payments", {"provider": "bank_transfer"})
    await staff.wait_for_text(unpaid["number"], "#list-transfer")
    assert "Bank transfer" in (await staff.open(f"/staff/orders/{unpaid['id']}")).text("#payments")

    await staff.open("/staff/packing")
    assert staff.text("#counts") == "Orders to ship 2 Pending bank transfers 1"
    assert staff.text("#to-pack a") == f"{old['number']} {new['number']}"
    await staff.submit(f"ship-{old['id']}")
    assert staff.text("#to-pack a") == new["number"]

    await staff.open("/staff/packing/slips?" + "&".join(f"order={order['id']}" for order in (old, new, unpaid)))
    assert "already shipped" in staff.text(f"#slip-{old['id']}")
    assert "张伟" in staff.text(f"#slip-{new['id']}")
    assert f"{unpaid['number']} has no packing slip" in staff.text()
    assert "Select 1 to 50" in (await staff.open("/staff/packing/slips")).text()

    await staff.open(f"/staff/orders/{old['id']}")
    assert "A parcel is on its way." in staff.text("#waits")
    await staff.submit("tracking-1", {"carrier": "Post", "tracking": "RM 1234 GB"})
    assert "Zoë Quill" in (await staff.open("/staff/orders?q=rm1234gb")).text("table")
    assert "No exact matches" not in staff.text()
    assert "Zoë Quill" in (await staff.open("/staff/orders?q=Mrs+Quill")).text("table")
    assert "No exact matches" in staff.text()


async def test_split_shipment_slips_say_to_pay_cash_only_once(pages: Pages) -> None:
    paid_shop = pages.paid_shop
    staff = await pages.staff()
    for parcels, texts in (([2], ["will collect"] * 2), ([1, 1], ["will collect", "pay it once", "pay it once"])):
        order = await paid_shop.place_order({"cup": 2})
        await paid_shop.post_ok(paid_shop.buyer, f"/v1/orders/{order['id']}/payments", {"provider": "cash_on_delivery"})
        for units, text in zip([0, *parcels], texts, strict=True):
            if units:
                lines = [{"sku": "cup", "quantity": units}]
                await paid_shop.post_ok(paid_shop.staff, f"/v1/orders/{order['id']}/shipments", {"lines": lines})
            assert text in (await staff.open(f"/staff/packing/slips?order={order['id']}")).text(".sheet")


async def test_admin_reviews_unshipped_orders_after_restore(pages: Pages) -> None:
    admin = await pages.staff(Role.ADMIN)
    shipped, uncertain, unshipped = [await pages.paid_shop.place_paid_order(ship_to=ADDRESS) for _ in range(3)]
    lost = LostInterval(now_ms() - 3_600_000, now_ms() + 1)
    await pages.store.put(RESTORE_KEY, encode(Restore(orders=lost, orders_ms=lost.until_ms)))
    for path in ("/staff", "/staff/packing", "/staff/restore"):
        assert "Orders: any changes between" in (await admin.open(path)).text("#restored")
    await admin.submit(f"has-left-{shipped['id']}")
    await (await admin.open(f"/staff/orders/{uncertain['id']}")).submit("hold")
    await (await admin.open("/staff/restore")).submit("confirm")
    assert admin.text("#to-pack a") == unshipped["number"]
    await (await admin.open(f"/staff/orders/{uncertain['id']}")).submit("release")
    assert "ship" in admin.forms()


async def test_long_confirmation_of_a_restore_shows_progress(pages: Pages, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("services.orders.api.restore._MARKING_TIME_S", 0)
    # Suspend the service's own task, so that the test decides when the work finishes.
    monkeypatch.setattr(
        "services.orders.fulfilment.restore_confirmation.advance_confirmation", AsyncMock(return_value=False)
    )
    admin = await pages.staff(Role.ADMIN)
    lost = LostInterval(0, now_ms())
    await pages.store.put(RESTORE_KEY, encode(Restore(orders=lost, orders_ms=lost.until_ms)))
    await (await admin.open("/staff/restore")).submit("confirm")
    assert "Orders checked so far: 0" in admin.text("#progress")
    assert "Shipping has resumed" not in admin.text("main")
    while await advance_confirmation(pages.store):
        pass
    assert "Shipping has resumed" in (await admin.open("/staff/restore?confirmed=1")).text("main")


async def preselected_ids(staff: Visitor) -> list[int]:
    fields = (await staff.open("/staff/packing/export")).fields("export")
    return [int(name.removeprefix("order:")) for name in fields if name.startswith("order:")]


async def test_export_preselects_orders_that_need_a_label(pages: Pages) -> None:
    paid_shop = pages.paid_shop
    staff = await pages.staff()
    first, second = [await paid_shop.place_paid_order({"cup": 2}, ship_to=ADDRESS) for _ in range(2)]
    await (await staff.open("/staff/packing")).wait_for_text(second["number"])
    await staff.follow_link("#slips")
    assert await preselected_ids(staff) == [first["id"], second["id"]]
    stale_form = staff.fields("export")
    await staff.submit("export", {f"order:{second['id']}": None})
    assert [order["number"] in staff.html for order in (first, second)] == [True, False]

    assert (await staff.request("POST", staff.url, data=stale_form)).status == 409
    assert "Exported" in staff.text(f"#order-{first['id']}")
    await staff.submit("export")
    assert [order["number"] in staff.html for order in (first, second)] == [False, True]
    await (await staff.open("/staff/packing")).follow_link("#slips")
    assert await preselected_ids(staff) == []
    await (await staff.follow_link("#export a", "Select all")).submit("export")
    assert first["number"] in staff.html

    one_cup = {"lines": [{"sku": "cup", "quantity": 1}]}
    await paid_shop.post_ok(paid_shop.staff, f"/v1/orders/{first['id']}/shipments", one_cup)
    await paid_shop.post_ok(paid_shop.staff, f"/v1/orders/{second['id']}/ship-to", {**ADDRESS, "name": "Neighbour"})
    assert await preselected_ids(staff) == [first["id"], second["id"]]
    await paid_shop.stop_workers()
    assert (await audit(pages.store)).violations == []


async def test_cancelled_items_need_a_new_label_only_with_cash_on_delivery(pages: Pages) -> None:
    paid_shop = pages.paid_shop
    staff = await pages.staff()
    prepaid = await paid_shop.place_paid_order({"cup": 3}, ship_to=ADDRESS)
    body = {"lines": [{"sku": "cup", "quantity": 3}], "ship_to": ADDRESS, "payment": {"provider": "cash_on_delivery"}}
    unpaid = await paid_shop.post_ok(paid_shop.buyer, "/v1/orders", body)
    await (await staff.open("/staff/packing/export")).wait_for_text(unpaid["number"])
    assert '"37.50"' in (await staff.submit("export")).html

    for order in (prepaid, unpaid):
        await staff.open(f"/staff/orders/{order['id']}")
        await staff.submit("cancel-lines", {"pieces:cup": 1, "reason": "unwanted"})

    assert await preselected_ids(staff) == [unpaid["id"]]
    assert '"25.00"' in (await staff.submit("export")).html
    assert "replace its label" in (await staff.open(f"/staff/orders/{unpaid['id']}")).text()


async def test_concurrent_exports_contain_an_order_once(pages: Pages) -> None:
    order = await pages.paid_shop.place_paid_order({"cup": 1}, ship_to=ADDRESS)
    colleagues = [await pages.staff() for _ in range(2)]
    for staff in colleagues:
        await (await staff.open("/staff/packing/export")).wait_for_text(order["number"])
    await asyncio.gather(*(staff.request("POST", staff.url, data=staff.fields("export")) for staff in colleagues))
    assert sum(staff.status == 200 and order["number"] in staff.html for staff in colleagues) == 1


async def test_lost_parcel_outdates_the_label_for_the_rest_of_its_order(pages: Pages) -> None:
    paid_shop = pages.paid_shop
    order = await paid_shop.place_paid_order({"cup": 2}, ship_to=ADDRESS)
    shipments = f"/v1/orders/{order['id']}/shipments"
    await paid_shop.post_ok(paid_shop.staff, shipments, {"lines": [{"sku": "cup", "quantity": 1}]})
    staff = await pages.staff()
    await (await staff.open("/staff/packing/export")).wait_for_text(order["number"])
    await staff.submit("export")
    await paid_shop.post_ok(paid_shop.staff, f"{shipments}/1/lose", {"reason": "missing"})
    assert await preselected_ids(staff) == [order["id"]]


async def test_rejected_email_does_not_delay_shipping(pages: Pages) -> None:
    staff = await pages.staff()
    order = await pages.paid_shop.place_paid_order()
    await OrderStore(pages.store).apply(order["id"], lambda draft: draft.add_attention_code("email_rejected"))
    await (await staff.open("/staff/packing")).wait_for_text(order["number"])
    assert await preselected_ids(staff) == [order["id"]]
    await (await staff.open("/staff/packing")).submit(f"ship-{order['id']}")
    await pages.paid_shop.wait_for_order(order, fulfilment_status="shipped")


async def test_export_that_3_1_0_did_not_record_is_not_repeated(pages: Pages) -> None:
    staff = await pages.staff()
    order = await pages.paid_shop.place_paid_order(ship_to=ADDRESS)
    await (await staff.open("/staff/packing/export")).wait_for_text(order["number"])
    assert order["number"] in (await staff.submit("export")).html
    await OrderStore(pages.store).apply(order["id"], lambda draft: draft.set(is_exported=None))
    assert await preselected_ids(staff) == []

    await staff.open(f"/staff/packing/slips?order={order['id']}")
    assert await preselected_ids(staff) == []
    assert "May have been exported" in staff.text()


async def test_replacement_has_its_own_slip_and_collects_no_cash(pages: Pages) -> None:
    paid_shop = pages.paid_shop
    staff = await pages.staff()
    body = {"lines": [{"sku": "cup", "quantity": 3}], "ship_to": ADDRESS, "payment": {"provider": "cash_on_delivery"}}
    order = await paid_shop.post_ok(paid_shop.buyer, "/v1/orders", body)
    await paid_shop.wait_for_order(order, state="confirmed")
    path = f"/v1/orders/{order['id']}"
    one_cup = {"lines": [{"sku": "cup", "quantity": 1}]}
    await paid_shop.post_ok(paid_shop.staff, f"{path}/shipments", one_cup)
    await paid_shop.post_ok(paid_shop.staff, f"{path}/shipments/1/deliver")
    await paid_shop.post_ok(paid_shop.staff, f"{path}/replacements", one_cup)
    await (await staff.open(f"/staff/orders/{order['id']}")).follow_link("#shipment-2 a", "Packing slip")
    assert staff.text("tbody .number") == "1"
    assert "Free replacement" in staff.text()
    assert "already shipped" not in staff.text()
    assert "€" not in staff.text()
    assert not (await paid_shop.get(path, paid_shop.buyer))["is_handed_over"]


async def test_reading_records_no_handover(pages: Pages) -> None:
    paid_shop = pages.paid_shop
    staff = await pages.staff()
    shop = paid_shop.shop
    order = await paid_shop.place_paid_order(ship_to=ADDRESS)
    await (await staff.open("/staff/packing")).wait_for_text(order["number"])
    read_only_key = await new_key(shop, await shop.admin(), Scope.READ_ORDERS)
    for path in (f"/v1/packing-slips?orders={order['id']}", "/v1/shipping-export"):
        assert (await shop.orders.get(path, headers=read_only_key.headers)).status == 403
        assert (await shop.orders.head(path, headers=paid_shop.staff.headers)).status == 200
    url = staff.url.with_path("/staff/packing/slips").with_query(order=order["id"])
    await staff.request("HEAD", url)
    for headers in (
        {"Sec-Fetch-Site": "cross-site"},
        {"Sec-Fetch-Site": "same-site"},
        {"Sec-Fetch-Site": "none", "Sec-Purpose": "prefetch"},
        {"Referer": f"{url.origin()}.evil.example/"},
        {"Sec-Fetch-Site": "same-origin", "Referer": str(url.with_path("/sign-in").with_query(next=url.path_qs))},
    ):
        assert (await staff.request("GET", url, headers=headers)).text("#open-slips"), staff.text()
    assert not (await paid_shop.get(f"/v1/orders/{order['id']}", paid_shop.buyer))["is_handed_over"]

    assert order["number"] in (await staff.follow_link("#open-slips")).text(".sheet")
    assert (await paid_shop.get(f"/v1/orders/{order['id']}", paid_shop.buyer))["is_handed_over"]


async def test_all_slips_are_printed_after_a_token_refresh(pages: Pages, monkeypatch: pytest.MonkeyPatch) -> None:
    staff = await pages.staff()
    orders = [await pages.paid_shop.place_paid_order({"cup": 1}, ship_to=ADDRESS) for _ in range(2)]
    await (await staff.open("/staff/packing")).wait_for_text(orders[-1]["number"])
    visits: list[Visit] = []

    def is_first_visit(visit: Visit) -> bool:
        visits.append(visit)
        return visit is visits[0]

    monkeypatch.setattr(Visit, "token_expires_soon", property(is_first_visit))
    await staff.follow_link("#slips")
    assert len(staff.page.select("article.sheet")) == len(orders)


async def test_label_survives_an_unchanged_address_and_the_delivery_of_a_download(pages: Pages) -> None:
    paid_shop = pages.paid_shop
    staff = await pages.staff()
    song = {"name": "Song", "price": 200, "currency": "EUR", "is_counted": False, "needs_shipping": False}
    assert (await paid_shop.shop.orders.put("/v1/products/song", json=song, headers=paid_shop.staff.headers)).ok
    order = await paid_shop.place_paid_order({"cup": 1, "song": 1}, ship_to=ADDRESS)
    await (await staff.open("/staff/packing/export")).wait_for_text(order["number"])
    await staff.submit("export")
    for action, body in (("ship-to", ADDRESS), ("shipments", {"lines": [{"sku": "song", "quantity": 1}]})):
        await paid_shop.post_ok(paid_shop.staff, f"/v1/orders/{order['id']}/{action}", body)
        assert await preselected_ids(staff) == []
