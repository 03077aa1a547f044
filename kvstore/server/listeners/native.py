"""The native listener: clients send pipelined msgpack frames over TCP, and get the responses in any order.

Rules
- The first frame is `Hello`. A client of another protocol version or cluster, or without a valid access key, is told
  so, and its connection is closed. The same happens later if its access key is revoked.
- A malformed frame closes its connection, after a `Failure` with id 0 that says why. It is counted by its code, and
  logged now and then. Other connections are not affected.
- All responses for a connection in one loop iteration are a single write to its socket.
- Every buffer is bounded, by backpressure: a connection is not read while it has `IN_FLIGHT_MAX` requests or
  `IN_FLIGHT_BYTES_MAX` in flight, while its responses pile up, or while the node is overloaded. It is closed if it
  leaves `UNREAD_BYTES_MAX` unread, or reads nothing for `STUCK_S`.
- The number of connections is bounded, so that some descriptors are left for the log and the peers. At the limit, an
  old connection without a `Hello` is closed for a new one. If all have sent it, the new one is refused.
- Each access key has a fair share of the connections, and of the memory for their buffers (`kvstore/shares.py`). A
  connection is refused if its key has too many. It is closed if its buffers grow beyond that share.
- With a rate limit, requests beyond the rate are read and queued here (`Throttle`), so that keep-alives can overtake
  them, and the client always hears something. A request that has waited too long is refused (`overloaded`).
- One read from a socket may have thousands of frames. After `_ITERATION_US` of work, the rest waits for the next loop
  iteration. Waiting connections are served round robin.
- The time for a connection's frames is charged to its access key. If the key is over its fair share of time, its
  connections are read only a little: enough for keep-alives (`TimeShares`).
- There is no task and no future for each request.

The listener decodes, encodes and counts. The node decides what a request means, and who the client is (`Handler`). If
the node has certificates, connections use TLS (`system/tls/transport.py`).
"""

from __future__ import annotations

import asyncio
from collections import Counter, deque
from collections.abc import Callable
from itertools import islice
from typing import Protocol, cast

from msgspec import Struct

from kvstore.protocol import codec
from kvstore.protocol.errors import KvError, Refused, Unavailable, error_for
from kvstore.server.listeners.throttle import HOLD_S, Throttle, keeps_alive
from kvstore.server.requests.replies import ClientConnection, Reply, share_used, shutting_down
from kvstore.shares import ADMINS, TimeShares, Usage
from kvstore.state.access.keys import NOBODY
from kvstore.system.env import Environment, Listener, Log, Timer, listen
from kvstore.system.rate_limited_log import RateLimitedLog
from kvstore.system.timing.countdown import Countdown
from kvstore.system.tls.transport import oldest_of_busiest_host
from kvstore.system.tls.x509 import Certificate

# An idle connection takes about 50 KiB. There are fewer if the process may open fewer files (`descriptors.py`).
CONNECTIONS_MAX = 10_000
# Half of a full log entry. So a single client can keep the log busy, but cannot fill the batcher.
IN_FLIGHT_MAX = 4_096
IN_FLIGHT_BYTES_MAX = 8 * 1024 * 1024
# With this many unread bytes, a connection is congested, and its reads wait.
CONGESTED_BYTES = 1024 * 1024
UNREAD_BYTES_MAX = 32 * 1024 * 1024
# The buffers of all clients without an admin key. One key can keep some hundred connections fully busy.
BUFFERS_BYTES_MAX = 1024 * 1024 * 1024
STUCK_S = 30.0
HELLO_S = 10.0
# A name, a secret and the id of a cluster need far less. With the limit of other frames, strangers could make the node
# keep 2 MiB for each connection.
_HELLO_BYTES_MAX = 4 * 1024
# TLS handshakes have room for as many connections as are missing at the limit. This many are always allowed.
_HANDSHAKES_MIN = 16
# At the limit, one of this many oldest connections without a Hello makes room. So a flood mostly pushes out its own.
_CANDIDATES = 64
_SWEEP_S = 1.0
# How long a listener that closes waits until its clients have read their last responses.
_LINGER_S = 1.0
# The work of all connections in one loop iteration, before other sockets and timers are served. A frame counts as the
# most costly one of its size: a request for the status, or a request of nothing but the smallest parts.
_ITERATION_US = 30_000
_FRAME_US, _FRAME_BYTES_PER_US = 25, 16
_MALFORMED = "malformed_frame"
# How many late requests are refused at once. This takes a millisecond or two.
_LATE_AT_ONCE = 256
_NEEDS_TLS = codec.encode_frame(
    codec.Failure(
        0,
        "tls_required",
        "this node only accepts connections with TLS: pass its CA, as in kvstore://host:port?ca=ca.pem",
    )
)


