"""Applies committed entries to the state machine, in slices that leave the event loop time for consensus."""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial

from kvstore.protocol.errors import InternalError, KvError, StartupError
from kvstore.raft.driver import Driver
from kvstore.raft.health.health import StateHealth
from kvstore.raft.model.fsm import EntryKind
from kvstore.raft.storage import NodeStorage
from kvstore.raft.timer import ResettableTimer
from kvstore.shares import STEP_S_MAX
from kvstore.system.env import Clock
from kvstore.system.timing.meters import Meter
from kvstore.work import Slices

# Applying yields to the loop after this long, so that a backlog does not delay heartbeats and acknowledgements.
APPLY_SLICE_S = 0.01
# A busy follower applies entries in batches at this interval, unless a read is waiting. Batches are much cheaper and
# delay fewer acknowledgements, but add this much staleness to local reads.
APPLY_BATCH_INTERVAL_S = 0.005
# With this many unapplied entries, a node is catching up, and does not report their cost through `on_entry`.
_CATCH_UP_THRESHOLD = 16


class Applier:
    """Applies one node's entries. `on_failure(error)` must take the node out of consensus."""

    def __init__(
        self,
        clock: Clock,
        storage: NodeStorage,
        health: StateHealth,
        timer: ResettableTimer,
        wake: Callable[[], None],
        on_failure: Callable[[KvError], None],
    ) -> None:
        self._clock = clock
        self._wal = storage.wal
        self._machine = storage.machine
        self._health = health
        self._timer = timer
        self._wake = wake
        self._on_failure = on_failure
        self._slices = Slices()  # an expensive entry spans several iterations
        self._entry_s = 0.0  # the time spent on the current entry
        self._paused_at = 0.0  # when that entry was suspended
        self._defer_until = -math.inf  # a busy follower applies nothing before this time
        self.times = Meter()

    def apply(self, now: float, driver: Driver, on_entry: Callable[[float, float], None]) -> bool:
        """Apply committed entries in order, for about `APPLY_SLICE_S` at most, and respond to their proposers.

        Return whether the state may have advanced. `on_entry` is `RaftNode.on_entry`.
        """
        machine = self._machine
        wal = self._wal
        slices = self._slices
        applied = machine.applied_index
        limit = driver.committed
        if applied >= limit:
            return False
        expects_more = not driver.is_leading and limit < wal.last_index
        if expects_more and now < self._defer_until and not driver.reads.is_awaiting_apply:
            self._timer.set(self._defer_until)
            return False
        self._defer_until = -math.inf
        started_at = now = self._clock.monotonic()
        if slices.is_paused:  # count the suspension too, because it delays later entries
            self._entry_s += min(now - self._paused_at, STEP_S_MAX)
        while applied < limit:
            payload, index, term = wal.entries[applied + 1 - wal.first_index]
            assert index == applied + 1
            try:
                if slices.is_paused:
                    result = slices.resume()
                else:
                    kind, content = EntryKind(payload[0]), memoryview(payload)[1:]
                    result = slices.start(partial(machine.apply, index, term, kind, content))
            except (OSError, MemoryError):
                raise
            except StartupError as error:
                self._on_failure(error)  # the entry requires a newer version of kvstore
                return False
            except Exception as error:
                # A bug. Skipping the entry would make this replica diverge, so the node must stop.
                self._on_failure(InternalError(f"entry {index} of term {term} could not be applied: {error!r}"))
                return False
            if not slices.is_paused:
                applied = index
                self._health.divergence.on_applied(machine.checksum)
                driver.proposals.on_applied(index, term, result)
            step_started_at, now = now, self._clock.monotonic()
            self._entry_s += now - step_started_at if now - step_started_at < STEP_S_MAX else STEP_S_MAX
            if slices.is_paused:
                self._paused_at = now
                self._wake()
                break
            if limit - applied < _CATCH_UP_THRESHOLD:
                on_entry(self._entry_s, now)
            self._entry_s = 0.0
            if payload[0] == EntryKind.MEMBERS and not driver.on_members_applied():
                return False
            if applied < limit and now > started_at + APPLY_SLICE_S:
                self._wake()
                break
        if expects_more and applied == limit:
            self._defer_until = started_at + APPLY_BATCH_INTERVAL_S
        driver.guard.last_applied = (machine.applied_term, applied)
        driver.reads.on_applied(applied)
        self.times.observe(now - started_at)
        return True

    def cancel(self) -> None:
        """Abandon a partly applied entry. The state must then be replaced or closed."""
        self._slices.cancel()
