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
from kvstore.system.files.private import private
from kvstore.system.installed import version

# Requests for the status of leases at one time. They keep a node busy between two round trips.
_LEASES_AT_ONCE = 64

# The node that the backup reads from may stop, or replace its state with a snapshot. Then the backup starts again with
# another node.
_ATTEMPTS_MAX = 6

# If a whole backup were synced at its end, the log of a node on the same disk would wait for it.
_SYNC_BYTES = 4 * 1024 * 1024

# Enough for an election. A cluster that cannot keep notes yet lets each backup wait this long.
_NOTE_TIMEOUT_S = 2.0

# Called as `progress(done, total)`, with bytes of records. It starts at 0 again if the backup starts again.
Progress = Callable[[int, int], object]


@contextmanager
def new_file(path: str, dir_fd: int | None = None) -> Iterator[BinaryIO]:
    """Open a new file for a block, which writes and syncs it. It appears at `path` after the block has ended without an
    error. Otherwise `path` stays as it was. Only the owner can use the file, even if the one that it replaces was open
    to others.

    Its directory is not synced yet. Raises `OSError`. If the incomplete file cannot be removed, a note at the error
    says so.
    """
    # A random part in the name, because two backups may write to the same path at the same time.
    partial = f"{path}.{secrets.token_hex(4)}.part"
    try:
        with open(partial, "xb", opener=lambda name, flags: private(name, flags, dir_fd)) as opened:
            yield opened
        os.replace(partial, path, src_dir_fd=dir_fd, dst_dir_fd=dir_fd)
    except BaseException as error:
        try:
            os.remove(partial, dir_fd=dir_fd)
        except FileNotFoundError:
            pass
        except OSError as left:
            error.add_note(f"{partial} is incomplete and could not be removed ({left}): delete it")
        raise


def sync_directory_of(path: str, dir_fd: int | None = None) -> None:
    """Sync the directory of the file at `path`, so that a power loss cannot undo its name. Raises `OSError`."""
    try:
        SystemFiles().sync_dir(os.path.dirname(path)) if dir_fd is None else disk.sync(dir_fd)
    except OSError as error:
        if error.errno == errno.EINVAL:  # some network file systems cannot sync a directory
            return
        text = (
            f"{path} is complete, but its directory could not be synced ({error}), so a power loss may remove the "
            "file: check the disk, and make another backup"
        )
        raise OSError(error.errno, text) from error


def _free_place(path: str | os.PathLike[str], overwrite: bool) -> str:
    place = absolute_path(path)
    if os.path.exists(place):
        if not os.path.isfile(place):
            raise FileExistsError(errno.EEXIST, "this is not a file, and stays as it is: choose another name", place)
        if not overwrite:
            raise FileExistsError(
                errno.EEXIST, "the file exists already: choose another name, or pass overwrite=True", place
            )
    return place


async def back_up_to(
    client: Source,
    path: str | os.PathLike[str],
    *,
    overwrite: bool,
    progress: Progress,
    keys: Sequence[WriteKey] = (),
    on_encrypted: Callable[[bytes], object] = lambda block: None,
    dir_fd: int | None = None,
) -> BackupResult:
    """Write a backup to a new file at `path`. See `Client.backup`. With `keys`, it is signed and encrypted, and
    `on_encrypted` gets each block of the file. Such a backup cannot start again with another node. With `dir_fd`,
    `path` is a name in that directory, and is always overwritten."""
    place = _free_place(path, overwrite) if dir_fd is None else os.fspath(path)
    with new_file(place, dir_fd) as opened:
        with encrypting(cast(BinaryIO, _Tee(opened, on_encrypted)), keys) if keys else nullcontext(opened) as stream:
            made = await back_up(client, stream, version(), progress, in_thread=_syncing(opened), keys=keys)
        opened.flush()
        await asyncio.to_thread(disk.sync, opened.fileno())  # for a large file, the disk may take seconds
    sync_directory_of(place, dir_fd)
    return made


