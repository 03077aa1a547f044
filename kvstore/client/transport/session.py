"""A session numbers the writes of a client, so that retries are idempotent.

Rules

- A session is opened before the first write and closed with the client. If there are no writes, it is renewed. Each
  write gets the next number, from 1, in the order in which the writes are first sent.
- `acked_below` is the lowest number whose call has not ended. A call also ends if its caller gives up, because of the
  deadline or a cancellation. The client never sends such a number again. So the store may forget the response. It must
  not execute a late copy of that request after it has seen the higher `acked_below`. Only a `FollowedCall` ends later.
- At most `WINDOW` numbers are between `acked_below` and the next number, and their requests have at most
  `UNANSWERED_BYTES_MAX` bytes. Further writes wait in line. If the line is full, they are refused with `overloaded`.
- The keep-alive of a lease does not wait in line. Otherwise a program that writes more than its cluster can take would
  lose its leases. `KEEP_ALIVE_SLOTS` numbers beyond the window are reserved for keep-alives.
- If a session has expired, a write whose outcome is unknown is never sent in a new session: see `call.py`.

After RIFL, "Implementing Linearizability at Large Scale and Low Latency" (SOSP 2015), and Ongaro's thesis, section 6.3.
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

# `KEEP_ALIVE_SLOTS` and `WINDOW` share the responses that the store keeps for a session. `KEEP_ALIVE_SLOTS` is enough
# for a few keep-alives of each of some tens of leases, while the oldest request is being retried.
KEEP_ALIVE_SLOTS = 64
WINDOW = RESPONSES_MAX - KEEP_ALIVE_SLOTS
# Twenty of the largest requests, or a full window of 32 KiB each. That keeps any node busy, and fits into memory.
UNANSWERED_BYTES_MAX = 32 * 1024 * 1024
# Writes that may wait behind a full window. Sixteen windows are more than a second's work. A longer line helps nobody.
QUEUED_MAX = 16 * WINDOW
# A session expires after 60 s without a request, so three renewals in a row would have to get lost. If a session's time
# is shorter, it is renewed more often.
RENEW_EVERY_S = 20.0
# After an outage of this length, the session may have expired, and with it the response.
FOLLOWED_S = 60.0

# The leader gives these refusals by itself, for what holds at that moment. They say nothing about an earlier attempt.
_REFUSED_BEFORE_THE_LOG = frozenset({"unauthenticated", "access_denied", "quota_exceeded"})

_OPEN = codec.encode_request(OpenSession())
_CLOSE = codec.encode_request(CloseSession())
_KEEP = codec.encode_request(KeepSession())


class Session:
    """The id and the numbers of one session."""

    __slots__ = ("_over", "acked_below", "id", "next_seq", "used")

    def __init__(self, id: int) -> None:
        self.id = id
        self.next_seq = 1
        self.acked_below = 1
        self.used = True
        """True if a write was sent since the last renewal was due."""
        self._over: set[int] = set()

    def take(self) -> int:
        seq = self.next_seq
        self.next_seq = seq + 1
        self.used = True
        return seq

    def over(self, seq: int) -> None:
        """Note that no call waits for this number any more. Amortised O(1)."""
        assert self.acked_below <= seq < self.next_seq, "each number ends once, after it was taken"
        if seq != self.acked_below:
            self._over.add(seq)
            return
        seq += 1
        while seq in self._over:
            self._over.remove(seq)
            seq += 1
        self.acked_below = seq


class WriteCall(Call):
    """A write. `session` is None until the write gets its number. An `OpenSession` request never has one: if it is
    retried, the store opens a second session, which nobody uses and which expires."""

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
        # A retried request also has the newest `acked_below`. It is at most the request's own number, which is
        # in flight.
        return Write(frame_id, session.id, self.seq, session.acked_below, Raw(self.request))

    def refused(self, code: str, message: str, operation: tuple[int, ...]) -> None:
        session = self.session
        if session is not None and code == "session_expired":
            self._sessions.expired(session)
            if self.outcome_unknown:
                self.fail(OutcomeUnknown(self._message("the client's session expired before a response came")))
            else:
                self._sessions.readmit(self)
        elif session is not None and code == "session_full":
            # The store keeps responses that this client has received by now. The next frame says so, and makes room.
            self.last_code, self.last_error = "", f"{message} [{code}]"
            self._dispatcher.again(self)
        elif code == "stale_sequence":
            self.fail(OutcomeUnknown(self._message("the store has forgotten the response")))
        elif code in _REFUSED_BEFORE_THE_LOG and self.outcome_unknown:
            self.refuse(error_for(code, message))
        else:
            super().refused(code, message, operation)

    def refuse(self, error: KvError) -> None:
        if self.outcome_unknown:
            # An earlier attempt may have taken effect, for example before the client's access key was removed.
            self.fail(OutcomeUnknown(f"{error}; the write may have taken effect before, at most once"))
        else:
            super().refuse(error)

    def late(self, what: str, code: str) -> KvError:
        if self.session is not None and (self.outcome_unknown or self.under_way):
            return OutcomeUnknown(self._message(f"{what}; the write may have taken effect, at most once"))
        return super().late(what, code)

    def _why_not_sent(self) -> Reason:
        # The call waits for a session. So it waits for the same reason as the call that opens the session.
        opening = self._sessions.opening if self.session is None else None
        if opening is not None and opening is not self:
            return opening.reason()
        return super()._why_not_sent()

    def released(self) -> None:
        self._sessions.over(self)

    def on_new_cluster(self) -> None:
        # The new cluster has its own sessions. The old session's number may belong to another client there.
        if self.session is None:
            return  # it opens a session, or waits for one
        if self.outcome_unknown:
            self.fail(
                OutcomeUnknown(self._message("another cluster has taken the place of the one that received this write"))
            )
        else:
            self.rest()
            self._sessions.readmit(self)


class FollowedCall(WriteCall):
    """A write whose caller wants to learn the outcome even after the deadline.

    If the outcome is unknown at its deadline, the caller gets `OutcomeUnknown` as usual. But the call goes on with
    `nothing`, a request without any effect, under the same number. If the write has taken effect, the store returns the
    same response. Otherwise `nothing` uses the number up, so the write can never take effect. `on_late` gets either
    response. It gets none if the store does not respond within `FOLLOWED_S`.
    """

    __slots__ = ("_is_late", "_nothing", "_on_late")

    def __init__(
        self,
        dispatcher: Dispatcher,
        loop: asyncio.AbstractEventLoop,
        deadline: float,
        request: bytes,
        sessions: Sessions,
        nothing: bytes,
        on_late: Callable[[Any], object],
    ) -> None:
        super().__init__(dispatcher, loop, deadline, request, sessions)
        self._nothing = nothing
        self._on_late = on_late
        self._is_late = False

    def frame(self, frame_id: int) -> ClientFrame:
        frame = super().frame(frame_id)
        return replace(frame, request=Raw(self._nothing)) if self._is_late else frame

    def expire(self) -> None:
        error = self.late("no response in time", "timeout")
        if self._is_late or self.future.done() or not isinstance(error, OutcomeUnknown):
            super().expire()
            return
        self._is_late = self.outcome_unknown = True
        self.future.set_exception(error)
        self.future = self.future.get_loop().create_future()
        self.future.add_done_callback(self._tell)
        self.deadline += FOLLOWED_S
        self._dispatcher.hold(self)

    def _tell(self, future: asyncio.Future[object]) -> None:
        if future.exception() is None:
            self._on_late(future.result())


class Sessions:
    """Numbers the writes of a client, and keeps a session open for them."""

    def __init__(self, loop: asyncio.AbstractEventLoop, dispatcher: Dispatcher, timeout_s: float) -> None:
        self._loop = loop
        self._dispatcher = dispatcher
        self._timeout_s = timeout_s
        self._session: Session | None = None
        self.opening: WriteCall | None = None
        """The call that opens a session for the writes in line. None if no session is being opened."""
        self._line: OrderedDict[WriteCall, None] = OrderedDict()
        self._in_flight_bytes = 0
        self._renew_every_s = RENEW_EVERY_S
        self._renewing = Countdown(loop.call_later)
        self._closed = False

    @property
    def id(self) -> int:
        """The id of the open session, or 0."""
        return 0 if self._session is None else self._session.id

    def submit(self, call: WriteCall) -> None:
        """Number a write and send it, or let it wait in line. Raises `Unavailable` (`overloaded`) if the line is
        full."""
        session = self._session
        if session is not None and ((not self._line and self._has_room(session)) or self._may_overtake(session, call)):
            self._dispatcher.hold(call)
            self._admit(session, call)
            return
        if len(self._line) >= QUEUED_MAX:
            raise Unavailable(
                f"{QUEUED_MAX} writes of this client wait behind {WINDOW} in flight; send fewer at a time",
                code="overloaded",
            )
        self._dispatcher.hold(call)
        self._line[call] = None
        if session is None:
            self._open()

    def over(self, call: WriteCall) -> None:
        """A call has ended, with a result or without."""
        session = call.session
        if session is None:
            self._line.pop(call, None)
            return
        session.over(call.seq)
        self._in_flight_bytes -= len(call.request)
        if self._line:
            self._advance()

    def expired(self, session: Session) -> None:
        """A session has expired. Writes that are not sent yet get a new one."""
        if session is self._session:
            self._session = None

    def forget(self) -> None:
        """Forget the session, because another cluster has taken the place of the one that knew it."""
        self._session = None

    def readmit(self, call: WriteCall) -> None:
        """Put a call at the front of the line for a new session. The call took no effect, and its session is gone."""
        assert not call.outcome_unknown, "a write with an unknown outcome is never sent in another session"
        self._in_flight_bytes -= len(call.request)
        call.session, call.seq = None, 0
        self._line[call] = None
        self._line.move_to_end(call, last=False)
        if self._session is None:
            self._open()
        else:
            self._advance()

    async def close(self, timeout_s: float) -> None:
        """Close the session if the leader can be reached within `timeout_s`. Otherwise it expires after its time
        to live."""
        self._closed = True
        self._renewing.stop()
        session, self._session = self._session, None
        if session is None or not self._dispatcher.leader_ready:
            return
        call = WriteCall(self._dispatcher, self._loop, self._loop.time() + timeout_s, _CLOSE, self)
        call.future.add_done_callback(_retrieve)
        self._dispatcher.hold(call)
        self._admit(session, call)
        await asyncio.wait((call.future,))  # it ends at its own deadline at the latest

    # --- inside -------------------------------------------------------------------------------------------------------

    def _has_room(self, session: Session) -> bool:
        return session.next_seq - session.acked_below < WINDOW and self._in_flight_bytes < UNANSWERED_BYTES_MAX

    @staticmethod
    def _may_overtake(session: Session, call: WriteCall) -> bool:
        is_room = session.next_seq - session.acked_below < WINDOW + KEEP_ALIVE_SLOTS
        return is_room and codec.is_keep_alive(call.request)

    def _admit(self, session: Session, call: WriteCall) -> None:
        call.session = session
        call.seq = session.take()
        self._in_flight_bytes += len(call.request)
        self._dispatcher.attempt(call)

    def _advance(self) -> None:
        """Send the writes in line, as far as there is room."""
        session = self._session
        if session is None:
            return
        now = self._loop.time()
        while self._line and self._has_room(session):
            call, _ = self._line.popitem(last=False)
            if call.deadline > now:  # otherwise it is about to end at its deadline
                self._admit(session, call)

    def _open(self) -> None:
        if self.opening is not None or self._closed:
            return
        call = WriteCall(self._dispatcher, self._loop, self._loop.time() + self._timeout_s, _OPEN, self)
        self.opening = call
        call.future.add_done_callback(self._opened)
        self._dispatcher.submit(call)

    def _opened(self, future: asyncio.Future[object]) -> None:
        self.opening = None
        error = asyncio.CancelledError() if future.cancelled() else future.exception()
        if self._closed:
            return
        if error is None:
            result = future.result()
            if isinstance(result, SessionResult):
                self._session = Session(result.session)
                self._renew_every_s = min(RENEW_EVERY_S, result.ttl_ms / 1000 / 3)
                if not self._renewing.runs:
                    self._renewing.start(self._renew_every_s, self._renew)
                self._advance()
                return
            error = InternalError(f"the server responded with {type(result).__name__} to OpenSession")
        if isinstance(error, Unavailable):
            # The opening ended at its deadline. The writes in line have later deadlines of their own, so try again.
            if self._line:
                self._open()
            return
        assert isinstance(error, KvError), "an opening ends with a response or at its deadline"
        waiting, self._line = self._line, OrderedDict()
        for call in waiting:
            call.fail(error_for(error.code, error.message))

    def _renew(self) -> None:
        session = self._session
        if session is None or self._closed:
            return
        if not session.used:
            call = WriteCall(self._dispatcher, self._loop, self._loop.time() + self._renew_every_s, _KEEP, self)
            # If it fails, the session may expire. The next write finds that out, and gets a new one.
            call.future.add_done_callback(_retrieve)
            self.submit(call)
        session.used = False
        self._renewing.start(self._renew_every_s, self._renew)


def _retrieve(future: asyncio.Future[object]) -> None:
    """Take the error of a call that nobody awaits. Otherwise the loop would report it as forgotten."""
    if not future.cancelled():
        future.exception()
