"""`kvstore-shop move`: retires a shop before it is copied to a server, or both copies would send emails and refunds.

The server cannot reach the old machine, so it demands proof. A shop's directory records the *place* (the machine and
the path) where it first ran, and `move` records the place where it was retired. `install` accepts a shop that
started here, whose only copy it then moves, or one that was retired somewhere else.

`move` also marks the backups, whose restore would bring the old copy back. That mark names their last moment, so
it expires as soon as the shop writes to them again, from either machine.

`--only-copy` overrides all of this. With it, the owner declares that no other copy will ever run.
"""

from __future__ import annotations

import errno
import socket
import sys
from pathlib import Path
from typing import Final

import click

import kvstore
from kvstore.unstable import sync_directory
from services.admin.own_shop.advice import format_command, format_option
from services.admin.own_shop.archive import Generation, Keys, read_untrusted
from services.admin.own_shop.comparison import is_hanging
from services.admin.own_shop.layout import (
    DEFAULT_DIR,
    FIRST_ADMIN_MARKER,
    KEYS_FILE,
    ORIGIN_FILE,
    RETIRED_MARKER,
    SETTINGS,
    TRIAL_MARKER,
    exit_if_installed,
    exit_if_root_in_users_shop,
    exit_if_store_missing,
    local_backups,
    lock_file,
    lock_shop,
    protect_from_git_clean,
    read_settings,
)
from services.shared.command_line import Command
from services.shared.private_files import replace_file

_MACHINE_ID: Final = Path("/etc/machine-id")  # every server has one, but macOS does not

only_copy_option = click.option(
    "--only-copy", is_flag=True, help="Declare that no other copy of this shop will ever run again."
)


def _place(shop_dir: Path) -> bytes:
    machine = _MACHINE_ID.read_bytes().strip() if _MACHINE_ID.exists() else socket.gethostname().encode()
    return b"%s %s" % (machine, bytes(shop_dir.resolve()))


def _origin(shop_dir: Path) -> bytes:
    """Return the place where a shop first ran, or b"" for an unknown place other than this one. Raises OSError."""
    if (shop_dir / ORIGIN_FILE).exists():
        return (shop_dir / ORIGIN_FILE).read_bytes()
    # Restores and releases up to 3.6.0 record no origin. They leave a lock file, which a copy of the directory lacks.
    is_from_here = lock_file(shop_dir.resolve()).exists() or not (shop_dir / FIRST_ADMIN_MARKER).exists()
    return _place(shop_dir) if is_from_here else b""


def lock_and_record_origin(shop_dir: Path) -> None:
    """Lock the shop until the running command ends, and record its origin. Raises OSError or `kvstore.StartupError`."""
    origin = _origin(shop_dir)
    click.get_current_context().with_resource(lock_shop(shop_dir))
    if not (shop_dir / ORIGIN_FILE).exists():
        replace_file(shop_dir / ORIGIN_FILE, origin)


def adopt(shop_dir: Path) -> None:
    """Make this the shop's only copy, which may run here. Raises OSError."""
    replace_file(shop_dir / ORIGIN_FILE, _place(shop_dir))
    (shop_dir / RETIRED_MARKER).unlink(missing_ok=True)
    sync_directory(shop_dir)


def require_not_retired(shop_dir: Path) -> None:
    """Raise `kvstore.StartupError` if `move` has retired this shop."""
    if (shop_dir / RETIRED_MARKER).exists():
        raise kvstore.StartupError(
            "this copy of the shop was retired for a move, and would send outdated emails and refunds. Use the "
            "shop on your server. If you have abandoned the move, delete the copy there, and add "
            f"{format_option('only_copy')} to this command",
            code="shop_retired",
        )


def require_no_other_copy(shop_dir: Path) -> None:
    """Raise `kvstore.StartupError` if this is a copy of a shop that could still start. May also raise OSError."""
    here = _place(shop_dir)
    marker = shop_dir / RETIRED_MARKER
    if _origin(shop_dir) == here or (marker.exists() and marker.read_bytes() != here):
        return
    raise kvstore.StartupError(
        f"{shop_dir} is a copy of a shop that could still start, and both would send emails and refunds. Run "
        "`kvstore-shop move` or `make move` where you used to start it, delete this copy, and copy the shop again. To "
        "move from another server, use `restore` instead. If the original no longer exists, add --only-copy",
        code="shop_not_retired",
    )


def require_backups_not_retired(backups: Path) -> None:
    """Raise `kvstore.StartupError` if the directory `shop-ID` ends with a move. May also raise OSError."""
    marker = backups / RETIRED_MARKER
    if marker.exists() and read_untrusted(marker) == _fingerprint(backups):
        raise kvstore.StartupError(
            f"the backups in {backups} end where a move retired the shop, so they lack everything since. Restore "
            "from the server's backups. If the shop never ran there, or the server and its backups are gone, add "
            f"{format_option('only_copy')}",
            code="shop_retired",
        )


def _fingerprint(backups: Path) -> bytes:
    """Return a value that changes whenever a shop adds to these backups."""
    ends_ms = [0]
    for generation in backups.glob("*/"):
        try:
            ends_ms.append(Generation.read(generation).last_ms)
        except (OSError, kvstore.StartupError):  # a restore reports this, and the backup process replaces it
            continue
    return b"%d" % max(ends_ms)


def _retire_backups(shop_dir: Path) -> None:
    default = local_backups(shop_dir)
    for target in {default, shop_dir / (read_settings(shop_dir / SETTINGS).get("BACKUP_DIRECTORY") or default)}:
        backups = target / Keys(shop_dir / KEYS_FILE).shop
        try:
            if is_hanging(target):
                raise OSError(errno.ETIMEDOUT, "The disk does not respond")
            if target != default or backups.exists():
                replace_file(backups / RETIRED_MARKER, _fingerprint(backups))
        except OSError as error:  # a lost backup disk must not prevent the move
            click.echo(
                f"Warning: cannot mark the backups in {target} as retired: {error.strerror}. If they still exist, "
                "mount their disk and run this command again."
            )


@click.command(cls=Command)
@click.option("--directory", type=Path, default=DEFAULT_DIR, show_default=True)
def main(directory: Path) -> None:
    """Retire the shop on this machine, so that a copy of it can be installed on a server."""
    exit_if_installed(directory)
    exit_if_root_in_users_shop(directory)
    exit_if_store_missing(directory)
    if not (directory / FIRST_ADMIN_MARKER).exists() or (directory / TRIAL_MARKER).exists():
        sys.exit(f"{directory} has no shop to move. Run this command where you start your shop.")
    shop_dir = directory.resolve()
    lock_and_record_origin(shop_dir)
    protect_from_git_clean(shop_dir)
    _retire_backups(shop_dir)
    if not (shop_dir / RETIRED_MARKER).exists():  # a copy must keep the place where its original was retired
        replace_file(shop_dir / RETIRED_MARKER, _place(shop_dir))
    click.echo(
        f"The shop is retired, and no longer starts here. Clone the repository on your server, copy {directory} into "
        f"the clone as {DEFAULT_DIR}, and run `sudo deploy/server.sh install` there.\n"
        f"To abandon the move, run: {format_command('start', shop_dir, only_copy=True)}"
    )
