"""Manages the connections between the nodes of a cluster. Message bodies are opaque.

Each node dials every peer, sends only on the connections that it dialled, and receives only on those that it accepted.
Simultaneous dials therefore cannot conflict, and each direction is ordered. Messages may be lost when a connection
breaks; retransmission is left to Raft.

- `send` never blocks. It returns False if the peer's queue is full, and `peer_drained` is called once the queue falls
  below a quarter of `queue_bytes_max`.
- If a peer reconnects for the same purpose, the old connection is closed before the new one delivers anything.
- The handler is called on the event loop, and never re-entrantly.
- The gatekeeper authorises every handshake, in both directions. Rejections are counted, and logged with a rate limit.

Streams (`open_stream`, `accept_streams`) are separate, bidirectional connections. Snapshots and relayed client requests
use them so as not to delay Raft messages.

If the node has certificates, all connections use TLS, and a peer's name must appear in its certificate, which prevents
impersonation. With `--insecure`, the node falls back to plaintext for peers that do not offer TLS yet.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from typing import Protocol, cast

from msgspec import Struct

from kvstore.protocol.addresses import listen_error
from kvstore.protocol.errors import KvError, StartupError, Unavailable, error_for
from kvstore.raft.wire.connection import (
    FRAME_BYTES_MAX,
    NOT_BOOTSTRAPPED,
    TICK_INTERVAL_S,
    Connection,
    Hello,
    Identity,
    Purpose,
    refusal_frame,
)
from kvstore.system.env import Environment, Listener, Log, connect, listen
from kvstore.system.rate_limited_log import RateLimitedLog
from kvstore.system.timing.countdown import Countdown
from kvstore.system.tls.transport import oldest_of_busiest_host

__all__ = ["Connection", "Gatekeeper", "Identity", "MessageHandler", "Purpose", "StreamHandler", "Transport"]

QUEUE_BYTES_MAX = 16 * 1024 * 1024
# Reconnect quickly after a peer restarts, but back off while it stays unavailable.
RECONNECT_DELAY_MIN_S = 0.05
RECONNECT_DELAY_MAX_S = 2.0
CONNECT_TIMEOUT_S = 2.0
# The longest that a normal handshake takes. More recent attempts are not replaced, or two nodes could keep redialling
# each other forever.
HANDSHAKE_GRACE_S = 0.25
# Nodes do not start simultaneously, so warnings about unreachable peers are suppressed for this long after startup.
STARTUP_GRACE_S = 5.0
# Peers are few and complete their handshakes quickly, so more than this suggests a port scan or a misconfiguration.
PENDING_HANDSHAKES_MAX = 64
_TLS_REQUIRED_FRAME = refusal_frame(
    "tls_required",
    "this node only accepts TLS connections: start the connecting node with certificates (`kvstore serve --certs`)",
)


class Gatekeeper(Protocol):
    def accept(self, identity: Identity) -> tuple[str, str] | None:
        """Return None to accept the peer, or (error code, message) to reject it.

        Called for both incoming and outgoing connections. May call `set_peers`.
        """

    def check_peer(self, identity: Identity) -> tuple[str, str] | None:
        """Recheck a connected peer after a possible configuration change. Must have no side effects."""


class MessageHandler(Protocol):
    def peer_up(self, name: str) -> None:
        """Handle a peer becoming available for `send`."""

    def peer_down(self, name: str) -> None:
        """Handle a lost connection, whose queued messages may not have been delivered.

        Not called after `stop`, or for a peer that `set_peers` removed.
        """

    def peer_drained(self, name: str) -> None:
        """Handle a peer's send queue falling below its low-water mark."""

    def received(self, name: str, body: bytes) -> None:
        """Handle a message. An exception closes the connection and is passed to the loop's exception handler."""


class StreamHandler(Protocol):
    """The callbacks for either end of a stream. `received` may call `stream.pause_reading()`."""

    def opened(self, stream: Connection) -> None:
        """Handle a completed handshake, after which both sides may send."""

    def received(self, peer: str, body: bytes) -> None: ...

    def drained(self) -> None:
        """Handle the send queue falling below its low-water mark."""

    def closed(self, error: KvError) -> None:
        """Handle the stream closing or failing to open. Called exactly once, as the last callback."""


