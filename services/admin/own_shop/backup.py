"""The backup process of a single-machine shop. See `archive.py` for the layout of its output.

It runs `kvstore backup --follow`, archives the other files when they change, verifies everything daily, and deletes
expired backups. It writes its status to the store, so that the order service can alert the owner
(`services/orders/records/backups.py`). It also completes any check for a rollback that the start could not make
(`rollback.py`).
"""

from __future__ import annotations

import asyncio
import hashlib
import os
import re
import shutil
import signal
import time
from asyncio.subprocess import PIPE, Process
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Final, TypeVar

import click
import structlog
from msgspec.structs import replace

import kvstore
from kvstore import unstable
from kvstore.unstable import make_private_directory
from services.admin.own_shop.archive import (
    ERASURES,
    SAVED_AT,
    Chain,
    Generation,
    Keys,
    files_to_save,
    generation_number,
    is_marked_lost,
    is_restorable,
    list_archives,
    list_series,
    newest_signed_chain,
    read_untrusted,
)
from services.admin.own_shop.comparison import Comparer, describe_start, has_lost
from services.admin.own_shop.later_states import watch_later_states
from services.admin.own_shop.layout import KEYS_FILE, KVSTORE_COMMAND, SETTINGS, local_backups
from services.admin.own_shop.rollback import arm, backup_directory, disarm, take_over_check
from services.orders.records.backups import BACKUP_KEY, StoredBackup, decode_backup, is_nearly_full, use_backup_reserve
from services.orders.records.rollbacks import UNCHECKED_STARTS, Answer, FoundRollback, UncheckedStart, unchecked_starts
from services.shared.command_line import Command
from services.shared.private_files import SECRETS, replace_file
from services.shared.store.connecting import connect_service
from services.shared.store.ids import now_ms
from services.shared.store.master_keys import KEY_SERVICE, MASTER_KEY
from services.shared.store.owners import Service
from services.shared.store.records import encode
from services.shared.store.sealing import DECODE_ERRORS
from services.shared.telemetry.logs import configure_logs
from services.shared.untrusted_files import open_inside, read_inside

_DAY_S: Final = 24 * 3600
# A generation spans up to 8 days and is retained for 7 more, well within the 30 days promised for erasure.
_RETENTION_S: Final = 7 * _DAY_S
_POLL_INTERVAL_S: Final = 1.0  # short, so that the erasure list is backed up as promptly as the store
_RETRY_INTERVAL_S: Final = 10.0  # minimum interval between attempts, each of which spawns processes
_GENERATIONS_MAX: Final = 4  # per cluster, so that a faulty disk that fails every check does not fill up
# Keep reporting damage after a repair, because the order service must see it twice before it alerts the owner.
_DAMAGE_REPORT_DURATION_S: Final = 180.0
_ROLLBACK_ALARM_GUARD_S: Final = 30.0  # covers the follower's start. A minute later it would count as a new rollback
_REPAIR_MARKER: Final = "repair"  # a file in the new generation, so that damage is still reported after a restart
_GENERATION_PATTERN: Final = re.compile(r".+-[0-9a-f]{8}(\.[0-9]+)?")
_FSTAB: Final = Path("/etc/fstab")

T = TypeVar("T")

log = structlog.get_logger("services.backup")


