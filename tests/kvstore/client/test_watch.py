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
    def __init__(self, address: str) -> None:
        self.address = address
        self.channel: FakeLink | None = self
        self.sent: list[Any] = []
        self.last_error = f"{address} is gone"
        self.close_reason = ""

    def send(self, frame: codec.ClientFrame, receiver: Stream) -> None:
        self.sent.append(frame)

    def send_one_way(self, frame: codec.ClientFrame) -> None:
        self.sent.append(frame)

    def forget(self, frame_id: int) -> None: ...

    def close(self, reason: str) -> None:
        self.close_reason = reason


class Harness:
    def __init__(self, from_revision: int = 0, future: bool = False) -> None:
        self.time = VirtualTime()
        self.links = [FakeLink("n1"), FakeLink("n2")]
        self.active_link: FakeLink | None = self.links[0]
        self.waiters: list[Stream] = []
        self.failures: list[str] = []
        ids = iter(range(1, 1000))
        pool: Any = SimpleNamespace(
            choose=lambda _route: self.active_link,
            add_waiter=self.waiters.append,
            remove_waiter=self.waiters.remove,
            next_id=lambda: next(ids),
            report_failure=lambda _link, code, _hint: self.failures.append(code),
            wait_reason=lambda _route: SimpleNamespace(text="nobody is there"),
        )
        loop: Any = VirtualLoop(self.time.call_later, self.time.monotonic, self._on_loop_error)
        options = WatchOptions(b"k", None, from_revision, False, True, True, future)
        self.stream = Stream(loop, pool, Random(1), options, TIMEOUT_S, lambda _stream: None)
        self.stream.subscribe()

    @staticmethod
    def _on_loop_error(context: dict[str, Any]) -> None:
        raise AssertionError(context)

    @property
    def last_request(self) -> codec.Watch:
        assert self.active_link is not None
        return next(frame for frame in reversed(self.active_link.sent) if isinstance(frame, codec.Watch))

    def establish(self, first_revision: int) -> None:
        self.stream.on_frame(codec.Watching(self.last_request.id, first_revision))

    def deliver(self, revision: int, *events: Event, size_bytes: int = 100, more: bool = False) -> None:
        self.stream.on_frame(codec.WatchEvents(self.last_request.id, revision, events, size_bytes, more))

    def consume(self) -> None:
        """Consume the oldest batch of events, as a reader would."""
        _, _, size_bytes = self.stream.ready.popleft()
        self.stream.mark_consumed(size_bytes)

    @property
    def credits(self) -> list[int]:
        assert self.active_link is not None
        return [frame.size_bytes for frame in self.active_link.sent if isinstance(frame, codec.WatchCredit)]

    def fail_over(self) -> None:
        """Drop the connection and make the other node available."""
        self.active_link = self.links[1] if self.active_link is self.links[0] else self.links[0]
        self.stream.on_lost()
        self.time.advance(1.0)

    @property
    def ready(self) -> list[tuple[tuple[Event, ...], int]]:
        return [(events, revision) for events, revision, _ in self.stream.ready]


@pytest.fixture
def harness() -> Harness:
    return Harness()


def test_watch_resumes_after_last_received_revision(harness: Harness) -> None:
    assert harness.last_request.from_revision == 0
    harness.establish(7)
    harness.deliver(9, event(8), event(9))
    harness.fail_over()
    assert harness.last_request.from_revision == 10
    harness.establish(10)
    harness.deliver(12, event(11))
    assert harness.ready == [((event(8), event(9)), 9), ((event(11),), 12)]


def test_watch_without_events_resumes_at_its_start_revision(harness: Harness) -> None:
    harness.fail_over()
    assert harness.last_request.from_revision == 0, "a watch that was never established should request revision 0 again"
    harness.establish(7)
    harness.fail_over()
    assert harness.last_request.from_revision == 7


async def test_next_revision_tracks_consumed_events(harness: Harness) -> None:
    watch = Watch(harness.stream, False)
    assert watch.next_revision == 0
    harness.establish(7)
    harness.deliver(9, event(8), event(9))
    assert watch.next_revision == 7
    await anext(watch)
    assert watch.next_revision == 9
    await anext(watch)
    assert watch.next_revision == 10
    await watch.close()


def test_incomplete_revision_is_requested_again(harness: Harness) -> None:
    harness.establish(7)
    harness.deliver(7, event(7, b"k1"), more=True)
    harness.fail_over()
    assert harness.last_request.from_revision == 7
    harness.establish(7)
    harness.deliver(7, event(7, b"k1"), event(7, b"k2"), more=True)
    assert harness.ready == []
    harness.deliver(7, event(7, b"k3"))
    assert harness.ready == [(tuple(event(7, key) for key in (b"k1", b"k2", b"k3")), 7)]


def test_empty_frame_completes_revision(harness: Harness) -> None:
    harness.establish(7)
    harness.deliver(7, event(7, b"k1"), more=True)
    harness.deliver(8, size_bytes=0)
    assert harness.ready == [((event(7, b"k1"),), 8)]
    assert harness.stream.next_revision == 9


