"""The current version can run the shop of every release, from both its data directory and its backup.

The archived data is old. Unpaid orders expire as soon as a worker starts, and sessions and audit log entries may expire
too, so the tests do not rely on them surviving.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Iterator
from hashlib import sha256
from pathlib import Path
from random import Random
from typing import Any
from urllib.parse import unquote

import msgspec
import pyotp
import pytest
from click.testing import CliRunner

import kvstore
from kvstore.cli.backup import restore
from services.admin.audit.run import audit
from services.contracts.catalogue.products import quote_segment
from services.contracts.states import OrderState
from services.orders.jobs import OrderJobs
from services.orders.migrations import MIGRATIONS
from services.orders.payments.payment_jobs import PROVIDER_MISSING
from services.orders.records.orders import decode_order
from services.orders.records.products import adjustments_prefix, on_hand_key
from services.shared.store.owners import Service
from services.shared.store.records import revision_of
from services.shared.work.jobs import queue_of
from services.shared.work.worker import Worker
from tests.compatibility.archive import RELEASES, Facts, unpack
from tests.support.fakes.gateway import InProcessGateway
from tests.support.imports import ROOT
from tests.support.shop.job_runs import create_job_run
from tests.support.shop.paid_shop import PaidShop
from tests.support.shop.shop import problem, sync_erased_list
from tests.support.stores import embedded_store

_ARCHIVES = sorted(RELEASES.glob("*.zip"))
_BEFORE_3 = ("1.0.0", "2.0.0")
# [granted, paid out, pending, owed] by scenario. The disputed order has one goodwill grant whose refund failed twice,
# and a return with no refund.
_OWED = {
    "returned": [2500, 2500, 0, 0],
    "cancelled": [1250, 1250, 0, 0],
    "credited": [3000, 3000, 0, 0],
    "refund failed": [100, 0, 0, 100],
    "disputed": [100, 0, 0, 100],
    "grants": [300, 300, 0, 0],
    "set off": [4000, 4000, 0, 0],
    "withdrawn": [1250, 1250, 0, 0],
    "handed over": [0, 0, 0, 0],
    "replaced": [500, 500, 0, 0],
    "express": [1290, 0, 1290, 0],
}


def test_this_version_has_its_archive_and_is_named_everywhere() -> None:
    version = kvstore.__version__
    assert (RELEASES / f"{version}.zip").exists(), "run `python -m tests.compatibility.make`"
    places = {
        "CHANGELOG.md": r"^## (\d\S+)",
        "docs/store/guide.md": r"kvstore_raft-(\S+)-py3",
        "deploy/container/Containerfile": r"image\.version=(\S+)",
        "deploy/kubernetes/*/kustomization.yaml": r'newTag: "(.+)"',
    }
    for files, pattern in places.items():
        found = (re.search(pattern, path.read_text(encoding="utf-8"), re.MULTILINE) for path in ROOT.glob(files))
        assert {one[1] for one in found if one} == {version}, files


@pytest.mark.parametrize("source", ["directory", "backup"])
@pytest.mark.parametrize("archive", _ARCHIVES, ids=lambda path: path.stem)
async def test_the_shop_of_a_release_goes_on(
    archive: Path, source: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    facts, directory = unpack(archive, tmp_path), tmp_path / "store"
    for name, key in facts.secrets.items():
        monkeypatch.setenv(name, key)
    if source == "backup":
        directory = tmp_path / "restored"
        arguments = [str(tmp_path / "shop.backup"), "--data-dir", str(directory)]
        result = await asyncio.to_thread(CliRunner().invoke, restore, arguments)
        assert result.exit_code == 0, result.output
    async with embedded_store(directory) as store:
        assert {"admin", "users", "orders"} <= {key.name for key in await store.access_list()}
        with InProcessGateway(store, Random(1)).connected() as redis:
            assert {read: repr(*await redis.run(read.encode().split())) for read in facts.redis} == facts.redis
        devices = {kvstore.key_parts(one.key): one.value.decode() async for one in store.scan(prefix=("devices",))}
        assert devices == {("devices", one): name for one, name in facts.devices.items()}
        stock = facts.stock or await _stock_of_first_release(store)
        await MIGRATIONS.run(store)
        assert (await audit(store)).violations == []
        assert await _with_unknown_fields(store) == {}
        await sync_erased_list(store, tmp_path / "erased-accounts")
        async with PaidShop(store, tmp_path, workers=0, with_users=True, all_methods=True, with_credit=True) as paid:
            await _has_all_data(paid, facts, has_old_names=archive.stem in _BEFORE_3)
            await _has_stock(paid, stock)
            if facts.api_key:
                listed = await paid.shop.orders.get("/v1/orders", headers={"Authorization": f"Bearer {facts.api_key}"})
                assert listed.status == (401 if source == "backup" else 200)
            # Later imports compare these revisions to detect that the stock is unchanged since it was imported.
            (imported,) = (await store.range(prefix=adjustments_prefix("bowl"))).records
            assert revision_of(await store.get(on_hand_key("bowl"))) == imported.mod_revision
            await paid.shop.wait_for_user_events()
            restored = await paid.get("/v1/restore", paid.staff)
            assert restored["is_open"] is (source == "backup")
            if restored["is_open"]:
                await paid.post_ok(paid.staff, "/v1/restore/confirm", {"noticed_at": restored["noticed_at"]})
            await _ends_orders(paid, facts, stock)
            paid.start_patient_worker()
            await _sells(paid, facts)
            assert (await audit(store, paid.books)).violations == []


@pytest.mark.parametrize("archive", [one for one in _ARCHIVES if one.stem not in _BEFORE_3], ids=lambda path: path.stem)
async def test_the_signed_backups_of_a_release_are_restored(archive: Path, tmp_path: Path) -> None:
    unpack(archive, tmp_path)
    arguments = [tmp_path / "backups", "--identity", tmp_path / "age.key", "--data-dir", tmp_path / "restored"]
    result = await asyncio.to_thread(CliRunner().invoke, restore, [*map(str, arguments)])
    assert result.exit_code == 0, result.output
    async with embedded_store(tmp_path / "restored") as store:
        assert [one.value async for one in store.scan(prefix=b"signed")] == [b"in a change"]


async def _stock_of_first_release(store: kvstore.Client) -> dict[str, dict[str, int]]:
    """Read the stock levels by SKU from records in the format of 1.0.0."""
    stock: dict[str, dict[str, int]] = {}
    async for record in store.scan(prefix=b"orders/stock/"):
        sku, name = record.key.decode().split("/")[2:4]
        if name != "adjustment":
            stock.setdefault(unquote(sku), {"on_hand": 0, "reserved": 0, "allocated": 0})[name] = int(record.value)
    states = {decode_order(one.value).state async for one in store.scan(prefix=b"orders/order/")}
    # `_check_cancel_and_expiry` covers the two missing states.
    assert states == set(OrderState) - {OrderState.CANCELLING, OrderState.EXPIRED}
    return stock


async def _has_stock(paid: PaidShop, stock: dict[str, dict[str, int]]) -> None:
    for sku, figures in stock.items():
        assert await paid.get(f"/v1/products/{quote_segment(sku)}/stock", paid.staff) == {"sku": sku, **figures}


async def _ends_orders(paid: PaidShop, facts: Facts, stock: dict[str, dict[str, int]]) -> None:
    """Cancel an archived paid order and let an unpaid one expire, then check that their stock is released."""
    cancelled, expired = ({"id": facts.orders[name]} for name in ("guest", "transfer"))
    response = await paid.post_ok(paid.staff, f"/v1/orders/{cancelled['id']}/cancel", {"reason": "no"})
    assert response["state"] == "cancelling"
    await _has_stock(paid, stock)
    paid.start_patient_worker()
    await paid.wait_for_order(expired, state="expired")
    if "unreserved" in facts.orders:  # archives since 3.0.0, which also contain a pending refund
        await paid.wait_for_order({"id": facts.orders["unreserved"]}, state="expired")
        await paid.wait_for_order({"id": facts.orders["express"]}, refunded=1290)
    buyer, paid.buyer = paid.buyer, paid.staff  # staff can read a guest's order
    await paid.wait_for_order(cancelled, state="cancelled")
    paid.buyer = buyer
    await paid.stop_workers()
    now = {sku: {"on_hand": sum(figures.values()), "reserved": 0, "allocated": 0} for sku, figures in stock.items()}
    async for record in paid.shop.store.scan(prefix=b"orders/order/"):
        order = decode_order(record.value)
        for line in order.lines:
            if line.is_counted and order.stock != "none":
                now[line.sku]["on_hand"] -= line.held
                now[line.sku][order.stock] += line.held
    assert now != stock
    await _has_stock(paid, now)


async def _with_unknown_fields(store: kvstore.Client) -> dict[bytes, list[str]]:
    """Return, by key, the stored fields that the closest matching record type does not define.

    Decoding alone would miss a renamed field, because it ignores the old name and uses the default for the new one.
    """
    known = [{"v", *one.__struct_encode_fields__} for one in _below(msgspec.Struct) if one.__struct_config__.tag_field]
    found = {}
    async for record in store.scan(b"orders/", kvstore.prefix_end(b"users/")):
        if record.value.startswith(b'{"v":'):
            fields = msgspec.json.decode(record.value).keys() - {"sealed"}  # contains the encrypted fields
            if unknown := min((fields - one for one in known), key=len):
                found[record.key] = sorted(unknown)
    return found


def _below(base: type[msgspec.Struct]) -> Iterator[type[msgspec.Struct]]:
    for one in base.__subclasses__():
        yield one
        yield from _below(one)


async def test_the_jobs_queued_by_3_0_0_still_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name, key in unpack(RELEASES / "3.0.0.zip", tmp_path).secrets.items():
        monkeypatch.setenv(name, key)
    queue = queue_of(Service.ORDERS)
    async with embedded_store(tmp_path / "store") as store:
        records = [record async for record in store.scan(prefix=b"orders/job/")]
        assert records
        await MIGRATIONS.run(store)
        worker = Worker(store, queue, OrderJobs(store).handlers)
        for record in records:
            run = create_job_run(store, Service.ORDERS, record)
            # No payment provider is configured, so jobs that need one stop there.
            assert (await worker.attempt(run))[1] in ("", PROVIDER_MISSING), run.job


async def _has_all_data(paid: PaidShop, facts: Facts, *, has_old_names: bool) -> None:
    shop = paid.shop
    paid.staff, paid.buyer = [await shop.sign_in(email, facts.password) for email in (facts.admin, facts.customer)]
    for path, then in facts.answers.items():
        now = await (_in_old_names(paid, path) if has_old_names else paid.get(path, paid.staff))
        assert _as_then(now, then) == then, path
    for path, digest in facts.images.items():
        assert sha256(await (await shop.orders.get(path)).read()).hexdigest() == digest, path
    for name, owed in _OWED.items():
        if name in facts.orders:
            overview = await paid.get(f"/v1/orders/{facts.orders[name]}/overview", paid.staff)
            assert [overview["balance"][figure] for figure in ("granted", "paid_out", "pending", "owed")] == owed, name
    for path, then in facts.own_responses.items():
        assert _as_then(await (await shop.users.get(path, headers=paid.buyer.account_headers)).json(), then) == then, (
            path
        )
    for email, secret in facts.second_factors.items():
        body = {"email": email, "password": facts.password}
        await problem(await shop.users.post("/v1/sessions", json=body), 403, "code_required")
        assert (await shop.users.post("/v1/sessions", json={**body, "code": pyotp.TOTP(secret).now()})).ok
    for path, email in (("/v1/users?role=admin", facts.admin), ("/v1/users", facts.customer)):
        assert email in await (await shop.users.get(path, headers=paid.staff.account_headers)).text(), path
    assert (await paid.get("/v1/imports/latest", paid.staff))["state"] == "done"
    (shirt,) = (await paid.get("/v1/products?q=linen"))["data"]
    shirt = await paid.get(f"/v1/catalogue/products/{shirt['id']}")
    for path in ("/v1/shop/logo", f"/v1/pictures/{shirt['pictures'][0]['hash']}/small"):
        assert (await shop.orders.get(path)).content_type.startswith("image/")
    found = await paid.get("/v1/staff-orders?q=guest@example", paid.staff)
    assert str(facts.orders["guest"]) in str(found)
    gone = await shop.users.post("/v1/sessions", json={"email": facts.erased, "password": facts.password})
    await problem(gone, 401, "wrong_credentials")
    assert (await paid.get(f"/v1/orders/{facts.orders['erased']}/details", paid.staff))["ship_to"] is None


async def _sells(paid: PaidShop, facts: Facts) -> None:
    """Ship an archived order, then order the same goods again and check that invoice numbering continues."""
    old = await paid.get(f"/v1/orders/{facts.orders['to ship']}")
    goods = {line["sku"]: line["quantity"] for line in old["lines"]}
    lines = [{"sku": sku, "quantity": quantity} for sku, quantity in goods.items()]
    await paid.post_ok(
        paid.staff, f"/v1/orders/{old['id']}/shipments", {"lines": lines, "carrier": "Post", "tracking": "1"}
    )
    await paid.wait_for_order(old, fulfilment_status="shipped")
    newest = (await paid.get("/v1/documents?limit=1", paid.staff))["data"][0]
    new = await paid.place_order(goods)
    await paid.pay(new)
    await paid.wait_for_order(new, payment_status="paid")
    (invoice,) = await paid.get(f"/v1/orders/{new['id']}/documents")
    assert invoice["number"] > newest["number"]


async def _in_old_names(paid: PaidShop, path: str) -> Any:
    """Fetch `path`, restoring the fields that 3.0.0 renamed or moved from refunds to grants."""
    now = await paid.get(path, paid.staff)
    if path.endswith("/refunds"):
        grants = path.removesuffix("refunds") + "grants"
        return [await paid.get(f"{grants}/{one['grant']}", paid.staff) | one for one in now]
    return [one | {"refund": one["grant"]} for one in now] if path.endswith("/returns") else now


def _as_then(now: Any, then: Any) -> Any:
    """Return `actual` without the fields that `archived` lacks, recursively."""
    if isinstance(now, dict) and isinstance(then, dict):
        return {name: _as_then(value, then[name]) for name, value in now.items() if name in then}
    if isinstance(now, list) and isinstance(then, list) and len(now) == len(then):
        return list(map(_as_then, now, then))
    return now
