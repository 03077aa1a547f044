"""`python -m demo shoppers`: runs a simulation, shows its progress, and prints a report."""

from __future__ import annotations

import asyncio
import secrets
import time
from typing import Final

import msgspec
from msgspec import Struct
from rich.console import Console
from rich.progress import BarColumn, Progress, TextColumn, TimeRemainingColumn
from rich.table import Table

import kvstore
from demo.shoppers.client import RetryTimeout, UnexpectedResponse
from demo.shoppers.simulation import Options, Simulation, StaffCredentials
from demo.shoppers.tally import EndpointStatistics, Tally
from services.shared.auth.tokens import Role
from services.users.service import create_staff

STAFF_EMAIL: Final = "shoppers-staff@example.com"
_REFRESH_INTERVAL_S: Final = 0.25
_WIDTH: Final = 120  # table width when the output is not a terminal


class ShoppersReport(Struct, frozen=True, kw_only=True):
    """The `--json` output.

    `problems` counts failed requests by problem code or network error. `errors` counts service errors, and `stories`
    describes the first hundred.
    """

    passed: bool
    seed: int
    lasted_s: float
    visits: int
    orders_placed: int
    orders_read_back: int
    requests: int
    outcomes: dict[str, int]
    problems: dict[str, int]
    endpoints: list[EndpointStatistics]
    errors: int
    stories: list[str]


async def run_shoppers(endpoints: str, options: Options, as_json: bool) -> int:
    """Run a simulation, print its report and return the exit code, which is 0 if no errors were found."""
    console = Console(stderr=as_json, highlight=False)
    credentials = await create_staff_account(endpoints)
    started_at = time.monotonic()
    try:
        async with Simulation.open(options, credentials) as simulation:
            started_at = time.monotonic()
            progress_task = asyncio.create_task(_show_progress(console, simulation, started_at))
            try:
                await simulation.run()
                duration_s = time.monotonic() - started_at
                checked_count = await simulation.read_back()
            finally:
                progress_task.cancel()
                await asyncio.gather(progress_task, return_exceptions=True)
    except (RetryTimeout, UnexpectedResponse) as error:
        console.print(f"[red]✗[/] the simulation failed: {error}", soft_wrap=True)
        return 1
    report = build_report(simulation, duration_s, checked_count)
    if as_json:
        print(msgspec.json.encode(report).decode(), flush=True)
    else:
        show_report(console, report)
    return 0 if report.passed else 1


async def create_staff_account(endpoints: str) -> StaffCredentials:
    """Create the simulation's staff account, or reset its password. Raises `KvError`.

    It needs the admin role to enable invoicing and to refund bank transfers as store credit.
    """
    credentials = StaffCredentials(STAFF_EMAIL, secrets.token_urlsafe(18))
    async with kvstore.connect(endpoints) as store:
        await create_staff(store, credentials.email, credentials.password, "Staff", 40, Role.ADMIN, replace=True)
    return credentials


def build_report(simulation: Simulation, duration_s: float, orders_read_back: int) -> ShoppersReport:
    tally = simulation.tally
    return ShoppersReport(
        passed=not tally.error_count,
        seed=simulation.options.seed,
        lasted_s=round(duration_s, 1),
        visits=sum(count for outcome, count in tally.outcomes.items() if not outcome.startswith("(")),
        orders_placed=len(simulation.ledger.orders),
        orders_read_back=orders_read_back,
        requests=tally.requests,
        outcomes=dict(tally.outcomes.most_common()),
        problems=tally.problems(),
        endpoints=tally.endpoints(),
        errors=tally.error_count,
        stories=tally.error_messages,
    )


def show_report(console: Console, report: ShoppersReport) -> None:
    if not console.is_terminal:
        console.width = _WIDTH
    endpoints = Table("endpoint", title="Responses", title_justify="left", box=None, pad_edge=False)
    for column in ("requests", "p50 ms", "p99 ms", "longest"):
        endpoints.add_column(column, justify="right")
    endpoints.add_column("responses")
    for stats in report.endpoints:
        responses = ", ".join(f"{count} {outcome}" for outcome, count in stats.responses.items())
        figures = (stats.p50_ms, stats.p99_ms, stats.longest_ms)
        endpoints.add_row(stats.endpoint, str(stats.requests), *(f"{figure:.1f}" for figure in figures), responses)
    outcomes = Table("outcome", title="Visits", title_justify="left", box=None, pad_edge=False)
    outcomes.add_column("count", justify="right")
    for outcome, count in report.outcomes.items():
        outcomes.add_row(outcome, str(count))
    console.print(endpoints, "", outcomes, "")
    for message in report.stories:
        console.print(f"✗ {message}", markup=False, style="red", soft_wrap=True)
    mark = "[green]✓[/]" if report.passed else "[red]✗[/]"
    console.print(
        f"{mark} {report.visits} visits and {report.requests} requests in {report.lasted_s:.0f} s, seed {report.seed}; "
        f"{report.orders_placed} orders placed, {report.orders_read_back} checked at the end; {report.errors} errors",
        soft_wrap=True,
    )


async def _show_progress(console: Console, simulation: Simulation, started_at: float) -> None:
    total_s = 60 * simulation.options.minutes
    tally: Tally = simulation.tally
    columns = (BarColumn(), TimeRemainingColumn(), TextColumn("{task.description}"))
    with Progress(*columns, console=console, auto_refresh=False, disable=not console.is_terminal) as progress:
        bar = progress.add_task("", total=total_s)
        while True:
            elapsed_s = min(time.monotonic() - started_at, total_s)
            is_over = elapsed_s >= total_s and not simulation.visitors
            phase = "checking all orders" if is_over else f"{simulation.visitors} customers"
            orders = len(simulation.ledger.orders)
            text = f"{phase}, {orders} orders, {tally.requests} requests, {tally.error_count} errors"
            progress.update(bar, completed=elapsed_s, description=text)
            progress.refresh()
            await asyncio.sleep(_REFRESH_INTERVAL_S)
