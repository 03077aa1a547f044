"""`kvstore-shop start`: runs a single-node store, both services, a worker, the storefront and the backup process."""

from __future__ import annotations

import asyncio
import os
import re
import shlex
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

import aiohttp
import click

import kvstore
from kvstore.unstable import make_private_directory, private_opener
from services.admin.check_overlay import validate_overlay
from services.admin.own_shop.advice import format_command, format_option
from services.admin.own_shop.archive import ERASURES, ensure_keys
from services.admin.own_shop.backup import require_disk
from services.admin.own_shop.comparison import is_hanging
from services.admin.own_shop.layout import (
    CLIENT_PORT_OFFSET,
    DEFAULT_DIR,
    FIRST_ADMIN_MARKER,
    KEYS_FILE,
    SERVER_DIR,
    SETTINGS,
    STORE_PORT,
    TRIAL_MARKER,
    apply_settings,
    exit_if_installed,
    exit_if_not_a_shop,
    exit_if_root_in_users_shop,
    exit_if_store_missing,
    local_backups,
    protect_from_git_clean,
    replaced_directories,
)
from services.admin.own_shop.moving import adopt, lock_and_record_origin, only_copy_option, require_not_retired
from services.admin.own_shop.sizing import node_variables
from services.admin.permissions import SHOP_BACKUP
from services.admin.supervisor import exit_if_ports_in_use, supervise
from services.contracts.email_addresses import email_or_none
from services.orders.providers.loading import BUILT_IN, load_providers
from services.shared.http.client_addresses import Proxies
from services.shared.http.cors import parse_origin
from services.shared.language import check_shop_language
from services.shared.local_shop import MAIN_STORE, LocalStore
from services.shared.overlay import Overlay
from services.shared.private_files import ADMIN, access_key
from services.shared.serving.serve import CannotServe, is_loopback
from services.shared.time_zone import shop_zone
from services.shared.transfer_image import transfer_image_url

_PORT: Final = 8000
_WELCOME_PROCESS: Final = "welcome"
_ROLLBACK_PROCESS: Final = "rollback-check"


@click.command()
@click.option("--email", default="", help="The first admin's email address. Required only on the first run.")
@click.option("--directory", type=Path, default=DEFAULT_DIR, show_default=True)
@click.option(
    "--port", type=click.IntRange(1024, 65000), default=_PORT, show_default=True,
    help="The storefront's port. The services use the next two ports.",
)  # fmt: skip
@click.option("--store-port", type=click.IntRange(1024, 65000), default=STORE_PORT, show_default=True)
@only_copy_option
def main(email: str, directory: Path, port: int, store_port: int, only_copy: bool) -> None:
    """Run your own shop until you press Ctrl-C. The first run creates an empty shop."""
    exit_if_installed(directory)
    exit_if_root_in_users_shop(directory)
    exit_if_not_a_shop(directory)
    exit_if_store_missing(directory)
    if (directory / TRIAL_MARKER).exists() and SERVER_DIR.exists():
        sys.exit("This server's proxy would expose the trial to your customers. Run it on another machine.")
    if (directory / FIRST_ADMIN_MARKER).exists():
        if email:
            click.echo(
                "The email address is ignored, because the shop has its first admin. To add another, see "
                '"Everyday tasks" in `kvstore docs shop/start`.'
            )
        email = ""
    elif SETTINGS.exists() and directory == DEFAULT_DIR:
        sys.exit("This is the directory of a shop. Start it from the one above: run `cd ..` first.")
    elif email and email_or_none(email) is None:
        sys.exit(f"{email!r} is not a valid email address. Write it as you@example.com, and try again.")
    elif not email:
        sys.exit(
            f"There is no shop in {directory.resolve()} yet. To create one, give an email address for your admin "
            f"account: add {format_option('email', 'you@example.com')}"
        )
    check_ports(port, store_port)
    resume_command = format_command(
        "start",
        directory.resolve(),
        port=None if port == _PORT else port,
        store_port=None if store_port == STORE_PORT else store_port,
    )
    try:
        make_private_directory(directory)
        os.chdir(directory)
        lock_and_record_origin(shop_dir := Path.cwd())
        if not local_backups(shop_dir).is_symlink():  # its disk may be missing
            make_private_directory(local_backups(shop_dir))
        protect_from_git_clean(shop_dir)
        if only_copy:
            adopt(shop_dir)
        require_not_retired(shop_dir)
        variables = load_settings()
        backups = Path(os.path.abspath(variables.get("BACKUP_DIRECTORY", "")))
        if shop_dir.parent in backups.parents and not is_hanging(backups):  # possibly in a clone
            protect_from_git_clean(shop_dir, backups)
        processes = _build_commands(variables, email, port, store_port)
        prepare_backups(directory, variables.get("BACKUP_DIRECTORY", ""))
    except (OSError, ValueError, CannotServe, kvstore.StartupError) as error:
        sys.exit(f"Cannot start the shop in {directory}: {error}")
    click.echo(f"Starting your shop. Its settings are in {directory / SETTINGS}. Press Ctrl-C to stop.")
    defaults = {
        "SHOP_URL": f"http://127.0.0.1:{port}",
        "STORE_CREDIT_URL": f"http://127.0.0.1:{port + 1}",
    }
    variables = defaults | variables
    if code := supervise(processes, variables, _WELCOME_PROCESS, directory, auto_restart=True, gate=_ROLLBACK_PROCESS):
        sys.exit(code)
    click.echo(f"\nStopped. Run `{resume_command}` to resume with the same data.")


