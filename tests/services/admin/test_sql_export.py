"""`export-tables` writes what DuckDB and PostgreSQL load, and leaves out what must not leave the shop."""

from __future__ import annotations

import asyncio
import csv
import errno
import os
import re
import signal
import subprocess
import sys
import tempfile
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import duckdb
import msgspec
import pytest
from msgspec.structs import replace

import kvstore
from bench.common.results import BenchError
from bench.peers import postgres_server
from bench.rig.environment import ROOT
from demo.seed.prices import INVOICING
from services.admin.audit.findings import Findings
from services.admin.audit.view import View
from services.admin.sql_export import command, files, rows
from services.admin.sql_export.command import AUDIT_ACTION, ExportFailed, Manifest, export_tables
from services.admin.sql_export.tables import TABLES, Sensitive
from services.orders.invoices.buyers import preserve_buyer
from services.orders.invoices.issuing import issue_all
from services.orders.records import invoices, orders, products
from services.shared.store.audit_log import decode_entry, entries_prefix
from services.shared.store.owners import Service
from services.shared.store.records import encode
from services.users import credit
from tests.services.auditing import violations
from tests.services.orders.ordering import CUP, place_guest_order, ship_and_deliver
from tests.services.orders.payments.transactions import buy, refund
from tests.services.restoring import restore_backup
from tests.services.users.erasure import create_full_user, erase
from tests.support.shop.paid_shop import ADDRESS, PaidShop
from tests.support.shop.programs import client_for
from tests.support.shop.shop import Shop, sync_erased_list
from tests.support.stores import embedded_store

PAGE = (ROOT / "docs/shop/sql.md").read_text(encoding="utf-8")
AWKWARD_TEXT = 'a,"b"\n\\.\n\\.\r\n\\N\rNUL\0 茶\\'
LOADED_TEXT = 'a,"b"\n\\. \n\\. \r\n\\N\rNUL\ufffd 茶\\'
Query = Callable[[str], list[list[str]]]


@pytest.fixture
async def paid_shop(store: kvstore.Client, second_store: kvstore.Client, tmp_path: Path) -> AsyncIterator[PaidShop]:
    async with PaidShop(store, tmp_path, accounts_store=second_store, with_users=True, with_credit=True) as paid_shop:
        paid_shop.buyer = await create_full_user(paid_shop.shop)
        await paid_shop.shop.stock(paid_shop.staff, "cup", 100)
        await paid_shop.put_ok(await paid_shop.shop.admin(), "/v1/invoicing", INVOICING)
        yield paid_shop


@pytest.fixture
def target(tmp_path: Path) -> Path:
    (tmp_path / "exports").mkdir()
    return tmp_path / "exports/shop"


async def export(shop: Shop, target: Path, *included: Sensitive) -> Manifest:
    stores = {Service.ORDERS: client_for(shop.store, "orders"), Service.USERS: client_for(shop.accounts_store, "users")}
    return await export_tables(stores, target, set(included))


def run_during_export(monkeypatch: pytest.MonkeyPatch, action: Callable[[], Awaitable[object]]) -> None:
    """Run `action` after the revisions are chosen, and before the first row is written."""
    write_customers = rows.AccountRows.write_customers

    async def act_then_write(self: rows.AccountRows, *, decrypts: bool) -> None:
        await action()
        await write_customers(self, decrypts=decrypts)

    monkeypatch.setattr(rows.AccountRows, "write_customers", act_then_write)


def read_column(directory: Path, table: str, column: str) -> list[str]:
    with (directory / f"{table}.csv").open(encoding="utf-8", newline="") as file:
        return [row[column] for row in csv.DictReader(file)]


def find_sensitive(directory: Path) -> set[str]:
    text = "".join(path.read_text(encoding="utf-8") for path in directory.iterdir())
    return {sample for sample in ("ada@", "1 Street", "TRACK-1", "$argon2id$", "tok_ok", "\x01") if sample in text}


def run_documented_command(script: str, directory: Path, program: str, **variables: str) -> None:
    [line] = re.findall(rf"```sh\n(.*{script}.*)\n```", PAGE)
    environment = os.environ | variables | {"PATH": str(Path(program).parent)}
    subprocess.run(["/bin/sh", "-c", line], cwd=directory, env=environment, check=True)


@contextmanager
def load_duckdb(directory: Path) -> Iterator[Query]:
    run_documented_command("load-duckdb.sql", directory, sys.executable)
    with duckdb.connect(directory / "shop.duckdb") as database:
        yield lambda query: [list(map(str, row)) for row in database.execute(query).fetchall()]


