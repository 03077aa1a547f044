"""How a watch stream handles server frames, in virtual time."""

from __future__ import annotations

import asyncio
from random import Random
from types import SimpleNamespace
from typing import Any

import pytest
from msgspec import Raw

from kvstore.client.coordination import watch as watch_module
from kvstore.client.coordination.watch import WINDOW_BYTES, Stream, Watch, WatchOptions
from kvstore.client.transport.receivers import Receivers
from kvstore.protocol import codec
from kvstore.protocol.errors import InternalError, KvError, Refused
from kvstore.protocol.model import DoneResult, ErrorResult, Event, Record
from tests.campaigns.simulation.cluster.loop import VirtualLoop
from tests.support.fakes.network import VirtualTime

TIMEOUT_S = 5.0


def event(revision: int, key: bytes = b"k") -> Event:
    return Event(key, revision, Record(key, b"", 1, revision, 1))


class FakeLink:
    """A link to a node that records the frames sent on it."""

    def __init__(self, address: str) -> None:
        self.address = address
        self.channel: FakeLink | None = self
        self.heard: list[Any] = []
        self.last_error = f"{address} is gone"
        self.closed = ""

    def send(self, frame: codec.ClientFrame, receiver: Stream) -> None:
        self.heard.append(frame)

    def send_one_way(self, frame: codec.ClientFrame) -> None:
        self.heard.append(frame)

    def forget(self, frame_id: int) -> None: ...

    def close(self, reason: str) -> None:
        self.closed = reason


class Setup:
    def __init__(self, from_revision: int = 0, future: bool = False) -> None:
        self.time = VirtualTime()
        self.links = [FakeLink("n1"), FakeLink("n2")]
        self.way: FakeLink | None = self.links[0]
        self.parked: list[Stream] = []
        self.failed: list[str] = []
        ids = iter(range(1, 1000))
        pool: Any = SimpleNamespace(
            choose=lambda _route: self.way,
            add_waiter=self.parked.append,
            remove_waiter=self.parked.remove,
            next_id=lambda: next(ids),
            report_failure=lambda _link, code, _hint: self.failed.append(code),
            wait_reason=lambda _route: SimpleNamespace(text="nobody is there"),
        )
        loop: Any = VirtualLoop(self.time.call_later, self.time.monotonic, self._wrong)
        what = WatchOptions(b"k", None, from_revision, False, True, True, future)
        self.stream = Stream(loop, pool, Random(1), what, TIMEOUT_S, lambda _stream: None)
        self.stream.subscribe()

    @staticmethod
    def _wrong(context: dict[str, Any]) -> None:
        raise AssertionError(context)

    @property
    def asked(self) -> codec.Watch:
        assert self.way is not None
        return next(frame for frame in reversed(self.way.heard) if isinstance(frame, codec.Watch))

    def stand(self, first: int) -> None:
        self.stream.on_frame(codec.Watching(self.asked.id, first))

    def tell(self, revision: int, *events: Event, size_bytes: int = 100, more: bool = False) -> None:
        self.stream.on_frame(codec.WatchEvents(self.asked.id, revision, events, size_bytes, more))

    def take(self) -> None:
        """Consume the oldest batch of events, as a reader would."""
        _, _, size_bytes = self.stream.ready.popleft()
        self.stream.mark_consumed(size_bytes)

    @property
    def credits(self) -> list[int]:
        assert self.way is not None
        return [frame.size_bytes for frame in self.way.heard if isinstance(frame, codec.WatchCredit)]

    def lose(self) -> None:
        """Drop the connection and make the other node available."""
        self.way = self.links[1] if self.way is self.links[0] else self.links[0]
        self.stream.on_lost()
        self.time.advance(1.0)

    @property
    def ready(self) -> list[tuple[tuple[Event, ...], int]]:
        return [(events, revision) for events, revision, _ in self.stream.ready]


