"""The benchmark's client for etcd, with frames that the test writes: what it counts as a put, and what it sends."""

from __future__ import annotations

import asyncio

from bench.store import etcd_grpc

DATA, HEADERS, WINDOW_UPDATE, END_STREAM = 0, 1, 8, 1


def frame(kind: int, flags: int, stream: int, payload: bytes = b"\x88") -> bytes:
    return len(payload).to_bytes(3, "big") + bytes((kind, flags)) + stream.to_bytes(4, "big") + payload


class Wire(asyncio.Transport):
    """A channel that has made a call for each message, and all that it has done."""

    def __init__(self, *messages: bytes) -> None:
        self.sent = b""
        self.answered: list[int] = []
        self.failures: list[str] = []
        self.channel = etcd_grpc.Channel(etcd_grpc.PUT, self.answered.extend, self.failures.append)
        for number, message in enumerate(messages):
            self.channel.call(message, number)
        self.channel.connection_made(self)

    def write(self, data: bytes | bytearray | memoryview) -> None:
        self.sent += data


def test_a_call_counts_only_if_it_is_answered_with_a_message() -> None:
    wire = Wire(b"first", b"second")
    for byte in frame(HEADERS, 0, 3) + frame(DATA, 0, 3, bytes(5)) + frame(HEADERS, END_STREAM, 3):
        wire.channel.data_received(bytes([byte]))
    assert (wire.answered, wire.failures) == ([1], [])
    wire.channel.data_received(frame(HEADERS, END_STREAM, 1))  # a gRPC error, which has the HTTP status 200
    assert (wire.answered, wire.failures) == ([1], ["etcd refused a request"])


def test_calls_wait_for_the_window_of_the_server() -> None:
    message = b"x" * 16_000
    wire = Wire(*[message] * 5)
    assert wire.sent.count(message) == 4
    wire.channel.data_received(frame(WINDOW_UPDATE, 0, 0, (16_005).to_bytes(4, "big")))
    assert wire.sent.count(message) == 5


def test_a_put_is_encoded_as_protobuf() -> None:
    assert etcd_grpc.put(b"k", b"v" * 300) == b"\x0a\x01k\x12\xac\x02" + b"v" * 300
