"""A TCP proxy between nodes, and between clients and nodes. It treats the data as a bad network does.

A `Listener` is a port in front of one node's port. On a listener for peers, the first frame of the handshake names the
sender (see `kvstore/raft/wire/connection.py`). The proxy reads nothing else of the data. All clients together are one
party, `CLIENTS`. There is a rule for each ordered pair of parties. It applies to all data from the first to the second,
whichever of them opened the connection:

| mode | bytes on their way | a new connection meanwhile | when the rule is removed |
|---|---|---|---|
| `PASS` | they arrive; later with `delay_s` ± `jitter_s`, slower with `bytes_per_s` | is made | they arrive |
| `HOLD` | they wait, as when TCP sends them again and again | gets no response, and is not refused | they arrive |
| `DROP` | they vanish, and the connection stays | gets no response, and is not refused | the connection is reset |
| `REJECT` | the connection is reset | is closed at once | |

To cut one direction only, set a rule for one of the two ordered pairs. Then no new connection is possible either,
because a TCP handshake needs both directions. `deafen` makes half-open connections: the present ones stay open, but
carry nothing any more, while new ones work. `reset` closes the present ones.

Rules
- The order of the data within a direction never changes, whatever the delays.
- The memory for data that waits is bounded: `WAITING_BYTES_MAX` for each direction. Beyond that,
  the source is not read.
- The end of a connection follows after its data, and does not pass a cut.

The proxy knows no durations, faults or roles of nodes. `tests/campaigns/chaos/network.py` runs it as a process
and gives it the rules.
"""

from __future__ import annotations

import asyncio
import random
from collections import deque
from enum import StrEnum
from typing import cast

import msgspec

# The common name of all clients.
CLIENTS = "clients"
# As much as the kernel's own buffers on loopback. With more, the proxy would be a network with endless memory.
WAITING_BYTES_MAX = 1024 * 1024
# A handshake has at most 4 KiB (kvstore/raft/wire/connection.py), and a header.
_HANDSHAKE_BYTES_MAX = 4 * 1024 + 5
_HEADER_BYTES, _PREFIX_BYTES = 5, 8
# Nodes give up a handshake after 5 s, so a connection that is silent for longer is useless.
_HANDSHAKE_TIMEOUT_S = 30.0


class Mode(StrEnum):
    PASS = "pass"
    HOLD = "hold"
    DROP = "drop"
    REJECT = "reject"


class Rule(msgspec.Struct, frozen=True, kw_only=True):
    """The treatment of the data from one party to another."""

    mode: Mode = Mode.PASS
    delay_s: float = 0.0
    jitter_s: float = 0.0
    bytes_per_s: float = 0.0
    """0: no limit."""


PASS = Rule()
HOLD = Rule(mode=Mode.HOLD)
DROP = Rule(mode=Mode.DROP)
REJECT = Rule(mode=Mode.REJECT)


class Listener(msgspec.Struct, frozen=True):
    """`127.0.0.1:port` leads to `127.0.0.1:target_port`, on which the party `target` listens for
    other nodes or for clients."""

    target: str
    port: int
    target_port: int
    for_peers: bool


class Counts(msgspec.Struct):
    """Counts of the traffic through the proxy so far."""

    connections: int = 0
    open_connections: int = 0
    passed_bytes: int = 0
    dropped_bytes: int = 0
    refused_connections: int = 0


def dialler_of(first_frame: bytes) -> str:
    """Return the sender's name from a peer's handshake. Raises ValueError for other data."""
    try:
        (_, name, *_), *_ = msgspec.msgpack.decode(first_frame[_HEADER_BYTES + _PREFIX_BYTES :])
    except (msgspec.DecodeError, TypeError, ValueError) as error:
        raise ValueError(f"not a peer's handshake: {error}") from None
    if not isinstance(name, str):
        raise ValueError("not a peer's handshake: it has no name")
    return name


