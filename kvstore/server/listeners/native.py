"""The native listener. Clients send pipelined msgpack frames over TCP and receive responses in any order.

- The first frame must be `Hello`. A client with the wrong protocol version, cluster or credentials receives an error
  and is disconnected, as is one whose access key is revoked later.
- A malformed frame closes its connection after a `Failure` with id 0. These errors are counted by code and logged at a
  limited rate.
- All responses to a connection in one loop iteration are coalesced into a single socket write.
- Backpressure bounds every buffer. Reading pauses while a connection is at `IN_FLIGHT_MAX` or `IN_FLIGHT_BYTES_MAX`,
  while its responses pile up, or while the node is overloaded. A client that leaves `UNREAD_BYTES_MAX` unread, or stops
  reading for `WRITE_TIMEOUT_S`, is disconnected.
- The number of connections is capped to leave file descriptors for the log and peers. At the limit, a new connection
  evicts an old unauthenticated one, or is rejected if there is none.
- Each access key gets a fair share of connections and buffer memory (`kvstore/shares.py`). Connections beyond that
  share are rejected or closed.
- One socket read may contain thousands of frames. After `_ITERATION_BUDGET_US` of work, the rest are deferred to the
  next loop iteration, which serves connections round robin.
- Processing time is charged to the connection's access key. While the key exceeds its fair share, its connections are
  read just enough for keep-alives (`TimeShares`).
- No task or future is created per request.

The listener only decodes, encodes and counts; the node (`Handler`) authenticates clients and executes requests.
Connections use TLS if the node has certificates (`system/tls/transport.py`).
"""

from __future__ import annotations

import asyncio
import math
from collections import Counter, deque
from collections.abc import Callable
from itertools import islice
from typing import Protocol, cast

from msgspec import Struct

from kvstore.protocol import codec
from kvstore.protocol.errors import KvError, Refused, Unavailable, error_for
from kvstore.server.listeners.throttle import QUEUE_TIMEOUT_S, Throttle, is_keep_alive_frame
from kvstore.server.requests.replies import ClientConnection, Reply, fair_share_error, shutdown_error
from kvstore.shares import ADMINS, TimeShares, Usage
from kvstore.state.access.keys import NOBODY
from kvstore.system.env import Environment, Listener, Log, Timer, listen
from kvstore.system.rate_limited_log import RateLimitedLog
from kvstore.system.timing.countdown import Countdown
from kvstore.system.tls.transport import oldest_of_busiest_host
from kvstore.system.tls.x509 import Certificate

# An idle connection uses about 50 KiB. The open file limit may lower this cap (`descriptors.py`).
CONNECTIONS_MAX = 10_000
# Enough for a single client to keep the log busy, but not to fill the batcher.
IN_FLIGHT_MAX = 4_096
IN_FLIGHT_BYTES_MAX = 8 * 1024 * 1024
# A connection with this many unread bytes is congested, and its read requests are postponed.
CONGESTION_THRESHOLD_BYTES = 1024 * 1024
UNREAD_BYTES_MAX = 32 * 1024 * 1024
# Total buffer memory for non-admin clients. One key can keep a few hundred connections fully busy.
BUFFERS_BYTES_MAX = 1024 * 1024 * 1024
WRITE_TIMEOUT_S = 30.0
HELLO_TIMEOUT_S = 10.0
# Ample for a name, secret and cluster id. With the normal frame limit, unauthenticated clients could tie up 2 MiB per
# connection.
_HELLO_BYTES_MAX = 4 * 1024
# TLS handshakes may use any free connection slots, but this many are always allowed.
_HANDSHAKES_MIN = 16
# The number of oldest unauthenticated connections to consider for eviction. A flooding host mostly evicts its own.
_EVICTION_CANDIDATES = 64
_SWEEP_INTERVAL_S = 1.0
# How long a closing listener waits for clients to read their last responses.
_LINGER_TIMEOUT_S = 1.0
# The work budget that all connections share per loop iteration. Each frame is charged the worst case for its size: a
# status request, or a request that consists of many tiny operations.
_ITERATION_BUDGET_US = 30_000
_FRAME_COST_US = 25
_FRAME_BYTES_PER_US = 16
_MALFORMED_FRAME = "malformed_frame"
# The number of timed-out requests to reject per pass, which takes 1 to 2 ms.
_EXPIRED_PER_PASS = 256
_TLS_REQUIRED_RESPONSE = codec.encode_frame(
    codec.Failure(
        0,
        "tls_required",
        "this node only accepts TLS connections: pass its CA, as in kvstore://host:port?ca=ca.pem",
    )
)


