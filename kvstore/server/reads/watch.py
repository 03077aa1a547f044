"""The watch hub delivers every matching event to each watch, once and in order, as fast as the client reads.

A watch is only a position in the store's MVCC history; no events are buffered for it. It is in one of three states:

- **live**: up to date. The changes in each new entry are matched against all live watches together.
- **behind**: able to receive events, but must read them from history. The hub reads one slice of history at a time for
  the watch that has waited longest, and also serves every other watch positioned within that slice. A watch that
  catches up becomes live.
- **paused**: its flow control window is exhausted, its connection is full, or its access key is over its fair share of
  time (`TimeShares`). It is excluded from matching while it waits for credit or in its connection's queue, and then
  catches up.

A revision may contain tens of thousands of changes. Live watches that match such a revision fall behind, and the rest
skip it. A slice of history may end mid-revision, so no watch reads a change twice and no step outlasts a slice.

A change may also match tens of thousands of watches, so the hub's methods yield to the event loop and are serialised
(`in_order.py`), while the node keeps applying entries. The time is charged to the access keys of the matching watches,
even those that filter out the event.

A follower normally learns of commits in batches. The hub asks for prompt notices of the next few commits
(`raft/engine.py`) when a watch opens or receives an event, and once a second while any is open. Watches that rarely
match therefore hardly slow down other writes.

A slow watch costs almost nothing. It ends when the history that it needs is compacted (`revision_compacted`), and the
listener disconnects a client that stops reading altogether.

Before a watch opens, this node must have applied every acknowledged write, so pending watches share a `read_index`
barrier. A watch that starts in the past, or is allowed to start in the future, does not depend on the latest revision
and skips the barrier. A watch ends with a `Failure` if its history is gone, the node stops, or the node is too far
behind (`raft/health/lag.py`), which the client could not otherwise distinguish from inactivity.

A watch requires read permission on its range. This is checked when it opens and whenever access keys change, before any
event from that entry or a later one is sent.

Every frame carries the node's history fingerprint, and a resuming watch presents the last one that it received. If the
history no longer contains it, the disks were rolled back and the client has seen lost changes, so the watch is
rejected.
"""

from __future__ import annotations

import itertools
from bisect import bisect_left
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from enum import IntEnum
from functools import partial
from itertools import islice
from operator import attrgetter

from intervaltree import IntervalTree
from msgspec import Raw

from kvstore.protocol import codec, limits, model
from kvstore.protocol.errors import KvError, Refused, Unavailable
from kvstore.protocol.indexes import ROOT as INDEX_ROOT
from kvstore.protocol.keys import KEY_BYTES_MAX
from kvstore.raft.node import RaftNode
from kvstore.server.access.authentication import key_revoked_error
from kvstore.server.reads.in_order import SerialExecutor, in_order
from kvstore.server.requests.replies import (
    ClientConnection,
    Reply,
    error_response,
    fair_share_error,
    read_error,
    shutdown_error,
)
from kvstore.shares import ADMINS, STEP_S_MAX, TimeShares, Usage
from kvstore.state.feed import Cursor, KeyChange, LargeRevision, cursor_revision, make_cursor
from kvstore.state.machine import Machine
from kvstore.system.env import Environment
from kvstore.system.timing.countdown import Countdown
from kvstore.work import pace, paced, paced_sorted

# Each watch uses about 1 KiB. A client that needs more should watch a prefix, or use several connections or nodes.
WATCHES_PER_CONNECTION_MAX = 10_000
WATCHES_MAX = 100_000
# The target frame size: large enough to amortise overhead, and small enough to serve watches round robin.
FRAME_BYTES = 64 * 1024
# The event bytes that a connection may receive per loop iteration, equal to the listener's congestion threshold. The
# window limits only one watch, so thousands of watches that match a large event could otherwise exceed the listener's
# limit on unread bytes.
UNSENT_BYTES_MAX = 1024 * 1024
# The number of queued watches to resume initially, at one full frame each. If thousands resumed together, most would
# find the connection full again. The batch size doubles while there is room.
INITIAL_RESUME_BATCH = UNSENT_BYTES_MAX // FRAME_BYTES
# A slice of history ends after `SLICE_CHANGES` changes (1 ms if no watch matches), or after `SLICE_S` if many watches
# match or previous values must be looked up. Revisions with more changes are always read from history.
SLICE_CHANGES = 512
SLICE_S = 0.002
# Limits for `_watched_keys`. With more prefix and range watches, most changes match one anyway. Searching this many
# keys takes about 2 ms.
_PREFILTER_RANGES_MAX = 32
_PREFILTER_KEYS_MAX = 4096
# The cost of opening or closing a watch or searching the ranges, and of sending events (`kvstore/work.py`).
_WATCH_COST_US = 50
_SENT_BYTES_PER_US = 512
# The interval between progress notifications, which let an idle watch resume from an uncompacted revision. The same
# sweep checks for watches that must be closed.
PROGRESS_INTERVAL_S = 1.0
# Sorts after every key, and serves as the end of an unbounded interval.
_ABOVE_ALL_KEYS = b"\xff" * (KEY_BYTES_MAX + 1)
_get_serial = attrgetter("serial")


