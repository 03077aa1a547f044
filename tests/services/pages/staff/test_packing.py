"""The packing list, packing slips and order lookup in the back office."""

from __future__ import annotations

from services.orders.records.restores import RESTORE_KEY, LostInterval, Restore
from services.shared.auth.tokens import Role
from services.shared.store.ids import now_ms
from services.shared.store.records import encode
from tests.services.orders.test_delivery_addresses import paid_for
from tests.services.pages.conftest import Pages
from tests.support.shop.paid_shop import ADDRESS


async def test_from_the_packing_list_to_a_corrected_tracking_number(pages: Pages) -> None:
    paid, staff = pages.paid, await pages.staff()
    old, new = [await paid_for(paid, ship_to={**ADDRESS, "name": name}) for name in ("Zoë Quill", "张伟")]
    awaited = await paid.placed()
    await paid.did(paid.buyer, f"/v1/orders/{awaited['id']}/payments", {"provider": "bank_transfer"})
    await staff.waits_for(awaited["number"], "#list-transfer")
    assert "Bank transfer" in (await staff.open(f"/staff/orders/{awaited['id']}")).text("#payments")

    await staff.open("/staff/packing")
    assert staff.text("#counts") == "Orders to ship 2 Pending bank transfers 1"
    assert staff.text("#to-pack a") == f"{old['number']} {new['number']}"
    await staff.submit(f"ship-{old['id']}")
    assert staff.text("#to-pack a") == new["number"]

    await staff.open("/staff/packing/slips?" + "&".join(f"order={one['id']}" for one in (old, new, awaited)))
    assert "already shipped" in staff.text(f"#slip-{old['id']}")
    assert "张伟" in staff.text(f"#slip-{new['id']}")
    assert f"{awaited['number']} cannot be shipped" in staff.text()
    assert "Select 1 to 50" in (await staff.open("/staff/packing/slips")).text()

    await staff.open(f"/staff/orders/{old['id']}")
    assert "A parcel is on its way." in staff.text("#waits")
    await staff.submit("tracking-1", {"carrier": "Post", "tracking": "RM 1234 GB"})
    assert "Zoë Quill" in (await staff.open("/staff/orders?q=rm1234gb")).text("table")
    assert "No exact matches" not in staff.text()
    assert "Zoë Quill" in (await staff.open("/staff/orders?q=Mrs+Quill")).text("table")
    assert "No exact matches" in staff.text()


async def test_only_the_first_parcel_asks_for_cash_on_delivery(pages: Pages) -> None:
    paid, staff = pages.paid, await pages.staff()
    for parcels, texts in (([2], ["will collect"] * 2), ([1, 1], ["will collect", "pay it once", "pay it once"])):
        order = await paid.placed({"cup": 2})
        await paid.did(paid.buyer, f"/v1/orders/{order['id']}/payments", {"provider": "cash_on_delivery"})
        for units, text in zip([0, *parcels], texts, strict=True):
            if units:
                lines = [{"sku": "cup", "quantity": units}]
                await paid.did(paid.staff, f"/v1/orders/{order['id']}/shipments", {"lines": lines})
            assert text in (await staff.open(f"/staff/packing/slips?order={order['id']}")).text(".sheet")


async def test_an_admin_checks_the_shop_after_a_restore(pages: Pages) -> None:
    admin = await pages.staff(Role.ADMIN)
    left, doubtful, waiting = [await paid_for(pages.paid, ship_to=ADDRESS) for _ in range(3)]
    lost = LostInterval(now_ms() - 3_600_000, now_ms() + 1)
    await pages.store.put(RESTORE_KEY, encode(Restore(orders=lost, orders_ms=lost.until_ms)))
    for path in ("/staff", "/staff/packing", "/staff/restore"):
        assert "Orders: all changes between" in (await admin.open(path)).text("#restored")
    await admin.submit(f"has-left-{left['id']}")
    await (await admin.open(f"/staff/orders/{doubtful['id']}")).submit("hold")
    await (await admin.open("/staff/restore")).submit("confirm")
    assert admin.text("#to-pack a") == waiting["number"]
    await (await admin.open(f"/staff/orders/{doubtful['id']}")).submit("release")
    assert "ship" in admin.forms()
