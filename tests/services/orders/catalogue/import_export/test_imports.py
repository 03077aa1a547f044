"""The endpoints and the background job behind imports from the back office."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

import kvstore
from services.orders.catalogue.catalogue import Catalogue
from services.orders.catalogue.import_export import importer, imports
from services.orders.catalogue.import_export.imports import HEARTBEAT_TIMEOUT_MS, IMPORT_JOB
from services.orders.jobs import OrderJobs
from services.orders.migrations import MIGRATIONS
from services.shared.auth.tokens import Role
from services.shared.store.ids import now_ms
from services.shared.store.owners import Service
from services.shared.work.jobs import queue_of
from tests.services.orders.catalogue.import_export.files import products
from tests.support.shop.job_runs import decode_job, run_of
from tests.support.shop.programs import as_program
from tests.support.shop.shop import Person, Shop, problem

FILE = "SKU,Name,Regular price,Stock\n" + "".join(f"s{at},P{at},1,5\n" for at in range(5)) + "bad,Bad,=x,5\n"


@pytest.fixture(autouse=True)
def small_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(importer, "_BATCH_PRODUCTS", 2)


async def send(shop: Shop, who: Person, content: str = FILE) -> Any:
    headers = who.headers | {"Content-Type": "text/csv"}
    return await shop.orders.post("/v1/imports?currency=EUR", data=content, headers=headers)


async def latest(shop: Shop, who: Person) -> Any:
    return await (await shop.orders.get("/v1/imports/latest", headers=who.headers)).json()


async def work(store: kvstore.Client) -> None:
    """Run the queued import jobs in a new worker."""
    worker = as_program(store, "worker")
    for record in (await store.range(prefix=queue_of(Service.ORDERS).jobs_prefix)).records:
        if decode_job(record.value).kind == IMPORT_JOB:
            await OrderJobs(worker).handlers[IMPORT_JOB](run_of(worker, Service.ORDERS, record))


def before_the_fourth_product(monkeypatch: pytest.MonkeyPatch, happens: Any) -> None:
    commit = Catalogue.commit

    async def committing(self: Catalogue, write: Any, by: Any) -> Any:
        if write.product.name == "P3":
            monkeypatch.setattr(Catalogue, "commit", commit)
            await happens()
        return await commit(self, write, by)

    monkeypatch.setattr(Catalogue, "commit", committing)


async def test_an_import_after_the_restore_of_an_old_backup_does_not_add_the_stock_twice(
    store: kvstore.Client, shop: Shop
) -> None:
    staff = await shop.staff()
    await send(shop, staff)
    await work(store)
    await send(shop, staff)
    counters = kvstore.Delete(b"orders/units/s0/", kvstore.prefix_end(b"orders/units/s0/"))
    old = kvstore.Put(b"orders/stock/s0/on_hand", b"5")
    await store.txn(success=[counters, old, kvstore.Delete(MIGRATIONS.position_key)])
    await work(store)
    await MIGRATIONS.run(store)
    assert await shop.on_hand("s0") == 5


async def test_another_worker_continues_a_killed_import(
    store: kvstore.Client, shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    staff = await shop.staff()
    await problem(await send(shop, staff, "Email\na@b.c"), 422, "invalid_file")
    assert (await send(shop, staff)).status == 202
    await problem(await send(shop, staff), 409, "import_running")

    async def kill() -> None:
        first.cancel()
        await asyncio.Event().wait()

    before_the_fourth_product(monkeypatch, kill)
    first = asyncio.create_task(work(store))
    await asyncio.wait([first])
    assert (await latest(shop, staff))["counts"]["rows_done"] == 2
    await work(store)
    done = await latest(shop, staff)
    counts = {"rows": 6, "rows_done": 6, "rows_refused": 1, "warnings": 0, "created": 5, "updated": 0, "unchanged": 0}
    assert (done["state"], done["counts"]) == ("done", counts)
    assert [await shop.on_hand(f"s{at}") for at in range(5)] == [5] * 5
    assert {one.changed_by for one in (await products(store)).values()} == {done["user_id"]}
    report = await (await shop.orders.get(f"/v1/imports/{done['id']}/remarks", headers=staff.headers)).text()
    assert report.splitlines()[1:] == ["7,refused,invalid_number,'=x,This is not a valid number.,,"]
    assert not (await store.range(prefix=b"orders/import/file/")).records


async def test_an_import_ends_with_the_session_that_started_it(
    store: kvstore.Client, shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    leaving, other = await shop.register(Role.STAFF), await shop.staff()
    path = f"/v1/imports/{(await (await send(shop, leaving)).json())['id']}"

    async def sign_out() -> None:
        assert (await shop.users.delete("/v1/sessions/current", headers=leaving.at_users)).status == 204
        await shop.told_orders()

    before_the_fourth_product(monkeypatch, sign_out)
    await work(store)
    assert (await latest(shop, other))["state"] == "stopped"
    assert not {"p3", "p4"} & set(await products(store))

    # The job must also stop after a long outage, when a session's revocation record may have expired.
    await shop.orders.post(f"{path}/start", headers=other.headers)
    with monkeypatch.context() as patch:
        patch.setattr(imports, "now_ms", lambda: now_ms() + HEARTBEAT_TIMEOUT_MS)
        await work(store)
        assert (await latest(shop, other))["state"] == "stopped"
        assert "p3" not in await products(store)
    for step in ("stop", "start"):
        assert (await shop.orders.post(f"{path}/{step}", headers=other.headers)).status == 200
        await work(store)
        assert ("p3" in await products(store)) == (step == "start")
    assert (await latest(shop, other))["counts"]["rows_done"] == 6


async def test_imports_that_are_stopped_at_once_leave_only_the_last_file(store: kvstore.Client, shop: Shop) -> None:
    staff = await shop.staff()
    for _ in range(3):
        path = f"/v1/imports/{(await (await send(shop, staff)).json())['id']}/stop"
        assert (await shop.orders.post(path, headers=staff.headers)).status == 200
    await work(store)
    assert len((await store.range(prefix=b"orders/import/")).records) == 2
