"""`python -m services`: run a service, audit the store, create staff accounts, load test data, or run the demo.

Exit codes: 0 success; 1 failure, and standard error says why; 2 wrong usage. `audit` has exit codes of its own.
"""

from __future__ import annotations

import asyncio
import os
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final, TypeVar

try:
    import click
    import uvloop
    from click.core import ParameterSource

    import kvstore
    from services.shared.options import check_options, drop_output, print_done
    from services.shared.private_files import url_with_key
    from services.shared.problems import Problem
    from services.shared.store.connecting import connect_service
    from services.shared.web.limits import Allowance
    from services.shared.web.serve import WORKERS_MAX, BuildApp, CannotServe, Serving, is_loopback, run_service
    from services.tools.demo.flash_sale_command import flash_sale
except ModuleNotFoundError as missing:
    if (missing.name or "").partition(".")[0] in ("kvstore", "services"):
        raise
    sys.exit(
        f"error [not_installed]: the package {missing.name} is not installed for {sys.executable}. After `make run`, "
        "type: .venv/bin/python -m services. To install it for this Python, type: pip install --editable '.[shop]'"
    )

INSECURE_HELP: Final = "Allow http on an address that other machines can reach."
# The three nodes of `kvstore dev`.
DEV_ENDPOINTS: Final = "127.0.0.1:7421,127.0.0.1:7422,127.0.0.1:7423"
T = TypeVar("T")
F = TypeVar("F", bound=Callable[..., Any])


def _with_own_key(ctx: click.Context, option: click.Parameter, endpoints: str) -> str:
    """Return where the store is. If nobody says it, it is the one of `make run`, where each command has a key."""
    if ctx.get_parameter_source(str(option.name)) is not ParameterSource.DEFAULT:
        return endpoints
    from services.tools.rights import key_of

    return url_with_key(endpoints, key_of(ctx.params.get("service") or str(ctx.info_name)))


endpoints_option = click.option(
    "--endpoints",
    envvar=["KVSTORE_URL", "KVSTORE_ENDPOINTS"],
    default=DEV_ENDPOINTS,
    show_default=True,
    callback=_with_own_key,
    help="The store: its nodes, as host:port,host:port, or a URL, as kvstore://host:port,host:port. Without this "
    "option, the environment variable KVSTORE_URL is used if it is set.",
)


def metrics_options(command: F) -> F:
    command = click.option(
        "--metrics-port", type=click.IntRange(1, 65535), show_default="none",
        help="Port for operators: /metrics, /livez, and /readyz with its reason.",
    )(command)  # fmt: skip
    return click.option("--metrics-host", default="127.0.0.1", show_default=True, help="Address for --metrics-port.")(
        command
    )


def allowance_option(default_kib: int) -> Callable[[F], F]:
    return click.option(
        "--customer-kib-per-day",
        type=click.IntRange(0, 1_000_000_000),
        default=default_kib,
        show_default=True,
        help="The most that one customer may have this service store in a day, in KiB. 0: no limit. An order of ten"
        " products takes some 5 KiB, and any other change 1 or 2. Each worker process counts for itself.",
    )


