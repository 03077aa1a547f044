"""Triggers RocksDB compactions to drop deleted data once they are worth their cost.

RocksDB compacts only as new data arrives, so it would keep an emptied store's files or a queue's tombstones
indefinitely. We track a *debt* for each cause of waste: a key range and the work wasted in it, measured in the bytes
that a compaction could rewrite in the same time. A range is compacted when its debt reaches the size of its files, so
the cost of compaction is proportional to the waste, whatever the size of the store.

Compactions run in the background and never affect results.
"""

from __future__ import annotations

import threading
import time
from typing import Any

from msgspec import Struct

# A smaller debt is not worth a flush and a new file.
DEBT_BYTES_MIN = 1024 * 1024
# The interval between checks. Deletions come in bursts, and one compaction should cover a whole burst.
CHECK_INTERVAL_S = 5.0
# How long to cache RocksDB's compaction status. Querying it takes a lock that a background thread may hold.
_STATUS_TTL_S = 0.05


class _Debt(Struct):
    first: bytes
    last: bytes
    work_bytes: float = 0


class Compactor:
    """Tracks the debts of one database. A background thread runs while any debt is at least `DEBT_BYTES_MIN`."""

    def __init__(self, db: Any, options: Any, is_paused: bool = False) -> None:
        """`db` is an open `rocksdict.Rdict`, and `options` is a `CompactOptions`."""
        self._db = db
        self._options = options
        self.is_paused = is_paused
        self._debts: dict[str, _Debt] = {}
        # Guards `_debts` and `_thread`. Reentrant because garbage collection may finalise a scan, which calls
        # `add_debt`, while the lock is held.
        self._lock = threading.RLock()
        self._thread: threading.Thread | None = None
        self._stopped = threading.Event()
        self._is_running = False
        self._status_expires_at = 0.0

    def is_running(self) -> bool:
        """Return whether RocksDB is flushing or compacting for any reason. Cached for `_STATUS_TTL_S`."""
        now = time.monotonic()
        if now >= self._status_expires_at:
            self._status_expires_at = now + _STATUS_TTL_S
            count = self._db.property_int_value
            self._is_running = bool(count("rocksdb.num-running-compactions") or count("rocksdb.num-running-flushes"))
        return self._is_running

    def add_debt(self, cause: str, first: bytes, last: bytes, work_bytes: float) -> None:
        """Add work that was wasted between the keys `first` and `last` to the debt for `cause`."""
        with self._lock:
            debt = self._debts.get(cause) or self._debts.setdefault(cause, _Debt(first, last))
            debt.first, debt.last = min(debt.first, first), max(debt.last, last)
            debt.work_bytes += work_bytes
            if debt.work_bytes >= DEBT_BYTES_MIN and self._thread is None:
                self._thread = threading.Thread(target=self._run, name="compactor", daemon=True)
                try:
                    self._thread.start()
                except RuntimeError:  # out of threads, or Python is exiting; the next call retries
                    self._thread = None

    def set_paused(self, is_paused: bool) -> None:
        """Pause or resume all compactions, including RocksDB's own."""
        self._db.set_options({"disable_auto_compactions": str(is_paused).lower()})
        self.is_paused = is_paused

    def stop(self) -> None:
        """Cancel any compaction and join the thread. Afterwards, the database can only be closed."""
        self._stopped.set()
        thread = self._thread
        if thread is not None and thread.is_alive():
            self._db.cancel_all_background(False)
            thread.join()

    def size_bytes(self, first: bytes, last: bytes) -> int:
        """Return the size of the memtables plus the files that overlap the key range."""
        files = [file for file in self._db.live_files() if file["start_key"] <= last and first <= file["end_key"]]
        in_memory: int = self._db.property_int_value("rocksdb.cur-size-all-mem-tables")
        return in_memory + sum(int(file["size"]) for file in files)

    def _run(self) -> None:
        elapsed_s = 0.0
        # After a long compaction, leave equal time for RocksDB's automatic compactions, which share its thread.
        while not self._stopped.wait(max(CHECK_INTERVAL_S, elapsed_s)):
            with self._lock:
                candidates = [debt for debt in list(self._debts.values()) if debt.work_bytes >= DEBT_BYTES_MIN]
                if not candidates:
                    self._thread = None
                    return
            started_at = time.monotonic()
            for debt in sorted(candidates, key=lambda debt: -debt.work_bytes):
                if not self.is_paused and debt.work_bytes >= self.size_bytes(debt.first, debt.last):
                    self._compact(debt.first, debt.last)
                    break
            elapsed_s = time.monotonic() - started_at

    def _compact(self, first: bytes, last: bytes) -> None:
        """Flush and compact a range. RocksDB reports any disk failure on the next write."""
        with self._lock:
            for cause, debt in list(self._debts.items()):
                if first <= debt.first and debt.last <= last:
                    del self._debts[cause]
        self._db.compact_range(first, last, self._options)
