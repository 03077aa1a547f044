"""A simulated network of hosts in one process, with virtual time and fault injection.

`FakeNetwork.host(name)` returns the `Network` of one host. The clock is `virtual_time.VirtualTime`.

Streams behave like TCP: bytes arrive in order and unchanged, or not at all. Data sent during a partition is delivered
after it heals, provided that both ends are still open. Data written before `close` is still delivered, whereas an abort
or crash breaks the connection. A host replies to data for an unknown stream with a reset. `set_link` sets the latency,
jitter and bandwidth of one direction between two hosts.

Each host consists of a kernel and a process, which may stall or die at any moment:

- Every call into a host's code goes through `enter`, which may drop it. The exception is `pause_writing`, which runs
  inside the host's own call to `write`.
- A host's process neither receives nor sends anything before its `ready_at` time.
- `kill` ends the process, and the kernel resets its streams. If power is lost too, peers hear nothing until `revive`
  boots a new kernel.

Slow start, reordering and packet loss are not simulated, because TCP hides them from applications. A host forgets a
closed stream immediately, without TCP's closing handshake.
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
ErrorCallback = Callable[[OSError], None]
Factory = Callable[[], asyncio.Protocol]
Enter = Callable[..., None]
# A link with limited bandwidth delivers each write in pieces of this size, the payload of an Ethernet packet.
PACKET_BYTES: Final = 1460


class _Rng(Protocol):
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


def _call_directly(host: str, callback: Callable[..., object], *args: Any) -> None:
    callback(*args)


def _no_corruption(source: str, target: str, data: bytes) -> bytes:
    return data


def _reset_error() -> ConnectionResetError:
    return ConnectionResetError(errno.ECONNRESET, "connection reset")


class _Control:
    """A control message, delivered in order with the stream's data."""

    __slots__ = ("name",)

    def __init__(self, name: str) -> None:
        self.name = name


_END: Final = _Control("end")  # the sender closed the stream
_RESET: Final = _Control("reset")  # the sending process died; retransmitted until it arrives


class _Link:
    """A one-way link between two hosts."""

    __slots__ = ("bytes_per_s", "free_at_s", "jitter_s", "latency_s")

    def __init__(self) -> None:
        self.latency_s: float | None = None
        self.jitter_s = 0.0
        self.bytes_per_s: float | None = None
        self.free_at_s = 0.0  # when the link finishes transmitting its backlog

    def arrival_s(self, departs_at: float, size_bytes: int, network: FakeNetwork) -> float:
        """Reserve bandwidth for a chunk and return its arrival time. Call this once per chunk."""
        if self.bytes_per_s is not None:
            departs_at = max(departs_at, self.free_at_s) + size_bytes / self.bytes_per_s
            self.free_at_s = departs_at
        if self.jitter_s:
            departs_at += self.jitter_s * network.rng.random()
        return departs_at + (network.latency_s if self.latency_s is None else self.latency_s)