def test_incomplete_revision_gets_credit_once_earlier_events_are_read(harness: Harness) -> None:
    harness.establish(1)
    half = WINDOW_BYTES // 2
    harness.deliver(1, event(1), size_bytes=half)
    harness.deliver(2, event(2), size_bytes=half, more=True)
    assert harness.credits == [], "no credit should be granted while the first revision is unread"
    harness.consume()
    assert harness.credits == [half, half], "expected credit for both the consumed and the incomplete revision"
    harness.deliver(2, event(2), size_bytes=half, more=True)
    assert harness.credits == [half, half, half]


def test_window_returns_to_normal_after_large_revision(harness: Harness) -> None:
    """Credit granted to complete a large revision must not enlarge the window permanently."""
    harness.establish(1)
    part = WINDOW_BYTES // 2
    for _ in range(9):
        harness.deliver(1, event(1), size_bytes=part, more=True)
    harness.deliver(1, event(1), size_bytes=part)
    assert [len(events) for events, _ in harness.ready] == [10]
    assert sum(harness.credits) == 9 * part
    # The node uses its remaining credit, while the reader still consumes nothing.
    harness.deliver(2, event(2), size_bytes=part)
    harness.deliver(3, event(3), size_bytes=part, more=True)
    assert sum(harness.credits) == 9 * part, "later revisions must not get extra credit"
    harness.consume()
    assert sum(harness.credits) == 10 * part, "expected credit for the whole first revision"
    harness.consume()
    assert sum(harness.credits) == 12 * part, "expected credit for the second revision and the incomplete third"
    harness.fail_over()
    assert harness.last_request.window_bytes == WINDOW_BYTES
    assert harness.last_request.from_revision == 3


