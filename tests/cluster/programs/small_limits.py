"""Limits small enough that even a short test exercises flushes, segment rotation, log compaction and snapshots.

Call `use_small_limits` before creating a node, or run this module in place of the `kvstore` command. The command keeps
a somewhat longer log, so that a node catches up from the log after a brief outage and needs a snapshot after a long
one.
"""

from __future__ import annotations

from types import ModuleType
from typing import Any, NoReturn

from kvstore.cli import main as command
from kvstore.raft import flush
from kvstore.raft import storage as raft_storage
from kvstore.raft.health import preflight
from kvstore.raft.log import wal
from kvstore.raft.log.wal import Wal
from kvstore.raft.snapshot import repair
from kvstore.state import replay_cost, sessions

FLUSH_REQUESTS = 150
SEGMENT_BYTES = 32 * 1024
LOG_TAIL_BYTES = 64 * 1024
# A session is persisted in full after this many entries, and its outcomes are deleted soon afterwards.
SESSION_DIRTY_ENTRIES = 50
# About one second's worth of log entries under full load.
COMMAND_LOG_TAIL_BYTES = 160 * 1024


class SmallWal(Wal):
    @classmethod
    def open(cls, *args: Any, **kwargs: Any) -> Wal:
        return super().open(*args, **{"segment_bytes": SEGMENT_BYTES, **kwargs})


def use_small_limits(log_tail_bytes: int = LOG_TAIL_BYTES) -> None:
    _patch(replay_cost, "FLUSH_REQUESTS", FLUSH_REQUESTS)
    _patch(flush, "LOG_TAIL_BYTES", log_tail_bytes)
    _patch(wal, "ENTRY_OVERHEAD_BYTES", 0)  # it would leave hardly any entries in such a short tail
    _patch(wal, "_LEGACY_SEGMENT_BYTES", SEGMENT_BYTES)  # older releases run with these limits too
    _patch(raft_storage, "Wal", SmallWal)
    _patch(preflight, "Wal", SmallWal)
    _patch(repair, "Wal", SmallWal)
    _patch(sessions, "_DIRTY_ENTRIES_MAX", SESSION_DIRTY_ENTRIES)
    _patch(sessions, "_TRIM_INTERVAL_ENTRIES", SESSION_DIRTY_ENTRIES)


def _patch(module: ModuleType, name: str, value: object) -> None:
    assert hasattr(module, name), f"{module.__name__} no longer defines {name}"
    setattr(module, name, value)


def main() -> NoReturn:
    use_small_limits(COMMAND_LOG_TAIL_BYTES)
    command.main()


if __name__ == "__main__":
    main()
