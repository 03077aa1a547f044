"""`python -m demo.launch COMMAND`: runs one line of the Procfile with the demo's files and environment.

A Procfile has no setup step and no start order, and not every runner reads `.env`. Each line therefore starts with this
launcher, and whichever runs first creates the files. The scenario later registers the access keys in the store.

In a command, the word ENDPOINTS stands for the addresses of the main store.
"""

from __future__ import annotations

import fcntl
import os
import signal
import sys
import time
from itertools import count
from typing import Final

import click

import kvstore
from demo.sandbox import PROVIDERS
from kvstore.unstable import make_private_directory, private_opener
from services.admin.own_shop.advice import format_option
from services.admin.own_shop.layout import KVSTORE_COMMAND, SERVER_DIR, SETTINGS
from services.admin.supervisor import process_environment
from services.shared.local_shop import CLUSTER_FILE, MAIN_STORE, SEPARATE_USERS_STORE, LocalStore
from services.shared.private_files import ADMIN, access_key, replace_file

# Records how many stores the shop in ./data uses. It is absent from the data of older, incompatible versions.
_STORES_FILE: Final = MAIN_STORE.directory / "stores"
_CLIENTS_LOCK: Final = MAIN_STORE.directory / "clients.lock"
# What the services' own commands create in ./data, possibly before the demo first runs.
_SERVICE_FILES: Final = {"access", "secrets", "sandbox-psp", "mail", "erased-accounts"}
_PROGRAMS: Final = {"python": (sys.executable,), "kvstore": KVSTORE_COMMAND}  # the PATH may lead to others
_POLL_INTERVAL_S: Final = 0.05
_STORE_TIMEOUT_S: Final = 120.0  # a store publishes its addresses within seconds, even on a busy machine
_DEFAULT_VARIABLES: Final = {
    "PAYMENT_PROVIDERS": " ".join((*PROVIDERS, "bank_transfer", "cash_on_delivery", "store_credit")),
    "BANK_TRANSFER_INSTRUCTIONS": "Linden & Lark (a demo: send no money)\nIBAN DE00 0000 0000 0000 0000 00",
}

stores_option: Final = click.option(
    "--stores",
    envvar="STORES",
    type=click.IntRange(1, 2),
    default=1,
    help="Number of clusters: 1 (shared) or 2 (one per service).",
)


@click.command(context_settings={"allow_interspersed_args": False})
@stores_option
@click.option("--if-two-stores", is_flag=True, help="Run the command only if --stores is 2; otherwise stay idle.")
@click.argument("command", nargs=-1, required=True)
def launch(stores: int, if_two_stores: bool, command: tuple[str, ...]) -> None:
    """Prepare ./data for the demo, and replace this process with COMMAND."""
    if if_two_stores and stores == 1:
        signal.pause()  # exiting would make the runner stop all other processes
    try:
        claim_data_directory(stores)
        local_stores = (MAIN_STORE, SEPARATE_USERS_STORE)[:stores]
        for store in local_stores:
            access_key(store.access, ADMIN)
        access_key(MAIN_STORE.access, "redis")  # unlike the services, the gateway does not create its own key file
        if str(_CLIENTS_LOCK) not in command:
            _wait_for_addresses(local_stores)
            _hold_clients_lock()
        endpoints = MAIN_STORE.with_current_nodes().endpoints
        program = _PROGRAMS.get(command[0], command[:1])
        arguments = [*program, *(argument.replace("ENDPOINTS", endpoints) for argument in command[1:])]
        os.execvpe(program[0], arguments, process_environment(_DEFAULT_VARIABLES | os.environ))  # noqa: S606
    except (kvstore.StartupError, OSError) as error:
        sys.exit(f"Cannot start {command[0]}: {error}")


def _wait_for_addresses(stores: tuple[LocalStore, ...]) -> None:
    """Wait until each store has published its nodes' addresses. Raises `kvstore.StartupError`."""
    deadline_s = time.monotonic() + _STORE_TIMEOUT_S
    while not all((store.directory / CLUSTER_FILE).exists() for store in stores):
        if time.monotonic() > deadline_s:
            raise kvstore.StartupError("the demo's store is not running: start all processes of the Procfile")
        time.sleep(_POLL_INTERVAL_S)


def _hold_clients_lock() -> None:
    """Make the stores wait for this process when they stop, because a runner signals all processes together."""
    descriptor = private_opener(str(_CLIENTS_LOCK), os.O_RDONLY | os.O_CREAT)
    fcntl.flock(descriptor, fcntl.LOCK_SH)
    os.set_inheritable(descriptor, True)


def claim_data_directory(stores: int) -> None:
    """Record the number of stores in ./data. Exit with an explanation if the demo would conflict with another shop."""
    if SERVER_DIR.exists():
        sys.exit(f"The demo would use the public ports of the shop in {SERVER_DIR}. Run it on another machine.")
    if SETTINGS.exists():
        sys.exit("This is the directory of your own shop. Run the demo in another one.")
    backup_name = next(name for number in count(1) if not os.path.lexists(name := f"data.old{number}"))
    advice = f"move it aside with `mv data {backup_name}`"
    make_private_directory(MAIN_STORE.directory)
    descriptor = os.open(MAIN_STORE.directory, os.O_RDONLY)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        if not _STORES_FILE.exists():
            if {path.name for path in MAIN_STORE.directory.glob("[!.]*")} - _SERVICE_FILES:
                sys.exit(f"./data holds files that this demo did not create: run it in another directory, or {advice}.")
            replace_file(_STORES_FILE, b"%d\n" % stores)
    finally:
        os.close(descriptor)
    if (recorded_stores := _STORES_FILE.read_text().strip()) != str(stores):
        sys.exit(f"./data was created with {format_option('stores', recorded_stores)}: use that again, or {advice}.")


if __name__ == "__main__":
    launch()
