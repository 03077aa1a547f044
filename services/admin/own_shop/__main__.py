"""Starts a store with one node, both services, a worker, the pages and the backup, in a folder (`folder.py`)."""

from __future__ import annotations

import asyncio
import os
import re
import shlex
import socket
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

import aiohttp
import click

import kvstore
from services.admin.check_overlay import validate_overlay
from services.admin.own_shop.archive import ERASURES, make_keys
from services.admin.own_shop.backup import require_disk
from services.admin.own_shop.folder import (
    CLIENT_PORT_ABOVE,
    FIRST_ADMIN,
    KEYS,
    ON_SERVER,
    SETTINGS,
    TRIAL,
    local_backups,
    locked,
    read_settings,
    refuse_installed,
    refuse_lost_store,
    set_aside,
)
from services.admin.rights import SHOP_BACKUP
from services.admin.supervisor import supervise
from services.contracts.email_addresses import email_or_none
from services.orders.providers.loading import BUILT_IN, load_providers
from services.shared.http.client_addresses import Proxies
from services.shared.http.cors import parse_origin
from services.shared.local_shop import MAIN_STORE, LocalStore
from services.shared.private_files import ADMIN, access_key, make_private_directory, private_opener
from services.shared.serving.serve import CannotServe, is_loopback
from services.shared.time_zone import shop_zone

_WELCOME: Final = "welcome"
# These override the settings and the shell's variables. SHOP_IS_TRIAL stops webhooks (services/shared/events).
_OF_TRIAL: Final = {"MAIL_URL": "", "PAYMENT_PROVIDERS": "", "SHOP_IS_TRIAL": "1"}


@click.command()
@click.option("--email", default="", help="The email of the first admin. Only the first start needs it.")
@click.option("--directory", type=Path, default="my-shop", show_default=True)
@click.option(
    "--port", type=click.IntRange(1024, 65000), default=8000, show_default=True,
    help="The port of the pages. The services use the next two ports.",
)  # fmt: skip
@click.option("--store-port", type=click.IntRange(1024, 65000), default=7411, show_default=True)
def main(email: str, directory: Path, port: int, store_port: int) -> None:
    """Run a shop of your own until Ctrl-C. It is empty at the first start."""
    refuse_installed(directory)
    refuse_lost_store(directory)
    if (directory / TRIAL).exists() and ON_SERVER.exists():
        sys.exit("This server's proxy would show the trial to your customers. Rehearse on another machine.")
    if (directory / FIRST_ADMIN).exists():
        email = ""
    elif email_or_none(email) is None:
        sys.exit("The first start makes your admin account, and needs your email: make shop EMAIL=you@example.com")
    check_ports(port, store_port)
    try:
        make_private_directory(directory)
        os.chdir(directory)
        click.get_current_context().with_resource(locked(Path.cwd()))
        variables = load_settings()
        processes = _processes(variables, email, port, store_port)
        prepare_backups(directory, variables.get("BACKUP_DIRECTORY", ""))
    except (OSError, ValueError, CannotServe, kvstore.StartupError) as error:
        sys.exit(f"Cannot start the shop in {directory}: {error}")
    click.echo(f"Starting your shop. Its settings are in {directory / SETTINGS}. Ctrl-C stops it.")
    defaults = {
        "SHOP_URL": f"http://127.0.0.1:{port}",
        "STORE_CREDIT_URL": f"http://127.0.0.1:{port + 1}",
    }
    if code := supervise(processes, defaults | variables, _WELCOME, directory, restarts=True):
        sys.exit(code)
    click.echo("\nStopped. `make shop` continues with the same data.")


def check_ports(port: int, store_port: int) -> None:
    """End the process if a port of the shop is in use."""
    for one in (*range(port, port + 3), store_port, store_port + CLIENT_PORT_ABOVE):
        with socket.socket() as probe:
            if probe.connect_ex(("127.0.0.1", one)) == 0:
                sys.exit(f"Another program has the port {one}. If that is `make run` or `make shop`, stop it first.")


def load_settings() -> dict[str, str]:
    """Add the settings of the working directory to the environment, check them, and return all variables. Raises
    OSError, ValueError, `CannotServe` and `kvstore.StartupError`."""
    sys.path.insert(0, os.getcwd())  # a provider is loaded as the services load it: from here, with the settings
    os.environ.update(read_settings(SETTINGS) | (_OF_TRIAL if TRIAL.exists() else {}))
    check_paths(os.environ)
    os.environ["SHOP_OVERLAY"] = "overlay"
    return checked_variables()


def check_paths(settings: Mapping[str, str]) -> None:
    """Raise `kvstore.StartupError` if a path in the settings would make the backups useless."""
    make_private_directory(Path("overlay"))
    if Path(settings.get("SHOP_OVERLAY") or "overlay").resolve() != Path("overlay").resolve():
        raise kvstore.StartupError("the backups have only the folder overlay: use that one, and remove SHOP_OVERLAY")
    if (backups := settings.get("BACKUP_DIRECTORY")) and Path(backups).resolve().is_relative_to(Path.cwd()):
        raise kvstore.StartupError("the backups would be lost with the shop's folder: set BACKUP_DIRECTORY outside it")


