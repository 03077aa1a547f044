"""`kvstore-shop restore`: rebuilds a shop directory from its backups (`archive.py`) and the owner's copy of the keys.

It never modifies the backups or deletes shop data. The new directory is renamed into place only once it is complete, so
the command can safely be killed and run again.
"""

from __future__ import annotations

import hashlib
import json
import math
import os
import re
import secrets
import shlex
import shutil
import stat
import subprocess
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from datetime import datetime, timedelta
from itertools import product
from pathlib import Path
from typing import Any

import click

import kvstore
from kvstore.unstable import format_time, make_private_directory, parse_time, sync_directory
from services.admin.own_shop.advice import format_command, format_option, restore_command
from services.admin.own_shop.archive import (
    ERASURES,
    MASTER_KEYS,
    SAVED_AT,
    Generation,
    Keys,
    files_to_save,
    generation_number,
    is_marked_lost,
    is_restorable,
    list_archives,
    list_series,
    read_shop_file,
    read_untrusted,
)
from services.admin.own_shop.histories import merge_by_cluster, select_history
from services.admin.own_shop.later_states import save_chain, save_node
from services.admin.own_shop.layout import (
    CLIENT_PORT_OFFSET,
    DEFAULT_DIR,
    KEYS_FILE,
    KVSTORE_COMMAND,
    SETTINGS,
    STORE_PORT,
    TOKEN_FILE,
    TRIAL_MARKER,
    exit_if_installed,
    exit_if_not_a_shop,
    exit_if_root_in_users_shop,
    find_values,
    local_backups,
    lock_shop,
    protect_from_git_clean,
    read_settings,
    replaced_directories,
    set_setting,
)
from services.admin.own_shop.moving import only_copy_option, require_backups_not_retired, require_not_retired
from services.admin.own_shop.rollback import read_rollback
from services.shared.command_line import Command
from services.shared.private_files import SECRETS, replace_file
from services.shared.store.master_keys import KEY_CHARS_MIN

_CLOCK_SKEW_S = 60  # the same tolerance as `kvstore restore`
_WATCH_DURATION_S = 3.0  # the follower of a running shop replaces its manifest about once a second
# When a shop is stopped, its services finish their work after the backup has exited. A longer gap is a stalled backup.
_SHUTDOWN_DURATION_S = 60
_NODE_DIR = "data/n1"
_NODE_DIRS = (f"{_NODE_DIR}.damaged", _NODE_DIR)  # a damaged node advises renaming its directory
_MASTER_KEYS_BYTES_MAX = 32 * 1024  # hundreds of keys. No process could start with a variable of 128 KiB
_GIVEN = click.core.ParameterSource.COMMANDLINE
# A trial keeps only these settings, because any other may be a credential.
_TRIAL_SETTINGS = (
    r"SHOP_(LANGUAGE|TIME_ZONE)|BANK_TRANSFER_(INSTRUCTIONS|IMAGE)|KVSTORE_QUOTA"
    r"|(USERS|ORDERS)_(MASTER_KEY|KEY_SERVICE)"
)


