"""The review after a restore shows the lost period, and replays nothing."""

from __future__ import annotations

import csv
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from decimal import Decimal
from pathlib import Path
from typing import NamedTuple
from unittest.mock import AsyncMock, Mock

import pytest

from bench.rig.cluster import until
from bench.rig.patience import PATIENCE_S
from services.orders.lost_period import contacts
from services.orders.lost_period.copying import copy_lost_period
from services.orders.payments import payment_jobs
from services.orders.records.lost_period import CONTACTS, LOST, decode_contact
from services.orders.records.public_events import EVENT_LOG
from services.orders.rules import cancellation_rules
from services.orders.rules.draft import EXPIRY_JOB, FORGET_ORDER_JOB
from services.shared.auth.tokens import Role
from services.shared.store.ids import now_ms
from services.shared.store.owners import Service
from services.shared.store.personal_data import erased_key
from services.shared.work import jobs
from tests.services.orders.ordering import guest_order
from tests.services.pages.browsing import Visitor
from tests.services.pages.conftest import Pages
from tests.services.pages.staff.lost_period import (
    Order,
    issue_documents,
    keep_selling,
    mark_paid,
    open_pages,
    open_review,
    place,
    set_up,
    ship,
)
from tests.services.restoring import restore_backup
from tests.support.shop.paid_shop import ADDRESS
from tests.support.shop.shop import PASSWORD, Person
from tests.support.stores import embedded_store

pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("cheap_hashes")]


class Sales(NamedTuple):
    first: Order
    card: Order
    cash: Order
    transfer: Order


@asynccontextmanager
async def original(path: Path) -> AsyncIterator[Pages]:
    async with embedded_store(path / "store") as store, open_pages(store, path) as pages:
        await set_up(pages)
        yield pages


@asynccontextmanager
async def restored(path: Path, *later_states: Path) -> AsyncIterator[Pages]:
    async with embedded_store(await restore_backup(path / "noted")) as store:
        for state in later_states:
            async with embedded_store(state) as later:
                await copy_lost_period(later, store, print)
        async with open_pages(store, path) as pages:
            yield pages


async def buyer_of(pages: Pages, order: Order) -> Person:
    token = (await pages.paid_shop.shop.signing_key()).sign(order["user_id"], Role.CUSTOMER, "")
    return Person(order["user_id"], "", token)


@pytest.fixture
async def sales(tmp_path: Path) -> Sales:
    async with original(tmp_path) as pages:
        first = await place(pages, "Fiona First", provider="bank_transfer")
        await pages.paid_shop.wait_for_payment(first, "requires_action")
        await pages.store.backup(tmp_path / "noted")
        return Sales(first, *await keep_selling(pages, first))


async def download(visitor: Visitor, form: str) -> list[dict[str, str]]:
    await (await visitor.open("/staff/invoices")).submit(form)
    return list(csv.DictReader(visitor.html.removeprefix("\ufeff").splitlines()))


async def test_review_shows_each_lost_order_and_what_happened_to_the_others(tmp_path: Path, sales: Sales) -> None:
    async with restored(tmp_path, tmp_path / "store") as pages:
        admin = await open_review(pages)
        first, card, cash, transfer = (admin.text(f"#lost-{order['id']}") for order in sales)
        assert all(text in first for text in ("Changes lost", "Received: €25.00", "statement 7", "FIRST-1", "000001"))
        assert all(
            text in card for text in ("Order lost", "Carla Card", "2 × ", "Received: €25.00", "CARD-2", "000002")
        )
        assert all(text in cash for text in ("<b>Cas</b> Cash", "Cash on delivery", "No money received", "CASH-3"))
        assert all(text in transfer for text in ("Tran Transfer", "Bank transfer", "No money received"))
        assert "have left, so do not refund" in admin.text("#unknown-payments")
        assert admin.fields(f"has-left-{sales.first['id']}")["tracking"] == "FIRST-1"
        assert "FIRST-1" in (await admin.open(f"/staff/orders/{sales.first['id']}")).text("#lost-changes")

        assert await pages.paid_shop.stock_levels("cup") == (18, 2, 0), "nothing is replayed"
        await admin.open("/staff/restore")
        repeated = admin.fields(f"lost-done-{sales.card['id']}")
        for order in sales:
            await admin.submit(f"lost-done-{order['id']}")
        await admin.request("POST", admin.url, data=repeated, headers={"Origin": str(admin.url.origin())})
        assert await pages.paid_shop.stock_levels("cup") == (14, 2, 0)
        async for record in pages.store.scan(prefix=EVENT_LOG.prefix):
            assert json.loads(record.value)[1], "an entry without events would be reported as damage"
        await admin.open("/staff/restore")
        assert "No orders are left" in admin.text("#lost-orders")
        assert "None found" in admin.text("#unknown-payments")

        async with embedded_store(tmp_path / "store") as later:
            await copy_lost_period(later, pages.store, print)
        assert "No orders are left" in (await admin.open()).text("#lost-orders")
        await admin.submit(f"has-left-{sales.first['id']}", {"payment_reference": "statement 7"})
        await admin.submit("confirm")
        assert "restore" not in (await admin.open("/staff")).text()
        await pages.paid_shop.assert_audit_clean()


