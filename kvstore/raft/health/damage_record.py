"""Keeps the alarm for confirmed damage on, even if a compaction or a snapshot deletes the damaged file.

`state/DAMAGED` exists from the confirmation until the state is intact again. A directory `state/damaged-*` then takes
its place, and stays until an operator deletes it. If either cannot be written, the alarm is kept in memory until a
retry succeeds.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial

from kvstore.protocol.alarms import STATE_DAMAGED
from kvstore.raft.snapshot.state_directory import StateDirectory
from kvstore.system.env import Clock, Log
from kvstore.system.rate_limited_log import RateLimitedLog

# Each attempt syncs on the event loop, and the disk may be failing.
RETRY_INTERVAL_S = 1.0


class DamageRecord:
    def __init__(self, directory: StateDirectory, clock: Clock, log: Log) -> None:
        """Load any damage that an earlier run recorded. Raises OSError."""
        self._directory = directory
        self._clock = clock
        self._log = log
        self._limited_log = RateLimitedLog(log, clock)
        self.unrepaired_damage = directory.recorded_damage()
        self._pending_write: Callable[[], None] | None = None
        self._retry_at = -math.inf

    @property
    def keeps_alarm(self) -> bool:
        return bool(self.unrepaired_damage or self._pending_write)

    def on_confirmed(self, damage: str) -> None:
        if not self.unrepaired_damage:
            self._log.error("the damage is confirmed", alarm=STATE_DAMAGED, reason=damage)
            self.unrepaired_damage = damage
            self._pending_write = partial(self._directory.record_damage, damage)
            self.try_save()

    def on_intact(self) -> None:
        if damage := self.unrepaired_damage:
            self._log.warning("the damaged files are gone", alarm=STATE_DAMAGED, reason=damage)
            self.unrepaired_damage = ""
            self._pending_write = partial(self._directory.record_repair, damage)
            self.try_save()

    def step(self, now: float) -> None:
        if now >= self._retry_at:
            self.try_save()

    def try_save(self) -> None:
        """Call `save`, and schedule a retry if it fails."""
        try:
            self.save()
        except OSError as error:
            self._retry_at = self._clock.monotonic() + RETRY_INTERVAL_S
            self._limited_log.warning("cannot record the damage yet", "damage", error=str(error))

    def save(self) -> None:
        """Write any change that is not on disk yet. Raises OSError."""
        if self._pending_write is not None:
            self._pending_write()
            self._pending_write = None
