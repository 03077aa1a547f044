"""`python -m services audit`: runs the auditor and prints its report."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Sequence
from contextlib import nullcontext
from functools import partial
from typing import Final

import aiohttp
import click
import msgspec
from rich.console import Console
from rich.progress import BarColumn, Progress, TaskProgressColumn, TextColumn, TimeRemainingColumn
from rich.table import Column, Table
from rich.text import Text

import kvstore
from services.admin.audit.findings import CODES
from services.admin.audit.run import CannotAudit, Report, audit
from services.orders.providers.loading import ProviderFactory
from services.orders.providers.provider import Books, Provider, ProviderUnknown
from services.shared.command_line import describe_error
from services.shared.http.connections import create_connector
from services.shared.store.connecting import connect_service
from services.shared.store.owners import Service

EXIT_CLEAN = 0
EXIT_VIOLATIONS = 1
EXIT_ERROR = 2
_CELL_WIDTH_MAX: Final = 90  # longer cells are wrapped
_UNBOUNDED_WIDTH: Final = 100_000  # avoids truncation when the output is not a terminal


async def run_audit(
    endpoints: str, users_endpoints: str, providers: Sequence[ProviderFactory], *, as_json: bool, declined_cards: int
) -> int:
    """Print the audit report and return the exit code. `users_endpoints` is empty if the services share a store."""
    try:
        users_client = kvstore.connect(users_endpoints, update_cluster_file=False) if users_endpoints else None
        async with (
            connect_service(endpoints, Service.ORDERS, is_command=True) as store,
            users_client or nullcontext(store) as users_store,
            aiohttp.ClientSession(connector=create_connector()) as session,
        ):
            await require_both_services(store, users_store)
            books = [_require_books(open_provider(session)) for open_provider in providers]
            console = Console(stderr=True)
            columns = (TextColumn("{task.description}"), BarColumn(), TaskProgressColumn(), TimeRemainingColumn())
            with Progress(*columns, console=console, transient=True, disable=not console.is_terminal) as bar:
                report = await audit(
                    store,
                    books,
                    partial(_show_stage, bar) if console.is_terminal else None,
                    users_store=users_store,
                    declined_cards=declined_cards,
                )
    except (kvstore.KvError, CannotAudit, ProviderUnknown, ValueError) as error:
        click.echo(f"Cannot audit: {describe_error(error)}", err=True)
        return EXIT_ERROR
    if as_json:
        click.echo(msgspec.json.format(msgspec.json.encode(report)).decode())
    else:
        print_report(report)
    return EXIT_CLEAN if report.is_clean else EXIT_VIOLATIONS


def _show_stage(bar: Progress, stage: str, done: int, total: int) -> None:
    """Update the progress bar. Each stage gets a new task, so that its time estimate is its own."""
    description = f"Auditing {stage}"
    if bar.tasks and bar.tasks[0].description != description:
        bar.remove_task(bar.task_ids[0])
    if not bar.tasks:
        bar.add_task(description, total=total or None)
    bar.update(bar.task_ids[0], completed=done)


async def require_both_services(orders_store: kvstore.Client, users_store: kvstore.Client) -> None:
    """Raise `CannotAudit` if a service's records are missing, so that a wrong URL cannot produce a clean report."""
    has_orders, has_users = [
        bool((await store.range(prefix=service.prefix, limit=1, keys_only=True)).records)
        for store, service in ((orders_store, Service.ORDERS), (users_store, Service.USERS))
    ]
    if has_orders != has_users or not (has_orders or users_store is orders_store):
        raise CannotAudit(
            f"the {'user' if has_orders else 'order'} service has no records in this store. If the services use "
            "separate stores, pass the order service's as --endpoints and the user service's as --users-endpoints"
        )


def print_checks() -> None:
    _print_table(("code", "invariant"), sorted(CODES.items()))


def print_report(report: Report) -> None:
    if report.violations:
        rows = [(violation.code, violation.key, violation.expected, violation.found) for violation in report.violations]
        _print_table(("violation", "at", "expected", "found"), rows)
        total = sum(report.counts.values())
        if total > len(report.violations):
            click.echo(f"The table above shows {len(report.violations)} of {total} violations. Totals:")
        _print_table(("violation", "count"), [(code, str(count)) for code, count in report.counts.items()])
    checked = ", ".join(f"{count:,} {kind}" for kind, count in report.checked.items())
    click.echo(f"Revision {report.revision:,} in {report.duration_s:.1f} s: {checked}.")
    if report.books_unsettled:
        click.echo(
            f"{report.books_unsettled} charges or refunds could not be compared with the books, because their orders "
            "kept changing."
        )
    books = "with the provider's books" if report.with_books else "without the provider's books"
    verdict = "no violations" if report.is_clean else f"{sum(report.counts.values())} VIOLATIONS"
    click.echo(f"{report.checks} checks, {books}: {verdict}.")


def _print_table(columns: Sequence[str], rows: Iterable[Sequence[str]]) -> None:
    table_columns = (Column(name, overflow="fold", max_width=_CELL_WIDTH_MAX) for name in columns)
    table = Table(*table_columns, box=None, pad_edge=False)
    for row in rows:
        # A record may contain control characters, which must not reach the terminal.
        table.add_row(*(Text(cell if cell.isprintable() else ascii(cell)[1:-1]) for cell in row))
    Console(width=None if sys.stdout.isatty() else _UNBOUNDED_WIDTH).print(table)


def _require_books(provider: Provider) -> Books:
    if not isinstance(provider, Books):
        raise CannotAudit(f"the provider {provider.method.name} does not implement `Books`")
    return provider