async def test_accountant_gets_the_lost_documents_and_each_sale_counts_once(tmp_path: Path, sales: Sales) -> None:
    async with restored(tmp_path, tmp_path / "store") as pages:
        admin = await open_review(pages)
        await admin.submit(f"has-left-{sales.first['id']}", {"payment_reference": "statement 7"})
        await admin.submit(f"lost-done-{sales.card['id']}")
        (invoice,) = await issue_documents(pages, sales.first)
        await admin.open(f"/orders/{sales.first['id']}/documents/{invoice['number']}")
        assert "Cancels and replaces document 000001" in admin.text("#replaces")
        assert ">000001<" in (await admin.open(f"{admin.url.path}/xml")).html

        assert "Cancelled and replaced by" in (await admin.open("/staff/invoices")).text("#lost-documents")
        await admin.follow_link("#lost-documents a", "Invoice 000002")
        assert "Carla Card" in admin.text("#buyer")
        customer = await (await pages.customer()).open(admin.url.path)
        assert customer.status == 404

        (current,) = await download(admin, "export")
        lost = await download(admin, "export-lost")
        assert current["refers_to"] == "000001"
        assert [(row["number"], row["kind"]) for row in lost] == [
            ("000001", "invoice"),
            (current["number"], "cancellation"),
            ("000002", "invoice"),
        ]
        assert sum(Decimal(row["gross"]) for row in (current, *lost)) == 50


async def test_review_says_that_no_later_data_exists(tmp_path: Path, sales: Sales) -> None:
    async with restored(tmp_path) as pages:
        admin = await open_review(pages)
        assert "No later data" in admin.text("#later-data")
        assert "check whether the goods have left" in admin.text("#unknown-payments")
        assert sales.first["number"] in admin.text("#may-have-left")
        await admin.submit(f"payment-done-{sales.card['id']}-1")
        assert "None found" in admin.text("#unknown-payments")


async def test_lost_orders_stay_on_the_overview_after_the_review(tmp_path: Path, sales: Sales) -> None:
    async with restored(tmp_path, tmp_path / "store") as pages:
        admin = await (await open_review(pages)).submit("confirm")
        await (await admin.open("/staff")).follow_link("#lost-orders a")
        assert "Cas</b> Cash" in admin.text("#lost-orders")


async def test_order_with_a_lost_change_does_not_ship_unasked(tmp_path: Path) -> None:
    async with original(tmp_path) as pages:
        moved, shipped, unchanged = [await pages.paid_shop.place_paid_order() for _ in range(3)]
        await issue_documents(pages, unchanged)
        await pages.store.backup(tmp_path / "noted")
        await ship(pages, shipped, "GONE-1")
        await (await (await pages.staff()).open(f"/staff/orders/{moved['id']}")).submit("address", {"name": "Moved"})
    async with restored(tmp_path, tmp_path / "store") as pages:
        admin = await open_review(pages)
        assert "Moved" in admin.text(f"#lost-{moved['id']}")
        assert unchanged["number"] not in admin.text("#lost-orders")
        await admin.submit("confirm")
        assert (await admin.open("/staff/packing")).text("#to-pack a") == unchanged["number"]


