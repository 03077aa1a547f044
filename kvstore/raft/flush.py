"""Flushes the state machine's memory to disk, one flush at a time, in a thread beside the loop.

After a restart, only the entries after the last flush are replayed. So after each flush the log can drop older entries.
It keeps a tail of them for peers that are a little behind.

A flush slows its node down. All nodes apply the same entries, so they would all flush at the same moment, and each
write would wait for them. To stagger the flushes, the first one of each node comes after a different fraction of the
usual amount. Later flushes keep this distance.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from functools import partial

from kvstore.raft.log.wal import Wal
from kvstore.raft.membership.saved import SavedMembers
from kvstore.raft.model.config import RaftConfig
from kvstore.raft.model.fsm import Checkpoint, StateMachine
from kvstore.system.env import Environment, Log

# Kept in the log behind the last flush, so that a peer that was unavailable for a moment needs no snapshot.
LOG_TAIL_BYTES = 64 * 1024 * 1024


def remover(env: Environment, log: Log) -> Callable[[Callable[[], None]], None]:
    """Return a function that removes old log segments in a thread, because freeing their space takes milliseconds."""

    def removed(_result: None, error: BaseException | None) -> None:
        if error is not None:
            log.warning("old files stay until the next start", error=str(error))

    return lambda remove: env.scheduler.run_in_thread(remove, removed)


def first_share(config: RaftConfig) -> float:
    """Return after which fraction of the usual amount this node flushes first: 1/3, 2/3 or 1 in a cluster of three."""
    names = sorted({config.name, *(member.name for member in config.members)})
    return (names.index(config.name) + 1) / len(names)


class StateFlush:
    """The flushes of one node.

    `lowest_needed(index)` returns the lowest log index to keep after a flush at `index`, for peers that catch up. If
    that is below `index`, it is asked again at each step. So the log becomes short again, even if no flush follows.
    `failed(error)` is called on the loop if a flush fails.
    """

    __slots__ = (
        "_done",
        "_drops_more",
        "_env",
        "_failed",
        "_first_share",
        "_kept_below",
        "_lowest_needed",
        "_saved",
        "_share",
        "_wal",
        "began_at",
        "is_wanted",
        "running",
    )

    def __init__(
        self,
        env: Environment,
        config: RaftConfig,
        wal: Wal,
        saved: SavedMembers,
        lowest_needed: Callable[[int], int],
        failed: Callable[[BaseException], None],
    ) -> None:
        self._env = env
        self._share = self._first_share = first_share(config)
        self._wal = wal
        self._saved = saved
        self._lowest_needed = lowest_needed
        self._failed = failed
        self._done: asyncio.Event | None = None
        self._kept_below = 0  # the index of the last flush, if entries below it are still to be dropped
        self._drops_more = False  # the log has dropped only a part of what nobody needs
        self.running = False
        self.began_at = math.inf  # of the running flush, in monotonic seconds
        self.is_wanted = False  # set it to get a flush before the usual amount is reached

    def step(self, machine: StateMachine) -> None:
        """Start a flush if one is due. Drop the entries that were kept for peers that no longer need them."""
        if self._kept_below:
            needed = self._lowest_needed(self._kept_below)
            if self._drops_more or needed == self._kept_below:
                self._drops_more = self._wal.drop_before(needed, LOG_TAIL_BYTES)
                if needed == self._kept_below and not self._drops_more:
                    self._kept_below = 0
        if not self.running and (self.is_wanted or machine.flush_due(self._share)):
            self._share = self._first_share if self.is_wanted else 1.0  # all nodes want it at the same entry
            self.is_wanted = False
            self.running, self.began_at = True, self._env.clock.monotonic()
            applied = Checkpoint(machine.applied_index, machine.applied_term, machine.members)
            self._env.scheduler.run_in_thread(partial(self._flush, machine, applied), self._ended)

    def _flush(self, machine: StateMachine, applied: Checkpoint) -> int:
        index = machine.flush()
        self._saved.save(applied)
        return index

    def _ended(self, index: int, error: BaseException | None) -> None:
        self.running, self.began_at = False, math.inf
        if self._done is not None:
            self._done.set()
        elif error is not None:
            self._failed(error)
        else:
            needed = self._lowest_needed(index)
            self._drops_more = self._wal.drop_before(needed, LOG_TAIL_BYTES)
            self._wal.unload_before(index)
            self._kept_below = index if needed < index or self._drops_more else 0

    async def finish(self) -> None:
        """Wait until no flush runs. Nobody is told how it ended."""
        if self.running:
            self._done = asyncio.Event()
            await self._done.wait()
