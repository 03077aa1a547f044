"""A call: one request, retried until its response arrives or its deadline passes.

Each transmission of the request is an *attempt*, whose result determines the next step:

| result of the attempt | applied? | next step |
|---|---|---|
| a result or a rejection | as reported | complete the call |
| `not_leader`, `overloaded`, `storage_failed`, `shutting_down` … | no | retry |
| `outcome_unknown`, or a lost connection | unknown | retry. The session makes this idempotent for writes |
| `session_expired` | no | retry in a new session, unless an earlier attempt's outcome is unknown |

A write keeps its session and sequence number across attempts, so the store applies it at most once. Cluster changes
have no session, and are not retried after an unknown outcome (see `AdminCall`).

At the deadline, a write or cluster change raises `OutcomeUnknown` if any attempt may have taken effect. Otherwise the
call raises `Unavailable` with the last error code that it received, such as `no_leader`. A call that was never sent
takes its code from the pool, or from the call that is opening its session. The code is `timeout` if there is none, or
if a newer attempt is in flight.

A call uses a single future and no task. Attempts, backoff and the deadline are driven by callbacks.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable
from typing import cast

from msgspec import Raw

from kvstore.client.transport.deadlines import Deadlines
from kvstore.client.transport.pool import Link, Pool, Reason, Route
from kvstore.protocol import codec
from kvstore.protocol.codec import Answer, ClientFrame, Failure, Intent, Read, RelayableFrame, Relayed, ServerFrame
from kvstore.protocol.errors import KvError, OutcomeUnknown, Refused, Unavailable, error_for, reports_corruption
from kvstore.protocol.model import ErrorResult
from kvstore.system.timing.backoff import backoff_s

# The minimum is roughly the time a busy leader needs for one batch. The maximum keeps the retry load low, while clients
# still notice a recovery within half a second.
BACKOFF_MIN_S = 0.010
BACKOFF_MAX_S = 0.500
# In-flight reads per client, enough to saturate any node. Writes are limited by the session.
READS_MAX = 16_384


class Call:
    """Base class for calls. Implements the `Receiver` and `Waiter` protocols."""

    __slots__ = (
        "_dispatcher",
        "_frame_id",
        "_is_done",
        "_link",
        "_timer",
        "address",
        "attempts",
        "deadline",
        "future",
        "is_waiting",
        "last_code",
        "last_error",
        "outcome_unknown",
        "route",
        "slot",
    )

    def __init__(self, dispatcher: Dispatcher, loop: asyncio.AbstractEventLoop, deadline: float, route: Route) -> None:
        self._dispatcher = dispatcher
        self._frame_id = 0
        self._link: Link | None = None
        self._is_done = False
        self._timer: asyncio.TimerHandle | None = None
        self.address = ""
        """The node that must serve the call. If empty, `route` selects one."""
        self.attempts = 0
        self.deadline = deadline
        self.future: asyncio.Future[object] = loop.create_future()
        self.is_waiting = False
        self.outcome_unknown = False
        """True if a previous attempt may have taken effect."""
        self.last_code = ""
        """The error code of the last attempt. Empty if there was none, or if its outcome is unknown."""
        self.last_error = ""
        self.route = route
        self.slot = 0

    # --- subclass hooks -----------------------------------------------------------------------------------------------

    def frame(self, frame_id: int) -> ClientFrame:
        raise NotImplementedError

    def on_rejected(self, error: KvError) -> None:
        """Handle a definitive rejection by the store."""
        self.fail(error)

    def on_outcome_unknown(self) -> None:
        """Handle an attempt whose outcome is unknown."""
        self._dispatcher.schedule_retry(self)

    def record_storage_failure(self, link: Link, pool: Pool) -> bool:
        """Record a storage failure on `link`, and return True if no other node is left to try."""
        return False

    def on_done(self) -> None:
        """Clean up after the call has ended, successfully or not."""

    def on_new_cluster(self) -> None:
        """Handle the replacement of the cluster. No attempt is in flight at this point."""

    def no_response_error(self, summary: str, code: str) -> KvError:
        """Return the error for a call that ends without a response, on timeout or when the client closes."""
        return Unavailable(self._format_error(summary), code=code)

    # --- for callers and the dispatcher -------------------------------------------------------------------------------

    def choose(self, pool: Pool) -> Link | None:
        return pool.choose_address(self.address) if self.address else pool.choose(self.route)

    def needs_relay(self, pool: Pool, link: Link) -> bool:
        """Return whether the node at `link` must forward the request to another node."""
        if self.address:
            return link.address != self.address
        return self.route is Route.LEADER and not pool.is_leader(link)

    @property
    def in_flight(self) -> bool:
        return self._link is not None

    def finish(self, result: object) -> None:
        self._release()
        if not self.future.done():
            self.future.set_result(result)

    def fail(self, error: KvError) -> None:
        self._release()
        if not self.future.done():
            self.future.set_exception(error)

    def expire(self) -> None:
        link = self._link
        self.fail(self.no_response_error("request timed out", self.pending_reason().code or "timeout"))
        if not self.address:
            self._dispatcher.on_timeout(link)

    def drop(self) -> None:
        """Abandon the call, because the caller has stopped waiting."""
        self._release()
        self.future.cancel()

    def mark_sent(self, link: Link, frame_id: int) -> None:
        self._link = link
        self._frame_id = frame_id
        self.attempts += 1

    def set_retry_timer(self, timer: asyncio.TimerHandle) -> None:
        self._timer = timer

    def wake(self) -> None:
        self._timer = None
        self.is_waiting = False
        self._dispatcher.attempt(self)

    def suspend(self) -> None:
        """Suspend attempts until `wake` or `Dispatcher.attempt` is called."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if self.is_waiting:
            self.is_waiting = False
            self._dispatcher.remove_waiter(self)

    def reject(self, error: KvError) -> None:
        # Copy the error, because raising one instance in several tasks would mix their tracebacks.
        self.fail(error_for(error.code, error.message))

    def _release(self) -> None:
        if self._is_done:
            return
        self._is_done = True
        self.suspend()
        if self._link is not None:
            if self._link.channel is not None:
                self._link.channel.forget(self._frame_id)
            self._link = None
        self._dispatcher.done(self)
        self.on_done()

    def pending_reason(self) -> Reason:
        if self.last_error:
            return Reason("" if self.in_flight else self.last_code, self.last_error)
        if self._link is not None:
            return Reason("", f"{self._link.address} has not responded")
        return self._unsent_reason()

    def _unsent_reason(self) -> Reason:
        return self._dispatcher.wait_reason(self.route)

    def _format_error(self, summary: str) -> str:
        notes = [self.pending_reason().text, f"attempts: {self.attempts}" if self.attempts else ""]
        note = "; ".join(filter(None, notes))
        return f"{summary} ({note})" if note else summary

    # --- receiver -----------------------------------------------------------------------------------------------------

    def on_frame(self, frame: ServerFrame) -> None:
        if self._is_done:
            return
        link, self._link = self._link, None
        if type(frame) is Answer:
            try:
                result = codec.decode_result(frame.result)
            except Refused as error:  # undecodable response, so the outcome is unknown
                self.last_code, self.last_error = "", str(error)
                self.outcome_unknown = True
                if link is not None:
                    link.close(f"the node sent an undecodable response: {error}")
                self.on_outcome_unknown()
                return
            if not isinstance(result, ErrorResult):
                self.finish(result)
                return
            cause = codec.to_exception(result)
            leader_hint = ""
        elif type(frame) is Failure:
            cause = codec.to_exception(frame)
            leader_hint = frame.leader
        else:
            self.finish(frame)
            return
        if isinstance(cause, Unavailable):
            self.last_code, self.last_error = cause.code, f"{link.address if link else ''}: {cause}"
            self._dispatcher.on_unavailable(self, link, cause.code, cause.message, leader_hint)
        elif isinstance(cause, OutcomeUnknown):
            self.last_code, self.last_error = "", f"{link.address if link else ''}: {cause}"
            self.outcome_unknown = True
            self.on_outcome_unknown()
        else:
            self.on_rejected(cause)

    def on_lost(self) -> None:
        if self._is_done:
            return
        link, self._link = self._link, None
        self.last_code = ""
        self.last_error = link.last_error if link is not None else self.last_error
        self.outcome_unknown = True
        self.on_outcome_unknown()


