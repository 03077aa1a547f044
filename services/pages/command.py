"""`python -m services.pages`: runs the pages for browsers."""

from __future__ import annotations

from functools import partial
from typing import Any

import click

from services.shared.command_line import Command, endpoints_option, serve, serving_options
from services.shared.local_shop import ORDERS_URL, USERS_URL
from services.shared.serving.serve import check_service_url, is_loopback


@click.command(cls=Command)
@endpoints_option("pages")
@serving_options(8000)
@click.option("--users-url", default=USERS_URL, show_default=True, help="Address of the user service.")
@click.option("--orders-url", default=ORDERS_URL, show_default=True, help="Address of the order service.")
@click.option("--public-url", default="", help="The address that browsers use, if a proxy stands in between.")
@click.option("--time-zone", default="", show_default="that of this machine", help="For example Europe/Berlin.")
@click.option("--console-url", default="", help="The address of `kvstore console`. Staff get a link to it.")
@click.option(
    "--demo", "demo_dir", default="", metavar="DIRECTORY",
    help="Let anybody on this machine kill nodes and start a flash sale. Name the --data-dir of `kvstore dev`.",
)  # fmt: skip
def main(
    users_url: str,
    orders_url: str,
    public_url: str,
    time_zone: str,
    console_url: str,
    demo_dir: str,
    **options: Any,
) -> None:
    """Run the pages for browsers: the shop and the back office.

    They need both services, and ask the store only for its status. To try them, type `make run`.

    \b
    Variables:
      KVSTORE_URL           the cluster with whose clock the pages compare their own
      KVSTORE_CLUSTER_FILE  a file that keeps its id
      PAGES_SECRET          encrypts the cookies. Default: a new file in data/secrets

    Start both services with --trusted-proxy and the address of this machine. Otherwise they take all visitors for one
    client.
    """
    from demo.page.demo_controls import DemoControls
    from services.pages.app import checked_site, create_app

    check_service_url("--users-url", users_url, options["insecure"])
    check_service_url("--orders-url", orders_url, options["insecure"])
    site = checked_site(users_url, orders_url, public_url, time_zone, console_url, is_demo=bool(demo_dir))
    if demo_dir and (not is_loopback(options["host"]) or options["workers"] > 1):
        raise click.UsageError("--demo lets anybody kill nodes. It needs --host 127.0.0.1, and only one worker")
    controls = partial(DemoControls, data_dir=demo_dir, users_url=site.users_url, orders_url=site.orders_url)
    serve("pages", partial(create_app, site=site, open_controls=controls if demo_dir else None), **options)
