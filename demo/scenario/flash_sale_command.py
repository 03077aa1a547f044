"""`python -m demo flash-sale`. All tools import this file, so it imports the sale only when that runs."""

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

_INTERRUPTED = 130  # the exit code of a program after Ctrl-C


@click.command("flash-sale", cls=Command)
@endpoints_option("users", Service.USERS)
@users_endpoints_option("users")
@click.option("--users-url", default=USERS_URL, show_default=True)
@click.option("--orders-url", default=ORDERS_URL, show_default=True)
@click.option("--units", type=click.IntRange(1, 10_000), default=500, show_default=True)
@click.option(
    "--seconds", type=click.FloatRange(0, 300), default=12.0, show_default=True,
    help="The time in which buyers ask for all units.",
)  # fmt: skip
@click.option(
    "--crowd-url", default="", help="The address of the pages. A crowd then overloads them for a minute first."
)
@click.option("--with-parent", is_flag=True, hidden=True)
def flash_sale(endpoints: str, users_endpoints: str, with_parent: bool, **options: Any) -> None:
    """Sell a new product to more buyers than there are units, as a test.

    Kill the store's leader meanwhile: no unit is sold twice, and no order is lost. The command prints its progress as
    one JSON object a line. The last one has the state "done" or "failed".

    It creates accounts, a product and orders, so never run it against a real shop. Start the services with
    --trusted-proxy 127.0.0.1. Otherwise all buyers have one address, and their registrations are throttled.
    """
    sys.exit(uvloop.run(_run(users_endpoints or endpoints, options, with_parent=with_parent)))


async def _run(endpoints: str, options: dict[str, Any], *, with_parent: bool) -> int:
    """Run a sale until its end or a signal. With `with_parent`, also stop if standard input ends. Returns the exit
    code."""
    from demo.scenario.flash_sale import FlashSale, SaleOptions

    stop = install_stop_signals()
    if with_parent:
        stop_with_parent(asyncio.get_running_loop(), stop)
    async with kvstore.connect(endpoints) as store, aiohttp.ClientSession() as session:
        sale = FlashSale(store, session, SaleOptions(**options), lambda now: click.echo(msgspec.json.encode(now)))
        running, stopping = asyncio.create_task(sale.run()), asyncio.create_task(stop.wait())
        await asyncio.wait((running, stopping), return_when=asyncio.FIRST_COMPLETED)
        stopping.cancel()
        if running.cancel():
            await asyncio.wait([running])
            return _INTERRUPTED
        return 0 if running.result().state == "done" else 1