class ReadCall(Call):
    """A read, which is safe to retry on any node."""

    __slots__ = ("_failed_links", "_level", "_min_revision", "_request")

    def __init__(
        self,
        dispatcher: Dispatcher,
        loop: asyncio.AbstractEventLoop,
        deadline: float,
        request: bytes,
        level: int,
        min_revision: int,
        route: Route,
        address: str = "",
    ) -> None:
        super().__init__(dispatcher, loop, deadline, route)
        self.address = address
        self._request = request
        self._level = level
        self._min_revision = min_revision
        self._failed_links: tuple[Link, ...] = ()  # nodes that returned `storage_failed` for this read

    def choose(self, pool: Pool) -> Link | None:
        if self.address:
            return pool.choose_address(self.address)
        if self._failed_links and self.route is not Route.LEADER:
            return pool.choose_avoiding(self._failed_links)
        return pool.choose(self.route)

    def record_storage_failure(self, link: Link, pool: Pool) -> bool:
        if link not in self._failed_links:
            self._failed_links += (link,)
        return bool(self.address) or pool.has_only(self._failed_links)

    def on_done(self) -> None:
        self._dispatcher.read_done()

    def on_new_cluster(self) -> None:
        # The old cluster's revisions are meaningless now. The new cluster validates any requested revision itself.
        self._min_revision = 0

    def frame(self, frame_id: int) -> ClientFrame:
        return Read(frame_id, self._level, self._min_revision, Raw(self._request))