def test_a_watch_resumes_after_the_events_that_it_has() -> None:
    setup = Setup()
    assert setup.asked.from_revision == 0
    setup.stand(7)
    setup.tell(9, event(8), event(9))
    setup.lose()
    assert setup.asked.from_revision == 10
    setup.stand(10)
    setup.tell(12, event(11))
    assert setup.ready == [((event(8), event(9)), 9), ((event(11),), 12)]


def test_a_watch_without_events_resumes_where_it_began() -> None:
    setup = Setup()
    setup.lose()
    assert setup.asked.from_revision == 0, "the start revision is not known yet"
    setup.stand(7)
    setup.lose()
    assert setup.asked.from_revision == 7


async def test_next_revision_follows_the_events_that_were_read() -> None:
    setup = Setup()
    watch = Watch(setup.stream, False)
    assert watch.next_revision == 0
    setup.stand(7)
    setup.tell(9, event(8), event(9))
    assert watch.next_revision == 7
    await anext(watch)
    assert watch.next_revision == 9
    await anext(watch)
    assert watch.next_revision == 10
    await watch.close()


def test_an_incomplete_revision_is_requested_again() -> None:
    setup = Setup()
    setup.stand(7)
    setup.tell(7, event(7, b"k1"), more=True)
    setup.lose()
    assert setup.asked.from_revision == 7
    setup.stand(7)
    setup.tell(7, event(7, b"k1"), event(7, b"k2"), more=True)
    assert setup.ready == []
    setup.tell(7, event(7, b"k3"))
    assert setup.ready == [(tuple(event(7, key) for key in (b"k1", b"k2", b"k3")), 7)]


def test_a_revision_is_completed_by_a_frame_without_events() -> None:
    setup = Setup()
    setup.stand(7)
    setup.tell(7, event(7, b"k1"), more=True)
    setup.tell(8, size_bytes=0)
    assert setup.ready == [((event(7, b"k1"),), 8)]
    assert setup.stream.next_revision == 9


def test_an_incomplete_revision_gets_room_when_earlier_events_are_read() -> None:
    setup = Setup()
    setup.stand(1)
    half = WINDOW_BYTES // 2
    setup.tell(1, event(1), size_bytes=half)
    setup.tell(2, event(2), size_bytes=half, more=True)
    assert setup.credits == [], "the first revision is still unread"
    setup.take()
    assert setup.credits == [half, half], "expected credit for both the consumed and the incomplete revision"
    setup.tell(2, event(2), size_bytes=half, more=True)
    assert setup.credits == [half, half, half]


def test_after_a_large_revision_the_window_is_back_to_its_size() -> None:
    """Credit granted to complete a large revision must not enlarge the window permanently."""
    setup = Setup()
    setup.stand(1)
    part = WINDOW_BYTES // 2
    for _ in range(9):
        setup.tell(1, event(1), size_bytes=part, more=True)
    setup.tell(1, event(1), size_bytes=part)
    assert [len(events) for events, _ in setup.ready] == [10]
    assert sum(setup.credits) == 9 * part
    # The node uses its remaining credit, while the reader still consumes nothing.
    setup.tell(2, event(2), size_bytes=part)
    setup.tell(3, event(3), size_bytes=part, more=True)
    assert sum(setup.credits) == 9 * part, "later revisions must not get extra credit"
    setup.take()
    assert sum(setup.credits) == 10 * part, "the whole first revision has been read"
    setup.take()
    assert sum(setup.credits) == 12 * part, "the second revision has been read, and the third may continue"
    setup.lose()
    assert setup.asked.window_bytes == WINDOW_BYTES
    assert setup.asked.from_revision == 3