def check_ports(port: int, store_port: int) -> None:
    exit_if_ports_in_use([*range(port, port + 3), store_port, store_port + CLIENT_PORT_OFFSET])


def load_settings() -> dict[str, str]:
    """Load the working directory's settings into the environment, validate them, and return the environment.

    Raises OSError, ValueError, `CannotServe` or `kvstore.StartupError`.
    """
    apply_settings()
    check_paths(os.environ)
    node_variables(os.environ)  # raises if the quota is invalid
    os.environ["SHOP_OVERLAY"] = "overlay"
    return validate_environment()


def check_paths(settings: Mapping[str, str]) -> None:
    """Raise `kvstore.StartupError` if a path in the settings would make the backups useless."""
    make_private_directory(Path("overlay"))
    if Path(settings.get("SHOP_OVERLAY") or "overlay").resolve() != Path("overlay").resolve():
        raise kvstore.StartupError(
            "only the overlay/ directory is backed up: move your files there, and unset SHOP_OVERLAY"
        )
    backups = settings.get("BACKUP_DIRECTORY")
    if backups and not is_hanging(backups) and Path(backups).resolve().is_relative_to(Path.cwd()):
        raise kvstore.StartupError("BACKUP_DIRECTORY must be outside the shop directory, or both could be lost")


def validate_environment() -> dict[str, str]:
    """Validate the environment and the overlay, and return a copy of the environment. This runs the owner's code."""
    validate_overlay(Path("overlay"))
    transfer_image_url(Overlay(Path("overlay")))  # raises if the image is unusable
    shop_zone()  # raises if the time zone is unknown
    check_shop_language()
    variables = dict(os.environ)
    for origin in variables.get("CORS_ORIGINS", "").split():
        parse_origin(origin)
    Proxies(variables.get("SHOP_TRUSTED_PROXIES", "").split())
    if not re.fullmatch("[0-9]{0,9}", variables.get("SHOP_RATE_LIMIT", "")):
        raise kvstore.StartupError("SHOP_RATE_LIMIT must be a number of requests per minute, or 0 for no limit")
    check_payments(variables)
    return variables


