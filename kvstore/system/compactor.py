"""Starts RocksDB compactions that drop deleted data, as soon as they are worth their cost.

RocksDB compacts only while new data arrives. So it would keep the files of an emptied store, and the tombstones of a
queue, for ever. Here each cause of waste has a debt: a range of keys, and the work that was lost in it. Work is counted
in bytes that a compaction rewrites in the same time. When a debt is as large as the files of its range, the range is
compacted. So compactions cost about as much as the waste that they end, however large the store is.

No request waits for this, and no response depends on it.
"""

from __future__ import annotations

import threading
import time
from typing import Any

from msgspec import Struct

# A smaller debt is not worth a flush and a new file.
DEBT_BYTES_MIN = 1024 * 1024
# The time between two checks of the debts. Deletions come in bursts, and one compaction should take a whole burst.
PAUSE_S = 5.0
# How often RocksDB is asked whether it compacts. The question takes its lock, which a background thread may hold.
_ASK_EVERY_S = 0.05


class _Debt(Struct):
    first: bytes
    last: bytes
    work_bytes: float = 0


class Compactor:
    """The debts of one database. It has a thread while one of them is large enough to be checked."""

    def __init__(self, db: Any, options: Any, is_paused: bool = False) -> None:
        """`db` is an open `rocksdict.Rdict`, and `options` are the `CompactOptions` for it."""
        self._db, self._options, self.is_paused = db, options, is_paused
        self._debts: dict[str, _Debt] = {}
        # For `_debts` and `_thread`. The garbage collector may end a scan, which calls `owe`, while the lock is held.
        self._lock = threading.RLock()
        self._thread: threading.Thread | None = None
        self._stopped = threading.Event()
        self._is_running, self._ask_at = False, 0.0

    def is_running(self) -> bool:
        """Return whether RocksDB flushes or compacts, for a debt or by itself. The response may be `_ASK_EVERY_S`
        old."""
        now = time.monotonic()
        if now >= self._ask_at:
            self._ask_at = now + _ASK_EVERY_S
            count = self._db.property_int_value
            self._is_running = bool(count("rocksdb.num-running-compactions") or count("rocksdb.num-running-flushes"))
        return self._is_running

    def owe(self, cause: str, first: bytes, last: bytes, work_bytes: float) -> None:
        """Add work that was lost between two keys to the debt of a cause."""
        with self._lock:
            debt = self._debts.get(cause) or self._debts.setdefault(cause, _Debt(first, last))
            debt.first, debt.last = min(debt.first, first), max(debt.last, last)
            debt.work_bytes += work_bytes
            if debt.work_bytes >= DEBT_BYTES_MIN and self._thread is None:
                self._thread = threading.Thread(target=self._run, name="compactor", daemon=True)
                self._thread.start()

    def set_paused(self, is_paused: bool) -> None:
        """Pause or resume all compactions, including RocksDB's own."""
        self._db.set_options({"disable_auto_compactions": str(is_paused).lower()})
        self.is_paused = is_paused

    def stop(self) -> None:
        """Break off a compaction, and wait for the thread. After that, the database can only be closed."""
        self._stopped.set()
        thread = self._thread
        if thread is not None and thread.is_alive():
            self._db.cancel_all_background(False)
            thread.join()

    def size_bytes(self, first: bytes, last: bytes) -> int:
        """Return the size of the memtables, and of the files that have keys between these two."""
        files = [file for file in self._db.live_files() if file["start_key"] <= last and first <= file["end_key"]]
        in_memory: int = self._db.property_int_value("rocksdb.cur-size-all-mem-tables")
        return in_memory + sum(int(file["size"]) for file in files)

    def _run(self) -> None:
        took_s = 0.0
        # After a long compaction, RocksDB gets as much time for its own ones. They share one thread.
        while not self._stopped.wait(max(PAUSE_S, took_s)):
            with self._lock:
                large = [debt for debt in list(self._debts.values()) if debt.work_bytes >= DEBT_BYTES_MIN]
                if not large:
                    self._thread = None
                    return
            began = time.monotonic()
            for debt in sorted(large, key=lambda debt: -debt.work_bytes):
                if not self.is_paused and debt.work_bytes >= self.size_bytes(debt.first, debt.last):
                    self._compact(debt.first, debt.last)
                    break
            took_s = time.monotonic() - began

    def _compact(self, first: bytes, last: bytes) -> None:
        """Flush, and compact a range. If the disk fails, RocksDB reports that to the next write."""
        with self._lock:
            for cause, debt in list(self._debts.items()):
                if first <= debt.first and debt.last <= last:
                    del self._debts[cause]
        self._db.compact_range(first, last, self._options)