@contextmanager
def load_postgres(directory: Path) -> Iterator[Query]:
    try:
        server = postgres_server.PostgresServer()
    except BenchError as error:
        pytest.skip(str(error))
    with tempfile.TemporaryDirectory() as scratch:  # the server's user cannot enter pytest's directory
        try:
            server.start(Path(scratch))
            variables = {"PGHOST": scratch, "PGUSER": postgres_server.USER, "PGDATABASE": postgres_server.DATABASE}
            run_documented_command("load-postgres.sql", directory, postgres_server.find_program("psql"), **variables)
            yield lambda query: [line.split("|") for line in server.sql("-c", query).splitlines()]
        finally:
            server.stop()


async def expected_totals(shop: Shop, manifest: Manifest) -> dict[str, int]:
    """Map queries to their results according to the auditor's view at the export's revisions."""

    async def read(prefix: bytes, kind: type) -> list[Any]:
        service = Service(prefix.decode().partition("/")[0])
        view = View(shop.accounts_store if service == "users" else shop.store, manifest.revisions[service], Findings())
        return [msgspec.json.decode(record.value, type=kind) async for record in view.scan(prefix)]

    placed = await read(b"orders/order/", orders.Order)
    summaries = await read(invoices.SUMMARIES, invoices.StoredSummary)
    [account] = await read(credit.ACCOUNTS, credit.CreditAccount)
    invoiced_tax = sum(summary.kind.sign * share.tax for summary in summaries for share in summary.by_rate)
    return {
        "sum(captured) FROM payments": sum(order.captured for order in placed),
        "sum(amount) FROM refunds WHERE state = 'succeeded'": sum(order.refunded for order in placed),
        "sum(tax) FROM orders": sum(order.quote.tax for order in placed),
        "sum(discount) FROM order_lines": sum(order.quote.discount for order in placed),
        "sum(sign * tax) FROM invoices": invoiced_tax,
        "sum(sign * l.tax) FROM invoice_lines l JOIN invoices i ON i.number = invoice_number": invoiced_tax,
        "sum(tax) - (SELECT sum(tax) FROM grants) FROM orders WHERE captured > 0": invoiced_tax,
        "sum(available) FROM credit_balances": account.balances["EUR"].available,
        "sum(amount) FROM credit_entries JOIN orders ON id = order_id": account.balances["EUR"].available,
        "max(id) FROM orders": placed[-1].id,
        "CAST(extract(epoch FROM max(created_at)) * 1000 AS BIGINT) FROM orders": placed[-1].created_ms,
    }


@pytest.mark.parametrize(
    "load", [load_duckdb, pytest.param(load_postgres, marks=[pytest.mark.slow, pytest.mark.may_skip])]
)
async def test_export_during_sales_loads_and_adds_up(
    paid_shop: PaidShop, target: Path, monkeypatch: pytest.MonkeyPatch, load: Any
) -> None:
    store = paid_shop.shop.store
    price_tables = {
        "home": "DE",
        "tax_rates": [{"countries": ["DE"], "rate": 19000}],
        "shipping_rates": [{"countries": ["DE"], "currency": "EUR", "price": 495}],
    }
    await paid_shop.put_ok(paid_shop.staff, "/v1/price-tables", price_tables)
    await paid_shop.put_ok(paid_shop.staff, "/v1/coupons/TEN", {"percent": 10, "ends_at": "2999-01-01T00:00:00+02:00"})
    first = await buy(paid_shop, 4)
    await ship_and_deliver(paid_shop, f"/v1/orders/{first['id']}")
    await refund(paid_shop, first, 2000, to_credit=True)
    await refund(paid_shop, first, 300)
    await buy(paid_shop, 1, "store_credit")
    unpaid = await paid_shop.post_ok(paid_shop.buyer, "/v1/orders", {"lines": CUP, "coupon": "TEN", "ship_to": ADDRESS})
    await issue_all(store)
    [record] = (await store.range(prefix=products.PRODUCTS)).records
    await store.put(record.key, encode(replace(products.decode_product(record.value), description=AWKWARD_TEXT)))
    levels = await paid_shop.stock_levels("cup")

    async def keep_selling() -> None:
        await paid_shop.pay(unpaid)
        await refund(paid_shop, await buy(paid_shop, 2), 100, to_credit=True)

    run_during_export(monkeypatch, keep_selling)
    manifest = await export(paid_shop.shop, target, *Sensitive)
    expected = await expected_totals(paid_shop.shop, manifest)
    expected |= {f"count(*) FROM {table.name}": manifest.rows[table.name] for table in TABLES}
    expected["used FROM coupons WHERE starts_at IS NULL AND ends_at = '2998-12-31T22:00:00Z'"] = 1
    expected[f"count(*) FROM products WHERE brand IS NULL AND description = '{LOADED_TEXT}'"] = 1
    assert all(expected.values())

    def check() -> None:
        with load(target) as query:
            assert {text: int(query(f"SELECT {text}")[0][0]) for text in expected} == expected
            assert query("SELECT on_hand, reserved, allocated FROM stock") == [list(map(str, levels))]
            revenue, best_sellers, repeat_customers = map(query, re.findall(r"(?s)```sql\n(.*?)```", PAGE))
        assert sum(float(amount) for _, _, amount in revenue) == pytest.approx(5 * 12.50 + 2 * 4.95 - 23)
        assert best_sellers == [["cup", "A cup", "5"]]
        assert repeat_customers == [[str(paid_shop.buyer.id), "2"]]

    await asyncio.to_thread(check)