def prepare_backups(directory: Path, target: str) -> None:
    """Create the backup keys, and print advice for the owner. A missing backup disk only causes a warning."""
    if TRIAL_MARKER.exists():
        click.echo(f"This is a trial, without emails, webhooks, payments or backups. Delete {directory} afterwards.")
        return
    ensure_keys(Path())
    # Backups require the list of erased accounts. Create it only on the first run, because recreating it later would
    # hide the fact that it was lost.
    if not FIRST_ADMIN_MARKER.exists():
        open(ERASURES, "ab", opener=private_opener).close()
    click.echo(f"Keep a copy of {directory / KEYS_FILE} in a safe place. Backups cannot be restored without it.")
    default_target = local_backups(Path.cwd())
    try:
        if target and is_hanging(target):
            raise kvstore.StartupError(f"BACKUP_DIRECTORY {target} does not respond: check its server and the network")
        require_disk(Path(target or default_target), default_target)
    except kvstore.StartupError as error:
        click.echo(f"Warning: the shop is not being backed up: {error.message}.")
    else:
        if not target or os.stat(target).st_dev == MAIN_STORE.directory.stat().st_dev:
            click.echo("Warning: the backups are on the same disk as the shop. Set BACKUP_DIRECTORY to another disk.")
    for old_directory in replaced_directories(Path.cwd()):
        click.echo(
            f"Delete {old_directory} once you have checked the restore. It contains personal data that account "
            "erasure will not remove."
        )


def check_payments(variables: Mapping[str, str]) -> None:
    """Raise `kvstore.StartupError` if a public shop uses a third-party provider that accepts test cards.

    Raises ValueError if SHOP_URL is malformed, and `CannotServe` if a provider cannot be loaded.
    """
    host = urlsplit(variables.get("SHOP_URL", "")).hostname
    # Stripe's test mode is allowed, because its webhooks need a public URL. Its orders are held as test orders.
    third_party = [name for name in variables.get("PAYMENT_PROVIDERS", "").split() if name not in BUILT_IN]
    if host and not is_loopback(host) and (test_providers := asyncio.run(find_test_providers(third_party))):
        raise kvstore.StartupError(
            f"test cards are accepted, so anyone could order from {host} without paying. In {SETTINGS}, remove "
            f"{test_providers[0]} from PAYMENT_PROVIDERS, or set SHOP_URL='http://127.0.0.1:8000'"
        )


async def find_test_providers(names: list[str]) -> list[str]:
    """Open the named providers, and return those that accept test cards. Configuration errors propagate."""
    async with aiohttp.ClientSession() as session:
        return [
            name for name, factory in zip(names, load_providers(names), strict=True) if factory(session).method.is_test
        ]


def _build_commands(variables: dict[str, str], email: str, port: int, store_port: int) -> dict[str, str]:
    """Return the shell command for each process, creating their access key files if necessary."""
    store = LocalStore(MAIN_STORE.directory, f"127.0.0.1:{store_port + CLIENT_PORT_OFFSET}")
    access_key(store.access, ADMIN)  # the store is bootstrapped with this key
    pages, users, orders = (f"http://127.0.0.1:{port + offset}" for offset in range(3))
    credit_option = "--store-credit" if "store_credit" in variables.get("PAYMENT_PROVIDERS", "").split() else ""
    proxy_option = "--trusted-proxy 127.0.0.1"
    arguments = {
        "users": f"--port {port + 1} --orders-url {orders} {proxy_option} {credit_option}",
        # No --email-directory: customers would be asked to confirm orders through emails that are never sent.
        "orders": f"--port {port + 2} --users-url {users} {proxy_option}",
        "worker": "",
        "pages": f"--port {port} --users-url {users} --orders-url {orders} {proxy_option}",
    }
    if public_url := variables.get("SHOP_URL"):
        arguments["pages"] += f" --public-url {shlex.quote(public_url)}"
    commands = {
        "store": f"kvstore.cli.main dev --nodes 1 --fixed --data-dir data --base-port {store_port} --restart-after 1"
        " --admin-key data/access/admin",
        _ROLLBACK_PROCESS: f"services.admin.own_shop.rollback --endpoints {shlex.quote(store.url(SHOP_BACKUP))}",
        **{
            name: f"services {name} {options} --endpoints {shlex.quote(store.url(name))}"
            for name, options in arguments.items()
        },
        "backup": f"services.admin.own_shop.backup --endpoints {shlex.quote(store.url(SHOP_BACKUP))}",
        _WELCOME_PROCESS: shlex.join(
            ["services.admin.own_shop.welcome", store.endpoints, email, str(FIRST_ADMIN_MARKER), pages, users, orders]
        ),
    }
    if TRIAL_MARKER.exists():
        del commands["worker"], commands["backup"]
    return {name: f"{shlex.quote(sys.executable)} -m {command}" for name, command in commands.items()}