def test_an_unread_large_revision_leaves_no_room_at_the_next_node() -> None:
    setup = Setup()
    setup.stand(1)
    for _ in range(9):
        setup.tell(1, event(1), size_bytes=WINDOW_BYTES // 2, more=True)
    setup.tell(1, event(1))
    setup.lose()
    assert not setup.links[1].heard
    setup.take()
    assert (setup.asked.from_revision, setup.asked.window_bytes) == (2, WINDOW_BYTES)


async def test_a_revision_beyond_its_limit_ends_the_watch(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watch_module, "REVISION_BYTES_MAX", 1000)
    setup = Setup()
    setup.stand(1)
    setup.tell(1, event(1), size_bytes=600, more=True)
    setup.tell(1, event(1), size_bytes=600)
    assert setup.ready == [((event(1), event(1)), 1)], "the final part does not count towards the limit"
    setup.tell(2, event(2), size_bytes=600, more=True)
    setup.tell(2, event(2), size_bytes=600, more=True)
    assert isinstance(setup.links[0].heard[-1], codec.WatchCancel)
    watch = Watch(setup.stream, False)
    assert [await anext(watch), await anext(watch)] == [event(1), event(1)]
    with pytest.raises(Refused, match="watch from revision 3;") as caught:
        await anext(watch)
    assert caught.value.code == "result_too_large"
    assert watch.next_revision == 2


def test_progress_from_before_the_watch_stood_is_ignored() -> None:
    setup = Setup()
    setup.stand(7)
    setup.lose()
    setup.stream.on_frame(codec.WatchProgress(0, 50, ()))
    setup.stand(7)
    assert setup.stream.next_revision == 7
    setup.stream.on_frame(codec.WatchProgress(0, 60, (setup.asked.id,)))
    assert setup.stream.next_revision == 7, "the node reported this watch as lagging"
    setup.stream.on_frame(codec.WatchProgress(0, 60, ()))
    assert setup.stream.next_revision == 61


def test_progress_within_a_revision_completes_nothing() -> None:
    setup = Setup()
    setup.stand(7)
    setup.tell(7, event(7), more=True)
    setup.stream.on_frame(codec.WatchProgress(0, 9, ()))
    assert setup.stream.next_revision == 7


def test_a_watch_leaves_a_node_that_refuses_it() -> None:
    setup = Setup()
    setup.stand(7)
    failure = codec.Failure(setup.asked.id, "no_leader", "I know none")
    setup.way = setup.links[1]
    setup.stream.on_frame(failure)
    setup.time.advance(1.0)
    assert setup.failed == ["no_leader"]
    assert setup.asked.from_revision == 7


@pytest.mark.parametrize("stood", [False, True])
def test_a_watch_gives_up_after_its_time_without_a_node(stood: bool) -> None:
    setup = Setup()
    if stood:
        setup.stand(7)
        setup.time.advance(10 * TIMEOUT_S)
        assert setup.stream.error is None, "an idle watch must not time out"
    setup.way = None
    setup.stream.on_lost()
    setup.time.advance(TIMEOUT_S - 0.1)
    assert setup.stream.error is None or not stood
    setup.time.advance(0.2)
    error = setup.stream.error
    assert isinstance(error, KvError)
    assert error.code == "timeout"
    assert "n1 is gone" in error.message
    assert setup.parked == []


def test_a_refusal_ends_the_watch() -> None:
    setup = Setup(from_revision=3)
    result = Raw(codec.encode_result(ErrorResult("revision_compacted", "gone")))
    setup.stream.on_frame(codec.Answer(setup.asked.id, result))
    assert setup.stream.error is not None
    assert setup.stream.error.code == "revision_compacted"


@pytest.mark.parametrize("stood", [False, True])
@pytest.mark.parametrize(
    "answer",
    [
        codec.AdminAnswer(1, ()),
        codec.Welcome(1, codec.PROTOCOL_VERSION, "c", "n1", ""),
        codec.Answer(1, Raw(codec.encode_result(DoneResult(3)))),
        codec.Answer(1, Raw(b"\xc1")),
    ],
)
async def test_an_unexpected_response_ends_the_watch(stood: bool, answer: codec.ServerFrame) -> None:
    setup = Setup()
    receivers = Receivers()
    receivers.add(setup.asked, setup.stream)
    if stood:
        receivers.deliver(codec.Watching(1, 7))
    receivers.deliver(answer)
    assert setup.links[0].closed
    setup.time.advance(10 * TIMEOUT_S)
    with pytest.raises(InternalError, match="n1 responded to a watch with"):
        await anext(Watch(setup.stream, False))
    assert setup.parked == []


@pytest.mark.parametrize("code", ["of_a_newer_version", "internal", "outcome_unknown", "wrong_cluster"])
@pytest.mark.parametrize("stood", [False, True])
async def test_an_unexpected_error_code_ends_the_watch(stood: bool, code: str) -> None:
    setup = Setup()
    if stood:
        setup.stand(7)
    setup.stream.on_frame(codec.Failure(setup.asked.id, code, "because"))
    setup.time.advance(10 * TIMEOUT_S)
    with pytest.raises(KvError, match="because") as caught:
        await anext(Watch(setup.stream, False))
    assert caught.value.code == code


def test_only_a_first_request_may_wait_for_the_future() -> None:
    setup = Setup(from_revision=100, future=True)
    assert setup.asked.future
    setup.stand(100)
    setup.lose()
    assert setup.asked.future, "the watch has received nothing yet"
    setup.stand(100)
    setup.tell(100, event(100))
    setup.lose()
    assert (setup.asked.from_revision, setup.asked.future) == (101, False)


def test_a_watch_with_a_full_window_asks_no_node() -> None:
    setup = Setup()
    setup.stand(1)
    for revision in range(1, 11):
        setup.tell(revision, event(revision), size_bytes=WINDOW_BYTES // 10)
    setup.lose()
    assert not setup.links[1].heard
    while setup.stream.ready:
        setup.take()
    assert setup.asked.from_revision == 11
    assert setup.asked.window_bytes >= WINDOW_BYTES // 4


async def test_events_that_were_read_are_credited_in_portions() -> None:
    setup = Setup()
    setup.stand(1)
    for _ in range(3):
        setup.stream.mark_consumed(WINDOW_BYTES // 8)
    assert setup.credits == [WINDOW_BYTES // 4]
    setup.stream.close(KvError("enough"))
    assert isinstance(setup.links[0].heard[-1], codec.WatchCancel)
    await asyncio.sleep(0)


def test_closing_a_watch_after_its_loop_does_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    """The garbage collector may close a watch at that point."""
    setup = Setup()
    setup.stand(1)
    heard = list(setup.links[0].heard)
    monkeypatch.setattr(setup.stream.loop, "is_closed", lambda: True)
    setup.stream.close(KvError("enough"))
    assert setup.links[0].heard == heard


def test_an_ended_watch_asks_no_node() -> None:
    setup = Setup()
    setup.stand(1)
    for revision in range(1, 11):
        setup.tell(revision, event(revision), size_bytes=WINDOW_BYTES // 10)
    setup.lose()
    setup.time.advance(10 * TIMEOUT_S)
    assert setup.stream.error is None, "a slow reader must not cause a timeout"
    setup.stream.close(KvError("enough"))
    setup.stream.mark_consumed(WINDOW_BYTES)
    assert not setup.links[1].heard


def test_a_watch_on_a_replaced_cluster_asks_the_program_to_read_again() -> None:
    """The new cluster's revisions are unrelated to the old ones, so the watch cannot resume."""
    setup = Setup()
    setup.stream.on_new_cluster()
    assert setup.stream.error is None, "the watch has received nothing yet"
    setup.stand(5)
    setup.tell(5, event(5))
    setup.stream.on_new_cluster()
    assert isinstance(setup.stream.error, Refused)
    assert setup.stream.error.code == "revision_compacted"
    assert setup.stream.ready, "events already received must still be delivered"
