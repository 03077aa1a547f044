"""Forwards requests to nodes that a client cannot reach, so that one node's address is enough.

Behind a load balancer, SSH tunnel or published container port, a client may be unable to reach the leader. It then
wraps the request in a `Relayed` frame, and the node that it can reach forwards the request over a peer stream and
returns the response. Reads and watches need no relay because every node serves them.

- A node's clients share one stream per peer. It opens on first use and closes after a minute of inactivity.
- In-flight requests are limited by count and size, with a fair share per access key. Excess requests fail with
  `overloaded`.
- If the stream never opened, its requests had no effect. If it broke, they fail with `outcome_unknown`, and the client
  retries writes with the same sequence number so that they apply once.
- The receiver authorises a request with the original client's permissions. It trusts the claimed identity only if the
  relay is a member, as proven by its certificate. Without TLS, the request must carry the hash of the client's secret
  instead, so that the peer port cannot be used to bypass access control.
- The receiver charges the time to the client's key. It cannot pause a shared stream for one key, so it rejects that
  key's requests with `overloaded` instead.
- Requests identify the client's certificate, because a lagging relay may not know that it was revoked.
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
from kvstore.protocol.versions import FACTS_VERSION
from kvstore.raft.node import RaftNode
from kvstore.raft.wire.transport import Connection, Purpose
from kvstore.server.requests.replies import (
    ClientConnection,
    Reply,
    fair_share_error,
    not_leader_error,
    reserve_until_reply,
    shutdown_error,
)
from kvstore.shares import ADMINS, TimeShares, Usage
from kvstore.state.access.keys import NOBODY, NODE, Access
from kvstore.system.env import Environment
from kvstore.system.timing.countdown import Countdown
from kvstore.system.tls.trust import is_revoked
from kvstore.system.tls.x509 import Certificate

# Enough for sixteen clients at full speed. The byte limit fits in the stream's send queue.
IN_FLIGHT_MAX = 16_384
IN_FLIGHT_BYTES_MAX = 8 * 1024 * 1024
# The same as the limit on a client's unread responses.
UNSENT_BYTES_MAX = 32 * 1024 * 1024
CHECK_INTERVAL_S = 0.5
# During a leadership transfer the old leader responds within milliseconds, but the first check may run immediately
# after the change.
STALE_CHECKS_MAX = 2
IDLE_CHECKS_MAX = 120
# The delay before retrying an unreachable node.
RETRY_DELAY_S = 1.0

_Handle = Callable[[codec.ClientFrame, Reply, ClientConnection | None], None]


class _Request(Struct, array_like=True, frozen=True, gc=False):
    """A forwarded client frame. Add new fields at the end.

    `number` is its sequence number in the stream. `secret` is the hash of the secret identified by `credential_id`,
    or empty. `certified_name` and `made_s` come from the client's certificate.
    """

    number: int
    credential_id: int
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
    def __init__(
        self,
        env: Environment,
        raft: RaftNode,
        name: str,
        access: Callable[[], Access],
        handle: _Handle,
        failure: Callable[[int, KvError], codec.Failure],
        time_shares: TimeShares,
    ) -> None:
        """`handle` serves a request locally, and `failure(id, error)` builds an error response."""
        self.scheduler = env.scheduler
        self.failure = failure
        self._time_shares = time_shares
        self._now = env.clock.monotonic
        self._raft = raft
        self._name = name
        self._access = access
        self._handle = handle
        self._upstreams: dict[str, _Upstream] = {}
        self._usage = Usage()  # bytes in flight for non-admin clients
        self._retry_at: dict[str, float] = {}  # peer -> earliest time to retry
        self._check_timer = Countdown(env.scheduler.call_later)
        raft.peers.transport.accept_streams(Purpose.RELAY, lambda _peer: _Downstream(self))

    @property
    def waiting(self) -> int:
        return sum(len(upstream.in_flight) for upstream in self._upstreams.values())

    @property
    def is_ready(self) -> bool:
        """Whether this node is the leader or is connected to it."""
        leader = self._raft.leader
        return leader == self._name or (self._can_try(leader) and self._raft.peers.transport.connected(leader))

    def stop(self) -> None:
        """Fail all pending requests and close the streams. The relay cannot be used afterwards."""
        self._check_timer.stop()
        for upstream in tuple(self._upstreams.values()):
            upstream.close(shutdown_error())

    def forward(self, relayed: codec.Relayed, reply: Reply, connection: ClientConnection | None) -> None:
        """Route a frame to its target node, which may be this one."""
        frame = relayed.frame
        raft = self._raft
        if relayed.to:
            peer = next((member.name for member in raft.members if member.client_address == relayed.to), "")
        else:
            peer = raft.leader
        if peer == self._name:
            self._handle(frame, reply, connection)
        elif not peer:
            unknown_address_error = Unavailable(f"no member has the address {relayed.to}")
            reply(self.failure(frame.id, unknown_address_error if relayed.to else not_leader_error(raft)))
        elif not self._can_try(peer):
            reply(self.failure(frame.id, Unavailable(f"{self._name} cannot currently forward requests to {peer}")))
        else:
            credential_id = NOBODY if connection is None else connection.credential_id
            if (share_owner := self._access().share_owner(credential_id)) != ADMINS:
                if not self._usage.allows(IN_FLIGHT_BYTES_MAX, share_owner, _weight_bytes(frame)):
                    reply(self.failure(frame.id, fair_share_error("forwarded requests")))
                    return
                reply = reserve_until_reply(self._usage, share_owner, _weight_bytes(frame), reply)
            upstream = self._upstreams.get(peer)
            if upstream is None:
                upstream = self._upstreams[peer] = _Upstream(self, peer)
                raft.peers.transport.open_stream(peer, Purpose.RELAY, upstream)
            if not self._check_timer.is_pending:
                self._check_timer.start(CHECK_INTERVAL_S, self._check_upstreams)
            certificate = None if connection is None else connection.certificate
            upstream.send_request(
                frame,
                credential_id,
                self._access().secret_hash(credential_id),
                certificate,
                reply,
                is_for_leader=not relayed.to,
            )

    def remove_upstream(self, upstream: _Upstream, was_open: bool) -> None:
        if self._upstreams.get(upstream.peer) is upstream:
            del self._upstreams[upstream.peer]
        if not was_open:
            self._retry_at[upstream.peer] = self._now() + RETRY_DELAY_S

    def _can_try(self, peer: str) -> bool:
        return bool(peer) and self._retry_at.get(peer, 0.0) <= self._now()

    def _check_upstreams(self) -> None:
        leader = self._raft.leader
        for upstream in tuple(self._upstreams.values()):
            upstream.close_if_stale(leader)
        if self._upstreams:
            self._check_timer.start(CHECK_INTERVAL_S, self._check_upstreams)

    def serve(self, request: _Request, stream: Connection, reply: Reply) -> None:
        revoked = self._access().revoked
        if revoked and is_revoked((request.certified_name,), request.made_s, revoked):
            # Not `Refused`: an earlier attempt may have taken effect. The relay will disconnect the client soon.
            message = f"the certificate of {request.certified_name!r} was revoked"
            reply(self.failure(request.frame.id, Unavailable(message)))
        elif not self._is_authentic(request, stream):
            message = f"{self._name} cannot verify the client identity forwarded by {stream.peer} yet; try again"
            reply(self.failure(request.frame.id, Unavailable(message)))
        elif self._time_shares.may_receive(cpu_account := self._access().cpu_account(request.credential_id)):
            started_at = self._now()
            self._handle(request.frame, reply, _RemoteClient(self, request.credential_id))
            self._time_shares.charge_receiving(cpu_account, started_at)
        else:
            reply(self.failure(request.frame.id, fair_share_error("this node's processing time")))

    def _is_authentic(self, request: _Request, stream: Connection) -> bool:
        """Return whether the client identity claimed by the request can be trusted (see the module docstring)."""
        if request.credential_id == NODE or all(member.name != stream.peer for member in self._raft.members):
            return False
        if request.credential_id == NOBODY or stream.certified_names is not None:
            return True
        expected_hash = self._access().secret_hash(request.credential_id)
        return bool(expected_hash) and hmac.compare_digest(expected_hash, request.secret)


def _weight_bytes(frame: codec.RelayableFrame) -> int:
    """Return the bytes to charge for a request. Reads are rarely relayed, and count as the largest response."""
    if isinstance(frame, codec.Read):
        return max(len(frame.request), RESULT_BYTES_MAX)
    size_bytes = len(frame.request) if isinstance(frame, (codec.Write, codec.Intent)) else len(_encoder.encode(frame))
    return max(size_bytes, IN_FLIGHT_BYTES_MAX // IN_FLIGHT_MAX)


class _RemoteClient:
    """A `ClientConnection` for another node's client. It cannot watch, and the stream buffers its responses."""

    certificate = None
    congested = False

    def __init__(self, relay: Relay, credential_id: int) -> None:
        self._relay = relay
        self.credential_id = credential_id

    def postpone(self, work: Callable[[], object]) -> None:
        self._relay.scheduler.call_soon(work)

    def push(self, frame: codec.SentFrame) -> None:
        raise AssertionError(f"only responses can be forwarded, got {type(frame).__name__}")