async def test_order_that_was_paid_in_the_lost_period_waits_for_staff_after_the_review(
    tmp_path: Path, sales: Sales, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with restored(tmp_path, tmp_path / "store") as pages:
        shop, order_id = pages.paid_shop, sales.first["id"]
        shop.buyer = await buyer_of(pages, sales.first)
        admin = await (await open_review(pages)).submit("confirm")
        overview = await shop.get(f"/v1/orders/{order_id}/overview")
        assert overview["shipping_hold"] == "restored", "the customer is not asked to pay"

        expiry = Mock(job=Mock(kind=EXPIRY_JOB, subject=str(order_id)), finish=AsyncMock())
        monkeypatch.setattr(cancellation_rules, "expire", Mock(side_effect=AssertionError))
        await payment_jobs.PaymentJobs(pages.store, [], lambda: 1).handle_expiry(expiry)
        assert expiry.finish.call_args.kwargs["success"], "the expiry is postponed"

        assert (await shop.post(shop.buyer, f"/v1/orders/{order_id}/cancel", {})).status == 202
        await (await admin.open("/staff/packing")).submit(f"has-left-{order_id}", {"payment_reference": "statement 7"})
        await shop.wait_for_order(sales.first, payment_status="paid", fulfilment_status="shipped")
        await (await admin.open("/staff/restore")).submit("settled-done")
        await shop.assert_audit_clean()


async def test_order_whose_payment_attempt_was_lost_is_recorded_as_shipped(tmp_path: Path) -> None:
    async with original(tmp_path) as pages:
        shop = pages.paid_shop
        order = await shop.place_order(ship_to=ADDRESS)
        await pages.store.backup(tmp_path / "noted")
        await shop.post_ok(shop.buyer, f"/v1/orders/{order['id']}/payments", {"token": "tok_ok"})
        await shop.wait_for_order(order, payment_status="paid")
        await ship(pages, order, "CARD-1")
    async with restored(tmp_path, tmp_path / "store") as pages:
        pages.paid_shop.buyer = await buyer_of(pages, order)
        admin = await (await open_review(pages)).submit(f"has-left-{order['id']}", {"payment_reference": "charge 1"})
        await pages.paid_shop.wait_for_order(order, payment_status="paid", fulfilment_status="shipped")
        await admin.submit(f"payment-done-{order['id']}-1")
        await pages.paid_shop.assert_audit_clean()


async def test_packing_shows_what_was_lost_and_records_only_the_lost_parcel(tmp_path: Path) -> None:
    async with original(tmp_path) as pages:
        shop = pages.paid_shop
        cancelled, split = [await place(pages, "Ada", provider="bank_transfer") for _ in range(2)]
        for order in (cancelled, split):
            await mark_paid(pages, order)
        await pages.store.backup(tmp_path / "noted")
        await shop.post_ok(shop.staff, f"/v1/orders/{cancelled['id']}/cancel", {})
        await shop.post_ok(
            shop.staff, f"/v1/orders/{split['id']}/shipments", {"lines": [{"sku": "cup", "quantity": 1}]}
        )
    async with restored(tmp_path, tmp_path / "store") as pages:
        admin = await (await open_review(pages)).submit("confirm")
        assert "Cancellation started" in admin.text(f"#order-{cancelled['id']}")
        await admin.submit(f"has-left-{split['id']}")
        pages.paid_shop.buyer = await buyer_of(pages, split)
        await pages.paid_shop.wait_for_order(split, fulfilment_status="partial")


async def test_flagged_order_says_why_and_is_not_settled(tmp_path: Path) -> None:
    async with original(tmp_path) as pages:
        await pages.store.backup(tmp_path / "noted")
        order = await place(pages, "Ada", provider="bank_transfer")
        await mark_paid(pages, order)
        await pages.paid_shop.post_ok(pages.paid_shop.staff, f"/v1/orders/{order['id']}/cancel", {})
    async with restored(tmp_path, tmp_path / "store") as pages:
        admin = await (await open_review(pages)).submit("settled-done")
        assert "Refund the customer manually" in admin.text(f"#lost-{order['id']} .note")


async def test_settled_orders_are_marked_as_done_together(tmp_path: Path, sales: Sales) -> None:
    async with restored(tmp_path, tmp_path / "store") as pages:
        admin = await (await open_review(pages)).submit("settled-done")
        assert [order["number"] in admin.text("#lost-orders") for order in sales] == [True, False, True, True]
        assert "None found" in admin.text("#unknown-payments")
        assert await pages.paid_shop.stock_levels("cup") == (16, 2, 0)


async def test_staff_find_a_lost_order_and_its_customer_can_export_it(tmp_path: Path, sales: Sales) -> None:
    async with restored(tmp_path, tmp_path / "store") as pages:
        staff = await pages.staff()
        for query in ("carla", sales.card["number"]):
            await (await staff.open(f"/staff/orders?q={query}")).follow_link("#lost-match a")
            assert [order["number"] in staff.text("#lost-orders") for order in sales] == [False, True, False, False]
        assert not (await staff.open("/staff/orders?q=fiona")).page.select("#lost-match")

        exports = (await pages.paid_shop.get("/v1/order-exports", await buyer_of(pages, sales.card)))["data"]
        assert [export["order"]["id"] for export in exports] == [order["id"] for order in sales]
        assert exports[1]["contact"]["ship_to"]["name"] == exports[1]["documents"][0]["buyer"]["name"] == "Carla Card"
        assert (await pages.paid_shop.get("/v1/order-exports", pages.paid_shop.staff))["data"] == []


async def test_admin_erases_a_guest_whose_order_was_lost(tmp_path: Path) -> None:
    async with original(tmp_path) as pages:
        await pages.store.backup(tmp_path / "noted")
        order = (await guest_order(pages.paid_shop, "guest@example.com"))["order"]
    async with restored(tmp_path, tmp_path / "store") as pages:
        admin = await (await pages.staff(Role.ADMIN)).open("/staff/customers")
        await admin.submit("erase-guest", {"email": "guest@example.com", "password": PASSWORD})
        assert "Orders with personal data erased: 1" in admin.text()
        await (await admin.open("/staff/restore")).wait_for_text("No address on file", f"#lost-{order['id']}")


async def test_second_restore_shows_both_lost_periods(tmp_path: Path, sales: Sales) -> None:
    async with restored(tmp_path) as pages:
        await mark_paid(pages, sales.first)
        await issue_documents(pages, sales.first)
        newer = await place(pages, "Nina Newer", provider="bank_transfer")
        await pages.store.backup(tmp_path / "second")
    async with restored(tmp_path, await restore_backup(tmp_path / "second"), tmp_path / "store") as pages:
        admin = await open_review(pages)
        assert "Nina Newer" in admin.text(f"#lost-{newer['id']}")
        assert "FIRST-1" in admin.text(f"#lost-{sales.first['id']}")
        assert sum(Decimal(row["gross"]) for row in await download(admin, "export-lost")) == 50


@pytest.mark.parametrize("erasure", ["account", "order"])
async def test_erased_customer_stays_erased(
    tmp_path: Path, sales: Sales, erasure: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with restored(tmp_path, tmp_path / "store") as pages:
        if erasure == "account":
            await pages.store.put(erased_key(Service.ORDERS, sales.card["user_id"]), b"")
        else:
            job = jobs.put(Service.ORDERS, FORGET_ORDER_JOB, str(sales.card["id"]))
            await pages.store.txn(success=[job])

        admin = await open_review(pages)
        await admin.wait_for_text("No address on file", f"#lost-{sales.card['id']}")
        assert "Carla" not in admin.text()
        assert "CARD-2" not in admin.text()

        async def read_copies() -> list[tuple[bool, bool]]:
            await contacts.sweep_contacts(pages.store)
            records = (await pages.store.range(prefix=b"%b%d/" % (CONTACTS, sales.card["id"]))).records
            copies = [decode_contact(record.value) for record in records]
            return [(bool(copy.ship_to or copy.text_key), bool(copy.buyers)) for copy in copies]

        assert await read_copies() == [(False, True)], "only the invoice keeps its buyer"
        monkeypatch.setattr(contacts, "now_ms", lambda: now_ms() + 11 * 366 * 86_400_000)
        assert await read_copies() == []
        assert not [record async for record in pages.store.scan(prefix=LOST) if b"Carla" in record.value]


async def test_shop_that_runs_only_briefly_deletes_erased_contacts(
    tmp_path: Path, sales: Sales, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(contacts, "_FIRST_SWEEP_DELAY_S", 0)
    async with embedded_store(await restore_backup(tmp_path / "noted")) as store:
        async with embedded_store(tmp_path / "store") as later:
            await copy_lost_period(later, store, print)
        await store.put(erased_key(Service.ORDERS, sales.cash["user_id"]), b"")

        async def is_deleted() -> bool:
            return not (await store.range(prefix=b"%b%d/" % (CONTACTS, sales.cash["id"]))).records

        assert not await is_deleted()
        async with open_pages(store, tmp_path):
            await until(is_deleted, PATIENCE_S, "the first sweep", poll_s=0.02)


async def test_guest_is_told_that_the_order_was_lost(tmp_path: Path) -> None:
    async with original(tmp_path) as pages:
        await pages.store.backup(tmp_path / "noted")
        placed = await guest_order(pages.paid_shop, "guest@example.com")
    order_id, token = placed["order"]["id"], placed["token"]
    async with restored(tmp_path) as pages:
        guest = await (await pages.guest()).open(f"/orders/{order_id}?token={token}")
        assert "We have lost this order" in guest.text()
        assert "lost" not in (await guest.open(f"/orders/{order_id}?token={token[:-1]}x")).text()
        assert "lost" not in (await guest.open(f"/orders/{order_id + 1}?token={token}")).text()
        assert "please contact us" in (await (await pages.customer()).open(f"/orders/{order_id}")).text()