@click.command(cls=Command)
@click.option("--from", "source", type=Path, required=True, help="The backup directory, or a .base file in it.")
@click.option("--keys", "keys_file", type=Path, required=True, help=f"Your copy of the {KEYS_FILE} file.")
@click.option(
    "--at", type=parse_time, metavar="TIME", help="Restore to this point in time, such as 2030-01-31T13:00:00Z."
)
@click.option(
    "--revision",
    type=int,
    help="Restore up to this revision. If a backup is damaged, the error message says which to use.",
)
@click.option("--history", metavar="ID", help="If two servers wrote backups, the error message lists the choices.")
@click.option(
    "--allow-unauthenticated",
    is_flag=True,
    help="Skip signature verification, for a shop last run by 2.0.0 or earlier.",
)
@click.option(
    "--allow-older-files", is_flag=True, help="Continue even if the newest settings, secrets and erasures are lost."
)
@click.option("--allow-data-loss", is_flag=True, help="Continue even if the shop kept running after its last backup.")
@click.option(
    "--keep-current-files", is_flag=True, help="Keep the shop's settings, secrets, modules and overlay as they are now."
)
@only_copy_option
@click.option("--trial", is_flag=True, help="Restore a copy with emails, webhooks, payments and backups disabled.")
@click.option("--directory", type=Path, default=DEFAULT_DIR, show_default=True)
@click.option("--store-port", type=click.IntRange(1024, 65000), default=STORE_PORT, show_default=True)
@click.option("--draft-only", is_flag=True, hidden=True)  # for `server.py`, which runs this without privileges
def main(directory: Path, draft_only: bool, **options: Any) -> None:
    """Restore a shop to its latest state, or to a point in time."""
    if draft_only:
        _restore_to_staging(directory, **options)
        return
    exit_if_installed(directory)
    exit_if_root_in_users_shop(directory)
    exit_if_not_a_shop(directory)
    with replace_shop_dir(directory.resolve()):
        _restore_to_staging(directory, **options)
    store_port = None if options["store_port"] == STORE_PORT else options["store_port"]
    click.echo(f"Run `{format_command('start', directory.resolve(), store_port=store_port)}` to start the shop.")


@contextmanager
def replace_shop_dir(shop_dir: Path) -> Iterator[Path]:
    """Lock the shop, and yield an empty staging directory that replaces `shop_dir` if the block succeeds.

    The old directory is set aside rather than deleted. Raises OSError or `kvstore.StartupError`.
    """
    staging = _staging_dir(shop_dir)
    with lock_shop(shop_dir):
        protect_from_git_clean(shop_dir)
        if staging.exists():
            shutil.rmtree(staging)
        try:
            make_private_directory(staging)
            yield staging
            if shop_dir.exists():
                shop_dir.rename(f"{shop_dir}.before-restore-{datetime.now().astimezone():%Y%m%d-%H%M%S.%f}")
            staging.rename(shop_dir)
            sync_directory(shop_dir.parent)
            protect_from_git_clean(shop_dir)
        finally:
            shutil.rmtree(staging, ignore_errors=True)


def _staging_dir(shop_dir: Path) -> Path:
    return Path(f"{shop_dir}.restoring")


