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
from bench.rig.environment import ROOT
from kvstore.cli.backup import restore
from services.admin.audit.run import audit
from services.admin.sql_export.command import export_tables
from services.admin.sql_export.tables import Sensitive
from services.contracts.catalogue.products import quote_segment
from services.contracts.states import OrderState
from services.orders.api.queue import COUNTERS_KEY
from services.orders.jobs import OrderJobs
from services.orders.migrations import MIGRATIONS
from services.orders.payments.payment_jobs import PROVIDER_MISSING
from services.orders.prices.pricing import Pricing
from services.orders.records.orders import decode_order
from services.orders.records.products import adjustments_prefix, on_hand_key
from services.orders.records.settings import STORE_ALARMS, read_owner
from services.orders.records.software_releases import RELEASE_4_0, RELEASE_5_0
from services.shared.queue.counters import Counters
from services.shared.store.owners import Service
from services.shared.store.records import revision_of
from services.shared.work.jobs import queue_of
from services.shared.work.worker import Worker
from tests.compatibility.archive import RELEASES, Manifest, unpack
from tests.compatibility.typed_records import check_typed_records
from tests.support.fakes.gateway import InProcessGateway
from tests.support.shop.job_runs import create_job_run
from tests.support.shop.paid_shop import PaidShop
from tests.support.shop.shop import problem, sync_erased_list
from tests.support.stores import embedded_store

