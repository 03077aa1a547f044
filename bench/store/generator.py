"""A load generator that runs many connections in one process.

Each connection keeps `pipeline` requests in flight. Writers use sessions and sequence numbers, so that a write costs
the store as much as a real client's. Readers need no session and can use any node. etcd gets the same load over gRPC.

The generator shares CPU cores with the nodes, so it bypasses the client library: requests are pre-encoded, and
responses are parsed with a single fixed-layout `unpack`, falling back to the codec. Any error response aborts the run.

`load.py` runs it as `python -m bench.store.generator SPEC`. It connects, prints `ready`, and reads the measurement
window as a line `START_NS END_NS` (CLOCK_MONOTONIC, shared with the parent). Finally, it writes the window's latencies
to `spec.samples` as native 64-bit integers in nanoseconds, and prints an `Outcome`.
"""

from __future__ import annotations

import asyncio
import gc
import random
import struct
import sys
import time
from array import array
from collections.abc import Awaitable, Iterator
from functools import partial
from pathlib import Path
from typing import Any, cast

import msgspec
import uvloop
from msgspec import Raw, Struct

from bench.common.results import BenchError
from bench.store import etcd_grpc, workloads
from bench.store.workloads import Kind
from kvstore.protocol import codec
from kvstore.protocol.addresses import split_address
from kvstore.protocol.errors import Refused
from kvstore.protocol.model import CloseSession, ErrorResult, OpenSession, SessionResult

# Fail the run if the cluster stops responding, because the percentiles would not reveal it.
RESPONSE_TIMEOUT_S = 10.0
# Ids from this value on always encode to five bytes, which keeps the response fields at fixed offsets.
_FIRST_ID = 0x10000
# length, array(6) and tag 2, uint32 id, uint64 session, uint32 seq, uint32 acked_below; the request follows.
_WRITE = struct.Struct(">IHBIBQBIBI")
_WRITE_BODY_BYTES = _WRITE.size - 4
# length, array(5) and tag 3, uint32 id, level, min_revision 0; the request follows.
_READ = struct.Struct(">IHBIBB")
_READ_BODY_BYTES = _READ.size - 4
# length, array(3) and tag 2, uint32 id, the result's array header and its tag.
_RESPONSE = struct.Struct(">IHBIBB")
_RESPONSE_HEAD = 0x9302
_UINT32 = 0xCE
_UINT64 = 0xCF

_now = time.monotonic_ns


class Spec(Struct, frozen=True, kw_only=True):
    """The settings for one generator process.

    - `first_connection`: the index of its first connection across all generators.
    - `per_second`: if not 0, requests are sent at random times at this average rate, regardless of the responses.
    - `is_etcd`: whether the server is etcd, for which only `put` and `get` are supported.
    """

    address: str
    kind: Kind
    connections: int
    pipeline: int
    keys: int
    run: int
    first_connection: int = 0
    per_second: float = 0.0
    samples: str
    is_etcd: bool = False


class Outcome(Struct, frozen=True, kw_only=True):
    operations: int
    error: str = ""


