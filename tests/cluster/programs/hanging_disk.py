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

from kvstore.state.storage.storage import RocksStorage
from tests.support.patience import until

MAIN = "tests.cluster.programs.hanging_disk"
ON_THE_LOOP, IN_A_THREAD = "on the loop", "in a thread"
# Slow enough that the node moves its syncs to a thread, but too short to trigger an election.
_SLOW_SYNC_S, _SLOW_SYNCS = 0.1, 10
# A node moves its syncs back to the event loop after a few dozen fast ones.
_LOOP_SYNC_WITHIN_S = 10.0
_POLL_S = 0.01
_P = ParamSpec("_P")


class Disk:
    """Controls a node's disk. Each delayed sync records in the flag file whether it ran on the loop or in a thread."""

    def __init__(self, data_dir: Path) -> None:
        self._slow, self._armed, self._hung = map(data_dir.with_suffix, (".slow", ".armed", ".hung"))

    async def hang(self, where: str) -> str:
        """Block all syncs until `recover` is called, starting with one that runs `ON_THE_LOOP` or `IN_A_THREAD`.

        The node must be under load. Return where the first sync actually blocked, which may differ from `where` because
        a node with a slow disk never syncs on its loop.
        """
        if where == IN_A_THREAD:
            self._slow.touch()
            await until(lambda: len(self._slow.read_text().splitlines()) >= _SLOW_SYNCS)
        else:
            self._armed.touch()
            deadline = time.monotonic() + _LOOP_SYNC_WITHIN_S
            await until(lambda: self._hung.exists() or time.monotonic() > deadline)
        self._hung.touch()
        await until(self._hung.read_text)
        return self._hung.read_text().splitlines()[0]

    def recover(self) -> None:
        for flag in (self._slow, self._armed, self._hung):
            flag.unlink(missing_ok=True)

    def wrap_sync(self, sync: Callable[_P, None]) -> Callable[_P, None]:
        """Wrap `sync` so that it obeys the flag files. This is called in the node's process."""

        def delayed_sync(*args: _P.args, **kwargs: _P.kwargs) -> None:
            where = ON_THE_LOOP if threading.current_thread() is threading.main_thread() else IN_A_THREAD
            if where == ON_THE_LOOP and self._armed.exists():
                self._hung.touch()
            if _append(self._slow, where):
                time.sleep(_SLOW_SYNC_S)
            if _append(self._hung, where):
                while self._hung.exists():
                    time.sleep(_POLL_S)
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