def test_unread_large_revision_delays_resubscription(harness: Harness) -> None:
    harness.establish(1)
    for _ in range(9):
        harness.deliver(1, event(1), size_bytes=WINDOW_BYTES // 2, more=True)
    harness.deliver(1, event(1))
    harness.fail_over()
    assert not harness.links[1].sent
    harness.consume()
    assert (harness.last_request.from_revision, harness.last_request.window_bytes) == (2, WINDOW_BYTES)


async def test_oversized_revision_fails_watch(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watch_module, "REVISION_BYTES_MAX", 1000)
    harness = Harness()
    harness.establish(1)
    harness.deliver(1, event(1), size_bytes=600, more=True)
    harness.deliver(1, event(1), size_bytes=600)
    assert harness.ready == [((event(1), event(1)), 1)], (
        "a revision's final frame should not count towards the size limit"
    )
    harness.deliver(2, event(2), size_bytes=600, more=True)
    harness.deliver(2, event(2), size_bytes=600, more=True)
    assert isinstance(harness.links[0].sent[-1], codec.WatchCancel)
    watch = Watch(harness.stream, False)
    assert [await anext(watch), await anext(watch)] == [event(1), event(1)]
    with pytest.raises(Refused, match="watch from revision 3;") as caught:
        await anext(watch)
    assert caught.value.code == "result_too_large"
    assert watch.next_revision == 2


def test_progress_is_ignored_until_watch_is_established(harness: Harness) -> None:
    harness.establish(7)
    harness.fail_over()
    harness.stream.on_frame(codec.WatchProgress(0, 50, ()))
    harness.establish(7)
    assert harness.stream.next_revision == 7
    harness.stream.on_frame(codec.WatchProgress(0, 60, (harness.last_request.id,)))
    assert harness.stream.next_revision == 7, "a progress frame should not advance a lagging watch"
    harness.stream.on_frame(codec.WatchProgress(0, 60, ()))
    assert harness.stream.next_revision == 61


def test_progress_does_not_complete_partial_revision(harness: Harness) -> None:
    harness.establish(7)
    harness.deliver(7, event(7), more=True)
    harness.stream.on_frame(codec.WatchProgress(0, 9, ()))
    assert harness.stream.next_revision == 7


def test_watch_fails_over_when_node_rejects_it(harness: Harness) -> None:
    harness.establish(7)
    failure = codec.Failure(harness.last_request.id, "no_leader", "I know none")
    harness.active_link = harness.links[1]
    harness.stream.on_frame(failure)
    harness.time.advance(1.0)
    assert harness.failures == ["no_leader"]
    assert harness.last_request.from_revision == 7


@pytest.mark.parametrize("established", [False, True])
def test_watch_times_out_without_available_node(harness: Harness, established: bool) -> None:
    if established:
        harness.establish(7)
        harness.time.advance(10 * TIMEOUT_S)
        assert harness.stream.error is None, "an idle watch must not time out"
    harness.active_link = None
    harness.stream.on_lost()
    harness.time.advance(TIMEOUT_S - 0.1)
    assert harness.stream.error is None or not established
    harness.time.advance(0.2)
    error = harness.stream.error
    assert isinstance(error, KvError)
    assert error.code == "timeout"
    assert "n1 is gone" in error.message
    assert harness.waiters == []


def test_node_that_never_opens_the_watch_is_reported_as_failed(harness: Harness) -> None:
    harness.time.advance(TIMEOUT_S + 0.1)
    assert harness.failures == ["timeout"]


def test_error_result_fails_watch() -> None:
    harness = Harness(from_revision=3)
    result = Raw(codec.encode_result(ErrorResult("revision_compacted", "gone")))
    harness.stream.on_frame(codec.Answer(harness.last_request.id, result))
    assert harness.stream.error is not None
    assert harness.stream.error.code == "revision_compacted"


@pytest.mark.parametrize("established", [False, True])
@pytest.mark.parametrize(
    "response",
    [
        codec.AdminAnswer(1, ()),
        codec.Welcome(1, codec.PROTOCOL_VERSION, "c", "n1", ""),
        codec.Answer(1, Raw(codec.encode_result(DoneResult(3)))),
        codec.Answer(1, Raw(b"\xc1")),
    ],
)
async def test_unexpected_response_fails_watch(
    harness: Harness, established: bool, response: codec.ServerFrame
) -> None:
    receivers = Receivers()
    receivers.add(harness.last_request, harness.stream)
    if established:
        receivers.deliver(codec.Watching(1, 7))
    receivers.deliver(response)
    assert harness.links[0].close_reason
    harness.time.advance(10 * TIMEOUT_S)
    with pytest.raises(InternalError, match="n1 responded to a watch with"):
        await anext(Watch(harness.stream, False))
    assert harness.waiters == []


@pytest.mark.parametrize("code", ["of_a_newer_version", "internal", "outcome_unknown", "wrong_cluster"])
@pytest.mark.parametrize("established", [False, True])
async def test_unexpected_error_code_fails_watch(harness: Harness, established: bool, code: str) -> None:
    if established:
        harness.establish(7)
    harness.stream.on_frame(codec.Failure(harness.last_request.id, code, "because"))
    harness.time.advance(10 * TIMEOUT_S)
    with pytest.raises(KvError, match="because") as caught:
        await anext(Watch(harness.stream, False))
    assert caught.value.code == code


def test_future_flag_is_cleared_after_first_event() -> None:
    harness = Harness(from_revision=100, future=True)
    assert harness.last_request.future
    harness.establish(100)
    harness.fail_over()
    assert harness.last_request.future, "`future` should stay set until the first event arrives"
    harness.establish(100)
    harness.deliver(100, event(100))
    harness.fail_over()
    assert (harness.last_request.from_revision, harness.last_request.future) == (101, False)


def test_watch_with_full_window_does_not_resubscribe(harness: Harness) -> None:
    harness.establish(1)
    for revision in range(1, 11):
        harness.deliver(revision, event(revision), size_bytes=WINDOW_BYTES // 10)
    harness.fail_over()
    assert not harness.links[1].sent
    while harness.stream.ready:
        harness.consume()
    assert harness.last_request.from_revision == 11
    assert harness.last_request.window_bytes >= WINDOW_BYTES // 4


async def test_credit_is_sent_in_batches(harness: Harness) -> None:
    harness.establish(1)
    for _ in range(3):
        harness.stream.mark_consumed(WINDOW_BYTES // 8)
    assert harness.credits == [WINDOW_BYTES // 4]
    harness.stream.close(KvError("enough"))
    assert isinstance(harness.links[0].sent[-1], codec.WatchCancel)
    await asyncio.sleep(0)


def test_closing_watch_after_loop_is_closed_sends_nothing(harness: Harness, monkeypatch: pytest.MonkeyPatch) -> None:
    """The garbage collector may close a watch after its event loop has been closed."""
    harness.establish(1)
    sent = list(harness.links[0].sent)
    monkeypatch.setattr(harness.stream.loop, "is_closed", lambda: True)
    harness.stream.close(KvError("enough"))
    assert harness.links[0].sent == sent


def test_closed_watch_does_not_resubscribe(harness: Harness) -> None:
    harness.establish(1)
    for revision in range(1, 11):
        harness.deliver(revision, event(revision), size_bytes=WINDOW_BYTES // 10)
    harness.fail_over()
    harness.time.advance(10 * TIMEOUT_S)
    assert harness.stream.error is None, "a slow reader must not cause a timeout"
    harness.stream.close(KvError("enough"))
    harness.stream.mark_consumed(WINDOW_BYTES)
    assert not harness.links[1].sent


def test_watch_fails_as_compacted_when_cluster_is_replaced(harness: Harness) -> None:
    """The new cluster's revisions are unrelated to the old ones, so the watch cannot resume."""
    harness.stream.on_new_cluster()
    assert harness.stream.error is None, "a watch that is not yet established should survive a cluster change"
    harness.establish(5)
    harness.deliver(5, event(5))
    harness.stream.on_new_cluster()
    assert isinstance(harness.stream.error, Refused)
    assert harness.stream.error.code == "revision_compacted"
    assert harness.stream.ready, "events already received must still be delivered"
