"""A fault-injecting TCP proxy for peer and client traffic.

A `Listener` forwards one port to a node. On a peer port, the proxy identifies the sender from the first handshake frame
(see `kvstore/raft/wire/connection.py`) and parses nothing else. All clients count as one party, `CLIENTS`. A rule
applies to all traffic from one party to another, regardless of which opened the connection:

| mode | data in flight | new connections | when the rule is removed |
|---|---|---|---|
| `PASS` | delivered, subject to `delay_s` ± `jitter_s` and `bytes_per_s` | succeed | data is delivered |
| `HOLD` | buffered, as if TCP were retransmitting it | hang | data is delivered |
| `DROP` | discarded, while the connection stays open | hang | the connection is reset |

Blocking one direction also blocks new connections, because a TCP handshake needs both. `blackhole` makes existing
connections half-open, and `reset` closes them. Neither affects new connections.

Invariants:
- Data is never reordered within one direction, whatever the delays.
- The proxy stops reading from a source once `BUFFER_BYTES_MAX` are buffered in that direction.
- A close is forwarded after the data that precedes it, and does not cross a partition.

`network.py` runs the proxy in a subprocess and sets its rules.
"""

from __future__ import annotations

import asyncio
import random
from collections import deque
from enum import StrEnum
from typing import cast

import msgspec

CLIENTS = "clients"
# Comparable to the kernel's loopback buffers. A larger buffer would hide backpressure.
BUFFER_BYTES_MAX = 1024 * 1024
# A handshake is at most 4 KiB plus a header (kvstore/raft/wire/connection.py).
_HANDSHAKE_BYTES_MAX = 4 * 1024 + 5
_HEADER_BYTES = 5
_PREFIX_BYTES = 8
# Well above the 5 s after which a node abandons a handshake.
_HANDSHAKE_TIMEOUT_S = 30.0


class Mode(StrEnum):
    PASS = "pass"
    HOLD = "hold"
    DROP = "drop"


class Rule(msgspec.Struct, frozen=True, kw_only=True):
    """How traffic from one party to another is treated."""

    mode: Mode = Mode.PASS
    delay_s: float = 0.0
    jitter_s: float = 0.0
    bytes_per_s: float = 0.0
    """0 means unlimited."""


PASS = Rule()
HOLD = Rule(mode=Mode.HOLD)
DROP = Rule(mode=Mode.DROP)


class Listener(msgspec.Struct, frozen=True):
    """Forwards loopback `port` to `target_port`, which is the peer or client port of the node `target`."""

    target: str
    port: int
    target_port: int
    for_peers: bool


def parse_dialler(first_frame: bytes) -> str:
    """Return the sender's name from a peer's handshake. Raises ValueError for other data."""
    try:
        (_, name, *_), *_ = msgspec.msgpack.decode(first_frame[_HEADER_BYTES + _PREFIX_BYTES :])
    except (msgspec.DecodeError, TypeError, ValueError) as error:
        raise ValueError(f"invalid peer handshake: {error}") from None
    if not isinstance(name, str):
        raise ValueError("invalid peer handshake: the sender's name is missing")
    return name


class Proxy:
    """The proxy's listeners, rules and connections. It must be used from a single event loop."""

    def __init__(self, rng: random.Random | None = None) -> None:
        self.rng = rng or random.Random()  # only for jitter
        self._servers: dict[int, asyncio.Server] = {}
        self._rules: dict[tuple[str, str], Rule] = {}
        self._tunnels: dict[_Tunnel, None] = {}
        self._dial_tasks: set[asyncio.Task[None]] = set()

    async def open(self, listener: Listener) -> None:
        loop = asyncio.get_running_loop()
        assert listener.port not in self._servers, f"port {listener.port} already has a listener"
        self._servers[listener.port] = await loop.create_server(
            lambda: _Tunnel(self, listener).near, "127.0.0.1", listener.port
        )

    async def close(self) -> None:
        for server in self._servers.values():
            server.close()
        self._servers.clear()
        for task in self._dial_tasks:
            task.cancel()
        await asyncio.gather(*self._dial_tasks, return_exceptions=True)
        for tunnel in list(self._tunnels):
            tunnel.abort()
        while self._tunnels:  # `connection_lost` runs in a later loop iteration
            await asyncio.sleep(0)

    def rule(self, source: str, target: str) -> Rule:
        return self._rules.get((source, target), PASS)

    def set_rule(self, source: str, target: str, rule: Rule) -> None:
        """Set the rule for traffic from `source` to `target`, including existing connections."""
        old_rule = self.rule(source, target)
        if rule == PASS:
            self._rules.pop((source, target), None)
        else:
            self._rules[source, target] = rule
        for tunnel in self._tunnels_between(source, target):
            tunnel.rule_changed(source, old_rule)

    def heal(self) -> None:
        for source, target in list(self._rules):
            self.set_rule(source, target, PASS)
        for tunnel in list(self._tunnels):
            if tunnel.is_blackholed:
                tunnel.abort()

    def reset(self, first: str, second: str) -> None:
        for tunnel in self._tunnels_between(first, second):
            tunnel.abort()

    def blackhole(self, first: str, second: str) -> None:
        for tunnel in self._tunnels_between(first, second):
            tunnel.blackhole()

    def _tunnels_between(self, first: str, second: str) -> list[_Tunnel]:
        return [tunnel for tunnel in self._tunnels if {tunnel.dialler, tunnel.listener.target} == {first, second}]

    def register(self, tunnel: _Tunnel) -> None:
        self._tunnels[tunnel] = None

    def unregister(self, tunnel: _Tunnel) -> None:
        if tunnel in self._tunnels:
            del self._tunnels[tunnel]

    def dial(self, tunnel: _Tunnel) -> None:
        task = asyncio.get_running_loop().create_task(self._dial(tunnel))
        self._dial_tasks.add(task)
        task.add_done_callback(self._dial_tasks.discard)

    async def _dial(self, tunnel: _Tunnel) -> None:
        loop = asyncio.get_running_loop()
        try:
            await loop.create_connection(lambda: tunnel.far, "127.0.0.1", tunnel.listener.target_port)
        except OSError:
            tunnel.abort()  # the closest that a proxy can come to "connection refused"


