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
from services.orders.records.invoices import BUYERS, WAITING, Cause, summary_key
from services.orders.records.orders import address_key, order_key
from services.orders.rules import refund_rules
from services.shared.store.owners import Service
from services.shared.work import jobs
from tests.services.orders.invoices.test_invoices import ADDRESS, all_jobs, exported, paid, run_job, sold
from tests.support.shop.job_runs import decode_job, run_of
from tests.support.shop.paid_shop import PaidShop
from tests.support.shop.shop import problem

__all__ = ["paid"]


async def refunded(paid: PaidShop, order_id: int, amount: int) -> None:
    await OrderStore(paid.shop.store).apply(
        order_id,
        lambda draft: refund_rules.refund_succeeded(draft, refund_rules.refund(draft, amount, "").number, "re"),
    )


async def run_failed(store: kvstore.Client) -> None:
    for record in await all_jobs(store):
        if b"/failed-documents/" in record.key:
            await OrderJobs(store).handlers["failed-documents"](run_of(store, Service.ORDERS, record))


async def test_an_invoice_with_a_wrong_name_is_issued_again(paid: PaidShop, monkeypatch: pytest.MonkeyPatch) -> None:
    store, order_id = paid.shop.store, await sold(paid)
    path, right = f"/v1/orders/{order_id}", {**ADDRESS, "name": "Adah"}
    await refunded(paid, order_id, 1190)
    await problem(await paid.say(paid.buyer, f"{path}/reissue-invoice", right), 403, "forbidden")
    await paid.did(paid.staff, f"{path}/reissue-invoice", right)
    await refunded(paid, order_id, 119)
    assert [(row["kind"], row["refers_to"], row["tax"]) for row in await exported(paid)] == [
        ("invoice", "", "4.58"),
        ("credit_note", "000001", "-1.90"),
        ("correction", "000002", "1.90"),
        ("cancellation", "000001", "-4.58"),
        ("invoice", "000001", "4.58"),
        ("credit_note", "000005", "-1.90"),
        ("credit_note", "000005", "-0.19"),
    ]
    documents = [await paid.get(f"{path}/documents/{number}") for number in range(1, 8)]
    assert [one["buyer"]["name"] for one in documents] == ["Ada"] * 4 + ["Adah"] * 3
    assert documents[4]["lines"] == documents[0]["lines"]
    xml = await (await paid.shop.orders.get(f"{path}/documents/5/xml", headers=paid.buyer.headers)).text()
    assert ">Adah<" in xml
    assert ">000001</ram:IssuerAssignedID>" in xml

    for _ in range(4):
        await paid.did(paid.staff, f"{path}/reissue-invoice", right)
    await problem(await paid.say(paid.staff, f"{path}/reissue-invoice", right), 409, "too_many_reissues")
    assert await issuing.issue_all(store)
    assert not (await audit(store)).violations
    monkeypatch.setattr(issuing, "now_ms", lambda: 2**42)
    await run_job(store, jobs.put(Service.ORDERS, "forget-buyer", str(order_id)), partial(issuing.forget_buyer, store))
    assert not (await store.range(prefix=BUYERS)).records


async def test_a_document_that_fails_stops_only_its_own_order(paid: PaidShop, monkeypatch: pytest.MonkeyPatch) -> None:
    store, faulty, following = paid.shop.store, await sold(paid), await sold(paid, "ch_2")

    def with_a_bug(cause: Cause, *more: Any) -> Any:
        assert (cause.order_id, cause.place) != (faulty, 1)
        return build_document(cause, *more)

    async def codes() -> Any:
        return (await paid.get(f"/v1/orders/{faulty}/details", paid.staff))["attention_codes"]

    with monkeypatch.context() as broken:
        broken.setattr(issuing, "build_document", with_a_bug)
        assert [one["number"] for one in await paid.get(f"/v1/orders/{following}/documents")] == [1]
        await refunded(paid, faulty, 119)
        assert await paid.get(f"/v1/orders/{faulty}/documents") == []
        with pytest.raises(kvstore.Again):
            await run_failed(store)
        assert await codes() == ["document_failed"]
        assert len(await exported(paid)) == 1
        assert not (await audit(store)).violations
    monkeypatch.setattr(issuing, "now_ms", lambda: 2**42)
    await run_failed(store)
    assert [row["date"][:4] for row in await exported(paid)][1:] == ["2109"] * 2, 'must not be backdated"'
    found = [(row["number"], row["kind"], row["refers_to"]) for row in await exported(paid)]
    assert found == [("000001", "invoice", ""), ("000002", "invoice", ""), ("000003", "credit_note", "000002")]
    assert await codes() == []
    assert not (await audit(store)).violations


async def test_a_damaged_record_stops_no_list_and_no_batch(paid: PaidShop) -> None:
    store = paid.shop.store
    ids = [await sold(paid, f"ch_{number}") for number in range(4)]
    await paid.get("/v1/staff-orders", paid.staff)
    await store.put((await store.range(prefix=WAITING)).records[0].key, b"{")
    assert await issuing.issue_all(store)
    for key in (order_key(ids[1]), address_key(ids[2]), summary_key(2)):
        assert await store.get(key) is not None
        await store.put(key, b"{")

    others = [ids[0], *ids[2:]]
    listed = await paid.get("/v1/staff-orders?waits_for=shipment&oldest_first=true", paid.staff)
    assert [one["order"]["id"] for one in listed["data"]] == others
    slips = await paid.get(f"/v1/packing-slips?orders={','.join(map(str, ids))}", paid.staff)
    assert [one["order"]["id"] for one in slips] == others
    assert [one["number"] for one in (await paid.get("/v1/documents", paid.staff))["data"]] == [3, 1]
    assert [row["kind"] for row in await exported(paid)] == ["invoice", "damaged", "invoice"]
    begin, end = (f"{datetime.now(UTC) + timedelta(hours=hours):%FT%TZ}" for hours in (-1, 1))
    statistics = await paid.get(f"/v1/order-statistics?placed_from={begin}&placed_to={end}", paid.staff)
    assert sum(one["placed"] for one in statistics["intervals"]) == 3
    await run_job(
        store, jobs.put(Service.ORDERS, "reconcile", "confirmed"), partial(reconciliation_rounds.reconcile_page, store)
    )
    job = jobs.put(Service.ORDERS, jobs.EMAIL_JOB, "1", news={"ship": {"count": 4, "ids": ids}}, alarms=[])
    (topic,) = (await summary_values(store, decode_job(job.value), "en", ""))["topics"]
    assert (topic["count"], len(topic["orders"])) == (4, 3)
    assert [one["alarm"] for one in await paid.get("/v1/shop/alarms", paid.staff)] == ["damaged_record"]
