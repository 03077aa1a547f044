"""Chooses the entries at which all replicas hash their states, to compare them (`server/scrub.py`)."""

from __future__ import annotations

import math
from contextlib import suppress

import msgspec

from kvstore.state.committed import CommittedState
from kvstore.state.export import Export
from kvstore.state.storage.storage import StorageFailed


class ScrubScan(msgspec.Struct, frozen=True):
    """The state after the entry `index`, to be hashed while later entries are applied."""

    index: int
    records: Export
    access_digest: bytes


class ScrubSchedule:
    """Starts a scrub at each multiple of `interval_ms` in log time. 0 disables scrubs."""

    __slots__ = ("due_ms", "interval_ms", "scan")

    def __init__(self, interval_ms: int) -> None:
        self.interval_ms = interval_ms
        self.due_ms: float = 0
        """The log time of the next scrub, or 0 if the state has no log time yet."""
        self.scan: ScrubScan | None = None
        """The scrub in progress. No other scrub starts until its consumer resets this to None."""

    def on_state_loaded(self, log_time_ms: int) -> None:
        self.due_ms = self._next_ms(log_time_ms) if log_time_ms else 0

    def start(self, state: CommittedState, log_time_ms: int) -> None:
        """Start scanning the state as it is before the entry at `log_time_ms`. May pause."""
        if state.position.log_time_ms and self.scan is None and self.interval_ms:
            with suppress(StorageFailed):  # already recorded in `damage`, and the entry does not need this read
                self.scan = ScrubScan(state.position.index, state.start_export(), state.access.digest())
        self.due_ms = self._next_ms(log_time_ms)

    def _next_ms(self, log_time_ms: int) -> float:
        return (log_time_ms // self.interval_ms + 1) * self.interval_ms if self.interval_ms else math.inf
