from __future__ import annotations

from services.orders.records.restores import RESTORE_KEY, LostInterval, Restore
from services.shared.auth.tokens import Role
from services.shared.store.ids import now_ms
from services.shared.store.records import encode
from tests.services.pages.conftest import Pages
from tests.support.shop.paid_shop import ADDRESS


async def test_staff_can_ship_from_packing_list_and_correct_tracking_number(pages: Pages) -> None:
    paid_shop, staff = pages.paid_shop, await pages.staff()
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
    paid_shop, staff = pages.paid_shop, await pages.staff()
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
        assert "Orders: all changes between" in (await admin.open(path)).text("#restored")
    await admin.submit(f"has-left-{shipped['id']}")
    await (await admin.open(f"/staff/orders/{uncertain['id']}")).submit("hold")
    await (await admin.open("/staff/restore")).submit("confirm")
    assert admin.text("#to-pack a") == unshipped["number"]
    await (await admin.open(f"/staff/orders/{uncertain['id']}")).submit("release")
    assert "ship" in admin.forms()