async def test_sensitive_data_is_exported_only_on_request(paid_shop: PaidShop, tmp_path: Path) -> None:
    await ship_and_deliver(paid_shop, f"/v1/orders/{(await buy(paid_shop, 1))['id']}")
    await issue_all(paid_shop.shop.store)
    await export(paid_shop.shop, tmp_path / "plain")
    await export(paid_shop.shop, tmp_path / "personal", Sensitive.PERSONAL_DATA)
    await export(paid_shop.shop, tmp_path / "hashes", Sensitive.PASSWORD_HASHES)
    assert find_sensitive(tmp_path / "plain") == set()
    assert find_sensitive(tmp_path / "personal") == {"ada@", "1 Street", "TRACK-1"}
    assert find_sensitive(tmp_path / "hashes") == {"$argon2id$"}
    assert read_column(tmp_path / "personal", "order_addresses", "kind") == ["shipping", "invoice"]
    assert sum(map(bool, read_column(tmp_path / "hashes", "customers", "password_hash"))) == 1  # none for staff
    assert not any(path.stat().st_mode & 0o077 for path in (tmp_path / "plain", *(tmp_path / "plain").iterdir()))
    assert await violations(paid_shop) == {}


async def test_any_erasure_marker_hides_what_the_shop_still_stores(paid_shop: PaidShop, tmp_path: Path) -> None:
    shop = paid_shop.shop
    user_id = paid_shop.buyer.id
    await ship_and_deliver(paid_shop, f"/v1/orders/{(await buy(paid_shop, 2))['id']}")
    order_id = (await place_guest_order(paid_shop, token="tok_ok")).rpartition("/")[2]
    await issue_all(shop.store)
    for name, store, account_marker, guest_marker in (
        ("undelivered", shop.accounts_store, f"users/erased-user/{user_id}", f"users/erased-order/{order_id}"),
        ("restored", shop.store, f"orders/erased-user/{user_id}", f"users/erased-contact/{order_id}"),
    ):
        await store.put(account_marker, b"")
        await shop.accounts_store.put(guest_marker, b"")
        manifest = await export(shop, tmp_path / name, *Sensitive)
        assert find_sensitive(tmp_path / name) == set()
        assert read_column(tmp_path / name, "orders", "customer_id") == [str(user_id), ""]
        assert (manifest.rows["invoices"], manifest.rows["addresses"]) == (2, 0)
        await store.delete(account_marker)
        await shop.accounts_store.delete(guest_marker)


async def test_guest_erased_by_1_0_0_stays_erased(paid_shop: PaidShop, target: Path) -> None:
    store = paid_shop.shop.store
    path = await place_guest_order(paid_shop, token="tok_ok")
    order_id = int(path.rpartition("/")[2])
    await ship_and_deliver(paid_shop, path)
    await issue_all(store)
    await preserve_buyer(store, order_id)
    await store.delete(orders.address_key(order_id))
    manifest = await export(paid_shop.shop, target, Sensitive.PERSONAL_DATA)
    assert manifest.rows["order_addresses"] == 0
    assert read_column(target, "shipments", "tracking") == [""]
    assert read_column(target, "orders", "is_erased") == ["True"]


async def test_lost_address_is_reported(paid_shop: PaidShop, target: Path) -> None:
    key = orders.address_key(int((await place_guest_order(paid_shop)).rpartition("/")[2]))
    await paid_shop.shop.store.delete(key)
    with pytest.raises(ExportFailed, match=f"{key.decode()}.*missing"):
        await export(paid_shop.shop, target, Sensitive.PERSONAL_DATA)