class Backup:
    """Backs up `shop_dir` and its store to `target`."""

    def __init__(self, endpoints: str, shop_dir: Path, target: Path) -> None:
        self._endpoints = endpoints
        self._shop_dir = shop_dir
        self._target = target
        self._default_target = local_backups(shop_dir)
        self._keys = Keys(shop_dir / KEYS_FILE)
        self._comparer = Comparer(shop_dir, target)
        self._unchecked: set[str] = set()  # the generations that must stay as they are until they have been compared
        self._reported_chains: set[tuple[Path, int]] = set()  # the generation and end of each that was lost
        self._archived_state: object = None  # today's and the newest archive's paths, and the metadata of the files
        self._saved_at_ms = 0
        self._keep_alarm_until_s = 0.0
        self._has_check_failed = False

    async def run(self) -> None:
        """Run until cancelled, reporting failures and retrying."""
        task = asyncio.current_task()
        assert task is not None
        async with connect_service(self._endpoints, "backup") as store, asyncio.TaskGroup() as tasks:
            tasks.create_task(self._show_lost_periods(store))
            self._has_check_failed = await _has_last_check_failed(store)
            while True:
                retry_at_s = time.monotonic() + _RETRY_INTERVAL_S
                has_failed = False
                try:
                    cluster_id = await _wait_for_store(lambda: _read_cluster_id(store))
                    await take_over_check(store, self._shop_dir)
                    self._unchecked = await self._check_starts(store)
                    if self._unchecked:  # a disk that has returned just now needs no separate generation
                        require_disk(self._target, self._default_target)
                        self._unchecked = await self._check_starts(store)
                    await self._follow(store, self.generation(cluster_id))
                except* (OSError, kvstore.KvError) as errors:
                    log.error("backup failed, retrying", error=str(errors.exceptions[0]))
                    has_failed = True
                if has_failed:  # inside `except*`, Python 3.11.2 would wrap a cancellation in an exception group
                    await _report_status(store, StoredBackup(has_failed=True, has_check_failed=self._has_check_failed))
                if task.cancelling():  # a task group swallows a cancellation that coincides with a failure
                    raise asyncio.CancelledError
                await asyncio.sleep(retry_at_s - time.monotonic())

    async def _show_lost_periods(self, store: kvstore.Client) -> None:
        def generations() -> Iterator[Path]:  # lazy, so that the disk is read outside the event loop
            yield from {*(self._target / self._keys.shop).glob("*/"), *(path for path, _ in [*self._reported_chains])}

        try:
            await watch_later_states(store, self._shop_dir, generations, log.info)
        except Exception:  # a later state may contain anything, and must not stop the backups
            log.exception("failed to show the lost period")

    def generation(self, cluster_id: str) -> Path:
        """Return the generation directory to write to.

        Its name depends on the mount point. If the disk is mounted late, a follower that started on the empty mount
        point then fails instead of overwriting the manifest on the disk. It also differs from that of an unchecked
        generation, which may reappear on a disk that seems to be empty.
        """
        target = self._target.resolve()
        # The "signed" prefix is part of the stored names, and keeps unsigned generations untouched until they expire.
        location = hashlib.sha256(b"signed" + bytes(_mount_point(target)) + bytes(target))
        while (name := f"{cluster_id}-{location.hexdigest()[:8]}") in self._unchecked:
            location.update(b"unchecked")
        first = target / self._keys.shop / name
        return max(list_series(first), key=generation_number, default=first)

    async def _follow(self, store: kvstore.Client, generation: Path) -> None:
        require_disk(self._target, self._default_target)
        _reject_links(generation)
        try:
            Generation.read(generation)
        except (OSError, kvstore.StartupError):  # the follower would never accept this manifest
            _start_next_generation(generation)
            raise
        await self._record_rollbacks(store, generation)
        options = (generation / "store", "--keep", f"{_RETENTION_S}s", "--labels")
        async with self._spawn_backup("--follow", *options) as follower, asyncio.TaskGroup() as tasks:
            assert follower.stdin is not None
            verifying = tasks.create_task(self._verify_periodically(generation))
            arming = tasks.create_task(self._arm_rollback_check(store, generation))
            checking = tasks.create_task(self._wait_for_checked_start(store)) if self._unchecked else None
            last_error = ""
            label = 0
            while follower.returncode is None:
                if checking and checking.done():  # the usual generation may be available again
                    verifying.cancel()
                    arming.cancel()
                    return
                require_disk(self._target, self._default_target)
                _reject_links(generation)
                error = self.save_files(generation)  # the store backup continues if this fails
                if label != self._saved_at_ms:
                    follower.stdin.write(b"%d\n" % (label := self._saved_at_ms))
                if error and error != last_error:
                    log.error("failed to back up the shop's files", error=error)
                last_error, disk = error, shutil.disk_usage(self._target)
                status = StoredBackup(
                    has_failed=bool(error) or self._has_check_failed or (generation / _REPAIR_MARKER).exists(),
                    is_on_same_disk=self._target.stat().st_dev == (self._shop_dir / "data").stat().st_dev,
                    has_directory=self._target != self._default_target,
                    is_disk_full=is_nearly_full(disk.free, disk.total),
                    has_check_failed=self._has_check_failed,
                )
                await _report_status(store, status)
                await self._keep_rollback_alarm(store)
                await asyncio.sleep(_POLL_INTERVAL_S)
            raise kvstore.StartupError(f"`kvstore backup --follow` exited with code {follower.returncode}")

    async def _check_starts(self, store: kvstore.Client) -> set[str]:
        """Compare each unchecked start with its backups. Return the series that are unreadable. Raises `KvError`."""
        unreadable = set()
        for start in unchecked_starts(await store.range(prefix=UNCHECKED_STARTS)):
            if start.answer is Answer.ROLLED_BACK:
                await self._raise_rollback_alarm(store)
                await store.txn(success=[replace(start, answer=Answer.SETTLED).put(), use_backup_reserve()])
            comparison = await self._comparer.compare(store, start)
            if comparison is None:
                unreadable.add(Path(start.generation).stem)
                continue
            if comparison.is_lost:
                await self._report_rollback(store, comparison.generation, comparison.chain, start)
                try:
                    _mark_lost(comparison.generation, comparison.chain)
                except (OSError, kvstore.StartupError) as error:  # an earlier backup directory may be read-only
                    log.error("failed to mark the rollback in the backups", error=str(error))
            await store.delete(start.key)
        return unreadable

    async def _wait_for_checked_start(self, store: kvstore.Client) -> None:
        while await self._check_starts(store) == self._unchecked:  # noqa: ASYNC110
            await asyncio.sleep(_RETRY_INTERVAL_S)

    async def _record_rollbacks(self, store: kvstore.Client, current: Path) -> None:
        """Report lost changes in any generation, since the follower sees only its own. Raises OSError or `KvError`."""
        cluster_id = (await store.status()).cluster_id
        for generation in current.parent.glob("*/"):
            chain = newest_signed_chain([generation], self._keys, cluster_id)
            if chain and await has_lost(store, chain) and not is_marked_lost(generation, chain):
                disarm(self._shop_dir)
                await self._report_rollback(store, generation, chain, await describe_start(store, generation))
                _mark_lost(generation, chain)

    async def _report_rollback(
        self, store: kvstore.Client, generation: Path, chain: Chain, start: UncheckedStart
    ) -> None:
        """Start the review of a rollback that lost the end of `chain`, the newest in `generation`. Raises `KvError`."""
        if (generation, chain.time_ms) in self._reported_chains:
            return  # a disk that cannot be marked must not reopen the review at each attempt
        await store.txn(success=[FoundRollback(start.backed_up_ms, start.started_ms).put(), use_backup_reserve()])
        await self._raise_rollback_alarm(store)
        self._reported_chains.add((generation, chain.time_ms))

    async def _raise_rollback_alarm(self, store: kvstore.Client) -> None:
        await store.note_backup_failure(unstable.ROLLBACK_PROBLEM)
        self._keep_alarm_until_s = time.monotonic() + _ROLLBACK_ALARM_GUARD_S

    async def _keep_rollback_alarm(self, store: kvstore.Client) -> None:
        """Raise the alarm again if the follower has replaced it with a gap, which is all it sees after a compaction."""
        is_guarded = time.monotonic() < self._keep_alarm_until_s
        if is_guarded and "rollback_timestamp_seconds" not in (await store.report()).statistics:
            await store.note_backup_failure(unstable.ROLLBACK_PROBLEM)

    async def _arm_rollback_check(self, store: kvstore.Client, generation: Path) -> None:
        cluster_id = (await store.status()).cluster_id
        while True:  # until the follower's current chain has a base
            chain = newest_signed_chain([generation], self._keys, cluster_id)
            if chain and not await has_lost(store, chain):
                break
            await asyncio.sleep(_POLL_INTERVAL_S)
        try:
            arm(self._shop_dir, generation)
        except OSError as error:  # a full system disk must not stop the backups
            log.error("failed to enable the check for rollbacks", error=str(error))

    def save_files(self, generation: Path) -> str:
        """Write today's archive if any file has changed. Return an error message, or "" on success."""
        todays_archive = generation / time.strftime("files-%Y-%m-%d.zip.age", time.gmtime())
        key_names = [
            MASTER_KEY[service]
            for service in Service
            if not (os.getenv(MASTER_KEY[service]) or os.getenv(KEY_SERVICE[service]))
        ]
        try:
            # The archive must sort last, even if the clock was set back. It is then still rewritten every day.
            archive = max([todays_archive, *list_archives(generation)])
            files = files_to_save(self._shop_dir)
            for name in (SETTINGS, Path(ERASURES), *(SECRETS / name for name in key_names)):
                if self._shop_dir / name not in files:  # don't overwrite a good archive while the shop is being deleted
                    return f"{self._shop_dir / name} is missing (normal for a new shop's first few seconds)"
            state = todays_archive, archive, [(path, path.stat().st_ctime_ns, path.stat().st_size) for path in files]
            if state != self._archived_state or not archive.exists():
                _write(archive, self._keys.pack(self._shop_dir, files, saved_ms := now_ms()))
                self._archived_state = state
                self._saved_at_ms = saved_ms
        except (OSError, kvstore.StartupError) as error:
            return str(error)
        return ""

    async def _verify_periodically(self, generation: Path) -> None:
        while not is_restorable(generation):  # noqa: ASYNC110
            await asyncio.sleep(_POLL_INTERVAL_S)  # poll, because the follower is a separate process
        while True:
            try:
                await self.check(generation)
                self._has_check_failed = False
            except (OSError, kvstore.StartupError) as error:
                log.error("backup verification failed", error=str(error))
                self._has_check_failed = True
                self._archived_state = None
                # Verification stops at the first damaged file, so later damage in this generation would go unnoticed.
                if _start_next_generation(generation):
                    raise
            try:
                await asyncio.to_thread(self.expire, generation)
            except OSError as error:
                log.error("failed to delete old backups", error=str(error))
                self._has_check_failed = True
            if (generation / _REPAIR_MARKER).exists():
                await asyncio.sleep(_DAMAGE_REPORT_DURATION_S)
                with suppress(FileNotFoundError):
                    _delete(os.unlink, generation.parents[1], generation / _REPAIR_MARKER)
            await asyncio.sleep(_DAY_S)

    async def check(self, generation: Path) -> None:
        """Verify a generation by decrypting and reading all of it. Raises OSError or `kvstore.StartupError`."""
        _reject_links(generation)
        newest_ms = self._saved_at_ms
        times = [(await asyncio.to_thread(self._keys.unpack, path))[SAVED_AT] for path in list_archives(generation)]
        options = ("--identity", self._shop_dir / KEYS_FILE)
        async with self._spawn_backup("--check", generation / "store", *options, output=PIPE) as checker:
            result = b"".join(await checker.communicate()).decode(errors="replace")
        # A gap is reported only if all files are intact. It cannot be repaired, and the follower has already raised an
        # alarm for it.
        if checker.returncode and "[backup_incomplete]" not in result:
            raise kvstore.StartupError(result, code="backup_damaged")
        if not times or int(times[0]) < newest_ms:
            raise kvstore.StartupError(
                f"the newest archive in {generation} is missing or out of date", code="backup_damaged"
            )
        log.info("backups verified", result=result)

    def expire(self, current: Path) -> None:
        """Delete old archives, and generations not written to for `_RETENTION_S`. Raises OSError."""
        for archive in list_archives(current)[_RETENTION_S // _DAY_S + 1 :]:
            _delete(os.unlink, current.parents[1], archive)
        if not any(map(_covers_retention_period, list_series(current))):
            return  # keep a mistaken restore reversible, even after a long outage or with a fast clock
        for other in {*current.parent.glob("*/"), *self._default_target.glob(f"{self._keys.shop}/*/")}:
            if other.is_symlink() or not _GENERATION_PATTERN.fullmatch(other.name):
                continue
            modified_at = max(path.stat().st_mtime for path in (other, *other.glob("store")))
            age_s = time.time() - modified_at
            # A generation dated far ahead would keep erased data until then. It is really older than the current one.
            is_expired = age_s > _RETENTION_S or (age_s < -_RETENTION_S and _covers_retention_period(current))
            if is_expired and not other.samefile(current):
                _delete(shutil.rmtree, other.parents[1], other)

    @asynccontextmanager
    async def _spawn_backup(self, *arguments: str | Path, output: int | None = None) -> AsyncIterator[Process]:
        write_key = f"{self._keys.recipient}:{self._keys.write_key.secret}"  # can encrypt backups, but not decrypt them
        variables = {**os.environ, "KVSTORE_URL": self._endpoints, "KVSTORE_WRITE_KEYS": write_key}
        child = await asyncio.create_subprocess_exec(
            *KVSTORE_COMMAND, "backup", *arguments, env=variables, stdin=PIPE, stdout=output, stderr=output
        )
        try:
            yield child
        finally:
            with suppress(ProcessLookupError):
                child.terminate()
            await unstable.clean_up(child.wait())


def require_disk(target: Path, default_target: Path) -> None:
    """Raise `kvstore.StartupError` if the backup disk is not mounted.

    Files written under an empty mount point would be hidden by a later mount, and never expire. Mount points are taken
    from /etc/fstab and from a list kept in `default_target`.
    """
    if target == default_target:
        return
    if not target.is_dir():
        raise kvstore.StartupError(f"BACKUP_DIRECTORY {target} is missing: mount its disk, or create it")
    target = target.resolve()
    mount_list = default_target / "mount-points"
    mount = _mount_point(target)
    known_mounts = []
    with suppress(OSError):  # this also runs as root, and the backup user may have replaced the list with a link
        known_mounts = os.fsdecode(read_inside(default_target, mount_list.name)).splitlines()
    for point in map(Path, [*known_mounts, *_fstab_mount_points()]):
        if target.is_relative_to(point) and mount in point.parents:
            message = f"no disk is mounted at {point}: mount it, or change BACKUP_DIRECTORY"
            raise kvstore.StartupError(
                f"{message}. If the disk is no longer in use, remove it from {_FSTAB} and {mount_list}, and restart"
            )
    if str(mount) not in known_mounts:
        with suppress(OSError):  # a full system disk must not stop the backups
            make_private_directory(default_target)
            replace_file(mount_list, os.fsencode("\n".join([*known_mounts, str(mount)])))


def _reject_links(generation: Path) -> None:
    for path in (generation.parent, generation, generation / "store"):
        if path.is_symlink() or (path.exists() and not path.is_dir()):
            raise kvstore.StartupError(f"{path} is a link or a file, not a directory: delete it", code="backup_damaged")


def _delete(remove: Callable[..., None], root: Path, path: Path) -> None:
    """Call `remove` on `path` without following links below `root`, even under a race. Raises OSError."""
    parent = open_inside(root, path.parent.relative_to(root))
    try:
        remove(path.name, dir_fd=parent)
    finally:
        os.close(parent)


def _write(path: Path, content: bytes) -> None:
    """Replace a file in a generation without following links below the backup directory. Raises OSError."""
    make_private_directory(root := path.parents[2])
    generation = open_inside(root, path.parent.relative_to(root), mkdir=True)
    try:
        replace_file(Path(path.name), content, generation)
    finally:
        os.close(generation)


def _mark_lost(generation: Path, chain: Chain) -> None:
    """Record that a rollback ended `chain`, by keeping its files. Raises OSError or `kvstore.StartupError`.

    The rolled-back files would replace the newest archive, whose keys and erasures a restore needs.
    """
    for archive in list_archives(generation)[:1]:
        name = archive.name.replace(".zip", f"-lost-{chain.time_ms}.zip")  # sorts as older
        _write(generation / name, read_untrusted(archive))


def _start_next_generation(generation: Path) -> bool:
    """Create the successor of a damaged generation, or return False if there is no room for one.

    Raises OSError or `kvstore.StartupError`.
    """
    base_bytes = max((base.stat().st_size for base in generation.glob("store/*.base")), default=0)
    # Require twice the space, to allow for growth since that base and for the changes that follow.
    if len(list_series(generation)) >= _GENERATIONS_MAX or shutil.disk_usage(generation).free < 2 * base_bytes:
        return False
    _reject_links(successor := generation.with_suffix(f".{generation_number(generation) + 1}"))
    _write(successor / _REPAIR_MARKER, b"")
    return True


def _covers_retention_period(generation: Path) -> bool:
    try:
        oldest_base_at = Generation.read(generation).first_ms / 1000
    except (OSError, kvstore.StartupError):  # the damaged manifest was reported when its successor was created
        oldest_base_at = min((base.stat().st_mtime for base in generation.glob("store/*.base")), default=0)
    return 0 < oldest_base_at <= time.time() - _RETENTION_S


def _fstab_mount_points() -> Iterator[str]:
    """Yield the mount points in /etc/fstab, except bind mounts, which `ismount` cannot always detect."""
    for device, point, _, options, *_ in ([*line.split(), "", "", "", ""] for line in _read_lines(_FSTAB)):
        if point.startswith("/") and not device.startswith("#") and not {"bind", "rbind"} & {*options.split(",")}:
            yield os.path.realpath(re.sub(r"\\([0-7]{3})", lambda escape: chr(int(escape[1], 8)), point))


def _mount_point(path: Path) -> Path:
    return next(filter(os.path.ismount, (path, *path.parents)))


def _read_lines(path: Path) -> list[str]:
    return os.fsdecode(path.read_bytes()).splitlines() if os.access(path, os.R_OK) else []


async def _has_last_check_failed(store: kvstore.Client) -> bool:
    record = await _wait_for_store(lambda: store.get(BACKUP_KEY))
    try:
        return record is not None and decode_backup(record.value).has_check_failed
    except DECODE_ERRORS as error:  # must not stop the backups
        log.error("the stored backup status is damaged", error=str(error))
        return True


async def _read_cluster_id(store: kvstore.Client) -> str:
    await store.get(BACKUP_KEY)  # unlike the status, this needs a leader
    return (await store.status()).cluster_id


async def _wait_for_store(read: Callable[[], Awaitable[T]]) -> T:
    while True:  # on the first run, the access key does not exist yet
        try:
            return await read()
        except kvstore.KvError as error:
            log.warning("waiting for the store", error=str(error))
            await asyncio.sleep(_POLL_INTERVAL_S)


async def _report_status(store: kvstore.Client, status: StoredBackup) -> None:
    try:
        stored = await store.get(BACKUP_KEY)
        if stored is None or stored.value != encode(status):
            await store.txn(success=[kvstore.Put(BACKUP_KEY, encode(status)), use_backup_reserve()])
    except kvstore.KvError as error:
        log.warning("failed to report the backup status", code=error.code)


@click.command(cls=Command)
@click.option("--endpoints", envvar="KVSTORE_URL", required=True, help="The store's URL, with the shop-backup key.")
@click.option("--directory", type=Path, default=".", help="The shop directory.")
def main(endpoints: str, directory: Path) -> None:
    """Back up a shop to BACKUP_DIRECTORY, until SIGTERM or Ctrl-C."""
    configure_logs("backup")
    backup = Backup(endpoints, directory, backup_directory(directory))

    async def run() -> None:
        task = asyncio.create_task(backup.run())
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, task.cancel)
        with suppress(asyncio.CancelledError):
            await task

    asyncio.run(run())


if __name__ == "__main__":
    main()
