"""The backup process of a shop on one machine. `archive.py` shows what it writes.

It runs `kvstore backup --follow`, saves the other files when they change, checks everything daily, and deletes what has
expired. It reports to the store, and the order service alerts the owner (`services/orders/records/backups.py`).
"""

from __future__ import annotations

import asyncio
import hashlib
import os
import shutil
import signal
import time
from asyncio.subprocess import PIPE, Process
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Final

import click
import structlog

import kvstore
from services.admin.own_shop.archive import ERASURES, Generation, Keys, archives_in, files_to_save, is_restorable
from services.admin.own_shop.folder import KEYS, KVSTORE, SETTINGS, local_backups
from services.orders.records.backups import BACKUP_KEY, StoredBackup, is_nearly_full
from services.shared.command_line import Command
from services.shared.private_files import SECRETS, make_private_directory, replace_file
from services.shared.store.connecting import connect_service
from services.shared.store.master_keys import KEY_SERVICE, MASTER_KEY
from services.shared.store.owners import Service
from services.shared.store.records import encode
from services.shared.telemetry.logs import configure_logs

_DAY_S: Final = 24 * 3600
# A generation has data of up to 8 days before its end, and stays until the newest has 7. Erasure is promised in 30.
_KEEP_S: Final = 7 * _DAY_S
_POLL_S: Final = 1.0  # an erasure is as safe as an order
_RETRY_S: Final = 10.0  # from the start of one attempt to the next, because each starts processes
_BASES_A_DAY_MAX: Final = 3  # a bad disk fails each check, and must not be filled with new bases
_NEW_BASE_S: Final = 10  # the follower's interval while a base is needed. It is restarted before a second one is due
_FSTAB: Final = Path("/etc/fstab")

log = structlog.get_logger("services.backup")


