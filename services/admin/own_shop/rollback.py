"""Keeps a single-machine shop closed after its server was rolled back to an image that is older than its backups.

The check runs once the store is up, and before the services and the backup process start. It waits for the backup disk
for a limited time. The shop then opens with an `UncheckedStart` (`services/orders/records/rollbacks.py`), which pauses
shipping and invoicing until the backup process has made the comparison or an admin has answered instead.

At most one of three marker files exists:

- `ARMED_MARKER` names the generation to compare with. The backup process creates it once that generation agrees with
  the store. An unchecked start removes it, because the shop may then trade on a rolled-back store, and closing it later
  would invite a restore that loses those orders.
- `_STARTED_MARKER` is the same file during the check. If the check fails, the backup process finds it and takes over.
- `CLOSED_MARKER` is created when a rollback is found. The shop stays closed until a restore replaces its directory, or
  the owner deletes the file, and it then opens with the review of a restore.
"""

from __future__ import annotations

import asyncio
import os
import shlex
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import Annotated, Final

import click
import msgspec
from msgspec.structs import replace

import kvstore
from kvstore import unstable
from kvstore.unstable import make_private_directory, sync_directory
from services.admin.own_shop.advice import format_command, restore_command
from services.admin.own_shop.archive import Keys
from services.admin.own_shop.comparison import Comparer, Comparison, describe_start
from services.admin.own_shop.later_states import copy_later_states, list_later_states
from services.admin.own_shop.layout import ARMED_MARKER, CLOSED_MARKER, KEYS_FILE, SERVER_DIR, local_backups
from services.orders.records.backups import use_backup_reserve
from services.orders.records.rollbacks import Answer, FoundRollback, UncheckedStart
from services.shared.private_files import replace_file
from services.shared.untrusted_files import read_inside

_STORE_TIMEOUT_S: Final = 300.0  # for a slow start, during which the services could not work either
_DISK_TIMEOUT_S: Final = 90.0  # systemd's default timeout for a mount, and the longest that a dead disk stops sales
_POLL_INTERVAL_S: Final = 0.2
_PROGRESS_INTERVAL_S: Final = 15.0
_STARTED_MARKER: Final = ARMED_MARKER.with_name("started")


class Rollback(msgspec.Struct, frozen=True):
    """The contents of `CLOSED_MARKER`: the backup directory, and the Unix times at which each history ends."""

    backups: Annotated[str, msgspec.Meta(pattern=r"\A[^\x00-\x1f\x7f-\x9f]+\Z")]  # printed in root's terminal
    database_ms: int
    backups_ms: int
    is_replaced: bool = False  # the later history is that of a restored shop, which may run on another machine


def arm(shop_dir: Path, generation: Path) -> None:
    """Compare the store with `generation` at the next start. Raises OSError."""
    make_private_directory(shop_dir / ARMED_MARKER.parent)
    replace_file(shop_dir / ARMED_MARKER, bytes(generation))


def disarm(shop_dir: Path) -> None:
    """Skip the comparison until `arm` is called again. Raises OSError."""
    for marker in (ARMED_MARKER, _STARTED_MARKER):
        with suppress(FileNotFoundError):
            (shop_dir / marker).unlink()
            sync_directory(shop_dir / marker.parent)


def backup_directory(shop_dir: Path) -> Path:
    """Return the directory that new backups are written to, without accessing it."""
    return shop_dir / (os.environ.get("BACKUP_DIRECTORY") or local_backups(shop_dir))


def read_rollback(shop_dir: Path) -> Rollback | None:
    """Return the rollback that keeps a shop closed, if any. Raises OSError, and exits if the marker is damaged."""
    marker = shop_dir / CLOSED_MARKER
    if not os.path.exists(marker):
        return None
    try:
        return msgspec.json.decode(read_inside(marker.parent, marker.name), type=Rollback)
    except msgspec.DecodeError:
        sys.exit(f"{marker} says that the server was rolled back, but is damaged. Delete it, and restore the shop.")


def exit_if_rolled_back(shop_dir: Path) -> None:
    """Exit with instructions for the owner if a rollback keeps the shop closed. Raises OSError."""
    if (rollback := read_rollback(shop_dir)) is None:
        return
    disarm(shop_dir)
    paths = shop_dir, Path(rollback.backups), shop_dir / KEYS_FILE
    remove = shlex.join(["rm", str(shop_dir / CLOSED_MARKER)])
    reopen = f"{'sudo ' if shop_dir == SERVER_DIR else ''}{remove} && {format_command('start', shop_dir)}"
    reason = (
        "a restore has replaced this copy of it [shop_replaced]. If the shop has moved to another server, switch this "
        "one off, and ignore the rest of this message."
        if rollback.is_replaced
        else "its database was rolled back to an earlier copy [rolled_back]."
    )
    sys.exit(
        f"The shop stays closed, because {reason}\n"
        f"That copy was last backed up at {unstable.format_time(rollback.database_ms)}, but the backups continue until "
        f"{unstable.format_time(rollback.backups_ms)}.\n"
        "To bring back everything that was backed up, run this where you start the shop. It also installs the newest "
        "settings, secrets, modules and overlay, including any that an intruder has changed:\n"
        f"    {restore_command(*paths)}\n"
        "If you wanted an earlier state, this keeps those files as they are now, and lets you review what was lost. "
        'After a break-in, first read "After a break-in" in `kvstore docs operate/security`:\n'
        f"    {restore_command(*paths, at=unstable.format_time(rollback.database_ms), keep_current_files=True)}\n"
        "Opening anyway loses the later orders, and pauses shipping until you have reviewed them. A "
        "restore can then no longer keep all orders. To do that nevertheless:\n"
        f"    {reopen}"
    )


