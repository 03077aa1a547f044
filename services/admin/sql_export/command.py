"""`python -m services export-tables`: checks both stores, records the export in their audit logs, and runs it."""

from __future__ import annotations

import asyncio
import signal
from collections.abc import Mapping, Set
from pathlib import Path
from typing import Final

import click
import msgspec
from msgspec import Struct

import kvstore
from services.admin.audit.findings import Findings
from services.admin.audit.view import EXPIRED_REVISION_ADVICE, View
from services.admin.sql_export import rows, tables
from services.admin.sql_export.files import Files, open_tables, staged_directory, write_load_scripts
from services.admin.sql_export.tables import Sensitive
from services.orders.migrations import MIGRATIONS as ORDER_MIGRATIONS
from services.shared.options import print_result
from services.shared.private_files import replace_file
from services.shared.store.audit_log import OPERATOR, AuditLog
from services.shared.store.connecting import connect_command
from services.shared.store.ids import Timestamp, now_ms, timestamp
from services.shared.store.owners import Service, use_reserve
from services.shared.store.personal_data import personal_data, shop_keys_key
from services.shared.store.records import encode
from services.users.migrations import MIGRATIONS as USER_MIGRATIONS
from services.users.records import NOBODY

AUDIT_ACTION: Final = "export_tables"
_PROGRESS_INTERVAL_S: Final = 5.0  # shows that the command is alive without flooding a log

Stores = Mapping[Service, kvstore.Client]


class ExportFailed(click.ClickException):
    def __init__(self, code: str, message: str) -> None:
        super().__init__(f"{message} [{code}]")
        self.code = code


class Manifest(Struct, frozen=True):
    """The contents of `manifest.json`. `rows` is the number of rows by table."""

    version: str
    started_at: Timestamp
    revisions: dict[Service, int]
    included: list[Sensitive]
    rows: dict[str, int]


async def run_export(endpoints: str, users_endpoints: str, directory: Path, included: Set[Sensitive]) -> None:
    async with (
        connect_command(endpoints, ORDER_MIGRATIONS) as orders_store,
        # KVSTORE_CLUSTER_FILE names a single file, which cannot match two clusters.
        kvstore.connect(users_endpoints or endpoints, update_cluster_file=False) as users_store,
    ):
        await USER_MIGRATIONS.check(users_store)
        stores = {Service.ORDERS: orders_store, Service.USERS: users_store}
        manifest = await _export_until_stopped(stores, directory, included)
    print_result(f"Exported {_format_counts(manifest.rows)} to {directory}.")


async def _export_until_stopped(stores: Stores, directory: Path, included: Set[Sensitive]) -> Manifest:
    """Cancel the export on SIGTERM, as on Ctrl-C, so that it deletes the personal data that it has written."""
    loop = asyncio.get_running_loop()
    export = asyncio.create_task(export_tables(stores, directory, included))
    loop.add_signal_handler(signal.SIGTERM, export.cancel)
    try:
        return await export
    except asyncio.CancelledError:
        raise ExportFailed("export_interrupted", "Interrupted, so nothing was exported. Run it again.") from None
    finally:
        loop.remove_signal_handler(signal.SIGTERM)


async def export_tables(stores: Stores, directory: Path, included: Set[Sensitive]) -> Manifest:
    """Create `directory` with a complete export. Raises `ExportFailed` or `KvError`."""
    await _check_stores(stores)
    try:
        with staged_directory(directory) as staging:
            await _record_export(stores, included)
            started_at = timestamp(now_ms())
            findings = Findings()
            views = await _open_views(stores, findings)
            order_count = await views[Service.ORDERS].count(rows.ORDERS)
            with open_tables(staging, included) as files:
                progress = asyncio.create_task(_show_progress(files, order_count))
                try:
                    await _write_tables(stores, views, files, included)
                finally:
                    progress.cancel()
            _require_readable(findings)
            revisions = {service: view.revision for service, view in views.items()}
            manifest = Manifest(kvstore.__version__, started_at, revisions, sorted(included), _count_rows(files))
            write_load_scripts(staging)
            replace_file(staging / "manifest.json", msgspec.json.format(encode(manifest)) + b"\n")
    except kvstore.KvError as error:
        if error.code != "revision_compacted":
            raise
        raise ExportFailed(error.code, f"The export outlasted the store's history. {EXPIRED_REVISION_ADVICE}") from None
    except FileExistsError as error:
        raise ExportFailed("export_exists", f"{error.filename} exists. Delete it, or choose another name.") from None
    except OSError as error:
        advice = "Choose a place where this user may create a directory, with enough free space."
        raise ExportFailed("export_not_written", f"Cannot write {directory}: {error.strerror}. {advice}") from None
    return manifest