def _syncing(file: BinaryIO) -> InThread:
    """Return a function that writes records in a thread, and syncs `file` after every `_SYNC_BYTES`."""
    synced_bytes = 0

    def write(work: Callable[[Sequence[Record]], None], records: Sequence[Record]) -> None:
        nonlocal synced_bytes
        work(records)
        size_bytes = os.fstat(file.fileno()).st_size
        if abs(size_bytes - synced_bytes) >= _SYNC_BYTES:  # it shrinks if the backup starts again
            disk.sync(file.fileno())
            synced_bytes = size_bytes

    return lambda work, records: asyncio.to_thread(write, work, records)


async def back_up_into(client: Source, stream: BinaryIO, progress: Progress, keys: Sequence[WriteKey]) -> BackupResult:
    """Write a backup into an open stream, such as standard output. Nothing that was written is taken back, so the
    backup cannot start again with another node once its first page has come. Raises `OSError` if a write fails."""
    with encrypting(stream, keys) if keys else nullcontext(stream) as clear:
        made = await back_up(client, cast(BinaryIO, _ForwardOnly(clear)), version(), progress, keys=keys)
    stream.flush()
    if stat.S_ISREG(os.fstat(stream.fileno()).st_mode):
        await asyncio.to_thread(disk.sync, stream.fileno())
    return made


async def noted(client: Listener, making: Awaitable[BackupResult]) -> BackupResult:
    """Wait for a backup, and tell the cluster of it. If the cluster cannot be told, only log a warning."""
    now = asyncio.get_running_loop().time
    began = now()
    made = await making
    try:
        await client.note_backup(made.revision, now() - began, timeout=_NOTE_TIMEOUT_S)
    except KvError as error:
        logging.getLogger("kvstore").warning("the backup is complete, but the cluster was not told of it: %s", error)
    return made


class Listener(Protocol):
    async def note_backup(
        self, revision: int, age_s: float = 0.0, following: bool = False, *, timeout: float | None = None
    ) -> None: ...


class _ForwardOnly:
    """Hides that a stream can seek. After `>> FILE`, its position is 0 although the file has other data."""

    def __init__(self, stream: BinaryIO) -> None:
        self.write = stream.write

    def seekable(self) -> bool:
        return False


class _Tee:
    """Passes all that is written to a file to a function as well."""

    def __init__(self, file: BinaryIO, copy: Callable[[bytes], object]) -> None:
        self._file, self._copy, self.flush = file, copy, file.flush

    def write(self, block: bytes) -> int:
        self._copy(block)
        return self._file.write(block)


class Source(Protocol):
    """The calls of the client that a backup uses."""

    async def status(self, address: str = "") -> NodeStatus: ...
    async def access_list(self) -> tuple[AccessKey, ...]: ...
    async def certificates_revoked(self) -> dict[str, int]: ...
    async def export(self, export: int = 0, page: int = 0, *, address: str) -> ExportPage: ...
    def leases(self) -> AsyncIterator[int]: ...
    async def lease_status(self, lease: int) -> LeaseStatus: ...


class InThread(Protocol):
    async def __call__(self, work: Callable[[Sequence[Record]], None], records: Sequence[Record], /) -> None: ...


