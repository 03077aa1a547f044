"""A simulated network of hosts in one process, with virtual time and fault injection.

`FakeNetwork.host(name)` returns the `Network` of one host. The clock is `virtual_time.VirtualTime`.

Streams behave like TCP: bytes arrive in order and unchanged, or not at all. Data sent during a partition is delivered
after it heals, provided that both ends are still open. Data written before `close` is still delivered, whereas an abort
or crash breaks the connection. A host replies to data for an unknown stream with a reset. `set_link` sets the latency,
jitter and bandwidth of one direction between two hosts.

Each host consists of a kernel and a process, which may stall or die at any moment:

- Every call into a host's code goes through `enter`, which may drop it. The exception is `pause_writing`, which runs
  inside the host's own call to `write`.
- A host neither receives nor sends anything before its `ready_at` time.
- `kill` ends the process, and the kernel resets its streams. If power is lost too, peers hear nothing until `revive`
  boots a new kernel.

Slow start, reordering and packet loss are not simulated, because TCP hides them from applications. A closed stream is
dropped immediately, whereas a real kernel would first send its remaining data.
"""

from __future__ import annotations

import asyncio
import errno
from collections import deque
from collections.abc import Callable, Coroutine, Iterable
from random import Random
from typing import Any, Final, Protocol, TypeVar

from tests.support.fakes.virtual_time import VirtualTime

__all__ = ["FakeNetwork", "VirtualTime", "run"]

T = TypeVar("T")
Failed = Callable[[OSError], None]
Factory = Callable[[], asyncio.Protocol]
Enter = Callable[..., None]


class _Chance(Protocol):
    def random(self) -> float: ...