class _Stream(asyncio.Transport):
    """One end of a stream. Outgoing data stays in `_outbox` until the peer receives it."""

    def __init__(self, network: FakeNetwork, host: str, target: str) -> None:
        super().__init__()
        self.network = network
        self.host = host
        self.protocol: Any = None  # None until its process has accepted the stream
        self.other: _Stream
        self.is_lost = False
        self._link = network.link(host, target)
        self._outbox: deque[tuple[float, float, bytes | _Control]] = deque()  # (arrival, departure, payload)
        self._outbox_bytes = 0
        self._last_arrival_s = 0.0
        self._inbox: deque[bytes] = deque()  # data received while reading was paused
        self._inbox_bytes = 0
        self._is_closing = self._is_reading_paused = self._is_writing_paused = False
        self._is_scheduled = False  # a delivery is due
        self._is_waiting = False  # waiting for the link to heal or the peer to boot
        self._is_powered_off = False  # no kernel is left to retransmit
        self._is_eof_pending = False  # delivered once the inbox is drained
        self._high_water = 64 * 1024
        self._low_water = 16 * 1024

    # --- asyncio.Transport --------------------------------------------------------------------------------------------

    def write(self, data: bytes | bytearray | memoryview[int]) -> None:
        if self._is_closing or not data:
            return
        self._outbox_bytes += len(data)
        if self._link.bytes_per_s is None:
            self._send(data if type(data) is bytes else bytes(data), len(data))
        else:
            for start in range(0, len(data), PACKET_BYTES):
                packet = bytes(data[start : start + PACKET_BYTES])
                self._send(packet, len(packet))
        if self._outbox_bytes > self._high_water and not self._is_writing_paused:
            self._is_writing_paused = True
            self.protocol.pause_writing()

    def writelines(self, list_of_data: Iterable[bytes | bytearray | memoryview[int]]) -> None:
        self.write(b"".join(list_of_data))

    def close(self) -> None:
        if not self._is_closing:
            self._is_closing = True
            self._send(_END, 0)
            if self._outbox_bytes <= self._high_water:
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
            self._clear_outbox()
            self.network.reset(self)
            self.lose_soon(None)

    def is_closing(self) -> bool:
        return self._is_closing

    def get_write_buffer_size(self) -> int:
        return self._outbox_bytes

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        self._high_water = high if high is not None else 64 * 1024
        self._low_water = low if low is not None else self._high_water // 4

    def pause_reading(self) -> None:
        self._is_reading_paused = True

    def resume_reading(self) -> None:
        self._is_reading_paused = False
        self.network.time.call_soon(self._resume_delivery)

    # --- sending ------------------------------------------------------------------------------------------------------

    def _send(self, payload: bytes | _Control, size_bytes: int) -> None:
        network = self.network
        departs_at = network.time.now_s
        if (resumes_at := network.ready_at(self.host)) > departs_at:
            departs_at = resumes_at
        self._transmit(payload, size_bytes, departs_at)

    def _transmit(self, payload: bytes | _Control, size_bytes: int, departs_at: float) -> None:
        arrives_at = self._link.arrival_s(departs_at, size_bytes, self.network)
        if arrives_at < self._last_arrival_s:
            arrives_at = self._last_arrival_s
        else:
            self._last_arrival_s = arrives_at
        self._outbox.append((arrives_at, departs_at, payload))
        if not self._is_scheduled and not self._is_waiting:
            self._is_scheduled = True
            self.network.time.call_at(arrives_at, self._deliver)

    def deliver_at(self, at_s: float) -> None:
        if self._outbox and not self._is_scheduled:
            self._is_scheduled = True
            self.network.time.call_at(at_s, self._deliver)

    def retransmit(self) -> None:
        """Resend data that was held up by a partition or a powered-off peer."""
        self._is_waiting = False
        self.deliver_at(self.network.time.now_s + self.network.link_latency_s(self._link))

    def _deliver(self) -> None:
        self._is_scheduled = False
        outbox = self._outbox
        peer = self.other
        network = self.network
        source = self.host
        target = peer.host
        now_s = network.time.now_s
        ready_at = network.ready_at
        enter = network.enter
        if not outbox:
            return
        if target in network.down or network.is_cut(source, target):
            self._on_unreachable()
            return
        while outbox and outbox[0][0] <= now_s:
            if peer.is_lost:
                if target in network.down:  # the peer has just lost power
                    self._on_unreachable()
                    return
                self._on_unknown_stream()
                break
            if peer.protocol is None:
                return  # `accepted` resumes delivery
            if (resumes_at := ready_at(target)) > now_s:
                self.deliver_at(resumes_at)
                return
            payload = outbox[0][2]
            if type(payload) is not bytes:
                outbox.popleft()
                peer._receive_close(is_graceful=payload is _END)
            elif peer._is_reading_paused or peer._inbox:
                # Apply backpressure: the peer's receive window fills up first, then our outbox.
                if not self._buffer_at_peer(payload):
                    break  # the peer's `_resume_delivery` continues from here
            else:
                outbox.popleft()
                self._outbox_bytes -= len(payload)
                if not peer._is_closing:
                    if network.corrupt is not _no_corruption:
                        payload = network.corrupt(source, target, payload)
                    enter(target, peer.protocol.data_received, payload)
        else:
            if outbox:
                self.deliver_at(outbox[0][0])
        if self._is_closing or self._is_writing_paused:
            self._on_outbox_drained()

    def _buffer_at_peer(self, payload: bytes) -> bool:
        """Move `payload` from the head of the outbox to the peer's inbox. Return False if its window is full."""
        peer = self.other
        if peer._inbox_bytes >= self.network.window_bytes:
            if self._is_powered_off:
                self._clear_outbox()
            return False
        self._outbox.popleft()
        self._outbox_bytes -= len(payload)
        peer._inbox.append(payload)
        peer._inbox_bytes += len(payload)
        return True

    def _receive_close(self, *, is_graceful: bool) -> None:
        if is_graceful:
            self._is_eof_pending = True
            self._drain_inbox()
        else:
            self.lose(_reset_error())

    def _on_outbox_drained(self) -> None:
        if self.is_lost:
            if not self._outbox:
                self.network.lingering.pop(self, None)
        elif self._outbox_bytes <= self._low_water and self._is_writing_paused:
            self.network.call(self.host, self._resume_writing)
        elif self._outbox_bytes <= self._high_water and self._is_closing:
            self.lose_soon(None)

    def _resume_writing(self) -> None:
        if self._is_writing_paused and self._outbox_bytes <= self._low_water and not self.is_lost:
            self._is_writing_paused = False
            self.protocol.resume_writing()
            if self._is_closing:
                self.lose_soon(None)

    def _on_unreachable(self) -> None:
        """Queue the data for retransmission, or drop it if this host has lost power."""
        if self._is_powered_off:
            self._drop_overdue()
            self.deliver_at(self._outbox[0][0] if self._outbox else 0.0)
        elif not self._is_waiting:
            self._is_waiting = True
            self.network.waiting.append(self)

    def _on_unknown_stream(self) -> None:
        """Drop data for a stream that the peer has forgotten. The peer replies with a reset, except to a reset."""
        needs_reset = any(payload is not _RESET for _, _, payload in self._outbox)
        self._clear_outbox()
        if needs_reset and not self.is_lost:
            self.network.reset(self.other)

    def _clear_outbox(self) -> None:
        self._outbox.clear()
        self._outbox_bytes = 0

    def _drop_overdue(self) -> None:
        """Drop the data that should have arrived by now, because a powered-off host cannot retransmit it."""
        now_s = self.network.time.now_s
        outbox = self._outbox
        while outbox and outbox[0][0] <= now_s:
            outbox.popleft()
        if not outbox:
            self.network.lingering.pop(self, None)

    # --- receiving ----------------------------------------------------------------------------------------------------

    def accepted(self) -> None:
        self.other.deliver_at(0.0)

    def _drain_inbox(self) -> None:
        network = self.network
        local = self.host
        remote = self.other.host
        while self._inbox and not self._is_reading_paused and not self.is_lost:
            if (resumes_at := network.ready_at(local)) > network.time.now_s:
                network.time.call_at(resumes_at, self._resume_delivery)
                return
            data = self._inbox.popleft()
            self._inbox_bytes -= len(data)
            if not self._is_closing:
                network.enter(local, self.protocol.data_received, network.corrupt(remote, local, data))
        if self._is_eof_pending and not self._inbox and not self.is_lost:
            self._is_eof_pending = False
            network.call(local, self._on_eof)

    def _on_eof(self) -> None:
        """Report EOF and, like asyncio, close the stream unless the protocol asks to keep it open."""
        if not self._is_closing and not self.is_lost and not self.protocol.eof_received():
            self.close()

    def _resume_delivery(self) -> None:
        self._drain_inbox()
        if not self._is_reading_paused:
            self.other.deliver_at(0.0)

    # --- teardown -----------------------------------------------------------------------------------------------------

    def lose(self, error: Exception | None) -> None:
        if self.is_lost:
            return
        network = self.network
        if (resumes_at := network.ready_at(self.host)) > network.time.now_s:
            network.time.call_at(resumes_at, self.lose, error)
            return
        self._unregister()
        if error is not None:
            self._clear_outbox()
        if self._outbox:
            network.lingering[self] = None
        if self.protocol is not None:
            network.enter(self.host, self.protocol.connection_lost, error)

    def lose_soon(self, error: Exception | None) -> None:
        self._is_closing = True
        self.network.time.call_soon(self.lose, error)

    def on_process_killed(self, silently: bool) -> None:
        """Tear down this end without notifying its protocol. With `silently`, the peer gets no reset either."""
        now_s = self.network.time.now_s
        outbox = self._outbox
        needs_reset = not self.is_lost
        self._unregister()
        self.protocol = None
        self._inbox.clear()
        self._inbox_bytes = 0
        while outbox and outbox[-1][1] > now_s:  # this was never sent
            needs_reset = True
            payload = outbox.pop()[2]
            self._outbox_bytes -= len(payload) if type(payload) is bytes else 0
        self._last_arrival_s = outbox[-1][0] if outbox else 0.0
        if silently:
            self._is_powered_off = True
            # Data that would need retransmission is lost.
            if self.other.host in self.network.down or self.network.is_cut(self.host, self.other.host):
                self._on_unreachable()
            elif self.other._inbox_bytes >= self.network.window_bytes:
                self._clear_outbox()
        elif needs_reset:
            self._transmit(_RESET, 0, now_s)
        if outbox:
            self.network.lingering[self] = None
        else:
            self.network.lingering.pop(self, None)

    def _unregister(self) -> None:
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
    def __init__(self, network: FakeNetwork, host: str) -> None:
        self._network = network
        self._host = host

    async def listen(self, address: str, factory: Factory) -> _Listener:
        if address in self._network.listeners:
            raise OSError(errno.EADDRINUSE, "address already in use")
        self._network.listeners[address] = (self._host, factory)
        self._network.host_by_address[address] = self._host
        return _Listener(self._network, address)

    def connect(self, address: str, factory: Factory, failed: ErrorCallback, timeout_s: float) -> None:
        attempt = _ConnectAttempt(self._network, self._host, address, factory, failed, timeout_s)
        self._network.time.call_at(attempt.arrives_at, attempt.on_arrival)