async def _check_stores(stores: Stores) -> None:
    for service, store in stores.items():
        # Check this first, because `poll` would generate new keys in the wrong store.
        if await store.get(shop_keys_key(service)) is None:
            raise ExportFailed(
                "wrong_store",
                f"The {service} service has never run on this store. Pass the order service's store as --endpoints, "
                "and the user service's as --users-endpoints.",
            )
        await personal_data(store, service).poll()
    if personal_data(stores[Service.USERS], Service.USERS).are_locked:
        raise ExportFailed(
            "erasures_not_replayed",
            "The store was restored from a backup, which may contain people who have since been erased. Start the "
            "user service on it with the current list of erased accounts, and try again.",
        )


async def _record_export(stores: Stores, included: Set[Sensitive]) -> None:
    """Write both audit log entries. They may use the reserve, so that a full store does not lock its owner in."""
    details = {kind.name.lower(): "yes" if kind in included else "no" for kind in Sensitive}
    for service, store in stores.items():
        entry = await AuditLog(store, service).puts(AUDIT_ACTION, OPERATOR, NOBODY, details)
        await store.txn(success=[*entry, use_reserve(service)])


async def _open_views(stores: Stores, findings: Findings) -> dict[Service, View]:
    views: dict[Service, View] = {}
    for service in (Service.ORDERS, Service.USERS):  # in this order, so that every order's customer is known
        revision = (await stores[service].range(shop_keys_key(service), keys_only=True)).revision
        views[service] = View(stores[service], revision, findings)
    return views


async def _write_tables(stores: Stores, views: Mapping[Service, View], files: Files, included: Set[Sensitive]) -> None:
    erased_accounts: set[int] = set()
    for service, view in views.items():
        erased_accounts |= await rows.read_erased_accounts(view, service)

    accounts = rows.AccountRows(files, stores[Service.USERS], views[Service.USERS], erased_accounts)
    await accounts.write_customers(decrypts=bool(included))
    await accounts.write_credit()
    shop_key = None
    if Sensitive.PERSONAL_DATA in included:
        await accounts.write_addresses()
        shop_key = await personal_data(stores[Service.ORDERS], Service.ORDERS).shop_key()
    await rows.write_catalogue(files, views[Service.ORDERS])
    in_flight = await rows.write_orders(files, views[Service.ORDERS], views[Service.USERS], erased_accounts, shop_key)
    await rows.write_stock(files, views[Service.ORDERS], in_flight)


def _require_readable(findings: Findings) -> None:
    if findings.total:
        # A record may contain control characters, which must not reach the terminal.
        listing = "".join(f"  {violation.key!a}: {violation.found!a}\n" for violation in findings.violations)
        raise ExportFailed(
            "unreadable",
            f"Nothing was exported, because of unreadable records ({findings.total:,} in total):\n{listing}"
            "Repair them from a backup, and check the result with `python -m services audit`.",
        )


async def _show_progress(files: Files, order_count: int) -> None:
    while True:
        await asyncio.sleep(_PROGRESS_INTERVAL_S)
        row_count = sum(_count_rows(files).values())
        orders_done = files[tables.ORDERS].row_count
        click.echo(f"Written so far: {orders_done:,} of {order_count:,} orders, {row_count:,} rows in all", err=True)


def _count_rows(files: Files) -> dict[str, int]:
    return {table.name: file.row_count for table, file in files.items()}


def _format_counts(counts: Mapping[str, int]) -> str:
    main_tables = (tables.CUSTOMERS, tables.PRODUCTS, tables.ORDERS)
    listing = ", ".join(f"{counts[table.name]:,} {table.name}" for table in main_tables)
    return f"{sum(counts.values()):,} rows ({listing})"