class Handler(Protocol):
    """The part of the node that the listener uses."""

    time: TimeShares

    def handle(self, frame: codec.ClientFrame, reply: Reply, connection: ClientConnection | None = None) -> None: ...

    def connection_closed(self, connection: ClientConnection) -> None: ...

    def share_owner(self, connection: ClientConnection) -> int: ...

    def cpu_account(self, connection: ClientConnection) -> int: ...


class NativeStats(Struct, frozen=True):
    """Listener statistics since startup.

    - `invalid_input`: connections closed for invalid input, by error code.
    - `responses`: requests by kind and outcome ("ok", "refused" or a failure code).
    - `plain`: open connections that do not use TLS.
    - `throttled`: the number of times a connection hit the rate limit.
    """

    connections: int
    plain: int
    accepted: int
    refused_full: int
    requests: int
    throttled: int
    closed_slow: int
    invalid_input: tuple[tuple[str, int], ...]
    responses: tuple[tuple[str, str, int], ...]


class NativeListener:
    def __init__(self, env: Environment, handler: Handler, log: Log, rate: int = 0) -> None:
        """`rate` is the limit per connection in requests per second, or 0 for no limit."""
        self.rate = rate
        self.handle = handler.handle
        self.time = handler.time
        self.cpu_account = handler.cpu_account
        self._handler = handler
        self.call_soon = env.scheduler.call_soon
        self._env = env
        self._limited_log = RateLimitedLog(log, env.clock)
        self._socket: Listener | None = None
        self._connections: dict[_Connection, None] = {}  # oldest first
        self._unauthenticated: dict[_Connection, None] = {}  # oldest first
        self._slots = Usage()  # authenticated connections, by access key
        self.buffers = Usage()
        self._sweep_timer = Countdown(env.scheduler.call_later)
        self.budget_us = _ITERATION_BUDGET_US
        self.waiting: dict[_Connection, None] = {}  # connections with deferred work, in FIFO order
        self._backpressure = False
        self._closing = False
        self._on_empty: Callable[[], None] | None = None
        self.accepted = 0
        self.refused_full = 0
        self.requests = 0
        self.throttled = 0
        self.closed_slow = 0
        self.invalid_input: Counter[str] = Counter()
        self.responses: Counter[tuple[str, str]] = Counter()

    async def start(self, address: str) -> None:
        """Start listening. Raises OSError if the address cannot be bound."""
        self._socket = await listen(
            self._env,
            address,
            self._accept,
            self.record_invalid_input,
            _TLS_REQUIRED_RESPONSE,
            self._handshake_limit,
            "client",
            lambda error: codec.encode_frame(codec.Failure(0, error.code, error.message)),
        )
        self._sweep_timer.start(_SWEEP_INTERVAL_S, self._sweep)

    @property
    def address(self) -> str:
        assert self._socket is not None, "the listener is not open"
        return self._socket.address

    def stats(self) -> NativeStats:
        return NativeStats(
            connections=len(self._connections),
            plain=sum(connection.is_plain for connection in self._connections),
            accepted=self.accepted,
            refused_full=self.refused_full,
            requests=self.requests,
            throttled=self.throttled,
            closed_slow=self.closed_slow,
            invalid_input=tuple(sorted(self.invalid_input.items())),
            responses=tuple((*key, count) for key, count in sorted(self.responses.items())),
        )

    def set_backpressure(self, enabled: bool) -> None:
        self._backpressure = enabled
        for connection in tuple(self._connections):
            connection.update_reading()

    def disconnect_revoked(self, is_known: Callable[[int], bool], error: Refused) -> None:
        for connection in tuple(self._connections):
            connection.disconnect_revoked(is_known, error)

    def stop_accepting(self) -> None:
        """Stop accepting connections and reading requests. Responses are still sent."""
        self._closing = True
        if self._socket is not None:
            self._socket.close()
        for connection in tuple(self._connections):
            connection.update_reading()
            connection.reject_throttled(shutdown_error())

    def close(self, on_empty: Callable[[], None]) -> None:
        """Close each connection once its responses are sent, or after `_LINGER_TIMEOUT_S`, then call `on_empty()`."""
        self._closing = True
        self._sweep_timer.stop()
        self._on_empty = on_empty
        for connection in tuple(self._connections):
            connection.finish()
        self._env.scheduler.call_later(_LINGER_TIMEOUT_S, self._abort_all)
        self._check_empty()

    # --- called by connections ----------------------------------------------------------------------------------------

    @property
    def is_reading_paused(self) -> bool:
        return self._backpressure or self._closing

    def now(self) -> float:
        return self._env.clock.monotonic()

    def call_later(self, delay_s: float, callback: Callable[[], object]) -> Timer:
        return self._env.scheduler.call_later(delay_s, callback)

    def spend(self, cost_us: int) -> None:
        """Charge work to the budget. Once it is exhausted, all connections wait for the next loop iteration."""
        budget_us = self.budget_us
        self.budget_us = budget_us - cost_us
        if 0 < budget_us <= cost_us:
            self.call_soon(self._next_iteration)

    def _next_iteration(self) -> None:
        self.budget_us = _ITERATION_BUDGET_US
        while self.waiting and self.budget_us > 0:
            connection = next(iter(self.waiting))
            del self.waiting[connection]
            connection.resume()

    def record_invalid_input(self, peer: str, error: KvError) -> None:
        self.invalid_input[error.code] += 1
        self._limited_log.warning("connection_refused", error.code, peer=peer, message=error.message)

    def record_slow_client(self, peer: str, reason: str) -> None:
        self.closed_slow += 1
        self._limited_log.warning("slow_connection_closed", "slow", peer=peer, why=reason)

    def register(self, connection: _Connection) -> Unavailable | None:
        """Register a new connection. Return an error if it is rejected, in which case the caller must close it."""
        self._connections[connection] = None
        if self._closing:
            return shutdown_error()
        limit = self._connection_limit
        if len(self._connections) > limit:
            self.refused_full += 1
            if not self._unauthenticated:
                return Unavailable(
                    f"this node is at its limit of {limit} connections; use another node", code="overloaded"
                )
            oldest = oldest_of_busiest_host(
                {other: other.peer for other in islice(self._unauthenticated, _EVICTION_CANDIDATES)}
            )
            self.unregister(oldest)
            oldest.abort()
        self._unauthenticated[connection] = None
        self.accepted += 1
        return None

    def acquire_slot(self, connection: _Connection) -> bool:
        """Count an authenticated connection towards its access key's fair share. Return False if no slot is free."""
        share_owner = self._handler.share_owner(connection)
        if connection not in self._unauthenticated or not self._slots.allows(self._connection_limit, share_owner):
            self.refused_full += connection in self._unauthenticated
            return False
        del self._unauthenticated[connection]
        self._slots.add(share_owner)
        connection.share_owner = share_owner
        return True

    def unregister(self, connection: _Connection) -> None:
        """Unregister a closed or closing connection. Idempotent."""
        self._unauthenticated.pop(connection, None)
        if connection in self._connections:
            del self._connections[connection]
            if connection.share_owner is not None:
                self._slots.add(connection.share_owner, -1)
            self._handler.connection_closed(connection)
        self._check_empty()

    # --- internals ----------------------------------------------------------------------------------------------------

    def _accept(self) -> asyncio.Protocol:
        return _Connection(self)

    @property
    def _connection_limit(self) -> int:
        return min(CONNECTIONS_MAX, self._env.shares.clients)

    def _handshake_limit(self) -> int:
        return max(_HANDSHAKES_MIN, self._connection_limit - len(self._connections))

    def _sweep(self) -> None:
        """Check the deadlines of all connections, which avoids a timer per connection."""
        self._sweep_timer.start(_SWEEP_INTERVAL_S, self._sweep)
        now = self.now()
        for connection in tuple(self._connections):
            connection.check_deadlines(now)

    def _abort_all(self) -> None:
        for connection in tuple(self._connections):
            connection.abort()

    def _check_empty(self) -> None:
        if self._on_empty is not None and not self._connections:
            on_empty, self._on_empty = self._on_empty, None
            on_empty()


