"""Watches: ordered, exactly-once delivery of changes, across node failures.

`Watch` is the public iterator, and `Stream` manages its subscription. The stream tracks the next revision that it
needs, and resumes from there on another node if its node stops, goes silent or falls behind. A revision is
delivered only once it is complete, and requested again if it was interrupted. When resuming, the stream sends its
latest fingerprint, so it can never continue in a different history.

Flow control is credit-based: the node sends at most one window of bytes ahead of the reader. A stalled reader therefore
uses that much client memory and none in the cluster. If it falls behind compaction, it gets `Refused`
(`revision_compacted`).

A single revision may exceed the window, up to `REVISION_BYTES_MAX`. It is buffered once all earlier revisions have been
consumed, and at most one more window arrives until it is consumed too.
"""

from __future__ import annotations

import asyncio
import random
from collections import deque
from collections.abc import AsyncIterator, Callable
from itertools import takewhile

from msgspec import Struct

from kvstore.client.checks.async_with import AsyncOnlyContext
from kvstore.client.denials import explain_denial
from kvstore.client.transport.call import BACKOFF_MAX_S, BACKOFF_MIN_S
from kvstore.client.transport.pool import Link, Pool, Route
from kvstore.protocol.codec import (
    Answer,
    Failure,
    ServerFrame,
    WatchCancel,
    WatchCredit,
    WatchEvents,
    Watching,
    WatchProgress,
    decode_result,
    to_exception,
)
from kvstore.protocol.codec import Watch as WatchFrame
from kvstore.protocol.errors import InternalError, KvError, Refused, Unavailable, error_for
from kvstore.protocol.model import ErrorResult, Event, Fingerprint, Range
from kvstore.system.timing.backoff import backoff_s
from kvstore.system.timing.countdown import Countdown

# A few thousand small events: enough to keep a reader busy for a round trip, while a thousand watches fit in memory.
WINDOW_BYTES = 1024 * 1024
# One request produces at most about 80 MiB of events, including previous values and two copies of each key (see
# `model.REPLACED_BYTES_MAX`). Ending a lease with many large records may produce more.
REVISION_BYTES_MAX = 128 * 1024 * 1024


class WatchOptions(Struct, frozen=True):
    start: bytes
    end: bytes | None
    from_revision: int
    prev: bool
    puts: bool
    deletes: bool
    future: bool
    fingerprint: Fingerprint | None = None


