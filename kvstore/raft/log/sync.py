"""Calls fsync for the log: on the loop if the sync will probably be fast, otherwise in a thread.

On a good disk, a sync on the loop takes 0.1 to 0.3 ms. A thread beside a busy loop adds as much again, or ten times
that. But on a slow disk a sync may take 50 ms, and on the loop it would delay heartbeats and reads. So after slow
syncs, the next ones run in a thread, until they are fast again.

Even a good disk is slow while it has other work, and the first slow sync would hold the loop. So a sync also runs in a
thread while the node flushes, compacts, or sends or receives a snapshot, and if it has more to do than to overwrite a
few blocks (`Wal.is_sync_costly`).

Only the time that the disk needs counts. On a busy machine, most long syncs have waited for a CPU, and a thread
would wait for it as well. Asking the system for that waiting time costs some 20 µs, a tenth of a fast sync. So it is
asked only for a while after a long sync.
"""

from __future__ import annotations

import asyncio
import math
from collections import deque
from collections.abc import Callable

from kvstore.raft.log.wal import Wal
from kvstore.system.env import Environment
from kvstore.system.timing.meters import Meter

# In seconds. A slow sync on the loop can be noticed in all other work there; a very slow one delays heartbeats.
SLOW_S, VERY_SLOW_S = 0.005, 0.05
# A slow sync weighs as much as this many fast ones. Three slow syncs in a short time, or one very slow sync, move
# the next ones to a thread. After fast syncs, the first long one counts only as slow: it is not known how long
# the disk needed.
SLOW_WEIGHT = 8
SLOWNESS_MAX = 3 * SLOW_WEIGHT
# A second sync of this length on the loop could cause an election, so it counts as very slow whatever its cause.
BLOCKING_S = 0.25


class LogSync:
    """The syncs of one log. After a sync in a thread, `synced()` or `failed(error)` is called on the loop.

    `is_disk_busy()` returns whether the node uses the disk for other work now.

    - `began_at`: the monotonic time at which the sync in a thread began; infinity if none is running.
    - `last_s`: the duration of the last sync.
    - `slow_at`: when the last sync ended that took longer than `BLOCKING_S`.
    - `usual_s`: the shorter of the last two durations, which ignores a single hang.
    - `typical_s`: the median of the last five durations, excluding waits for a CPU.
    - `ended_at`: when the last sync in a thread ended.
    """

    __slots__ = (
        "_done",
        "_env",
        "_failed",
        "_is_disk_busy",
        "_recent_s",
        "_running",
        "_slowness",
        "_synced",
        "_threaded",
        "_times",
        "_wal",
        "began_at",
        "ended_at",
        "last_s",
        "slow_at",
        "typical_s",
        "usual_s",
    )

    def __init__(
        self,
        env: Environment,
        wal: Wal,
        synced: Callable[[], None],
        failed: Callable[[BaseException], None],
        times: Meter,
        is_disk_busy: Callable[[], bool],
    ) -> None:
        self._env = env
        self._wal = wal
        self._synced = synced
        self._failed = failed
        self._times = times
        self._is_disk_busy = is_disk_busy
        self._threaded = False
        self._running = False
        self._slowness = 0
        self.began_at, self.slow_at = math.inf, -math.inf
        self.last_s = self.usual_s = self.typical_s = self.ended_at = 0.0
        self._recent_s = deque([0.0] * 5, maxlen=5)
        self._done: asyncio.Event | None = None

    def run(self) -> bool:
        """Sync the log now, or start a thread that does. Does nothing if everything is synced.

        Returns whether the sync has blocked the loop for longer than `BLOCKING_S`. Raises OSError.
        """
        wal = self._wal
        if self._running or wal.position == wal.synced_position:
            return False
        if self._threaded or wal.is_sync_costly or self._is_disk_busy():
            self._start()
            return False
        self._judge(*self._timed(wal.sync))
        return self.last_s > BLOCKING_S

    def _timed(self, work: Callable[[], None]) -> tuple[float, float]:
        """Run `work`. Return the seconds that it took, and how many of them it did not wait for a CPU.

        After fast syncs the waiting time is not measured. Then the second number is at most `VERY_SLOW_S`,
        unless the first is above `BLOCKING_S`.
        """
        clock = self._env.clock
        if not self._slowness:
            started = clock.monotonic()
            work()
            took_s = clock.monotonic() - started
            return took_s, took_s if took_s > BLOCKING_S else min(took_s, VERY_SLOW_S)
        waited, started = clock.cpu_wait_s(), clock.monotonic()
        work()
        took_s = clock.monotonic() - started
        return took_s, took_s - (clock.cpu_wait_s() - waited)

    def _judge(self, took_s: float, disk_s: float) -> None:
        self._times.observe(took_s)
        self.usual_s, self.last_s = min(self.last_s, took_s), took_s
        self._recent_s.append(disk_s)
        self.typical_s = sorted(self._recent_s)[2]
        if took_s > BLOCKING_S:
            self.slow_at = self._env.clock.monotonic()
        if disk_s > SLOW_S:
            self._slowness = SLOWNESS_MAX if disk_s > VERY_SLOW_S else min(SLOWNESS_MAX, self._slowness + SLOW_WEIGHT)
            self._threaded = self._threaded or self._slowness == SLOWNESS_MAX
        elif self._slowness:
            self._slowness -= 1
            self._threaded = self._threaded and self._slowness > 0

    def _start(self) -> None:
        work = self._wal.start_sync()
        if work is None:
            return
        self._running, self.began_at = True, self._env.clock.monotonic()
        self._env.scheduler.run_in_thread(lambda: self._timed(work), self._ended)

    def _ended(self, took: tuple[float, float], error: BaseException | None) -> None:
        self._running, self.began_at = False, math.inf
        if self._done is not None:
            self._done.set()
        if error is not None:
            self._failed(error)
            return
        self._wal.finish_sync()
        self.ended_at = self._env.clock.monotonic()
        self._judge(*took)
        self._synced()

    @property
    def running(self) -> bool:
        return self._running

    async def finish(self) -> None:
        """Wait until no sync runs in a thread."""
        if self._running:
            self._done = asyncio.Event()
            await self._done.wait()
