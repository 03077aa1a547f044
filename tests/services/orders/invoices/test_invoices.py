from __future__ import annotations

import asyncio
import csv
import io
from datetime import UTC, date, datetime
from decimal import Decimal
from functools import partial
from pathlib import Path
from random import Random
from typing import Any
from uuid import uuid4

import pytest
from python_calamine import CalamineWorkbook

import kvstore
from bench.rig.cluster import until
from bench.rig.patience import PATIENCE_S
from demo.sandbox.adapter import CARD
from demo.seed.prices import INVOICING, TABLES
from services.admin.audit.run import audit
from services.contracts.invoices import DocumentKind, Invoicing
from services.contracts.orders import CaptureMode
from services.contracts.states import ShipmentState
from services.orders.api import prices_and_coupons
from services.orders.invoices import issuing
from services.orders.invoices.contents import build_document
from services.orders.invoices.export import export
from services.orders.order.order_store import OrderStore
from services.orders.privacy import erasure
from services.orders.providers.provider import Charge
from services.orders.records.invoices import PENDING_DOCUMENTS, Cause, Counter, buyer_key
from services.orders.records.orders import Shipment, ShipTo, address_key, part_key
from services.orders.rules import payment_rules, reconciliation_rules
from services.orders.rules.draft import Draft
from services.orders.rules.reconciliation_rules import reconcile
from services.shared.store.ids import now_ms
from services.shared.store.owners import Service
from services.shared.store.personal_data import personal_data
from services.shared.store.records import encode
from services.shared.work import jobs
from tests.services.orders.invoices.invoicing import (
    ADDRESS,
    ALL_TIME,
    all_jobs,
    export_rows,
    paid_shop,
    record_payment,
    record_sale,
    run_job,
)
from tests.services.orders.invoices.random_sales import random_sale
from tests.services.restoring import restore_backup
from tests.support.shop.paid_shop import PaidShop
from tests.support.shop.retired_currency import store_rose_in_leva
from tests.support.shop.shop import problem
from tests.support.stores import embedded_store

__all__ = ["paid_shop"]

CUPS = [{"sku": "cup", "quantity": 2}]


def test_invoiced_tax_matches_the_quote_however_the_order_is_paid() -> None:
    for seed in range(300):
        order, documents = random_sale(Random(seed))
        invoiced = [document.summary.by_rate for document in documents if document.summary.kind == "invoice"][-1]
        assert invoiced == order.quote.by_rate or sum(taxed.gross for taxed in invoiced) < order.total, seed


def test_overpayment_can_be_invoiced() -> None:
    order, (first, *_) = random_sale(Random(1))
    cause = Cause(DocumentKind.INVOICE, order.id, 3 * order.total + 1, "sandbox", "ch_2")
    settings = Invoicing(first.seller, True, "UTC", 10)
    assert build_document(cause, Counter(2, 0), settings, order, None, [first.summary]).summary.total == cause.amount


async def test_invoice_delivery_date_is_that_of_the_first_shipment(paid_shop: PaidShop) -> None:
    unshipped = await record_sale(paid_shop)
    shipped = await record_sale(paid_shop, "ch_2")
    parcel = Shipment(shipped, 1, next(iter(ShipmentState)), (), "dhl", "", 10**12, 10**12)
    await paid_shop.shop.store.put(part_key("shipment", shipped, 1), encode(parcel))
    assert await issuing.issue_all(paid_shop.shop.store)
    invoice = await paid_shop.get(f"/v1/orders/{unshipped}/documents/1")
    assert invoice["delivered_on"] == invoice["summary"]["issued_on"]
    assert (await paid_shop.get(f"/v1/orders/{shipped}/documents/2"))["delivered_on"] == "2001-09-09"
    xml = await paid_shop.shop.orders.get(f"/v1/orders/{shipped}/documents/2/xml", headers=paid_shop.buyer.headers)
    assert ">20010909<" in await xml.text()


async def test_staff_can_find_an_order_by_invoice_number(paid_shop: PaidShop) -> None:
    _ = await record_sale(paid_shop)
    second = await record_sale(paid_shop, "ch_2")
    assert await issuing.issue_all(paid_shop.shop.store)
    page = await paid_shop.get("/v1/staff-orders?q=000002", paid_shop.staff)
    assert [row["order"]["id"] for row in page["data"]] == [second]


