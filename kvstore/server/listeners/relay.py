"""Forwards requests to other nodes, for clients that cannot reach them. The address of one node is then enough.

A load balancer, an SSH tunnel or a published port of a container leads to some node. The addresses of the others may be
out of the client's reach. The client then wraps a request for the leader into a `Relayed` frame. The node that it does
reach sends the request to the leader, over a stream between the two nodes, and passes the response back. Reads and
watches need no relay, because every node serves them.

Rules
- All clients of a node share one stream to each other node. It opens with the first request, and closes after
  `IDLE_CHECKS` without one. Requests in flight are bounded in number and in bytes, and each access key has a fair
  share. Further ones are refused (`overloaded`).
- If the stream never opened, its requests took no effect. If it broke, nobody knows (`outcome_unknown`). The client
  then retries a write with the same sequence number, so it takes effect once.
- If another node leads now, the old leader has `STALE_CHECKS` to respond. It may be dead.
- The other node authorizes a request by the rights of the client who sent it. It believes this node about who that is
  if this node is a member, and if its certificate proves that. Without TLS, the request must have the hash of the
  client's secret instead. So nobody gets around the access keys at the port for nodes.
- The other node charges the client's key for the time. It cannot stop reading the stream for one key, so it refuses
  requests instead (`overloaded`).
- A request also names the certificate of its client. This node may lag, and not know yet that it was revoked.
"""

from __future__ import annotations

import hmac
from collections import deque
from collections.abc import Callable
from typing import NamedTuple

import msgspec
from msgspec import Struct

from kvstore.protocol import codec
from kvstore.protocol.errors import KvError, OutcomeUnknown, Refused, Unavailable
from kvstore.protocol.model import RESULT_BYTES_MAX
from kvstore.raft.node import RaftNode
from kvstore.raft.wire.transport import Connection, Purpose
from kvstore.server.requests.replies import ClientConnection, Reply, holding, not_leading, share_used, shutting_down
from kvstore.shares import ADMINS, TimeShares, Usage
from kvstore.state.access.keys import NOBODY, NODE, Access
from kvstore.system.env import Environment
from kvstore.system.timing.countdown import Countdown
from kvstore.system.tls.trust import is_revoked
from kvstore.system.tls.x509 import Certificate

# Sixteen clients that send as fast as they can. The bytes fit into the queue of the stream.
IN_FLIGHT_MAX = 16_384
IN_FLIGHT_BYTES_MAX = 8 * 1024 * 1024
# As many bytes of responses as a client may leave unread.
UNSENT_BYTES_MAX = 32 * 1024 * 1024
CHECK_S = 0.5
# In a leadership transfer, the old leader responds within milliseconds. One check may come right after the change.
STALE_CHECKS = 2
IDLE_CHECKS = 120
# A node that could not be reached is not tried again for this time.
RETRY_S = 1.0

_Handle = Callable[[codec.ClientFrame, Reply, ClientConnection | None], None]


class _Request(Struct, array_like=True, frozen=True, gc=False):
    """A frame of a client. `number` is its place in the stream. `secret` is the hash of the secret with the number
    `actor`, or empty. `certified_name` and `made_s` are from the client's certificate. Add new fields at the end."""

    number: int
    actor: int
    secret: bytes
    frame: codec.RelayableFrame
    certified_name: str = ""
    made_s: int = 0


class _Response(Struct, array_like=True, frozen=True, gc=False):
    number: int
    frame: codec.ServerFrame


_encoder = msgspec.msgpack.Encoder()
_request_decoder = msgspec.msgpack.Decoder(_Request)
_response_decoder = msgspec.msgpack.Decoder(_Response)
_DECODE_ERRORS = (msgspec.DecodeError, UnicodeDecodeError, RecursionError)


