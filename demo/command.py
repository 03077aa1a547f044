"""`python -m demo`: the commands. Each imports its code only when it runs."""

from __future__ import annotations

import asyncio
import sys
from pathlib import Path
from typing import Any

import click
import uvloop

from demo.run import run
from demo.sandbox import SANDBOX_PORT, SANDBOX_URL
from demo.scenario.flash_sale_command import flash_sale
from services.shared.command_line import INSECURE_HELP, Command, endpoints_option, users_endpoints_option
from services.shared.local_shop import ORDERS_URL, USERS_URL
from services.shared.store.owners import Service


@click.group(context_settings={"help_option_names": ["-h", "--help"]})
def main() -> None:
    """Show and test the shop. Never use these commands with a real shop."""


main.command_class = Command
main.add_command(run)
main.add_command(flash_sale)


@main.command("sandbox-psp")
@click.option("--host", default="127.0.0.1", show_default=True)
@click.option("--port", type=click.IntRange(0, 65535), default=SANDBOX_PORT, show_default=True)
@click.option("--insecure", is_flag=True, help=INSECURE_HELP)
@click.option("--data-dir", type=click.Path(path_type=Path), default="data/sandbox-psp", show_default=True)
@click.option(
    "--webhook-url", envvar="SANDBOX_PSP_WEBHOOK_URL", default="", help="Address for webhooks. Default: send none."
)
@click.option("--public-url", default="", help="Address for customers, if it differs from the one for requests.")
@click.option("--seed", type=int, default=0, show_default=True, help="Seed for random failures.")
@click.option(
    "--failure", "rates", multiple=True, metavar="KIND=RATE",
    help="Rate of a kind of random failure, such as timeout_after=0.05. May be repeated.",
)  # fmt: skip
def sandbox_psp(**options: Any) -> None:
    """Run a payment provider for tests. It moves no real money, and fails on demand.

    Requests must send the key in SANDBOX_PSP_API_KEY. Webhooks are signed with SANDBOX_PSP_WEBHOOK_SECRETS. If these
    are not set, the first process that needs them makes files for them in data/secrets.
    """
    from demo.sandbox.process import run_command

    run_command(**options)


@main.command()
@endpoints_option("orders")
@users_endpoints_option("users")
@click.option("--products", type=click.IntRange(0, 99_999), default=5000, show_default=True)
@click.option("--users", type=click.IntRange(0, 1_000_000), default=2000, show_default=True)
@click.option("--seed", type=int, default=1, show_default=True, help="The same seed gives the same data.")
@click.option("--json", "as_json", is_flag=True, help="Print only a summary, as one JSON object.")
def seed(endpoints: str, users_endpoints: str, products: int, users: int, seed: int, as_json: bool) -> None:
    """Load test data: a catalogue with images, and customers. A shop without tables of tax and shipping also gets
    those of a shop in Germany, and the coupons WELCOME10 and FIVE.

    It writes products with the access key of the order service (--endpoints). It writes accounts with the access key of
    the user service (--users-endpoints), and needs USERS_MASTER_KEY for them.

    Existing products and accounts stay as they are. Only if one of these products has no image, it gets one. So you
    can run the command again, for example after an interrupted run.

    All these customers have the password in SEED_PASSWORD. They share one, because hashing a password is slow on
    purpose. If it is not set, the command makes one, keeps it in data/secrets, and prints it.
    """
    from demo.seed.command import run_seed
    from services.shared.private_files import load_secret

    uvloop.run(
        run_seed(endpoints, users_endpoints or endpoints, products, users, seed, load_secret("SEED_PASSWORD"), as_json)
    )


@main.command()
@click.option("--users-url", default=USERS_URL, show_default=True)
@click.option("--orders-url", default=ORDERS_URL, show_default=True)
@click.option("--psp-url", default=SANDBOX_URL, show_default=True, help="Address of the sandbox payment provider.")
@click.option("--data-dir", default="data", show_default=True, help="The --data-dir of `kvstore dev`.")
@click.option(
    "--redis", default="", metavar="HOST:PORT", help="The address of `kvstore redis`, to be printed at the end."
)
@click.option(
    "--pages-url", default="", help="The address of the pages. With it, the scenario also loads test products."
)
@click.option("--console-url", default="", help="The address of `kvstore console`, to be printed at the end.")
@click.option("--stay", is_flag=True, help="Keep running after the scenario, until Ctrl-C.")
@click.option("--json", "as_json", is_flag=True, help="Print only the measured times, as one JSON object.")
def scenario(
    users_url: str,
    orders_url: str,
    psp_url: str,
    data_dir: str,
    redis: str,
    pages_url: str,
    console_url: str,
    stay: bool,
    as_json: bool,
) -> None:
    """Play the scenario that `make run` shows.

    It places an order, kills the store's leader and places another order. Then it pays an order, ships it,
    refunds a part and takes a return. It needs all that `make run` starts, and finds the stores and their access keys
    in --data-dir.
    """
    from demo.scenario.scenario import run_demo

    running = run_demo(
        users_url, orders_url, psp_url, data_dir,
        redis=redis, pages_url=pages_url, console_url=console_url, stay=stay, as_json=as_json,
    )  # fmt: skip
    sys.exit(asyncio.run(running))


@main.command()
@endpoints_option("users", Service.USERS)
@users_endpoints_option("users")
@click.option("--users-url", "users_urls", multiple=True, default=[USERS_URL], show_default=True)
@click.option(
    "--orders-url", "orders_urls", multiple=True, default=[ORDERS_URL], show_default=True,
    help="May be repeated, if there are several processes: each request goes to a random one.",
)  # fmt: skip
@click.option(
    "--shoppers", type=click.IntRange(1, 2000), default=50, show_default=True, help="Customers at the same time."
)
@click.option("--minutes", type=click.FloatRange(0.01, 24 * 60), default=1.0, show_default=True)
@click.option(
    "--rate", type=click.FloatRange(0, 10_000), default=0.0, show_default="as fast as they can",
    help="New visits in a second.",
)  # fmt: skip
@click.option("--seed", type=int, default=1, show_default=True, help="Seed for what the customers and staff do.")
@click.option(
    "--accounts", type=click.IntRange(1, 10_000), default=50, show_default=True,
    help="Accounts, which the customers share.",
)  # fmt: skip
@click.option(
    "--hot-products", type=click.IntRange(1, 99), default=20, show_default=True, help="Products that all of them buy."
)
@click.option(
    "--stock", type=click.IntRange(0, 1_000_000), default=30, show_default=True,
    help="Units of each of these products at the start.",
)  # fmt: skip
@click.option("--json", "as_json", is_flag=True, help="Print only the report, as one JSON object.")
def shoppers(endpoints: str, users_endpoints: str, as_json: bool, **options: Any) -> None:
    """Simulate customers and staff, as a test.

    They use running services over HTTP. The command checks every response. At the end it reads all acknowledged orders
    again, and checks that none is lost. It creates accounts, products and orders, so never run it against a real shop.
    It uses only the store of the user service, to create an account for staff as `create-staff` does.

    The customers share a few accounts. For more than some minutes, start the services with --customer-kib-per-day 0,
    and the order service and the auditor with --declined-cards 0. Otherwise the accounts reach their limits.
    """
    from demo.shoppers.command import run_shoppers
    from demo.shoppers.simulation import Options

    sys.exit(uvloop.run(run_shoppers(users_endpoints or endpoints, Options(**options), as_json)))