def checked_variables() -> dict[str, str]:
    """Check the environment and the folder `overlay`, and return all variables. This runs the owner's code."""
    validate_overlay(Path("overlay"))
    shop_zone()  # it refuses a wrong name
    variables = dict(os.environ)
    for origin in variables.get("CORS_ORIGINS", "").split():
        parse_origin(origin)
    Proxies(variables.get("SHOP_TRUSTED_PROXIES", "").split())
    if not re.fullmatch("[0-9]{0,9}", variables.get("SHOP_RATE_LIMIT", "")):
        raise kvstore.StartupError("SHOP_RATE_LIMIT must be a number of requests a minute, or 0 for no limit")
    check_payments(variables)
    return variables


def prepare_backups(directory: Path, target: str) -> None:
    """Make the keys, and print what the owner has to do. A missing disk must not keep the shop closed."""
    if TRIAL.exists():
        click.echo("This is a trial: no emails, webhooks, payments or backups. Afterwards, delete this whole clone.")
        return
    make_keys(Path())
    if not FIRST_ADMIN.exists():  # a backup needs this list. Later, a new one would hide that the right one is lost
        open(ERASURES, "ab", opener=private_opener).close()
    click.echo(f"Keep a copy of {directory / KEYS} in a safe place. Without it, nobody can restore your backups.")
    local = local_backups(Path.cwd())
    try:
        require_disk(Path(target or local), local)
    except kvstore.StartupError as error:
        click.echo(f"Warning: there are no backups, because {error.message}.")
    else:
        if not target or os.stat(target).st_dev == MAIN_STORE.directory.stat().st_dev:
            click.echo("Warning: the backups are on the shop's own disk. Set BACKUP_DIRECTORY to another disk.")
    for replaced in set_aside(Path.cwd()):
        click.echo(f"When all is well, delete {replaced}. It has personal data that no erasure reaches.")


def check_payments(variables: Mapping[str, str]) -> None:
    """Raise `kvstore.StartupError` if a shop with a public address has an outside provider that takes test cards.
    Raises ValueError if that address is malformed, and `CannotServe` if a provider cannot be opened."""
    host = urlsplit(variables.get("SHOP_URL", "")).hostname
    # Stripe's test mode is allowed, because its webhooks need a public address. The back office warns of it.
    outside = [name for name in variables.get("PAYMENT_PROVIDERS", "").split() if name not in BUILT_IN]
    if host and not is_loopback(host) and (for_tests := asyncio.run(providers_for_tests(outside))):
        raise kvstore.StartupError(
            f"it takes test cards, so anybody could order at {host} for nothing."
            f" In {SETTINGS}, set PAYMENT_PROVIDERS without {for_tests[0]}, or SHOP_URL='http://127.0.0.1:8000'"
        )


async def providers_for_tests(names: list[str]) -> list[str]:
    """Open these providers, and return those that take test cards. Raises what a wrong setting makes them raise."""
    async with aiohttp.ClientSession() as session:
        return [name for name, one in zip(names, load_providers(names), strict=True) if one(session).method.is_test]


def _processes(variables: dict[str, str], email: str, port: int, store_port: int) -> dict[str, str]:
    """Return the shell command of each process, and make the files of their access keys."""
    store = LocalStore(MAIN_STORE.directory, f"127.0.0.1:{store_port + CLIENT_PORT_ABOVE}")
    access_key(store.access, ADMIN)  # the store begins with this key
    pages, users, orders = (f"http://127.0.0.1:{port + offset}" for offset in range(3))
    credit = "--store-credit" if "store_credit" in variables.get("PAYMENT_PROVIDERS", "").split() else ""
    proxy = "--trusted-proxy 127.0.0.1"
    arguments = {
        "users": f"--port {port + 1} --orders-url {orders} {proxy} {credit}",
        # It gets no --email-directory: customers would have to confirm their orders by emails that are only files.
        "orders": f"--port {port + 2} --users-url {users} {proxy}",
        "worker": "",
        "pages": f"--port {port} --users-url {users} --orders-url {orders} {proxy}",
    }
    if public_url := variables.get("SHOP_URL"):
        arguments["pages"] += f" --public-url {shlex.quote(public_url)}"
    commands = {
        "store": f"kvstore.cli.main dev --nodes 1 --data-dir data --base-port {store_port} --restart-after 1"
        " --admin-key data/access/admin",
        **{
            name: f"services {name} {more} --endpoints {shlex.quote(store.url(name))}"
            for name, more in arguments.items()
        },
        "backup": f"services.admin.own_shop.backup --endpoints {shlex.quote(store.url(SHOP_BACKUP))}",
        _WELCOME: shlex.join(
            ["services.admin.own_shop.welcome", store.endpoints, email, str(FIRST_ADMIN), pages, users, orders]
        ),
    }
    if TRIAL.exists():
        del commands["worker"], commands["backup"]
    return {name: f"{shlex.quote(sys.executable)} -m {command}" for name, command in commands.items()}


if __name__ == "__main__":
    main()