class Relay:
    """Each node has one."""

    def __init__(
        self,
        env: Environment,
        raft: RaftNode,
        name: str,
        access: Callable[[], Access],
        handle: _Handle,
        failure: Callable[[int, KvError], codec.Failure],
        time: TimeShares,
    ) -> None:
        """`handle` serves a request at this node. `failure(id, error)` makes the response for an error."""
        self.scheduler = env.scheduler
        self.failure = failure
        self._time = time
        self._now = env.clock.monotonic
        self._raft = raft
        self._name = name
        self._access = access
        self._handle = handle
        self._upstreams: dict[str, _Upstream] = {}
        self._usage = Usage()  # in bytes, of clients without an admin key
        self._unreachable: dict[str, float] = {}  # until when a node is not tried again
        self._looking = Countdown(env.scheduler.call_later)
        raft.transport.accept_streams(Purpose.RELAY, lambda _peer: _Downstream(self))

    @property
    def waiting(self) -> int:
        """The number of requests that were passed on and have no response yet."""
        return sum(len(upstream.in_flight) for upstream in self._upstreams.values())

    @property
    def is_ready(self) -> bool:
        """True if this node leads, or is connected with the leader."""
        leader = self._raft.leader
        return leader == self._name or (self._may_reach(leader) and self._raft.transport.connected(leader))

    def stop(self) -> None:
        """Fail all requests that wait, and close the streams. Call nothing else afterwards."""
        self._looking.stop()
        for upstream in tuple(self._upstreams.values()):
            upstream.end(shutting_down())

    # --- for clients of this node -------------------------------------------------------------------------------------

    def pass_on(self, relayed: codec.Relayed, reply: Reply, connection: ClientConnection | None) -> None:
        """Have the right node serve a frame. That may be this node."""
        frame, raft = relayed.frame, self._raft
        if relayed.to:
            peer = next((member.name for member in raft.members if member.client_address == relayed.to), "")
        else:
            peer = raft.leader
        if peer == self._name:
            self._handle(frame, reply, connection)
        elif not peer:
            unknown = Unavailable(f"no member has the address {relayed.to}")
            reply(self.failure(frame.id, unknown if relayed.to else not_leading(raft)))
        elif not self._may_reach(peer):
            reply(self.failure(frame.id, Unavailable(f"{self._name} cannot pass requests on to {peer} now")))
        else:
            actor = NOBODY if connection is None else connection.actor
            if (caller := self._access().caller(actor)) != ADMINS:
                if not self._usage.allows(IN_FLIGHT_BYTES_MAX, caller, _weight_bytes(frame)):
                    reply(self.failure(frame.id, share_used("requests that are passed on")))
                    return
                reply = holding(self._usage, caller, _weight_bytes(frame), reply)
            upstream = self._upstreams.get(peer)
            if upstream is None:
                upstream = self._upstreams[peer] = _Upstream(self, peer)
                raft.transport.open_stream(peer, Purpose.RELAY, upstream)
            if not self._looking.runs:
                self._looking.start(CHECK_S, self._look)
            certificate = None if connection is None else connection.certificate
            upstream.ask(frame, actor, self._access().hash_of(actor), certificate, reply, is_for_leader=not relayed.to)

    def ended(self, upstream: _Upstream, was_open: bool) -> None:
        """A stream is gone, or is not used any more."""
        if self._upstreams.get(upstream.peer) is upstream:
            del self._upstreams[upstream.peer]
        if not was_open:
            self._unreachable[upstream.peer] = self._now() + RETRY_S

    def _may_reach(self, peer: str) -> bool:
        return bool(peer) and self._unreachable.get(peer, 0.0) <= self._now()

    def _look(self) -> None:
        leader = self._raft.leader
        for upstream in tuple(self._upstreams.values()):
            upstream.look(leader)
        if self._upstreams:
            self._looking.start(CHECK_S, self._look)

    # --- for other nodes ----------------------------------------------------------------------------------------------

    def serve(self, request: _Request, stream: Connection, reply: Reply) -> None:
        """Serve a request that another node has forwarded."""
        revoked = self._access().revoked
        if revoked and is_revoked((request.certified_name,), request.made_s, revoked):
            # Not a refusal: an earlier attempt may have taken effect. The client's own node will soon refuse it.
            why = f"the certificate of {request.certified_name!r} was revoked"
            reply(self.failure(request.frame.id, Unavailable(why)))
        elif not self._believes(request, stream):
            why = f"{self._name} cannot verify yet for whom {stream.peer} passes this request on; try again"
            reply(self.failure(request.frame.id, Unavailable(why)))
        elif self._time.may_receive(account := self._access().account(request.actor)):
            began = self._now()
            self._handle(request.frame, reply, _Client(self, request.actor))
            self._time.charge_receiving(account, began)
        else:
            reply(self.failure(request.frame.id, share_used("this node's time")))

    def _believes(self, request: _Request, stream: Connection) -> bool:
        """Return whether the request comes from the client that it names. See the module's docstring."""
        if request.actor == NODE or all(member.name != stream.peer for member in self._raft.members):
            return False
        if request.actor == NOBODY or stream.certified_names is not None:
            return True
        known = self._access().hash_of(request.actor)
        return bool(known) and hmac.compare_digest(known, request.secret)