class _State(IntEnum):
    LIVE = 0
    BEHIND = 1
    PAUSED = 2


class _Watcher:
    """The watch state of one connection."""

    __slots__ = (
        "connection",
        "cpu_account",
        "machine",
        "notified_revision",
        "queue",
        "resume_batch_size",
        "resume_scheduled",
        "share_owner",
        "unsent_bytes",
        "watches",
    )

    def __init__(self, connection: ClientConnection, machine: Machine) -> None:
        self.share_owner = machine.access.share_owner(connection.credential_id)
        self.cpu_account = machine.access.cpu_account(connection.credential_id)
        self.machine = machine
        self.connection = connection
        self.watches: dict[int, _Watch] = {}
        self.unsent_bytes = 0  # the size of its watches' unsent events
        self.queue: dict[_Watch, None] = {}  # paused watches that have credit and are waiting for room, FIFO
        self.resume_scheduled = False  # whether a callback will resume the queue
        self.resume_batch_size = INITIAL_RESUME_BATCH
        self.notified_revision = -1

    @property
    def has_room(self) -> bool:
        return self.unsent_bytes < UNSENT_BYTES_MAX and not self.connection.congested


class _Watch:
    """A watch. All events before `cursor` have been sent. While the watch is live, `cursor` may lag."""

    __slots__ = (
        "_last_revision",
        "_pending",
        "_pending_bytes",
        "credit",
        "cursor",
        "end",
        "id",
        "mid_revision",
        "prev",
        "serial",
        "start",
        "state",
        "wants_deletes",
        "wants_puts",
        "watcher",
    )

    def __init__(self, frame: codec.Watch, watcher: _Watcher, first_revision: int, serial: int) -> None:
        self.id = frame.id
        self.watcher = watcher
        self.start = frame.start
        self.end = frame.end
        self.prev = frame.prev
        self.wants_puts = frame.puts
        self.wants_deletes = frame.deletes
        self.credit = frame.window_bytes
        self.state = _State.BEHIND
        self.cursor = make_cursor(first_revision)
        self.mid_revision = False  # whether the last revision was only partly sent
        self.serial = serial
        self._last_revision = 0
        self._pending: list[Raw] = []
        self._pending_bytes = 0

    @property
    def has_room(self) -> bool:
        return self.credit > self._pending_bytes and self.watcher.has_room

    def add(self, change: KeyChange, event: bytes) -> None:
        if self._pending and self._pending_bytes + len(event) > FRAME_BYTES:
            self.flush(change.place)
        self._pending.append(Raw(event))
        self._pending_bytes += len(event)
        self.watcher.unsent_bytes += len(event)
        self._last_revision = change.revision
        self.cursor = change.after

    def flush(self, cursor: Cursor) -> None:
        """Send the pending events, which brings the client up to `cursor`.

        If a partly sent revision has no more matching events, an empty frame marks it as complete.
        """
        revision = cursor_revision(cursor)
        more = revision == self._last_revision
        if not self._pending and (more or not self.mid_revision):
            return
        size_bytes = self._pending_bytes
        through_revision = revision if more else revision - 1
        self.credit -= size_bytes
        self.watcher.unsent_bytes -= size_bytes
        frame = codec.RawWatchEvents(
            self.id, through_revision, self._pending, size_bytes, more, self.watcher.machine.state.fingerprint
        )
        self.watcher.connection.push(frame)
        self._pending = []
        self._pending_bytes = 0
        self.mid_revision = more