def serving_options(default_port: int) -> Callable[[F], F]:
    def decorate(command: F) -> F:
        command = metrics_options(command)
        command = click.option("--shared-port", is_flag=True, hidden=True)(command)
        command = click.option(
            "--requests-per-minute",
            type=click.IntRange(0, 1_000_000_000),
            default=0,
            show_default="no limit",
            help="The most that one signed-in user, or one address without a user, may send. Each worker process counts"
            " for itself.",
        )(command)
        command = click.option(
            "--workers",
            type=click.IntRange(1, WORKERS_MAX),
            default=1,
            show_default=True,
            help="Number of processes that share this port. Use one for each core that the service may have.",
        )(command)
        command = click.option(
            "--trusted-proxy",
            "trusted_proxies",
            multiple=True,
            help="Address or network of proxies whose X-Forwarded-For header is believed, such as 127.0.0.1 or"
            " 10.0.0.0/8. May be repeated. The proxy must set this header, and not only pass it on.",
        )(command)
        command = click.option("--insecure", is_flag=True, help=INSECURE_HELP)(command)
        command = click.option(
            "--key", default="", metavar="FILE", help="The private key of --certificate, if it is not beside it."
        )(command)
        command = click.option(
            "--certificate",
            default="",
            metavar="FILE",
            help="Speak https, with this certificate (PEM). A renewed file is taken up without a restart.",
        )(command)
        command = click.option("--access-log/--no-access-log", default=True, help="Log each request.")(command)
        command = click.option("--port", type=click.IntRange(0, 65535), default=default_port, show_default=True)(
            command
        )
        command = click.option("--host", default="127.0.0.1", show_default=True)(command)
        return endpoints_option(command)

    return decorate


class _Commands(click.Group):
    """Prints an expected error as one line, without a traceback."""

    def add_command(self, cmd: click.Command, name: str | None = None) -> None:
        check_options(cmd)
        super().add_command(cmd, name)

    def invoke(self, ctx: click.Context) -> Any:
        try:
            return super().invoke(ctx)
        except Problem as problem:
            raise click.ClickException(f"{problem.kind.title}: {problem.detail} [{problem.code}]") from None
        except (kvstore.KvError, CannotServe, ValueError, OSError) as error:
            drop_output()
            raise click.ClickException(str(error)) from None


@click.group(cls=_Commands, context_settings={"help_option_names": ["-h", "--help"]})
def main() -> None:
    """The shop: a user service, an order service and a worker, which keep all their data in kvstore, and its pages.

    You can run any number of each. For tests there is also a payment provider, `sandbox-psp`.
    """


@main.command()
@serving_options(8001)
@allowance_option(512)
@click.option(
    "--mailer", help="module:function that returns your mailer. Default: write mails to files, for development."
)
@click.option("--mail-directory", default="data/mail", show_default=True, help="Directory for mails that are files.")
@click.option(
    "--history-hours", type=click.IntRange(0, 100_000), default=1, show_default=True,
    help="How long the nodes keep history: their --history-age.",
)  # fmt: skip
@click.option(
    "--log-hours", type=click.IntRange(0, 100_000), default=24, show_default=True,
    help="How old an entry in a node's log can get.",
)  # fmt: skip
@click.option(
    "--backup-days", type=click.IntRange(0, 10_000), default=30, show_default=True,
    help="How long you keep backups of the store.",
)  # fmt: skip
@click.option(
    "--order-days", type=click.IntRange(0, 10_000), default=90, show_default=True,
    help="How long an unfinished order may keep its delivery address after the customer's account was erased.",
)  # fmt: skip
@click.option(
    "--erased-list", default="data/erased-accounts", show_default=True, type=click.Path(path_type=Path),
    help="File with the ids of erased accounts. After a restore, the service erases them again.",
)  # fmt: skip
def users(
    mailer: str | None,
    mail_directory: str,
    history_hours: int,
    log_hours: int,
    backup_days: int,
    order_days: int,
    erased_list: Path,
    customer_kib_per_day: int,
    **options: Any,
) -> None:
    """Run the user service: accounts and sessions.

    When users erase their account, they get a date by which all copies of it are gone. The service works it out from
    --history-hours, --log-hours, --backup-days and --order-days.
    """
    from functools import partial

    from services.users.app import create_app
    from services.users.erasure import Retention
    from services.users.mailers import FileMailer, load_mailer
    from services.users.service import Settings

    retention = Retention(
        history_s=history_hours * 3600,
        log_s=log_hours * 3600,
        backups_s=backup_days * 24 * 3600,
        orders_s=order_days * 24 * 3600,
    )
    settings = Settings(
        mailer=load_mailer(mailer) if mailer else FileMailer(mail_directory),
        retention=retention,
        erased_list=erased_list,
        allowance=_allowance("users", customer_kib_per_day),
    )
    _serve("users", partial(create_app, settings=settings), **options)