async def test_invoice_and_credit_note_sum_to_the_providers_balance(paid_shop: PaidShop) -> None:
    paid_shop.start_workers(2)
    order = await paid_shop.place_order(ship_to=ADDRESS)
    path = f"/v1/orders/{order['id']}"
    await paid_shop.pay(order)
    await paid_shop.wait_for_order(order, state="confirmed")
    await paid_shop.post_ok(
        paid_shop.staff, f"{path}/refunds", {"lines": [{"sku": "cup", "amount": 1190}], "reason": "broken"}
    )

    async def has_two_documents() -> bool:
        return len(await export_rows(paid_shop)) == 2

    await until(has_two_documents, PATIENCE_S, "two documents", poll_s=0.02)
    invoice = await paid_shop.get(f"{path}/documents/1")
    assert invoice["summary"]["by_rate"] == order["quote"]["by_rate"]
    assert [(line["kind"], line["amount"]["gross"]) for line in invoice["lines"]] == [
        ("goods", 2380),
        ("shipping", 490),
    ]
    assert (invoice["buyer"]["name"], invoice["seller"]["vat_id"]) == ("Ada", "DE123456789")
    # The credit note is issued for the grant, so it can precede the payout.
    await paid_shop.wait_for_order(order, refunded=1190)
    rows, (charge,) = await export_rows(paid_shop), await paid_shop.charges()
    assert [(row["kind"], row["refers_to"], row["tax"]) for row in rows] == [
        ("invoice", "", "4.58"),
        ("credit_note", "000001", "-1.90"),
    ]
    assert sum(Decimal(row["gross"]) for row in rows) * 100 == charge.captured - charge.refunded
    xml = await (await paid_shop.shop.orders.get(f"{path}/documents/2/xml", headers=paid_shop.buyer.headers)).text()
    assert f">{order['lines'][0]['name']}</ram:Content>" in xml
    assert ">381</ram:TypeCode>" in xml
    assert ">11.90</ram:GrandTotalAmount>" in xml

    await paid_shop.put_ok(
        await paid_shop.shop.admin(), "/v1/invoicing", {**INVOICING, "vat_id": "DE136695976", "is_on": False}
    )
    assert await paid_shop.get(f"{path}/documents/1") == invoice
    other_customer = await paid_shop.shop.customer()
    for suffix in ("", "/1", "/1/xml"):
        await problem(
            await paid_shop.shop.orders.get(f"{path}/documents{suffix}", headers=other_customer.headers),
            404,
            "not_found",
        )
    uninvoiced = await paid_shop.place_order(ship_to=ADDRESS)
    await paid_shop.pay(uninvoiced)
    await paid_shop.wait_for_order(uninvoiced, state="confirmed")
    assert await paid_shop.get(f"/v1/orders/{uninvoiced['id']}/documents") == []
    await problem(
        await paid_shop.shop.orders.get(f"/v1/orders/{uninvoiced['id']}/documents/1", headers=paid_shop.buyer.headers),
        404,
        "not_found",
    )
    assert not (await audit(paid_shop.shop.store, paid_shop.books)).violations


