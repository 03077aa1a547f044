"""Sessions assign sequence numbers to writes, which makes retries idempotent.

- A session is opened before the first write, renewed while idle, and closed with the client. Writes are numbered from
  1, in the order in which they are first sent.
- `acked_below` is the lowest sequence number whose call is still pending. A call that times out or is cancelled also
  counts as ended, except that a `LateResultCall` outlives its deadline. Lower numbers are never resent, so the store
  may discard their responses, and must not execute delayed duplicates of them.
- At most `WINDOW` numbers lie between `acked_below` and the next one, and their requests are limited to
  `IN_FLIGHT_BYTES_MAX`. Further writes are queued, or rejected with `overloaded` if the queue is full.
- Lease keep-alives bypass the queue, using `KEEP_ALIVE_SLOTS` numbers reserved beyond the window. Otherwise a program
  that overloads its cluster would lose its leases.
- When a session expires, a write whose outcome is unknown is never resent in a new session. See `call.py`.

Based on RIFL, "Implementing Linearizability at Large Scale and Low Latency" (SOSP 2015), and section 6.3 of Ongaro's
thesis.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Callable
from typing import Any

from msgspec import Raw
from msgspec.structs import replace

from kvstore.client.transport.call import Call, Dispatcher
from kvstore.client.transport.pool import Reason, Route
from kvstore.protocol import codec
from kvstore.protocol.codec import ClientFrame, Write
from kvstore.protocol.errors import InternalError, KvError, OutcomeUnknown, Unavailable, error_for
from kvstore.protocol.model import RESPONSES_MAX, CloseSession, KeepSession, OpenSession, SessionResult
from kvstore.system.timing.countdown import Countdown

# The window and these reserved slots together fill the store's per-session response cache. The reserve lets a few dozen
# leases renew a few times each while the oldest request is being retried.
KEEP_ALIVE_SLOTS = 64
WINDOW = RESPONSES_MAX - KEEP_ALIVE_SLOTS
# Twenty maximum-size requests, or a full window at 32 KiB each: enough to saturate a node with modest memory use.
IN_FLIGHT_BYTES_MAX = 32 * 1024 * 1024
# Sixteen windows are more than a second's work, so a longer queue would only add latency.
QUEUED_MAX = 16 * WINDOW
# Sessions expire after 60 s of inactivity, which is three of these intervals. Shorter TTLs renew more often.
RENEWAL_INTERVAL_S = 20.0
# After an outage this long, the session and its cached response may have expired.
LATE_RESULT_TIMEOUT_S = 60.0

# The leader returns these errors without going through the log, so they say nothing about earlier attempts.
_PRE_LOG_REJECTIONS = frozenset({"unauthenticated", "access_denied", "quota_exceeded"})

_OPEN_REQUEST = codec.encode_request(OpenSession())
_CLOSE_REQUEST = codec.encode_request(CloseSession())
_RENEW_REQUEST = codec.encode_request(KeepSession())


class Session:
    __slots__ = ("_acked_out_of_order", "acked_below", "id", "next_seq", "was_used")

    def __init__(self, id: int) -> None:
        self.id = id
        self.next_seq = 1
        self.acked_below = 1
        self.was_used = True
        """True if a write was sent since the last renewal was due."""
        self._acked_out_of_order: set[int] = set()

    def allocate_seq(self) -> int:
        seq = self.next_seq
        self.next_seq = seq + 1
        self.was_used = True
        return seq

    def acknowledge(self, seq: int) -> None:
        """Mark a sequence number as ended, and advance `acked_below`. Amortised O(1)."""
        assert self.acked_below <= seq < self.next_seq, "unknown or already acknowledged sequence number"
        if seq != self.acked_below:
            self._acked_out_of_order.add(seq)
            return
        seq += 1
        while seq in self._acked_out_of_order:
            self._acked_out_of_order.remove(seq)
            seq += 1
        self.acked_below = seq


class WriteCall(Call):
    """A write. `session` is None until the write is assigned a sequence number.

    `OpenSession` requests never get one. Retrying them may open an extra session, which expires unused.
    """

    __slots__ = ("_sessions", "request", "seq", "session")

    def __init__(
        self,
        dispatcher: Dispatcher,
        loop: asyncio.AbstractEventLoop,
        deadline: float,
        request: bytes,
        sessions: Sessions,
    ) -> None:
        super().__init__(dispatcher, loop, deadline, Route.LEADER)
        self._sessions = sessions
        self.request = request
        self.session: Session | None = None
        self.seq = 0

    def frame(self, frame_id: int) -> ClientFrame:
        session = self.session
        if session is None:
            return Write(frame_id, 0, 0, 0, Raw(self.request))
        # Retries carry the latest `acked_below`, which cannot exceed `seq` while this call is pending.
        return Write(frame_id, session.id, self.seq, session.acked_below, Raw(self.request))

    def on_rejected(self, error: KvError) -> None:
        code = error.code
        session = self.session
        if session is not None and code == "session_expired":
            self._sessions.on_expired(session)
            if self.outcome_unknown:
                self.fail(OutcomeUnknown(self._format_error("the client's session expired before a response arrived")))
            else:
                self._sessions.requeue(self)
        elif session is not None and code == "session_full":
            # The retry carries a newer `acked_below`, which frees space in the store's response cache.
            self.last_code, self.last_error = "", str(error)
            self._dispatcher.schedule_retry(self)
        elif code == "stale_sequence":
            self.fail(OutcomeUnknown(self._format_error("the store has already discarded the response")))
        elif code in _PRE_LOG_REJECTIONS and self.outcome_unknown:
            self.reject(error)
        else:
            super().on_rejected(error)

    def reject(self, error: KvError) -> None:
        if self.outcome_unknown:
            # An earlier attempt may have taken effect, for example before the client's access key was removed.
            self.fail(OutcomeUnknown(f"{error}; an earlier attempt at this write may have taken effect, at most once"))
        else:
            super().reject(error)

    def no_response_error(self, summary: str, code: str) -> KvError:
        if self.session is not None and (self.outcome_unknown or self.in_flight):
            return OutcomeUnknown(self._format_error(f"{summary}; the write may have taken effect, at most once"))
        return super().no_response_error(summary, code)

    def _unsent_reason(self) -> Reason:
        # A call that is waiting for a session is blocked for the same reason as the call that opens it.
        opening = self._sessions.opening if self.session is None else None
        if opening is not None and opening is not self:
            return opening.pending_reason()
        return super()._unsent_reason()

    def on_done(self) -> None:
        self._sessions.on_call_done(self)

    def on_new_cluster(self) -> None:
        # In the new cluster, the old session id may belong to another client.
        if self.session is None:
            return  # still opening or waiting for a session
        if self.outcome_unknown:
            self.fail(
                OutcomeUnknown(
                    self._format_error("the cluster that received this write was replaced by another cluster")
                )
            )
        else:
            self.suspend()
            self._sessions.requeue(self)


class LateResultCall(WriteCall):
    """A write that determines its outcome even after the deadline.

    The caller gets `OutcomeUnknown` as usual, but the call keeps retrying with `noop` under the same sequence number.
    If the write was applied, the store returns its cached response. Otherwise the no-op consumes the number, so the
    write can never be applied. `on_late` receives either response, provided it arrives within `LATE_RESULT_TIMEOUT_S`.
    """

    __slots__ = ("_is_late", "_noop", "_on_late")

    def __init__(
        self,
        dispatcher: Dispatcher,
        loop: asyncio.AbstractEventLoop,
        deadline: float,
        request: bytes,
        sessions: Sessions,
        noop: bytes,
        on_late: Callable[[Any], object],
    ) -> None:
        super().__init__(dispatcher, loop, deadline, request, sessions)
        self._noop = noop
        self._on_late = on_late
        self._is_late = False

    def frame(self, frame_id: int) -> ClientFrame:
        frame = super().frame(frame_id)
        return replace(frame, request=Raw(self._noop)) if self._is_late else frame

    def expire(self) -> None:
        error = self.no_response_error("request timed out", "timeout")
        if self._is_late or self.future.done() or not isinstance(error, OutcomeUnknown):
            super().expire()
            return
        self._is_late = self.outcome_unknown = True
        self.future.set_exception(error)
        self.future = self.future.get_loop().create_future()
        self.future.add_done_callback(self._report_late_result)
        self.deadline += LATE_RESULT_TIMEOUT_S
        self._dispatcher.track_deadline(self)

    def _report_late_result(self, future: asyncio.Future[object]) -> None:
        if future.exception() is None:
            self._on_late(future.result())


class Sessions:
    """Sequences a client's writes, and keeps a session open for them."""

    def __init__(self, loop: asyncio.AbstractEventLoop, dispatcher: Dispatcher, timeout_s: float) -> None:
        self._loop = loop
        self._dispatcher = dispatcher
        self._timeout_s = timeout_s
        self._session: Session | None = None
        self.opening: WriteCall | None = None
        self._queue: OrderedDict[WriteCall, None] = OrderedDict()
        self._in_flight_bytes = 0
        self._renewal_interval_s = RENEWAL_INTERVAL_S
        self._renewal_timer = Countdown(loop.call_later)
        self._closed = False

    @property
    def id(self) -> int:
        """The id of the open session, or 0."""
        return 0 if self._session is None else self._session.id

    def submit(self, call: WriteCall) -> None:
        session = self._session
        if session is not None and (
            (not self._queue and self._has_room(session)) or self._may_skip_queue(session, call)
        ):
            self._dispatcher.track_deadline(call)
            self._admit(session, call)
            return
        if len(self._queue) >= QUEUED_MAX:
            raise Unavailable(
                f"this client already has {QUEUED_MAX} writes queued behind {WINDOW} in flight; send fewer at a time",
                code="overloaded",
            )
        self._dispatcher.track_deadline(call)
        self._queue[call] = None
        if session is None:
            self._open()

    def on_call_done(self, call: WriteCall) -> None:
        session = call.session
        if session is None:
            self._queue.pop(call, None)
            return
        session.acknowledge(call.seq)
        self._in_flight_bytes -= len(call.request)
        if self._queue:
            self._send_queued()

    def on_expired(self, session: Session) -> None:
        if session is self._session:
            self._session = None

    def forget(self) -> None:
        """Discard the session after the cluster has been replaced."""
        self._session = None

    def requeue(self, call: WriteCall) -> None:
        """Put a call that had no effect at the front of the queue, to be sent in a new session."""
        assert not call.outcome_unknown, "a write with an unknown outcome must not be resent in another session"
        self._in_flight_bytes -= len(call.request)
        call.session = None
        call.seq = 0
        self._queue[call] = None
        self._queue.move_to_end(call, last=False)
        if self._session is None:
            self._open()
        else:
            self._send_queued()

    async def close(self, timeout_s: float) -> None:
        """Close the session if the leader responds within `timeout_s`. Otherwise leave it to expire."""
        self._closed = True
        self._renewal_timer.stop()
        session, self._session = self._session, None
        if session is None or not self._dispatcher.leader_ready:
            return
        call = WriteCall(self._dispatcher, self._loop, self._loop.time() + timeout_s, _CLOSE_REQUEST, self)
        call.future.add_done_callback(_ignore_exception)
        self._dispatcher.track_deadline(call)
        self._admit(session, call)
        await asyncio.wait((call.future,))  # bounded by the call's deadline

    # --- internals ----------------------------------------------------------------------------------------------------

    def _has_room(self, session: Session) -> bool:
        return session.next_seq - session.acked_below < WINDOW and self._in_flight_bytes < IN_FLIGHT_BYTES_MAX

    @staticmethod
    def _may_skip_queue(session: Session, call: WriteCall) -> bool:
        has_room = session.next_seq - session.acked_below < WINDOW + KEEP_ALIVE_SLOTS
        return has_room and codec.is_keep_alive(call.request)

    def _admit(self, session: Session, call: WriteCall) -> None:
        call.session = session
        call.seq = session.allocate_seq()
        self._in_flight_bytes += len(call.request)
        self._dispatcher.attempt(call)

    def _send_queued(self) -> None:
        session = self._session
        if session is None:
            return
        now = self._loop.time()
        while self._queue and self._has_room(session):
            call, _ = self._queue.popitem(last=False)
            if call.deadline > now:  # otherwise it is about to time out
                self._admit(session, call)

    def _open(self) -> None:
        if self.opening is not None or self._closed:
            return
        call = WriteCall(self._dispatcher, self._loop, self._loop.time() + self._timeout_s, _OPEN_REQUEST, self)
        self.opening = call
        call.future.add_done_callback(self._on_opened)
        self._dispatcher.submit(call)

    def _on_opened(self, future: asyncio.Future[object]) -> None:
        self.opening = None
        error = asyncio.CancelledError() if future.cancelled() else future.exception()
        if self._closed:
            return
        if error is None:
            result = future.result()
            if isinstance(result, SessionResult):
                self._session = Session(result.session)
                self._renewal_interval_s = min(RENEWAL_INTERVAL_S, result.ttl_ms / 1000 / 3)
                if not self._renewal_timer.is_pending:
                    self._renewal_timer.start(self._renewal_interval_s, self._renew)
                self._send_queued()
                return
            error = InternalError(f"the server responded with {type(result).__name__} to OpenSession")
        if isinstance(error, Unavailable):
            # Opening the session timed out, but queued writes may have later deadlines.
            if self._queue:
                self._open()
            return
        assert isinstance(error, KvError), "opening a session must end with a result or a KvError"
        queued_calls, self._queue = self._queue, OrderedDict()
        for call in queued_calls:
            call.fail(error_for(error.code, error.message))

    def _renew(self) -> None:
        session = self._session
        if session is None or self._closed:
            return
        if not session.was_used:
            call = WriteCall(
                self._dispatcher, self._loop, self._loop.time() + self._renewal_interval_s, _RENEW_REQUEST, self
            )
            # If this fails and the session expires, the next write opens a new one.
            call.future.add_done_callback(_ignore_exception)
            self.submit(call)
        session.was_used = False
        self._renewal_timer.start(self._renewal_interval_s, self._renew)


def _ignore_exception(future: asyncio.Future[object]) -> None:
    """Retrieve a background call's exception, so that asyncio does not log it."""
    if not future.cancelled():
        future.exception()
