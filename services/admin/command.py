"""`python -m services.admin`: audit a shop, give access keys, load test data, or run the demo."""

from __future__ import annotations

import asyncio
import sys
from pathlib import Path
from typing import Any

import click
import uvloop

from demo.scenario.flash_sale_command import flash_sale
from services.orders.payments.declines import DECLINED_CARDS
from services.shared.command_line import (
    INSECURE_HELP,
    Command,
    endpoints_option,
    parsed_networks,
    users_endpoints_option,
)
from services.shared.local_shop import ORDERS_URL, SANDBOX_PORT, SANDBOX_URL, USERS_URL
from services.shared.options import drop_output, print_done
from services.shared.private_files import ADMIN
from services.shared.serving.serve import CannotServe
from services.shared.store.owners import Service


@click.group(context_settings={"help_option_names": ["-h", "--help"]})
def main() -> None:
    """Tools for operators and for tests. No service needs them to run."""


main.command_class = Command
main.add_command(flash_sale)


@main.command()
@endpoints_option("audit")
@users_endpoints_option("audit")
@click.option(
    "--psp-url", envvar="SANDBOX_PSP_URL", help="Also check the books of the sandbox provider at this address."
)
@click.option(
    "--provider",
    "providers",
    multiple=True,
    help="Also check the books of this payment provider: its name, or module:function. Repeat it for several.",
)
@click.option(
    "--declined-cards", type=click.IntRange(0), default=DECLINED_CARDS, show_default=True,
    help="The limit with which the order service runs. 0: no limit.",
)  # fmt: skip
@click.option("--json", "as_json", is_flag=True, help="Print the result as one JSON object.")
@click.option("--list-checks", is_flag=True, help="List the checks, and run none.")
def audit(
    endpoints: str,
    users_endpoints: str,
    psp_url: str | None,
    providers: tuple[str, ...],
    declined_cards: int,
    as_json: bool,
    list_checks: bool,
) -> None:
    """Check all orders, payments, stock and accounts.

    The auditor checks that all records of both services agree with each other. The shop may be in use meanwhile: the
    auditor reads each store as it was at one revision.

    Exit codes: 0 no violation; 1 violations, which are printed; 2 the audit failed.
    """
    from services.admin.audit.command import COULD_NOT, print_checks, run_audit
    from services.orders.providers.loading import load_providers

    try:
        if list_checks:
            print_checks()
            return
        names = (*providers, "sandbox") if psp_url else providers
        opened = load_providers(names, psp_url or SANDBOX_URL) if names else ()
        sys.exit(
            uvloop.run(run_audit(endpoints, users_endpoints, opened, as_json=as_json, declined_cards=declined_cards))
        )
    except (CannotServe, OSError) as error:  # the usual exit code 1 would mean violations
        drop_output()
        click.ClickException(str(error)).show()
        sys.exit(COULD_NOT)


@main.command("reconcile-credit")
@endpoints_option("audit")
@users_endpoints_option("users")
@click.option("--apply", is_flag=True, help="Make the changes, and open store credit. Without this, only print them.")
def reconcile_credit(endpoints: str, users_endpoints: str, apply: bool) -> None:
    """Make store credit agree with the orders, after a restore.

    It reads the orders with the access key of the auditor (--endpoints). It writes the credit with the access key of
    the user service (--users-endpoints). The shop may be in use meanwhile, and you can run the command again.
    """
    from services.admin.reconcile_credit import run_reconciliation

    uvloop.run(run_reconciliation(endpoints, users_endpoints, apply=apply))