class Backup:
    """Backs up `folder` and its store to `target`."""

    def __init__(self, endpoints: str, folder: Path, target: Path) -> None:
        self._endpoints, self._folder, self._target, self._local = endpoints, folder, target, local_backups(folder)
        self._keys = Keys(folder / KEYS)
        self._saved: object = None  # what the newest archive was made of
        self._is_damaged = False
        self._suspect_ms: tuple[int, ...] = ()  # the time of the newest base, if a check has failed

    async def run(self) -> None:
        """Work until the task is cancelled. After a failure, report it, and begin again."""
        async with connect_service(self._endpoints, "backup") as store:
            while True:
                retry_at_s = time.monotonic() + _RETRY_S
                try:
                    await self._follow(store, self.generation(await _cluster_id(store)))
                except* (OSError, kvstore.KvError) as errors:
                    log.error("the backup has failed, and begins again", error=str(errors.exceptions[0]))
                    await _report(store, StoredBackup(has_failed=True))
                await asyncio.sleep(retry_at_s - time.monotonic())

    def generation(self, cluster_id: str) -> Path:
        """Return the directory to write to. Its name depends on the mount point: if the disk is mounted late, the
        follower of the bare directory must fail, and not overwrite the disk's manifest with its own."""
        target = self._target.resolve()
        place = hashlib.sha256(bytes(_mount_point(target)) + bytes(target)).hexdigest()[:8]
        return target / self._keys.shop / f"{cluster_id}-{place}"

    def require_disk(self) -> None:
        """Raise `kvstore.StartupError` if the disk of the backups is missing: files under its bare mount point would
        be hidden later, and never expire. Mount points are known from /etc/fstab, and from earlier calls."""
        if self._target == self._local:
            return
        if not self._target.is_dir():
            raise kvstore.StartupError(f"BACKUP_DIRECTORY {self._target} is missing: mount its disk, or make it")
        target, seen = self._target.resolve(), self._local / "mount-points"
        mount, known, fstab = _mount_point(target), _lines(seen), map(str.split, _lines(_FSTAB))
        # A bind mount within one file system looks like no mount.
        listed = [row[1] for row in fstab if len(row) > 3 and row[0][0] != "#" and "bind" not in row[3]]
        for point in map(Path, known + listed):
            if target.is_relative_to(point) and mount in point.parents:
                why = f"no disk is mounted at {point}: mount it, or change BACKUP_DIRECTORY"
                raise kvstore.StartupError(f"{why}. If that disk is gone, remove it from {_FSTAB} and {seen}")
        if str(mount) not in known:
            with suppress(OSError):  # a full system disk must not stop the backups
                make_private_directory(self._local)
                replace_file(seen, os.fsencode("\n".join([*known, str(mount)])))

    def needs_base(self, generation: Path) -> bool:
        """Return whether a check has failed since the newest base, and the day's limit allows another one."""
        if not self._suspect_ms:
            return False
        now = Generation.read(generation)
        of_day = [one for one in now.bases_ms if 0 <= now.last_ms - one < _DAY_S * 1000]
        return now.bases_ms[-1:] == self._suspect_ms and len(of_day) < _BASES_A_DAY_MAX

    async def _follow(self, store: kvstore.Client, generation: Path) -> None:
        self.require_disk()
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._keep_checking(generation))
            while True:
                await self._run_follower(store, generation, self.needs_base(generation))

    async def _run_follower(self, store: kvstore.Client, generation: Path, needs_base: bool) -> None:
        """Run the follower until `needs_base` changes. Raises OSError and `kvstore.StartupError`."""
        every = f"--base-every={_NEW_BASE_S if needs_base else _DAY_S}s"
        options = (every, "--keep", f"{_KEEP_S}s", "--recipient", self._keys.recipient)
        async with self._kvstore("--follow", generation / "store", *options) as follower:
            last_problem = ""
            while follower.returncode is None:
                if self.needs_base(generation) != needs_base:
                    return
                self.require_disk()
                problem = self.save_files(generation)  # the store is still saved if this fails
                if problem and problem != last_problem:
                    log.error("the shop's files cannot be saved now", error=problem)
                last_problem, disk = problem, shutil.disk_usage(self._target)
                status = StoredBackup(
                    has_failed=bool(problem) or self._is_damaged,
                    is_on_same_disk=self._target.stat().st_dev == (self._folder / "data").stat().st_dev,
                    has_directory=self._target != self._local,
                    is_disk_full=is_nearly_full(disk.free, disk.total),
                )
                await _report(store, status)
                await asyncio.sleep(_POLL_S)
            raise kvstore.StartupError(f"`kvstore backup --follow` has ended with the code {follower.returncode}")

    def save_files(self, generation: Path) -> str:
        """Write the archive of the day, if a file has changed. Return why that has failed, or an empty text."""
        archive = generation / time.strftime("files-%Y-%m-%d.zip.age", time.gmtime())
        names = [MASTER_KEY[one] for one in Service if not (os.getenv(MASTER_KEY[one]) or os.getenv(KEY_SERVICE[one]))]
        try:
            make_private_directory(generation)
            archive = max([archive, *archives_in(generation)])  # it must sort last, also if the clock went back
            files = files_to_save(self._folder)
            for name in (SETTINGS, Path(ERASURES), *(SECRETS / name for name in names)):
                if self._folder / name not in files:  # a folder that is being deleted must not replace a good archive
                    return f"{self._folder / name} is missing. A new shop makes it within seconds"
            state = archive, [(path, path.stat().st_ctime_ns, path.stat().st_size) for path in files]
            if state != self._saved or not archive.exists():
                replace_file(archive, self._keys.pack(self._folder, files))
                self._saved = state
        except (OSError, kvstore.StartupError) as error:
            return str(error)
        return ""

    async def _keep_checking(self, generation: Path) -> None:
        while not is_restorable(generation):  # noqa: ASYNC110
            await asyncio.sleep(_POLL_S)  # the follower is another process
        while True:
            try:
                await asyncio.to_thread(self.expire, generation)
                await self.check(generation)
            except (OSError, kvstore.StartupError) as error:
                log.error("the check of the backups has failed", error=str(error))
                self._is_damaged, self._saved = True, None
                self._suspect_ms = Generation.read(generation).bases_ms[-1:]
            else:
                self._is_damaged, self._suspect_ms = False, ()
            await asyncio.sleep(_DAY_S)

    async def check(self, generation: Path) -> None:
        """Decrypt and read a whole generation. Raises OSError and `kvstore.StartupError`."""
        for archive in archives_in(generation):
            await asyncio.to_thread(self._keys.unpack, archive)
        options = ("--identity", self._folder / KEYS)
        async with self._kvstore("--check", generation / "store", *options, output=PIPE) as checker:
            result = b"".join(await checker.communicate()).decode(errors="replace")
        # A gap is reported only if all files are whole. The follower has raised its alarm, and nobody can repair it.
        if checker.returncode and "[backup_incomplete]" not in result:
            raise kvstore.StartupError(result, code="backup_damaged")
        log.info("the backups are checked", result=result)

    def expire(self, current: Path) -> None:
        """Delete old archives, and the generations that nobody has written for `_KEEP_S`. Raises OSError."""
        for archive in archives_in(current)[_KEEP_S // _DAY_S + 1 :]:
            archive.unlink()
        if Generation.read(current).first_ms / 1000 > time.time() - _KEEP_S:
            return  # a wrong restore can still be undone, also after a long outage, or with a clock that is ahead
        for other in {*current.parent.glob("*/"), *self._local.glob(f"{self._keys.shop}/*/")}:
            written_s = max(path.stat().st_mtime for path in (other, *other.glob("store")))
            if not other.samefile(current) and written_s < time.time() - _KEEP_S:
                shutil.rmtree(other)

    @asynccontextmanager
    async def _kvstore(self, *arguments: str | Path, output: int | None = None) -> AsyncIterator[Process]:
        variables = {**os.environ, "KVSTORE_URL": self._endpoints}
        child = await asyncio.create_subprocess_exec(
            *KVSTORE, "backup", *arguments, env=variables, stdout=output, stderr=output
        )
        try:
            yield child
        finally:
            with suppress(ProcessLookupError):
                child.terminate()
            await child.wait()


def _mount_point(path: Path) -> Path:
    return next(filter(os.path.ismount, (path, *path.parents)))


def _lines(path: Path) -> list[str]:
    return os.fsdecode(path.read_bytes()).splitlines() if os.access(path, os.R_OK) else []


async def _cluster_id(store: kvstore.Client) -> str:
    while True:  # at the first start, the access key is not there yet
        try:
            await store.get(BACKUP_KEY)
            return (await store.status()).cluster_id
        except kvstore.KvError as error:
            log.warning("the backup waits for the store", error=str(error))
            await asyncio.sleep(_POLL_S)


async def _report(store: kvstore.Client, status: StoredBackup) -> None:
    try:
        stored = await store.get(BACKUP_KEY)
        if stored is None or stored.value != encode(status):
            await store.put(BACKUP_KEY, encode(status))
    except kvstore.KvError as error:
        log.warning("the state of the backup cannot be reported now", code=error.code)


@click.command(cls=Command)
@click.option("--endpoints", envvar="KVSTORE_URL", required=True, help="The store, with the access key shop-backup.")
@click.option("--directory", type=Path, default=".", help="The shop's folder.")
def main(endpoints: str, directory: Path) -> None:
    """Back up a shop to BACKUP_DIRECTORY, until SIGTERM or Ctrl-C."""
    configure_logs("backup")
    target = directory / (os.environ.get("BACKUP_DIRECTORY") or local_backups(directory))
    backup = Backup(endpoints, directory, target)

    async def run() -> None:
        running = asyncio.create_task(backup.run())
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, running.cancel)
        with suppress(asyncio.CancelledError):
            await running

    asyncio.run(run())


if __name__ == "__main__":
    main()