class Proxy:
    """See the module's docstring. Use it on one event loop only."""

    def __init__(self, chance: random.Random | None = None) -> None:
        self.chance = chance or random.Random()  # only for jitter
        self.counts = Counts()
        self._servers: dict[int, asyncio.Server] = {}
        self._rules: dict[tuple[str, str], Rule] = {}
        self._wires: dict[_Wire, None] = {}
        self._dialling: set[asyncio.Task[None]] = set()

    # --- listeners ----------------------------------------------------------------------------------------------------

    async def open(self, listener: Listener) -> None:
        loop = asyncio.get_running_loop()
        assert listener.port not in self._servers, f"there is a listener at port {listener.port}"
        self._servers[listener.port] = await loop.create_server(
            lambda: _Wire(self, listener).near, "127.0.0.1", listener.port
        )

    async def close(self) -> None:
        """Close all listeners and connections."""
        for server in self._servers.values():
            server.close()
        self._servers.clear()
        for task in self._dialling:
            task.cancel()
        await asyncio.gather(*self._dialling, return_exceptions=True)
        for wire in list(self._wires):
            wire.abort()
        while self._wires:  # their ends follow in the next turns of the loop
            await asyncio.sleep(0)

    # --- rules --------------------------------------------------------------------------------------------------------

    def rule(self, source: str, target: str) -> Rule:
        return self._rules.get((source, target), PASS)

    def set_rule(self, source: str, target: str, rule: Rule) -> None:
        """Set the rule for data from `source` to `target`, from now on."""
        before = self.rule(source, target)
        if rule == PASS:
            self._rules.pop((source, target), None)
        else:
            self._rules[source, target] = rule
        for wire in self._between(source, target):
            wire.rule_changed(source, before)

    def heal(self) -> None:
        """Remove all rules, and reset the deaf connections."""
        for source, target in list(self._rules):
            self.set_rule(source, target, PASS)
        for wire in list(self._wires):
            if wire.is_deaf:
                wire.abort()

    def reset(self, one: str, other: str) -> int:
        """Close the present connections between two parties. Return their number."""
        found = self._between(one, other)
        for wire in found:
            wire.abort()
        return len(found)

    def deafen(self, one: str, other: str) -> int:
        """Let the present connections between two parties carry nothing from now on. Return their number."""
        found = self._between(one, other)
        for wire in found:
            wire.deafen()
        return len(found)

    def _between(self, one: str, other: str) -> list[_Wire]:
        return [wire for wire in self._wires if {wire.dialler, wire.listener.target} == {one, other}]

    # --- called by the wires ------------------------------------------------------------------------------------------

    def added(self, wire: _Wire) -> None:
        self._wires[wire] = None
        self.counts.connections += 1
        self.counts.open_connections += 1

    def removed(self, wire: _Wire) -> None:
        if self._wires.pop(wire, wire) is None:
            self.counts.open_connections -= 1

    def dial(self, wire: _Wire) -> None:
        task = asyncio.get_running_loop().create_task(self._dial(wire))
        self._dialling.add(task)
        task.add_done_callback(self._dialling.discard)

    async def _dial(self, wire: _Wire) -> None:
        loop = asyncio.get_running_loop()
        try:
            await loop.create_connection(lambda: wire.far, "127.0.0.1", wire.listener.target_port)
        except OSError:
            wire.abort()  # the closest that a proxy can come to "connection refused"


