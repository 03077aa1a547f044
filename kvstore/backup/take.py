"""Backups of a running store, for `Client.backup` and `kvstore backup`."""

from __future__ import annotations

import asyncio
import errno
import logging
import os
import secrets
import stat
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import aclosing, contextmanager, nullcontext
from itertools import cycle
from typing import Any, BinaryIO, Protocol, cast

from msgspec.structs import replace

from kvstore.backup.authentication import WriteKey
from kvstore.backup.encryption import encrypting
from kvstore.backup.format import FORMAT, BackupWriter, Header, SavedLease
from kvstore.protocol.errors import KvError, Refused, Unavailable
from kvstore.protocol.model import (
    LEASE_TTL_MS_MIN,
    AccessKey,
    BackupResult,
    ExportPage,
    LeaseStatus,
    NodeStatus,
    Record,
)
from kvstore.protocol.packing import HEADER_BYTES
from kvstore.system.env import SystemClock, SystemFiles
from kvstore.system.files import disk
from kvstore.system.files.paths import absolute_path
from kvstore.system.files.private import private_opener
from kvstore.system.installed import version
from kvstore.system.threads import to_thread

# Concurrent lease status requests, enough to hide the round-trip time.
_LEASE_CONCURRENCY = 64

# The backup restarts on another node if its source stops or installs a snapshot.
_ATTEMPTS_MAX = 6

# Sync incrementally, because one large sync at the end would stall the log of any node on the same disk.
_SYNC_INTERVAL_BYTES = 4 * 1024 * 1024

# Long enough for an election. Every backup waits this long if the cluster does not accept reports yet.
_REPORT_TIMEOUT_S = 2.0

# Called as `progress(done, total)`, in bytes of records. Resets to 0 if the backup restarts.
Progress = Callable[[int, int], object]


@contextmanager
def atomic_write(path: str, dir_fd: int | None = None) -> Iterator[BinaryIO]:
    """Yield a temporary file, accessible only to its owner, that replaces `path` if the block succeeds.

    The caller must sync the file and then its directory. Raises `OSError`. If the temporary file cannot be removed
    after an error, a note is added to the exception.
    """
    # The name is random because two backups may write to the same path concurrently.
    temp_path = f"{path}.{secrets.token_hex(4)}.part"
    try:
        with open(temp_path, "xb", opener=lambda name, flags: private_opener(name, flags, dir_fd)) as file:
            yield file
        os.replace(temp_path, path, src_dir_fd=dir_fd, dst_dir_fd=dir_fd)
    except BaseException as error:
        try:
            os.remove(temp_path, dir_fd=dir_fd)
        except FileNotFoundError:
            pass
        except OSError as cleanup_error:
            error.add_note(f"{temp_path} is incomplete and could not be removed ({cleanup_error}): delete it")
        raise


def sync_parent_directory(path: str, dir_fd: int | None = None) -> None:
    """Sync the directory containing `path`, so that its entry survives a power loss. Raises `OSError`."""
    try:
        SystemFiles().sync_dir(os.path.dirname(path)) if dir_fd is None else disk.sync(dir_fd)
    except OSError as error:
        if error.errno == errno.EINVAL:  # some network file systems cannot sync a directory
            return
        message = (
            f"{path} is complete, but its directory could not be synced ({error}), so a power loss may remove the "
            "file: check the disk, and take another backup"
        )
        raise OSError(error.errno, message) from error


def _check_destination(path: str | os.PathLike[str], overwrite: bool) -> str:
    destination = absolute_path(path)
    if os.path.exists(destination):
        if not os.path.isfile(destination):
            raise FileExistsError(
                errno.EEXIST, "the path exists and is not a regular file: choose another name", destination
            )
        if not overwrite:
            raise FileExistsError(
                errno.EEXIST, "the file already exists: choose another name, or pass overwrite=True", destination
            )
    return destination


