"""The sandbox's append-only journal, with one `crc32 json` line per change.

1. `append` buffers a line, and `synced` waits until all buffered lines are on disk. Lines appended during a write are
   batched into the next one, so concurrent callers share an fsync.
2. A crash can leave the last line incomplete. It was never acknowledged, so it is truncated on startup. Any other
   damaged line prevents the sandbox from starting.
3. If a write fails for lack of space or threads, `synced` raises and the next call retries. Any other error leaves the
   file in an unknown state, so every call raises until the process restarts.
"""

from __future__ import annotations

import asyncio
import errno
import fcntl
import os
import zlib
from collections import deque
from collections.abc import Callable
from pathlib import Path
from typing import Final

from kvstore.unstable import make_private_directory, sync_directory, sync_file

FILE_NAME: Final = "journal.jsonl"
# Resource exhaustion, as opposed to disk failure.
_TRANSIENT_ERRNOS: Final = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EFBIG, errno.ENOMEM, errno.EAGAIN})


class JournalDamaged(Exception):
    """The journal file is damaged or locked."""


class Journal:
    """An open, exclusively locked journal. Not thread-safe."""

    def __init__(self, directory: Path, replay: Callable[[bytes], None]) -> None:
        """Open the file and call `replay` for each record.

        Raises OSError, or `JournalDamaged` if the file is damaged or in use by another process.
        """
        make_private_directory(directory)
        self._file = os.open(directory / FILE_NAME, os.O_RDWR | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o600)
        self._durable_bytes = 0
        try:
            self._lock_and_replay(directory / FILE_NAME, replay)
            sync_directory(directory)
        except BaseException:
            os.close(self._file)
            raise
        self._buffer: list[bytes] = []
        self._appended_count = self._synced_count = 0
        self._has_failed = False
        self._waiters: deque[tuple[int, asyncio.Future[None]]] = deque()  # (records to wait for, future)
        self._writer: asyncio.Task[None] | None = None

    def append(self, record: bytes) -> None:
        """Buffer a record, which must not contain a newline. Never blocks."""
        if self._has_failed:
            raise OSError("an earlier write to the journal failed")
        self._buffer.append(_encode_line(record))
        self._appended_count += 1

    async def synced(self) -> None:
        """Wait until all appended records are on disk. Cancellation does not abort the write. Raises OSError."""
        if self._has_failed:
            raise OSError("an earlier write to the journal failed")
        if self._synced_count < self._appended_count:
            waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            self._waiters.append((self._appended_count, waiter))
            if self._writer is None:
                self._writer = asyncio.create_task(self._flush_loop())
            await waiter

    async def close(self) -> None:
        """Flush and close the file. Raises OSError if the flush fails, but not for an earlier fatal error."""
        try:
            if not self._has_failed:
                await self.synced()
        finally:
            os.close(self._file)

    async def _flush_loop(self) -> None:
        try:
            while self._waiters:
                await self._flush()
                while self._waiters and self._waiters[0][0] <= self._synced_count:
                    _, waiter = self._waiters.popleft()
                    if not waiter.cancelled():
                        waiter.set_result(None)
        except OSError as error:
            for _, waiter in self._waiters:
                if not waiter.cancelled():
                    waiter.set_exception(error)
            self._waiters.clear()
        finally:
            self._writer = None

    async def _flush(self) -> None:
        lines = self._buffer
        record_count = self._appended_count
        self._buffer = []
        try:
            await asyncio.get_running_loop().run_in_executor(None, self._write, b"".join(lines))
        except (OSError, RuntimeError) as error:  # RuntimeError: no thread can be started
            if isinstance(error, OSError) and error.errno not in _TRANSIENT_ERRNOS:
                self._has_failed = True
                raise
            self._buffer = lines + self._buffer
            raise OSError(f"the journal is temporarily unwritable: {error}") from error
        self._synced_count = record_count

    def _write(self, data: bytes) -> None:
        if os.fstat(self._file).st_size > self._durable_bytes:
            os.ftruncate(self._file, self._durable_bytes)  # discard partial output from a failed write
        remaining = memoryview(data)
        while remaining:
            remaining = remaining[os.write(self._file, remaining) :]
        sync_file(self._file)
        self._durable_bytes += len(data)

    def _lock_and_replay(self, path: Path, replay: Callable[[bytes], None]) -> None:
        try:
            fcntl.flock(self._file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError:
            raise JournalDamaged(f"{path} is in use by another process: choose another --data-dir") from None
        with path.open("rb") as lines:
            for number, line in enumerate(lines, 1):
                if not line.endswith(b"\n"):  # only the last line can be incomplete
                    os.ftruncate(self._file, self._durable_bytes)
                    sync_file(self._file)
                    return
                record = line[9:-1]
                if line != _encode_line(record):
                    raise JournalDamaged(f"{path}, line {number} is damaged: restart with an empty --data-dir")
                self._durable_bytes += len(line)
                replay(record)


def _encode_line(record: bytes) -> bytes:
    assert b"\n" not in record
    return b"%08x %b\n" % (zlib.crc32(record), record)