async def back_up(
    client: Source,
    file: BinaryIO,
    version: str,
    progress: Progress = lambda done, all: None,
    wall_ms: Callable[[], int] = SystemClock.wall_ms,
    in_thread: InThread = asyncio.to_thread,
    keys: Sequence[WriteKey] = (),
) -> BackupResult:
    """Write all records and leases, as they are at one revision, into an open file.

    The memory that it needs is a few pages of records. New writes cannot delay its end. If the node that it reads from
    is lost, it starts again with another node. `wall_ms` returns the time that is noted in the file, and `in_thread`
    runs a function in a thread. `keys` sign the file. Raises `Unavailable` if no node could be read to the end.
    """
    status = await client.status()
    access_keys = await client.access_list()
    revoked = await client.certificates_revoked()
    # Followers first, because the leader has the most to do. An empty address means any node that the client can reach.
    alive = {peer.name for peer in status.peers if peer.connected} | {status.name}
    followers = [m.client_address for m in status.members if m.client_address and m.name in alive - {status.leader}]
    start = file.tell() if file.seekable() else None
    for attempt, address in enumerate(cycle([*followers, ""]), 1):
        made_ms = wall_ms()
        try:
            pages = _exported(client, await client.export(address=address), address)
            leapt_ms = (await client.status(address)).leapt_ms  # it must not be older than the records
        except Unavailable:
            if attempt == _ATTEMPTS_MAX:
                raise
            continue
        try:
            header = Header(FORMAT, status.cluster_id, 0, made_ms, version, status.ancestors, leapt_ms)
            return await _write(client, file, header, access_keys, revoked, pages, progress, in_thread, keys)
        except (Refused, Unavailable):
            if attempt == _ATTEMPTS_MAX or start is None:
                raise
            file.seek(start)
            file.truncate()
    raise AssertionError("a cycle does not end")


async def _exported(client: Source, page: ExportPage, address: str) -> AsyncGenerator[ExportPage, None]:
    """Yield all pages of an export that has begun. The next page is already requested while one is used."""
    number = 0
    while page.more:
        number += 1
        following = asyncio.ensure_future(client.export(page.export, number, address=address))
        try:
            yield page
            page = await following
        finally:
            _give_up(following)
    yield page


def _give_up(task: asyncio.Future[Any]) -> None:
    """Cancel a task if it has not ended, and take its error, which nobody needs any more."""
    task.cancel()
    task.add_done_callback(lambda task: task.cancelled() or task.exception())


async def _write(
    client: Source,
    file: BinaryIO,
    header: Header,
    access_keys: tuple[AccessKey, ...],
    revoked: dict[str, int],
    pages: AsyncGenerator[ExportPage, None],
    progress: Progress,
    in_thread: InThread,
    keys: Sequence[WriteKey],
) -> BackupResult:
    writer = BackupWriter(file)
    leased: set[int] = set()
    done_bytes = revision = checksum = 0

    def write(records: Sequence[Record]) -> None:
        nonlocal done_bytes
        for record in records:
            writer.record(record)
            done_bytes += len(record.key) + HEADER_BYTES + len(record.value)
            if record.lease:
                leased.add(record.lease)

    listing: asyncio.Future[dict[int, SavedLease]] | None = None
    try:
        async with aclosing(pages):
            async for page in pages:
                if listing is None:
                    revision, checksum = page.revision, page.checksum
                    writer.header(replace(header, revision=revision), access_keys, revoked)
                    # Leases are read as they are now, not as of that revision. If one was granted since, it has no
                    # records in this backup.
                    listing = asyncio.ensure_future(_leases(client))
                await in_thread(write, page.records)
                progress(done_bytes, page.size_bytes)
        assert listing is not None, "there is at least one page"
        leases = await listing
    finally:
        if listing is not None:
            _give_up(listing)
    for lease in leased - leases.keys():
        # This lease expired or was revoked after the revision and before it was read. Its records are to be deleted
        # soon after a restore.
        leases[lease] = SavedLease(lease, LEASE_TTL_MS_MIN, 0)
    writer.leases(tuple(leases[lease] for lease in sorted(leases)))
    end = writer.end(keys)
    return BackupResult(revision, end.records, end.leases, writer.size_bytes, end.digest, checksum)


async def _leases(client: Source) -> dict[int, SavedLease]:
    ids = [lease async for lease in client.leases()]
    leases: dict[int, SavedLease] = {}

    async def look(lease: int) -> None:
        try:
            status = await client.lease_status(lease)
        except Refused as error:
            if error.code != "lease_not_found":
                raise
            return  # it is gone since it was listed
        leases[lease] = SavedLease(lease, status.ttl_ms, status.remaining_ms, status.owner)

    for at in range(0, len(ids), _LEASES_AT_ONCE):
        await asyncio.gather(*(look(lease) for lease in ids[at : at + _LEASES_AT_ONCE]))
    return leases