async def back_up_to_file(
    client: BackupSource,
    path: str | os.PathLike[str],
    *,
    overwrite: bool,
    progress: Progress,
    keys: Sequence[WriteKey] = (),
    on_encrypted: Callable[[bytes], object] = lambda block: None,
    dir_fd: int | None = None,
) -> BackupResult:
    """Write a backup to a new file at `path`. See `Client.backup`.

    With `keys`, the backup is signed and encrypted, and each block of ciphertext is passed to `on_encrypted`. Such a
    backup cannot restart on another node. With `dir_fd`, `path` is relative to that directory and always overwritten.
    """
    destination = _check_destination(path, overwrite) if dir_fd is None else os.fspath(path)
    with atomic_write(destination, dir_fd) as file:
        with encrypting(cast(BinaryIO, _Tee(file, on_encrypted)), keys) if keys else nullcontext(file) as stream:
            result = await back_up(client, stream, version(), progress, in_thread=_syncing_runner(file), keys=keys)
        file.flush()
        await to_thread(disk.sync, file.fileno())  # may take seconds for a large file
    sync_parent_directory(destination, dir_fd)
    return result


def _syncing_runner(file: BinaryIO) -> ThreadRunner:
    """Return a function that writes records in a thread, and syncs `file` after every `_SYNC_INTERVAL_BYTES`."""
    synced_bytes = 0

    def write(func: Callable[[Sequence[Record]], None], records: Sequence[Record]) -> None:
        nonlocal synced_bytes
        func(records)
        size_bytes = os.fstat(file.fileno()).st_size
        if abs(size_bytes - synced_bytes) >= _SYNC_INTERVAL_BYTES:  # the file shrinks if the backup restarts
            disk.sync(file.fileno())
            synced_bytes = size_bytes

    return lambda func, records: to_thread(write, func, records)


async def back_up_to_stream(
    client: BackupSource, stream: BinaryIO, progress: Progress, keys: Sequence[WriteKey]
) -> BackupResult:
    """Write a backup to an open stream, such as standard output. Raises `OSError` if a write fails.

    The stream is never rewound, so the backup cannot restart on another node after the first page.
    """
    with encrypting(stream, keys) if keys else nullcontext(stream) as plaintext:
        result = await back_up(client, cast(BinaryIO, _ForwardOnly(plaintext)), version(), progress, keys=keys)
    stream.flush()
    if stat.S_ISREG(os.fstat(stream.fileno()).st_mode):
        await to_thread(disk.sync, stream.fileno())
    return result


async def run_and_report(client: BackupReporter, backup: Awaitable[BackupResult]) -> BackupResult:
    """Await a backup and report it to the cluster. A failure to report is only logged."""
    now = asyncio.get_running_loop().time
    started_at = now()
    result = await backup
    try:
        await client.note_backup(result.revision, now() - started_at, timeout=_REPORT_TIMEOUT_S)
    except KvError as error:
        logging.getLogger("kvstore").warning(
            "the backup is complete, but could not be reported to the cluster: %s", error
        )
    return result


class BackupReporter(Protocol):
    async def note_backup(
        self, revision: int, age_s: float = 0.0, following: bool = False, *, timeout: float | None = None
    ) -> None: ...


class _ForwardOnly:
    """Makes a stream unseekable.

    Rewinding could destroy data: after `>> FILE`, the stream reports position 0 even if the file is not empty.
    """

    def __init__(self, stream: BinaryIO) -> None:
        self.write = stream.write

    def seekable(self) -> bool:
        return False


class _Tee:
    def __init__(self, file: BinaryIO, copy: Callable[[bytes], object]) -> None:
        self._file = file
        self._copy = copy
        self.flush = file.flush

    def write(self, block: bytes) -> int:
        self._copy(block)
        return self._file.write(block)


class BackupSource(Protocol):
    async def status(self, address: str = "") -> NodeStatus: ...
    async def access_list(self) -> tuple[AccessKey, ...]: ...
    async def certificates_revoked(self) -> dict[str, int]: ...
    async def export(self, export: int = 0, page: int = 0, *, address: str) -> ExportPage: ...
    def leases(self) -> AsyncIterator[int]: ...
    async def lease_status(self, lease: int) -> LeaseStatus: ...


class ThreadRunner(Protocol):
    async def __call__(self, func: Callable[[Sequence[Record]], None], records: Sequence[Record], /) -> None: ...


