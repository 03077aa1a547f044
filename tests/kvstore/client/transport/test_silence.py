"""Detection of unresponsive connections, in virtual time."""

from __future__ import annotations

import asyncio
import itertools
from typing import Any

from kvstore.client.transport.frames import SILENT_POLLS_MAX, ClientProtocol
from kvstore.protocol.codec import StatusRequest
from tests.campaigns.simulation.cluster.loop import VirtualLoop
from tests.support.fakes.network import VirtualTime

SILENCE_S = 2.0


class Wire(asyncio.Transport):
    """Accepts `free_bytes` immediately, like a kernel send buffer, and queues the rest until the test drains it."""

    def __init__(self, room_bytes: int = 1 << 20) -> None:
        super().__init__()
        self.room_bytes = room_bytes
        self.waiting_bytes = 0
        self.is_aborted = False

    def write(self, data: bytes | bytearray | memoryview[int]) -> None:
        assert not self.is_aborted, "uvloop raises on a write after abort()"
        taken = min(len(data), self.room_bytes)
        self.room_bytes -= taken
        self.waiting_bytes += len(data) - taken

    def get_write_buffer_size(self) -> int:
        return self.waiting_bytes

    def abort(self) -> None:
        self.is_aborted = True

    def is_closing(self) -> bool:
        return self.is_aborted


class Asker:
    """Sends requests that never get a response."""

    def __init__(self, wire: Wire) -> None:
        self.time = VirtualTime()
        self.wire = wire
        ids = itertools.count(1).__next__
        loop: Any = VirtualLoop(self.time.call_later, self.time.monotonic, self._failed)
        self.protocol = ClientProtocol(loop, ids, lambda _protocol: None, lambda *_end: None, lambda: None, SILENCE_S)
        self.protocol.connection_made(wire)

    @staticmethod
    def _failed(context: dict[str, Any]) -> None:
        raise AssertionError(context)

    def ask(self, request_id: int = 1000) -> None:
        self.protocol.send(StatusRequest(request_id), self)

    def on_frame(self, _frame: object) -> None: ...

    def on_lost(self) -> None: ...


def test_a_silent_stream_is_given_up_in_time() -> None:
    asker = Asker(Wire())
    asker.ask()
    asker.time.advance(SILENCE_S + 0.01)
    assert asker.wire.is_aborted


def test_nothing_is_written_to_a_stream_that_has_just_ended() -> None:
    asker = Asker(Wire())
    asker.ask()
    asker.wire.abort()
    asker.time.advance(0.01)
    assert asker.wire.room_bytes == Wire().room_bytes


def test_neither_new_requests_nor_its_own_probe_keep_a_dead_stream_alive() -> None:
    """This holds whether the send buffer is full or accepts everything."""
    for room_bytes in (0, 1 << 20):
        asker = Asker(Wire(room_bytes))
        asker.wire.waiting_bytes = 10_000 if not room_bytes else 0
        for number in range(2 * SILENT_POLLS_MAX):
            asker.ask(1000 + number)
            asker.time.advance(SILENCE_S / SILENT_POLLS_MAX)
        assert asker.wire.is_aborted


def test_data_that_leaves_slowly_is_a_sign_of_life() -> None:
    asker = Asker(Wire(0))
    asker.wire.waiting_bytes = 100_000
    asker.ask()
    for _ in range(4 * SILENT_POLLS_MAX):
        asker.wire.waiting_bytes -= 1_000
        asker.time.advance(SILENCE_S / SILENT_POLLS_MAX)
    assert not asker.wire.is_aborted