def _restore_to_staging(
    directory: Path, *, source: Path, keys_file: Path, at: datetime | None, revision: int | None, trial: bool,
    store_port: int, allow_unauthenticated: bool, allow_older_files: bool, allow_data_loss: bool,
    keep_current_files: bool, history: str | None, only_copy: bool,
) -> None:  # fmt: skip
    try:
        keys = Keys(keys_file)
    except OSError as error:
        advice = f"Pass a readable copy of {KEYS_FILE} as {format_option('keys', 'FILE')}"
        raise kvstore.StartupError(
            f"cannot read {keys_file}: {error.strerror}. {advice}", code="key_unusable"
        ) from None
    source, shop_dir = source.resolve(), directory.resolve()
    if source.is_relative_to(shop_dir):
        raise kvstore.StartupError(f"restoring will replace {directory}: move the backups out of it first")
    all_generations: list[Generation] = []
    is_base = source.match(f"{keys.shop}/*/store/*.base")
    _require_readable_files((source.parents[3] if is_base else source) / keys.shop)
    if is_base:  # a single base needs no manifest
        restore_args = [str(source)]
        source = source.parents[3]
        archives = sorted((source / keys.shop).glob("*/files-*.zip.age"), key=os.path.getmtime, reverse=True)
    else:
        generations = all_generations = sorted(map(_read_generation, (source / keys.shop).glob("*/")), reverse=True)
        # The newest generation in a series holds the newest files, even if it has no base yet.
        paths = dict.fromkeys(
            path for generation in generations for path in (*list_series(generation.path), generation.path)
        )
        archives = [archive for path in paths for archive in list_archives(path)]
        generations = select_history(generations, history, at, _command_with)
        if at is None and revision is None:
            _require_one_history(generations)
        restore_args = _select_restore_point(
            [generation for generation in generations if generation.chains], at, revision
        )
    if not archives or not restore_args:
        message = f"{source} has no backups for the keys in {keys_file} (expected in {keys.shop})"
        raise kvstore.StartupError(f"{message}. Check both paths, and that the disk is mounted", code="key_unusable")
    # The files come from the chosen history, if any. The others only add master keys and erasures.
    archives.sort(key=lambda archive: archive.parent.name.rpartition("-")[0] != history)
    staging = _staging_dir(shop_dir)
    _require_no_second_shop(directory, source / keys.shop, trial=trial, only_copy=only_copy)
    newest_files = keys.unpack(archives[0])  # even for an earlier time, so that rotated secrets do not come back
    saved_ms = int(newest_files.pop(SAVED_AT))
    files = _read_current_files(shop_dir) if keep_current_files else newest_files
    files.setdefault(str(TOKEN_FILE), secrets.token_hex(16).encode())
    for name, content in {**files, str(KEYS_FILE): keys.file.encode()}.items():
        make_private_directory((staging / name).parent)
        replace_file(staging / name, content)
    settings = _read_restored_settings(staging, source)
    _merge_all_copies(keys, archives, shop_dir, settings)
    if trial:
        _convert_to_trial(staging, settings)
    elif source != shop_dir / (settings.get("BACKUP_DIRECTORY") or local_backups(shop_dir)):
        set_setting(staging / SETTINGS, "BACKUP_DIRECTORY", str(source))
    if allow_unauthenticated:
        _require_unsigned_shop(keys, keys_file, shop_dir, saved_ms)
        restore_args.append("--allow-unauthenticated")
    restore_info = _restore_store(restore_args, staging, store_port)
    if saved_ms < _min_archive_time_ms(restore_info) and not allow_older_files:
        raise kvstore.StartupError(
            f"{archives[0]} is not the newest archive that the shop saved. Recover the newest from another copy, or "
            f"add {format_option('allow_older_files')}, which may bring back rotated secrets and erased customers",
            code="backup_damaged",
        )
    is_point_chosen = at is not None or revision is not None or is_base
    if not (is_point_chosen or allow_data_loss or trial or _undoes_rollback(shop_dir, restore_info)):
        for name in _NODE_DIRS:
            _require_current_backup(shop_dir / name, restore_info)
    _save_later_states(shop_dir, all_generations, Path(restore_args[0]).parent, parse_time(restore_info["time"]))
    next_step = "This is a trial" if trial else f"New backups will be written to {source}"
    click.echo(f"Restored {directory} to its state at {restore_info['time']}. {next_step}.")
    _describe_restored_shop(restore_info["backup_end"], saved_ms, has_kept_files=keep_current_files)


def _require_no_second_shop(directory: Path, backups: Path, *, trial: bool, only_copy: bool) -> None:
    """Raise `kvstore.StartupError` if the result would run alongside the real shop, or a trial would replace it."""
    if trial:
        if directory.exists() and not (directory / TRIAL_MARKER).exists():
            raise kvstore.StartupError(f"a trial must not replace the shop in {directory}: run it in another directory")
        return
    if not only_copy:
        require_not_retired(directory.resolve())
        require_backups_not_retired(backups)
    _require_stopped(backups)