class _Link(Struct, eq=False):
    """The outgoing connection to one peer, and its reconnection state.

    `addresses` are tried in turn, starting with the primary one, and `current_address` is the one last dialled.
    `is_plain` is true while falling back to plaintext.
    """

    name: str
    addresses: tuple[str, ...]
    current_address: str
    redial_timer: Countdown
    connection: Connection | None = None
    delay_s: float = RECONNECT_DELAY_MIN_S
    dialled_at: float = 0.0
    is_plain: bool = False


class Transport:
    """A node's peer connections. Call all methods on the event loop.

    `refused` counts rejected connections in both directions, by error code. `dropped` counts established connections
    that ended abnormally, for example with `timeout` if the peer went silent or `overloaded` if it stopped reading.

    These callbacks may be replaced:

    - `identity_for(peer)` returns the identity to present in a handshake.
    - `on_refused(peer, code)` is called when a peer rejects this node's current identity.
    """

    def __init__(
        self,
        env: Environment,
        identity: Identity,
        listen_address: str,
        gatekeeper: Gatekeeper,
        handler: MessageHandler,
        log: Log,
        *,
        queue_bytes_max: int = QUEUE_BYTES_MAX + 1024,  # room for two frames of the largest size, with headers
        frame_bytes_max: int = FRAME_BYTES_MAX,
    ) -> None:
        self._env = env
        self.identity = identity
        self.identity_for: Callable[[str], Identity] = lambda _peer: self.identity
        self.on_refused: Callable[[str, str], None] = lambda _peer, _code: None
        self._listen_address = listen_address
        self._gatekeeper = gatekeeper
        self._handler = handler
        self._log = RateLimitedLog(log, env.clock)
        self._created_at = env.clock.monotonic()
        self._queue_bytes_max = queue_bytes_max
        self._frame_bytes_max = frame_bytes_max
        self._listener: Listener | None = None
        self._tick_timer = Countdown(env.scheduler.call_later)
        self._is_stopped = False
        self._links: dict[str, _Link] = {}
        self._incoming_connections: dict[tuple[str, Purpose], Connection] = {}
        self._streams: dict[Connection, StreamHandler] = {}
        self._stream_acceptors: dict[Purpose, Callable[[str], StreamHandler]] = {}
        # All live connections, including those with a pending handshake.
        self._connections: dict[Connection, None] = {}
        self._pending_handshakes: dict[Connection, None] = {}  # incoming connections only, oldest first
        self._is_flush_due = False
        self.refused: Counter[str] = Counter()
        self.dropped: Counter[str] = Counter()

    # --- start and stop -----------------------------------------------------------------------------------------------

    async def start(self) -> None:
        """Listen for peers. Raises `StartupError`: `address_in_use`, or `startup_failed` if the address is not ours."""
        try:
            self._listener = await listen(
                self._env,
                self._listen_address,
                self._accept,
                self._record_rejection,
                _TLS_REQUIRED_FRAME,
                lambda: PENDING_HANDSHAKES_MAX,
                "node",
                lambda error: refusal_frame(error.code, error.message),
            )
        except OSError as error:
            raise listen_error(self._listen_address, error) from error
        except ValueError as error:
            raise StartupError(f"cannot listen for peers: {error}") from error
        self._tick_timer.start(TICK_INTERVAL_S, self._tick)

    @property
    def address(self) -> str:
        assert self._listener is not None, "the transport has not been started"
        return self._listener.address

    def stop(self) -> None:
        """Stop listening and close all connections. Queued messages are still sent if the peers read them."""
        if self._is_stopped:
            return
        self._is_stopped = True
        if self._listener is not None:
            self._listener.close()
        self._tick_timer.stop()
        for link in self._links.values():
            self._drop_link(link)
        self._links.clear()
        for connection in list(self._connections):
            connection.close(Unavailable("this node is stopping", code="shutting_down"))

    # --- peers --------------------------------------------------------------------------------------------------------

    def set_peers(self, peers: Mapping[str, str], fallbacks: Mapping[str, Sequence[str]] | None = None) -> None:
        """Maintain connections to exactly these peers (name -> host:port), and recheck all open connections.

        A peer whose address has changed is redialled, unless the new address is already in use. `fallbacks` lists
        additional addresses to try for each peer.
        """
        assert self.identity.name not in peers, "a node cannot be its own peer"
        addresses = {name: (address, *(fallbacks or {}).get(name, ())) for name, address in peers.items()}
        for name, link in list(self._links.items()):
            if name in peers and peers[name] in (link.addresses[0], link.current_address):
                link.addresses = addresses[name]
            else:
                was_up = self.connected(name)
                self._drop_link(link)
                del self._links[name]
                if was_up and name in peers:
                    self._env.scheduler.call_soon(self._report_down, name)
        for name in peers:
            if name not in self._links and not self._is_stopped:
                redial = Countdown(self._env.scheduler.call_later)
                self._links[name] = link = _Link(name, addresses[name], peers[name], redial)
                self._dial(link)
        for connection in list(self._connections):
            if connection.is_open:
                assert connection.peer_identity is not None
                rejection = self._gatekeeper.check_peer(connection.peer_identity)
                if rejection is None:
                    continue
                if connection.purpose is Purpose.RELAY:
                    # Close a relay gracefully, so that it receives the response to the request that removed it.
                    connection.close(error_for(*rejection))
                else:
                    connection.abort(error_for(*rejection))

    def disconnect(self, peer: str, error: KvError) -> None:
        """Abort a peer's incoming message connection, which forces a new handshake."""
        connection = self._incoming_connections.get((peer, Purpose.MESSAGES))
        if connection is not None:
            connection.abort(error)

    def connected(self, peer: str) -> bool:
        """Return whether the outgoing connection to a peer is open."""
        link = self._links.get(peer)
        return link is not None and link.connection is not None and link.connection.is_open

    def send(self, peer: str, body: bytes) -> bool:
        """Queue a body and schedule a `flush`, or return False if the peer is not connected or its queue is full."""
        link = self._links.get(peer)
        if link is None or link.connection is None:
            return False
        if not link.connection.send(body):
            return False
        if not self._is_flush_due:
            self._is_flush_due = True
            self._env.scheduler.call_soon(self.flush)
        return True

    def suppress_auto_flush(self) -> None:
        """Suppress the automatic flush, which costs a loop iteration, because the caller is about to call `flush`."""
        self._is_flush_due = True

    def flush(self) -> None:
        self._is_flush_due = False
        for link in self._links.values():
            if link.connection is not None:
                link.connection.flush()

    def _report_down(self, name: str) -> None:
        if name in self._links and not self._is_stopped and not self.connected(name):
            self._handler.peer_down(name)

    # --- dialling -----------------------------------------------------------------------------------------------------

    def _create_connection(self, dial: tuple[str, Purpose] | None) -> Connection:
        connection = Connection(
            self,
            self.identity_for,
            queue_bytes_max=self._queue_bytes_max,
            frame_bytes_max=self._frame_bytes_max,
            dial=dial,
        )
        self._connections[connection] = None
        return connection

    def _dial(self, link: _Link) -> None:
        link.dialled_at = self._env.clock.monotonic()
        link.connection = connection = self._create_connection((link.name, Purpose.MESSAGES))
        self._connect(link, connection)

    def _connect(self, link: _Link, connection: Connection) -> None:
        context = f"cannot reach {link.name} at {link.current_address}"

        def on_error(error: OSError | KvError) -> None:
            if isinstance(error, KvError):
                self.closed(connection, error_for(error.code, f"{context}: {error.message}"))
            else:
                self.closed(connection, Unavailable(f"{context}: {error}"))

        connect(
            self._env, link.current_address, lambda: connection, on_error, CONNECT_TIMEOUT_S, is_plain=link.is_plain
        )

    def _redial_later(self, link: _Link, error: KvError, was_open: bool) -> None:
        link.connection = None
        link.is_plain = error.code == "tls_not_offered" and self._env.tls is not None and self._env.tls.accepts_plain
        if link.is_plain:
            link.redial_timer.start(RECONNECT_DELAY_MIN_S, self._dial, link)
            return
        if not was_open:
            index = link.addresses.index(link.current_address) if link.current_address in link.addresses else -1
            link.current_address = link.addresses[(index + 1) % len(link.addresses)]
            if link.current_address != link.addresses[0]:  # back off only after trying every address
                link.redial_timer.start(RECONNECT_DELAY_MIN_S, self._dial, link)
                return
        # Jitter keeps nodes that were disconnected together from redialling in lockstep.
        delay_s = link.delay_s * (0.5 + 0.5 * self._env.rng.random())
        link.delay_s = min(RECONNECT_DELAY_MAX_S, link.delay_s * 2)
        link.redial_timer.start(delay_s, self._dial, link)

    def _drop_link(self, link: _Link) -> None:
        link.redial_timer.stop()
        if link.connection is not None:
            link.connection.close()
        link.connection = None

    # --- streams ------------------------------------------------------------------------------------------------------

    def open_stream(self, peer: str, purpose: Purpose, handler: StreamHandler) -> None:
        """Open a separate connection to a peer, then call `handler.opened` or `handler.closed`. Never reconnects."""
        link = self._links.get(peer)
        if link is None or self._is_stopped:
            error = Unavailable(f"{peer} is not a peer of this node", code="member_unknown")
            self._env.scheduler.call_soon(handler.closed, error)
            return
        connection = self._create_connection((peer, purpose))
        self._streams[connection] = handler
        self._connect(link, connection)

    def accept_streams(self, purpose: Purpose, acceptor: Callable[[str], StreamHandler]) -> None:
        """Let peers open streams for `purpose`. `acceptor(peer)` returns the handler of each."""
        self._stream_acceptors[purpose] = acceptor

    # --- connection callbacks -----------------------------------------------------------------------------------------

    def _accept(self) -> asyncio.Protocol:
        if self._is_stopped:
            return _AbortingProtocol()
        if len(self._pending_handshakes) >= PENDING_HANDSHAKES_MAX:
            oldest = oldest_of_busiest_host({pending: pending.source for pending in self._pending_handshakes})
            del self._pending_handshakes[oldest]
            oldest.abort(Unavailable("too many pending handshakes"))
        connection = self._create_connection(None)
        self._pending_handshakes[connection] = None
        return connection

    def check_peer(self, connection: Connection, hello: Hello) -> tuple[str, str] | None:
        """Return why the peer is rejected, or None. `probe.py` relies on the codes and the order of these checks."""
        local = self.identity
        remote = hello.identity
        names = connection.certified_names
        if names is not None and remote.name not in names:
            if not names:
                return "certificate_missing", f"{remote.name} did not present a node certificate"
            return "certificate_mismatch", f"{remote.name} presented a certificate for {', '.join(sorted(names))}"
        if remote.cluster_id != local.cluster_id:
            return _cluster_mismatch(local, remote)
        if connection.dialled and remote.name != connection.peer:
            return "member_unknown", f"the address of {connection.peer} belongs to {remote.name}"
        if not connection.dialled and hello.to != local.name:
            return "member_unknown", f"this is {local.name}, not {hello.to}: the address belongs to another member"
        if remote.name == local.name:
            return "node_identity_changed", f"two nodes are running under the name {local.name}"
        if not connection.dialled and hello.purpose not in (Purpose.MESSAGES, *self._stream_acceptors):
            return "unknown_request", f"{local.name} does not accept {hello.purpose.name.lower()} streams"
        return self._gatekeeper.accept(remote)

    def opened(self, connection: Connection) -> None:
        peer = connection.peer
        purpose = connection.purpose
        if not connection.dialled:
            del self._pending_handshakes[connection]
            older = self._incoming_connections.get((peer, purpose))
            self._incoming_connections[peer, purpose] = connection
            if older is not None:
                older.abort(Unavailable(f"{peer} opened a newer connection", code="closed"))
            self._dial_back(peer)
        if purpose is not Purpose.MESSAGES:
            handler = self._streams.get(connection)
            if handler is None:
                handler = self._streams[connection] = self._stream_acceptors[purpose](peer)
            connection.receive = handler.received
            handler.opened(connection)
            return
        connection.receive = self._handler.received
        if connection.dialled:
            link = self._links[peer]
            assert link.connection is connection, "a connection opened after its link was removed"
            link.delay_s = RECONNECT_DELAY_MIN_S
            self._handler.peer_up(peer)

    def _dial_back(self, peer: str) -> None:
        """Skip the backoff and dial a peer that has just connected to us.

        A stale pending attempt is replaced, because the peer may have been down when it started.
        """
        link = self._links.get(peer)
        if link is None:
            return
        if link.redial_timer.is_pending:
            link.redial_timer.stop()
            link.current_address = link.addresses[0]  # the address that the peer has just reported
            self._dial(link)
        elif (
            link.connection is not None
            and not link.connection.was_open
            and self._env.clock.monotonic() - link.dialled_at > HANDSHAKE_GRACE_S
        ):
            link.connection.abort(Unavailable(f"redialling {peer}, which has just come online", code="closed"))
            link.current_address = link.addresses[0]
            self._dial(link)

    def drained(self, connection: Connection) -> None:
        handler = self._streams.get(connection)
        if handler is not None:
            handler.drained()
            return
        link = self._links.get(connection.peer)
        if link is not None and link.connection is connection:
            self._handler.peer_drained(connection.peer)

    def closed(self, connection: Connection, error: KvError) -> None:
        if connection not in self._connections:
            return  # the dial failed after the connection was dropped
        del self._connections[connection]
        peer = connection.peer
        was_open = connection.was_open
        self._pending_handshakes.pop(connection, None)
        if self._incoming_connections.get((peer, connection.purpose)) is connection:
            del self._incoming_connections[peer, connection.purpose]
        handler = self._streams.pop(connection, None)
        link = self._links.get(peer)
        if link is not None and link.connection is connection:
            self._redial_later(link, error, was_open)
        else:
            link = None
        if not self._is_stopped:
            self._record_close(connection, error, was_open)
            if link is not None and was_open:
                self._handler.peer_down(peer)
            elif link is not None and self._was_refused_by_peer(connection):
                self.on_refused(peer, error.code)
        if handler is not None:
            handler.closed(error)

    def _was_refused_by_peer(self, connection: Connection) -> bool:
        """Return whether the intended peer rejected an identity whose `member_at` is still current."""
        names = connection.certified_names
        identity = connection.sent_identity
        is_expected_peer = names is None or connection.peer in names
        return (
            connection.was_refused
            and is_expected_peer
            and identity is not None
            and identity.member_at == self.identity.member_at
        )

    # --- counting and logging -----------------------------------------------------------------------------------------

    def _record_close(self, connection: Connection, error: KvError, was_open: bool) -> None:
        if not isinstance(error, Unavailable):
            self._record_rejection(connection.peer, error)
        elif was_open:
            if error.code != "closed":
                self.dropped[error.code] += 1
            if error.code != "closed" or connection.purpose is Purpose.MESSAGES:
                self._warn("a peer connection ended", connection.peer, error)
        elif connection.dialled:
            self._warn("a peer cannot be reached", connection.peer, error)
        else:
            self._record_rejection("", error)

    def _record_rejection(self, peer: str, error: KvError) -> None:
        self.refused[error.code] += 1
        if error.code != "not_a_member":  # expected briefly while a node joins
            self._warn("a peer connection was refused", peer, error)

    def _warn(self, event: str, peer: str, error: KvError) -> None:
        is_starting_up = self._env.clock.monotonic() - self._created_at < STARTUP_GRACE_S
        if not (is_starting_up and isinstance(error, Unavailable)):
            self._log.warning(event, error.code, peer=peer, message=error.message)

    def _tick(self) -> None:
        self._tick_timer.start(TICK_INTERVAL_S, self._tick)
        for connection in list(self._connections):
            connection.tick()


def _cluster_mismatch(local: Identity, remote: Identity) -> tuple[str, str]:
    for new, old in ((local, remote), (remote, local)):
        if new.cluster_id.startswith(NOT_BOOTSTRAPPED) and new.node_id in old.founders:
            return "unavailable", f"{new.name} has not finished bootstrapping yet"
        if new.cluster_id.startswith(NOT_BOOTSTRAPPED) and not old.cluster_id.startswith(NOT_BOOTSTRAPPED):
            return "wrong_cluster", (
                f"{old.name} belongs to cluster {old.cluster_id}, but the data directory of {new.name} is new. If "
                f"{new.name} has lost its disk, remove it with `kvstore leave {new.name}`, then join it again"
            )
    return "wrong_cluster", (
        f"{remote.name} belongs to cluster {remote.cluster_id}, but {local.name} belongs to {local.cluster_id}: they "
        "were bootstrapped with different members, cluster tokens or data directories"
    )


class _AbortingProtocol(asyncio.Protocol):
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        cast(asyncio.Transport, transport).abort()  # uvloop's transports do not inherit from asyncio's
