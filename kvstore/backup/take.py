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

# Concurrent lease status requests, enough to hide the round-trip time.
_LEASES_AT_ONCE = 64

# The backup restarts on another node if its source stops or installs a snapshot.
_ATTEMPTS_MAX = 6

# Sync incrementally, because one large sync at the end would stall the log of any node on the same disk.
_SYNC_BYTES = 4 * 1024 * 1024

# Long enough for an election. Every backup waits this long if the cluster does not accept reports yet.
_NOTE_TIMEOUT_S = 2.0

# Called as `progress(done, total)`, in bytes of records. Resets to 0 if the backup restarts.
Progress = Callable[[int, int], object]


@contextmanager
def new_file(path: str, dir_fd: int | None = None) -> Iterator[BinaryIO]:
    """Yield a temporary file, accessible only to its owner, that replaces `path` if the block succeeds.

    The caller must sync the file and then its directory. Raises `OSError`. If the temporary file cannot be removed
    after an error, a note is added to the exception.
    """
    # The name is random because two backups may write to the same path concurrently.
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
    """Sync the directory containing `path`, so that its entry survives a power loss. Raises `OSError`."""
    try:
        SystemFiles().sync_dir(os.path.dirname(path)) if dir_fd is None else disk.sync(dir_fd)
    except OSError as error:
        if error.errno == errno.EINVAL:  # some network file systems cannot sync a directory
            return
        text = (
            f"{path} is complete, but its directory could not be synced ({error}), so a power loss may remove the "
            "file: check the disk, and take another backup"
        )
        raise OSError(error.errno, text) from error


def _free_place(path: str | os.PathLike[str], overwrite: bool) -> str:
    place = absolute_path(path)
    if os.path.exists(place):
        if not os.path.isfile(place):
            raise FileExistsError(
                errno.EEXIST, "cannot overwrite something that is not a file: choose another name", place
            )
        if not overwrite:
            raise FileExistsError(
                errno.EEXIST, "the file already exists: choose another name, or pass overwrite=True", place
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
    """Write a backup to a new file at `path`. See `Client.backup`.

    With `keys`, the backup is signed and encrypted, and each block of ciphertext is passed to `on_encrypted`. Such a
    backup cannot restart on another node. With `dir_fd`, `path` is relative to that directory and always overwritten.
    """
    place = _free_place(path, overwrite) if dir_fd is None else os.fspath(path)
    with new_file(place, dir_fd) as opened:
        with encrypting(cast(BinaryIO, _Tee(opened, on_encrypted)), keys) if keys else nullcontext(opened) as stream:
            made = await back_up(client, stream, version(), progress, in_thread=_syncing(opened), keys=keys)
        opened.flush()
        await asyncio.to_thread(disk.sync, opened.fileno())  # may take seconds for a large file
    sync_directory_of(place, dir_fd)
    return made


def _syncing(file: BinaryIO) -> InThread:
    """Return a function that writes records in a thread, and syncs `file` after every `_SYNC_BYTES`."""
    synced_bytes = 0

    def write(work: Callable[[Sequence[Record]], None], records: Sequence[Record]) -> None:
        nonlocal synced_bytes
        work(records)
        size_bytes = os.fstat(file.fileno()).st_size
        if abs(size_bytes - synced_bytes) >= _SYNC_BYTES:  # the file shrinks if the backup restarts
            disk.sync(file.fileno())
            synced_bytes = size_bytes

    return lambda work, records: asyncio.to_thread(write, work, records)


async def back_up_into(client: Source, stream: BinaryIO, progress: Progress, keys: Sequence[WriteKey]) -> BackupResult:
    """Write a backup to an open stream, such as standard output. Raises `OSError` if a write fails.

    The stream is never rewound, so the backup cannot restart on another node after the first page.
    """
    with encrypting(stream, keys) if keys else nullcontext(stream) as clear:
        made = await back_up(client, cast(BinaryIO, _ForwardOnly(clear)), version(), progress, keys=keys)
    stream.flush()
    if stat.S_ISREG(os.fstat(stream.fileno()).st_mode):
        await asyncio.to_thread(disk.sync, stream.fileno())
    return made


async def noted(client: Listener, making: Awaitable[BackupResult]) -> BackupResult:
    """Await a backup and report it to the cluster. A failure to report is only logged."""
    now = asyncio.get_running_loop().time
    began = now()
    made = await making
    try:
        await client.note_backup(made.revision, now() - began, timeout=_NOTE_TIMEOUT_S)
    except KvError as error:
        logging.getLogger("kvstore").warning(
            "the backup is complete, but could not be reported to the cluster: %s", error
        )
    return made


class Listener(Protocol):
    async def note_backup(
        self, revision: int, age_s: float = 0.0, following: bool = False, *, timeout: float | None = None
    ) -> None: ...


class _ForwardOnly:
    """Makes a stream unseekable. After `>> FILE`, its position is 0 even if the file already contains data."""

    def __init__(self, stream: BinaryIO) -> None:
        self.write = stream.write

    def seekable(self) -> bool:
        return False


class _Tee:
    """Passes everything written to a file to a callback as well."""

    def __init__(self, file: BinaryIO, copy: Callable[[bytes], object]) -> None:
        self._file, self._copy, self.flush = file, copy, file.flush

    def write(self, block: bytes) -> int:
        self._copy(block)
        return self._file.write(block)


class Source(Protocol):
    """The client methods that a backup needs."""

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
    """Write a snapshot of all records at one revision, and all leases, to an open file, signed with `keys`.

    Only a few pages of records are held in memory, and concurrent writes cannot prolong the backup. If the source node
    fails, the backup restarts on another. Raises `Unavailable` if no attempt succeeds.
    """
    status = await client.status()
    access_keys = await client.access_list()
    revoked = await client.certificates_revoked()
    # Prefer followers, because the leader is busiest. An empty address means any reachable node.
    alive = {peer.name for peer in status.peers if peer.connected} | {status.name}
    followers = [m.client_address for m in status.members if m.client_address and m.name in alive - {status.leader}]
    start = file.tell() if file.seekable() else None
    for attempt, address in enumerate(cycle([*followers, ""]), 1):
        made_ms = wall_ms()
        try:
            pages = _exported(client, await client.export(address=address), address)
            leapt_ms = (await client.status(address)).leapt_ms  # must not predate the records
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
    raise AssertionError("unreachable")


async def _exported(client: Source, page: ExportPage, address: str) -> AsyncGenerator[ExportPage, None]:
    """Yield `page` and the rest of its export, prefetching one page ahead."""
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
    """Cancel a task, and retrieve any exception so that asyncio does not log it."""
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
                    # Leases are not versioned. One granted after this revision simply has no records in the backup.
                    listing = asyncio.ensure_future(_leases(client))
                await in_thread(write, page.records)
                progress(done_bytes, page.size_bytes)
        assert listing is not None, "an export has at least one page"
        leases = await listing
    finally:
        if listing is not None:
            _give_up(listing)
    for lease in leased - leases.keys():
        # The lease ended after the backup's revision, so its records should expire soon after a restore.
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
            return  # expired or revoked since it was listed
        leases[lease] = SavedLease(lease, status.ttl_ms, status.remaining_ms, status.owner)

    for at in range(0, len(ids), _LEASES_AT_ONCE):
        await asyncio.gather(*(look(lease) for lease in ids[at : at + _LEASES_AT_ONCE]))
    return leases