class _ConnectAttempt:
    __slots__ = (
        "address",
        "arrives_at",
        "deadline_s",
        "factory",
        "failed",
        "generation",
        "link_back",
        "network",
        "source",
        "target",
    )

    def __init__(
        self, network: FakeNetwork, source: str, address: str, factory: Factory, failed: ErrorCallback, timeout_s: float
    ) -> None:
        self.network = network
        self.source = source
        self.target = network.host_by_address.get(address, address.rpartition(":")[0])
        self.generation = network.generations.get(source, 0)
        self.address = address
        self.factory = factory
        self.failed = failed
        departs_at = max(network.time.now_s, network.ready_at(source))
        self.link_back = network.link(self.target, source)
        self.arrives_at = network.link(source, self.target).arrival_s(departs_at, 0, network)
        self.deadline_s = departs_at + timeout_s

    def on_arrival(self) -> None:
        network = self.network
        reply_at_s = network.time.now_s + network.link_latency_s(self.link_back)
        is_reachable = not (
            network.is_cut(self.source, self.target)
            or network.is_cut(self.target, self.source)
            or self.target in network.down
        )
        if not is_reachable or reply_at_s > self.deadline_s:
            network.time.call_at(self.deadline_s, self._fail, TimeoutError("the connection attempt timed out"))
            return
        host, accept = network.listeners.get(self.address, ("", None))
        if accept is None:
            network.time.call_at(
                reply_at_s, self._fail, ConnectionRefusedError(errno.ECONNREFUSED, "connection refused")
            )
            return
        if self.generation != network.generations.get(self.source, 0):
            return
        client_end = _Stream(network, self.source, host)
        server_end = _Stream(network, host, self.source)
        client_end.other = server_end
        server_end.other = client_end
        network.streams.update({client_end: None, server_end: None})
        # The remote kernel accepts immediately, even if its process is stalled.
        network.call(host, _attach_protocol, server_end, accept, None)
        network.call(self.source, _attach_protocol, client_end, self.factory, self.failed)

    def _fail(self, error: OSError) -> None:
        if self.generation == self.network.generations.get(self.source, 0):
            self.network.call(self.source, self.failed, error)