async def test_concurrent_issuers_leave_no_gaps_in_numbering(
    paid_shop: PaidShop, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = paid_shop.shop.store
    monkeypatch.setattr(issuing, "BATCH_SIZE", 3)
    ids = [await record_sale(paid_shop) for _ in range(10)]
    assert not (await audit(store)).violations
    await asyncio.gather(*(issuing.issue_all(store) for _ in range(4)))
    documents = (await paid_shop.get("/v1/documents", paid_shop.staff))["data"]
    assert [(document["number"], document["order_id"]) for document in reversed(documents)] == list(enumerate(ids, 1))
    assert not (await store.range(prefix=PENDING_DOCUMENTS)).records
    assert not (await audit(store)).violations
    middle = documents[5]["issued_at"]
    rows = await export_rows(paid_shop, f"issued_from={middle}&issued_to=2999-01-01T00:00:00Z")
    assert [int(row["number"]) for row in rows] == sorted(
        document["number"] for document in documents if document["issued_at"] >= middle
    )


@pytest.mark.parametrize("issued_before_backup", [0, 2])
async def test_numbers_are_not_reused_after_a_restore(
    paid_shop: PaidShop, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, issued_before_backup: int
) -> None:
    for _ in range(issued_before_backup):
        await record_sale(paid_shop)
    await issuing.issue_all(paid_shop.shop.store)
    await record_sale(paid_shop), await record_sale(paid_shop)
    await paid_shop.shop.store.backup(tmp_path / "backup")
    monkeypatch.setattr(issuing, "BATCH_SIZE", 1)
    for now_s in (1_900_000_000, 1_900_000_060):  # restore the same backup twice
        monkeypatch.setattr(issuing, "now_ms", partial(int, now_s * 1000))
        async with embedded_store(await restore_backup(tmp_path / "backup")) as store:
            await issuing.issue_all(store)
            rows = csv.DictReader(io.StringIO((await export(store, 0, 2**50)).decode()))
            expected = [*["000001", "000002"][:issued_before_backup], f"{now_s}-000001", f"{now_s}-000002"]
            assert [row["number"] for row in rows] == expected
            assert not (await audit(store)).violations


async def test_reversed_refund_and_chargeback_after_refund_get_documents(
    paid_shop: PaidShop, monkeypatch: pytest.MonkeyPatch
) -> None:
    order_id = await record_sale(paid_shop, "=cmd()")
    orders = OrderStore(paid_shop.shop.store)

    async def reconcile_charge(refunded: int, charged_back: int) -> None:
        charge = Charge("=cmd()", "EUR", 2870, 2870, refunded, charged_back=charged_back)
        await orders.apply(order_id, lambda draft: reconciliation_rules.reconcile(draft, 1, charge))

    for refunded, charged_back in ((1000, 0), (0, 0), (2870, 0), (2870, 500)):
        await reconcile_charge(refunded, charged_back)
    with monkeypatch.context() as patch:
        patch.setattr(issuing, "BATCH_SIZE", 1)
        patch.setattr(issuing, "_BATCHES_MAX", 1)
        response = await paid_shop.shop.orders.get(f"/v1/document-export?{ALL_TIME}", headers=paid_shop.staff.headers)
        await problem(response, 409, "documents_waiting")
    assert len(await export_rows(paid_shop)) == 5, "the export must issue pending documents when no worker is running"
    assert [document["number"] for document in await paid_shop.get(f"/v1/orders/{order_id}/documents")] == [1, 2, 3, 4]
    assert [(row["kind"], row["refers_to"], row["gross"], row["charge"]) for row in await export_rows(paid_shop)] == [
        ("invoice", "", "28.70", "'=cmd()"),
        ("credit_note", "000001", "-10.00", "'=cmd()"),
        ("correction", "000002", "10.00", "'=cmd()"),
        ("credit_note", "000001", "-28.70", "'=cmd()"),
        ("dispute_opened", "", "-5.00", "'=cmd()"),
    ]
    assert not (await audit(paid_shop.shop.store)).violations


async def test_workbook_has_typed_cells_and_the_same_access_as_csv(paid_shop: PaidShop) -> None:
    await record_sale(paid_shop, "=cmd()")
    path = f"/v1/document-export.xlsx?{ALL_TIME}"
    await problem(await paid_shop.shop.orders.get(path, headers=paid_shop.buyer.headers), 403, "forbidden")
    response = await paid_shop.shop.orders.get(path, headers=paid_shop.staff.headers)
    workbook = CalamineWorkbook.from_filelike(io.BytesIO(await response.read()))
    titles, cells = workbook.get_sheet_by_index(0, load_merged_cells=False).to_python()
    (expected,) = await export_rows(paid_shop)
    assert titles == list(expected)
    assert dict(zip(titles, cells, strict=True)) == {
        **expected,
        **{name: float(expected[name]) for name in ("tax_rate", "net", "tax", "gross")},
        "date": date.fromisoformat(expected["date"]),
        "time": datetime.fromisoformat(expected["time"]).replace(tzinfo=None),
        "charge": "=cmd()",
    }


async def test_final_invoice_replaces_partial_ones_when_two_issuers_race(
    paid_shop: PaidShop, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = paid_shop.shop.store
    order_id = (await paid_shop.place_order(ship_to=ADDRESS))["id"]

    def pay_partially(draft: Draft) -> None:
        payment_rules.pay(draft, CARD, "tok_ok", CaptureMode.AUTOMATIC)
        payment_rules.on_authorised(draft, 1, Charge("ch_1", "EUR", 2870, 1000, 0))

    await OrderStore(store).apply(order_id, pay_partially)
    assert await issuing.issue_batch(store)
    full_charge = Charge("ch_1", "EUR", 2870, 2870, 0)
    await OrderStore(store).apply(order_id, lambda draft: reconcile(draft, 1, full_charge))
    read_summaries = issuing.read_summaries

    async def patched_read_summaries(*arguments: Any) -> Any:
        monkeypatch.setattr(issuing, "read_summaries", read_summaries)
        assert await issuing.issue_batch(store)
        return await read_summaries(*arguments)

    monkeypatch.setattr(issuing, "read_summaries", patched_read_summaries)
    assert not await issuing.issue_batch(store)
    rows = [(row["kind"], row["gross"]) for row in await export_rows(paid_shop)]
    assert rows == [("invoice", "10.00"), ("cancellation", "-10.00"), ("invoice", "28.70")]
    assert not (await audit(store)).violations


async def test_invoice_buyer_survives_erasure_until_retention_ends(
    paid_shop: PaidShop, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = paid_shop.shop.store
    order_id = await record_sale(paid_shop)
    path = f"/v1/orders/{order_id}/documents/1"
    erasure_job = jobs.put(Service.ORDERS, erasure.FORGET_CUSTOMER_JOB, str(paid_shop.buyer.id), by_ms=now_ms())
    await run_job(store, erasure_job, partial(erasure.forget_customer, store, OrderStore(store)))
    assert await store.get(address_key(order_id)) is None
    assert await issuing.issue_all(store)
    invoice = await paid_shop.get(path, paid_shop.staff)
    assert invoice["buyer"]["name"] == "Ada"

    log = await paid_shop.get("/v1/audit", await paid_shop.shop.admin())
    assert "read_document" in {entry["action"] for entry in log["data"]}

    retention_end = datetime(int(invoice["summary"]["issued_on"][:4]) + 11, 1, 1, tzinfo=UTC)
    for offset_ms, is_kept in ((-1, True), (0, False)):
        monkeypatch.setattr(
            issuing, "now_ms", lambda offset_ms=offset_ms: int(retention_end.timestamp()) * 1000 + offset_ms
        )
        (record,) = [job for job in await all_jobs(store) if b"/forget-buyer/" in job.key]
        await run_job(store, kvstore.Put(record.key, record.value), partial(issuing.forget_buyer, store))
        assert await paid_shop.get(path, paid_shop.staff) == (invoice if is_kept else {**invoice, "buyer": None})


async def test_invoice_for_cash_received_after_erasure_names_the_buyer(paid_shop: PaidShop) -> None:
    store = paid_shop.shop.store
    order = await paid_shop.place_order(ship_to=ADDRESS)
    path = f"/v1/orders/{order['id']}"
    await paid_shop.post_ok(paid_shop.buyer, f"{path}/payments", {"provider": "cash_on_delivery"})
    paid_shop.start_workers(1)
    await paid_shop.wait_for_order(order, state="confirmed")
    await paid_shop.stop_workers()
    await paid_shop.post_ok(paid_shop.staff, f"{path}/shipments", {"carrier": "DHL", "tracking": "1", "lines": CUPS})
    erasure_job = jobs.put(
        Service.ORDERS, erasure.FORGET_CUSTOMER_JOB, str(paid_shop.buyer.id), by_ms=now_ms() + 3_600_000
    )
    await run_job(store, erasure_job, partial(erasure.forget_customer, store, OrderStore(store)))
    await paid_shop.post_ok(paid_shop.staff, f"{path}/shipments/1/deliver")
    assert await store.get(address_key(order["id"])) is None
    await paid_shop.post_ok(
        paid_shop.staff, f"{path}/payments/1/mark-paid", {"amount": order["total"], "reference": "receipt 1"}
    )
    assert await issuing.issue_all(store)
    assert (await paid_shop.get(f"{path}/documents/1", paid_shop.staff))["buyer"]["name"] == "Ada"


async def test_buyer_is_frozen_at_the_first_invoice_and_erased_without_one(paid_shop: PaidShop) -> None:
    store = paid_shop.shop.store
    unpaid, order = [await paid_shop.place_order(ship_to=ADDRESS) for _ in range(2)]
    path = f"/v1/orders/{order['id']}"
    await paid_shop.post_ok(paid_shop.buyer, f"{path}/ship-to", {**ADDRESS, "name": "Before"})
    await record_payment(paid_shop, order["id"])
    await paid_shop.post_ok(paid_shop.buyer, f"{path}/ship-to", {**ADDRESS, "name": "After"})
    await paid_shop.post_ok(paid_shop.buyer, f"/v1/orders/{unpaid['id']}/cancel", {"reason": "no"})
    erasure_job = jobs.put(Service.ORDERS, erasure.FORGET_CUSTOMER_JOB, str(paid_shop.buyer.id), by_ms=now_ms())
    await run_job(store, erasure_job, partial(erasure.forget_customer, store, OrderStore(store)))
    for record in [job for job in await all_jobs(store) if b"/forget-buyer/" in job.key]:
        await run_job(store, kvstore.Put(record.key, record.value), partial(issuing.forget_buyer, store))
    assert (await paid_shop.get(f"{path}/documents/1", paid_shop.staff))["buyer"]["name"] == "Before"
    assert await store.get(buyer_key(unpaid["id"])) is None


@pytest.mark.parametrize("ship_to", [ADDRESS, None])
async def test_sale_stores_no_buyer_and_invoice_ignores_later_address_change(
    paid_shop: PaidShop, ship_to: dict[str, str] | None
) -> None:
    order = await paid_shop.place_order(ship_to=ship_to)
    path = f"/v1/orders/{order['id']}"
    await record_payment(paid_shop, order["id"])
    assert await issuing.issue_all(paid_shop.shop.store)
    assert await paid_shop.shop.store.get(buyer_key(order["id"])) is None
    invoice = await paid_shop.get(f"{path}/documents/1", paid_shop.staff)
    assert bool(invoice["buyer"]) == bool(ship_to)
    await paid_shop.post_ok(paid_shop.buyer, f"{path}/ship-to", {**ADDRESS, "name": "After"})
    assert await paid_shop.get(f"{path}/documents/1", paid_shop.staff) == invoice


async def test_guest_invoice_keeps_the_billing_address_after_erasure(paid_shop: PaidShop) -> None:
    paid_shop.start_workers(1)
    body = {
        "lines": [{"sku": "cup", "quantity": 1}],
        "ship_to": ADDRESS,
        "bill_to": {**ADDRESS, "name": "Ada Ltd", "phone": "+49301234567"},
        "contact": {"email": "ada@example.com"},
        "payment": {"token": "tok_ok"},
    }
    response = await paid_shop.shop.orders.post(
        "/v1/guest-orders?wait=10", json=body, headers={"Idempotency-Key": str(uuid4())}
    )
    assert response.status == 201, await response.text()
    placed = await response.json()
    path = f"/v1/orders/{placed['order']['id']}"
    guest = {"Authorization": f"Bearer {placed['token']}"}

    async def has_state(state: str) -> bool:
        return bool((await paid_shop.get(path, paid_shop.staff))["state"] == state)

    await until(partial(has_state, "confirmed"), PATIENCE_S, "a paid order", poll_s=0.02)
    await paid_shop.post_ok(paid_shop.staff, f"{path}/cancel", {"reason": "no"})
    await until(partial(has_state, "cancelled"), PATIENCE_S, "a cancelled order", poll_s=0.02)
    await paid_shop.stop_workers()
    await paid_shop.post_ok(paid_shop.staff, f"{path}/erase-contact")
    assert await issuing.issue_all(paid_shop.shop.store)
    invoice = await (await paid_shop.shop.orders.get(f"{path}/documents/1", headers=guest)).json()
    record = await paid_shop.shop.store.get(buyer_key(placed["order"]["id"]))
    assert record is not None
    # Decoding as `ShipTo` would reveal any contact details that were stored with the address.
    buyer = await personal_data(paid_shop.shop.store, Service.ORDERS).decode(ShipTo, record.value)
    assert buyer == ShipTo("Ada Ltd", "1 Street", "", "10115", "Berlin", "", "DE", "")
    assert invoice["buyer"]["name"] == "Ada Ltd"
    assert any(b"/forget-buyer/" in job.key for job in await all_jobs(paid_shop.shop.store))


async def test_documents_in_a_retired_currency_keep_their_figures(
    paid_shop: PaidShop, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = paid_shop.shop.store
    await store_rose_in_leva(store)
    monkeypatch.setattr(prices_and_coupons, "_check_currency", lambda *_: None)  # as before the lev was retired
    tables = TABLES | {"shipping_rates": [{"countries": ["DE"], "currency": "BGN", "price": 0}]}
    await paid_shop.put_ok(await paid_shop.shop.admin(), "/v1/price-tables", tables)
    order = await paid_shop.place_order({"rose": 1}, ship_to=ADDRESS)
    path = f"/v1/orders/{order['id']}"
    await record_payment(paid_shop, order["id"], amount=59500, currency="BGN")
    await paid_shop.post_ok(paid_shop.staff, f"{path}/refunds", {"amount": 11900, "reason": "wilted"})
    assert await issuing.issue_all(store)
    assert [row["gross"] for row in await export_rows(paid_shop)] == ["595.00", "-119.00"]
    for number, total in ((1, "595.00"), (2, "119.00")):
        xml = await paid_shop.shop.orders.get(f"{path}/documents/{number}/xml", headers=paid_shop.buyer.headers)
        text = await xml.text()
        assert f"GrandTotalAmount>{total}<" in text
        assert (text.count("BGN"), text.count("XXX")) == (2, 0)
