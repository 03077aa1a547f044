"""`make run`: starts all processes of the Procfile, one of which is the demo.

With `--stores 2`, the user service gets a cluster of its own. Each process finds its store by itself (`local_shop.py`).

The store serves only clients with an access key. Each process makes the file of its own key (`private_files.py`), and
the demo creates the keys in the store. Its output goes to the terminal (`supervisor.py`).
"""

from __future__ import annotations

import os
import sys
from itertools import count
from pathlib import Path
from typing import Final

import click
from honcho.environ import parse_procfile

from demo.sandbox import PROVIDERS
from services.admin.own_shop.folder import ON_SERVER
from services.admin.supervisor import LOGS, supervise
from services.shared.local_shop import FIRST, OF_USERS, USERS_STORE
from services.shared.private_files import ADMIN, access_key, make_private_directory, new_file

# The number of stores of the shop in ./data. Earlier shops, whose records this one cannot use, did not write this file.
STORES: Final = FIRST.directory / "stores"
REDIS: Final = "redis"  # the access key of `kvstore redis`
DEMO: Final = "demo"  # its name in the Procfile
# For the order service and its worker, unless the environment has these variables.
_WAYS_TO_PAY: Final = {
    "PAYMENT_PROVIDERS": " ".join((*PROVIDERS, "bank_transfer", "cash_on_delivery", "store_credit")),
    "BANK_TRANSFER_INSTRUCTIONS": "Linden & Lark (a demo: send no money)\nIBAN DE00 0000 0000 0000 0000 00",
}


@click.command()
@click.option("--stores", type=click.IntRange(1, 2), default=1, help="1: one cluster. 2: one for each service.")
def run(stores: int) -> None:
    """Run all processes of the Procfile until Ctrl-C, or until one of them ends."""
    if ON_SERVER.exists():
        sys.exit(f"The demo needs the ports of the shop in {ON_SERVER}, which are public. Run it on another machine.")
    if refusal := _why_not_this_data(stores):
        sys.exit(refusal)
    click.echo("Starting what the Procfile lists. Data is in ./data, logs are in ./data/logs; Ctrl-C stops everything")
    sys.exit(_run(stores))


def _why_not_this_data(stores: int) -> str:
    """Return why a shop with this many stores cannot use ./data, or an empty text."""
    aside = next(name for number in count(1) if not os.path.lexists(name := f"data.old{number}"))
    anew = f"move it aside with `mv data {aside}`"
    if not STORES.exists():
        is_earlier = LOGS.exists() or (FIRST.directory / "cluster-id").exists()
        return f"./data is from an earlier shop, whose records this one cannot read: {anew}." if is_earlier else ""
    has = 2 if STORES.read_text().strip() == "2" else 1
    if has == stores:
        return ""
    return f"./data has a shop with {'two stores' if has == 2 else 'one store'}: type `{_make_run(has)}`, or {anew}."


def _make_run(stores: int) -> str:
    return "make run" if stores == 1 else f"make run STORES={stores}"


def _run(stores: int) -> int:
    """Run all processes. Returns the exit code: 0 after Ctrl-C."""
    processes = parse_procfile(Path("Procfile").read_text()).processes
    if not STORES.exists():
        make_private_directory(FIRST.directory)
        with new_file(STORES) as file:
            file.write(b"%d\n" % stores)
    access_key(FIRST.access, ADMIN)  # the store begins with this key
    access_key(FIRST.access, REDIS)  # `kvstore redis` reads the file, but does not make it
    if stores == 2:
        access_key(OF_USERS.access, ADMIN)
    else:
        processes.pop(USERS_STORE, None)
    code = supervise(processes, {**_WAYS_TO_PAY, **os.environ}, DEMO)
    if not code:
        print(f"\nStopped. `{_make_run(stores)}` continues with the same data. `rm -r data` deletes it.")
    return code
