"""Syncs the log: on the event loop if the sync is likely to be fast, and otherwise in a thread.

On a fast disk, a sync takes 0.1 to 0.3 ms, and handing it to a thread while the loop is busy adds one to ten times
that. On a slow disk it takes 2 to 50 ms, which would delay reads and heartbeats. Slow syncs therefore move to a
thread until they are fast again.

A thread is also used whenever a slow sync is predictable: during a flush, compaction or snapshot transfer, or if the
sync involves more than overwriting a few blocks (`Wal.is_sync_costly`).

Time spent waiting for a CPU is excluded, because a thread would have to wait too. Measuring it costs about 20 µs, a
tenth of a fast sync, so it is only measured for a while after a slow sync.
"""

from __future__ import annotations

import asyncio
import math
from collections import deque
from collections.abc import Callable

from kvstore.raft.log.wal import Wal
from kvstore.system.env import Environment
from kvstore.system.timing.meters import Meter

# On the loop, a slow sync noticeably delays other work, and a very slow one delays heartbeats. The first limit is below
# the 2 to 4 ms of cloud disks. At 0.5 ms, a lone write on a fast disk would be 20 % slower.
SLOW_SYNC_S = 0.0015
VERY_SLOW_SYNC_S = 0.05
# The slowness is the time by which recent syncs exceeded `SLOW_SYNC_S`, in multiples of it, and faster syncs reduce it.
# Counting slow syncs would not do, because on a busy machine a fifth of a fast disk's syncs are slightly slow. Syncing
# moves to a thread at `SLOWNESS_MAX`, and back at 0.
#
# One sync adds at most `SLOW_WEIGHT`, unless it is very slow. If CPU wait was not measured, the disk may not be to
# blame, so the sync counts as merely slow unless it exceeds `BLOCKING_SYNC_S`.
SLOW_WEIGHT = 8
SLOWNESS_MAX = 3 * SLOW_WEIGHT
# Blocking the loop for this long twice in a row could cause an election.
BLOCKING_SYNC_S = 0.25


class LogSync:
    """Schedules and times the syncs of one log.

    After a threaded sync, `on_synced()` or `on_error(error)` is called on the loop. `is_disk_busy()` returns whether
    the node is doing other disk I/O.

    - `started_at`: the monotonic start time of the running threaded sync, or infinity.
    - `ended_at`: when the last threaded sync ended.
    - `slow_at`: when a sync last exceeded `BLOCKING_SYNC_S`.
    - `last_s`: the duration of the last sync.
    - `recent_min_s`: the shorter of the last two durations, which ignores a single hang.
    - `median_s`: the median of the last five durations, excluding CPU wait.
    """

    __slots__ = (
        "_done",
        "_env",
        "_is_disk_busy",
        "_meter",
        "_on_error",
        "_on_synced",
        "_recent_durations_s",
        "_running",
        "_slowness",
        "_uses_thread",
        "_wal",
        "ended_at",
        "last_s",
        "median_s",
        "recent_min_s",
        "slow_at",
        "started_at",
    )

    def __init__(
        self,
        env: Environment,
        wal: Wal,
        on_synced: Callable[[], None],
        on_error: Callable[[BaseException], None],
        meter: Meter,
        is_disk_busy: Callable[[], bool],
    ) -> None:
        self._env = env
        self._wal = wal
        self._on_synced = on_synced
        self._on_error = on_error
        self._meter = meter
        self._is_disk_busy = is_disk_busy
        self._uses_thread = False
        self._running = False
        self._slowness = 0.0
        self.started_at = math.inf
        self.slow_at = -math.inf
        self.last_s = self.recent_min_s = self.median_s = self.ended_at = 0.0
        self._recent_durations_s = deque([0.0] * 5, maxlen=5)
        self._done: asyncio.Event | None = None

    def run(self) -> bool:
        """Sync any pending changes, either inline or in a thread. Raises OSError.

        Return whether the sync blocked the loop for longer than `BLOCKING_SYNC_S`.
        """
        wal = self._wal
        if self._running or wal.position == wal.synced_position:
            return False
        if self._uses_thread or wal.is_sync_costly or self._is_disk_busy():
            self._start_in_thread()
            return False
        self._record_latency(*self._measure(wal.sync))
        return self.last_s > BLOCKING_SYNC_S

    def _measure(self, work: Callable[[], None]) -> tuple[float, float]:
        """Run `work`, and return its duration in seconds, with and without CPU wait.

        While syncs are fast, CPU wait is not measured. The second value is then capped at `VERY_SLOW_SYNC_S`, unless
        the duration exceeds `BLOCKING_SYNC_S`.
        """
        clock = self._env.clock
        if not self._slowness:
            started_at = clock.monotonic()
            work()
            elapsed_s = clock.monotonic() - started_at
            return elapsed_s, elapsed_s if elapsed_s > BLOCKING_SYNC_S else min(elapsed_s, VERY_SLOW_SYNC_S)
        cpu_wait_before_s = clock.cpu_wait_s()
        started_at = clock.monotonic()
        work()
        elapsed_s = clock.monotonic() - started_at
        return elapsed_s, max(0.0, elapsed_s - (clock.cpu_wait_s() - cpu_wait_before_s))

    def _record_latency(self, elapsed_s: float, disk_s: float) -> None:
        self._meter.observe(elapsed_s)
        self.recent_min_s = min(self.last_s, elapsed_s)
        self.last_s = elapsed_s
        self._recent_durations_s.append(disk_s)
        self.median_s = sorted(self._recent_durations_s)[2]
        if elapsed_s > BLOCKING_SYNC_S:
            self.slow_at = self._env.clock.monotonic()
        slow_s = max(SLOW_SYNC_S, self._env.gil_wait_s)  # waiting for the GIL looks like waiting for the disk
        weight = SLOWNESS_MAX if disk_s > VERY_SLOW_SYNC_S else min(disk_s / slow_s - 1, SLOW_WEIGHT)
        self._slowness = min(max(0.0, self._slowness + weight), SLOWNESS_MAX)
        self._uses_thread = self._slowness > 0 if self._uses_thread else self._slowness == SLOWNESS_MAX

    def _start_in_thread(self) -> None:
        work = self._wal.start_sync()
        if work is None:
            return
        self._running, self.started_at = True, self._env.clock.monotonic()
        self._env.scheduler.run_in_thread(lambda: self._measure(work), self._on_sync_done)

    def _on_sync_done(self, durations: tuple[float, float], error: BaseException | None) -> None:
        self._running, self.started_at = False, math.inf
        if self._done is not None:
            self._done.set()
        if error is not None:
            self._on_error(error)
            return
        self._wal.finish_sync()
        self.ended_at = self._env.clock.monotonic()
        self._record_latency(*durations)
        self._on_synced()

    @property
    def running(self) -> bool:
        return self._running

    async def finish(self) -> None:
        if self._running:
            self._done = asyncio.Event()
            await self._done.wait()