def _save_later_states(shop_dir: Path, generations: list[Generation], restored: Path, restored_at: datetime) -> None:
    """Save the end of each cluster's backups, and each store that was replaced, if they may have lost changes."""
    staging = _staging_dir(shop_dir)
    restored_ms = round(restored_at.timestamp() * 1000)
    own = next((generation for generation in generations if generation.path == restored), None)
    for generation in merge_by_cluster(generations):
        # Another cluster that ran at the same time as the restored one has orders of its own.
        start_ms = restored_ms if own is None or generation.cluster_id == own.cluster_id else own.first_ms
        if generation.last_ms > start_ms:
            save_chain(staging, generation, generation.chains[-1], click.echo)
    for old_directory, name in product((shop_dir, *replaced_directories(shop_dir)), _NODE_DIRS):
        with suppress(OSError):  # `_require_current_backup` reports a failing disk
            written_ms = round(_last_write_s(old_directory / name) * 1000)
            if written_ms > restored_ms and not (old_directory / TRIAL_MARKER).exists():
                save_node(staging, old_directory / name, written_ms, click.echo)


def _describe_restored_shop(backup_end: str, saved_ms: int, *, has_kept_files: bool) -> None:
    click.echo("The restored shop has no orders, payments or other changes from after that time.")
    if has_kept_files:
        click.echo("It keeps the settings, secrets, modules and overlay that it had before this restore.")
    saved_at = time.strftime("%FT%TZ", time.gmtime(saved_ms // 1000)) if saved_ms else "an unknown time"
    click.echo(f"These backups end at {backup_end}, and their files were saved at {saved_at}.")
    click.echo("Check these dates: anyone with write access to the backups could have substituted an older copy.")


def _read_restored_settings(staging: Path, source: Path) -> dict[str, str]:
    try:
        return read_settings(staging / SETTINGS)
    except kvstore.StartupError:  # edits are backed up before they are validated
        click.echo(f"warning: the saved {SETTINGS} has a syntax error. Fix it before starting the shop", err=True)
        last_line = os.fsencode(f"\nBACKUP_DIRECTORY={shlex.quote(str(source))}\n")  # the last assignment wins
        replace_file(staging / SETTINGS, (staging / SETTINGS).read_bytes() + last_line)
        return {"BACKUP_DIRECTORY": str(source)}


def _command_with(**changes: object) -> str:
    """Return the running command with some options changed, in the form in which the owner has called it."""
    context = click.get_current_context()
    options = {name: value for name, value in context.params.items() if context.get_parameter_source(name) is _GIVEN}
    shop_dir = context.params["directory"].resolve()
    options.pop("directory", None)
    options.pop("draft_only", None)  # added by `server.py`
    return restore_command(shop_dir, options.pop("source").resolve(), options.pop("keys_file"), **options | changes)


def _require_one_history(generations: list[Generation]) -> None:
    """Raise `kvstore.StartupError` if the newest generation's store kept running after a rollback."""
    chains = [
        (generation.path, chain)
        for generation in reversed(generations)
        for chain in generation.chains
        if generation.cluster_id == generations[0].cluster_id
    ]
    lost_ends_ms = [chain.time_ms for path, chain in chains[:-1] if is_marked_lost(path, chain)]
    if not lost_ends_ms:
        return
    lines = [
        "the server was rolled back, so the backups contain histories that cannot be merged. Choose the one with more "
        "orders. First print the orders since the rollback from the running shop."
    ]
    for end_ms in lost_ends_ms:
        lines.append(f"The shop before the rollback. This loses all orders and changes after {format_time(end_ms)}:")
        lines.append(f"    {_command_with(at=format_time(end_ms))}")
    lines += [
        "The shop as it continued. This loses the orders and changes from the time of the snapshot until "
        f"{format_time(lost_ends_ms[-1])}, and any after {format_time(generations[0].last_ms)}:",
        f"    {_command_with(at=format_time(generations[0].last_ms))}",
        "Neither brings back the changes to settings, secrets and the overlay that the rollback undid, so repeat those",
    ]
    raise kvstore.StartupError("\n".join(lines), code="backup_time_unclear")


def _undoes_rollback(shop_dir: Path, restore_info: dict[str, Any]) -> bool:
    """Return whether the shop has stayed closed since a rollback, and the restore brings back what it lost."""
    rollback = read_rollback(shop_dir)
    return rollback is not None and restore_info["backup_end"] >= format_time(rollback.backups_ms)


def _require_current_backup(node_dir: Path, restore_info: dict[str, Any]) -> None:
    """Raise `kvstore.StartupError` if the store in `node_dir` was still written to after the restored state.

    This uses the log's modification time, because a damaged store may not open. Damage can stall the backup at any
    moment, so a damaged store gets no allowance for its shutdown.
    """
    try:
        written_at_s = _last_write_s(node_dir)
        is_damaged = any(node_dir.glob("state/**/DAMAGED"))
    except OSError as error:  # a failing disk must not prevent the restore
        click.echo(f"warning: cannot determine whether the shop kept running after its last backup: {error}", err=True)
        return
    gap_s = written_at_s - datetime.fromisoformat(restore_info["time"]).timestamp()
    if gap_s <= (0 if is_damaged else _SHUTDOWN_DURATION_S):
        return
    written_at = time.strftime("%FT%TZ", time.gmtime(math.ceil(written_at_s)))
    raise kvstore.StartupError(
        f"the backups end at {restore_info['time']}, but the shop ran until {written_at}. Restoring would lose all "
        "orders and changes in between, including paid orders, so nothing was changed. The review will list them "
        'for you to handle by hand, unless the database is damaged (see "Damaged database" in '
        f"`kvstore docs shop/troubleshooting`). To continue, run:\n    {_command_with(allow_data_loss=True)}\n",
        code="backup_incomplete",
    )


def _last_write_s(node_dir: Path) -> float:
    """Return the Unix time of a store's last write, or 0 if it has nothing to lose. Raises OSError."""
    if _is_unused_restore(node_dir):
        return 0
    return max((path.stat().st_mtime for path in node_dir.glob("wal/*.wal")), default=0)


def _is_unused_restore(node_dir: Path) -> bool:
    """Return whether a store is known to have been restored but never started, so that it has nothing to lose."""
    try:
        return b'"first_members"' in (node_dir / "META").read_bytes()
    except OSError:
        return False


def _require_unsigned_shop(keys: Keys, keys_file: Path, shop_dir: Path, saved_ms: int) -> None:
    """Raise `kvstore.StartupError` if the shop is known to sign its backups.

    The owner's copy of the keys may predate their mark, so the archive counts too: only releases that sign give it a
    timestamp (`saved_ms`). An attacker can neither forge an archive nor omit it, because a restore needs one.
    """
    local_copies = [directory / KEYS_FILE for directory in (shop_dir, *replaced_directories(shop_dir))]
    if saved_ms or any(map(keys.are_marked_as_signing, (keys_file, *local_copies))):
        raise kvstore.StartupError(
            "--allow-unauthenticated is not allowed, because this shop signs its backups. Restore without it. If the "
            "backup is then rejected, treat it as forged and use another copy",
            code="backup_unauthenticated",
        )


def _min_archive_time_ms(restore_info: dict[str, Any]) -> float:
    """Return the earliest acceptable timestamp for the file archive that accompanies a restored store."""
    if label := restore_info.get("label"):
        return int(label)
    # A single base has no label, but files are archived daily. Archives from 2.0.0 have no timestamp.
    end = datetime.fromisoformat(restore_info["backup_end"])
    return (end - timedelta(days=1)).timestamp() * 1000 if restore_info["authenticated"] else 0


def _require_readable_files(backups: Path) -> None:
    """Raise `kvstore.StartupError` if a restore would skip an unreadable path, or might hang on a special file."""
    paths = [Path(os.path.realpath(backups))]
    for path in paths:  # extending the list during iteration makes this recursive
        try:
            if stat.S_ISDIR(mode := path.lstat().st_mode):
                paths += path.iterdir()
            elif stat.S_ISREG(mode):
                os.close(os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK))
            else:
                message = f"{path} is a link or a special file, which does not belong in a backup: delete it"
                raise kvstore.StartupError(message, code="backup_damaged")
        except (FileNotFoundError, NotADirectoryError):
            continue  # during a trial, the running shop may delete files
        except OSError as error:
            advice = "Restore as a user who can read it, or move it away if it is obsolete"
            raise kvstore.StartupError(f"cannot read {path}: {error.strerror}. {advice}") from None


def _raise_unless_superseded(generation: Path, error: Exception) -> None:
    """Raise `error`, or only print a warning if a restorable generation has superseded the damaged one."""
    newer = (other for other in list_series(generation) if generation_number(other) > generation_number(generation))
    if not any(map(is_restorable, newer)):
        raise error
    click.echo(f"warning: skipping a damaged file in {generation}, because newer backups exist", err=True)


def _read_generation(generation: Path) -> Generation:
    try:
        return Generation.read(generation)
    except (OSError, kvstore.StartupError) as error:
        _raise_unless_superseded(generation, error)
        return Generation(0, 0, generation)


def _require_stopped(backups: Path) -> None:
    """Raise `kvstore.StartupError` if a shop is still writing to these backups.

    This watches for changes, because file age is unreliable: clocks differ, and a restore may closely follow a crash.
    """

    def hash_manifests() -> set[bytes]:
        digests = set()
        for path in backups.glob("*/store/MANIFEST"):
            with suppress(OSError, kvstore.StartupError):  # a base can be restored without it
                digests.add(hashlib.sha256(read_untrusted(path)).digest())
        return digests

    before = hash_manifests()
    time.sleep(_WATCH_DURATION_S)
    if hash_manifests() - before:
        message = f"the shop is still running and writing to {backups}. A copy would duplicate emails and refunds"
        raise kvstore.StartupError(
            f'{message}: stop it. To rehearse with a trial, see "Go back to a backup" in `kvstore docs shop/start`'
        )


def _convert_to_trial(shop_dir: Path, settings: dict[str, str]) -> None:
    """Mark a restored shop as a trial, and remove all credentials except those that decrypt its records."""
    replace_file(shop_dir / TRIAL_MARKER, b"")
    allowed = [pair for pair in settings.items() if re.fullmatch(_TRIAL_SETTINGS, pair[0])]
    replace_file(shop_dir / SETTINGS, "".join(f"{name}={shlex.quote(value)}\n" for name, value in allowed).encode())
    for path in {*(shop_dir / SECRETS).glob("*")} - {shop_dir / name for name in MASTER_KEYS}:
        path.unlink()


def _select_restore_point(generations: list[Generation], at: datetime | None, revision: int | None) -> list[str]:
    """Return the `kvstore restore` arguments for the restore point, if any. Raises `kvstore.StartupError`."""
    if not generations:
        return []
    at_ms = at.timestamp() * 1000 if at else generations[0].last_ms
    if not at and len(generations) > 1 and at_ms / 1000 > time.time() + _CLOCK_SKEW_S:
        end_times = ", ".join(
            time.strftime("%FT%TZ", time.gmtime(generation.last_ms // 1000)) for generation in generations
        )
        message = (
            "cannot determine the newest backup, because some are dated in the future. Specify one of these times: "
            f"{end_times}"
        )
        raise kvstore.StartupError(message, code="backup_time_unclear")
    # If no generation covers that time, `kvstore restore` reports the range that the nearest one does cover.
    nearest = min(generations, key=lambda generation: max(generation.first_ms - at_ms, at_ms - generation.last_ms, 0))
    option = f"--at={at.isoformat()}" if at else f"--chain={len(nearest.chains)}"  # a later one may lack a base
    return [str(nearest.path / "store"), option if revision is None else f"--revision={revision}"]


def _read_current_files(shop_dir: Path) -> dict[str, bytes]:
    """Return the files that a backup of the current shop would contain. Raises OSError or `kvstore.StartupError`."""
    if not (shop_dir / SETTINGS).exists() or (shop_dir / TRIAL_MARKER).exists():  # a trial's files are from a backup
        raise kvstore.StartupError(
            f"{shop_dir} has no shop whose files could be kept. Go back to a snapshot of the server, or see "
            '"After a break-in" in `kvstore docs operate/security` to check the backed-up files before they run',
            code="no_current_shop",
        )
    return {str(path.relative_to(shop_dir)): read_shop_file(shop_dir, path) for path in files_to_save(shop_dir)}


def _merge_all_copies(keys: Keys, archives: list[Path], shop_dir: Path, settings: dict[str, str]) -> None:
    """Add the erasures and master keys of all copies to the staged shop, because an earlier state may need any."""
    staging = _staging_dir(shop_dir)
    for archive in reversed(archives):  # oldest first, so that an intruder's keys cannot crowd out the owner's
        try:
            saved_files = keys.unpack(archive)
        except (OSError, kvstore.StartupError) as error:
            _raise_unless_superseded(archive.parent, error)
        else:
            _merge_lines(staging / ERASURES, saved_files.get(ERASURES, b"").splitlines())
            _merge_master_keys(staging, settings, saved_files)
    for old_directory in (shop_dir, *replaced_directories(shop_dir)):  # the shop may have outlived its last backup
        if (old_directory / ERASURES).exists() and not (old_directory / TRIAL_MARKER).exists():
            _merge_lines(staging / ERASURES, (old_directory / ERASURES).read_bytes().splitlines())


def _merge_lines(path: Path, lines: list[bytes]) -> None:
    """Append the lines that a file does not contain yet. Raises OSError."""
    present = path.read_bytes().splitlines() if path.exists() else []
    if set(lines) - set(present):
        make_private_directory(path.parent)
        replace_file(path, b"\n".join(dict.fromkeys([*present, *lines])) + b"\n")


def _merge_master_keys(staging: Path, settings: dict[str, str], saved_files: Mapping[str, bytes]) -> None:
    """Add an archive's master keys to the setting that is in use, or else to the file. Updates `settings` too.

    An intruder may have planted them. They go last, where they only decrypt, and invalid ones are dropped, because
    they would keep the services from starting.
    """
    for path in MASTER_KEYS:
        name = Path(path).name
        values = find_values(saved_files.get(str(SETTINGS), b""), name)
        values.append(saved_files.get(path, b"").decode(errors="replace"))
        saved_keys = [key for key in " ".join(values).split() if len(key) >= KEY_CHARS_MIN and key.isprintable()]
        key_file = staging / path
        keys_in_settings = settings.get(name, "").split()
        current_keys = keys_in_settings or (key_file.read_text().split() if key_file.exists() else [])
        merged = " ".join(dict.fromkeys([*current_keys, *saved_keys]))
        if len(merged.encode()) > _MASTER_KEYS_BYTES_MAX:
            click.echo(f"Warning: ignoring a backed-up {name} that is implausibly long.", err=True)
        elif keys_in_settings:
            settings[name] = merged
            set_setting(staging / SETTINGS, name, merged)
        else:
            _merge_lines(key_file, [key.encode() for key in saved_keys])


def _restore_store(restore_args: list[str], shop_dir: Path, port: int) -> dict[str, Any]:
    """Run `kvstore restore`, and return its parsed output. Raises `click.ClickException`."""
    peers = f"n1=127.0.0.1:{port}/127.0.0.1:{port + CLIENT_PORT_OFFSET}"
    result = subprocess.run(  # noqa: S603  # trusted command
        [*KVSTORE_COMMAND, "restore", *restore_args, "--identity", shop_dir / KEYS_FILE,
         "--data-dir", shop_dir / _NODE_DIR, "--name", "n1", "--peers", peers, "--output", "json"],
        env={**os.environ, "KVSTORE_CLUSTER_TOKEN": (shop_dir / TOKEN_FILE).read_text().strip()},
        stdout=subprocess.PIPE,
    )  # fmt: skip
    if result.returncode:
        raise click.ClickException("the restore failed, and nothing was changed")
    return dict(json.loads(result.stdout))


if __name__ == "__main__":
    main()
