"""A rollback of the store pauses shipping while it is possible, and is reviewed like a restore once it is known."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from bench.rig.cluster import until
from bench.rig.patience import PATIENCE_S
from demo.seed.prices import INVOICING
from kvstore.backup.follow import _ROLLBACK_MESSAGE
from services.orders.records import restores
from services.orders.records.alerts import recent_store_alarms
from services.orders.records.invoices import PENDING_DOCUMENTS
from services.orders.records.rollbacks import UncheckedStart
from services.orders.records.settings import OWNER_KEY
from services.shared.auth.tokens import Role
from services.shared.store.ids import now_ms
from services.users.records import SESSIONS
from tests.services.pages.conftest import Pages
from tests.support.shop.paid_shop import PaidShop
from tests.support.shop.shop import sync_erased_list

pytestmark = pytest.mark.integration

ADDRESS = {"name": "Ada", "line1": "Gartenweg 12", "postal_code": "10115", "city": "Berlin", "country": "DE"}


@pytest.fixture(autouse=True)
def short_intervals(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(restores, "_CHECK_INTERVAL_S", 0.05)


async def invoice_numbers(paid_shop: PaidShop, order: dict[str, Any]) -> list[int]:
    documents = await paid_shop.get(f"/v1/orders/{order['id']}/documents", paid_shop.staff)
    return [int(document["number"]) for document in documents]


async def can_ship(paid_shop: PaidShop, order: dict[str, Any]) -> bool:
    return (await paid_shop.post(paid_shop.staff, f"/v1/orders/{order['id']}/shipments", {})).ok


async def sell_with_invoice(paid_shop: PaidShop) -> dict[str, Any]:
    await paid_shop.put_ok(await paid_shop.shop.admin(), "/v1/invoicing", {**INVOICING, "exemption": "No tax"})
    order = await paid_shop.place_paid_order(ship_to=ADDRESS)
    assert await invoice_numbers(paid_shop, order) == [1]
    return order


async def start_without_backups(pages: Pages) -> None:
    await pages.store.txn(success=[UncheckedStart("cluster-0", b"/mnt", (1, 1), now_ms() - 60_000, now_ms()).put()])


async def test_shop_sells_but_neither_ships_nor_invoices_until_a_rollback_is_denied(pages: Pages) -> None:
    paid_shop = pages.paid_shop
    earlier = await sell_with_invoice(paid_shop)
    await start_without_backups(pages)
    later = await paid_shop.place_paid_order(ship_to=ADDRESS)
    assert not await can_ship(paid_shop, earlier)
    assert await invoice_numbers(paid_shop, later) == []
    assert (await pages.store.range(prefix=PENDING_DOCUMENTS)).records

    async def is_owner_emailed() -> bool:
        return "rollback_unchecked" in await recent_store_alarms(pages.store)

    await until(is_owner_emailed, PATIENCE_S, "the alarm for the email")
    assert "not-rolled-back" not in (await (await pages.staff()).open("/staff/restore")).forms()
    admin = await pages.staff(Role.ADMIN)
    assert "restored from a backup" not in admin.text("main")
    await admin.follow_link("#restored a")
    stale_answer = admin.fields("rolled-back")
    assert "Shipping has resumed" in (await admin.submit("not-rolled-back")).text("main")
    assert (await admin.request("POST", admin.url, data=stale_answer)).status == 409

    assert await invoice_numbers(paid_shop, later) == [2]
    assert await can_ship(paid_shop, earlier)
    assert "paused" not in (await admin.open("/staff")).text("main")
    await paid_shop.assert_audit_clean()


async def test_admitting_a_rollback_opens_the_review_and_a_new_series(pages: Pages) -> None:
    paid_shop = pages.paid_shop
    earlier = await sell_with_invoice(paid_shop)
    await start_without_backups(pages)
    later = await paid_shop.place_paid_order(ship_to=ADDRESS)
    admin = await (await pages.staff(Role.ADMIN)).open("/staff/restore")
    await admin.submit("rolled-back")
    assert earlier["number"] in admin.text("main")
    assert later["number"] not in admin.text("main")
    assert not await can_ship(paid_shop, earlier)
    assert (await invoice_numbers(paid_shop, later))[0] > 1_000_000
    await admin.submit("confirm")
    assert await can_ship(paid_shop, later)
    await paid_shop.assert_audit_clean()


async def test_rollback_that_the_follower_notices_is_reviewed_once(pages: Pages, tmp_path: Path) -> None:
    paid_shop = pages.paid_shop
    earlier = await sell_with_invoice(paid_shop)
    admin = await paid_shop.shop.admin()
    await paid_shop.put_ok(admin, "/v1/shop/owner-mails", {"email": "owner@example.com"})
    await pages.staff(Role.ADMIN)
    await pages.store.note_backup_failure(f"the backup has a gap: {_ROLLBACK_MESSAGE}")
    await sync_erased_list(pages.store, tmp_path / "erased")

    async def have_both_services_noticed() -> bool:
        restore = await restores.read_restore(pages.store)
        return restore.orders is not None and restore.accounts is not None

    await until(have_both_services_noticed, PATIENCE_S, "the review")
    assert not (await pages.store.range(prefix=SESSIONS)).records
    assert await pages.store.get(OWNER_KEY), "the owner must be told"

    owner = await pages.staff(Role.ADMIN)
    assert owner.text("#attention").count("The server was rolled back") == 1
    assert "Check the backup disk" not in owner.text()
    assert "ship" not in (await owner.open(f"/staff/orders/{earlier['id']}")).forms()
    await (await owner.open("/staff/restore")).submit("confirm")
    await sync_erased_list(pages.store, tmp_path / "erased")
    assert not (await restores.notice_rollback(pages.store))[0].is_open
    assert "rolled back" not in (await owner.open("/staff")).text("main")