def provider_options(command: F) -> F:
    command = click.option(
        "--psp-url", envvar="SANDBOX_PSP_URL", default="http://127.0.0.1:8003", show_default=True,
        help="Address of the sandbox payment provider.",
    )(command)  # fmt: skip
    return click.option(
        "--provider", help="module:function that returns your payment provider. Default: the sandbox provider."
    )(command)


@main.command()
@serving_options(8002)
@allowance_option(4096)
@click.option(
    "--users-url", default="http://127.0.0.1:8001", show_default=True,
    help="Address of the user service, which publishes the keys that verify tokens.",
)  # fmt: skip
@provider_options
@click.option(
    "--pay-within-minutes",
    type=click.FloatRange(0.01, 7 * 24 * 60),
    default=30.0,
    show_default=True,
    help="Time to pay an order. After that the order expires, and its goods can be sold to others.",
)
@click.option(
    "--order-pieces",
    type=click.IntRange(1),
    default=1_000_000,
    show_default=True,
    help="The most pieces of one product in an order.",
)
@click.option(
    "--unpaid-orders",
    type=click.IntRange(1),
    default=10,
    show_default=True,
    help="A customer with this many unpaid orders in a day cannot order scarce products.",
)
@click.option(
    "--unpaid-pieces", type=click.IntRange(1), default=10, show_default=True,
    help="The most pieces of a scarce product that a customer's unpaid orders may hold.",
)  # fmt: skip
def orders(
    users_url: str,
    provider: str | None,
    psp_url: str,
    pay_within_minutes: float,
    order_pieces: int,
    unpaid_orders: int,
    unpaid_pieces: int,
    customer_kib_per_day: int,
    **options: Any,
) -> None:
    """Run the order service: from products to returns.

    It serves products, stock, carts, orders, payments, shipments and returns.
    """
    from functools import partial

    from services.orders.app import Settings, create_app
    from services.orders.catalogue.limits import Limits
    from services.orders.payments.loading import load_provider

    limits = Limits(order_pieces=order_pieces, unpaid_orders=unpaid_orders, unpaid_pieces=unpaid_pieces)
    settings = Settings(
        users_url=users_url,
        provider=load_provider(provider, psp_url),
        pay_within_s=pay_within_minutes * 60,
        limits=limits,
        allowance=_allowance("orders", customer_kib_per_day),
    )
    _serve("orders", partial(create_app, settings=settings), **options)


@main.command()
@serving_options(8000)
@click.option("--users-url", default="http://127.0.0.1:8001", show_default=True, help="Address of the user service.")
@click.option("--orders-url", default="http://127.0.0.1:8002", show_default=True, help="Address of the order service.")
@click.option("--name", default="kvstore shop", show_default=True, help="The name of the shop, on each page.")
@click.option("--public-url", default="", help="The address that browsers use, if a proxy stands in between.")
@click.option("--time-zone", default="", show_default="that of this machine", help="For example Europe/Berlin.")
@click.option(
    "--users-endpoints", default="", envvar="KVSTORE_USERS_URL", metavar="URL",
    help="The cluster of the user service, if it has its own. Then --endpoints is that of the order service.",
)  # fmt: skip
@click.option(
    "--demo", "demo_dir", default="", metavar="DIRECTORY",
    help="Let anybody on this machine kill nodes and start a flash sale. Name the --data-dir of `kvstore dev`.",
)  # fmt: skip
def pages(
    users_url: str,
    orders_url: str,
    name: str,
    public_url: str,
    time_zone: str,
    users_endpoints: str,
    demo_dir: str,
    **options: Any,
) -> None:
    """Run the pages for browsers: the shop, the back office, and the cluster.

    PAGES_SECRET encrypts the cookies. If it is not set, the command makes a file for it in data/secrets. Start both
    services with --trusted-proxy and the address of this machine. Otherwise they take all visitors for one client.
    """
    from functools import partial

    from services.pages.app import checked_site, create_app
    from services.tools.demo.controls import DemoControls

    site = checked_site(users_url, orders_url, name, public_url, time_zone, users_endpoints, is_demo=bool(demo_dir))
    if demo_dir and (not is_loopback(options["host"]) or options["workers"] > 1):
        raise click.UsageError("--demo lets anybody kill nodes. It needs --host 127.0.0.1, and only one worker")
    controls = partial(DemoControls, data_dir=demo_dir, users_url=site.users_url, orders_url=site.orders_url)
    _serve("pages", partial(create_app, site=site, open_controls=controls if demo_dir else None), **options)


