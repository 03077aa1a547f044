"""The sandbox's journal: a file to which each change is appended as a line, `crc32 json`.

1. `append` adds a line, and `synced` waits until all lines so far are on the disk. Lines that are added during a
   write go out together with the next one. So one fsync serves all callers that wait.
2. If the process is killed during a write, the last line may be incomplete. No response depends on it,
   so the next start removes it. A damaged line in the middle of the file is an error, and the sandbox does not start.
3. If a write finds no space or no thread, `synced` raises. The next call writes the same lines again. After any other
   error, nobody knows what is on the disk. Then every call raises until the process is started again.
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

from services.shared.private_files import make_private_directory, sync_directory, sync_file

FILE_NAME: Final = "journal.jsonl"
# These errors may pass by themselves. They do not mean that the disk is broken.
_SHORTAGES: Final = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EFBIG, errno.ENOMEM, errno.EAGAIN})


class JournalDamaged(Exception):
    """The file cannot be used. The message says what to do."""


class Journal:
    """The open journal. Use it from one event loop only. No other process can open the same file."""

    def __init__(self, directory: Path, replay: Callable[[bytes], None]) -> None:
        """Open the file, and call `replay` with each record in it. Raises OSError, and `JournalDamaged`, also if
        another process uses the file."""
        make_private_directory(directory)
        self._file = os.open(directory / FILE_NAME, os.O_RDWR | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o600)
        self._durable_bytes = 0
        try:
            self._read(directory / FILE_NAME, replay)
            sync_directory(directory)
        except BaseException:
            os.close(self._file)
            raise
        self._waiting: list[bytes] = []
        self._appended = self._synced = 0
        self._failed = False
        self._callers: deque[tuple[int, asyncio.Future[None]]] = deque()  # each waits for that many records
        self._writer: asyncio.Task[None] | None = None

    def append(self, record: bytes) -> None:
        """Add a record, which must not contain a line feed. Returns at once, without a system call."""
        if self._failed:
            raise OSError("an earlier write to the journal failed")
        self._waiting.append(_line(record))
        self._appended += 1

    async def synced(self) -> None:
        """Wait until all records so far are on the disk. If the caller is cancelled, the write continues. Raises
        OSError."""
        if self._failed:
            raise OSError("an earlier write to the journal failed")
        if self._synced < self._appended:
            done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            self._callers.append((self._appended, done))
            if self._writer is None:
                self._writer = asyncio.create_task(self._write_for_callers())
            await done

    async def close(self) -> None:
        """Write the last lines, and close the file. Raises OSError if they cannot be written. It does not raise again
        for an earlier error."""
        try:
            if not self._failed:
                await self.synced()
        finally:
            os.close(self._file)

    async def _write_for_callers(self) -> None:
        try:
            while self._callers:
                await self._write_waiting()
                while self._callers and self._callers[0][0] <= self._synced:
                    _, done = self._callers.popleft()
                    if not done.cancelled():
                        done.set_result(None)
        except OSError as error:
            for _, done in self._callers:
                if not done.cancelled():
                    done.set_exception(error)
            self._callers.clear()
        finally:
            self._writer = None

    async def _write_waiting(self) -> None:
        lines, until = self._waiting, self._appended
        self._waiting = []
        try:
            await asyncio.get_running_loop().run_in_executor(None, self._write, b"".join(lines))
        except (OSError, RuntimeError) as error:  # RuntimeError: no thread can be started
            if isinstance(error, OSError) and error.errno not in _SHORTAGES:
                self._failed = True
                raise
            self._waiting = lines + self._waiting
            raise OSError(f"the journal cannot be written now: {error}") from error
        self._synced = until

    def _write(self, data: bytes) -> None:
        if os.fstat(self._file).st_size > self._durable_bytes:
            os.ftruncate(self._file, self._durable_bytes)  # remove the incomplete lines of a write that failed
        rest = memoryview(data)
        while rest:
            rest = rest[os.write(self._file, rest) :]
        sync_file(self._file)
        self._durable_bytes += len(data)

    def _read(self, path: Path, replay: Callable[[bytes], None]) -> None:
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
                if line != _line(record):
                    raise JournalDamaged(f"{path}, line {number} is damaged: start again with an empty --data-dir")
                self._durable_bytes += len(line)
                replay(record)


def _line(record: bytes) -> bytes:
    assert b"\n" not in record
    return b"%08x %b\n" % (zlib.crc32(record), record)
