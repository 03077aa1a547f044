"""`make shop RESTORE=…`: rebuilds a shop directory from its backups (`archive.py`) and the owner's copy of the keys.

It never modifies the backups or deletes shop data. The new directory is renamed into place only once it is complete, so
the command can safely be killed and run again.
"""

from __future__ import annotations

import hashlib
import json
import os
import re
import secrets
import shlex
import shutil
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import datetime, timedelta
from pathlib import Path
from typing import Any

import click

import kvstore
from services.admin.own_shop.archive import (
    ERASURES,
    MASTER_KEYS,
    SAVED_AT,
    Generation,
    Keys,
    archives_in,
    is_restorable,
    number_of,
    read_untrusted,
    series_of,
)
from services.admin.own_shop.folder import (
    CLIENT_PORT_ABOVE,
    KEYS,
    KVSTORE,
    SETTINGS,
    TOKEN,
    TRIAL,
    local_backups,
    locked,
    read_settings,
    refuse_installed,
    set_aside,
    set_setting,
)
from services.shared.command_line import Command
from services.shared.private_files import SECRETS, make_private_directory, replace_file, sync_directory

_CLOCKS_DIFFER_S = 60  # the same tolerance as `kvstore restore`
_WATCH_S = 3.0  # the follower of a running shop replaces its manifest about once a second
# A trial keeps only these settings, because any other may be a credential.
_TRIAL_SETTINGS = r"SHOP_(LANGUAGE|TIME_ZONE)|BANK_TRANSFER_INSTRUCTIONS|(USERS|ORDERS)_(MASTER_KEY|KEY_SERVICE)"


@click.command(cls=Command)
@click.option("--from", "source", type=Path, required=True, help="The backup directory, or a .base file in it.")
@click.option("--keys", "keys_file", type=Path, required=True, help=f"Your copy of the {KEYS} file.")
@click.option(
    "--at", type=click.DateTime(["%Y-%m-%dT%H:%M:%S%z"]), help="A point in time, such as 2030-01-31T13:00:00Z."
)
@click.option("--revision", type=int, help="For a damaged backup, the revision given in the error message.")
@click.option(
    "--allow-unauthenticated", is_flag=True, help="Skip signature verification, for backups of 2.0.0 or earlier."
)
@click.option(
    "--allow-older-files", is_flag=True, help="Continue even if the newest settings, secrets and erasures are lost."
)
@click.option("--trial", is_flag=True, help="Restore a copy with emails, webhooks, payments and backups disabled.")
@click.option("--directory", type=Path, default="my-shop", show_default=True)
@click.option("--store-port", type=click.IntRange(1024, 65000), default=7411, show_default=True)
@click.option("--draft-only", is_flag=True, hidden=True)  # for `server.py`, which runs this without privileges
def main(directory: Path, draft_only: bool, **options: Any) -> None:
    """Restore a shop to its latest state, or to a point in time."""
    if draft_only:
        _build(directory, **options)
        return
    refuse_installed(directory)
    with replacing(directory.resolve()):
        _build(directory, **options)


@contextmanager
def replacing(folder: Path) -> Iterator[Path]:
    """Lock the shop, and yield an empty staging directory that replaces `shop_dir` if the block succeeds.

    The old directory is set aside rather than deleted. Raises OSError or `kvstore.StartupError`.
    """
    draft = _draft_of(folder)
    with locked(folder):
        if draft.exists():
            shutil.rmtree(draft)
        try:
            make_private_directory(draft)
            yield draft
            if folder.exists():
                folder.rename(f"{folder}.before-restore-{time.strftime('%Y%m%d-%H%M%S')}")
            draft.rename(folder)
            sync_directory(folder.parent)
        finally:
            shutil.rmtree(draft, ignore_errors=True)


def _draft_of(folder: Path) -> Path:
    return Path(f"{folder}.restoring")