@main.command()
@endpoints_option
@provider_options
@metrics_options
@click.option("--insecure", is_flag=True, help=INSECURE_HELP)
def worker(
    endpoints: str, provider: str | None, psp_url: str, metrics_port: int | None, metrics_host: str, insecure: bool
) -> None:
    """Run a worker for background work.

    Workers charge and refund payments, and let unpaid orders expire. Without a worker, no order gets paid.
    """
    from services.orders.payments.loading import load_provider
    from services.orders.worker import Listener, run_worker
    from services.shared.web.logs import configure_logs

    configure_logs("worker")
    listener = Listener(metrics_host, metrics_port, insecure) if metrics_port is not None else None
    run_worker(endpoints, load_provider(provider, psp_url), listener)


@main.command()
@endpoints_option
@click.option(
    "--psp-url", envvar="SANDBOX_PSP_URL", help="Also check the books of the sandbox provider at this address."
)
@click.option("--provider", help="Also check the books of your payment provider: module:function that returns it.")
@click.option("--json", "as_json", is_flag=True, help="Print the result as one JSON object.")
@click.option("--list-checks", is_flag=True, help="List the checks, and run none.")
def audit(endpoints: str, psp_url: str | None, provider: str | None, as_json: bool, list_checks: bool) -> None:
    """Check all orders, payments and stock.

    The auditor checks that all records in the store agree with each other. The shop may be in use meanwhile: the
    auditor reads the store as it was at one revision.

    Exit codes: 0 no violation; 1 violations, which are printed; 2 the audit failed.
    """
    from services.orders.payments.loading import load_provider
    from services.tools.audit.command import COULD_NOT, print_checks, run_audit

    try:
        if list_checks:
            print_checks()
            return
        opened = load_provider(provider, psp_url or "") if provider or psp_url else None
        sys.exit(uvloop.run(run_audit(endpoints, opened, as_json=as_json)))
    except (CannotServe, OSError) as error:  # the usual exit code 1 would mean violations
        drop_output()
        click.ClickException(str(error)).show()
        sys.exit(COULD_NOT)


@main.command("sandbox-psp")
@click.option("--host", default="127.0.0.1", show_default=True)
@click.option("--port", type=click.IntRange(0, 65535), default=8003, show_default=True)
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
    from services.tools.sandbox_psp.process import run_command

    run_command(**options)


@main.command("create-staff")
@endpoints_option
@click.option("--email", required=True)
@click.option(
    "--role", type=click.Choice(["staff", "admin"]), default="staff", show_default=True,
    help="Staff manage products, stock and orders, and read accounts. Admins also change accounts.",
)  # fmt: skip
@click.option("--name", default="Staff", show_default=True)
@click.option("--age", type=click.IntRange(0, 150), default=0, help="Every account has an age; here it has no use.")
@click.option("--password-stdin", is_flag=True, help="Read the password from the first line of standard input.")
@click.option("--replace", is_flag=True, help="If the account exists, give it this password and role.")
def create_staff(
    endpoints: str, email: str, role: str, name: str, age: int, password_stdin: bool, replace: bool
) -> None:
    """Create an account for staff or for an admin. The command writes to the store; no service has to run.

    The password comes from standard input (with --password-stdin), or from STAFF_PASSWORD. Otherwise the command asks
    for it.
    """
    if password_stdin:
        password = sys.stdin.readline().rstrip("\r\n")
    else:
        password = os.environ.get("STAFF_PASSWORD") or click.prompt(
            "Password", hide_input=True, confirmation_prompt=True
        )

    async def create() -> int:
        from services.shared.web.tokens import Role
        from services.users.passwords import check_length
        from services.users.service import create_staff as create_account

        check_length(password)
        async with connect_service(endpoints, is_command=True) as store:
            return (await create_account(store, email, password, name, age, Role(role), replace=replace)).id

    print_done(f"{role} account {uvloop.run(create())} for {email}")