async def back_up(
    client: BackupSource,
    file: BinaryIO,
    version: str,
    progress: Progress = lambda done, total: None,
    wall_ms: Callable[[], int] = SystemClock.wall_ms,
    in_thread: ThreadRunner = to_thread,
    keys: Sequence[WriteKey] = (),
) -> BackupResult:
    """Write a snapshot of all records at one revision, and all leases, to an open file, signed with `keys`.

    Only a few pages of records are held in memory, and concurrent writes cannot prolong the backup. If the source node
    fails, the backup restarts on another. Raises `Unavailable` if no attempt succeeds.
    """
    status = await client.status()
    access_keys = await client.access_list()
    revoked = await client.certificates_revoked()
    # Prefer followers, because the leader is busiest. An empty address means any reachable node.
    live_names = {peer.name for peer in status.peers if peer.connected} | {status.name}
    followers = [
        m.client_address for m in status.members if m.client_address and m.name in live_names - {status.leader}
    ]
    start = file.tell() if file.seekable() else None
    for attempt, address in enumerate(cycle([*followers, ""]), 1):
        started_at_ms = wall_ms()
        try:
            pages = _export_pages(client, await client.export(address=address), address)
            leapt_ms = (await client.status(address)).leapt_ms  # must not predate the records
        except Unavailable:
            if attempt == _ATTEMPTS_MAX:
                raise
            continue
        try:
            header = Header(FORMAT, status.cluster_id, 0, started_at_ms, version, status.ancestors, leapt_ms)
            return await _write_backup(client, file, header, access_keys, revoked, pages, progress, in_thread, keys)
        except (Refused, Unavailable):
            if attempt == _ATTEMPTS_MAX or start is None:
                raise
            file.seek(start)
            file.truncate()
    raise AssertionError("unreachable")


async def _export_pages(client: BackupSource, page: ExportPage, address: str) -> AsyncGenerator[ExportPage, None]:
    """Yield `page` and the rest of its export, prefetching one page ahead."""
    number = 0
    while page.more:
        number += 1
        next_page = asyncio.ensure_future(client.export(page.export, number, address=address))
        try:
            yield page
            page = await next_page
        finally:
            _discard_task(next_page)
    yield page


def _discard_task(task: asyncio.Future[Any]) -> None:
    """Cancel a task, and retrieve any exception so that asyncio does not log it."""
    task.cancel()
    task.add_done_callback(lambda task: task.cancelled() or task.exception())


async def _write_backup(
    client: BackupSource,
    file: BinaryIO,
    header: Header,
    access_keys: tuple[AccessKey, ...],
    revoked: dict[str, int],
    pages: AsyncGenerator[ExportPage, None],
    progress: Progress,
    in_thread: ThreadRunner,
    keys: Sequence[WriteKey],
) -> BackupResult:
    writer = BackupWriter(file)
    referenced_leases: set[int] = set()
    done_bytes = revision = checksum = 0

    def write(records: Sequence[Record]) -> None:
        nonlocal done_bytes
        for record in records:
            writer.write_record(record)
            done_bytes += len(record.key) + HEADER_BYTES + len(record.value)
            if record.lease:
                referenced_leases.add(record.lease)

    leases_task: asyncio.Future[dict[int, SavedLease]] | None = None
    try:
        async with aclosing(pages):
            async for page in pages:
                if leases_task is None:
                    revision, checksum = page.revision, page.checksum
                    writer.write_header(replace(header, revision=revision), access_keys, revoked)
                    # Leases are not versioned. One granted after this revision simply has no records in the backup.
                    leases_task = asyncio.ensure_future(_fetch_leases(client))
                await in_thread(write, page.records)
                progress(done_bytes, page.size_bytes)
        assert leases_task is not None, "expected the export to have at least one page"
        leases = await leases_task
    finally:
        if leases_task is not None:
            _discard_task(leases_task)
    for lease in referenced_leases - leases.keys():
        # The lease ended after the backup's revision, so its records should expire soon after a restore.
        leases[lease] = SavedLease(lease, LEASE_TTL_MS_MIN, 0)
    writer.write_leases(tuple(leases[lease] for lease in sorted(leases)))
    end = writer.finish(keys)
    return BackupResult(revision, end.records, end.leases, writer.size_bytes, end.digest, checksum)


async def _fetch_leases(client: BackupSource) -> dict[int, SavedLease]:
    ids = [lease async for lease in client.leases()]
    leases: dict[int, SavedLease] = {}

    async def fetch(lease: int) -> None:
        try:
            status = await client.lease_status(lease)
        except Refused as error:
            if error.code != "lease_not_found":
                raise
            return  # expired or revoked since it was listed
        leases[lease] = SavedLease(lease, status.ttl_ms, status.remaining_ms, status.owner)

    for start in range(0, len(ids), _LEASE_CONCURRENCY):
        await asyncio.gather(*(fetch(lease) for lease in ids[start : start + _LEASE_CONCURRENCY]))
    return leases