class _Connection(asyncio.Protocol):
    """A client connection. Implements `ClientConnection`."""

    __slots__ = (
        "_authenticated",
        "_closing",
        "_cpu_account",
        "_flush_due",
        "_held_bytes",
        "_in_flight",
        "_in_flight_bytes",
        "_listener",
        "_over_time_share",
        "_postponed",
        "_progress_at",
        "_protocol",
        "_reader",
        "_reading",
        "_request_sizes",
        "_send_buffer",
        "_send_buffer_bytes",
        "_send_paused",
        "_throttle",
        "_throttle_timer",
        "_transport",
        "_unread_bytes",
        "certificate",
        "credential_id",
        "is_plain",
        "peer",
        "share_owner",
    )

    def __init__(self, listener: NativeListener) -> None:
        self._listener = listener
        self._transport: asyncio.Transport | None = None
        self._reader = codec.FrameReader(_HELLO_BYTES_MAX)
        self._protocol: int | None = None  # set by Hello
        self._authenticated = False
        self._closing = False
        self._reading = True
        self.peer = ""
        self.certificate: Certificate | None = None
        self.is_plain = False
        self._in_flight = 0
        self._in_flight_bytes = 0
        self._request_sizes: dict[int, int] = {}
        self._send_buffer: list[bytes] = []
        self._send_buffer_bytes = 0
        self._flush_due = False
        self._send_paused = False
        self._unread_bytes: float = 0  # at the last check
        self._postponed: deque[Callable[[], object]] = deque()
        self._progress_at = listener.now()
        self._throttle = Throttle(listener.rate, self._progress_at) if listener.rate else None
        self._throttle_timer: Timer | None = None  # set while requests are queued by the rate limit
        self.credential_id = NOBODY
        self.share_owner: int | None = None  # the fair share that it counts towards, once authenticated
        self._held_bytes = 0
        self._cpu_account = ADMINS  # the account charged for its time; no key is charged before Hello
        self._over_time_share = False  # paused because its access key has used too much time

    # --- asyncio.Protocol ---------------------------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._transport.set_write_buffer_limits(high=CONGESTION_THRESHOLD_BYTES)
        address = transport.get_extra_info("peername")
        self.peer = f"{address[0]}:{address[1]}" if address else ""
        self.certificate = transport.get_extra_info("certificate")
        self.is_plain = transport.get_extra_info("sslcontext") is None
        error = self._listener.register(self)
        if error is not None:
            self._fail(error.code, error.message)

    def connection_lost(self, exc: Exception | None) -> None:
        self._closing = True
        self._transport = None
        if self._throttle_timer is not None:
            self._throttle_timer.cancel()
        self._send_buffer.clear()
        self._postponed.clear()
        self._update_buffer_usage()
        self._listener.unregister(self)

    def data_received(self, data: bytes) -> None:
        if self._closing:
            return
        listener = self._listener
        time_shares = self._listener.time
        if listener.budget_us <= 0:
            self._reader.append(data)
            self._yield_to_loop()
            return
        if time_shares.waiting and self._pause_if_over_time_share():
            self._reader.append(data)
            return
        if self._throttle is not None:
            self._enqueue_throttled(self._throttle, data)
            self._update_buffer_usage()
            return
        started_at = time_shares.now()
        try:
            for body in self._reader.feed(data):
                if not self._receive(body):
                    return
                if listener.budget_us <= 0:
                    self._yield_to_loop()
                    break
                # Hello may have identified a throttled key.
                if time_shares.waiting and self._pause_if_over_time_share():
                    break
        except Refused as error:
            self._reject(error)
            return
        finally:
            time_shares.charge_receiving(self._cpu_account, started_at)
        self._update_buffer_usage()
        if self._in_flight >= IN_FLIGHT_MAX or self._in_flight_bytes >= IN_FLIGHT_BYTES_MAX:
            self.update_reading()

    def _yield_to_loop(self) -> None:
        """Stop reading and processing frames until the listener calls `resume`."""
        self._listener.waiting[self] = None
        self.update_reading()

    def _pause_if_over_time_share(self) -> bool:
        """If the access key is over its time share, stop reading until `resume` is called, and return True."""
        if not self._listener.time.must_wait_to_receive(self._cpu_account, self.resume):
            return False
        self._over_time_share = True
        self.update_reading()
        return True

    def resume(self) -> None:
        self._over_time_share = False
        self._run_postponed()
        self.data_received(b"")
        self.update_reading()

    def pause_writing(self) -> None:
        self._send_paused = True
        self._progress_at = self._listener.now()
        self.update_reading()

    def resume_writing(self) -> None:
        self._send_paused = False
        self._run_postponed()
        self.update_reading()

    # --- ClientConnection ---------------------------------------------------------------------------------------------

    @property
    def congested(self) -> bool:
        return self._send_paused or self._send_buffer_bytes > CONGESTION_THRESHOLD_BYTES

    def postpone(self, work: Callable[[], object]) -> None:
        # This queue is bounded by the in-flight limit, and is drained by `resume_writing` or the next flush.
        if self._transport is not None:
            self._postponed.append(work)

    def push(self, frame: codec.SentFrame) -> None:
        self._send(frame)

    def _run_postponed(self) -> None:
        postponed = self._postponed
        listener = self._listener
        while postponed and not self.congested:
            if listener.budget_us <= 0:
                self._yield_to_loop()
                return
            if listener.time.must_wait_to_receive(self._cpu_account, self.resume):
                return
            started_at = listener.now()
            postponed.popleft()()
            listener.time.charge_receiving(self._cpu_account, started_at)
            listener.spend(int((listener.now() - started_at) * 1e6))

    # --- requests and responses ---------------------------------------------------------------------------------------

    def _receive(self, body: bytes) -> bool:
        """Handle one frame. Return False if it closed the connection, and raise `Refused` if it is invalid."""
        frame = codec.decode_client_frame(body)
        listener = self._listener
        listener.spend(_FRAME_COST_US + len(body) // _FRAME_BYTES_PER_US)
        if not self._authenticated:
            if not isinstance(frame, codec.Hello):
                raise Refused(
                    "the first frame must be Hello, and further frames must wait for Welcome", code=_MALFORMED_FRAME
                )
            if self._protocol is not None:
                raise Refused("duplicate Hello message", code=_MALFORMED_FRAME)
            self._protocol = frame.protocol
            listener.handle(frame, self._respond_to_hello, self)
            self.update_reading()  # pause until authenticated, because the client may send an early keep-alive
            return not self._closing
        if isinstance(frame, codec.Hello):
            raise Refused("duplicate Hello message", code=_MALFORMED_FRAME)
        if frame.id <= 0:
            raise Refused(f"request id {frame.id} is not positive", code=_MALFORMED_FRAME)
        listener.requests += 1
        if isinstance(frame, (codec.WatchCredit, codec.WatchCancel)):
            listener.handle(frame, self._send, self)  # these frames have no response
            return True
        size = len(body)
        self._in_flight += 1
        if size > _SMALL_FRAME_BYTES:
            if frame.id in self._request_sizes:
                raise Refused(f"request id {frame.id} is already in flight", code=_MALFORMED_FRAME)
            self._request_sizes[frame.id] = size
            self._in_flight_bytes += size
        kind = type(frame)
        if kind is codec.Write:
            listener.handle(frame, self._respond_to_write, self)
        elif kind is codec.Read:
            listener.handle(frame, self._respond_to_read, self)
        elif kind is codec.Relayed:
            listener.handle(frame, self._respond_to_relayed, self)
        else:
            listener.handle(frame, self._respond_to_other, self)
        return True

    def _respond_to_hello(self, response: codec.ServerFrame) -> None:
        if isinstance(response, codec.Failure):
            error = error_for(response.code, response.message)
            if isinstance(error, Refused):
                self._reject(error)
            else:  # not the client's fault: the node is starting or stopping
                self._fail(error.code, error.message)
            return
        if not self._listener.acquire_slot(self):
            self._fail("overloaded", fair_share_error("this node's connections").message)
            return
        self._authenticated = True
        self._cpu_account = self._listener.cpu_account(self)
        self._reader.frame_bytes_max = codec.FRAME_BYTES_MAX
        self._send(response)
        self.update_reading()

    def disconnect_revoked(self, is_known: Callable[[int], bool], error: Refused) -> None:
        if self._authenticated and not self._closing and not is_known(self.credential_id):
            self._reject(error)

    def _respond_to_write(self, response: codec.ServerFrame) -> None:
        self._respond("write", response)

    def _respond_to_read(self, response: codec.ServerFrame) -> None:
        self._respond("read", response)

    def _respond_to_relayed(self, response: codec.ServerFrame) -> None:
        self._respond("relayed", response)

    def _respond_to_other(self, response: codec.ServerFrame) -> None:
        self._respond("other", response)

    def _respond(self, kind: str, response: codec.ServerFrame) -> None:
        if type(response) is codec.Answer:
            outcome = "refused" if codec.is_error_result(response.result) else "ok"
        else:
            outcome = response.code if type(response) is codec.Failure else "ok"
        self._listener.responses[kind, outcome] += 1
        self._in_flight -= 1
        if self._request_sizes:
            self._in_flight_bytes -= self._request_sizes.pop(response.id, 0)
        if outcome == "refused" and self._protocol == codec.PREVIOUS_PROTOCOL:
            response = codec.for_previous_release(response)
        self._send(response)

    def _send(self, response: codec.SentFrame) -> None:
        if self._transport is None:
            return
        data = codec.encode_frame(response)
        self._send_buffer.append(data)
        self._send_buffer_bytes += len(data)
        if not self._flush_due:
            self._flush_due = True
            self._listener.call_soon(self._flush)

    def _flush(self) -> None:
        self._flush_due = False
        transport = self._transport
        if transport is None or transport.is_closing():
            self._send_buffer.clear()
            return
        out = self._send_buffer
        if out:
            transport.write(out[0] if len(out) == 1 else b"".join(out))
            out.clear()
            self._send_buffer_bytes = 0
            unread = transport.get_write_buffer_size()
            if unread > UNREAD_BYTES_MAX:
                self._close_slow(f"left {unread} bytes unread; the limit is {UNREAD_BYTES_MAX}")
                return
            self._update_buffer_usage()
        if self._closing:
            transport.close()
            return
        if self._postponed:
            self._run_postponed()
        if not self._reading:
            self.update_reading()

    # --- rate limiting ------------------------------------------------------------------------------------------------

    def _enqueue_throttled(self, throttle: Throttle, data: bytes) -> None:
        """Queue requests behind the rate limit. Hello and invalid frames are handled immediately."""
        now = self._listener.now()
        try:
            for body in self._reader.feed(data):
                frame = codec.decode_client_frame(body)
                if self._authenticated and frame.id > 0:
                    throttle.add(body, is_keep_alive_frame(frame), now)
                    self._listener.spend(_FRAME_COST_US)
                elif not self._receive(body):
                    return
                if self._listener.budget_us <= 0:
                    self._yield_to_loop()
                    break
        except Refused as error:
            self._reject(error)
            return
        if self._throttle_timer is None:
            self._serve_throttled()
            if throttle.waiting and self._has_capacity:
                self._listener.throttled += 1
        elif throttle.full:
            self.update_reading()

    def _serve_throttled(self) -> None:
        """Serve the requests that the rate limit allows, reject those that timed out, and reschedule the rest."""
        listener = self._listener
        throttle = self._throttle
        self._throttle_timer = None
        if throttle is None or self._closing:
            return
        now = listener.now()
        try:
            while self._has_capacity and listener.budget_us > 0 and (body := throttle.next(now)) is not None:
                self._receive(body)
            for _ in range(_EXPIRED_PER_PASS):
                if (body := throttle.pop_expired(now)) is None:
                    break
                message = (
                    f"waited {QUEUE_TIMEOUT_S:g} s for the rate limit of {listener.rate} requests per second "
                    "per connection"
                )
                self._reject_request(body, Unavailable(message, code="overloaded"))
        except Refused as error:
            self._reject(error)
            return
        finally:
            listener.time.charge_receiving(self._cpu_account, now)
        if throttle.waiting:
            self._throttle_timer = listener.call_later(throttle.poll_delay_s(now), self._serve_throttled)
        self.update_reading()

    def reject_throttled(self, error: Unavailable) -> None:
        if self._throttle is not None and not self._closing:
            for body in self._throttle.drain():
                self._reject_request(body, error)

    def _reject_request(self, body: bytes, error: Unavailable) -> None:
        frame = codec.decode_client_frame(body)
        if isinstance(frame, (codec.WatchCredit, codec.WatchCancel)):
            self._receive(body)  # these have no response to carry an error, and the watch depends on them
            return
        kind = {codec.Write: "write", codec.Read: "read", codec.Relayed: "relayed"}.get(type(frame), "other")
        self._listener.responses[kind, error.code] += 1
        self._send(codec.Failure(frame.id, error.code, error.message))

    @property
    def _has_capacity(self) -> bool:
        return not (
            self._in_flight >= IN_FLIGHT_MAX
            or self._in_flight_bytes >= IN_FLIGHT_BYTES_MAX
            or self._send_paused
            or self._closing
            or self._listener.is_reading_paused
            or (self._protocol is not None and not self._authenticated)
        )

    # --- reading, deadlines, closing ----------------------------------------------------------------------------------

    def update_reading(self) -> None:
        transport = self._transport
        if transport is None or transport.is_closing():
            return
        should_read = self._has_capacity and (self._throttle is None or not self._throttle.full)
        should_read = should_read and not self._over_time_share and self not in self._listener.waiting
        if should_read and not self._reading:
            self._reading = True
            transport.resume_reading()
            if self._throttle_timer is not None:  # resume the queued requests too
                self._throttle_timer.cancel()
                self._throttle_timer = self._listener.call_later(0.0, self._serve_throttled)
        elif not should_read and self._reading:
            self._reading = False
            transport.pause_reading()

    def _update_buffer_usage(self) -> None:
        """Update the connection's memory usage, and close it if its access key now exceeds its fair share."""
        if self.share_owner is None or self.share_owner == ADMINS:
            return
        held_bytes = 0
        if self._transport is not None:
            held_bytes = self._reader.held_bytes + self._transport.get_write_buffer_size()
            held_bytes += self._in_flight_bytes + _SMALL_FRAME_BYTES * self._in_flight
            held_bytes += 0 if self._throttle is None else self._throttle.held_bytes
        growth = held_bytes - self._held_bytes
        self._held_bytes = held_bytes
        buffers = self._listener.buffers
        if growth > 0 and not self._closing and not buffers.allows(BUFFERS_BYTES_MAX, self.share_owner, growth):
            self._listener.record_slow_client(self.peer, "its access key has exceeded its fair share of buffer memory")
            self._closing = True
            self._listener.call_soon(self.abort)
        buffers.add(self.share_owner, growth)

    def check_deadlines(self, now: float) -> None:
        self._update_buffer_usage()
        transport = self._transport
        if transport is None:
            return
        unread = transport.get_write_buffer_size()
        if self._closing:
            if unread >= self._unread_bytes:  # no progress since the last check, or nothing left to send
                transport.abort()
        elif self._authenticated and (unread < self._unread_bytes or not self._send_paused):
            self._progress_at = now
        self._unread_bytes = unread
        if self._closing:
            return
        if self._send_paused and now - self._progress_at > WRITE_TIMEOUT_S:
            self._close_slow(f"read nothing for {WRITE_TIMEOUT_S:g} s with {unread} bytes pending")
        elif not self._authenticated and now - self._progress_at > HELLO_TIMEOUT_S:
            self._reject(Refused(f"no Hello message received within {HELLO_TIMEOUT_S:g} s", code=_MALFORMED_FRAME))

    def finish(self) -> None:
        """Close the connection after sending the buffered responses."""
        self._closing = True
        self._unread_bytes = math.inf  # the next check only takes a baseline, because it may even precede the flush
        if not self._flush_due:
            self._flush_due = True
            self._listener.call_soon(self._flush)

    def abort(self) -> None:
        if self._transport is not None:
            self._transport.abort()

    def _reject(self, error: Refused) -> None:
        self._listener.record_invalid_input(self.peer, error)
        self._fail(error.code, error.message)

    def _fail(self, code: str, message: str) -> None:
        self._send(codec.Failure(0, code, message))
        self.finish()

    def _close_slow(self, reason: str) -> None:
        self._listener.record_slow_client(self.peer, reason)
        self._closing = True
        self.abort()


# Frames up to this size are not tracked individually, because IN_FLIGHT_MAX of them fit in IN_FLIGHT_BYTES_MAX.
_SMALL_FRAME_BYTES = IN_FLIGHT_BYTES_MAX // IN_FLIGHT_MAX