def _weight_bytes(frame: codec.RelayableFrame) -> int:
    """Return how much of the stream a request takes. A read is rare here, and counts as the largest response."""
    if isinstance(frame, codec.Read):
        return max(len(frame.request), RESULT_BYTES_MAX)
    size_bytes = len(frame.request) if isinstance(frame, (codec.Write, codec.Intent)) else len(_encoder.encode(frame))
    return max(size_bytes, IN_FLIGHT_BYTES_MAX // IN_FLIGHT_MAX)


class _Client:
    """A client of another node, as a `ClientConnection`. It has no watches, and its responses wait in the stream."""

    certificate = None
    congested = False

    def __init__(self, relay: Relay, actor: int) -> None:
        self._relay = relay
        self.actor = actor

    def postpone(self, work: Callable[[], object]) -> None:
        self._relay.scheduler.call_soon(work)

    def push(self, frame: codec.SentFrame) -> None:
        raise AssertionError(f"only responses are forwarded, and not {type(frame).__name__}")


class _End:
    """One end of a stream. All bodies of a loop iteration are a single write. Bodies wait here until the stream has
    room."""

    def __init__(self, relay: Relay) -> None:
        self._relay = relay
        self._stream: Connection | None = None
        self._unsent: deque[bytes] = deque()
        self._unsent_bytes = 0
        self._is_flush_due = False

    def _send(self, message: _Request | _Response) -> int:
        """Send a message. Returns its size in bytes."""
        body = _encoder.encode(message)
        self._unsent.append(body)
        self._unsent_bytes += len(body)
        if not self._is_flush_due:
            self._is_flush_due = True
            self._relay.scheduler.call_soon(self.drained)
        return len(body)

    def opened(self, stream: Connection) -> None:
        self._stream = stream
        self.drained()

    def drained(self) -> None:
        self._is_flush_due = False
        if self._stream is None:
            return
        while self._unsent and self._stream.send(self._unsent[0]):
            self._unsent_bytes -= len(self._unsent.popleft())
        self._stream.flush()

    def _malformed(self, error: Exception) -> None:
        assert self._stream is not None
        self._stream.close(Refused(f"this cannot be passed on: {error}", code="malformed_frame"), notify_peer=True)


class _InFlight(NamedTuple):
    id: int
    reply: Reply
    size_bytes: int
    is_for_leader: bool


class _Upstream(_End):
    """The stream to another node, with the requests in flight. A `StreamHandler`."""

    def __init__(self, relay: Relay, peer: str) -> None:
        super().__init__(relay)
        self.peer = peer
        self.in_flight: dict[int, _InFlight] = {}
        self._in_flight_bytes = 0
        self._last_number = 0
        self._checks = 0  # since the stream was last of use
        self._has_ended = False

    def ask(
        self,
        frame: codec.RelayableFrame,
        actor: int,
        secret: bytes,
        certificate: Certificate | None,
        reply: Reply,
        *,
        is_for_leader: bool,
    ) -> None:
        if len(self.in_flight) >= IN_FLIGHT_MAX or self._in_flight_bytes >= IN_FLIGHT_BYTES_MAX:
            message = f"{len(self.in_flight)} requests wait for responses of {self.peer} already; try again in a moment"
            reply(self._relay.failure(frame.id, Unavailable(message, code="overloaded")))
            return
        self._checks = 0
        self._last_number = number = self._last_number + 1
        name, made_s = ("", 0) if certificate is None else (certificate.name, certificate.made_s)
        size_bytes = self._send(_Request(number, actor, secret, frame, name, made_s))
        self._in_flight_bytes += size_bytes
        self.in_flight[number] = _InFlight(frame.id, reply, size_bytes, is_for_leader)

    def received(self, _peer: str, body: bytes) -> None:
        try:
            response = _response_decoder.decode(body)
        except _DECODE_ERRORS as error:
            self._malformed(error)
            return
        asked = self.in_flight.pop(response.number, None)
        if asked is not None:
            self._in_flight_bytes -= asked.size_bytes
            asked.reply(response.frame)

    def look(self, leader: str) -> None:
        """Close the stream if nobody uses it any more, or if it leads to an old leader that does not respond."""
        is_idle = not self.in_flight
        is_stale = self.peer != leader and any(asked.is_for_leader for asked in self.in_flight.values())
        self._checks = self._checks + 1 if is_idle or is_stale else 0
        if self._checks >= (IDLE_CHECKS if is_idle else STALE_CHECKS):
            self.end(Unavailable(f"{self.peer} does not lead any more, and has not responded", code="closed"))

    def opened(self, stream: Connection) -> None:
        if self._has_ended:
            stream.close()
        else:
            super().opened(stream)

    def closed(self, error: KvError) -> None:
        self.end(error)

    def end(self, error: KvError) -> None:
        """Close the stream, and say to all who wait what is known about their requests. May be called twice."""
        if self._has_ended:
            return
        self._has_ended = True
        was_open = self._stream is not None
        self._relay.ended(self, was_open)
        why = f"the request was passed on to {self.peer}: {error.message}"
        reason: KvError = OutcomeUnknown(why) if was_open else Unavailable(why)
        in_flight, self.in_flight = self.in_flight, {}
        for asked in in_flight.values():
            asked.reply(self._relay.failure(asked.id, reason))
        if self._stream is not None:
            self._stream.abort(Unavailable(error.message, code="closed"))


class _Downstream(_End):
    """A stream that another node has opened, for requests of its clients. A `StreamHandler`."""

    def received(self, _peer: str, body: bytes) -> None:
        try:
            request = _request_decoder.decode(body)
        except _DECODE_ERRORS as error:
            self._malformed(error)
            return
        assert self._stream is not None
        number = request.number
        self._relay.serve(request, self._stream, lambda frame: self._reply(number, frame))

    def _reply(self, number: int, frame: codec.ServerFrame) -> None:
        if self._stream is None:
            return
        self._send(_Response(number, frame))
        if self._unsent_bytes > UNSENT_BYTES_MAX:
            message = f"{self._stream.peer} leaves more than {UNSENT_BYTES_MAX} bytes of responses unread"
            self._stream.abort(Unavailable(message, code="overloaded"))

    def closed(self, error: KvError) -> None:
        self._stream = None
        self._unsent.clear()
