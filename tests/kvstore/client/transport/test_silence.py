"""Detection of unresponsive connections, in virtual time."""

from __future__ import annotations

import asyncio
import itertools
from typing import Any

import pytest

from kvstore.client.transport.frames import SILENT_POLLS_MAX, ClientProtocol
from kvstore.protocol.codec import Failure, StatusRequest, encode_frame
from tests.campaigns.simulation.cluster.loop import VirtualLoop
from tests.support.fakes.network import VirtualTime

SILENCE_TIMEOUT_S = 2.0


class FakeTransport(asyncio.Transport):
    """Accepts `free_bytes` immediately, like a kernel send buffer, and queues the rest until the test drains it."""

    def __init__(self, free_bytes: int = 1 << 20) -> None:
        super().__init__()
        self.free_bytes = free_bytes
        self.queued_bytes = 0
        self.is_aborted = False

    def write(self, data: bytes | bytearray | memoryview[int]) -> None:
        assert not self.is_aborted, "write() was called after abort(), which uvloop does not allow"
        accepted = min(len(data), self.free_bytes)
        self.free_bytes -= accepted
        self.queued_bytes += len(data) - accepted

    def get_write_buffer_size(self) -> int:
        return self.queued_bytes

    def abort(self) -> None:
        self.is_aborted = True

    def is_closing(self) -> bool:
        return self.is_aborted


class Sender:
    """Sends requests that never get a response."""

    def __init__(self, transport: FakeTransport) -> None:
        self.time = VirtualTime()
        self.transport = transport
        ids = itertools.count(1).__next__
        loop: Any = VirtualLoop(self.time.call_later, self.time.monotonic, self._on_loop_error)
        self.protocol = ClientProtocol(
            loop, ids, lambda _protocol: None, lambda *_end: None, lambda: None, SILENCE_TIMEOUT_S
        )
        self.protocol.connection_made(transport)

    @staticmethod
    def _on_loop_error(context: dict[str, Any]) -> None:
        raise AssertionError(context)

    def send(self, request_id: int = 1000) -> None:
        self.protocol.send(StatusRequest(request_id), self)

    def on_frame(self, _frame: object) -> None: ...

    def on_lost(self) -> None: ...


def test_silent_connection_is_aborted_after_timeout() -> None:
    sender = Sender(FakeTransport())
    sender.send()
    sender.time.advance(SILENCE_TIMEOUT_S + 0.01)
    assert sender.transport.is_aborted


@pytest.mark.parametrize("has_responded", [False, True])
def test_silent_node_is_probed_only_after_the_handshake(has_responded: bool) -> None:
    sender = Sender(FakeTransport())
    if has_responded:
        sender.protocol.data_received(encode_frame(Failure(999, "unavailable", "")))
    sender.send()
    sender.time.advance(0.01)
    free_bytes = sender.transport.free_bytes
    sender.time.advance(SILENCE_TIMEOUT_S / 2)
    assert (sender.transport.free_bytes < free_bytes) == has_responded


def test_nothing_is_written_after_abort() -> None:
    sender = Sender(FakeTransport())
    sender.send()
    sender.transport.abort()
    sender.time.advance(0.01)
    assert sender.transport.free_bytes == FakeTransport().free_bytes


def test_outgoing_requests_do_not_keep_dead_connection_alive() -> None:
    for free_bytes in (0, 1 << 20):
        sender = Sender(FakeTransport(free_bytes))
        sender.transport.queued_bytes = 10_000 if not free_bytes else 0
        for number in range(2 * SILENT_POLLS_MAX):
            sender.send(1000 + number)
            sender.time.advance(SILENCE_TIMEOUT_S / SILENT_POLLS_MAX)
        assert sender.transport.is_aborted


def test_slowly_draining_buffer_keeps_connection_alive() -> None:
    sender = Sender(FakeTransport(0))
    sender.transport.queued_bytes = 100_000
    sender.send()
    for _ in range(4 * SILENT_POLLS_MAX):
        sender.transport.queued_bytes -= 1_000
        sender.time.advance(SILENCE_TIMEOUT_S / SILENT_POLLS_MAX)
    assert not sender.transport.is_aborted