async def test_erasure_during_the_export_is_not_mistaken_for_damage(
    shop: Shop, target: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ada = await create_full_user(shop)
    run_during_export(monkeypatch, lambda: erase(shop, ada))
    assert (await export(shop, target, *Sensitive)).rows["customers"] == 0


async def test_restored_backup_is_exported_once_erasures_are_replayed(shop: Shop, target: Path, tmp_path: Path) -> None:
    ada = await create_full_user(shop)
    other = await shop.register()
    await shop.store.backup(tmp_path / "backup")
    await erase(shop, ada)
    await sync_erased_list(shop.store, tmp_path / "erased")
    async with embedded_store(await restore_backup(tmp_path / "backup")) as restored:
        stores = dict.fromkeys(Service, restored)
        with pytest.raises(ExportFailed, match="erasures_not_replayed"):
            await export_tables(stores, target, set())
        await sync_erased_list(restored, tmp_path / "erased")
        await export_tables(stores, target, set(Sensitive))
    assert read_column(target, "customers", "email") == [other.email]


async def test_all_unreadable_records_are_reported(paid_shop: PaidShop, target: Path) -> None:
    shop = paid_shop.shop
    order_id = (await buy(paid_shop, 1))["id"]
    keyless = await shop.register()
    await paid_shop.stop_workers()
    damaged = ["orders/order/1", "orders/refund/2/000001", f"orders/order-address/{order_id}", "orders/units/cup/total"]
    damaged += [f"orders/payment/{order_id}/000001", "users/user/1", "users/credit/1"]
    for key in damaged:
        await (shop.accounts_store if key.startswith("users") else shop.store).put(key, b"{")
    await shop.accounts_store.delete(f"users/customer-key/{keyless.id}")
    with pytest.raises(ExportFailed, match="unreadable") as caught:
        await export(shop, target, *Sensitive)
    assert set(re.findall(r"(?m)^  '(\S+)':", caught.value.message)) == {*damaged, f"users/user/{keyless.id}"}
    assert not list(target.parent.iterdir())


async def test_expired_revision_leaves_only_the_audit_entries(
    shop: Shop, target: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def compact() -> None:
        assert [path.name for path in target.parent.iterdir()] == ["shop.incomplete"]
        await shop.store.put("other", b"")
        await shop.store.compact((await shop.store.range("other")).revision)

    run_during_export(monkeypatch, compact)
    with pytest.raises(ExportFailed, match=r"--history-age.*revision_compacted"):
        await export(shop, target, Sensitive.PERSONAL_DATA)
    assert not list(target.parent.iterdir())
    for service in Service:
        entry = decode_entry((await shop.store.range(prefix=entries_prefix(service))).records[0].value)
        assert (entry.action, entry.details) == (AUDIT_ACTION, {"personal_data": "yes", "password_hashes": "no"})


async def test_sigterm_leaves_nothing(shop: Shop, target: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def terminate() -> None:
        assert signal.getsignal(signal.SIGTERM) is not signal.SIG_DFL
        signal.raise_signal(signal.SIGTERM)
        await asyncio.Event().wait()

    run_during_export(monkeypatch, terminate)
    with pytest.raises(ExportFailed, match="export_interrupted"):
        await command._export_until_stopped(dict.fromkeys(Service, shop.store), target, set())
    assert not list(target.parent.iterdir())


async def test_progress_shows_the_total(
    paid_shop: PaidShop, target: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    await buy(paid_shop, 1)
    monkeypatch.setattr(command, "_PROGRESS_INTERVAL_S", 0)
    await export(paid_shop.shop, target)
    assert set(re.findall(r"(\d+ of \d+) orders", capsys.readouterr().err)) == {"0 of 1", "1 of 1"}


async def test_full_disk_leaves_nothing(shop: Shop, target: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(files, "sync_file", Mock(side_effect=OSError(errno.ENOSPC, "No space left")))
    with pytest.raises(ExportFailed, match=r"No space left.*export_not_written"):
        await export(shop, target)
    assert not list(target.parent.iterdir())


async def test_existing_paths_are_left_alone(shop: Shop, target: Path) -> None:
    for link in (target, target.with_suffix(".incomplete")):
        link.symlink_to("elsewhere")
        with pytest.raises(ExportFailed, match="export_exists"):
            await export(shop, target)
        assert list(target.parent.iterdir()) == [link]
        link.unlink()


async def test_wrong_store_is_rejected_without_writing_to_it(split_shop: Shop, target: Path) -> None:
    with pytest.raises(ExportFailed, match="wrong_store"):
        await export_tables(dict.fromkeys(Service, split_shop.store), target, set())
    assert not (await split_shop.store.range(prefix="users/")).records