class _StreamEnd:
    """One end of a stream. Coalesces writes per loop iteration, and buffers them while the stream is full."""

    def __init__(self, relay: Relay) -> None:
        self._relay = relay
        self._stream: Connection | None = None
        self._unsent: deque[bytes] = deque()
        self._unsent_bytes = 0
        self._is_flush_due = False

    def _send(self, message: _Request | _Response) -> int:
        """Queue a message and return its size in bytes."""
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

    def _close_malformed(self, error: Exception) -> None:
        assert self._stream is not None
        self._stream.close(Refused(f"malformed relay message: {error}", code="malformed_frame"), notify_peer=True)


class _InFlight(NamedTuple):
    id: int
    reply: Reply
    size_bytes: int
    is_for_leader: bool


class _Upstream(_StreamEnd):
    """A `StreamHandler` for an outgoing stream and its in-flight requests."""

    def __init__(self, relay: Relay, peer: str) -> None:
        super().__init__(relay)
        self.peer = peer
        self.in_flight: dict[int, _InFlight] = {}
        self._in_flight_bytes = 0
        self._last_number = 0
        self._inactive_check_count = 0  # consecutive checks that found the stream idle or stale
        self._is_closed = False

    def send_request(
        self,
        frame: codec.RelayableFrame,
        credential_id: int,
        secret: bytes,
        certificate: Certificate | None,
        reply: Reply,
        *,
        is_for_leader: bool,
    ) -> None:
        if len(self.in_flight) >= IN_FLIGHT_MAX or self._in_flight_bytes >= IN_FLIGHT_BYTES_MAX:
            message = f"{len(self.in_flight)} requests are already waiting for {self.peer}; try again in a moment"
            reply(self._relay.failure(frame.id, Unavailable(message, code="overloaded")))
            return
        self._inactive_check_count = 0
        self._last_number = number = self._last_number + 1
        name, issued_at = ("", 0) if certificate is None else (certificate.name, certificate.issued_at)
        size_bytes = self._send(_Request(number, credential_id, secret, frame, name, issued_at))
        self._in_flight_bytes += size_bytes
        self.in_flight[number] = _InFlight(frame.id, reply, size_bytes, is_for_leader)

    def received(self, _peer: str, body: bytes) -> None:
        try:
            response = _response_decoder.decode(body)
        except _DECODE_ERRORS as error:
            self._close_malformed(error)
            return
        request = self.in_flight.pop(response.number, None)
        if request is not None:
            self._in_flight_bytes -= request.size_bytes
            request.reply(response.frame)

    def close_if_stale(self, leader: str) -> None:
        """Close the stream if it has been idle too long, or if its peer is an unresponsive former leader."""
        is_idle = not self.in_flight
        is_stale = self.peer != leader and any(request.is_for_leader for request in self.in_flight.values())
        self._inactive_check_count = self._inactive_check_count + 1 if is_idle or is_stale else 0
        if self._inactive_check_count >= (IDLE_CHECKS_MAX if is_idle else STALE_CHECKS_MAX):
            self.close(Unavailable(f"{self.peer} is no longer the leader and has not responded", code="closed"))

    def opened(self, stream: Connection) -> None:
        if self._is_closed:
            stream.close()
        else:
            super().opened(stream)

    def closed(self, error: KvError) -> None:
        self.close(error)

    def close(self, error: KvError) -> None:
        """Close the stream and fail its in-flight requests. Idempotent."""
        if self._is_closed:
            return
        self._is_closed = True
        was_open = self._stream is not None
        self._relay.remove_upstream(self, was_open)
        message = f"the request was forwarded to {self.peer}: {error.message}"
        reason: KvError = OutcomeUnknown(message) if was_open else Unavailable(message)
        in_flight, self.in_flight = self.in_flight, {}
        for request in in_flight.values():
            request.reply(self._relay.failure(request.id, reason))
        if self._stream is not None:
            self._stream.abort(Unavailable(error.message, code="closed"))


class _Downstream(_StreamEnd):
    """A `StreamHandler` for an incoming stream of forwarded requests."""

    def received(self, _peer: str, body: bytes) -> None:
        try:
            request = _request_decoder.decode(body)
        except _DECODE_ERRORS as error:
            self._close_malformed(error)
            return
        assert self._stream is not None
        number = request.number
        self._relay.serve(request, self._stream, lambda frame: self._reply(number, frame))

    def _reply(self, number: int, frame: codec.ServerFrame) -> None:
        if self._stream is None:
            return
        if self._stream.peer_identity is not None and self._stream.peer_identity.version < FACTS_VERSION:
            frame = codec.for_previous_release(frame)  # that node passes it to its client unchanged
        self._send(_Response(number, frame))
        if self._unsent_bytes > UNSENT_BYTES_MAX:
            message = f"{self._stream.peer} has left more than {UNSENT_BYTES_MAX} bytes of responses unread"
            self._stream.abort(Unavailable(message, code="overloaded"))

    def closed(self, error: KvError) -> None:
        self._stream = None
        self._unsent.clear()
