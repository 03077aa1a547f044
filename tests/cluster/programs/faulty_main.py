"""The `kvstore` command, with a disk that is full while `$KVSTORE_TEST_FAULTS/full.NAME` exists for node NAME."""

from __future__ import annotations

import asyncio
import errno
import functools
import os
import sys
from collections.abc import Callable, Sequence
from pathlib import Path

from kvstore.cli.main import main
from kvstore.cli.nodes import serve as serving
from kvstore.system.env import Environment, File, SystemFiles, system_environment


class _FullFile:
    def __init__(self, file: File, is_full: Callable[[], bool]) -> None:
        self._file = file
        self._is_full = is_full
        self.sync = file.sync
        self.truncate = file.truncate
        self.size = file.size
        self.read_at = file.read_at
        self.close = file.close

    def write_at(self, offset: int, buffers: Sequence[bytes | bytearray | memoryview]) -> None:
        self._raise_if_full()
        self._file.write_at(offset, buffers)

    def allocate(self, size_bytes: int) -> None:
        self._raise_if_full()
        self._file.allocate(size_bytes)

    def _raise_if_full(self) -> None:
        if self._is_full():
            raise OSError(errno.ENOSPC, "No space left on device")


class FullFiles(SystemFiles):
    def __init__(self, flag: Path) -> None:
        self._flag = flag

    def open(self, path: str, create: bool = False) -> File:
        return _FullFile(super().open(path, create), self._flag.exists)


def faulty_environment(loop: asyncio.AbstractEventLoop) -> Environment:
    real = system_environment(loop)
    faults = Path(os.environ["KVSTORE_TEST_FAULTS"])
    name = sys.argv[sys.argv.index("--name") + 1]
    return Environment(real.clock, real.rng, real.scheduler, real.network, FullFiles(faults / f"full.{name}"))


if __name__ == "__main__":
    serving.serve = functools.partial(serving.serve, environment_factory=faulty_environment)
    main()