def _compared_generation(shop_dir: Path) -> Path:
    return Path(os.fsdecode((shop_dir / _STARTED_MARKER).read_bytes()))


async def _read_start(store: kvstore.Client, shop_dir: Path) -> UncheckedStart:
    return await describe_start(store, _compared_generation(shop_dir))


async def _record_unchecked(store: kvstore.Client, shop_dir: Path, start: UncheckedStart) -> None:
    await store.txn(success=[start.put(), use_backup_reserve()])
    disarm(shop_dir)


async def take_over_check(store: kvstore.Client, shop_dir: Path) -> None:
    """Record an unchecked start if the check has not finished. Raises OSError or `KvError`."""
    if (shop_dir / _STARTED_MARKER).exists():
        await _record_unchecked(store, shop_dir, await _read_start(store, shop_dir))


async def _wait_for_comparison(store: kvstore.Client, shop_dir: Path, start: UncheckedStart) -> Comparison | None:
    """Return None if the backups stay unreadable for `_DISK_TIMEOUT_S`. Raises OSError or `KvError`."""
    comparer = Comparer(shop_dir, backup_directory(shop_dir))
    report_at_s = time.monotonic()
    deadline_s = report_at_s + _DISK_TIMEOUT_S
    while (comparison := await comparer.compare(store, start)) is None and (now_s := time.monotonic()) < deadline_s:
        if now_s >= report_at_s:
            report_at_s = now_s + _PROGRESS_INTERVAL_S
            click.echo(
                f"Waiting up to {deadline_s - now_s:.0f} s for the backups in {os.fsdecode(start.backups)}, to check "
                "that the server was not rolled back."
            )
        await asyncio.sleep(_POLL_INTERVAL_S)
    return comparison


async def _check(endpoints: str, shop_dir: Path) -> None:
    if _compared_generation(shop_dir).parent.name != Keys(shop_dir / KEYS_FILE).shop:
        disarm(shop_dir)  # the owner has replaced the keys since the last run, and the new ones have no backups yet
        return
    async with kvstore.connect(endpoints, timeout_s=_STORE_TIMEOUT_S) as store:
        start = await _read_start(store, shop_dir)
        comparison = await _wait_for_comparison(store, shop_dir, start)
        if comparison is None:
            await _record_unchecked(store, shop_dir, start)
            click.echo(
                "The backups cannot be read, so the shop opens with shipping and invoices paused [rollback_unchecked]. "
                "They resume when the backup disk returns. If it is gone for good, an admin can tell the back office "
                "whether the server was rolled back."
            )
        elif comparison.is_lost or comparison.replacement:
            rollback = Rollback(
                str(comparison.generation.parents[1]),
                database_ms=start.backed_up_ms or comparison.chain.bases[0].time_ms,
                backups_ms=(comparison.replacement or comparison.chain).time_ms,
                is_replaced=comparison.replacement is not None,
            )
            replace_file(shop_dir / CLOSED_MARKER, msgspec.json.encode(rollback))
            # These take effect only if the owner opens the shop anyway.
            review = FoundRollback(start.backed_up_ms, start.started_ms).put()
            await store.txn(success=[review, replace(start, answer=Answer.ROLLED_BACK).put(), use_backup_reserve()])
        else:
            (shop_dir / _STARTED_MARKER).replace(shop_dir / ARMED_MARKER)


async def _show_lost_period(endpoints: str, shop_dir: Path) -> None:
    async with kvstore.connect(endpoints, timeout_s=_STORE_TIMEOUT_S) as store:
        await copy_later_states(store, shop_dir, click.echo)


@click.command()
@click.option("--endpoints", envvar="KVSTORE_URL", required=True, help="The store's URL, with the shop-backup key.")
@click.option("--directory", type=Path, default=".", help="The shop directory.")
def main(endpoints: str, directory: Path) -> None:
    """Exit with code 1 if the shop's backups contain later changes than its database."""
    shop_dir = directory.absolute()
    try:
        with suppress(FileNotFoundError):
            (shop_dir / ARMED_MARKER).replace(shop_dir / _STARTED_MARKER)
        if (shop_dir / _STARTED_MARKER).exists():
            asyncio.run(_check(endpoints, shop_dir))
    except (OSError, kvstore.KvError) as error:
        click.echo(f"The check for a rollback failed, and the backup process will repeat it: {error}")
    exit_if_rolled_back(shop_dir)
    if list_later_states(shop_dir):  # after a restore, so that its review is complete when the shop opens
        try:
            asyncio.run(_show_lost_period(endpoints, shop_dir))
        except (OSError, kvstore.KvError) as error:
            click.echo(f"Cannot show the lost period yet, and the backup process will try again: {error}")


if __name__ == "__main__":
    main()
