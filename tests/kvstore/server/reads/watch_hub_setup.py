"""Test helpers: a watch hub on a real state machine in virtual time, and fake connections."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from kvstore.protocol import codec, model
from kvstore.protocol.errors import KvError
from kvstore.protocol.model import Put
from kvstore.server.assembly import open_machine
from kvstore.server.listeners import native
from kvstore.server.reads.watch import WatchHub
from kvstore.state.access.keys import NOBODY
from kvstore.state.machine import DATA
from tests.kvstore.server.fakes import FakeRaft, World, time_shares, virtual_environment
from tests.kvstore.state.model import encode_entry
from tests.support.fakes.storage import MemoryDisk

WINDOW_BYTES = model.WATCH_WINDOW_BYTES_MIN


class FakeConnection:
    def __init__(self) -> None:
        self.credential_id = NOBODY
        self.congested = False
        self.postponed: list[Callable[[], object]] = []
        self.sent: list[Any] = []

    def postpone(self, work: Callable[[], object]) -> None:
        self.postponed.append(work)

    def push(self, frame: codec.SentFrame) -> None:
        self.sent.append(codec.decode_server_frame(codec.encode_frame(frame)[4:]))

    def clear_congestion(self) -> None:
        self.congested = False
        postponed, self.postponed = self.postponed, []
        for work in postponed:
            work()

    def events(self, watch_id: int) -> list[model.Event]:
        frames = [frame for frame in self.sent if isinstance(frame, codec.WatchEvents) and frame.id == watch_id]
        return [event for frame in frames for event in frame.events]

    def received_changes(self, watch_id: int) -> list[tuple[int, bytes]]:
        return [(event.revision, event.key) for event in self.events(watch_id)]

    def check_frames(self, watch_id: int) -> None:
        """Check that the frames deliver revisions in order and leave none incomplete."""
        complete_revision = 0
        more = False
        for frame in self.sent:
            if isinstance(frame, codec.WatchEvents) and frame.id == watch_id:
                revisions = [event.revision for event in frame.events]
                assert revisions == sorted(revisions)
                assert all(complete_revision < revision <= frame.revision for revision in revisions)
                assert revisions or more, "an empty frame must complete a partial revision"
                assert not frame.more or revisions[-1] == frame.revision
                complete_revision, more = frame.revision - frame.more, frame.more
        assert not more

    def failure(self) -> tuple[int, str]:
        frame = self.sent[-1]
        if isinstance(frame, codec.Answer):
            result = codec.decode_result(frame.result)
            assert isinstance(result, model.ErrorResult)
            return frame.id, result.code
        assert isinstance(frame, codec.Failure)
        return frame.id, frame.code


class SlowConnection(FakeConnection):
    """A connection that is congested while more than `native.CONGESTION_THRESHOLD_BYTES` are unread."""

    def __init__(self) -> None:
        super().__init__()
        self.unread_bytes = 0
        self.peak_unread_bytes = 0

    def push(self, frame: codec.SentFrame) -> None:
        super().push(frame)
        self.unread_bytes += len(codec.encode_frame(frame))
        self.peak_unread_bytes = max(self.peak_unread_bytes, self.unread_bytes)
        self.congested = self.unread_bytes > native.CONGESTION_THRESHOLD_BYTES

    def read_all(self) -> None:
        self.unread_bytes = 0
        self.congested = False
        while self.postponed and not self.congested:
            self.postponed.pop(0)()


class Setup:
    def __init__(self) -> None:
        self.world = World()
        self.machine = open_machine(MemoryDisk().open, "state")
        self.raft = FakeRaft()
        self.connection = FakeConnection()
        self.hub = WatchHub(
            virtual_environment(self.world),
            self.raft,
            self.machine,
            lambda request_id, error: codec.Failure(request_id, error.code, error.message),
            time_shares(self.world),
        )
        self.hub.start()

    def apply(self, *requests: model.Mutation, notify: bool = True) -> None:
        results = self.machine.apply(self.machine.applied_index + 1, 1, DATA, encode_entry(1000, requests))
        assert not any(isinstance(codec.decode_result(result), model.ErrorResult) for result in results)
        if notify:
            self.hub.applied()

    def put(self, *keys: bytes, notify: bool = True) -> None:
        for key in keys:
            self.apply(Put(key, b"%d" % (self.machine.revision + 1)), notify=notify)

    def watch(
        self,
        watch_id: int,
        start: bytes,
        end: bytes | None,
        first: int = 0,
        connection: FakeConnection | None = None,
        *,
        window: int = WINDOW_BYTES,
        prev: bool = False,
        future: bool = False,
    ) -> None:
        """Open a watch and complete its read barrier, if any."""
        connection = connection or self.connection
        frame = codec.Watch(watch_id, start, end, first, prev, True, True, future, window)
        self.hub.open(frame, connection.sent.append, connection)
        self.complete_barriers()

    def complete_barriers(self, error: KvError | None = None) -> None:
        while self.raft.barriers:
            self.raft.barriers.pop(0)(error)

    def credit(self, watch_id: int, size_bytes: int = WINDOW_BYTES) -> None:
        self.hub.credit(codec.WatchCredit(watch_id, size_bytes), self.connection)