class Handler(Protocol):
    """The node, as a listener sees it."""

    time: TimeShares

    def handle(self, frame: codec.ClientFrame, reply: Reply, connection: ClientConnection | None = None) -> None: ...

    def gone(self, connection: ClientConnection) -> None: ...

    def caller(self, connection: ClientConnection) -> int: ...

    def account(self, connection: ClientConnection) -> int: ...


class NativeStats(Struct, frozen=True):
    """Counts since the start.

    - `junk`: closed connections, by the code of their error.
    - `responses`: requests by kind and outcome, which is ok, refused, or the code of a failure.
    - `plain`: how many of the open connections do not use TLS.
    - `throttled`: how often a connection began to send more than its rate.
    """

    connections: int
    plain: int
    accepted: int
    refused_full: int
    requests: int
    throttled: int
    closed_slow: int
    junk: tuple[tuple[str, int], ...]
    responses: tuple[tuple[str, str, int], ...]


class NativeListener:
    """Listens for clients, and keeps their connections. Each node has one."""

    def __init__(self, env: Environment, handler: Handler, log: Log, rate: int = 0) -> None:
        """`rate` is how many requests a second each connection may send (0: any number)."""
        self.rate = rate
        self.handle = handler.handle
        self.time, self.account = handler.time, handler.account
        self._handler = handler
        self.call_soon = env.scheduler.call_soon
        self._env = env
        self._limited_log = RateLimitedLog(log, env.clock)
        self._socket: Listener | None = None
        self._connections: dict[_Connection, None] = {}  # oldest first
        self._strangers: dict[_Connection, None] = {}  # connections that have not sent a Hello, oldest first
        self._places = Usage()  # the connections that have sent it
        self.buffers = Usage()
        self._sweeping = Countdown(env.scheduler.call_later)
        self.left_us = _ITERATION_US
        self.waiting: dict[_Connection, None] = {}  # connections that have work for a later loop iteration, in order
        self._backpressure = False
        self._closing = False
        self._on_empty: Callable[[], None] | None = None
        self.accepted = 0
        self.refused_full = 0
        self.requests = 0
        self.throttled = 0
        self.closed_slow = 0
        self.junk: Counter[str] = Counter()
        self.responses: Counter[tuple[str, str]] = Counter()

    async def start(self, address: str) -> None:
        """Raises OSError if the address cannot be used."""
        self._socket = await listen(
            self._env,
            address,
            self._accept,
            self.closed_for_junk,
            _NEEDS_TLS,
            self._room_for_handshakes,
            "client",
            lambda error: codec.encode_frame(codec.Failure(0, error.code, error.message)),
        )
        self._sweeping.start(_SWEEP_S, self._sweep)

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
            junk=tuple(sorted(self.junk.items())),
            responses=tuple((*key, count) for key, count in sorted(self.responses.items())),
        )

    def set_backpressure(self, is_on: bool) -> None:
        """Stop reading while the node is under pressure, and go on afterwards."""
        self._backpressure = is_on
        for connection in tuple(self._connections):
            connection.update_reading()

    def dismiss(self, is_known: Callable[[int], bool], error: Refused) -> None:
        """Close the connections of all clients that are not known any more."""
        for connection in tuple(self._connections):
            connection.dismiss(is_known, error)

    def stop_accepting(self) -> None:
        """Take no new connections, and read nothing more. Responses still go out."""
        self._closing = True
        if self._socket is not None:
            self._socket.close()
        for connection in tuple(self._connections):
            connection.update_reading()
            connection.give_up_waiting(shutting_down())

    def close(self, on_empty: Callable[[], None]) -> None:
        """Close every connection when it has read its responses, or after a second. Then call `on_empty()`."""
        self._closing = True
        self._sweeping.stop()
        self._on_empty = on_empty
        for connection in tuple(self._connections):
            connection.finish()
        self._env.scheduler.call_later(_LINGER_S, self._abort_all)
        self._check_empty()

    # --- for the connections ------------------------------------------------------------------------------------------

    @property
    def reads_nothing(self) -> bool:
        return self._backpressure or self._closing

    def now(self) -> float:
        return self._env.clock.monotonic()

    def later(self, delay_s: float, callback: Callable[[], object]) -> Timer:
        return self._env.scheduler.call_later(delay_s, callback)

    def spend(self, cost_us: int) -> None:
        """Count work of a connection. When `left_us` is used up, all connections wait for the next loop iteration."""
        left_us = self.left_us
        self.left_us = left_us - cost_us
        if 0 < left_us <= cost_us:
            self.call_soon(self._next_iteration)

    def _next_iteration(self) -> None:
        self.left_us = _ITERATION_US
        while self.waiting and self.left_us > 0:
            connection = next(iter(self.waiting))
            del self.waiting[connection]
            connection.go_on()

    def closed_for_junk(self, peer: str, error: KvError) -> None:
        self.junk[error.code] += 1
        self._limited_log.warning("connection_refused", error.code, peer=peer, message=error.message)

    def closed_for_slowness(self, peer: str, why: str) -> None:
        self.closed_slow += 1
        self._limited_log.warning("slow_connection_closed", "slow", peer=peer, why=why)

    def opened(self, connection: _Connection) -> Unavailable | None:
        """Add a connection. If there is no room for it, return the reason; it then stays only until it is closed."""
        self._connections[connection] = None
        if self._closing:
            return shutting_down()
        most = self._most
        if len(self._connections) > most:
            self.refused_full += 1
            if not self._strangers:
                return Unavailable(f"{most} connections are open here; use another node", code="overloaded")
            oldest = oldest_of_busiest_host({one: one.peer for one in islice(self._strangers, _CANDIDATES)})
            self.lost(oldest)
            oldest.abort()
        self._strangers[connection] = None
        self.accepted += 1
        return None

    def greeted(self, connection: _Connection) -> bool:
        """Give a connection a place in the fair share of its access key. Returns False if there is none."""
        caller = self._handler.caller(connection)
        if connection not in self._strangers or not self._places.allows(self._most, caller):
            self.refused_full += connection in self._strangers
            return False
        del self._strangers[connection]
        self._places.add(caller)
        connection.caller = caller
        return True

    def lost(self, connection: _Connection) -> None:
        """Remove a connection that is gone or about to be. May be called twice."""
        self._strangers.pop(connection, None)
        if connection in self._connections:
            del self._connections[connection]
            if connection.caller is not None:
                self._places.add(connection.caller, -1)
            self._handler.gone(connection)
        self._check_empty()

    # --- inside -------------------------------------------------------------------------------------------------------

    def _accept(self) -> asyncio.Protocol:
        return _Connection(self)

    @property
    def _most(self) -> int:
        return min(CONNECTIONS_MAX, self._env.shares.clients)

    def _room_for_handshakes(self) -> int:
        return max(_HANDSHAKES_MIN, self._most - len(self._connections))

    def _sweep(self) -> None:
        """Check the deadlines of all connections, with a single timer."""
        self._sweeping.start(_SWEEP_S, self._sweep)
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
    """The connection of one client. The node uses it as a `ClientConnection`."""

    __slots__ = (
        "_account",
        "_closing",
        "_flush_due",
        "_greeted",
        "_has_said_hello",
        "_held_bytes",
        "_in_flight",
        "_in_flight_bytes",
        "_is_held",
        "_listener",
        "_out",
        "_out_bytes",
        "_postponed",
        "_progress_at",
        "_reader",
        "_reading",
        "_send_paused",
        "_sizes",
        "_throttle",
        "_throttle_timer",
        "_transport",
        "_unread_bytes",
        "actor",
        "caller",
        "certificate",
        "is_plain",
        "peer",
    )

    def __init__(self, listener: NativeListener) -> None:
        self._listener = listener
        self._transport: asyncio.Transport | None = None
        self._reader = codec.FrameReader(_HELLO_BYTES_MAX)
        self._has_said_hello = False
        self._greeted = False
        self._closing = False
        self._reading = True
        self.peer = ""
        self.certificate: Certificate | None = None
        self.is_plain = False
        self._in_flight = 0
        self._in_flight_bytes = 0
        self._sizes: dict[int, int] = {}
        self._out: list[bytes] = []
        self._out_bytes = 0
        self._flush_due = False
        self._send_paused = False
        self._unread_bytes = 0
        self._postponed: deque[Callable[[], object]] = deque()
        self._progress_at = listener.now()
        self._throttle = Throttle(listener.rate, self._progress_at) if listener.rate else None
        self._throttle_timer: Timer | None = None  # set while the rate limit holds requests back
        self.actor = NOBODY
        self.caller: int | None = None  # whose fair share it uses, once it has a place
        self._held_bytes = 0
        self._account = ADMINS  # who is charged for its time. Before the Hello, nobody is
        self._is_held = False  # true while it waits, because its key has used too much time

    # --- asyncio.Protocol ---------------------------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._transport.set_write_buffer_limits(high=CONGESTED_BYTES)
        address = transport.get_extra_info("peername")
        self.peer = f"{address[0]}:{address[1]}" if address else ""
        self.certificate = transport.get_extra_info("certificate")
        self.is_plain = transport.get_extra_info("sslcontext") is None
        refused = self._listener.opened(self)
        if refused is not None:
            self._fail(refused.code, refused.message)

    def connection_lost(self, exc: Exception | None) -> None:
        self._closing = True
        self._transport = None
        if self._throttle_timer is not None:
            self._throttle_timer.cancel()
        self._out.clear()
        self._postponed.clear()
        self._count_buffers()
        self._listener.lost(self)

    def data_received(self, data: bytes) -> None:
        if self._closing:
            return
        listener, time = self._listener, self._listener.time
        if listener.left_us <= 0:
            self._reader.keep(data)
            self._wait_for_loop()
            return
        if time.waiting and self._waits_for_time():
            self._reader.keep(data)
            return
        if self._throttle is not None:
            self._line_up(self._throttle, data)
            self._count_buffers()
            return
        began = time.now()
        try:
            for body in self._reader.feed(data):
                if not self._receive(body):
                    return
                if listener.left_us <= 0:
                    self._wait_for_loop()
                    break
                if time.waiting and self._waits_for_time():  # the Hello may have named a key that waits
                    break
        except Refused as error:
            self._refuse(error)
            return
        finally:
            time.charge_receiving(self._account, began)
        self._count_buffers()
        if self._in_flight >= IN_FLIGHT_MAX or self._in_flight_bytes >= IN_FLIGHT_BYTES_MAX:
            self.update_reading()

    def _wait_for_loop(self) -> None:
        """Leave further frames in the reader, and read no more, until the listener calls `go_on`."""
        self._listener.waiting[self] = None
        self.update_reading()

    def _waits_for_time(self) -> bool:
        """Return True if the key of this connection has to wait. Then read no more, until `go_on` is called."""
        if not self._listener.time.must_wait_to_receive(self._account, self.go_on):
            return False
        self._is_held = True
        self.update_reading()
        return True

    def go_on(self) -> None:
        """Do the work for which there was no time."""
        self._is_held = False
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
        return self._send_paused or self._out_bytes > CONGESTED_BYTES

    def postpone(self, work: Callable[[], object]) -> None:
        # The requests in flight bound this list. `resume_writing` or the next flush runs the work.
        if self._transport is not None:
            self._postponed.append(work)

    def push(self, frame: codec.SentFrame) -> None:
        self._send(frame)

    def _run_postponed(self) -> None:
        postponed, listener = self._postponed, self._listener
        while postponed and not self.congested:
            if listener.left_us <= 0:
                self._wait_for_loop()
                return
            if listener.time.must_wait_to_receive(self._account, self.go_on):
                return
            began = listener.now()
            postponed.popleft()()
            listener.time.charge_receiving(self._account, began)
            listener.spend(int((listener.now() - began) * 1e6))

    # --- requests and responses ---------------------------------------------------------------------------------------

    def _receive(self, body: bytes) -> bool:
        """Take one frame. Returns False if the connection ends with it. Raises `Refused` for a wrong frame."""
        frame = codec.decode_client_frame(body)
        listener = self._listener
        listener.spend(_FRAME_US + len(body) // _FRAME_BYTES_PER_US)
        if not self._greeted:
            if not isinstance(frame, codec.Hello):
                raise Refused("the first frame must be Hello, and the next one must wait for Welcome", code=_MALFORMED)
            if self._has_said_hello:
                raise Refused("Hello came twice", code=_MALFORMED)
            self._has_said_hello = True
            listener.handle(frame, self._welcome, self)
            self.update_reading()  # not yet: the client may send a keep-alive before the node knows who it is
            return not self._closing
        if isinstance(frame, codec.Hello):
            raise Refused("Hello came twice", code=_MALFORMED)
        if frame.id <= 0:
            raise Refused(f"request id {frame.id} is not positive", code=_MALFORMED)
        listener.requests += 1
        if isinstance(frame, (codec.WatchCredit, codec.WatchCancel)):
            listener.handle(frame, self._send, self)  # these frames have no response
            return True
        size = len(body)
        self._in_flight += 1
        if size > _SMALL_BYTES:
            if frame.id in self._sizes:
                raise Refused(f"request id {frame.id} is in flight already", code=_MALFORMED)
            self._sizes[frame.id] = size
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

    def _welcome(self, response: codec.ServerFrame) -> None:
        if isinstance(response, codec.Failure):
            error = error_for(response.code, response.message)
            if isinstance(error, Refused):
                self._refuse(error)
            else:  # this node is starting or stopping, and the client has sent nothing wrong
                self._fail(error.code, error.message)
            return
        if not self._listener.greeted(self):
            self._fail("overloaded", share_used("the connections of this node").message)
            return
        self._greeted = True
        self._account = self._listener.account(self)
        self._reader.frame_bytes_max = codec.FRAME_BYTES_MAX
        self._send(response)
        self.update_reading()

    def dismiss(self, is_known: Callable[[int], bool], error: Refused) -> None:
        """Close the connection if its client is not known any more."""
        if self._greeted and not self._closing and not is_known(self.actor):
            self._refuse(error)

    def _respond_to_write(self, response: codec.ServerFrame) -> None:
        self._respond("write", response)

    def _respond_to_read(self, response: codec.ServerFrame) -> None:
        self._respond("read", response)

    def _respond_to_relayed(self, response: codec.ServerFrame) -> None:
        self._respond("relayed", response)

    def _respond_to_other(self, response: codec.ServerFrame) -> None:
        self._respond("other", response)

    def _respond(self, kind: str, response: codec.ServerFrame) -> None:
        """Count the response to a request, and send it."""
        if type(response) is codec.Answer:
            outcome = "refused" if codec.is_refusal(response.result) else "ok"
        else:
            outcome = response.code if type(response) is codec.Failure else "ok"
        self._listener.responses[kind, outcome] += 1
        self._in_flight -= 1
        if self._sizes:
            self._in_flight_bytes -= self._sizes.pop(response.id, 0)
        self._send(response)

    def _send(self, response: codec.SentFrame) -> None:
        if self._transport is None:
            return
        data = codec.encode_frame(response)
        self._out.append(data)
        self._out_bytes += len(data)
        if not self._flush_due:
            self._flush_due = True
            self._listener.call_soon(self._flush)

    def _flush(self) -> None:
        """Write all that was sent in this loop iteration."""
        self._flush_due = False
        transport = self._transport
        if transport is None or transport.is_closing():
            self._out.clear()
            return
        out = self._out
        if out:
            transport.write(out[0] if len(out) == 1 else b"".join(out))
            out.clear()
            self._out_bytes = 0
            unread = transport.get_write_buffer_size()
            if unread > UNREAD_BYTES_MAX:
                self._close_slow(f"left {unread} bytes unread; the limit is {UNREAD_BYTES_MAX}")
                return
            self._count_buffers()
        if self._closing:
            transport.close()
            return
        if self._postponed:
            self._run_postponed()
        if not self._reading:
            self.update_reading()

    # --- the rate limit -----------------------------------------------------------------------------------------------

    def _line_up(self, throttle: Throttle, data: bytes) -> None:
        """Queue requests behind the rate limit. The first frame, and wrong ones, do not wait."""
        now = self._listener.now()
        try:
            for body in self._reader.feed(data):
                frame = codec.decode_client_frame(body)
                if self._greeted and frame.id > 0:
                    throttle.add(body, keeps_alive(frame), now)
                    self._listener.spend(_FRAME_US)
                elif not self._receive(body):
                    return
                if self._listener.left_us <= 0:
                    self._wait_for_loop()
                    break
        except Refused as error:
            self._refuse(error)
            return
        if self._throttle_timer is None:
            self._serve_throttled()
            if throttle.waiting and self._has_room:
                self._listener.throttled += 1
        elif throttle.full:
            self.update_reading()

    def _serve_throttled(self) -> None:
        """Handle the requests that the rate limit allows, refuse the late ones, and come back for the rest."""
        listener, throttle = self._listener, self._throttle
        self._throttle_timer = None
        if throttle is None or self._closing:
            return
        now = listener.now()
        try:
            while self._has_room and listener.left_us > 0 and (body := throttle.next(now)) is not None:
                self._receive(body)
            for _ in range(_LATE_AT_ONCE):
                if (body := throttle.late(now)) is None:
                    break
                message = (
                    f"waited {HOLD_S:g} s for the rate limit; a connection has {listener.rate} requests a second here"
                )
                self._give_up(body, Unavailable(message, code="overloaded"))
        except Refused as error:
            self._refuse(error)
            return
        finally:
            listener.time.charge_receiving(self._account, now)
        if throttle.waiting:
            self._throttle_timer = listener.later(throttle.poll_in_s(now), self._serve_throttled)
        self.update_reading()

    def give_up_waiting(self, error: Unavailable) -> None:
        """Refuse all requests that the rate limit still holds back."""
        if self._throttle is not None and not self._closing:
            for body in self._throttle.leave():
                self._give_up(body, error)

    def _give_up(self, body: bytes, error: Unavailable) -> None:
        frame = codec.decode_client_frame(body)
        if isinstance(frame, (codec.WatchCredit, codec.WatchCancel)):
            self._receive(body)  # these have no response, so they cannot be refused, and the watch needs them
            return
        kind = {codec.Write: "write", codec.Read: "read", codec.Relayed: "relayed"}.get(type(frame), "other")
        self._listener.responses[kind, error.code] += 1
        self._send(codec.Failure(frame.id, error.code, error.message))

    @property
    def _has_room(self) -> bool:
        """True if this connection may have one more request in flight."""
        return not (
            self._in_flight >= IN_FLIGHT_MAX
            or self._in_flight_bytes >= IN_FLIGHT_BYTES_MAX
            or self._send_paused
            or self._closing
            or self._listener.reads_nothing
            or (self._has_said_hello and not self._greeted)
        )

    # --- reading, deadlines, closing ----------------------------------------------------------------------------------

    def update_reading(self) -> None:
        """Read from the socket if there is room, otherwise pause."""
        transport = self._transport
        if transport is None or transport.is_closing():
            return
        wanted = self._has_room and (self._throttle is None or not self._throttle.full)
        wanted = wanted and not self._is_held and self not in self._listener.waiting
        if wanted and not self._reading:
            self._reading = True
            transport.resume_reading()
            if self._throttle_timer is not None:  # requests that waited for room go on as well
                self._throttle_timer.cancel()
                self._throttle_timer = self._listener.later(0.0, self._serve_throttled)
        elif not wanted and self._reading:
            self._reading = False
            transport.pause_reading()

    def _count_buffers(self) -> None:
        """Note how much memory the connection holds. Close it if that has grown beyond the fair share of its access
        key."""
        if self.caller is None or self.caller == ADMINS:
            return
        held = 0
        if self._transport is not None:
            held = self._reader.held_bytes + self._transport.get_write_buffer_size()
            held += self._in_flight_bytes + _SMALL_BYTES * self._in_flight
            held += 0 if self._throttle is None else self._throttle.held_bytes
        more, self._held_bytes = held - self._held_bytes, held
        buffers = self._listener.buffers
        if more > 0 and not self._closing and not buffers.allows(BUFFERS_BYTES_MAX, self.caller, more):
            self._listener.closed_for_slowness(
                self.peer, "its access key has used its fair share of the memory for buffers"
            )
            self._closing = True
            self._listener.call_soon(self.abort)
        buffers.add(self.caller, more)

    def check_deadlines(self, now: float) -> None:
        self._count_buffers()
        transport = self._transport
        if transport is None:
            return
        unread = transport.get_write_buffer_size()
        if self._closing:
            if unread >= self._unread_bytes:  # since the last check it has read nothing, or there was nothing to read
                transport.abort()
        elif self._greeted and (unread < self._unread_bytes or not self._send_paused):
            self._progress_at = now
        self._unread_bytes = unread
        if self._closing:
            return
        if self._send_paused and now - self._progress_at > STUCK_S:
            self._close_slow(f"read nothing for {STUCK_S:g} s with {unread} bytes waiting for it")
        elif not self._greeted and now - self._progress_at > HELLO_S:
            self._refuse(Refused(f"no Hello within {HELLO_S:g} s", code=_MALFORMED))

    def finish(self) -> None:
        """Close the connection when the client has read its last responses."""
        self._closing = True
        if not self._flush_due:
            self._flush_due = True
            self._listener.call_soon(self._flush)

    def abort(self) -> None:
        if self._transport is not None:
            self._transport.abort()

    def _refuse(self, error: Refused) -> None:
        """Tell the client what was wrong with its frame, and close the connection."""
        self._listener.closed_for_junk(self.peer, error)
        self._fail(error.code, error.message)

    def _fail(self, code: str, message: str) -> None:
        self._send(codec.Failure(0, code, message))
        self.finish()

    def _close_slow(self, why: str) -> None:
        self._listener.closed_for_slowness(self.peer, why)
        self._closing = True
        self.abort()


# Smaller frames need not be counted one by one: IN_FLIGHT_MAX of them are within IN_FLIGHT_BYTES_MAX.
_SMALL_BYTES = IN_FLIGHT_BYTES_MAX // IN_FLIGHT_MAX