class _Wire:
    """One connection through a listener. `near` is the end of the party that opened it, `far` that of the listener's
    target."""

    def __init__(self, proxy: Proxy, listener: Listener) -> None:
        self.proxy = proxy
        self.listener = listener
        self.dialler = "" if listener.for_peers else CLIENTS
        self.near, self.far = _End(self), _End(self)
        self.near.other, self.far.other = self.far, self.near
        self.is_deaf = False
        """Nothing passes any more in either direction, but the connection stays open."""
        self._first = b""
        self._timer: asyncio.TimerHandle | None = None

    def opened(self, end: _End) -> None:
        if end is self.near:
            self.proxy.added(self)
            if self.dialler:
                self._known()
            else:
                self._timer = asyncio.get_running_loop().call_later(_HANDSHAKE_TIMEOUT_S, self.abort)
        elif self.near.is_gone and not self.is_deaf:
            self.abort()
        else:
            self.near.release()

    def handshake(self, data: bytes) -> bytes | None:
        """Collect the first data of a party until its handshake names it."""
        self._first += data
        if len(self._first) < _HEADER_BYTES:
            return None
        size = int.from_bytes(self._first[:4], "big") + _HEADER_BYTES
        if size > _HANDSHAKE_BYTES_MAX:
            self.abort()
            return None
        if len(self._first) < size:
            return None
        try:
            self.dialler = dialler_of(self._first[:size])
        except ValueError:
            self.abort()
            return None
        first, self._first = self._first, b""
        self._known()
        return first

    def _known(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        there = self.proxy.rule(self.dialler, self.listener.target).mode
        back = self.proxy.rule(self.listener.target, self.dialler).mode
        if Mode.REJECT in (there, back):
            self.proxy.counts.refused_connections += 1
            self.abort()
        elif there is not Mode.PASS or back is not Mode.PASS:
            self.deafen()  # a TCP handshake would not have got through, so do not connect to the target
        else:
            self.proxy.dial(self)

    def rule(self, source: _End) -> Rule:
        ends = (self.dialler, self.listener.target)
        return self.proxy.rule(*(ends if source is self.near else reversed(ends)))

    def rule_changed(self, source: str, before: Rule) -> None:
        end = self.near if source == self.dialler else self.far
        mode = self.rule(end).mode
        if mode is Mode.REJECT:
            self.proxy.counts.refused_connections += 1
            self.abort()
        elif before.mode in (Mode.DROP, Mode.HOLD) and mode is Mode.PASS and (self.is_deaf or end.has_dropped):
            self.abort()  # data is missing in the stream, or the connection was never made: close it
        else:
            if before.bytes_per_s and not self.rule(end).bytes_per_s:
                end.make_due()
            end.release()

    def deafen(self) -> None:
        self.is_deaf = True
        self.near.drop_waiting()
        self.far.drop_waiting()

    def abort(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self.is_deaf = True
        self.near.abort()
        self.far.abort()

    def ended(self) -> None:
        if self.near.is_closed and self.far.is_closed:
            if self._timer is not None:
                self._timer.cancel()
            self.proxy.removed(self)


class _End(asyncio.Protocol):
    """One end of a wire. It reads the data of its party, and passes it to the other end."""

    other: _End

    def __init__(self, wire: _Wire) -> None:
        self.wire = wire
        self.has_dropped = False
        self.is_gone = False
        """The party has closed the connection."""
        self._transport: asyncio.Transport | None = None
        self._is_aborted = False
        self._waiting: deque[tuple[float, bytes]] = deque()  # (due time, data)
        self._waiting_bytes = 0
        self._last_due = 0.0
        self._timer: asyncio.TimerHandle | None = None
        self._is_paused = False
        self._other_is_full = False

    @property
    def is_closed(self) -> bool:
        """True if there is no connection with the party: it has ended or, for the far end, can never begin."""
        return self.is_gone or (self._transport is None and self._is_aborted) or self._never_connects

    @property
    def _never_connects(self) -> bool:
        return self._transport is None and self is self.wire.far and self.wire.near.is_gone and self.wire.is_deaf

    @property
    def way(self) -> asyncio.Transport | None:
        """The transport for data to the party, if the connection exists now."""
        transport = self._transport
        return None if transport is None or self.is_gone or transport.is_closing() else transport

    # --- called by asyncio --------------------------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        if self._is_aborted:
            self._transport.abort()
            return
        self._transport.set_write_buffer_limits(high=WAITING_BYTES_MAX)
        self.wire.opened(self)

    def data_received(self, data: bytes) -> None:
        wire = self.wire
        if not wire.dialler:
            first = wire.handshake(data)
            if first is None:
                return
            data = first
        counts = wire.proxy.counts
        if wire.is_deaf or self.other.is_gone:
            counts.dropped_bytes += len(data)
            return
        rule = wire.rule(self)
        if rule.mode is Mode.DROP:
            self.has_dropped = True
            counts.dropped_bytes += len(data)
            return
        other = self.other.way
        if rule is PASS and not self._waiting and other is not None:
            counts.passed_bytes += len(data)
            other.write(data)
            return
        now = asyncio.get_running_loop().time()
        self._last_due = max(now + self._delay_s(rule), self._last_due)
        if rule.bytes_per_s:
            self._last_due += len(data) / rule.bytes_per_s
        self._waiting.append((self._last_due, data))
        self._waiting_bytes += len(data)
        self.release()

    def eof_received(self) -> bool:
        return False  # close: no party sends after the other one has ended

    def connection_lost(self, exc: Exception | None) -> None:
        self.is_gone = True
        if not self._waiting:
            self._pass_on_end()
        self.wire.ended()

    def pause_writing(self) -> None:
        self.other._other_is_full = True
        self.other._pace()

    def resume_writing(self) -> None:
        self.other._other_is_full = False
        self.other._pace()

    # --- waiting data -------------------------------------------------------------------------------------------------

    def release(self) -> None:
        """Pass on the data that is due, unless a rule holds it."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        mode = self.wire.rule(self).mode
        if mode is Mode.DROP and self._waiting:
            self.has_dropped = True
            self.drop_waiting()
        if self.other.is_gone:
            self.drop_waiting()  # the party has closed, but the sender has not heard that through the cut
        other = self.other.way
        if mode is Mode.PASS and other is not None and self._waiting:
            loop = asyncio.get_running_loop()
            now = loop.time()
            ready: list[bytes] = []
            while self._waiting and self._waiting[0][0] <= now:
                ready.append(self._waiting.popleft()[1])
            data = b"".join(ready)
            self._waiting_bytes -= len(data)
            self.wire.proxy.counts.passed_bytes += len(data)
            other.write(data)
            if self._waiting:
                self._timer = loop.call_at(self._waiting[0][0], self.release)
        if mode is Mode.PASS and self.is_gone and not self._waiting:
            self._pass_on_end()
        self._pace()

    def make_due(self) -> None:
        """Make all waiting data due now. Otherwise a slow link's backlog would delay it for seconds after it heals."""
        self._waiting, self._last_due = deque((0.0, data) for _, data in self._waiting), 0.0

    def drop_waiting(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self.wire.proxy.counts.dropped_bytes += self._waiting_bytes
        self._waiting.clear()
        self._waiting_bytes = 0
        self._pace()

    def abort(self) -> None:
        self._is_aborted = True
        self.drop_waiting()
        if self._transport is not None:
            self._transport.abort()
        else:
            self.wire.ended()

    def _pass_on_end(self) -> None:
        """Pass on the end of the stream after its data. It does not pass a cut."""
        wire = self.wire
        if wire.is_deaf or (wire.dialler and wire.rule(self).mode is not Mode.PASS):
            return
        self.other.close()

    def close(self) -> None:
        if self._transport is None:
            self.abort()
        elif not self.is_gone:
            self._transport.close()

    def _pace(self) -> None:
        """Read only as much as can be passed on."""
        if self._transport is None or self.is_gone or self._is_aborted or self._transport.is_closing():
            return
        full = self._waiting_bytes >= WAITING_BYTES_MAX or (self._other_is_full and not self.wire.is_deaf)
        if full != self._is_paused:
            self._is_paused = full
            if full:
                self._transport.pause_reading()
            else:
                self._transport.resume_reading()

    def _delay_s(self, rule: Rule) -> float:
        if not rule.jitter_s:
            return rule.delay_s
        return max(0.0, rule.delay_s + self.wire.proxy.chance.uniform(-rule.jitter_s, rule.jitter_s))
