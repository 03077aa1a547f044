"""Lets `get` read an embedded store without a request, which would take ten times as long as the read itself.

The read takes no lock, so it cannot deadlock with a signal handler, a finalizer or a fork. It is discarded if the node
applies an entry in the meantime (`Machine.peek`), and `get` then sends a request as usual.
"""

from __future__ import annotations

import asyncio
from asyncio import _get_running_loop
from collections.abc import Callable
from time import monotonic

from kvstore.protocol.keys import KEY_BYTES_MAX
from kvstore.protocol.model import RangeResult
from kvstore.system.movable_loop import MovableLoop

# A direct read does not yield. After this long, one read is sent as a request, so that a task that only reads cannot
# starve the rest of the loop, which includes the node and the renewal of leases.
_TURN_S = 0.001
# Likewise, other threads wait for the loop after this many reads in total, or their hold on the GIL would starve it.
_THREAD_READS_MAX = 256

ReadKey = Callable[[bytes, bool], RangeResult | None]
"""`ServerNode.read_key`."""


class NeedsLoop(RuntimeError):
    """A read that started outside any event loop must be repeated on the store's (`ClientThread.run_get`)."""


class DirectReads:
    """Reads single keys for one client, on the event loop that opened it or in a thread without one."""

    def __init__(self) -> None:
        self._loop: asyncio.AbstractEventLoop | None = None
        self._node_loop: MovableLoop
        self._read_key: ReadKey = _read_nothing
        self._turn_ends_at = 0.0  # 0 if the loop has run since the last direct read
        self._thread_reads = 0  # since the last read on the loop

    def open(self, read_key: ReadKey, node_loop: MovableLoop) -> None:
        """Start to read from a node, for a client on the running loop."""
        self._node_loop = node_loop
        self._loop = asyncio.get_running_loop()
        self._read_key = read_key
        self._end_turn()

    def close(self) -> None:
        self._loop = None
        self._read_key = _read_nothing

    def read(self, key: bytes, is_eligible: bool) -> RangeResult | None:
        """Return the current record of `key`, or None if the caller must send a request. Raises `NeedsLoop`."""
        is_eligible = is_eligible and 0 < len(key) <= KEY_BYTES_MAX  # a request reports an invalid key
        loop = _get_running_loop()
        if loop is None:
            self._thread_reads += 1
            result = self._read_key(key, False) if is_eligible and self._thread_reads <= _THREAD_READS_MAX else None
            if result is None:
                raise NeedsLoop("no running event loop")
            return result
        self._thread_reads = 0
        if is_eligible and loop is self._loop and self._has_turn(loop):
            node_loop = self._node_loop
            if node_loop.host is not loop:
                return self._read_key(key, False)
            try:
                node_loop.is_pinned = True  # only the node's own thread may fill its cache
                return self._read_key(key, node_loop.settled_host is loop)
            finally:
                node_loop.is_pinned = False
        return None

    def _has_turn(self, loop: asyncio.AbstractEventLoop) -> bool:
        if self._turn_ends_at:
            return monotonic() < self._turn_ends_at
        self._turn_ends_at = monotonic() + _TURN_S
        loop.call_soon(self._end_turn)
        return True

    def _end_turn(self) -> None:
        self._turn_ends_at = 0.0


def _read_nothing(key: bytes, is_on_loop: bool) -> None:
    return None