def _attach_protocol(stream: _Stream, factory: Factory, failed: ErrorCallback | None) -> None:
    if not stream.is_lost:
        stream.protocol = factory()
        stream.protocol.connection_made(stream)
        stream.accepted()
    elif failed is not None:
        failed(_reset_error())


class FakeNetwork:
    """All hosts and the links between them. `latency_s` is the default link latency."""

    def __init__(
        self,
        time: VirtualTime,
        latency_s: float = 0.0005,
        window_bytes: int = 256 * 1024,
        rng: _Rng | None = None,
    ) -> None:
        self.time = time
        self.latency_s = latency_s
        self.window_bytes = window_bytes
        self.rng: _Rng = rng or Random(0)
        # Returns the virtual time at which a stalled host resumes. A past time means that it is running.
        self.ready_at: Callable[[str], float] = _always_ready
        # Calls into a host's code: (host, callback, *args).
        self.enter: Enter = _call_directly
        # May alter data in transit: (source, destination, data) -> data.
        self.corrupt: Callable[[str, str, bytes], bytes] = _no_corruption
        self.listeners: dict[str, tuple[str, Factory]] = {}
        self.host_by_address: dict[str, str] = {}  # address -> the last host that listened there
        self.streams: dict[_Stream, None] = {}  # used as an ordered set
        self.lingering: dict[_Stream, None] = {}  # closed ends that still have data to deliver
        self.waiting: list[_Stream] = []  # ends waiting to retransmit
        self.down: set[str] = set()  # powered-off hosts
        self.generations: dict[str, int] = {}  # host -> number of times its process was killed
        self._links: dict[tuple[str, str], _Link] = {}
        self._cuts: set[tuple[str, str]] = set()

    def host(self, name: str) -> _HostNetwork:
        return _HostNetwork(self, name)

    # --- links --------------------------------------------------------------------------------------------------------

    def is_cut(self, source: str, target: str) -> bool:
        return bool(self._cuts) and (source, target) in self._cuts

    def cut(self, source: str, target: str, one_way: bool = False) -> None:
        """Silently cut the link from `source` to `target`, and the reverse link unless `one_way` is set."""
        self._cuts.add((source, target))
        if not one_way:
            self._cuts.add((target, source))

    def uncut(self, source: str, target: str, one_way: bool = False) -> None:
        """Undo a `cut` and retransmit the data that it held up."""
        self._cuts.discard((source, target))
        if not one_way:
            self._cuts.discard((target, source))
        self._retransmit_all()

    def heal(self) -> None:
        """Restore all links to their default conditions and retransmit pending data."""
        self._cuts.clear()
        for source, target in self._links:
            self.clear_link(source, target)
        self._retransmit_all()

    def set_link(
        self,
        source: str,
        target: str,
        *,
        latency_s: float | None = None,
        jitter_s: float | None = None,
        bytes_per_s: float | None = None,
    ) -> None:
        """Configure the link shared by all streams from `source` to `target`. None selects the default.

        Each write is delayed by a random extra amount of up to `jitter_s`.
        """
        link = self.link(source, target)
        link.latency_s, link.jitter_s, link.bytes_per_s = latency_s, jitter_s or 0.0, bytes_per_s
        link.free_at_s = 0.0

    def clear_link(self, source: str, target: str) -> None:
        self.set_link(source, target)

    def break_streams(self, source: str, target: str) -> int:
        """Reset both ends of every stream between two hosts, and return the number of streams."""
        broken = [stream for stream in self.streams if {stream.host, stream.other.host} == {source, target}]
        for stream in broken:
            stream.lose_soon(_reset_error())
        return len(broken) // 2

    # --- hosts --------------------------------------------------------------------------------------------------------

    def kill(self, host: str, *, silently: bool) -> None:
        """Kill the process on `host`, along with its streams and listeners.

        Peers receive a reset unless `silently` is set, which simulates a power loss. Data in flight still arrives.
        """
        self.generations[host] = self.generations.get(host, 0) + 1
        for address in [address for address, (owner, _) in self.listeners.items() if owner == host]:
            del self.listeners[address]
        if silently:
            self.down.add(host)
        for stream in [stream for stream in {**self.streams, **self.lingering} if stream.host == host]:
            stream.on_process_killed(silently)

    def revive(self, host: str) -> None:
        """Boot `host`, which then replies to data for its former streams with a reset."""
        self.down.discard(host)
        self._retransmit_all()
        for stream in {**self.streams, **self.lingering}:
            if stream.other.host == host:  # simulate TCP zero-window probes
                stream.retransmit()

    # --- used by streams ----------------------------------------------------------------------------------------------

    def link(self, source: str, target: str) -> _Link:
        link = self._links.get((source, target))
        if link is None:
            link = self._links[source, target] = _Link()
        return link

    def link_latency_s(self, link: _Link) -> float:
        return self.latency_s if link.latency_s is None else link.latency_s

    def call(self, host: str, callback: Callable[..., object], *args: Any) -> None:
        """Run `callback` on `host` once it is ready, unless its process dies first."""
        if (resumes_at := self.ready_at(host)) > self.time.now_s:
            self.time.call_at(resumes_at, self._call_if_alive, self.generations.get(host, 0), host, callback, *args)
        else:
            self.enter(host, callback, *args)

    def _call_if_alive(self, generation: int, host: str, callback: Callable[..., object], *args: Any) -> None:
        if generation == self.generations.get(host, 0):
            self.call(host, callback, *args)

    def reset(self, stream: _Stream) -> None:
        """Send a single reset to the peer of `stream`. It is lost if the link is cut."""
        now_s = max(self.time.now_s, self.ready_at(stream.host))
        arrives_at = max(stream._link.arrival_s(now_s, 0, self), stream._last_arrival_s)
        self.time.call_at(arrives_at, self._deliver_reset, stream)

    def _deliver_reset(self, stream: _Stream) -> None:
        if not self.is_cut(stream.host, stream.other.host):
            stream.other.lose(_reset_error())

    def _retransmit_all(self) -> None:
        waiting, self.waiting = self.waiting, []
        for stream in waiting:
            stream.retransmit()
