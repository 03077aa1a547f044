"""Small limits, with which a node flushes, changes segments and cuts its log even in a short test.

With the real limits, a test of a few seconds would see none of that, and no node would need a snapshot. Call
`use_small_limits` before a node is created. `python -m tests.cluster.programs.small_limits serve …` is the `kvstore`
command with a somewhat longer log: a node that was unavailable for a moment catches up from the log, and after a longer
time it needs a snapshot.
"""

from __future__ import annotations

from types import ModuleType
from typing import Any, NoReturn

from kvstore.cli import main as command
from kvstore.raft import flush
from kvstore.raft import node as raft_node
from kvstore.raft.log.wal import Wal
from kvstore.raft.snapshot import repair
from kvstore.state import machine, sessions

FLUSH_REQUESTS = 150
SEGMENT_BYTES = 32 * 1024
LOG_TAIL_BYTES = 64 * 1024
# After this many entries a session is written completely, and its outcomes are deleted soon after.
UNWRITTEN_ENTRIES = 50
# The log of about one second under full load.
COMMAND_LOG_TAIL_BYTES = 160 * 1024


class SmallWal(Wal):
    @classmethod
    def open(cls, *args: Any, **kwargs: Any) -> Wal:
        return super().open(*args, **{"segment_bytes": SEGMENT_BYTES, **kwargs})


def use_small_limits(log_tail_bytes: int = LOG_TAIL_BYTES) -> None:
    _replace(machine, "FLUSH_REQUESTS", FLUSH_REQUESTS)
    _replace(flush, "LOG_TAIL_BYTES", log_tail_bytes)
    _replace(raft_node, "Wal", SmallWal)
    _replace(repair, "Wal", SmallWal)
    _replace(sessions, "_DIRTY_ENTRIES_MAX", UNWRITTEN_ENTRIES)
    _replace(sessions, "_TRIM_ENTRIES", UNWRITTEN_ENTRIES)


def _replace(module: ModuleType, name: str, value: object) -> None:
    assert hasattr(module, name), f"{name} has moved out of {module.__name__}"
    setattr(module, name, value)


def main() -> NoReturn:
    use_small_limits(COMMAND_LOG_TAIL_BYTES)
    command.main()


if __name__ == "__main__":
    main()
