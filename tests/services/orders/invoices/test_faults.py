"""Reissuing invoices, and confining a failed document or damaged record to its own order."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any

import pytest

import kvstore
from services.admin.audit.run import audit
from services.orders.emails.owner import summary_values
from services.orders.invoices import issuing
from services.orders.invoices.contents import build_document
from services.orders.jobs import OrderJobs
from services.orders.order.order_store import OrderStore
from services.orders.payments import reconciliation_rounds
from services.orders.records.invoices import BUYERS, PENDING_DOCUMENTS, Cause, summary_key
from services.orders.records.orders import address_key, order_key
from services.orders.rules import refund_rules
from services.shared.store.owners import Service
from services.shared.work import jobs
from tests.services.orders.invoices.invoicing import ADDRESS, all_jobs, export_rows, paid_shop, record_sale, run_job
from tests.support.shop.job_runs import create_job_run, decode_job
from tests.support.shop.paid_shop import PaidShop
from tests.support.shop.shop import problem

__all__ = ["paid_shop"]


async def record_refund(paid_shop: PaidShop, order_id: int, amount: int) -> None:
    await OrderStore(paid_shop.shop.store).apply(
        order_id,
        lambda draft: refund_rules.refund_succeeded(draft, refund_rules.refund(draft, amount, "").number, "re"),
    )


async def retry_failed_documents(store: kvstore.Client) -> None:
    for record in await all_jobs(store):
        if b"/failed-documents/" in record.key:
            await OrderJobs(store).handlers["failed-documents"](create_job_run(store, Service.ORDERS, record))


async def test_invoice_can_be_reissued_with_a_corrected_name(
    paid_shop: PaidShop, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = paid_shop.shop.store
    order_id = await record_sale(paid_shop)
    path = f"/v1/orders/{order_id}"
    new_address = {**ADDRESS, "name": "Adah"}
    await record_refund(paid_shop, order_id, 1190)
    await problem(await paid_shop.post(paid_shop.buyer, f"{path}/reissue-invoice", new_address), 403, "forbidden")
    await paid_shop.post_ok(paid_shop.staff, f"{path}/reissue-invoice", new_address)
    await record_refund(paid_shop, order_id, 119)
    assert [(row["kind"], row["refers_to"], row["tax"]) for row in await export_rows(paid_shop)] == [
        ("invoice", "", "4.58"),
        ("credit_note", "000001", "-1.90"),
        ("correction", "000002", "1.90"),
        ("cancellation", "000001", "-4.58"),
        ("invoice", "000001", "4.58"),
        ("credit_note", "000005", "-1.90"),
        ("credit_note", "000005", "-0.19"),
    ]
    documents = [await paid_shop.get(f"{path}/documents/{number}") for number in range(1, 8)]
    assert [document["buyer"]["name"] for document in documents] == ["Ada"] * 4 + ["Adah"] * 3
    assert documents[4]["lines"] == documents[0]["lines"]
    xml = await (await paid_shop.shop.orders.get(f"{path}/documents/5/xml", headers=paid_shop.buyer.headers)).text()
    assert ">Adah<" in xml
    assert ">000001</ram:IssuerAssignedID>" in xml

    for _ in range(4):
        await paid_shop.post_ok(paid_shop.staff, f"{path}/reissue-invoice", new_address)
    await problem(
        await paid_shop.post(paid_shop.staff, f"{path}/reissue-invoice", new_address), 409, "too_many_reissues"
    )
    assert await issuing.issue_all(store)
    assert not (await audit(store)).violations
    monkeypatch.setattr(issuing, "now_ms", lambda: 2**42)
    await run_job(store, jobs.put(Service.ORDERS, "forget-buyer", str(order_id)), partial(issuing.forget_buyer, store))
    assert not (await store.range(prefix=BUYERS)).records


async def test_failed_document_blocks_only_its_own_order(paid_shop: PaidShop, monkeypatch: pytest.MonkeyPatch) -> None:
    store = paid_shop.shop.store
    faulty_id = await record_sale(paid_shop)
    healthy_id = await record_sale(paid_shop, "ch_2")

    def buggy_build(cause: Cause, *args: Any) -> Any:
        assert (cause.order_id, cause.place) != (faulty_id, 1)
        return build_document(cause, *args)

    async def attention_codes() -> Any:
        return (await paid_shop.get(f"/v1/orders/{faulty_id}/details", paid_shop.staff))["attention_codes"]

    with monkeypatch.context() as patch:
        patch.setattr(issuing, "build_document", buggy_build)
        assert [document["number"] for document in await paid_shop.get(f"/v1/orders/{healthy_id}/documents")] == [1]
        await record_refund(paid_shop, faulty_id, 119)
        assert await paid_shop.get(f"/v1/orders/{faulty_id}/documents") == []
        with pytest.raises(kvstore.Again):
            await retry_failed_documents(store)
        assert await attention_codes() == ["document_failed"]
        assert len(await export_rows(paid_shop)) == 1
        assert not (await audit(store)).violations
    monkeypatch.setattr(issuing, "now_ms", lambda: 2**42)
    await retry_failed_documents(store)
    assert [row["date"][:4] for row in await export_rows(paid_shop)][1:] == ["2109"] * 2, (
        "retried documents should not be backdated"
    )
    rows = [(row["number"], row["kind"], row["refers_to"]) for row in await export_rows(paid_shop)]
    assert rows == [("000001", "invoice", ""), ("000002", "invoice", ""), ("000003", "credit_note", "000002")]
    assert await attention_codes() == []
    assert not (await audit(store)).violations


async def test_damaged_records_do_not_break_lists_or_batch_jobs(paid_shop: PaidShop) -> None:
    store = paid_shop.shop.store
    ids = [await record_sale(paid_shop, f"ch_{number}") for number in range(4)]
    await paid_shop.get("/v1/staff-orders", paid_shop.staff)
    await store.put((await store.range(prefix=PENDING_DOCUMENTS)).records[0].key, b"{")
    assert await issuing.issue_all(store)
    for key in (order_key(ids[1]), address_key(ids[2]), summary_key(2)):
        assert await store.get(key) is not None
        await store.put(key, b"{")

    others = [ids[0], *ids[2:]]
    page = await paid_shop.get("/v1/staff-orders?waits_for=shipment&oldest_first=true", paid_shop.staff)
    assert [row["order"]["id"] for row in page["data"]] == others
    slips = await paid_shop.get(f"/v1/packing-slips?orders={','.join(map(str, ids))}", paid_shop.staff)
    assert [slip["order"]["id"] for slip in slips] == others
    assert [document["number"] for document in (await paid_shop.get("/v1/documents", paid_shop.staff))["data"]] == [
        3,
        1,
    ]
    assert [row["kind"] for row in await export_rows(paid_shop)] == ["invoice", "damaged", "invoice"]
    start, end = (f"{datetime.now(UTC) + timedelta(hours=hours):%FT%TZ}" for hours in (-1, 1))
    statistics = await paid_shop.get(f"/v1/order-statistics?placed_from={start}&placed_to={end}", paid_shop.staff)
    assert sum(interval["placed"] for interval in statistics["intervals"]) == 3
    await run_job(
        store, jobs.put(Service.ORDERS, "reconcile", "confirmed"), partial(reconciliation_rounds.reconcile_page, store)
    )
    job = jobs.put(Service.ORDERS, jobs.EMAIL_JOB, "1", news={"ship": {"count": 4, "ids": ids}}, alarms=[])
    (topic,) = (await summary_values(store, decode_job(job.value), "en", ""))["topics"]
    assert (topic["count"], len(topic["orders"])) == (4, 3)
    assert [alert["alarm"] for alert in await paid_shop.get("/v1/shop/alarms", paid_shop.staff)] == ["damaged_record"]