def run(coroutine: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine that never suspends, without an event loop, and return its result."""
    try:
        coroutine.send(None)
    except StopIteration as stop:
        result: T = stop.value
        return result
    raise AssertionError("the coroutine suspended, so it needs an event loop")


def _always_ready(host: str) -> float:
    return 0.0


def _just_call(host: str, callback: Callable[..., object], *args: Any) -> None:
    callback(*args)


def _as_it_is(here: str, there: str, data: bytes) -> bytes:
    return data


def _reset() -> ConnectionResetError:
    return ConnectionResetError(errno.ECONNRESET, "connection reset")


class _Mark:
    """A control message, delivered in order with the stream's data."""

    __slots__ = ("name",)

    def __init__(self, name: str) -> None:
        self.name = name


_END: Final = _Mark("end")  # the sender closed the stream
_RESET: Final = _Mark("reset")  # the sending process died; retransmitted until it arrives


class _Link:
    """A one-way link between two hosts."""

    __slots__ = ("bytes_per_s", "free_at_s", "jitter_s", "latency_s")

    def __init__(self) -> None:
        self.latency_s: float | None = None
        self.jitter_s = 0.0
        self.bytes_per_s: float | None = None
        self.free_at_s = 0.0  # when the link finishes transmitting its backlog

    def arrival_s(self, departs_s: float, size_bytes: int, network: FakeNetwork) -> float:
        """Reserve bandwidth for a chunk and return its arrival time. Call this once per chunk."""
        if self.bytes_per_s is not None:
            departs_s = max(departs_s, self.free_at_s) + size_bytes / self.bytes_per_s
            self.free_at_s = departs_s
        if self.jitter_s:
            departs_s += self.jitter_s * network.chance.random()
        return departs_s + (network.latency_s if self.latency_s is None else self.latency_s)


class _Stream(asyncio.Transport):
    """One end of a stream. Outgoing data stays in `_outbox` until the peer receives it."""

    def __init__(self, network: FakeNetwork, host: str, there: str) -> None:
        super().__init__()
        self.network = network
        self.host = host
        self.protocol: Any = None  # None until its process has accepted the stream
        self.other: _Stream
        self.is_lost = False
        self._link = network.link(host, there)
        self._outbox: deque[tuple[float, float, bytes | _Mark]] = deque()  # (arrival, departure, payload)
        self._outbox_bytes = 0
        self._last_arrival_s = 0.0
        self._inbox: deque[bytes] = deque()  # data received while reading was paused
        self._inbox_bytes = 0
        self._is_closing = self._is_reading_paused = self._is_writing_paused = False
        self._is_scheduled = False  # a delivery is due
        self._is_waiting = False  # waiting for the link to heal or the peer to boot
        self._is_mute = False  # no kernel is left to retransmit
        self._has_ended = False  # delivered once the inbox is drained
        self._high, self._low = 64 * 1024, 16 * 1024

    # --- asyncio.Transport --------------------------------------------------------------------------------------------

    def write(self, data: bytes | bytearray | memoryview[int]) -> None:
        if self._is_closing or not data:
            return
        self._outbox_bytes += len(data)
        self._send(data if type(data) is bytes else bytes(data), len(data))
        if self._outbox_bytes > self._high and not self._is_writing_paused:
            self._is_writing_paused = True
            self.protocol.pause_writing()

    def writelines(self, list_of_data: Iterable[bytes | bytearray | memoryview[int]]) -> None:
        self.write(b"".join(list_of_data))

    def close(self) -> None:
        if not self._is_closing:
            self._is_closing = True
            self._send(_END, 0)
            if self._outbox_bytes <= self._high:
                self.lose_soon(None)  # otherwise wait for the outbox to drain

    def can_write_eof(self) -> bool:
        return True

    def write_eof(self) -> None:
        if not self._is_closing:
            self._send(_END, 0)

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        self.protocol = protocol

    def abort(self) -> None:
        if not self.is_lost:
            self._drop_sent()
            self.network.reset(self)
            self.lose_soon(None)

    def is_closing(self) -> bool:
        return self._is_closing

    def get_write_buffer_size(self) -> int:
        return self._outbox_bytes

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        self._high = high if high is not None else 64 * 1024
        self._low = low if low is not None else self._high // 4

    def pause_reading(self) -> None:
        self._is_reading_paused = True

    def resume_reading(self) -> None:
        self._is_reading_paused = False
        self.network.time.call_soon(self._read_again)

    # --- sending ------------------------------------------------------------------------------------------------------

    def _send(self, what: bytes | _Mark, size_bytes: int) -> None:
        network = self.network
        departs_s = network.time.now_s
        if (ready_s := network.ready_at(self.host)) > departs_s:
            departs_s = ready_s
        self._put_on_the_wire(what, size_bytes, departs_s)

    def _put_on_the_wire(self, what: bytes | _Mark, size_bytes: int, departs_s: float) -> None:
        arrives_s = self._link.arrival_s(departs_s, size_bytes, self.network)
        if arrives_s < self._last_arrival_s:
            arrives_s = self._last_arrival_s
        else:
            self._last_arrival_s = arrives_s
        self._outbox.append((arrives_s, departs_s, what))
        if not self._is_scheduled and not self._is_waiting:
            self._is_scheduled = True
            self.network.time.call_at(arrives_s, self._deliver)

    def deliver_at(self, at_s: float) -> None:
        if self._outbox and not self._is_scheduled:
            self._is_scheduled = True
            self.network.time.call_at(at_s, self._deliver)

    def send_again(self) -> None:
        """Resend data that was held up by a partition or a powered-off peer."""
        self._is_waiting = False
        self.deliver_at(self.network.time.now_s + self.network.latency_of(self._link))

    def _deliver(self) -> None:
        """Deliver everything whose arrival time has passed."""
        self._is_scheduled = False
        sent, target, network = self._outbox, self.other, self.network
        here, there, now_s = self.host, target.host, network.time.now_s
        ready_at, enter = network.ready_at, network.enter
        if not sent:
            return
        if there in network.down or network.is_cut(here, there):
            self._cannot_be_delivered()
            return
        while sent and sent[0][0] <= now_s:
            if target.is_lost:
                if there in network.down:  # the peer has just lost power
                    self._cannot_be_delivered()
                    return
                self._is_unknown()
                break
            if target.protocol is None:
                return  # `accepted` resumes delivery
            if (ready_s := ready_at(there)) > now_s:
                self.deliver_at(ready_s)
                return
            what = sent[0][2]
            if type(what) is not bytes:
                sent.popleft()
                if what is _END:
                    target._has_ended = True
                    target._read()
                else:
                    target.lose(_reset())
            elif target._is_reading_paused or target._inbox:
                # Apply backpressure: the peer's receive window fills up first, then our outbox.
                if target._inbox_bytes >= network.window_bytes:
                    if self._is_mute:
                        self._drop_sent()
                    break  # the peer's `_resume_delivery` continues from here
                sent.popleft()
                self._outbox_bytes -= len(what)
                target._inbox.append(what)
                target._inbox_bytes += len(what)
            else:
                sent.popleft()
                self._outbox_bytes -= len(what)
                if not target._is_closing:
                    if network.corrupt is not _as_it_is:
                        what = network.corrupt(here, there, what)
                    enter(there, target.protocol.data_received, what)
        else:
            if sent:
                self.deliver_at(sent[0][0])
        if self._is_closing or self._is_writing_paused:
            self._has_room()

    def _has_room(self) -> None:
        """Resume writing or finish closing if the peer has consumed enough data."""
        if self.is_lost:
            if not self._outbox:
                self.network.lingering.pop(self, None)
        elif self._outbox_bytes <= self._low and self._is_writing_paused:
            self.network.call(self.host, self._resume_writing)
        elif self._outbox_bytes <= self._high and self._is_closing:
            self.lose_soon(None)

    def _resume_writing(self) -> None:
        if self._is_writing_paused and self._outbox_bytes <= self._low and not self.is_lost:
            self._is_writing_paused = False
            self.protocol.resume_writing()
            if self._is_closing:
                self.lose_soon(None)

    def _cannot_be_delivered(self) -> None:
        """Queue the data for retransmission, or drop it if this host has lost power."""
        if self._is_mute:
            self._drop_arrived()
            self.deliver_at(self._outbox[0][0] if self._outbox else 0.0)
        elif not self._is_waiting:
            self._is_waiting = True
            self.network.waiting.append(self)

    def _is_unknown(self) -> None:
        """Drop data for a stream that the peer has forgotten. The peer replies with a reset, except to a reset."""
        expects_a_response = any(what is not _RESET for _, _, what in self._outbox)
        self._drop_sent()
        if expects_a_response and not self.is_lost:
            self.network.reset(self.other)

    def _drop_sent(self) -> None:
        self._outbox.clear()
        self._outbox_bytes = 0

    def _drop_arrived(self) -> None:
        """Drop the data that should have arrived by now, because a powered-off host cannot retransmit it."""
        now_s, sent = self.network.time.now_s, self._outbox
        while sent and sent[0][0] <= now_s:
            sent.popleft()
        if not sent:
            self.network.lingering.pop(self, None)

    # --- receiving ----------------------------------------------------------------------------------------------------

    def accepted(self) -> None:
        """Deliver any data that arrived before the process accepted the stream."""
        self.other.deliver_at(0.0)

    def _read(self) -> None:
        """Pass buffered data to the protocol, followed by any pending EOF."""
        network, here, there = self.network, self.host, self.other.host
        while self._inbox and not self._is_reading_paused and not self.is_lost:
            if (ready_s := network.ready_at(here)) > network.time.now_s:
                network.time.call_at(ready_s, self._read_again)
                return
            data = self._inbox.popleft()
            self._inbox_bytes -= len(data)
            if not self._is_closing:
                network.enter(here, self.protocol.data_received, network.corrupt(there, here, data))
        if self._has_ended and not self._inbox and not self.is_lost:
            self._has_ended = False
            network.call(here, self._end)

    def _end(self) -> None:
        """Report EOF and, like asyncio, close the stream unless the protocol asks to keep it open."""
        if not self._is_closing and not self.is_lost and not self.protocol.eof_received():
            self.close()

    def _read_again(self) -> None:
        self._read()
        if not self._is_reading_paused:
            self.other.deliver_at(0.0)

    # --- teardown -----------------------------------------------------------------------------------------------------

    def lose(self, error: Exception | None) -> None:
        if self.is_lost:
            return
        network = self.network
        if (ready_s := network.ready_at(self.host)) > network.time.now_s:
            network.time.call_at(ready_s, self.lose, error)
            return
        self._forget()
        if error is not None:
            self._drop_sent()
        if self._outbox:
            network.lingering[self] = None
        if self.protocol is not None:
            network.enter(self.host, self.protocol.connection_lost, error)

    def lose_soon(self, error: Exception | None) -> None:
        self._is_closing = True
        self.network.time.call_soon(self.lose, error)

    def vanish(self, silently: bool) -> None:
        """Tear down this end without notifying its protocol. With `silently`, the peer gets no reset either."""
        now_s, sent = self.network.time.now_s, self._outbox
        knew_it = not self.is_lost
        self._forget()
        self.protocol = None
        self._inbox.clear()
        self._inbox_bytes = 0
        while sent and sent[-1][1] > now_s:  # this was never sent
            knew_it = True
            what = sent.pop()[2]
            self._outbox_bytes -= len(what) if type(what) is bytes else 0
        self._last_arrival_s = sent[-1][0] if sent else 0.0
        if silently:
            self._is_mute = True
            # Data that would need retransmission is lost.
            if self.other.host in self.network.down or self.network.is_cut(self.host, self.other.host):
                self._cannot_be_delivered()
            elif self.other._inbox_bytes >= self.network.window_bytes:
                self._drop_sent()
        elif knew_it:
            self._put_on_the_wire(_RESET, 0, now_s)
        if sent:
            self.network.lingering[self] = None
        else:
            self.network.lingering.pop(self, None)

    def _forget(self) -> None:
        self.is_lost = self._is_closing = True
        self.network.streams.pop(self, None)


class _Listener:
    def __init__(self, network: FakeNetwork, address: str) -> None:
        self._network = network
        self._entry = network.listeners[address]
        self.address = address

    def close(self) -> None:
        if self._network.listeners.get(self.address) is self._entry:
            del self._network.listeners[self.address]


class _HostNetwork:
    """The `Network` of one host."""

    def __init__(self, network: FakeNetwork, host: str) -> None:
        self._network = network
        self._host = host

    async def listen(self, address: str, factory: Factory) -> _Listener:
        if address in self._network.listeners:
            raise OSError(errno.EADDRINUSE, "address already in use")
        self._network.listeners[address] = (self._host, factory)
        self._network.hosts_of[address] = self._host
        return _Listener(self._network, address)

    def connect(self, address: str, factory: Factory, failed: Failed, timeout_s: float) -> None:
        attempt = _Attempt(self._network, self._host, address, factory, failed, timeout_s)
        self._network.time.call_at(attempt.arrives_s, attempt.arrived)


class _Attempt:
    __slots__ = (
        "address",
        "arrives_s",
        "deadline_s",
        "factory",
        "failed",
        "source",
        "generation",
        "link_back",
        "network",
        "target",
    )

    def __init__(
        self, network: FakeNetwork, here: str, address: str, factory: Factory, failed: Failed, timeout_s: float
    ) -> None:
        self.network = network
        self.here, self.there = here, network.hosts_of.get(address, address.rpartition(":")[0])
        self.life = network.lives.get(here, 0)
        self.address = address
        self.factory = factory
        self.failed = failed
        departs_s = max(network.time.now_s, network.ready_at(here))
        self.link_back = network.link(self.there, here)
        self.arrives_s = network.link(here, self.there).arrival_s(departs_s, 0, network)
        self.ends_s = departs_s + timeout_s

    def arrived(self) -> None:
        network = self.network
        answered_s = network.time.now_s + network.latency_of(self.link_back)
        is_heard = not (
            network.is_cut(self.here, self.there) or network.is_cut(self.there, self.here) or self.there in network.down
        )
        if not is_heard or answered_s > self.ends_s:
            network.time.call_at(self.ends_s, self._fail, TimeoutError("the connection attempt timed out"))
            return
        host, accept = network.listeners.get(self.address, ("", None))
        if accept is None:
            network.time.call_at(
                answered_s, self._fail, ConnectionRefusedError(errno.ECONNREFUSED, "connection refused")
            )
            return
        if self.life != network.lives.get(self.here, 0):
            return
        ours, theirs = _Stream(network, self.here, host), _Stream(network, host, self.here)
        ours.other, theirs.other = theirs, ours
        network.streams.update({ours: None, theirs: None})
        # The remote kernel accepts immediately, even if its process is stalled.
        network.call(host, _made, theirs, accept, None)
        network.call(self.here, _made, ours, self.factory, self.failed)

    def _fail(self, error: OSError) -> None:
        if self.life == self.network.lives.get(self.here, 0):
            self.network.call(self.here, self.failed, error)


def _made(stream: _Stream, factory: Factory, failed: Failed | None) -> None:
    """Create the protocol for a new stream, or report a reset if the stream is already lost."""
    if not stream.is_lost:
        stream.protocol = factory()
        stream.protocol.connection_made(stream)
        stream.accepted()
    elif failed is not None:
        failed(_reset())


class FakeNetwork:
    """All hosts and the links between them. `latency_s` is the default link latency."""

    def __init__(
        self,
        time: VirtualTime,
        latency_s: float = 0.0005,
        window_bytes: int = 256 * 1024,
        chance: _Chance | None = None,
    ) -> None:
        self.time = time
        self.latency_s = latency_s
        self.window_bytes = window_bytes
        self.chance: _Chance = chance or Random(0)
        # Returns the virtual time at which a stalled host resumes. A past time means that it is running.
        self.ready_at: Callable[[str], float] = _always_ready
        # Calls into a host's code: (host, callback, *args).
        self.enter: Enter = _just_call
        # May alter data in transit: (source, destination, data) -> data.
        self.corrupt: Callable[[str, str, bytes], bytes] = _as_it_is
        self.listeners: dict[str, tuple[str, Factory]] = {}
        self.hosts_of: dict[str, str] = {}  # address -> the last host that listened there
        self.streams: dict[_Stream, None] = {}  # used as an ordered set
        self.lingering: dict[_Stream, None] = {}  # closed ends that still have data to deliver
        self.waiting: list[_Stream] = []  # ends waiting to retransmit
        self.down: set[str] = set()  # powered-off hosts
        self.lives: dict[str, int] = {}  # host -> number of times its process was killed
        self._links: dict[tuple[str, str], _Link] = {}
        self._cuts: set[tuple[str, str]] = set()

    def host(self, name: str) -> _HostNetwork:
        return _HostNetwork(self, name)

    # --- links --------------------------------------------------------------------------------------------------------

    def is_cut(self, here: str, there: str) -> bool:
        return bool(self._cuts) and (here, there) in self._cuts

    def cut(self, here: str, there: str, one_way: bool = False) -> None:
        """Silently cut the link from `source` to `target`, and the reverse link unless `one_way` is set."""
        self._cuts.add((here, there))
        if not one_way:
            self._cuts.add((there, here))

    def uncut(self, here: str, there: str, one_way: bool = False) -> None:
        """Undo a `cut` and retransmit the data that it held up."""
        self._cuts.discard((here, there))
        if not one_way:
            self._cuts.discard((there, here))
        self._send_again()

    def heal(self) -> None:
        """Restore all links to their default conditions and retransmit pending data."""
        self._cuts.clear()
        for here, there in self._links:
            self.clear_link(here, there)
        self._send_again()

    def set_link(
        self,
        here: str,
        there: str,
        *,
        latency_s: float | None = None,
        jitter_s: float | None = None,
        bytes_per_s: float | None = None,
    ) -> None:
        """Configure the link shared by all streams from `source` to `target`. None selects the default.

        Each write is delayed by a random extra amount of up to `jitter_s`.
        """
        link = self.link(here, there)
        link.latency_s, link.jitter_s, link.bytes_per_s = latency_s, jitter_s or 0.0, bytes_per_s
        link.free_at_s = 0.0

    def clear_link(self, here: str, there: str) -> None:
        self.set_link(here, there)

    def break_streams(self, here: str, there: str) -> int:
        """Reset both ends of every stream between two hosts, and return the number of streams."""
        broken = [stream for stream in self.streams if {stream.host, stream.other.host} == {here, there}]
        for stream in broken:
            stream.lose_soon(_reset())
        return len(broken) // 2

    # --- hosts --------------------------------------------------------------------------------------------------------

    def kill(self, host: str, *, silently: bool) -> None:
        """Kill the process on `host`, along with its streams and listeners.

        Peers receive a reset unless `silently` is set, which simulates a power loss. Data in flight still arrives.
        """
        self.lives[host] = self.lives.get(host, 0) + 1
        for address in [address for address, (there, _) in self.listeners.items() if there == host]:
            del self.listeners[address]
        if silently:
            self.down.add(host)
        for stream in [stream for stream in {**self.streams, **self.lingering} if stream.host == host]:
            stream.vanish(silently)

    def revive(self, host: str) -> None:
        """Boot `host`, which then replies to data for its former streams with a reset."""
        self.down.discard(host)
        self._send_again()
        for stream in {**self.streams, **self.lingering}:
            if stream.other.host == host:  # simulate TCP zero-window probes
                stream.send_again()

    # --- used by streams ----------------------------------------------------------------------------------------------

    def link(self, here: str, there: str) -> _Link:
        link = self._links.get((here, there))
        if link is None:
            link = self._links[here, there] = _Link()
        return link

    def latency_of(self, link: _Link) -> float:
        return self.latency_s if link.latency_s is None else link.latency_s

    def call(self, host: str, callback: Callable[..., object], *args: Any) -> None:
        """Run `callback` on `host` once it is ready, unless its process dies first."""
        if (ready_s := self.ready_at(host)) > self.time.now_s:
            self.time.call_at(ready_s, self._call_if, self.lives.get(host, 0), host, callback, *args)
        else:
            self.enter(host, callback, *args)

    def _call_if(self, life: int, host: str, callback: Callable[..., object], *args: Any) -> None:
        if life == self.lives.get(host, 0):
            self.call(host, callback, *args)

    def reset(self, stream: _Stream) -> None:
        """Send a single reset to the peer of `stream`. It is lost if the link is cut."""
        now_s = max(self.time.now_s, self.ready_at(stream.host))
        arrives_s = max(stream._link.arrival_s(now_s, 0, self), stream._last_arrival_s)
        self.time.call_at(arrives_s, self._reset_arrives, stream)

    def _reset_arrives(self, stream: _Stream) -> None:
        if not self.is_cut(stream.host, stream.other.host):
            stream.other.lose(_reset())

    def _send_again(self) -> None:
        waiting, self.waiting = self.waiting, []
        for stream in waiting:
            stream.send_again()
