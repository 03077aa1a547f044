"""Flushes the state machine to disk in a background thread, and compacts the log afterwards.

A restart replays only the entries after the last flush, so older ones can be dropped. A tail of them is retained for
peers that lag slightly.

Flushing slows a node down. Because all nodes apply the same entries, they would all flush at the same time and delay
every write. To stagger them, each node's first flush happens at a different fraction of the usual threshold.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from functools import partial

from kvstore.raft.log.wal import MEMORY_BYTES_MAX, SEGMENT_BYTES, Wal
from kvstore.raft.membership.saved import SavedMembers
from kvstore.raft.model.config import RaftConfig
from kvstore.raft.model.fsm import Checkpoint, StateMachine
from kvstore.system.env import Environment, Log

# The amount of log that compaction retains, so that a briefly unavailable peer does not need a snapshot. It is
# measured by `Wal.cost_bytes`, which limits an idle node to about 120,000 entries, but hardly affects large batches.
LOG_TAIL_BYTES = 64 * 1024 * 1024


def background_remover(env: Environment, log: Log) -> Callable[[Callable[[], None]], None]:
    """Return a function that removes old log segments in a thread, because freeing their space takes milliseconds."""

    def on_removed(_result: None, error: BaseException | None) -> None:
        if error is not None:
            log.warning("could not remove old log segments; will retry at the next start", error=str(error))

    return lambda remove: env.scheduler.run_in_thread(remove, on_removed)


def first_flush_fraction(config: RaftConfig) -> float:
    """Return the fraction of the threshold at which this node first flushes: 1/3, 2/3 or 1 in a cluster of three."""
    names = sorted({config.name, *(member.name for member in config.members)})
    return (names.index(config.name) + 1) / len(names)


class StateFlusher:
    """Runs a node's state flushes, one at a time.

    `lowest_needed(index)` returns the lowest log index that lagging peers need after a flush at `index`. `step` keeps
    polling it until the peers catch up, so that compaction need not wait for the next flush. `on_error(error)` is
    called on the loop if a flush fails.
    """

    __slots__ = (
        "_compact_to",
        "_done",
        "_env",
        "_has_more_to_drop",
        "_initial_fraction",
        "_keeps_tail",
        "_lowest_needed",
        "_on_error",
        "_saved_members",
        "_threshold_fraction",
        "_wal",
        "after_flush",
        "is_requested",
        "running",
        "started_at",
    )

    def __init__(
        self,
        env: Environment,
        config: RaftConfig,
        wal: Wal,
        saved_members: SavedMembers,
        lowest_needed: Callable[[int], int],
        on_error: Callable[[BaseException], None],
    ) -> None:
        self._env = env
        self._threshold_fraction = self._initial_fraction = first_flush_fraction(config)
        self._wal = wal
        self._keeps_tail = bool(config.listen_address)  # only peers need it
        self._saved_members = saved_members
        self._lowest_needed = lowest_needed
        self._on_error = on_error
        self._done: asyncio.Event | None = None
        self._compact_to = 0  # the last flushed index, while entries below it remain to be dropped
        self._has_more_to_drop = False  # the last compaction stopped at its batch limit
        self.running = False
        self.started_at = math.inf  # when the running flush started, in monotonic seconds
        # Set to flush before the threshold is reached. An idle node would take hours to compact an oversized log, such
        # as one that version 3.2.0 left.
        self.is_requested = wal.cost_bytes > (MEMORY_BYTES_MAX if self._keeps_tail else SEGMENT_BYTES)
        self.after_flush: Callable[[], None] | None = None  # runs once, in the thread of the next flush

    def step(self, machine: StateMachine) -> None:
        """Start a flush if one is due, and drop retained entries that peers no longer need."""
        if self._compact_to:
            needed_index = self._lowest_needed(self._compact_to)
            if self._has_more_to_drop or needed_index == self._compact_to:
                self._drop_before(needed_index)
                if needed_index == self._compact_to and not self._has_more_to_drop:
                    self._compact_to = 0
        if not self.running and (self.is_requested or machine.flush_due(self._threshold_fraction)):
            # Stagger again after a requested flush.
            self._threshold_fraction = self._initial_fraction if self.is_requested else 1.0
            self.is_requested = False
            self.running, self.started_at = True, self._env.clock.monotonic()
            applied = Checkpoint(machine.applied_index, machine.applied_term, machine.members)
            self._env.scheduler.run_in_thread(
                partial(self._flush, machine, applied, self.after_flush), self._on_flush_done
            )
            self.after_flush = None

    def _drop_before(self, index: int) -> None:
        self._has_more_to_drop = self._wal.drop_before(index, LOG_TAIL_BYTES if self._keeps_tail else 0)

    def _flush(self, machine: StateMachine, applied: Checkpoint, after_flush: Callable[[], None] | None) -> int:
        index = machine.flush()
        self._saved_members.save(applied)
        if after_flush is not None:
            after_flush()
        return index

    def _on_flush_done(self, index: int, error: BaseException | None) -> None:
        self.running, self.started_at = False, math.inf
        if self._done is not None:
            self._done.set()
        elif error is not None:
            self._on_error(error)
        else:
            needed_index = self._lowest_needed(index)
            self._drop_before(needed_index)
            self._wal.unload_before(index)
            self._compact_to = index if needed_index < index or self._has_more_to_drop else 0

    def shrink_log(self, machine: StateMachine) -> None:
        """Flush, and rewrite the log without the applied entries, unless peers may need them. Raises OSError.

        This blocks, and is meant for a node that is closing. No flush or sync may be in progress.
        """
        if not self._keeps_tail and not machine.damage and self._wal.is_slow_to_open:
            applied = Checkpoint(machine.applied_index, machine.applied_term, machine.members)
            self._wal.shrink(self._flush(machine, applied, None))

    async def finish(self) -> None:
        """Wait for a running flush, and discard its outcome."""
        if self.running:
            self._done = asyncio.Event()
            await self._done.wait()
