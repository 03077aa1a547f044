"""`python -m services.users`: the user service and its management commands."""

from __future__ import annotations

import os
import sys
from functools import partial
from ipaddress import IPv4Network, IPv6Network
from pathlib import Path
from typing import Any

import click
import uvloop

from services.contracts.credit import DAILY_GRANT_LIMIT, SECRET_VARIABLE
from services.shared.command_line import (
    ServiceCommand,
    allowance_option,
    cors_option,
    create_allowance,
    endpoints_option,
    serve,
    serving_options,
    subscription_options,
    webhook_network_option,
)
from services.shared.emails.mailers import EMAIL_DIRECTORY
from services.shared.emails.options import configure_email, email_options
from services.shared.local_shop import ORDERS_URL, USERS_PORT
from services.shared.options import print_result
from services.shared.store.connecting import connect_command
from services.shared.store.owners import Service
from services.users.erasure.retention import Retention


@click.group(cls=ServiceCommand, invoke_without_command=True)
@endpoints_option("users", Service.USERS)
@serving_options(USERS_PORT)
@allowance_option(512)
@webhook_network_option
@cors_option
@email_options(EMAIL_DIRECTORY)
@click.option(
    "--history-hours", type=click.IntRange(0, 100_000), default=Retention().history_s // 3600, show_default=True,
    help="How long the nodes keep history (their --history-age).",
)  # fmt: skip
@click.option(
    "--log-hours", type=click.IntRange(0, 100_000), default=Retention().log_s // 3600, show_default=True,
    help="Maximum age of an entry in a node's log.",
)  # fmt: skip
@click.option(
    "--backup-days", type=click.IntRange(0, 10_000), default=Retention().backups_s // 86_400, show_default=True,
    help="How long you keep backups of the store.",
)  # fmt: skip
@click.option(
    "--order-days", type=click.IntRange(0, 10_000), default=Retention().orders_s // 86_400, show_default=True,
    help="How long an open order may keep its delivery address after the customer's account is erased.",
)  # fmt: skip
@click.option(
    "--erased-list", default="data/erased-accounts", show_default=True, type=click.Path(path_type=Path),
    help="File listing erased accounts, used to erase them again after a restore.",
)  # fmt: skip
@click.option(
    "--orders-url", envvar="ORDERS_URL", default=ORDERS_URL, show_default=True,
    help="URL of the order service, which is notified of revoked sessions and erased accounts.",
)  # fmt: skip
@click.option(
    "--second-factor/--no-second-factor", default=True, show_default=True,
    help="Require two-factor authentication for staff and admins. Turn this off only for tests, or to try the shop.",
)  # fmt: skip
@click.option(
    "--store-credit", is_flag=True, help="Enable store credit for the order service. Uses STORE_CREDIT_SECRET."
)
@click.option(
    "--credit-per-day", type=click.IntRange(0), default=DAILY_GRANT_LIMIT, show_default=True,
    help="The daily limit on new store credit across all customers, in minor units of each currency.",
)  # fmt: skip
def main(
    store_credit: bool,
    credit_per_day: int,
    orders_url: str,
    second_factor: bool,
    history_hours: int,
    log_hours: int,
    backup_days: int,
    order_days: int,
    erased_list: Path,
    customer_kib_per_day: int,
    cors_origins: tuple[str, ...],
    webhook_networks: tuple[IPv4Network | IPv6Network, ...],
    **options: Any,
) -> None:
    """Run the user service: accounts and sessions.

    It needs only a store. To try it, start `kvstore dev`, and open http://127.0.0.1:8001/docs.

    \b
    Variables:
      KVSTORE_URL           this service's store
      KVSTORE_CLUSTER_FILE  a file that records that store's cluster id
      MAIL_URL              the SMTP server and the sender: see `kvstore docs shop/emails`
      SHOP_LANGUAGE         the default language, such as de. Must match across processes. Default: en
      USERS_MASTER_KEY      protects personal data. Default: a new file in data/secrets
      USERS_KEY_SERVICE     module:function of a key management service to use instead
      USERS_EVENTS_SECRET   signs events sent to the order service. Default: a file in data/secrets
      STORE_CREDIT_SECRET   verifies store credit requests. Default: a file in data/secrets

    When users erase their account, they are told the date by which all copies will be deleted. It is calculated from
    --history-hours, --log-hours, --backup-days and --order-days.
    """
    from services.shared.events.signatures import configured_secrets, users_secrets
    from services.users.app import create_app
    from services.users.email_jobs import EXAMPLES
    from services.users.orders_service import orders_subscriber
    from services.users.service import Settings

    mailer, templates = configure_email(options, EXAMPLES)
    if mailer is None:
        raise click.UsageError("The user service needs email: set MAIL_URL or pass --email-directory")
    retention = Retention(
        history_s=history_hours * 3600,
        log_s=log_hours * 3600,
        backups_s=backup_days * 24 * 3600,
        orders_s=order_days * 24 * 3600,
    )
    settings = Settings(
        mailer=mailer,
        templates=templates,
        orders_url=orders_url,
        requires_second_factor=second_factor,
        retention=retention,
        erased_list=erased_list,
        orders_secrets=users_secrets() if orders_url else tuple,
        subscribers=(orders_subscriber(orders_url, users_secrets()),) if orders_url else (),
        allowance=create_allowance("users", customer_kib_per_day),
        cors_origins=cors_origins,
        webhook_networks=webhook_networks,
        credit_secrets=configured_secrets(SECRET_VARIABLE) if store_credit else tuple,
        credit_per_day=credit_per_day,
    )
    serve("users", partial(create_app, settings=settings), **options)