class _Index:
    """Finds the watches that match a key. Key and prefix watches, the common cases, use hash lookups."""

    def __init__(self) -> None:
        self._keys: dict[bytes, dict[_Watch, None]] = {}
        self._prefixes: dict[int, dict[bytes, dict[_Watch, None]]] = {}
        self._ranges = IntervalTree()
        self.multi_key: dict[_Watch, None] = {}  # prefix and range watches

    def watched(self, keys: list[bytes]) -> set[bytes]:
        """Return the keys that match any watch. Costs a binary search per prefix or range watch."""
        watched = self._keys.keys() & keys
        keys.sort()
        for watch in self.multi_key:
            watched.update(keys[bisect_left(keys, watch.start) : bisect_left(keys, watch.end or _ABOVE_ALL_KEYS)])
        return watched

    def matching(self, key: bytes) -> Iterator[_Watch]:
        pace(2 + len(self._prefixes))
        watches = self._keys.get(key)
        if watches is not None:
            yield from tuple(watches)
        for length, prefixes in tuple(self._prefixes.items()):  # the caller may remove watches
            watches = prefixes.get(key[:length])
            if watches is not None:
                yield from tuple(watches)
        if self._ranges:
            pace(_WATCH_COST_US)
            yield from paced_sorted([interval.data for interval in self._ranges.at(key)], key=_get_serial)

    def matching_any(self, keys: list[bytes]) -> Iterator[_Watch]:
        """Yield each watch that matches any of `keys`, once. Costs a few dict lookups per key."""
        for key in paced(keys, 1):
            if key in self._keys:
                yield from tuple(self._keys[key])
        for length, prefixes in self._prefixes.items():
            pace(len(keys) * (256 + length) // 1024)
            for prefix in dict.fromkeys([key[:length] for key in keys]):
                if prefix in prefixes:
                    yield from tuple(prefixes[prefix])
        if self._ranges:
            keys = paced_sorted(keys)
            for interval in paced(paced_sorted(self._ranges, key=lambda interval: interval.data.serial), 1):
                index = bisect_left(keys, interval.begin)
                if index < len(keys) and keys[index] < interval.end:
                    yield interval.data

    def add(self, watch: _Watch) -> None:
        if watch.end is None:
            self._keys.setdefault(watch.start, {})[watch] = None
            return
        self.multi_key[watch] = None
        if watch.end == model.prefix_end(watch.start):
            prefixes = self._prefixes.setdefault(len(watch.start), {})
            prefixes.setdefault(watch.start, {})[watch] = None
        elif watch.start < (end := watch.end or _ABOVE_ALL_KEYS):
            pace(_WATCH_COST_US)
            self._ranges.addi(watch.start, end, watch)

    def remove(self, watch: _Watch) -> None:
        if watch.end is None:
            _discard(self._keys, watch.start, watch)
            return
        del self.multi_key[watch]
        if watch.end == model.prefix_end(watch.start):
            prefixes = self._prefixes[len(watch.start)]
            _discard(prefixes, watch.start, watch)
            if not prefixes:
                del self._prefixes[len(watch.start)]
        elif watch.start < (end := watch.end or _ABOVE_ALL_KEYS):
            pace(_WATCH_COST_US)
            self._ranges.removei(watch.start, end, watch)


def _discard(watches: dict[bytes, dict[_Watch, None]], key: bytes, watch: _Watch) -> None:
    del watches[key][watch]
    if not watches[key]:
        del watches[key]


# (connection, watch id) -> (frame, reply, share owner)
_PendingWatches = dict[tuple[ClientConnection, int], tuple[codec.Watch, Reply, int]]


class WatchHub:
    def __init__(
        self,
        env: Environment,
        raft: RaftNode,
        machine: Machine,
        failure: Callable[[int, KvError], codec.Failure],
        time_shares: TimeShares,
    ) -> None:
        self._env = env
        self._time_shares = time_shares
        self._raft = raft
        self._machine = machine
        self._failure = failure
        self._revision = machine.revision
        self._index = _Index()
        self._watchers: dict[ClientConnection, _Watcher] = {}
        self._count = 0
        self._usage = Usage()  # watches that are open or waiting for a barrier
        self._behind: dict[_Watch, None] = {}  # in catch-up order
        self._is_catch_up_scheduled = False
        self._arriving: _PendingWatches = {}  # waiting for the next barrier
        self._opening: _PendingWatches = {}  # waiting for the barrier in flight
        self._barrier_in_flight = False
        self._serials = itertools.count()
        self._stopped = self._must_authorize = False
        self.order = SerialExecutor(env.scheduler)
        self._sweep_timer = Countdown(env.scheduler.call_later)

    @property
    def count(self) -> int:
        return self._count

    @property
    def lagging(self) -> int:
        live = _State.LIVE
        return sum(watch.state is not live for watcher in self._watchers.values() for watch in watcher.watches.values())

    def start(self) -> None:
        self._sweep_timer.start(PROGRESS_INTERVAL_S, self._sweep)

    def stop(self) -> None:
        """Close all watches, and reject new ones from now on."""
        self._stopped = True
        self._sweep_timer.stop()
        self.order.drain()
        self._close_all(shutdown_error())
        for pending in (self._opening, self._arriving):
            for frame, reply, _ in pending.values():
                reply(self._failure(frame.id, shutdown_error()))
            pending.clear()

    # --- client requests ----------------------------------------------------------------------------------------------

    @in_order
    def open(self, frame: codec.Watch, reply: Reply, connection: ClientConnection) -> None:
        try:
            limits.check_watch(frame.start, frame.end, frame.from_revision, frame.window_bytes)
            self._check_can_add(frame, connection)
            if (connection, frame.id) in self._arriving or (connection, frame.id) in self._opening:
                raise _duplicate_id_error(frame.id)
        except Refused as error:
            reply(error_response(frame.id, error))
            return
        share_owner = self._machine.access.share_owner(connection.credential_id)
        can_skip_barrier = frame.from_revision > 0 and (frame.future or frame.from_revision <= self._revision + 1)
        if self._stopped:
            reply(self._failure(frame.id, shutdown_error()))
        elif lag_error := self._raft.lag_error():
            reply(self._failure(frame.id, lag_error))
        elif not self._usage.allows(WATCHES_MAX, ADMINS):
            message = f"{WATCHES_MAX} watches are open on this node; use another node"
            reply(self._failure(frame.id, Unavailable(message, code="overloaded")))
        elif not self._usage.allows(WATCHES_MAX, share_owner):
            reply(self._failure(frame.id, fair_share_error("this node's watches")))
        elif can_skip_barrier and (frame.fingerprint or (0,))[0] <= self._revision:
            self._open_now(frame, reply, connection)
        else:
            self._arriving[connection, frame.id] = frame, reply, share_owner
            self._usage.add(share_owner)
            self._start_barrier()

    def credit(self, frame: codec.WatchCredit, connection: ClientConnection) -> None:
        watch = self._find(frame.id, connection)
        if watch is not None and frame.size_bytes > 0:
            watch.credit = min(watch.credit + frame.size_bytes, model.WATCH_WINDOW_BYTES_MAX)
            if watch.state is _State.PAUSED:
                self._resume(watch)

    def cancel(self, frame: codec.WatchCancel, connection: ClientConnection) -> None:
        if len(self.order.waiting) < 2 * WATCHES_MAX:  # beyond this, most queued cancellations cannot match a watch
            self._cancel(frame, connection)

    @in_order
    def _cancel(self, frame: codec.WatchCancel, connection: ClientConnection) -> None:
        watch = self._find(frame.id, connection)
        if watch is not None:
            self._remove(watch)
            return
        for pending in (self._arriving, self._opening):
            if (connection, frame.id) in pending:
                request, reply, share_owner = pending.pop((connection, frame.id))
                self._usage.add(share_owner, -1)
                reply(codec.Failure(request.id, "closed", "the watch was cancelled before it opened"))

    @in_order
    def connection_closed(self, connection: ClientConnection) -> None:
        watcher = self._watchers.get(connection)
        if watcher is not None:
            for watch in tuple(watcher.watches.values()):
                self._remove(watch)
        for pending in (self._arriving, self._opening):
            for key in [key for key in pending if key[0] is connection]:
                self._usage.add(pending.pop(key)[2], -1)

    # --- opening ------------------------------------------------------------------------------------------------------

    def _check_can_add(self, frame: codec.Watch, connection: ClientConnection) -> None:
        watcher = self._watchers.get(connection)
        if watcher is None:
            return
        if frame.id in watcher.watches:
            raise _duplicate_id_error(frame.id)
        if len(watcher.watches) >= WATCHES_PER_CONNECTION_MAX:
            raise Refused(
                f"{WATCHES_PER_CONNECTION_MAX} watches are open on this connection; watch a prefix, or open another "
                "connection",
                code="too_many_watches",
            )

    def _check_permissions(self, start: bytes, end: bytes | None, connection: ClientConnection) -> None:
        permissions = self._machine.access.rights(connection.credential_id)
        if permissions is None:
            raise key_revoked_error()
        permissions.check_read(start, end)

    def _start_barrier(self) -> None:
        if self._barrier_in_flight:
            return
        self._barrier_in_flight = True
        self._opening, self._arriving = self._arriving, {}

        def on_barrier(error: KvError | None) -> None:
            self._barrier_in_flight = False
            opening, self._opening = self._opening, {}
            for (connection, watch_id), (frame, reply, share_owner) in opening.items():
                self._usage.add(share_owner, -1)
                if error is not None:
                    reply(self._failure(watch_id, error))
                else:
                    self._open_now(frame, reply, connection)
            if self._arriving:
                self._start_barrier()

        self._raft.read_index(partial(self.order.run, on_barrier))

    def _open_now(self, frame: codec.Watch, reply: Reply, connection: ClientConnection) -> None:
        pace(_WATCH_COST_US)
        try:
            is_lost = frame.fingerprint is not None and self._machine.reader.has_lost(frame.fingerprint)
        except OSError as error:
            reply(self._failure(frame.id, read_error(error)))
            return
        newest = self._machine.revision
        first = frame.from_revision or newest + 1
        try:
            self._check_permissions(frame.start, frame.end, connection)
            self._check_can_add(frame, connection)
            if is_lost:
                raise Refused(
                    "the cluster has lost changes that this watch may have seen, because its disks were rolled back to "
                    "an earlier copy: read the records again, and watch from there",
                    code="revision_compacted",
                )
            if first > newest + 1 and not frame.future:
                raise Refused(
                    f"revision {first} is in the future; the newest is {newest}, so watch from {newest + 1} to see "
                    "all new changes, or set `future` to wait for a later revision",
                    code="revision_in_future",
                )
            if first <= self._machine.compacted_revision:
                raise _compacted_error(first, self._machine.compacted_revision)
        except Refused as error:
            reply(error_response(frame.id, error))
            return
        watcher = self._watchers.get(connection)
        if watcher is None:
            watcher = self._watchers[connection] = _Watcher(connection, self._machine)
        watch = _Watch(frame, watcher, first, next(self._serials))
        watcher.watches[watch.id] = watch
        watcher.notified_revision = -1  # send progress in the next sweep, even if the watch is idle
        self._count += 1
        self._usage.add(watcher.share_owner)
        self._index.add(watch)
        self._raft.request_prompt_notices()
        reply(codec.Watching(frame.id, first, self._machine.state.fingerprint))
        if first > self._revision:
            watch.state = _State.LIVE
        else:
            self._send_missed(watch)

    def _send_missed(self, watch: _Watch) -> None:
        """Catch a watch up, directly from its single record if possible, and otherwise from history."""
        first = cursor_revision(watch.cursor)
        missed = None
        can_use_record = watch.end is None and not watch.mid_revision and first <= self._revision
        if can_use_record and watch.has_room and watch.watcher.cpu_account not in self._time_shares.waiting:
            pace(_WATCH_COST_US)
            with suppress(OSError):  # reading the history will report the error
                missed = self._machine.state.feed.changes_for_key(watch.start, first)
        if missed is None:
            watch.state = _State.BEHIND
            self._behind[watch] = None
            self._schedule()
            return
        for change in missed:
            if watch.wants_puts and change.revision <= self._revision:  # later changes are delivered live
                watch.add(change, event := self._machine.state.feed.event(change, watch.prev))
                pace(len(event) // _SENT_BYTES_PER_US)
        watch.flush(make_cursor(self._revision + 1))
        watch.state = _State.LIVE

    def _find(self, watch_id: int, connection: ClientConnection) -> _Watch | None:
        watcher = self._watchers.get(connection)
        return None if watcher is None else watcher.watches.get(watch_id)

    # --- closing ------------------------------------------------------------------------------------------------------

    def _remove(self, watch: _Watch) -> None:
        pace(_WATCH_COST_US)
        watcher = watch.watcher
        del watcher.watches[watch.id]
        if not watcher.watches:
            del self._watchers[watcher.connection]
        self._count -= 1
        self._usage.add(watcher.share_owner, -1)
        if watch.state is not _State.PAUSED:
            self._index.remove(watch)
        self._behind.pop(watch, None)
        watcher.queue.pop(watch, None)

    def _close(self, watch: _Watch, error: KvError) -> None:
        self._remove(watch)
        watch.watcher.connection.push(self._failure(watch.id, error))

    def _close_all(self, error: KvError) -> None:
        for watch in self._all_watches():
            self._close(watch, error)

    def _all_watches(self) -> Iterable[_Watch]:
        """Iterate over a copy of all watches, occasionally yielding to the event loop. The caller may remove them."""
        return paced([watch for watcher in self._watchers.values() for watch in watcher.watches.values()], 2)

    def access_changed(self) -> None:
        """Close the watches whose clients no longer have read permission."""
        self._must_authorize = True  # set now, because a delivery may already be queued
        self._authorize()

    @in_order
    def _authorize(self) -> None:
        while self._must_authorize:
            self._must_authorize = False
            for watch in self._all_watches():
                try:
                    self._check_permissions(watch.start, watch.end, watch.watcher.connection)
                except Refused as error:
                    self._close(watch, error)

    # --- delivering ---------------------------------------------------------------------------------------------------

    def applied(self) -> None:
        """Send the changes that were just applied to the live watches."""
        if self._count or not self.order.is_idle:
            self._send_applied()
        else:
            self._revision = max(self._revision, self._machine.revision)

    @in_order
    def _send_applied(self) -> None:
        self._authorize()
        machine = self._machine
        revision = machine.revision
        first = self._revision + 1
        if revision < first:
            return
        keys = self._watched_keys(first)
        if keys is None or keys:
            changes = machine.state.feed.recent_changes(first, SLICE_CHANGES, keys)
            if not changes:  # after a snapshot, a very large batch or skipped revisions
                self._mark_all_behind(first, revision)
            else:
                self._deliver(changes, _State.LIVE, 0, make_cursor(revision + 1))
        self._revision = revision

    def _watched_keys(self, first_revision: int) -> set[bytes] | None:
        """Return the watched keys that changed from `first_revision` on, or None if there are too many keys or ranges.

        This is much cheaper than iterating over the changes, so watches do not slow down writes to other keys. Never
        yields to the event loop.
        """
        if not self._count:
            return set()
        keys = (
            self._machine.state.feed.recent_keys(first_revision, _PREFILTER_KEYS_MAX)
            if len(self._index.multi_key) <= _PREFILTER_RANGES_MAX
            else None
        )
        return self._index.watched(keys) if keys else None

    def _mark_all_behind(self, first: int, newest: int) -> None:
        """Make the live watches read revisions `first` to `newest` from history."""
        for watch in self._all_watches():
            if watch.state is _State.LIVE and cursor_revision(watch.cursor) <= newest:
                self._mark_behind(watch, first)

    def _mark_behind(self, watch: _Watch, first: int) -> None:
        """Make a watch read from history, starting at revision `first` or its own position, whichever is later."""
        watch.cursor = max(watch.cursor, make_cursor(first))
        watch.flush(watch.cursor)
        watch.state = _State.BEHIND
        self._behind[watch] = None
        self._schedule()

    def _deliver(
        self, changes: Iterable[KeyChange | LargeRevision], state: _State, first: Cursor, end: Cursor = 0
    ) -> Cursor:
        """Send changes to the matching watches that are in `state` and have received everything before `first`.

        `changes` must not be empty. Returns the cursor after the last change, or `end` if that is later. Pass `end`
        only if `changes` includes every watched change before it.
        """
        machine = self._machine
        matching = self._index.matching
        touched: dict[_Watch, None] = {}
        cursor = first
        time_shares = self._time_shares
        started_at = time_shares.now()
        throttled = time_shares.waiting
        matched_accounts = list[int]()
        for change in changes:
            if isinstance(change, LargeRevision):
                self._defer_large_revision(change)
                cursor = make_cursor(change.revision + 1)
                continue
            change_cursor = change.place
            cursor = change.after
            if change.key.startswith(INDEX_ROOT):
                continue
            encoded: dict[bool, bytes] = {}
            for watch in matching(change.key):
                pace(2)
                matched_accounts.append(cpu_account := watch.watcher.cpu_account)
                if cpu_account in throttled and watch.state is state and watch.cursor >= first:
                    self._pause_watch(watch, max(watch.cursor, change_cursor))
                if watch.state is not state or not first <= watch.cursor <= change_cursor:
                    continue
                if not (watch.wants_deletes if change.deleted else watch.wants_puts):
                    continue
                if not watch.has_room or (state is _State.BEHIND and change.revision <= machine.compacted_revision):
                    self._pause_watch(watch, change_cursor)
                    continue
                event = encoded.get(watch.prev)
                if event is None:
                    event = encoded[watch.prev] = machine.state.feed.event(change, watch.prev)
                watch.add(change, event)
                pace(len(event) // _SENT_BYTES_PER_US)
                touched[watch] = None
        assert cursor > first, f"no history from position {first}"
        cursor = max(cursor, end)
        for watch in paced(touched, 5):
            if watch.state is state:
                watch.flush(cursor)
        if touched and state is _State.LIVE:
            self._raft.request_prompt_notices()
        if matched_accounts and state is _State.LIVE:
            now = time_shares.now()
            for cpu_account, count in Counter(matched_accounts).items():
                time_shares.charge(cpu_account, min(now - started_at, STEP_S_MAX) * count / len(matched_accounts), now)
        return cursor

    def _defer_large_revision(self, large: LargeRevision) -> None:
        """Make the live watches that match a large revision read it from history. The others skip it."""
        for watch in self._index.matching_any(large.keys):
            pace(2)
            if watch.state is _State.LIVE and cursor_revision(watch.cursor) <= large.revision:
                self._mark_behind(watch, large.revision)

    # --- flow control -------------------------------------------------------------------------------------------------

    def _pause_watch(self, watch: _Watch, cursor: Cursor) -> None:
        """Pause a watch before the event at `cursor`, and flush its earlier events."""
        watch.state = _State.PAUSED
        watch.cursor = cursor
        self._index.remove(watch)
        self._behind.pop(watch, None)
        watch.flush(cursor)
        if watch.credit > 0:
            watch.watcher.queue[watch] = None
            self._wait_for_room(watch.watcher)

    def _wait_for_room(self, watcher: _Watcher) -> None:
        # Either the key is throttled, or the connection is (or is about to be) full. Both trigger a callback.
        if not watcher.resume_scheduled:
            watcher.resume_scheduled = True
            watcher.resume_batch_size = INITIAL_RESUME_BATCH
            if not self._time_shares.must_wait(watcher.cpu_account, partial(self._resume_next_batch, watcher)):
                watcher.connection.postpone(lambda: self._resume_batch(watcher))

    @in_order
    def _resume(self, watch: _Watch) -> None:
        watcher = watch.watcher
        if watch.state is _State.PAUSED and watch.credit > 0 and watcher.watches.get(watch.id) is watch:
            watcher.queue[watch] = None
            if not watcher.resume_scheduled:
                self._resume_or_wait(watcher)

    def _resume_or_wait(self, watcher: _Watcher) -> None:
        if watcher.has_room and watcher.cpu_account not in self._time_shares.waiting:
            self._resume_batch(watcher)
        else:
            self._wait_for_room(watcher)

    @in_order
    def _resume_batch(self, watcher: _Watcher) -> None:
        started_at = self._time_shares.now()
        for watch in paced(tuple(islice(watcher.queue, watcher.resume_batch_size)), 1):
            del watcher.queue[watch]
            self._index.add(watch)
            self._send_missed(watch)
        self._time_shares.charge_step(watcher.cpu_account, started_at)
        watcher.resume_scheduled = bool(watcher.queue)
        watcher.resume_batch_size = 2 * watcher.resume_batch_size if watcher.queue else INITIAL_RESUME_BATCH
        if watcher.queue:
            self._env.scheduler.call_soon(self._resume_next_batch, watcher)

    @in_order
    def _resume_next_batch(self, watcher: _Watcher) -> None:
        watcher.resume_scheduled = False
        if watcher.queue:
            self._resume_or_wait(watcher)

    # --- catching up --------------------------------------------------------------------------------------------------

    def _schedule(self) -> None:
        if self._behind and not self._is_catch_up_scheduled:
            self._is_catch_up_scheduled = True
            self._env.scheduler.call_soon(self._catch_up)

    @in_order
    def _catch_up(self) -> None:
        """Read one slice of history, for the watch that has waited longest and all others within the slice."""
        self._is_catch_up_scheduled = False
        time_shares = self._time_shares
        if time_shares.waiting:
            for watch in paced(
                [other for other in self._behind if other.watcher.cpu_account in time_shares.waiting], 2
            ):
                self._pause_watch(watch, watch.cursor)
        if not self._behind:
            return
        machine = self._machine
        started_at = time_shares.now()
        watch = next(iter(self._behind))
        first = watch.cursor
        if cursor_revision(first) <= machine.compacted_revision:
            self._close_compacted()
        elif cursor_revision(first) <= self._revision:
            try:
                cursor = self._deliver(self._slice(watch, machine.reader.read_changes(first)), _State.BEHIND, first)
            except OSError as error:  # the disk failed
                for other in self._all_watches():
                    if other.state is not _State.LIVE:
                        self._close(other, read_error(error))
                return
            self._advance(first, cursor)
        else:
            self._advance(first, first)
        time_shares.charge_step(watch.watcher.cpu_account, started_at)
        self._schedule()

    def _slice(self, watch: _Watch, changes: Iterator[KeyChange]) -> Iterator[KeyChange]:
        """Yield one slice of changes while the watch has room, never going past what live watches have received."""
        now = self._env.clock.monotonic
        deadline = now() + SLICE_S
        for change in islice(changes, SLICE_CHANGES):
            if change.revision > self._revision:
                return
            yield change
            if watch.state is not _State.BEHIND or now() >= deadline:
                return
            if change.revision <= self._machine.compacted_revision:  # compacted while we were suspended
                return

    def _advance(self, first: Cursor, cursor: Cursor) -> None:
        """Advance the watches positioned within the slice from `first` to `cursor`.

        Those that have caught up become live, and the rest move to the back of the queue.
        """
        for watch in paced(tuple(self._behind), 2):
            if watch.cursor < first:
                continue
            if watch.cursor <= cursor:
                watch.cursor = cursor
                if watch.mid_revision:
                    watch.flush(cursor)
                del self._behind[watch]
                self._behind[watch] = None
            if cursor_revision(watch.cursor) > self._revision:
                watch.state = _State.LIVE
                del self._behind[watch]

    # --- periodic sweep -----------------------------------------------------------------------------------------------

    @in_order
    def _sweep(self) -> None:
        if self._stopped:
            return
        self._sweep_timer.start(PROGRESS_INTERVAL_S, self._sweep)
        if lag_error := self._raft.lag_error():
            self._close_all(lag_error)
        self._close_compacted()
        if self._count:
            self._raft.request_prompt_notices()
        for watcher in self._watchers.values():
            pace(5 + len(watcher.watches) // 8)
            if watcher.notified_revision < self._revision and not watcher.connection.congested:
                behind = tuple(watch.id for watch in watcher.watches.values() if watch.state is not _State.LIVE)
                watcher.notified_revision = -1 if behind else self._revision
                watcher.connection.push(codec.WatchProgress(0, self._revision, behind, self._machine.state.fingerprint))

    def _close_compacted(self) -> None:
        compacted = self._machine.compacted_revision
        for watch in self._all_watches():
            next_revision = cursor_revision(watch.cursor)
            if watch.state is not _State.LIVE and next_revision <= compacted:
                self._close(watch, _compacted_error(next_revision, compacted))


def _duplicate_id_error(watch_id: int) -> Refused:
    return Refused(f"another watch on this connection has the id {watch_id}", code="invalid_request")


def _compacted_error(first: int, compacted: int) -> Refused:
    return Refused(
        f"revision {first} is compacted; the oldest available revision is {compacted + 1}: read the records again, "
        "and watch from there",
        code="revision_compacted",
    )