class Generator:
    def __init__(self, spec: Spec) -> None:
        self.spec = spec
        self.start_ns = self.end_ns = 0
        self.closed_loop_end_ns = 0  # until then, each response triggers the next request
        self.latencies_ns = array("q")
        self._connections: list[Connection | EtcdConnection] = []
        self._active: set[Connection | EtcdConnection] = set()
        self._idle = asyncio.Event()
        self._failure: asyncio.Future[Any] = asyncio.get_running_loop().create_future()

    async def connect(self) -> None:
        host, port = split_address(self.spec.address)
        loop = asyncio.get_running_loop()
        for number in range(self.spec.connections):
            if self.spec.is_etcd:
                etcd = EtcdConnection(self, self.spec.first_connection + number)
                self._connections.append(etcd)
                await loop.create_connection(partial(_identity, etcd.channel), host, port)
                continue
            stream = workloads.requests(
                self.spec.kind, self.spec.keys, self.spec.first_connection + number, self.spec.run
            )
            connection = Connection(self, stream)
            self._connections.append(connection)
            await loop.create_connection(partial(_identity, connection), host, port)
        await self._wait_or_fail(
            asyncio.gather(*(connection.ready for connection in self._connections)), RESPONSE_TIMEOUT_S
        )

    async def run(self, start_ns: int, end_ns: int) -> None:
        """Send requests until `end_ns`, recording latencies from `start_ns`, and wait for the last response."""
        self.start_ns = start_ns
        self.end_ns = end_ns
        if self.spec.per_second:
            await self._send_at_fixed_rate()
        else:
            self.closed_loop_end_ns = end_ns
            for connection in self._connections:
                self._start(connection)
        await self._wait_or_fail(self._idle.wait(), (end_ns - _now()) / 1e9 + RESPONSE_TIMEOUT_S)

    async def close(self) -> None:
        """Close the sessions, which would otherwise accumulate in the store, and then the connections."""
        await self._wait_or_fail(
            asyncio.gather(*(connection.close_session() for connection in self._connections)), RESPONSE_TIMEOUT_S
        )
        for connection in self._connections:
            connection.close()

    def fail(self, message: str) -> None:
        if not self._failure.done():
            self._failure.set_exception(BenchError(message))

    def connection_finished(self, connection: Connection | EtcdConnection) -> None:
        self._active.discard(connection)
        if not self._active:
            self._idle.set()

    def _start(self, connection: Connection | EtcdConnection) -> None:
        self._active.add(connection)
        self._idle.clear()
        connection.start()

    async def _send_at_fixed_rate(self) -> None:
        rng = random.Random(0)  # every system gets the same arrivals
        due_ns = _now()
        while due_ns < self.end_ns and not self._failure.done():
            self._start(rng.choice(self._connections))
            due_ns += round(1e9 * rng.expovariate(self.spec.per_second))
            await asyncio.sleep((due_ns - _now()) / 1e9)

    async def _wait_or_fail(self, work: Awaitable[object], timeout_s: float) -> None:
        task: asyncio.Future[Any] = asyncio.ensure_future(work)
        await asyncio.wait({task, self._failure}, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
        if self._failure.done():
            task.cancel()
            self._failure.result()
        if not task.done():
            task.cancel()
            raise BenchError(f"{self.spec.address} did not respond within {timeout_s:.0f} s")
        task.result()


def _identity(protocol: asyncio.Protocol) -> asyncio.Protocol:
    return protocol


class Connection(asyncio.Protocol):
    """One client: a session, its sequence numbers, and the requests in flight."""

    def __init__(self, generator: Generator, requests: Iterator[bytes]) -> None:
        self._generator = generator
        self._next_request = requests.__next__
        self._level = workloads.READ_LEVELS.get(generator.spec.kind)
        self._tag = workloads.RESULT_TAGS[generator.spec.kind]
        # Request id -> send time. In insertion order, the first key is the oldest pending request.
        self._send_times: dict[int, int] = {}
        self._id = _FIRST_ID - 1
        self._session = 0
        self._buffer = b""
        self._is_running = False
        loop = asyncio.get_running_loop()
        self.ready: asyncio.Future[None] = loop.create_future()
        self._closed: asyncio.Future[None] = loop.create_future()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # uvloop's transports have asyncio's methods but not its base class.
        self._transport = cast(asyncio.Transport, transport)
        self._transport.write(codec.encode_frame(codec.Hello(1, codec.PREVIOUS_PROTOCOL)))  # `compare` runs old nodes
        if self._level is None:
            self._transport.write(codec.encode_frame(codec.Write(2, 0, 0, 0, Raw(codec.encode_request(OpenSession())))))

    def connection_lost(self, error: Exception | None) -> None:
        if not self._closed.done() or not self.ready.done():
            self._generator.fail(f"{self._generator.spec.address} closed a connection: {error or 'end of stream'}")

    def start(self) -> None:
        """Send `pipeline` requests. In a closed loop, each response then triggers the next request."""
        self._is_running = True
        self._transport.write(b"".join([self._request(_now()) for _ in range(self._generator.spec.pipeline)]))

    async def close_session(self) -> None:
        if self._level is not None:
            self._closed.set_result(None)
            return
        self._id += 1
        frame = codec.Write(self._id, self._session, self._id, self._id, Raw(codec.encode_request(CloseSession())))
        self._transport.write(codec.encode_frame(frame))
        await self._closed

    def close(self) -> None:
        self._transport.close()

    def _request(self, now: int) -> bytes:
        request = self._next_request()
        self._id = request_id = self._id + 1
        send_times = self._send_times
        send_times[request_id] = now
        if self._level is not None:
            return _READ.pack(_READ_BODY_BYTES + len(request), 0x9503, _UINT32, request_id, self._level, 0) + request
        # Request ids double as sequence numbers, which may start anywhere and only need to increase.
        return (
            _WRITE.pack(
                _WRITE_BODY_BYTES + len(request),
                0x9602,
                _UINT32,
                request_id,
                _UINT64,
                self._session,
                _UINT32,
                request_id,
                _UINT32,
                next(iter(send_times)),
            )
            + request
        )

    def data_received(self, data: bytes) -> None:
        now = _now()
        if self._buffer:
            data = self._buffer + data
        offset = 0
        end = len(data)
        completed_count = 0
        while end - offset >= 4:
            # Anything shorter than the fixed layout is left to the codec.
            if end - offset >= _RESPONSE.size:
                size, head, kind, request_id, _, tag = _RESPONSE.unpack_from(data, offset)
            else:
                size = int.from_bytes(data[offset : offset + 4], "big")
                head = 0
                kind = 0
                request_id = 0
                tag = 0
            frame_end = offset + 4 + size
            if frame_end > end:
                break
            if head != _RESPONSE_HEAD or kind != _UINT32 or tag != self._tag or not self._is_running:
                decoded_id = self._decode_frame(data[offset + 4 : frame_end])
                if decoded_id is None:
                    offset = frame_end
                    continue
                request_id = decoded_id
            offset = frame_end
            sent_at = self._send_times.pop(request_id, None)
            if sent_at is None:
                self._generator.fail(f"received a response to request {request_id}, which is not pending")
                return
            completed_count += 1
            if self._generator.start_ns <= now < self._generator.end_ns:
                self._generator.latencies_ns.append(now - sent_at)
        self._buffer = data[offset:]
        if completed_count:
            if now < self._generator.closed_loop_end_ns:
                if completed_count == 1:
                    self._transport.write(self._request(now))
                else:
                    self._transport.write(b"".join([self._request(now) for _ in range(completed_count)]))
            elif not self._send_times:
                self._is_running = False
                self._generator.connection_finished(self)

    def _decode_frame(self, body: bytes) -> int | None:
        """Handle a frame that the fast path cannot parse.

        Returns the request id for a successful workload response, and None for handshakes, sessions and errors.
        """
        try:
            frame = codec.decode_server_frame(body)
            if isinstance(frame, codec.Welcome):
                if self._level is not None:
                    self.ready.set_result(None)
                return None
            if isinstance(frame, codec.Answer):
                result = codec.decode_result(frame.result)
                if isinstance(result, SessionResult):
                    self._on_session_response(result)
                    return None
                if isinstance(result, ErrorResult):
                    self._on_rejection(result.code, result.message)
                    return None
                if (
                    self._is_running
                    and frame.id in self._send_times
                    and body[-len(bytes(frame.result)) + 1] == self._tag
                ):
                    return frame.id
            if isinstance(frame, codec.Failure):
                self._on_rejection(frame.code, frame.message)
                return None
            self._generator.fail(f"received an unexpected frame: {frame!r}")
        except Refused as error:
            self._generator.fail(f"{self._generator.spec.address} sent an invalid frame: {error}")
        return None

    def _on_session_response(self, result: SessionResult) -> None:
        if not self.ready.done():
            self._session = result.session
            self.ready.set_result(None)
        elif not self._closed.done():
            self._closed.set_result(None)

    def _on_rejection(self, code: str, message: str) -> None:
        self._generator.fail(f"a {self._generator.spec.kind} request was rejected: {message} [{code}]")


class EtcdConnection:
    """An etcd client that uses each call's send time as its token."""

    def __init__(self, generator: Generator, number: int) -> None:
        spec = generator.spec
        self._generator = generator
        self._next_request = workloads.etcd_requests(spec.kind, spec.keys, number).__next__
        method = {Kind.PUT: etcd_grpc.PUT, Kind.GET: etcd_grpc.RANGE}[spec.kind]
        self.channel = etcd_grpc.Channel(method, self._on_success, generator.fail)
        self.ready: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.ready.set_result(None)  # gRPC has no session to open

    async def close_session(self) -> None:
        pass

    def start(self) -> None:
        for _ in range(self._generator.spec.pipeline):
            self.channel.call(self._next_request(), _now())
        self.channel.flush()

    def close(self) -> None:
        self.channel.close()

    def _on_success(self, send_times: list[int]) -> None:
        now = _now()
        generator = self._generator
        if generator.start_ns <= now < generator.end_ns:
            for sent_at in send_times:
                generator.latencies_ns.append(now - sent_at)
        if now < generator.closed_loop_end_ns:
            for _ in send_times:
                self.channel.call(self._next_request(), now)
            self.channel.flush()
        elif self.channel.is_idle:
            generator.connection_finished(self)


async def generate(spec: Spec) -> array[int]:
    """Run the generator and return the latencies in nanoseconds. Raises BenchError or OSError."""
    generator = Generator(spec)
    await generator.connect()
    # The load creates no reference cycles, so garbage collection would only add random pauses.
    gc.collect()
    gc.disable()
    print("ready", flush=True)
    start, end = sys.stdin.readline().split()
    await generator.run(int(start), int(end))
    await generator.close()
    return generator.latencies_ns


def main(spec: Spec) -> Outcome:
    try:
        latencies_ns = uvloop.run(generate(spec))
        Path(spec.samples).write_bytes(latencies_ns.tobytes())
    except (BenchError, OSError) as error:
        return Outcome(operations=0, error=str(error))
    return Outcome(operations=len(latencies_ns))


if __name__ == "__main__":
    print(msgspec.json.encode(main(msgspec.json.decode(sys.argv[1], type=Spec))).decode(), flush=True)