class Stream:
    """Keeps a watch subscribed and buffers its events. Implements the `Receiver` and `Waiter` protocols."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        pool: Pool,
        rng: random.Random,
        options: WatchOptions,
        timeout_s: float,
        on_end: Callable[[Stream], None],
    ) -> None:
        self.loop = loop
        self._on_end = on_end
        self._pool = pool
        self._rng = rng
        self._options = options
        self._timeout_s = timeout_s
        self._link: Link | None = None
        self._frame_id = 0
        self._attempts = 0  # since a node last served the watch
        self._is_waiting = False
        self._is_window_full = False
        self._is_served = False  # by the current node
        self._last_error = ""
        self._retry_timer = Countdown(loop.call_later)
        self._timeout_timer = Countdown(loop.call_later)
        self._partial: list[Event] = []  # events of an incomplete revision
        self._partial_bytes = 0
        self._precredited_bytes = 0  # the part of `_partial_bytes` that was credited in advance
        self._buffered_bytes = 0  # complete revisions that have not been consumed
        self._pending_credit_bytes = 0  # consumed but not yet credited
        self._waiter: asyncio.Future[None] | None = None
        self.first_revision = options.from_revision
        """The revision at which the watch starts. 0 until a node has chosen it."""
        self.next_revision = options.from_revision
        """The first revision that has not been fully received. 0 while the start is unknown."""
        self.fingerprint = options.fingerprint
        self.ready: deque[tuple[tuple[Event, ...], int, int]] = deque()
        """Complete revisions, as (events, revision, size in bytes)."""
        self.error: KvError | None = None
        self.is_established = False

    # --- consumer interface -------------------------------------------------------------------------------------------

    async def wait_for_update(self) -> None:
        """Wait for events, progress, or the end of the stream."""
        if self.ready or self.error is not None:
            return
        self.check_no_waiter()
        self._waiter = self.loop.create_future()
        try:
            await self._waiter
        finally:
            self._waiter = None

    def check_no_waiter(self) -> None:
        if self._waiter is not None:
            raise RuntimeError("only one task at a time may read a watch; open a separate watch for each task")

    def mark_consumed(self, size_bytes: int) -> None:
        if self.error is not None:
            return
        self._buffered_bytes -= size_bytes
        self._credit(size_bytes)
        if self._is_window_full and self._free_bytes >= WINDOW_BYTES // 4:
            self.subscribe()
        self._credit_partial()

    def close(self, error: KvError) -> None:
        """End the stream. Readers get `error` after any buffered events."""
        if self.error is not None or self.loop.is_closed():  # a closed loop has no connections left
            return
        link, self._link = self._link, None
        if link is not None and link.channel is not None:
            link.channel.forget(self._frame_id)
            link.channel.send_one_way(WatchCancel(self._frame_id))
        self._end(error)

    def on_new_cluster(self) -> None:
        """Fail an established watch, because its revisions are meaningless in the new cluster."""
        if self.is_established:
            self._end(
                Refused(
                    "the watched cluster was replaced by another cluster with a different history: read the data "
                    "again, and watch from that revision",
                    code="revision_compacted",
                )
            )

    # --- subscription -------------------------------------------------------------------------------------------------

    def subscribe(self) -> None:
        self._is_window_full = self._free_bytes < WINDOW_BYTES // 4
        if self._is_window_full:
            self._timeout_timer.stop()
            return  # `mark_consumed` subscribes once the window has room
        self._arm_timeout()
        link = self._pool.choose(Route.REPLICA)
        channel = link.channel if link is not None else None
        if link is None or channel is None:
            self._is_waiting = True
            self._pool.add_waiter(self)
            return
        self._link = link
        self._frame_id = self._pool.next_id()
        self._attempts += 1
        self._pending_credit_bytes = 0
        self._is_served = False
        self._drop_partial()
        options = self._options
        future = options.future and self.next_revision == options.from_revision
        channel.send(
            WatchFrame(
                self._frame_id,
                options.start,
                options.end,
                self.next_revision,
                options.prev,
                options.puts,
                options.deletes,
                future,
                self._free_bytes,
                self.fingerprint,
            ),
            self,
        )

    @property
    def _free_bytes(self) -> int:
        """The free space in the window. Negative while an oversized revision is buffered."""
        return WINDOW_BYTES - self._buffered_bytes

    def _credit(self, size_bytes: int) -> None:
        self._pending_credit_bytes += size_bytes
        # Batch credits, because each one costs a frame.
        if (
            self._pending_credit_bytes >= WINDOW_BYTES // 4
            and self._link is not None
            and self._link.channel is not None
        ):
            self._link.channel.send_one_way(WatchCredit(self._frame_id, self._pending_credit_bytes))
            self._pending_credit_bytes = 0

    def _credit_partial(self) -> None:
        """Credit an incomplete revision in advance if nothing else is buffered.

        Otherwise a revision larger than the window could never complete.
        """
        uncredited_bytes = self._partial_bytes - self._precredited_bytes
        if uncredited_bytes and not self._buffered_bytes:
            self._precredited_bytes += uncredited_bytes
            self._credit(uncredited_bytes)

    def _drop_partial(self) -> None:
        self._partial.clear()
        self._partial_bytes = self._precredited_bytes = 0

    def _arm_timeout(self) -> None:
        if not self._timeout_timer.is_pending:
            self._timeout_timer.start(self._timeout_s, self._on_timeout)

    def wake(self) -> None:
        self._is_waiting = False
        self.subscribe()

    def reject(self, error: KvError) -> None:
        self._is_waiting = False
        self._end(error_for(error.code, error.message))

    def _resubscribe(self) -> None:
        self._link = None
        self._drop_partial()
        if self.error is not None or self._retry_timer.is_pending:
            return
        self._arm_timeout()
        if self._attempts == 0:
            self.subscribe()  # the watch was healthy until now, so fail over without backoff
            return
        delay_s = backoff_s(self._attempts, BACKOFF_MIN_S, BACKOFF_MAX_S, self._rng.random())
        self._retry_timer.start(delay_s, self.subscribe)

    def _on_timeout(self) -> None:
        link, self._link = self._link, None
        if link is not None and link.channel is not None:
            link.channel.forget(self._frame_id)
            link.channel.send_one_way(WatchCancel(self._frame_id))
            self._pool.report_failure(link, "timeout", "")  # so that a retry can use another node
        reason = self._last_error or self._pool.wait_reason(Route.REPLICA).text
        message = f"no node has served this watch for {self._timeout_s:g} s{f' ({reason})' if reason else ''}"
        self._end(Unavailable(message, code="timeout"))

    def _end(self, error: KvError) -> None:
        if self.error is not None:
            return
        self.error = error
        self._retry_timer.stop()
        self._timeout_timer.stop()
        if self._is_waiting:
            self._is_waiting = False
            self._pool.remove_waiter(self)
        self._link = None
        self._drop_partial()
        self._on_end(self)
        self._notify()

    def _notify(self) -> None:
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)

    # --- receiver -----------------------------------------------------------------------------------------------------

    def on_frame(self, frame: ServerFrame) -> None:
        if self._link is None:
            return
        if type(frame) is WatchEvents:
            self.fingerprint = frame.fingerprint
            self._on_events(frame)
        elif type(frame) is WatchProgress:
            # Progress sent before the node accepted this watch refers to other watches.
            if self._is_served and self._frame_id not in frame.behind and not self._partial:
                self.fingerprint = frame.fingerprint
                self._complete_revision((), frame.revision, 0)
        elif type(frame) is Watching:
            self.is_established = self._is_served = True
            self.fingerprint = frame.fingerprint
            self.first_revision = self.first_revision or frame.from_revision
            self.next_revision = self.next_revision or frame.from_revision
            self._timeout_timer.stop()
            self._notify()
        elif type(frame) is Failure:
            self._on_failure(to_exception(frame), frame.leader)
        elif type(frame) is Answer:
            try:
                result = decode_result(frame.result)
            except Refused as error:
                self._on_unexpected_response(f"undecodable data: {error.message}")
                return
            if isinstance(result, ErrorResult):
                self._on_failure(to_exception(result), "")
            else:
                self._on_unexpected_response(type(result).__name__)
        else:
            self._on_unexpected_response(type(frame).__name__)

    def on_lost(self) -> None:
        if self._link is not None:
            self._last_error = self._link.last_error
            self._resubscribe()

    def _on_events(self, frame: WatchEvents) -> None:
        if frame.more:
            self._partial.extend(frame.events)
            self._partial_bytes += frame.size_bytes
            if self._partial_bytes > REVISION_BYTES_MAX:
                self.close(_revision_too_large_error(frame.revision))
            else:
                self._credit_partial()
            return
        events = frame.events
        size_bytes = frame.size_bytes
        if self._partial:
            events = (*self._partial, *events)
            size_bytes += self._partial_bytes
            self._pending_credit_bytes -= self._precredited_bytes
            self._drop_partial()
        self._complete_revision(events, frame.revision, size_bytes)

    def _complete_revision(self, events: tuple[Event, ...], revision: int, size_bytes: int) -> None:
        self._attempts = 0
        if revision < self.next_revision and not events:
            return
        self.next_revision = max(self.next_revision, revision + 1)
        if events:
            self._buffered_bytes += size_bytes
            self.ready.append((events, revision, size_bytes))
        elif self.ready and not self.ready[-1][0]:
            self.ready[-1] = ((), revision, 0)
        else:
            self.ready.append(((), revision, 0))
        self._notify()

    def _on_failure(self, error: KvError, leader: str) -> None:
        link, self._link = self._link, None
        if isinstance(error, Unavailable):
            self._last_error = f"{link.address if link else ''}: {error}"
            self._pool.report_failure(link, error.code, leader)
            self._resubscribe()
        else:
            explain_denial(Range(self._options.start, self._options.end), error)
            self._end(error)

    def _on_unexpected_response(self, description: str) -> None:
        """Fail the stream without retrying, because the node would send the same response again."""
        link, self._link = self._link, None
        assert link is not None
        self._end(
            InternalError(
                f"{link.address} responded to a watch with {description}; it may be running an incompatible version"
            )
        )
        link.close("the node sent an unexpected response to a watch")


def _revision_too_large_error(revision: int) -> Refused:
    return Refused(
        f"the events of revision {revision} exceed {REVISION_BYTES_MAX} bytes: read the data again, and watch from "
        f"revision {revision + 1}; to reduce the size, narrow the range or omit `prev`",
        code="result_too_large",
    )


class Watch(AsyncOnlyContext):
    """An iterator over changes, returned by `Client.watch`. It runs until it is closed.

        async with kv.watch(prefix=b"order/") as watch:  # from here on, no change is missed
            async for event in watch:
                print(event.key, event.record)

    Iterating yields one `Event` at a time, and `revisions` groups them by transaction. Only one task at a time may read
    a watch. Without a block, call `close` at the end.
    """

    def __init__(self, stream: Stream, marks: bool) -> None:
        self._stream = stream
        self._marks = marks
        self._batch: list[Event] = []  # unread events, with the next one last
        self._batch_revision = 0  # the last revision that `_batch` covers
        self._batch_bytes = 0
        self._next_revision = stream.first_revision
        self._is_closed = False

    async def __aenter__(self) -> Watch:
        try:
            await self.standing()
        except BaseException:
            await self.close()
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def standing(self) -> None:
        """Wait until the watch is established. Raises the same errors as iterating."""
        stream = self._stream
        while not stream.is_established and stream.error is None:
            await stream.wait_for_update()
        if stream.error is not None and not stream.is_established:
            raise stream.error

    async def close(self) -> None:
        """Close the watch, which immediately ends any loop over it, even in another task. Safe to call twice."""
        self._is_closed = True
        self._stream.close(Unavailable("this watch was closed", code="closed"))

    def __del__(self) -> None:
        stream = self._stream
        if stream.error is None:
            try:
                stream.loop.call_soon_threadsafe(
                    stream.close, Unavailable("this watch was garbage collected", code="closed")
                )
            except RuntimeError:
                return  # a closed loop has no connections left

    @property
    def next_revision(self) -> int:
        """The revision to continue from. Without `from_revision`, it is 0 until the watch is established.

        Store this number when you have handled all events so far. After a crash, `kv.watch(..., from_revision=number)`
        misses no event, and repeats only a partly read revision.
        """
        return self._next_revision or self._stream.first_revision

    @property
    def fingerprint(self) -> Fingerprint | None:
        """Two numbers that identify the history seen so far. May be None until the watch is established.

        If you save `next_revision` outside the store, save this too and pass both to `kv.watch`. The watch then raises
        `RevisionCompacted` if the cluster's disks have since been rolled back to an earlier copy.
        """
        return self._stream.fingerprint

    def __aiter__(self) -> AsyncIterator[Event]:
        return self

    async def __anext__(self) -> Event:
        while not self._batch and not self._is_closed:
            await self._load_batch()
        if self._is_closed:
            raise StopAsyncIteration
        event = self._take_event()
        self._credit_if_consumed()
        return event

    async def revisions(self) -> AsyncIterator[tuple[Event, ...]]:
        """Iterate over tuples of events, one per revision (that is, per transaction).

        With `marks`, an empty tuple reports that nothing has changed up to `next_revision`.
        """
        while not self._is_closed:
            if self._batch:
                events = self._take_revision()
                self._credit_if_consumed()
                yield events
            elif await self._load_batch():
                yield ()

    # `SyncWatch` crosses threads only to load a batch. It takes events in its caller's thread, so the next three
    # methods must not change the stream.

    def _take_event(self) -> Event:
        event = self._batch.pop()
        self._advance_position(event.revision)
        return event

    def _take_revision(self) -> tuple[Event, ...]:
        revision = self._batch[-1].revision
        events = tuple(takewhile(lambda event: event.revision == revision, reversed(self._batch)))
        del self._batch[-len(events) :]  # in one step, so that Ctrl-C cannot leave part of a transaction
        self._advance_position(revision)
        return events

    def _advance_position(self, taken_revision: int) -> None:
        if self._batch:
            self._next_revision = taken_revision + (self._batch[-1].revision > taken_revision)
        else:
            self._next_revision = max(self.next_revision, self._batch_revision + 1)

    async def _load_batch(self) -> bool:
        """Load the next batch of events from the stream. Returns True if it is a progress mark to report."""
        if self._batch:  # loaded by a blocking call that was interrupted
            return False
        self._credit_if_consumed()
        stream = self._stream
        while not stream.ready and not self._is_closed:
            if stream.error is not None:
                raise stream.error
            await stream.wait_for_update()
        if self._is_closed:
            return False
        events, self._batch_revision, self._batch_bytes = stream.ready.popleft()
        self._batch.extend(reversed(events))
        if not events:
            self._advance_position(self._batch_revision)
        return self._marks and not events

    def _credit_if_consumed(self) -> None:
        if self._batch_bytes and not self._batch:
            self._stream.mark_consumed(self._batch_bytes)
            self._batch_bytes = 0
