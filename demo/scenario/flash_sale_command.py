"""`python -m demo flash-sale`. Every demo command loads this module, so the sale itself is imported lazily."""

from __future__ import annotations

import asyncio
import sys
from typing import Any

import aiohttp
import click
import msgspec
import uvloop

import kvstore
from services.shared.command_line import Command, endpoints_option, users_endpoints_option
from services.shared.local_shop import ORDERS_URL, USERS_URL
from services.shared.serving.serve import install_stop_signals, stop_with_parent
from services.shared.store.owners import Service

_EXIT_INTERRUPTED = 130  # conventional exit code after SIGINT


@click.command("flash-sale", cls=Command)
@endpoints_option("users", Service.USERS)
@users_endpoints_option("users")
@click.option("--users-url", default=USERS_URL, show_default=True)
@click.option("--orders-url", default=ORDERS_URL, show_default=True)
@click.option("--units", type=click.IntRange(1, 10_000), default=500, show_default=True)
@click.option(
    "--seconds", type=click.FloatRange(0, 300), default=12.0, show_default=True,
    help="Target time to sell out, in seconds.",
)  # fmt: skip
@click.option("--crowd-url", default="", help="Storefront URL. If set, it is flooded with visitors for a minute first.")
@click.option(
    "--retry-timeout", "retry_timeout_s", type=click.FloatRange(1, 3600), default=30.0, show_default=True,
    help="How long to retry each request, in seconds.",
)  # fmt: skip
@click.option("--with-parent", is_flag=True, hidden=True)
def flash_sale(endpoints: str, users_endpoints: str, with_parent: bool, **options: Any) -> None:
    """Simulate a flash sale in which demand exceeds stock.

    Try killing the store's leader during the sale: no unit is sold twice and no order is lost. Progress is printed as
    one JSON object per line, ending with the state "done" or "failed". A figure that is unknown is null.

    This creates accounts, a product and orders, so never run it against a production shop. Start the services with
    --trusted-proxy 127.0.0.1, or the buyers will share one IP address and their registrations will be throttled.
    """
    sys.exit(uvloop.run(_run(users_endpoints or endpoints, options, with_parent=with_parent)))


async def _run(endpoints: str, options: dict[str, Any], *, with_parent: bool) -> int:
    """Run a sale and return the exit code. Stop early on a signal or, if `with_parent` is set, when stdin closes."""
    from demo.scenario.flash_sale import FlashSale, SaleOptions

    stop = install_stop_signals()
    if with_parent:
        stop_with_parent(asyncio.get_running_loop(), stop)
    async with kvstore.connect(endpoints) as store, aiohttp.ClientSession() as session:
        sale = FlashSale(
            store, session, SaleOptions(**options), lambda progress: click.echo(msgspec.json.encode(progress))
        )
        sale_task = asyncio.create_task(sale.run())
        stop_task = asyncio.create_task(stop.wait())
        await asyncio.wait((sale_task, stop_task), return_when=asyncio.FIRST_COMPLETED)
        stop_task.cancel()
        if sale_task.cancel():
            await asyncio.wait([sale_task])
            return _EXIT_INTERRUPTED
        return 0 if sale_task.result().state == "done" else 1