@main.command()
@endpoints_option
@click.argument("programs", nargs=-1, metavar="[PROGRAM]…")
@click.option(
    "--secrets", "directory", type=click.Path(file_okay=False, path_type=Path), metavar="DIRECTORY",
    help="Prove the keys by secrets, and not by certificates. Each is in a private file here, with the name of its "
    "program. The file is made if it is missing. A URL names it: kvstore://host:port?secret_file=FILE",
)  # fmt: skip
@click.option("--drop-old", is_flag=True, help="Take away the rights that only older versions needed.")
def access(endpoints: str, programs: tuple[str, ...], directory: Path | None, drop_old: bool) -> None:
    """Give each program an access key for its own records.

    \b
      python -m services access                users, orders, worker, pages, audit, backup
      python -m services access seed           only in a shop for tests

    It needs the URL of an admin key. Run it again at the beginning of each upgrade: then the keys also get the rights
    that the new version needs. At the end, run it with --drop-old.
    """
    from services.tools.access_keys import give_access
    from services.tools.rights import RIGHTS

    unknown = sorted(set(programs) - set(RIGHTS))
    if unknown:
        raise click.UsageError(f"there is no program {unknown[0]}; choose from {', '.join(RIGHTS)}")
    for line in uvloop.run(give_access(endpoints, programs, directory, drops_old=drop_old)):
        print_done(line)


@main.command("rotate-master-key")
@click.argument("service", type=click.Choice(["users", "orders"]), is_eager=True)
@endpoints_option
def rotate_master_key(service: str, endpoints: str) -> None:
    """Protect the personal data of a service with a new master key.

    No record has to be encrypted again, and running services go on. If you keep the key in a variable or in a
    key management service, first make a new key there.
    """

    from services.shared.customer_keys import rotate_master_key as rotate
    from services.shared.store.owners import Service

    print_done(uvloop.run(rotate(endpoints, Service(service))))


@main.command("rotate-keys")
@endpoints_option
@click.option(
    "--drop-old",
    is_flag=True,
    help="Refuse tokens of the old keys at once. Use this if somebody may have stolen a key.",
)
def rotate_keys(endpoints: str, drop_old: bool) -> None:
    """Sign access tokens with a new key.

    Tokens of older keys stay valid until they expire, after about ten minutes. Then the older keys are deleted.
    """

    async def rotated() -> str:
        from services.users.service import rotate_keys as rotate

        async with connect_service(endpoints, is_command=True) as store:
            return await rotate(store, drop_old=drop_old)

    print_done(f"All processes now sign tokens with key {uvloop.run(rotated())}.")


@main.command()
@endpoints_option
@click.option("--products", type=click.IntRange(0, 99_999), default=5000, show_default=True)
@click.option("--users", type=click.IntRange(0, 1_000_000), default=2000, show_default=True)
@click.option("--seed", type=int, default=1, show_default=True, help="The same seed gives the same data.")
@click.option("--json", "as_json", is_flag=True, help="Print only a summary, as one JSON object.")
def seed(endpoints: str, products: int, users: int, seed: int, as_json: bool) -> None:
    """Load test data: a catalogue with pictures, and customers.

    Existing products and accounts stay as they are. Only if one of these products has no picture, it gets one. So you
    can run the command again, for example after an interrupted run.

    All these customers have the password in SEED_PASSWORD. They share one, because hashing a password is slow on
    purpose. If it is not set, the command makes one, keeps it in data/secrets, and prints it.
    """
    from services.shared.private_files import secret
    from services.tools.seed.command import run_seed

    uvloop.run(run_seed(endpoints, products, users, seed, secret("SEED_PASSWORD"), as_json))