@main.command("check-provider")
@click.argument("provider")
@click.option("--card", default="", help="The token of a test card that succeeds, if the provider takes tokens.")
@click.option("--declined-card", default="", help="The token of a test card that is declined.")
@click.option("--amount", type=click.IntRange(4), default=1000, show_default=True, help="Each payment, in minor units.")
@click.option("--currency", default="EUR", show_default=True, help="The currency of the payments.")
@click.option("--psp-url", envvar="SANDBOX_PSP_URL", default=SANDBOX_URL, help="Address of the sandbox provider.")
def check_provider(provider: str, psp_url: str, card: str, declined_card: str, **options: Any) -> None:
    """Test the adapter of a payment provider.

    PROVIDER is a name, or module:function. The tests make about 15 payments, so use a test account. If a payment needs
    a customer, its address is printed, and you pay there.

    Exit codes: 0 the adapter keeps the contract; 1 it does not.
    """
    from services.admin.check_provider import run_checks
    from services.orders.providers.loading import load_providers

    options |= {"token": card, "declined_token": declined_card}
    sys.exit(0 if uvloop.run(run_checks(load_providers([provider], psp_url)[0], **options)) else 1)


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
@endpoints_option(ADMIN)
@click.argument("programs", nargs=-1, metavar="[PROGRAM]…")
@click.option(
    "--secrets", "directory", type=click.Path(file_okay=False, path_type=Path), metavar="DIRECTORY",
    help="Prove the keys by secrets, and not by certificates. Each is in a private file here, with the name of its "
    "program. The file is made if it is missing. A URL names it: kvstore://host:port?secret_file=FILE",
)  # fmt: skip
@click.option("--drop-old", is_flag=True, help="Take away the rights that only older versions needed.")
@click.option(
    "--service", type=click.Choice(["users", "orders"]),
    help="This cluster is only for one service. Make the keys of the programs that use it.",
)  # fmt: skip
def access(
    endpoints: str, programs: tuple[str, ...], service: str | None, directory: Path | None, drop_old: bool
) -> None:
    """Give each program an access key for its own records.

    \b
      python -m services access                    users, orders, worker, pages, audit, backup
      python -m services access redis              only the key of this program
      python -m services access --service users    if users has this cluster for itself

    It needs the URL of an admin key. Run it again at the beginning of each upgrade: then the keys also get the rights
    that the new version needs. At the end, run it with --drop-old.
    """
    from services.admin.access_keys import give_access
    from services.admin.rights import PROGRAMS, RIGHTS

    programs += PROGRAMS[Service(service)] if service else ()
    unknown = sorted(set(programs) - set(RIGHTS))
    if unknown:
        raise click.UsageError(f"there is no program {unknown[0]}; choose from {', '.join(RIGHTS)}")
    if service is not None:
        programs = tuple(dict.fromkeys((*PROGRAMS[Service(service)], *programs)))
    for line in uvloop.run(give_access(endpoints, programs, directory, drops_old=drop_old)):
        print_done(line)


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
    from services.shared.private_files import secret

    uvloop.run(
        run_seed(endpoints, users_endpoints or endpoints, products, users, seed, secret("SEED_PASSWORD"), as_json)
    )


@main.command("import")
@endpoints_option("orders")
@click.argument("file", type=click.Path(exists=True, dir_okay=False, path_type=Path))
@click.option("--dry-run", "is_dry_run", is_flag=True, help="Only report what would happen.")
@click.option(
    "--currency", default="", show_default="that of the shop's shipping or products, or EUR",
    help="The currency of the prices, unless the file names one.",
)  # fmt: skip
@click.option("--encoding", default="", show_default="found from the file", help="Such as shift_jis or cp1251.")
@click.option(
    "--pictures", type=click.Path(exists=True, file_okay=False, path_type=Path), metavar="FOLDER",
    help="Look for each picture in this folder first, by the name of its file.",
)  # fmt: skip
@click.option(
    "--picture-network", "image_networks", multiple=True, callback=parsed_networks,
    help="An internal address or network from which pictures may come, such as 10.1.0.0/16. May be repeated.",
)  # fmt: skip
@click.option("--json", "as_json", is_flag=True, help="Print each remark as a line of JSON, and then the counts.")
def import_products(endpoints: str, file: Path, **options: Any) -> None:
    """Import products from a CSV file of Shopify, of WooCommerce, or of this shop.

    The shop may be in use meanwhile. You can run the command again: it doubles nothing, and keeps stock that orders
    have changed. Each refused row is printed with its reason, and the other rows are imported.

    Exit codes: 0 all rows are imported; 1 rows were refused, or the import failed or broke off.
    """
    from services.admin.import_export import run_import

    try:
        "".encode(options["encoding"] or "utf-8")
    except LookupError:
        raise click.UsageError(f"there is no encoding {options['encoding']}") from None
    sys.exit(1 if uvloop.run(run_import(endpoints, file, **options)).rows_refused else 0)


@main.command("export")
@endpoints_option("orders")
@click.argument("file", type=click.Path(dir_okay=False, path_type=Path))
@click.option(
    "--pictures", type=click.Path(file_okay=False, path_type=Path), metavar="FOLDER",
    help="Also write the pictures into this folder. Another shop needs them for its import.",
)  # fmt: skip
def export_products(endpoints: str, file: Path, pictures: Path | None) -> None:
    """Export all products as a CSV file, which `import` can read."""
    from services.admin.import_export import run_export

    uvloop.run(run_export(endpoints, file, pictures))


@main.command()
@click.option("--users-url", default=USERS_URL, show_default=True)
@click.option("--orders-url", default=ORDERS_URL, show_default=True)
@click.option("--psp-url", default=SANDBOX_URL, show_default=True, help="Address of the sandbox payment provider.")
@click.option("--data-dir", default="data", show_default=True, help="The --data-dir of `kvstore dev`.")
@click.option(
    "--redis", default="", metavar="HOST:PORT", help="The address of `kvstore redis`, to be printed at the end."
)
@click.option("--pages-url", default="", help="The address of the pages. With it, the demo also loads test products.")
@click.option("--console-url", default="", help="The address of `kvstore console`, to be printed at the end.")
@click.option("--stay", is_flag=True, help="Keep running after the demo, until Ctrl-C.")
@click.option("--json", "as_json", is_flag=True, help="Print only the measured times, as one JSON object.")
def demo(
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
    """Run the demo that `make run` shows.

    The demo places an order, kills the store's leader and places another order. Then it pays an order, ships it,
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
    help="Pieces of each of these products at the start.",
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
