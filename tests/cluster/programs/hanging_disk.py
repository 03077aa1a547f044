"""Run the `kvstore` command, or the module in KVSTORE_TEST_MAIN, on a disk that can be made to hang.

    disk = Disk(cluster.nodes["n1"].data_dir)
    await disk.hang(IN_THREAD)  # the node stays responsive; ON_LOOP would freeze it
    ...
    disk.recover()

The test controls the disk through flag files next to the node's data directory. They affect every fsync from Python and
every state flush, but not RocksDB's background compactions.
"""

from __future__ import annotations

import os
import runpy
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import ParamSpec

from bench.rig.patience import until
from kvstore.state.storage.storage import RocksStorage

MAIN = "tests.cluster.programs.hanging_disk"
ON_LOOP = "on the loop"
IN_THREAD = "in a thread"
# Slow enough that the node moves its syncs to a thread, but too short to trigger an election.
_SLOW_SYNC_DELAY_S = 0.1
_SLOW_SYNC_COUNT = 10
# A node moves its syncs back to the event loop after a few dozen fast ones.
_LOOP_SYNC_TIMEOUT_S = 10.0
_POLL_INTERVAL_S = 0.01
_P = ParamSpec("_P")


class Disk:
    """Controls a node's disk. Each delayed sync records in the flag file whether it ran on the loop or in a thread."""

    def __init__(self, data_dir: Path) -> None:
        self._slow_flag, self._armed_flag, self._hung_flag = map(data_dir.with_suffix, (".slow", ".armed", ".hung"))

    async def hang(self, where: str) -> str:
        """Block all syncs until `recover` is called, starting with one that runs `ON_LOOP` or `IN_THREAD`.

        The node must be under load. Return where the first sync actually blocked, which may differ from `where` because
        a node with a slow disk never syncs on its loop.
        """
        if where == IN_THREAD:
            self._slow_flag.touch()
            await until(lambda: len(self._slow_flag.read_text().splitlines()) >= _SLOW_SYNC_COUNT)
        else:
            self._armed_flag.touch()
            deadline = time.monotonic() + _LOOP_SYNC_TIMEOUT_S
            await until(lambda: self._hung_flag.exists() or time.monotonic() > deadline)
        self._hung_flag.touch()
        await until(self._hung_flag.read_text)
        return self._hung_flag.read_text().splitlines()[0]

    def recover(self) -> None:
        for flag in (self._slow_flag, self._armed_flag, self._hung_flag):
            flag.unlink(missing_ok=True)

    def wrap_sync(self, sync: Callable[_P, None]) -> Callable[_P, None]:
        """Wrap `sync` so that it obeys the flag files. This is called in the node's process."""

        def delayed_sync(*args: _P.args, **kwargs: _P.kwargs) -> None:
            where = ON_LOOP if threading.current_thread() is threading.main_thread() else IN_THREAD
            if where == ON_LOOP and self._armed_flag.exists():
                self._hung_flag.touch()
            if _append(self._slow_flag, where):
                time.sleep(_SLOW_SYNC_DELAY_S)
            if _append(self._hung_flag, where):
                while self._hung_flag.exists():
                    time.sleep(_POLL_INTERVAL_S)
            sync(*args, **kwargs)

        return delayed_sync


def _append(flag: Path, line: str) -> bool:
    """Append a line to a flag file. Return False if the file does not exist."""
    try:
        fd = os.open(flag, os.O_WRONLY | os.O_APPEND)
    except FileNotFoundError:
        return False
    with open(fd, "w") as file:
        file.write(f"{line}\n")
    return True


if __name__ == "__main__":
    disk = Disk(Path(sys.argv[sys.argv.index("--data-dir") + 1]))
    os.fsync, os.fdatasync = disk.wrap_sync(os.fsync), disk.wrap_sync(os.fdatasync)
    RocksStorage.flush = disk.wrap_sync(RocksStorage.flush)  # type: ignore[method-assign]
    runpy.run_module(os.environ.get("KVSTORE_TEST_MAIN", "kvstore.cli.main"), run_name="__main__")