@main.command()
@endpoints_option
@click.option("--users-url", default="http://127.0.0.1:8001", show_default=True)
@click.option("--orders-url", default="http://127.0.0.1:8002", show_default=True)
@click.option(
    "--psp-url", default="http://127.0.0.1:8003", show_default=True, help="Address of the sandbox payment provider."
)
@click.option("--data-dir", default="data", show_default=True, help="The --data-dir of `kvstore dev`.")
@click.option(
    "--redis", default="", metavar="HOST:PORT", help="The address of `kvstore redis`, to be printed at the end."
)
@click.option("--pages-url", default="", help="The address of the pages. With it, the demo also loads test products.")
@click.option("--stay", is_flag=True, help="Keep running after the demo, until Ctrl-C.")
@click.option("--json", "as_json", is_flag=True, help="Print only the measured times, as one JSON object.")
def demo(
    endpoints: str,
    users_url: str,
    orders_url: str,
    psp_url: str,
    data_dir: str,
    redis: str,
    pages_url: str,
    stay: bool,
    as_json: bool,
) -> None:
    """Run the demo that `make run` shows.

    The demo places an order, kills the store's leader and places another order. Then it pays an order, ships it,
    refunds a part and takes a return. It needs all that `make run` starts.
    """
    from services.tools.demo.scenario import run_demo

    running = run_demo(
        endpoints, users_url, orders_url, psp_url, data_dir,
        redis=redis, pages_url=pages_url, stay=stay, as_json=as_json,
    )  # fmt: skip
    sys.exit(asyncio.run(running))


@main.command()
@endpoints_option
@click.option("--users-url", "users_urls", multiple=True, default=["http://127.0.0.1:8001"], show_default=True)
@click.option(
    "--orders-url", "orders_urls", multiple=True, default=["http://127.0.0.1:8002"], show_default=True,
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
def shoppers(endpoints: str, as_json: bool, **options: Any) -> None:
    """Simulate customers and staff, as a test.

    They use running services over HTTP. The command checks every answer. At the end it reads all acknowledged orders
    again, and checks that none is lost. It creates accounts, products and orders, so never run it against a real shop.

    The customers share a few accounts. For more than some minutes, start the services with --customer-kib-per-day 0.
    Otherwise the accounts use up their allowance, and are refused.
    """
    from services.tools.shoppers.command import run_shoppers
    from services.tools.shoppers.simulation import Options

    sys.exit(uvloop.run(run_shoppers(endpoints, Options(**options), as_json)))


main.add_command(endpoints_option(flash_sale))


def _allowance(service: str, customer_kib: int) -> Allowance | None:
    return Allowance(service, customer_kib) if customer_kib else None


def _serve(
    service: str, build: BuildApp, *, access_log: bool, requests_per_minute: int, workers: int, **more: Any
) -> None:
    """Run a service until a signal. `more` are fields of `Serving`."""
    from services.shared.web.limits import Limit
    from services.shared.web.logs import AccessLog, configure_logs
    from services.shared.web.processes import run_workers

    configure_logs(service)
    log = AccessLog(service) if access_log else None
    limit = Limit(service, requests_per_minute) if requests_per_minute else None
    serving = Serving(access_log=log, limit=limit, **more)
    if workers > 1:
        sys.exit(run_workers(workers, serving))
    run_service(build, serving)


if __name__ == "__main__":
    main(prog_name="python -m services")