@main.command("create-staff")
@endpoints_option("users", Service.USERS)
@click.option("--email", required=True)
@click.option(
    "--role", type=click.Choice(["staff", "admin"]), default="staff", show_default=True,
    help="Staff manage products, stock and orders, and read accounts. Admins also change accounts.",
)  # fmt: skip
@click.option("--name", default="Staff", show_default=True)
@click.option(
    "--age", type=click.IntRange(0, 150), default=0, help="The account's age field, which is not used for staff."
)
@click.option("--password-stdin", is_flag=True, help="Read the password from the first line of standard input.")
@click.option("--replace", is_flag=True, help="If the account exists, overwrite its password and role.")
def create_staff(
    endpoints: str, email: str, role: str, name: str, age: int, password_stdin: bool, replace: bool
) -> None:
    """Create a staff or admin account. This writes directly to the store, so the services need not be running.

    The password is read from standard input (with --password-stdin) or STAFF_PASSWORD, or else prompted for.
    """
    if password_stdin:
        password = sys.stdin.readline().rstrip("\r\n")
    else:
        password = os.environ.get("STAFF_PASSWORD") or click.prompt(
            "Password", hide_input=True, confirmation_prompt=True
        )

    async def create() -> int:
        from services.shared.auth.tokens import Role
        from services.users.authentication.passwords import check_length
        from services.users.migrations import MIGRATIONS
        from services.users.service import create_staff as create_account

        check_length(password)
        async with connect_command(endpoints, MIGRATIONS) as store:
            return (await create_account(store, email, password, name, age, Role(role), replace=replace)).id

    print_result(f"{role} account {uvloop.run(create())} for {email}")


@main.command("reset-second-factor")
@endpoints_option("users", Service.USERS)
@click.option("--email", required=True)
def reset_second_factor(endpoints: str, email: str) -> None:
    """Remove an account's second factor and revoke its sessions.

    Use this if the last admin has lost both their phone and their recovery codes. They can then set up a new second
    factor with just their password.
    """

    async def reset() -> int:
        from services.users.migrations import MIGRATIONS
        from services.users.service import reset_second_factor as remove

        async with connect_command(endpoints, MIGRATIONS) as store:
            return (await remove(store, email)).id

    print_result(f"Account {uvloop.run(reset())} no longer has a second factor. Sign in to enrol a new one.")


@main.command("rotate-keys")
@endpoints_option("users", Service.USERS)
@click.option(
    "--drop-old",
    is_flag=True,
    help="Reject tokens signed with the old keys within a minute. Use this if a key may have been stolen.",
)
def rotate_keys(endpoints: str, drop_old: bool) -> None:
    """Sign access tokens with a new key.

    Tokens signed with older keys stay valid until they expire, after about ten minutes.
    """

    async def run_rotation() -> str:
        from services.users.migrations import MIGRATIONS
        from services.users.service import rotate_keys as rotate

        async with connect_command(endpoints, MIGRATIONS) as store:
            return await rotate(store, drop_old=drop_old)

    print_result(f"All processes now sign tokens with key {uvloop.run(run_rotation())}.")


@main.command("finish-upgrade")
@endpoints_option("users", Service.USERS)
def finish_upgrade(endpoints: str) -> None:
    """Enable this version's new features, and migrate the records while the service keeps running.

    Run it once all of the shop's processes are upgraded. The service can then no longer be rolled back, and any older
    process stops itself. If you interrupt the command, the service continues the work. Safe to repeat.
    """
    from services.shared.finish_upgrade import finish_upgrade as finish
    from services.users.migrations import MIGRATIONS

    print_result(uvloop.run(finish(endpoints, MIGRATIONS)))


@main.command("rotate-master-key")
@endpoints_option("users", Service.USERS)
def rotate_master_key(endpoints: str) -> None:
    """Rotate the master key for this service's personal data.

    Records do not need to be re-encrypted, and the service keeps running. If you keep the key in the variable
    USERS_MASTER_KEY, first set it to 'NEW OLD'. With a key management service, first create a new key there.
    """
    from services.shared.customer_keys import rotate_master_key as rotate
    from services.users.migrations import MIGRATIONS

    print_result(uvloop.run(rotate(endpoints, MIGRATIONS)))


@main.command()
@endpoints_option("users", Service.USERS)
@subscription_options
def subscribe(**options: Any) -> None:
    """Allow the service NAME to read this service's events. Safe to repeat."""
    from services.contracts.events import USER_TYPES
    from services.shared.subscribe import ensure_subscription
    from services.users.migrations import MIGRATIONS

    print_result(ensure_subscription(MIGRATIONS, USER_TYPES, **options))
