"""The command line of `kvstore-shop demo`, or `python -m demo`. Most commands import their code lazily."""

from __future__ import annotations

import asyncio
import sys
from pathlib import Path
from typing import Any

import click
import uvloop

from demo.launch import stores_option
from demo.run import find_procfile, run_procfile
from demo.sandbox import SANDBOX_PORT, SANDBOX_URL
from demo.scenario.flash_sale_command import flash_sale
from services.shared.command_line import INSECURE_HELP, ServiceCommand, endpoints_option, users_endpoints_option
from services.shared.local_shop import ORDERS_URL, USERS_URL
from services.shared.store.owners import Service


@click.group(cls=ServiceCommand, invoke_without_command=True, context_settings={"help_option_names": ["-h", "--help"]})
@stores_option
@click.option(
    "--procfile", type=click.Path(exists=True, dir_okay=False, path_type=Path), default=find_procfile(),
    show_default=True, help="The processes to run.",
)  # fmt: skip
def main(stores: int, procfile: Path) -> None:
    """Run three nodes and a demo shop until you press Ctrl-C.

    The shop is at http://127.0.0.1:8000, and its data is in ./data. The commands below are test tools. Never run them
    against a production shop.
    """
    run_procfile(procfile, stores)


main.add_command(flash_sale)


@main.command("sandbox-psp")
@click.option("--host", default="127.0.0.1", show_default=True)
@click.option("--port", type=click.IntRange(0, 65535), default=SANDBOX_PORT, show_default=True)
@click.option("--insecure", is_flag=True, help=INSECURE_HELP)
@click.option("--data-dir", type=click.Path(path_type=Path), default="data/sandbox-psp", show_default=True)
@click.option(
    "--webhook-url",
    envvar="SANDBOX_PSP_WEBHOOK_URL",
    default="",
    help="URL to send webhooks to. Default: none are sent.",
)
@click.option("--public-url", default="", help="Customer-facing URL, if different from the API URL.")
@click.option("--seed", type=int, default=0, show_default=True, help="Seed for random failures.")
@click.option(
    "--failure", "rates", multiple=True, metavar="KIND=RATE",
    help="Probability of a failure type, such as timeout_after=0.05. May be repeated.",
)  # fmt: skip
def sandbox_psp(**options: Any) -> None:
    """Run a fake payment provider with failure injection. No real money is moved.

    Requests must authenticate with SANDBOX_PSP_API_KEY. Webhooks are signed with SANDBOX_PSP_WEBHOOK_SECRETS. If unset,
    both are generated on first use and saved in data/secrets.
    """
    from demo.sandbox.process import run_command

    run_command(**options)


@main.command()
@endpoints_option("orders")
@users_endpoints_option("users")
@click.option("--products", type=click.IntRange(0, 99_999), default=5000, show_default=True)
@click.option("--users", type=click.IntRange(0, 1_000_000), default=2000, show_default=True)
@click.option("--seed", type=int, default=1, show_default=True, help="Random seed for the generated data.")
@click.option("--json", "as_json", is_flag=True, help="Print only a summary, as one JSON object.")
def seed(endpoints: str, users_endpoints: str, products: int, users: int, seed: int, as_json: bool) -> None:
    """Load test data: products with images, and customers.

    If the shop has no tax and shipping tables, example tables for Germany are added, along with the coupons WELCOME10
    and FIVE.

    Products are written with the order service's access key (--endpoints). Accounts are written with the user service's
    access key (--users-endpoints), and require USERS_MASTER_KEY.

    The command is safe to rerun. Existing products and accounts are left unchanged, except that missing images are
    added to the test products.

    Because password hashing is slow, all customers share the password in SEED_PASSWORD. If unset, it is generated,
    saved in data/secrets and printed.
    """
    from demo.seed.command import run_seed
    from services.shared.private_files import load_secret

    uvloop.run(
        run_seed(endpoints, users_endpoints or endpoints, products, users, seed, load_secret("SEED_PASSWORD"), as_json)
    )


@main.command()
@click.option("--users-url", default=USERS_URL, show_default=True)
@click.option("--orders-url", default=ORDERS_URL, show_default=True)
@click.option("--psp-url", default=SANDBOX_URL, show_default=True, help="URL of the sandbox payment provider.")
@click.option("--data-dir", default="data", show_default=True, help="The --data-dir of `kvstore dev`.")
@click.option("--redis", default="", metavar="HOST:PORT", help="Address of `kvstore redis`, printed at the end.")
@click.option("--pages-url", default="", help="Storefront URL. If set, test products are loaded too.")
@click.option("--console-url", default="", help="URL of `kvstore console`, printed at the end.")
@click.option("--stay", is_flag=True, help="Keep running after the scenario, until Ctrl-C.")
@click.option("--json", "as_json", is_flag=True, help="Print only the timings, as one JSON object.")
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
    """Run the walkthrough that the demo prints.

    Places an order, kills the store's leader and places another. Then takes an order through payment, shipping, a
    partial refund and a return. Requires the demo's processes, and reads the store addresses and access keys from
    --data-dir.
    """
    from demo.scenario.scenario import run_demo

    demo = run_demo(
        users_url, orders_url, psp_url, data_dir,
        redis=redis, pages_url=pages_url, console_url=console_url, stay=stay, as_json=as_json,
    )  # fmt: skip
    sys.exit(asyncio.run(demo))


@main.command()
@endpoints_option("users", Service.USERS)
@users_endpoints_option("users")
@click.option("--users-url", "users_urls", multiple=True, default=[USERS_URL], show_default=True)
@click.option(
    "--orders-url", "orders_urls", multiple=True, default=[ORDERS_URL], show_default=True,
    help="May be repeated to spread requests randomly over several processes.",
)  # fmt: skip
@click.option(
    "--shoppers", type=click.IntRange(1, 2000), default=50, show_default=True, help="Number of concurrent customers."
)
@click.option("--minutes", type=click.FloatRange(0.01, 24 * 60), default=1.0, show_default=True)
@click.option(
    "--rate", type=click.FloatRange(0, 10_000), default=0.0, show_default="unlimited",
    help="New visits per second.",
)  # fmt: skip
@click.option("--seed", type=int, default=1, show_default=True, help="Random seed for customer and staff behaviour.")
@click.option(
    "--accounts", type=click.IntRange(1, 10_000), default=50, show_default=True,
    help="Number of accounts shared among the customers.",
)  # fmt: skip
@click.option(
    "--hot-products",
    type=click.IntRange(1, 99),
    default=20,
    show_default=True,
    help="Number of products that the customers buy.",
)
@click.option(
    "--stock", type=click.IntRange(0, 1_000_000), default=30, show_default=True,
    help="Initial stock of each product.",
)  # fmt: skip
@click.option("--json", "as_json", is_flag=True, help="Print only the report, as one JSON object.")
def shoppers(endpoints: str, users_endpoints: str, as_json: bool, **options: Any) -> None:
    """Test a running shop with simulated customers and staff.

    Every HTTP response is validated, and all acknowledged orders are read back at the end to check that none was lost.
    This creates accounts, products and orders, so never run it against a production shop. Direct store access is needed
    only to create a staff account, as `create-staff` does.

    The customers share a few accounts, which soon hit per-account limits. For runs longer than a few minutes, start the
    services with --customer-kib-per-day 0, and the order service and the auditor with --declined-cards 0.
    """
    from demo.shoppers.command import run_shoppers
    from demo.shoppers.simulation import Options

    sys.exit(uvloop.run(run_shoppers(users_endpoints or endpoints, Options(**options), as_json)))