class _Tunnel:
    """One proxied connection. `near` faces the party that dialled, and `far` faces the listener's target."""

    def __init__(self, proxy: Proxy, listener: Listener) -> None:
        self.proxy = proxy
        self.listener = listener
        self.dialler = "" if listener.for_peers else CLIENTS
        self.near, self.far = _End(self), _End(self)
        self.near.other, self.far.other = self.far, self.near
        self.is_blackholed = False
        """Whether traffic is discarded in both directions while the connection stays open."""
        self._handshake = b""
        self._timer: asyncio.TimerHandle | None = None

    def on_connected(self, end: _End) -> None:
        if end is self.near:
            self.proxy.register(self)
            if self.dialler:
                self._connect_to_target()
            else:
                self._timer = asyncio.get_running_loop().call_later(_HANDSHAKE_TIMEOUT_S, self.abort)
        elif self.near.is_disconnected and not self.is_blackholed:
            self.abort()
        else:
            self.near.flush()

    def feed_handshake(self, data: bytes) -> bytes | None:
        """Buffer data until the handshake identifies the dialler, then return it all. Return None until then."""
        self._handshake += data
        if len(self._handshake) < _HEADER_BYTES:
            return None
        size = int.from_bytes(self._handshake[:4], "big") + _HEADER_BYTES
        if size > _HANDSHAKE_BYTES_MAX:
            self.abort()
            return None
        if len(self._handshake) < size:
            return None
        try:
            self.dialler = parse_dialler(self._handshake[:size])
        except ValueError:
            self.abort()
            return None
        buffered, self._handshake = self._handshake, b""
        self._connect_to_target()
        return buffered

    def _connect_to_target(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        outbound = self.proxy.rule(self.dialler, self.listener.target).mode
        inbound = self.proxy.rule(self.listener.target, self.dialler).mode
        if outbound is not Mode.PASS or inbound is not Mode.PASS:
            self.blackhole()  # a TCP handshake would not have got through, so do not connect to the target
        else:
            self.proxy.dial(self)

    def rule(self, source: _End) -> Rule:
        ends = (self.dialler, self.listener.target)
        return self.proxy.rule(*(ends if source is self.near else reversed(ends)))

    def rule_changed(self, source: str, old_rule: Rule) -> None:
        end = self.near if source == self.dialler else self.far
        mode = self.rule(end).mode
        if old_rule.mode in (Mode.DROP, Mode.HOLD) and mode is Mode.PASS and (self.is_blackholed or end.has_dropped):
            self.abort()  # the stream has a gap, or the target was never connected
        else:
            if old_rule.bytes_per_s and not self.rule(end).bytes_per_s:
                end.clear_delays()
            end.flush()

    def blackhole(self) -> None:
        self.is_blackholed = True
        self.near.drop_buffer()
        self.far.drop_buffer()

    def abort(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self.is_blackholed = True
        self.near.abort()
        self.far.abort()

    def on_disconnected(self) -> None:
        if self.near.is_closed and self.far.is_closed:
            if self._timer is not None:
                self._timer.cancel()
            self.proxy.unregister(self)


class _End(asyncio.Protocol):
    """One end of a tunnel, which reads from its party and forwards to the other end."""

    other: _End

    def __init__(self, tunnel: _Tunnel) -> None:
        self.tunnel = tunnel
        self.has_dropped = False
        self.is_disconnected = False
        self._transport: asyncio.Transport | None = None
        self._is_aborted = False
        self._buffer: deque[tuple[float, bytes]] = deque()  # (due time, data)
        self._buffered_bytes = 0
        self._last_due = 0.0
        self._timer: asyncio.TimerHandle | None = None
        self._is_paused = False
        self._other_is_full = False

    @property
    def is_closed(self) -> bool:
        """Whether the connection to the party has closed, or will never be established."""
        return self.is_disconnected or (self._transport is None and self._is_aborted) or self._never_connects

    @property
    def _never_connects(self) -> bool:
        return (
            self._transport is None
            and self is self.tunnel.far
            and self.tunnel.near.is_disconnected
            and self.tunnel.is_blackholed
        )

    @property
    def writable_transport(self) -> asyncio.Transport | None:
        transport = self._transport
        return None if transport is None or self.is_disconnected or transport.is_closing() else transport

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        if self._is_aborted:
            self._transport.abort()
            return
        self._transport.set_write_buffer_limits(high=BUFFER_BYTES_MAX)
        self.tunnel.on_connected(self)

    def data_received(self, data: bytes) -> None:
        tunnel = self.tunnel
        if not tunnel.dialler:
            buffered = tunnel.feed_handshake(data)
            if buffered is None:
                return
            data = buffered
        if tunnel.is_blackholed or self.other.is_disconnected:
            return
        rule = tunnel.rule(self)
        if rule.mode is Mode.DROP:
            self.has_dropped = True
            return
        other = self.other.writable_transport
        if rule is PASS and not self._buffer and other is not None:
            other.write(data)
            return
        now = asyncio.get_running_loop().time()
        self._last_due = max(now + self._delay_s(rule), self._last_due)
        if rule.bytes_per_s:
            self._last_due += len(data) / rule.bytes_per_s
        self._buffer.append((self._last_due, data))
        self._buffered_bytes += len(data)
        self.flush()

    def eof_received(self) -> bool:
        return False  # close the transport, because no party uses half-close

    def connection_lost(self, exc: Exception | None) -> None:
        self.is_disconnected = True
        if not self._buffer:
            self._forward_close()
        self.tunnel.on_disconnected()

    def pause_writing(self) -> None:
        self.other._other_is_full = True
        self.other._apply_backpressure()

    def resume_writing(self) -> None:
        self.other._other_is_full = False
        self.other._apply_backpressure()

    def flush(self) -> None:
        """Forward the buffered data that is due, unless a rule holds it."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        mode = self.tunnel.rule(self).mode
        if mode is Mode.DROP and self._buffer:
            self.has_dropped = True
            self.drop_buffer()
        if self.other.is_disconnected:
            self.drop_buffer()  # the receiver has closed, but the partition hides that from the sender
        other = self.other.writable_transport
        if mode is Mode.PASS and other is not None and self._buffer:
            loop = asyncio.get_running_loop()
            now = loop.time()
            ready: list[bytes] = []
            while self._buffer and self._buffer[0][0] <= now:
                ready.append(self._buffer.popleft()[1])
            data = b"".join(ready)
            self._buffered_bytes -= len(data)
            other.write(data)
            if self._buffer:
                self._timer = loop.call_at(self._buffer[0][0], self.flush)
        if mode is Mode.PASS and self.is_disconnected and not self._buffer:
            self._forward_close()
        self._apply_backpressure()

    def clear_delays(self) -> None:
        """Make all buffered data due now, so that a throttled link's backlog does not outlast the fault."""
        self._buffer = deque((0.0, data) for _, data in self._buffer)
        self._last_due = 0.0

    def drop_buffer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self._buffer.clear()
        self._buffered_bytes = 0
        self._apply_backpressure()

    def abort(self) -> None:
        self._is_aborted = True
        self.drop_buffer()
        if self._transport is not None:
            self._transport.abort()
        else:
            self.tunnel.on_disconnected()

    def _forward_close(self) -> None:
        """Close the other end, unless a partition is in the way."""
        tunnel = self.tunnel
        if tunnel.is_blackholed or (tunnel.dialler and tunnel.rule(self).mode is not Mode.PASS):
            return
        self.other.close()

    def close(self) -> None:
        if self._transport is None:
            self.abort()
        elif not self.is_disconnected:
            self._transport.close()

    def _apply_backpressure(self) -> None:
        if self._transport is None or self.is_disconnected or self._is_aborted or self._transport.is_closing():
            return
        is_full = self._buffered_bytes >= BUFFER_BYTES_MAX or (self._other_is_full and not self.tunnel.is_blackholed)
        if is_full != self._is_paused:
            self._is_paused = is_full
            if is_full:
                self._transport.pause_reading()
            else:
                self._transport.resume_reading()

    def _delay_s(self, rule: Rule) -> float:
        if not rule.jitter_s:
            return rule.delay_s
        return max(0.0, rule.delay_s + self.tunnel.proxy.rng.uniform(-rule.jitter_s, rule.jitter_s))
