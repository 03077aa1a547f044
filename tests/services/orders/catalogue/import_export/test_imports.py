"""The endpoints and the background job behind imports from the back office."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

import kvstore
from services.contracts.catalogue.imports import REASONS
from services.orders.catalogue.catalogue import Catalogue
from services.orders.catalogue.import_export import importer, imports
from services.orders.catalogue.import_export.imports import HEARTBEAT_TIMEOUT_MS, IMPORT_JOB
from services.orders.jobs import OrderJobs
from services.orders.migrations import MIGRATIONS
from services.shared.auth.tokens import Role
from services.shared.store.ids import now_ms
from services.shared.store.owners import Service
from services.shared.work.jobs import queue_of
from tests.services.orders.catalogue.import_export.files import read_products
from tests.support.shop.job_runs import create_job_run, decode_job
from tests.support.shop.programs import client_for
from tests.support.shop.shop import Person, Shop, problem

FILE = "SKU,Name,Regular price,Stock\n" + "".join(f"s{index},P{index},1,5\n" for index in range(5)) + "bad,Bad,=x,5\n"
AMBIGUOUS_FILE = "SKU;Name;Price\nsofa;Sofa;1.299\n"


@pytest.fixture(autouse=True)
def small_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(importer, "_BATCH_PRODUCTS_MAX", 2)


async def upload(shop: Shop, person: Person, content: str = FILE) -> Any:
    headers = person.headers | {"Content-Type": "text/csv"}
    return await shop.orders.post("/v1/imports?currency=EUR", data=content, headers=headers)


async def latest_import(shop: Shop, person: Person) -> Any:
    return await (await shop.orders.get("/v1/imports/latest", headers=person.headers)).json()


async def run_import_jobs(store: kvstore.Client) -> None:
    """Run the queued import jobs in a new worker."""
    worker = client_for(store, "worker")
    for record in (await store.range(prefix=queue_of(Service.ORDERS).jobs_prefix)).records:
        if decode_job(record.value).kind == IMPORT_JOB:
            await OrderJobs(worker).handlers[IMPORT_JOB](create_job_run(worker, Service.ORDERS, record))


def run_before_fourth_product(monkeypatch: pytest.MonkeyPatch, hook: Any) -> None:
    commit = Catalogue.commit

    async def commit_with_hook(self: Catalogue, write: Any, by: Any) -> Any:
        if write.product.name == "P3":
            monkeypatch.setattr(Catalogue, "commit", commit)
            await hook()
        return await commit(self, write, by)

    monkeypatch.setattr(Catalogue, "commit", commit_with_hook)


async def test_import_after_restoring_an_old_backup_does_not_double_stock(store: kvstore.Client, shop: Shop) -> None:
    staff = await shop.staff()
    await upload(shop, staff)
    await run_import_jobs(store)
    await upload(shop, staff)
    delete_counters = kvstore.Delete(b"orders/units/s0/", end=kvstore.prefix_end(b"orders/units/s0/"))
    put_legacy_stock = kvstore.Put(b"orders/stock/s0/on_hand", b"5")
    await store.txn(success=[delete_counters, put_legacy_stock, kvstore.Delete(MIGRATIONS.position_key)])
    await run_import_jobs(store)
    await MIGRATIONS.run(store)
    assert await shop.on_hand("s0") == 5


async def test_another_worker_resumes_a_killed_import(
    store: kvstore.Client, shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    staff = await shop.staff()
    await problem(await upload(shop, staff, "Email\na@b.c"), 422, "invalid_file")
    assert (await upload(shop, staff)).status == 202
    await problem(await upload(shop, staff), 409, "import_running")

    async def kill() -> None:
        first_worker.cancel()
        await asyncio.Event().wait()

    run_before_fourth_product(monkeypatch, kill)
    first_worker = asyncio.create_task(run_import_jobs(store))
    await asyncio.wait([first_worker])
    assert (await latest_import(shop, staff))["counts"]["rows_done"] == 2
    await run_import_jobs(store)
    result = await latest_import(shop, staff)
    counts = {"rows": 6, "rows_done": 6, "rows_refused": 1, "warnings": 0, "created": 5, "updated": 0, "unchanged": 0}
    assert (result["state"], result["counts"]) == ("done", counts)
    assert [await shop.on_hand(f"s{index}") for index in range(5)] == [5] * 5
    assert {product.changed_by for product in (await read_products(store)).values()} == {result["user_id"]}
    report = await (await shop.orders.get(f"/v1/imports/{result['id']}/remarks", headers=staff.headers)).text()
    assert report.splitlines()[1:] == [
        f'7,refused,invalid_number,\'=x,"{REASONS["invalid_number"]}",,,Bad,Regular price'
    ]
    assert not (await store.range(prefix=b"orders/import/file/")).records


async def test_import_stops_when_its_uploader_signs_out(
    store: kvstore.Client, shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    uploader = await shop.register(Role.STAFF)
    colleague = await shop.staff()
    path = f"/v1/imports/{(await (await upload(shop, uploader)).json())['id']}"

    async def sign_out() -> None:
        assert (await shop.users.delete("/v1/sessions/current", headers=uploader.account_headers)).status == 204
        await shop.wait_for_user_events()

    run_before_fourth_product(monkeypatch, sign_out)
    await run_import_jobs(store)
    assert (await latest_import(shop, colleague))["state"] == "stopped"
    assert not {"p3", "p4"} & set(await read_products(store))

    # The job must also stop after a long outage, when a session's revocation record may have expired.
    await shop.orders.post(f"{path}/start", headers=colleague.headers)
    with monkeypatch.context() as context:
        context.setattr(imports, "now_ms", lambda: now_ms() + HEARTBEAT_TIMEOUT_MS)
        await run_import_jobs(store)
        assert (await latest_import(shop, colleague))["state"] == "stopped"
        assert "p3" not in await read_products(store)
    for step in ("stop", "start"):
        assert (await shop.orders.post(f"{path}/{step}", headers=colleague.headers)).status == 200
        await run_import_jobs(store)
        assert ("p3" in await read_products(store)) == (step == "start")
    assert (await latest_import(shop, colleague))["counts"]["rows_done"] == 6


async def test_stopped_imports_leave_only_the_latest_file(store: kvstore.Client, shop: Shop) -> None:
    staff = await shop.staff()
    for _ in range(3):
        path = f"/v1/imports/{(await (await upload(shop, staff)).json())['id']}/stop"
        assert (await shop.orders.post(path, headers=staff.headers)).status == 200
    await run_import_jobs(store)
    assert len((await store.range(prefix=b"orders/import/")).records) == 2


async def test_question_blocks_an_import_until_it_is_answered(store, shop):
    staff = await shop.staff()
    path = f"/v1/imports/{(await (await upload(shop, staff, AMBIGUOUS_FILE)).json())['id']}/answers"
    await run_import_jobs(store)
    result = await (await shop.orders.post(path.replace("answers", "start"), headers=staff.headers)).json()
    assert (result["state"], [question["topic"] for question in result["questions"]]) == ("failed", ["decimal_mark"])
    assert not await read_products(store)
    await problem(await shop.orders.post(f"{path}?decimal_mark=dot", headers=staff.headers), 400, "invalid_parameter")
    await shop.orders.post(path, params={"decimal_mark": "price=comma"}, headers=staff.headers)
    await run_import_jobs(store)
    assert (await latest_import(shop, staff))["questions"] == []
    assert (await read_products(store))["sofa"].variants[0].price == 129_900
    await problem(await shop.orders.post(f"{path}?decimal_mark=point", headers=staff.headers), 409, "import_started")


async def test_answering_again_neither_applies_nor_changes_a_dry_run(store, shop):
    staff = await shop.staff()
    path = "/v1/imports?currency=EUR&dry_run=true"
    created = await (await shop.orders.post(path, data=AMBIGUOUS_FILE.encode(), headers=staff.headers)).json()
    for mark, status in (("comma", 200), ("comma", 200), ("point", 409)):
        await run_import_jobs(store)
        path = f"/v1/imports/{created['id']}/answers?decimal_mark={mark}"
        assert (await shop.orders.post(path, headers=staff.headers)).status == status
    await run_import_jobs(store)
    result = await latest_import(shop, staff)
    assert (result["state"], result["answers"], await read_products(store)) == ("done", {"decimal_mark": "comma"}, {})