def _build(
    directory: Path, *, source: Path, keys_file: Path, at: datetime | None, revision: int | None, trial: bool,
    store_port: int, allow_unauthenticated: bool, allow_older_files: bool,
) -> None:  # fmt: skip
    """Verify the backups, and restore them into the staging directory."""
    if not keys_file.exists():
        why = f"{keys_file} does not exist: pass your copy of {KEYS} as KEYS=FILE (on a server: --keys FILE)"
        raise kvstore.StartupError(why, code="key_unusable")
    keys, source, folder = Keys(keys_file), source.resolve(), directory.resolve()
    if source.is_relative_to(folder):
        raise kvstore.StartupError(f"restoring will replace {directory}: move the backups out of it first")
    is_base = source.match(f"{keys.shop}/*/store/*.base")
    _refuse_special_files((source.parents[3] if is_base else source) / keys.shop)
    if is_base:  # a single base needs no manifest
        state, source = [str(source)], source.parents[3]
        archives = sorted(source.glob(f"{keys.shop}/*/files-*.zip.age"), key=os.path.getmtime, reverse=True)
    else:
        generations = sorted(map(_read, source.glob(f"{keys.shop}/*/")), reverse=True)
        # The newest generation in a series holds the newest files, even if it has no base yet.
        paths = dict.fromkeys(path for one in generations for path in (*series_of(one.path), one.path))
        archives = [archive for path in paths for archive in archives_in(path)]
        state = _choose([one for one in generations if one.chains], at, revision)
    if not archives or not state:
        why = f"{source} has no backups for the keys in {keys_file} (expected in {keys.shop})"
        raise kvstore.StartupError(f"{why}. Check both paths, and that the disk is mounted", code="key_unusable")
    draft = _draft_of(folder)
    if not trial:
        _refuse_running(source / keys.shop)
    elif folder.exists() and not (folder / TRIAL).exists():
        raise kvstore.StartupError(f"a trial must not replace the shop in {directory}: use another clone")
    files = {str(TOKEN): secrets.token_hex(16).encode(), **_files(keys, archives, folder)}
    saved_ms = int(files.pop(SAVED_AT))
    for name, content in {**files, str(KEYS): keys_file.read_bytes()}.items():
        make_private_directory((draft / name).parent)
        replace_file(draft / name, content)
    try:
        settings = read_settings(draft / SETTINGS)
    except kvstore.StartupError:  # edits are backed up before they are validated
        click.echo(f"warning: the saved {SETTINGS} has a syntax error. Fix it before starting the shop", err=True)
        last_line = os.fsencode(f"\nBACKUP_DIRECTORY={shlex.quote(str(source))}\n")  # the last assignment wins
        replace_file(draft / SETTINGS, files[str(SETTINGS)] + last_line)
        settings = {"BACKUP_DIRECTORY": str(source)}
    if trial:
        _make_trial(draft, settings)
    elif source != folder / (settings.get("BACKUP_DIRECTORY") or local_backups(folder)):
        set_setting(draft / SETTINGS, "BACKUP_DIRECTORY", str(source))
    restored = _restore_store(state + ["--allow-unauthenticated"] * allow_unauthenticated, draft, store_port)
    if saved_ms < _expected_files_ms(restored) and not allow_older_files:
        raise kvstore.StartupError(
            f"{archives[0]} is not the newest archive that the shop saved. Recover the newest from another copy, or "
            "pass --allow-older-files, which may bring back rotated secrets and erased customers",
            code="backup_damaged",
        )
    then = "Run `make shop` to start this trial" if trial else f"New backups will be written to {source}"
    click.echo(f"Restored {directory} to its state at {restored['time']}. {then}.")
    saved = time.strftime("%FT%TZ", time.gmtime(saved_ms // 1000)) if saved_ms else "an unknown time"
    click.echo(f"These backups end at {restored['backup_end']}, and their files were saved at {saved}.")
    click.echo("Check these dates: anyone with write access to the backups could have substituted an older copy.")


def _expected_files_ms(restored: dict[str, Any]) -> float:
    """Return the earliest acceptable timestamp for the file archive that accompanies a restored store."""
    if label := restored.get("label"):
        return int(label)
    # A single base has no label, but files are archived daily. Archives from 2.0.0 have no timestamp.
    end = datetime.fromisoformat(restored["backup_end"])
    return (end - timedelta(days=1)).timestamp() * 1000 if restored["authenticated"] else 0


def _refuse_special_files(backups: Path) -> None:
    """Raise `kvstore.StartupError` if the backups contain a link or special file, which could hang the restore."""
    for path in (Path(parent, name) for parent, folders, names in os.walk(backups) for name in folders + names):
        if os.path.islink(path) or (not (os.path.isfile(path) or os.path.isdir(path)) and os.path.exists(path)):
            why = f"{path} is a link or a special file, which does not belong in a backup: delete it"
            raise kvstore.StartupError(why, code="backup_damaged")


def _skip_if_replaced(generation: Path, damage: Exception) -> None:
    """Raise `error`, or only print a warning if a restorable generation has superseded the damaged one."""
    if not any(is_restorable(one) for one in series_of(generation) if number_of(one) > number_of(generation)):
        raise damage
    click.echo(f"warning: skipping a damaged file in {generation}, because newer backups exist", err=True)


def _read(generation: Path) -> Generation:
    try:
        return Generation.read(generation)
    except (OSError, kvstore.StartupError) as damage:
        _skip_if_replaced(generation, damage)
        return Generation(0, 0, generation)


def _refuse_running(backups: Path) -> None:
    """Raise `kvstore.StartupError` if a shop is still writing to these backups.

    This watches for changes, because file age is unreliable: clocks differ, and a restore may closely follow a crash.
    """

    def manifests() -> set[bytes]:
        found = set()
        for path in backups.glob("*/store/MANIFEST"):
            with suppress(OSError, kvstore.StartupError):  # a base can be restored without it
                found.add(hashlib.sha256(read_untrusted(path)).digest())
        return found

    before = manifests()
    time.sleep(_WATCH_S)
    if manifests() - before:
        why = f"the shop is still running and writing to {backups}. A second would duplicate emails and refunds"
        raise kvstore.StartupError(f"{why}: stop it, or test the restore with `make shop RESTORE=… TRIAL=1`")


def _make_trial(folder: Path, settings: dict[str, str]) -> None:
    """Mark a restored shop as a trial, and remove all credentials except those that decrypt its records."""
    replace_file(folder / TRIAL, b"")
    kept = [pair for pair in settings.items() if re.fullmatch(_TRIAL_SETTINGS, pair[0])]
    replace_file(folder / SETTINGS, "".join(f"{name}={shlex.quote(value)}\n" for name, value in kept).encode())
    for path in {*(folder / SECRETS).glob("*")} - {folder / name for name in MASTER_KEYS}:
        path.unlink()


def _choose(generations: list[Generation], at: datetime | None, revision: int | None) -> list[str]:
    """Return the `kvstore restore` arguments for the restore point, if any. Raises `kvstore.StartupError`."""
    if not generations:
        return []
    at_ms = at.timestamp() * 1000 if at else generations[0].last_ms
    if not at and len(generations) > 1 and at_ms / 1000 > time.time() + _CLOCKS_DIFFER_S:
        ends = ", ".join(time.strftime("%FT%TZ", time.gmtime(one.last_ms // 1000)) for one in generations)
        why = f"backups are dated in the future, so the newest is ambiguous. Specify one of these times: {ends}"
        raise kvstore.StartupError(why, code="backup_time_unclear")
    # If no generation covers that time, `kvstore restore` reports the range that the nearest one does cover.
    chosen = min(generations, key=lambda one: max(one.first_ms - at_ms, at_ms - one.last_ms, 0))
    option = f"--at={at.isoformat()}" if at else f"--chain={chosen.chains}"  # a later chain may have no base yet
    return [str(chosen.path / "store"), option if revision is None else f"--revision={revision}"]


def _files(keys: Keys, archives: list[Path], folder: Path) -> dict[str, bytes]:
    """Return the newest files, even for a point-in-time restore, so that rotated secrets do not come back.

    Erasures and master keys are merged from all copies, because an earlier state may need any of them.
    """
    files = keys.unpack(archives[0])

    def merge(name: str, more: bytes) -> None:
        if more:
            files[name] = b"\n".join(dict.fromkeys([*files.get(name, b"").splitlines(), *more.splitlines()])) + b"\n"

    for archive in archives[1:]:
        try:
            older = keys.unpack(archive)
        except (OSError, kvstore.StartupError) as damage:
            _skip_if_replaced(archive.parent, damage)
        else:
            for name in (ERASURES, *MASTER_KEYS):
                merge(name, older.get(name, b""))
    for replaced in (folder, *set_aside(folder)):  # the shop may have outlived its last backup
        if (replaced / ERASURES).exists() and not (replaced / TRIAL).exists():
            merge(ERASURES, (replaced / ERASURES).read_bytes())
    return files


def _restore_store(state: list[str], folder: Path, port: int) -> dict[str, Any]:
    """Run `kvstore restore`, and return its parsed output. Raises `click.ClickException`."""
    peers = f"n1=127.0.0.1:{port}/127.0.0.1:{port + CLIENT_PORT_ABOVE}"
    done = subprocess.run(  # noqa: S603  # trusted command
        [*KVSTORE, "restore", *state, "--identity", folder / KEYS, "--data-dir", folder / "data/n1", "--name", "n1",
         "--peers", peers, "--output", "json"],
        env={**os.environ, "KVSTORE_CLUSTER_TOKEN": (folder / TOKEN).read_text().strip()}, stdout=subprocess.PIPE,
    )  # fmt: skip
    if done.returncode:
        raise click.ClickException("the restore failed, and nothing was changed")
    return dict(json.loads(done.stdout))


if __name__ == "__main__":
    main()