class IntentCall(ReadCall):
    """A request to acquire or release a write intent. It modifies no records, so it is safe to retry."""

    __slots__ = ()

    def frame(self, frame_id: int) -> ClientFrame:
        return Intent(frame_id, Raw(self._request))


class AdminCall(Call):
    """A status request or a cluster change. Changes have no session, so they are not retried if they may have run."""

    __slots__ = ("_make_frame",)

    def __init__(
        self,
        dispatcher: Dispatcher,
        loop: asyncio.AbstractEventLoop,
        deadline: float,
        make_frame: Callable[[int], ClientFrame],
        *,
        is_change: bool,
        address: str = "",
    ) -> None:
        super().__init__(dispatcher, loop, deadline, Route.LEADER if is_change else Route.ANY)
        self._make_frame = make_frame
        self.address = address

    def frame(self, frame_id: int) -> ClientFrame:
        return self._make_frame(frame_id)

    def on_outcome_unknown(self) -> None:
        if self.route is Route.LEADER:
            self.fail(self.no_response_error("the connection was lost", "unavailable"))
        else:
            super().on_outcome_unknown()

    def no_response_error(self, summary: str, code: str) -> KvError:
        if self.route is Route.LEADER and (self.outcome_unknown or self.in_flight):
            summary = f"{summary}; the change may have taken effect, so check the member list before retrying"
            return OutcomeUnknown(self._format_error(summary))
        return super().no_response_error(summary, code)


class Dispatcher:
    """Sends and retries calls, and enforces their deadlines."""

    __slots__ = ("_deadlines", "_loop", "_next_id", "_pool", "_read_count", "_rng")

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        pool: Pool,
        deadlines: Deadlines,
        rng: random.Random,
        next_id: Callable[[], int],
    ) -> None:
        self._loop = loop
        self._pool = pool
        self._deadlines = deadlines
        self._rng = rng
        self._next_id = next_id
        self._read_count = 0

    def wait_reason(self, route: Route) -> Reason:
        return self._pool.wait_reason(route)

    @property
    def leader_ready(self) -> bool:
        return self._pool.leader_ready

    def submit_read(self, call: ReadCall) -> None:
        if self._read_count >= READS_MAX:
            raise Unavailable(
                f"this client already has {READS_MAX} reads in flight; send fewer at a time", code="overloaded"
            )
        self._read_count += 1
        self.submit(call)

    def read_done(self) -> None:
        self._read_count -= 1

    def submit(self, call: Call) -> None:
        self._deadlines.add(call)
        self.attempt(call)

    def track_deadline(self, call: Call) -> None:
        """Enforce a call's deadline without sending it. The session decides when to send."""
        self._deadlines.add(call)

    def attempt(self, call: Call) -> None:
        link = call.choose(self._pool)
        channel = link.channel if link is not None else None
        if link is None or channel is None:
            call.is_waiting = True
            self._pool.add_waiter(call)
            return
        frame_id = self._next_id()
        call.mark_sent(link, frame_id)
        frame = call.frame(frame_id)
        if call.needs_relay(self._pool, link):
            frame = Relayed(cast(RelayableFrame, frame), call.address)
        channel.send(frame, call)

    def on_unavailable(self, call: Call, link: Link | None, code: str, message: str, leader_hint: str) -> None:
        """Handle an attempt that had no effect, usually by retrying."""
        if not call.address:
            self._pool.report_failure(link, code, leader_hint)
        has_tried_all = code == "storage_failed" and link is not None and call.record_storage_failure(link, self._pool)
        if has_tried_all and reports_corruption(code, message):
            call.fail(error_for(code, message))
        elif code == "transfer_failed":
            call.fail(error_for(code, message))  # the operator decides whether to try again
        elif code == "not_leader" and leader_hint and call.attempts == 1:
            self.attempt(call)  # the first redirect is routine, so skip the backoff
        else:
            self.schedule_retry(call)

    def on_timeout(self, link: Link | None) -> None:
        """Report the node that left a call unanswered, so that later calls can use another."""
        self._pool.report_failure(link, "timeout", "")

    def schedule_retry(self, call: Call) -> None:
        delay_s = backoff_s(call.attempts - 1, BACKOFF_MIN_S, BACKOFF_MAX_S, self._rng.random())
        call.set_retry_timer(self._loop.call_later(delay_s, call.wake))

    def calls(self) -> list[Call]:
        return [call for call in self._deadlines.items() if isinstance(call, Call)]

    def remove_waiter(self, call: Call) -> None:
        self._pool.remove_waiter(call)

    def done(self, call: Call) -> None:
        self._deadlines.remove(call)

    def close(self) -> None:
        for call in self._deadlines.close():
            assert isinstance(call, Call)
            call.fail(call.no_response_error("this client was closed", "closed"))