_ARCHIVES = sorted(RELEASES.glob("*.zip"))
_LEGACY_VERSIONS = ("1.0.0", "2.0.0")
# [granted, paid out, pending, owed] by scenario. The disputed order has one goodwill grant whose refund failed twice,
# and a return with no refund.
_EXPECTED_BALANCES = {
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


def test_current_version_has_archive_and_matches_docs_and_manifests() -> None:
    version = kvstore.__version__
    assert (RELEASES / f"{version}.zip").exists(), "run `python -m tests.compatibility.make`"
    patterns = {
        "CHANGELOG.md": r"^## (\d\S+)",
        "docs/store/guide.md": r"kvstore_raft-(\S+)-py3",
        "deploy/container/Containerfile": r"image\.version=(\S+)",
        "deploy/kubernetes/*/kustomization.yaml": r'newTag: "(.+)"',
    }
    for files, pattern in patterns.items():
        matches = (re.search(pattern, path.read_text(encoding="utf-8"), re.MULTILINE) for path in ROOT.glob(files))
        assert {match[1] for match in matches if match} == {version}, files


@pytest.mark.parametrize("source", ["directory", "backup"])
@pytest.mark.parametrize("archive", _ARCHIVES, ids=lambda path: path.stem)
async def test_archived_shop_keeps_its_data_and_takes_orders(
    archive: Path, source: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    manifest = unpack(archive, tmp_path)
    directory = tmp_path / "store"
    for name, key in manifest.secrets.items():
        monkeypatch.setenv(name, key)
    if source == "backup":
        directory = tmp_path / "restored"
        arguments = [str(tmp_path / "shop.backup"), "--data-dir", str(directory)]
        result = await asyncio.to_thread(CliRunner().invoke, restore, arguments)
        assert result.exit_code == 0, result.output
    async with embedded_store(directory) as store:
        assert {"admin", "users", "orders"} <= {key.name for key in await store.access_list()}
        with InProcessGateway(store, Random(1)).connected() as redis:
            assert {read: repr(*await redis.run(read.encode().split())) for read in manifest.redis} == manifest.redis
        devices = {
            kvstore.key_parts(record.key): record.value.decode() async for record in store.scan(prefix=("devices",))
        }
        assert devices == {("devices", device_id): name for device_id, name in manifest.devices.items()}
        stock = manifest.stock or await _read_v1_stock(store)
        await MIGRATIONS.run(store)
        major_version = int(archive.stem.partition(".")[0])
        is_new = major_version >= 4
        assert (await Pricing(store).read()).tables.policy.is_new is is_new  # or an upgraded shop could stop selling
        assert await RELEASE_4_0.is_enabled(store) is is_new
        assert await RELEASE_5_0.is_enabled(store) is (major_version >= 5)
        if is_new:
            await check_typed_records(store)
        assert (await audit(store)).violations == []
        assert await _find_unknown_fields(store) == {}
        await sync_erased_list(store, tmp_path / "erased-accounts")
        export = await export_tables(dict.fromkeys(Service, store), tmp_path / "export", set(Sensitive))
        assert export.rows["orders"] == (await store.range(prefix=b"orders/order/", count_only=True)).count
        async with PaidShop(
            store, tmp_path, workers=0, with_users=True, all_methods=True, with_credit=True
        ) as paid_shop:
            await _check_archived_data(paid_shop, manifest, has_old_names=archive.stem in _LEGACY_VERSIONS)
            await _check_stock(paid_shop, stock)
            if manifest.api_key:
                response = await paid_shop.shop.orders.get(
                    "/v1/orders", headers={"Authorization": f"Bearer {manifest.api_key}"}
                )
                assert response.status == (401 if source == "backup" else 200)
            # Later imports compare these revisions to detect that the stock is unchanged since it was imported.
            (imported,) = (await store.range(prefix=adjustments_prefix("bowl"))).records
            assert revision_of(await store.get(on_hand_key("bowl"))) == imported.mod_revision
            await paid_shop.shop.wait_for_user_events()
            restore_status = await paid_shop.get("/v1/restore", paid_shop.staff)
            assert restore_status["is_open"] is (source == "backup")
            if restore_status["is_open"]:
                await paid_shop.post_ok(
                    paid_shop.staff, "/v1/restore/confirm", {"noticed_at": restore_status["noticed_at"]}
                )
            if "exported" in manifest.orders:
                await _check_records_since_3_2_0(paid_shop, manifest)
            if "limited" in manifest.orders:  # archives since 3.3.0
                await problem(await paid_shop.shop.order(paid_shop.buyer, {"M": 1}), 409, "release_limit")
            await _check_cancel_and_expiry(paid_shop, manifest, stock)
            paid_shop.start_patient_worker()
            await _check_shipping_and_new_order(paid_shop, manifest)
            assert (await audit(store, paid_shop.books)).violations == []


@pytest.mark.parametrize(
    "archive", [path for path in _ARCHIVES if path.stem not in _LEGACY_VERSIONS], ids=lambda path: path.stem
)
async def test_archived_signed_backups_can_be_restored(archive: Path, tmp_path: Path) -> None:
    unpack(archive, tmp_path)
    arguments = [tmp_path / "backups", "--identity", tmp_path / "age.key", "--data-dir", tmp_path / "restored"]
    result = await asyncio.to_thread(CliRunner().invoke, restore, [*map(str, arguments)])
    assert result.exit_code == 0, result.output
    async with embedded_store(tmp_path / "restored") as store:
        assert [record.value async for record in store.scan(prefix=b"signed")] == [b"in a change"]


async def _read_v1_stock(store: kvstore.Client) -> dict[str, dict[str, int]]:
    stock: dict[str, dict[str, int]] = {}
    async for record in store.scan(prefix=b"orders/stock/"):
        sku, name = record.key.decode().split("/")[2:4]
        if name != "adjustment":
            stock.setdefault(unquote(sku), {"on_hand": 0, "reserved": 0, "allocated": 0})[name] = int(record.value)
    states = {decode_order(record.value).state async for record in store.scan(prefix=b"orders/order/")}
    # `_check_cancel_and_expiry` covers the two missing states.
    assert states == set(OrderState) - {OrderState.CANCELLING, OrderState.EXPIRED}
    return stock


async def _check_stock(paid_shop: PaidShop, stock: dict[str, dict[str, int]]) -> None:
    for sku, levels in stock.items():
        assert await paid_shop.get(f"/v1/products/{quote_segment(sku)}/stock", paid_shop.staff) == {
            "sku": sku,
            **levels,
        }


async def _check_cancel_and_expiry(paid_shop: PaidShop, manifest: Manifest, stock: dict[str, dict[str, int]]) -> None:
    cancelled, expired = ({"id": manifest.orders[name]} for name in ("guest", "transfer"))
    response = await paid_shop.post_ok(paid_shop.staff, f"/v1/orders/{cancelled['id']}/cancel", {"reason": "no"})
    assert response["state"] == "cancelling"
    await _check_stock(paid_shop, stock)
    paid_shop.start_patient_worker()
    await paid_shop.wait_for_order(expired, state="expired")
    if "unreserved" in manifest.orders:  # archives since 3.0.0, which also contain a pending refund
        await paid_shop.wait_for_order({"id": manifest.orders["unreserved"]}, state="expired")
        await paid_shop.wait_for_order({"id": manifest.orders["express"]}, refunded=1290)
    buyer, paid_shop.buyer = paid_shop.buyer, paid_shop.staff  # staff can read a guest's order
    await paid_shop.wait_for_order(cancelled, state="cancelled")
    paid_shop.buyer = buyer
    await paid_shop.stop_workers()
    expected = {sku: {"on_hand": sum(levels.values()), "reserved": 0, "allocated": 0} for sku, levels in stock.items()}
    async for record in paid_shop.shop.store.scan(prefix=b"orders/order/"):
        order = decode_order(record.value)
        for line in order.lines:
            if line.is_counted and order.stock != "none":
                expected[line.sku]["on_hand"] -= line.held
                expected[line.sku][order.stock] += line.held
    assert expected != stock
    await _check_stock(paid_shop, expected)


async def _find_unknown_fields(store: kvstore.Client) -> dict[bytes, list[str]]:
    """Return, by key, the stored fields that the closest matching record type does not define.

    Decoding alone would miss a renamed field, because it ignores the old name and uses the default for the new one.
    """
    schemas = [
        {"v", *cls.__struct_encode_fields__}
        for cls in _all_subclasses(msgspec.Struct)
        if cls.__struct_config__.tag_field
    ]
    unknown_by_key = {}
    async for record in store.scan(b"orders/", kvstore.prefix_end(b"users/")):
        if record.value.startswith(b'{"v":'):
            fields = msgspec.json.decode(record.value).keys() - {"sealed"}  # contains the encrypted fields
            if unknown := min((fields - schema for schema in schemas), key=len):
                unknown_by_key[record.key] = sorted(unknown)
    return unknown_by_key


def _all_subclasses(base: type[msgspec.Struct]) -> Iterator[type[msgspec.Struct]]:
    for subclass in base.__subclasses__():
        yield subclass
        yield from _all_subclasses(subclass)


async def test_jobs_queued_by_3_0_0_still_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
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


async def _check_archived_data(paid_shop: PaidShop, manifest: Manifest, *, has_old_names: bool) -> None:
    shop = paid_shop.shop
    paid_shop.staff, paid_shop.buyer = [
        await shop.sign_in(email, manifest.password) for email in (manifest.admin, manifest.customer)
    ]
    for path, expected in manifest.answers.items():
        actual = await (
            _get_in_legacy_format(paid_shop, path) if has_old_names else paid_shop.get(path, paid_shop.staff)
        )
        assert _drop_new_fields(actual, expected) == expected, path
    for path, digest in manifest.images.items():
        assert sha256(await (await shop.orders.get(path)).read()).hexdigest() == digest, path
    for name, balance in _EXPECTED_BALANCES.items():
        if name in manifest.orders:
            overview = await paid_shop.get(f"/v1/orders/{manifest.orders[name]}/overview", paid_shop.staff)
            assert [overview["balance"][field] for field in ("granted", "paid_out", "pending", "owed")] == balance, name
    for path, expected in manifest.own_responses.items():
        assert (
            _drop_new_fields(
                await (await shop.users.get(path, headers=paid_shop.buyer.account_headers)).json(), expected
            )
            == expected
        ), path
    for email, secret in manifest.second_factors.items():
        body = {"email": email, "password": manifest.password}
        await problem(await shop.users.post("/v1/sessions", json=body), 403, "code_required")
        assert (await shop.users.post("/v1/sessions", json={**body, "code": pyotp.TOTP(secret).now()})).ok
    for path, email in (("/v1/users?role=admin", manifest.admin), ("/v1/users", manifest.customer)):
        assert email in await (await shop.users.get(path, headers=paid_shop.staff.account_headers)).text(), path
    assert (await paid_shop.get("/v1/imports/latest", paid_shop.staff))["state"] == "done"
    (shirt,) = (await paid_shop.get("/v1/products?q=linen"))["data"]
    shirt = await paid_shop.get(f"/v1/catalogue/products/{shirt['id']}")
    for path in ("/v1/shop/logo", f"/v1/pictures/{shirt['pictures'][0]['hash']}/small"):
        assert (await shop.orders.get(path)).content_type.startswith("image/")
    results = await paid_shop.get("/v1/staff-orders?q=guest@example", paid_shop.staff)
    assert str(manifest.orders["guest"]) in str(results)
    sign_in = await shop.users.post("/v1/sessions", json={"email": manifest.erased, "password": manifest.password})
    await problem(sign_in, 401, "wrong_credentials")
    assert (await paid_shop.get(f"/v1/orders/{manifest.orders['erased']}/details", paid_shop.staff))["ship_to"] is None


async def _check_records_since_3_2_0(paid_shop: PaidShop, manifest: Manifest) -> None:
    """Check the records that 3.2.0 added. Confirm a restore first, because the packing list is empty until then."""
    store = paid_shop.shop.store
    packing_list = await paid_shop.get("/v1/staff-orders?waits_for=shipment", paid_shop.staff)
    exported = [entry["order"]["id"] for entry in packing_list["data"] if entry["export_status"] == "exported"]
    assert exported == [manifest.orders["exported"]]
    assert (await read_owner(store)).language == ""
    assert await store.get(STORE_ALARMS + b"quota_nearly_used")  # the auditor decodes it
    counters = msgspec.json.decode((await store.get(COUNTERS_KEY)).value, type=Counters)
    assert (counters.issued, counters.serving, counters.demand["cup"].tickets) == (3, 3, 3)


async def _check_shipping_and_new_order(paid_shop: PaidShop, manifest: Manifest) -> None:
    """Ship an archived order, then order the same goods again and check that invoice numbering continues."""
    archived_order = await paid_shop.get(f"/v1/orders/{manifest.orders['to ship']}")
    goods = {line["sku"]: line["quantity"] for line in archived_order["lines"]}
    lines = [{"sku": sku, "quantity": quantity} for sku, quantity in goods.items()]
    await paid_shop.post_ok(
        paid_shop.staff,
        f"/v1/orders/{archived_order['id']}/shipments",
        {"lines": lines, "carrier": "Post", "tracking": "1"},
    )
    await paid_shop.wait_for_order(archived_order, fulfilment_status="shipped")
    latest_document = (await paid_shop.get("/v1/documents?limit=1", paid_shop.staff))["data"][0]
    new_order = await paid_shop.place_order(goods)
    await paid_shop.pay(new_order)
    await paid_shop.wait_for_order(new_order, payment_status="paid")
    (invoice,) = await paid_shop.get(f"/v1/orders/{new_order['id']}/documents")
    assert invoice["number"] > latest_document["number"]


async def _get_in_legacy_format(paid_shop: PaidShop, path: str) -> Any:
    """Fetch `path`, restoring the fields that 3.0.0 renamed or moved from refunds to grants."""
    body = await paid_shop.get(path, paid_shop.staff)
    if path.endswith("/refunds"):
        grants = path.removesuffix("refunds") + "grants"
        return [await paid_shop.get(f"{grants}/{refund['grant']}", paid_shop.staff) | refund for refund in body]
    return [item | {"refund": item["grant"]} for item in body] if path.endswith("/returns") else body


def _drop_new_fields(actual: Any, archived: Any) -> Any:
    """Return `actual` without the fields that `archived` lacks, recursively."""
    if isinstance(actual, dict) and isinstance(archived, dict):
        return {name: _drop_new_fields(value, archived[name]) for name, value in actual.items() if name in archived}
    if isinstance(actual, list) and isinstance(archived, list) and len(actual) == len(archived):
        return list(map(_drop_new_fields, actual, archived))
    return actual
