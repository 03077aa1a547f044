"""The watch hub on a real state machine: start revisions, flow control, catching up from history, and termination."""

from __future__ import annotations

from collections.abc import Iterator
from random import Random

import pytest

from kvstore.protocol import codec, model
from kvstore.protocol.errors import Unavailable
from kvstore.protocol.model import Compact, Delete, Put, Txn, prefix_end
from kvstore.server.listeners import native
from kvstore.server.reads import watch as hub_module
from kvstore.server.reads.watch import PROGRESS_INTERVAL_S, SLICE_S, WatchHub
from kvstore.state import feed
from kvstore.state.access.keys import NODE
from kvstore.state.feed import Cursor, Feed, KeyChange
from kvstore.state.reader import Reader
from kvstore.state.storage import layout
from tests.kvstore.server.reads.watch_hub_setup import WINDOW_BYTES, FakeConnection, Setup, SlowConnection
from tests.kvstore.state.model import Call


@pytest.fixture
def setup() -> Setup:
    return Setup()


def test_live_watches_by_key_prefix_and_range(setup: Setup) -> None:
    setup.watch(1, b"b", None)
    setup.watch(2, b"b", prefix_end(b"b"))
    setup.watch(3, b"b", b"d")
    setup.watch(4, b"", b"")
    setup.watch(5, b"b1", b"")
    setup.watch(6, b"c", b"c")  # an empty range is rejected, so it gets no events
    setup.put(b"a", b"b", b"b1", b"c", b"d")
    assert [setup.connection.received_changes(number) for number in range(1, 7)] == [
        [(2, b"b")],
        [(2, b"b"), (3, b"b1")],
        [(2, b"b"), (3, b"b1"), (4, b"c")],
        [(1, b"a"), (2, b"b"), (3, b"b1"), (4, b"c"), (5, b"d")],
        [(3, b"b1"), (4, b"c"), (5, b"d")],
        [],
    ]
    for number in range(1, 7):
        setup.hub.cancel(codec.WatchCancel(number), setup.connection)
    before = len(setup.connection.sent)
    setup.put(b"b")
    assert len(setup.connection.sent) == before
    assert setup.hub.count == 0


def test_prompt_notices_are_requested_for_watches_but_not_for_other_writes(setup: Setup) -> None:
    raft = setup.raft
    setup.world.advance(PROGRESS_INTERVAL_S)
    assert raft.notice_request_count == 0
    setup.watch(1, b"k", None)
    setup.put(b"other")
    assert raft.notice_request_count == 1
    setup.put(b"k")
    assert raft.notice_request_count == 2
    setup.world.advance(PROGRESS_INTERVAL_S)
    assert raft.notice_request_count == 3


def test_new_watches_share_one_barrier(setup: Setup) -> None:
    frames = [codec.Watch(number, b"k", None, 0, False, True, True, False, WINDOW_BYTES) for number in (1, 2, 3)]
    for frame in frames:
        setup.hub.open(frame, setup.connection.sent.append, setup.connection)
    assert len(setup.raft.barriers) == 1
    setup.put(b"k")
    assert setup.connection.sent == []
    setup.raft.barriers.pop(0)(None)
    assert setup.connection.sent == [codec.Watching(1, 2, setup.machine.state.fingerprint)], (
        "watches opened after the first barrier should wait for the next"
    )
    setup.complete_barriers()
    assert setup.connection.sent[1:] == [
        codec.Watching(2, 2, setup.machine.state.fingerprint),
        codec.Watching(3, 2, setup.machine.state.fingerprint),
    ]
    setup.put(b"k")
    assert [setup.connection.received_changes(number) for number in (1, 2, 3)] == [[(2, b"k")]] * 3


def test_watch_from_applied_revision_needs_no_barrier(setup: Setup) -> None:
    setup.put(b"k", b"k", b"k")
    setup.watch(1, b"k", None, first=2)
    setup.watch(2, b"k", None, first=4)
    assert setup.raft.barriers == []
    setup.world.run_pending()
    assert (setup.connection.received_changes(1), setup.connection.received_changes(2)) == ([(2, b"k"), (3, b"k")], [])
    setup.put(b"k")
    assert (setup.connection.received_changes(1)[2:], setup.connection.received_changes(2)) == (
        [(4, b"k")],
        [(4, b"k")],
    )


def test_invalid_watches_are_rejected(setup: Setup) -> None:
    setup.put(b"k", b"k", b"k")
    setup.apply(Compact(2))
    for first, code in ((2, "revision_compacted"), (5, "revision_in_future"), (-1, "invalid_request")):
        setup.watch(1, b"k", None, first=first)
        assert setup.connection.failure() == (1, code)
    for start, end, code in (
        (b"", None, "key_empty"),
        (b"b", b"a", "invalid_range"),
        (b"b", b"b", "invalid_range"),
        (b"k" * 5000, None, "key_too_large"),
    ):
        setup.watch(1, start, end)
        assert setup.connection.failure() == (1, code)
    for window in (0, WINDOW_BYTES - 1, model.WATCH_WINDOW_BYTES_MAX + 1):
        setup.watch(1, b"k", None, window=window)
        assert setup.connection.failure() == (1, "invalid_request")
    setup.watch(1, b"k", None)
    setup.watch(1, b"k", None)
    assert setup.connection.failure() == (1, "invalid_request")
    assert setup.hub.count == 1


def test_watch_count_is_limited_per_connection_and_per_node(setup: Setup, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(hub_module, "WATCHES_PER_CONNECTION_MAX", 2)
    monkeypatch.setattr(hub_module, "WATCHES_MAX", 3)
    other = FakeConnection()
    for number in (1, 2, 3):
        setup.watch(number, b"k", None)
    assert setup.connection.failure() == (3, "too_many_watches")
    setup.watch(1, b"k", None, connection=other)
    setup.watch(2, b"k", None, connection=other)
    assert other.failure() == (2, "overloaded")
    setup.hub.connection_closed(setup.connection)
    setup.watch(2, b"k", None, connection=other)
    assert other.sent[-1] == codec.Watching(2, 1, setup.machine.state.fingerprint)


def test_watch_can_start_at_future_revision_if_requested(setup: Setup) -> None:
    setup.watch(1, b"k", None, first=3, future=True)
    setup.put(b"k", b"k", b"k", b"k")
    assert setup.connection.received_changes(1) == [(3, b"k"), (4, b"k")]


def test_key_watch_with_at_most_one_change_skips_barrier_and_history(setup: Setup) -> None:
    setup.put(b"quiet", b"once", b"twice", b"deleted", b"untold")
    setup.apply(Put(b"once", b""), Put(b"twice", b""), Put(b"twice", b""), Delete(b"deleted"), Put(b"new", b""))
    setup.put(b"untold", notify=False)
    expected = {b"quiet": [14], b"once": [6, 15], b"untold": [11], b"twice": [7, 8], b"deleted": [9], b"new": [10]}
    expected[b"later"] = [13]
    for number, key in enumerate(expected, 1):
        frame = codec.Watch(number, key, None, 13 if key == b"later" else 6, True, True, True, True, WINDOW_BYTES)
        setup.hub.open(frame, setup.connection.sent.append, setup.connection)
    assert (setup.raft.barriers, setup.hub.count, setup.hub.lagging) == ([], 7, 3)
    setup.put(b"later", b"later", b"quiet", b"once")
    setup.world.run_pending()
    seen = {
        key: [revision for revision, _ in setup.connection.received_changes(number)]
        for number, key in enumerate(expected, 1)
    }
    assert seen == expected


def test_exhausted_window_pauses_watch_until_credited(setup: Setup) -> None:
    large_value = bytes(WINDOW_BYTES // 2)
    setup.watch(1, b"k", None)
    setup.watch(2, b"k", None, window=model.WATCH_WINDOW_BYTES_MAX)
    for _ in range(10):
        setup.apply(Put(b"k", large_value))
    assert [revision for revision, _ in setup.connection.received_changes(1)] == [1, 2], (
        "expected events until the window is full"
    )
    assert len(setup.connection.received_changes(2)) == 10
    assert setup.hub.lagging == 1
    for _ in range(10):
        setup.credit(1)
        setup.world.run_pending()
    assert [revision for revision, _ in setup.connection.received_changes(1)] == list(range(1, 11))
    setup.put(b"k")
    assert setup.connection.received_changes(1)[-1] == (11, b"k")
    assert setup.hub.lagging == 0


def test_congested_connection_pauses_its_watches(setup: Setup) -> None:
    other = FakeConnection()
    for number in (1, 2):
        setup.watch(number, b"k", None)
    setup.watch(1, b"k", None, connection=other)
    setup.connection.congested = True
    setup.put(b"k", b"k")
    assert setup.connection.received_changes(1) == setup.connection.received_changes(2) == []
    assert other.received_changes(1) == [(1, b"k"), (2, b"k")], "other connections should be unaffected"
    assert len(setup.connection.postponed) == 1
    setup.connection.clear_congestion()
    setup.world.run_pending()
    setup.put(b"k")
    assert (
        setup.connection.received_changes(1)
        == setup.connection.received_changes(2)
        == [(1, b"k"), (2, b"k"), (3, b"k")]
    )


def test_paused_key_watch_resumes_without_reading_history(setup: Setup, monkeypatch: pytest.MonkeyPatch) -> None:
    setup.put(b"k")
    setup.watch(1, b"k", None)
    setup.connection.congested = True
    setup.put(b"other", b"k", b"other")
    monkeypatch.setattr(WatchHub, "_catch_up", lambda _: pytest.fail("unexpected scan of the history"))
    setup.connection.clear_congestion()
    setup.world.run_pending()
    setup.put(b"k")
    assert setup.connection.received_changes(1) == [(3, b"k"), (5, b"k")]


def test_watches_on_one_connection_share_its_buffer_limit(setup: Setup) -> None:
    """Each watch has room in its own window. Together they would leave 100 MiB unread."""
    slow = SlowConnection()
    other = FakeConnection()
    numbers = range(1, 101)
    for number in numbers:
        setup.watch(number, b"k", None, connection=slow, window=model.WATCH_WINDOW_BYTES_MAX)
    setup.watch(1, b"k", None, connection=other, window=model.WATCH_WINDOW_BYTES_MAX)
    for _ in range(2):
        setup.apply(Put(b"k", bytes(512 * 1024)))
    assert [revision for revision, _ in other.received_changes(1)] == [1, 2], "other connections should be unaffected"
    assert setup.hub.lagging > 90
    # A stalled connection costs nothing, because the hub does not poll it.
    setup.world.advance(10 * PROGRESS_INTERVAL_S)
    assert sum(len(slow.received_changes(number)) for number in numbers) <= 4
    rounds = 0
    while setup.hub.lagging:
        slow.read_all()
        setup.world.run_pending()
        rounds += 1
        assert rounds < 200, "the watches should catch up as the connection drains"
        setup.put(b"k")
    for number in numbers:
        assert [revision for revision, _ in slow.received_changes(number)] == list(range(1, setup.machine.revision + 1))
    assert slow.peak_unread_bytes < 4 * 1024 * 1024 < native.UNREAD_BYTES_MAX
    assert slow.postponed == []


def test_paused_watches_resume_in_small_batches(setup: Setup) -> None:
    """Otherwise the cost would be quadratic in the number of watches on a connection."""
    slow = SlowConnection()
    for number in range(1, 1001):
        setup.watch(number, b"k", None, connection=slow, window=model.WATCH_WINDOW_BYTES_MAX)
    setup.apply(Put(b"k", bytes(512 * 1024)))
    assert setup.hub.lagging == 998
    resumed_count = 0
    while setup.hub.lagging > 900:
        slow.read_all()
        resumed_count += len(setup.hub._behind)
        setup.world.run_pending()
    assert resumed_count <= 100 / 2 * hub_module.INITIAL_RESUME_BATCH
    # A watch that is cancelled while paused is not resumed.
    for number in range(1, 1001):
        setup.hub.cancel(codec.WatchCancel(number), slow)
    setup.watch(1, b"k", None, connection=slow, window=model.WATCH_WINDOW_BYTES_MAX)
    slow.read_all()
    setup.world.run_pending()
    setup.put(b"k")
    assert slow.received_changes(1)[-1] == (2, b"k")
    assert setup.hub.count == 1


def test_resumed_watches_share_history_reads(setup: Setup, monkeypatch: pytest.MonkeyPatch) -> None:
    for number in range(1, 5001):
        setup.watch(number, b"k", None)
    setup.connection.congested = True
    setup.put(b"k")
    setup.world.run_pending()  # 5,000 watches need several slices
    read_count = 0
    read_changes = Reader.read_changes

    def counting_read(reader: Reader, cursor: Cursor) -> Iterator[KeyChange]:
        nonlocal read_count
        read_count += 1
        return read_changes(reader, cursor)

    monkeypatch.setattr(Reader, "read_changes", counting_read)
    setup.connection.clear_congestion()
    setup.world.run_pending()
    assert setup.hub.lagging == 0
    assert read_count < 12
    frames = [frame for frame in setup.connection.sent if isinstance(frame, codec.WatchEvents)]
    assert [frame.id for frame in frames] == list(range(1, 5001)), "watches should resume in FIFO order"


def test_watch_can_be_paused_mid_transaction(setup: Setup) -> None:
    keys = [b"k%02d" % number for number in range(12)]
    large_value = bytes(WINDOW_BYTES // 4)
    setup.watch(1, b"k", b"l")
    setup.put(b"k")
    setup.apply(Txn((), tuple(Put(key, large_value) for key in keys)), Put(b"k99", b""))
    frames = [frame for frame in setup.connection.sent if isinstance(frame, codec.WatchEvents)]
    assert frames[-1].more
    assert 1 < len(setup.connection.received_changes(1)) < 8
    for _ in range(10):
        setup.credit(1, 2 * len(large_value))
        setup.world.run_pending()
    assert setup.connection.received_changes(1) == [(1, b"k"), *((2, key) for key in keys), (3, b"k99")]
    frames = [frame for frame in setup.connection.sent if isinstance(frame, codec.WatchEvents)]
    # A revision is marked complete in the last frame that contains its events.
    complete_frames = [frame for frame in frames if not frame.more and frame.revision >= 2]
    assert complete_frames[0].events[0].key in (keys[-1], *keys)
    assert all(frame.revision == 2 for frame in frames if frame.more)


def test_paused_watch_survives_compaction_before_its_first_event(setup: Setup) -> None:
    """A paused watch needs history only from its first undelivered event."""
    setup.watch(1, b"k", None)
    setup.put(*(b"other" for _ in range(20)))
    setup.connection.congested = True
    setup.put(b"k", b"k")
    setup.apply(Compact(20))
    setup.world.advance(PROGRESS_INTERVAL_S)
    setup.connection.clear_congestion()
    setup.world.run_pending()
    assert setup.connection.received_changes(1) == [(21, b"k"), (22, b"k")]


def test_compaction_ends_lagging_watch(setup: Setup) -> None:
    setup.watch(1, b"k", None)
    setup.watch(2, b"k", None)
    setup.connection.congested = True
    setup.put(b"k", b"k")
    setup.apply(Compact(2))
    setup.connection.congested = False
    setup.world.advance(PROGRESS_INTERVAL_S)
    codes = [(frame.id, frame.code) for frame in setup.connection.sent if isinstance(frame, codec.Failure)]
    assert codes == [(1, "revision_compacted"), (2, "revision_compacted")]
    assert setup.hub.count == 0


def test_changes_that_are_not_in_memory_are_read_from_history(setup: Setup) -> None:
    setup.put(b"k")
    setup.watch(1, b"k", None, prev=True)
    setup.watch(2, b"other", None)
    for _ in range(50):
        setup.put(b"k", notify=False)
    setup.apply(Delete(b"k"))
    setup.world.run_pending()
    assert [revision for revision, _ in setup.connection.received_changes(1)] == list(range(2, 53))
    values = [
        (event.prev and event.prev.value, event.record and event.record.value) for event in setup.connection.events(1)
    ]
    assert values[:2] == [(b"1", b"2"), (b"2", b"3")]
    assert values[-1] == (b"51", None)
    setup.put(b"k")
    assert setup.connection.received_changes(1)[-1] == (53, b"k")
    assert setup.connection.events(1)[-1].prev is None


def test_watch_opened_mid_iteration_misses_no_events(setup: Setup) -> None:
    """A barrier may complete while entries are being applied, when the state machine is ahead of the hub."""
    setup.watch(9, b"other", None)
    setup.put(b"k")
    for _ in range(20):
        setup.put(b"k", notify=False)
    setup.watch(1, b"k", None, first=15)
    setup.watch(2, b"k", None, first=25, future=True)
    setup.hub.applied()
    setup.world.run_pending()
    assert [revision for revision, _ in setup.connection.received_changes(1)] == list(range(15, 22))
    for _ in range(5):
        setup.put(b"k")
    assert [revision for revision, _ in setup.connection.received_changes(1)] == list(range(15, 27))
    assert [revision for revision, _ in setup.connection.received_changes(2)] == [25, 26]


def test_progress_lists_lagging_watches(setup: Setup) -> None:
    setup.watch(1, b"quiet", None)
    setup.watch(2, b"k", None)
    setup.world.advance(PROGRESS_INTERVAL_S)
    assert setup.connection.sent[-1] == codec.WatchProgress(0, 0, (), setup.machine.state.fingerprint), (
        "expected initial progress"
    )
    sent_count = len(setup.connection.sent)
    setup.world.advance(3 * PROGRESS_INTERVAL_S)
    assert len(setup.connection.sent) == sent_count, "unchanged progress should not be resent"
    setup.apply(Put(b"k", bytes(2 * WINDOW_BYTES)))
    setup.put(b"k")
    setup.world.advance(PROGRESS_INTERVAL_S)
    assert setup.connection.sent[-1] == codec.WatchProgress(0, 2, (2,), setup.machine.state.fingerprint)


def test_node_without_leader_ends_its_watches_and_rejects_new_ones(setup: Setup) -> None:
    setup.watch(1, b"k", None)
    setup.world.advance(PROGRESS_INTERVAL_S)
    assert setup.hub.count == 1
    setup.raft.lag = Unavailable("no leader is reachable", code="no_leader")
    setup.world.advance(PROGRESS_INTERVAL_S)
    assert setup.connection.failure() == (1, "no_leader")
    setup.watch(2, b"k", None, first=1)
    assert setup.connection.failure() == (2, "no_leader")
    setup.raft.lag = None
    setup.watch(3, b"k", None, first=1)
    assert setup.connection.sent[-1] == codec.Watching(3, 1, setup.machine.state.fingerprint)


def test_watch_closed_before_its_barrier_is_cleaned_up(setup: Setup) -> None:
    other = FakeConnection()
    frames = [codec.Watch(number, b"k", None, 0, False, True, True, False, WINDOW_BYTES) for number in (1, 2, 3, 4)]
    setup.hub.open(frames[0], other.sent.append, other)
    setup.hub.open(frames[1], other.sent.append, other)
    setup.hub.open(frames[2], setup.connection.sent.append, setup.connection)
    setup.hub.open(frames[3], setup.connection.sent.append, setup.connection)
    setup.hub.open(frames[3], setup.connection.sent.append, setup.connection)
    assert setup.connection.failure() == (4, "invalid_request")
    setup.hub.connection_closed(other)
    setup.hub.cancel(codec.WatchCancel(3), setup.connection)
    assert setup.connection.failure() == (3, "closed")
    setup.complete_barriers()
    assert setup.hub.count == 1
    assert other.sent == []


def test_failed_barrier_ends_watch_with_error(setup: Setup) -> None:
    setup.hub.open(
        codec.Watch(1, b"k", None, 0, False, True, True, False, WINDOW_BYTES),
        setup.connection.sent.append,
        setup.connection,
    )
    setup.complete_barriers(Unavailable("none", code="no_leader"))
    assert setup.connection.failure() == (1, "no_leader")


def test_stop_ends_all_watches(setup: Setup) -> None:
    setup.watch(1, b"k", None)
    setup.hub.open(
        codec.Watch(2, b"k", None, 0, False, True, True, False, WINDOW_BYTES),
        setup.connection.sent.append,
        setup.connection,
    )
    setup.hub.stop()
    assert [(frame.id, frame.code) for frame in setup.connection.sent[1:]] == [
        (1, "shutting_down"),
        (2, "shutting_down"),
    ]
    setup.watch(3, b"k", None, first=1)
    assert setup.connection.failure() == (3, "shutting_down")


@pytest.mark.parametrize("end", [None, b"z"])
def test_stop_ends_watches_whose_opening_is_suspended(setup: Setup, end: bytes | None) -> None:
    connection = setup.connection
    watch_ids = range(1, 300)
    for watch_id in watch_ids:
        frame = codec.Watch(watch_id, b"k", end, 0, False, True, True, False, WINDOW_BYTES)
        setup.hub.open(frame, connection.sent.append, connection)
    setup.complete_barriers()
    assert not setup.hub.order.is_idle
    setup.hub.stop()
    assert [frame.id for frame in connection.sent if isinstance(frame, codec.Failure)] == list(watch_ids)


@pytest.mark.parametrize(
    "slice_changes", [pytest.param(1, marks=pytest.mark.slow), 2, pytest.param(7, marks=pytest.mark.slow)]
)
def test_watches_of_any_speed_see_same_events(
    setup: Setup, monkeypatch: pytest.MonkeyPatch, slice_changes: int
) -> None:
    """Compare twenty watches with random ranges, credits and congestion against a plain list of events."""
    monkeypatch.setattr(hub_module, "SLICE_CHANGES", slice_changes)
    monkeypatch.setattr(hub_module, "FRAME_BYTES", 300)
    monkeypatch.setattr(feed, "_LARGE_BATCH_CHANGES", 5)
    rng = Random(5)
    connections = [FakeConnection() for _ in range(4)]
    watches = {}
    for number in range(1, 21):
        low, high = sorted(rng.sample(range(10), 2))
        start, end = b"%d" % low, rng.choice([b"%d" % high, None, prefix_end(b"%d" % low), b""])
        connection = rng.choice(connections)
        watches[number] = (start, end, connection)
        setup.watch(number, start, end, first=1, connection=connection)
    changes: list[tuple[int, bytes]] = []
    for _ in range(300):
        requests: list[model.Mutation] = []
        for _ in range(rng.randint(1, 4)):
            keys = sorted({b"%d" % rng.randrange(10) for _ in range(rng.randint(1, 3))})
            requests.append(Txn((), tuple(Put(key, bytes(rng.randrange(3000))) for key in keys)))
            revision = setup.machine.revision + len(requests)
            changes += [(revision, key) for key in keys]
        setup.apply(*requests, notify=rng.random() < 0.7)
        connection = rng.choice(connections)
        connection.congested = rng.random() < 0.3
        if not connection.congested:
            connection.clear_congestion()
        if rng.random() < 0.5:
            number = rng.randint(1, 20)
            setup.hub.credit(codec.WatchCredit(number, rng.randrange(20_000)), watches[number][2])
        if rng.random() < 0.5:
            setup.world.run_pending()
    setup.hub.applied()
    for connection in connections:
        connection.clear_congestion()
    for _ in range(100):
        for number, (_, _, connection) in watches.items():
            setup.hub.credit(codec.WatchCredit(number, WINDOW_BYTES), connection)
        setup.world.run_pending()
    for number, (start, end, connection) in watches.items():
        expected = [
            (revision, key)
            for revision, key in changes
            if (key == start if end is None else start <= key and (not end or key < end))
        ]
        assert connection.received_changes(number) == expected, (number, start, end)
        connection.check_frames(number)
    assert setup.hub.lagging == 0


def test_fan_out_to_many_watches_yields_to_event_loop(setup: Setup) -> None:
    for number in range(1, 2001):
        setup.watch(number, b"k", None)
    setup.put(b"k")
    assert not setup.connection.received_changes(2000), "the hub should yield before it reaches the last watch"
    setup.put(b"k")
    setup.hub.cancel(codec.WatchCancel(1), setup.connection)
    setup.world.run_pending()
    assert setup.connection.received_changes(2000) == [(1, b"k"), (2, b"k")]
    assert setup.hub.count == 1999


def test_watch_revoked_during_fan_out_gets_no_later_events(setup: Setup) -> None:
    for number in range(1, 2001):
        setup.watch(number, b"k", None)
    setup.put(b"k", b"other")  # the hub yields during the first change, and the second is queued
    setup.apply(model.SetAccess("root", is_new=True, admin=True, secret=bytes(32)), notify=False)
    setup.hub.access_changed()
    setup.apply(Call(Put(b"k", b"secret"), credential_id=NODE))
    setup.world.run_pending()
    assert setup.connection.received_changes(2000) == [(1, b"k")]
    assert setup.hub.count == 0


# --- very large revisions: each is decoded once, in slices, and no other watch waits for it ---------------------------


class HistorySpy:
    """Counts the history reads that the state machine performs for lagging watches."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.slice_sizes: list[int] = []  # number of changes in each slice
        self.decode_count = 0
        read_changes = Reader.read_changes
        decode = layout.decode_batch_record

        def counting_read(reader: Reader, cursor: Cursor) -> Iterator[KeyChange]:
            self.slice_sizes.append(0)
            for change in read_changes(reader, cursor):
                self.slice_sizes[-1] += 1
                yield change

        def counting_decode(encoded: bytes) -> layout.BatchRecord:
            self.decode_count += 1
            return decode(encoded)

        monkeypatch.setattr(Reader, "read_changes", counting_read)
        monkeypatch.setattr(layout, "decode_batch_record", counting_decode)


def many_keys(count: int, prefix: bytes = b"k") -> list[bytes]:
    return [prefix + b"%05d" % number for number in range(count)]


@pytest.mark.parametrize("starts", ["before", "after"])
def test_large_revision_is_read_once_in_slices(setup: Setup, monkeypatch: pytest.MonkeyPatch, starts: str) -> None:
    """This holds however little credit the watch grants at a time."""
    keys = many_keys(5000)
    for key in keys:
        setup.apply(Put(key, bytes(500)))
    revision = setup.machine.revision + 1
    if starts == "before":
        setup.watch(1, b"k", b"l", prev=True)
    spy = HistorySpy(monkeypatch)
    setup.apply(Delete(b"k", end=b"l"))
    if starts == "after":
        setup.watch(1, b"k", b"l", first=revision, prev=True)
    assert setup.connection.received_changes(1) == [], "a large revision should be deferred"
    credit_count = 0
    while not credit_count or setup.hub.lagging:
        setup.world.run_pending()
        setup.credit(1, WINDOW_BYTES // 4)
        credit_count += 1
    assert setup.connection.received_changes(1) == [(revision, key) for key in keys]
    assert all(len(event.prev.value) == 500 for event in setup.connection.events(1) if event.prev is not None)
    setup.connection.check_frames(1)
    assert credit_count > 100
    assert spy.decode_count == 1
    assert max(spy.slice_sizes) <= hub_module.SLICE_CHANGES
    # After a pause, the change that did not fit is read again.
    assert sum(spy.slice_sizes) <= len(keys) + len(spy.slice_sizes)


def test_large_revision_does_not_delay_unrelated_watches(setup: Setup) -> None:
    keys = many_keys(1000)
    for key in keys:
        setup.apply(Put(key, b""))
    base_revision = setup.machine.revision + 1
    matching = [(keys[500], None), (b"k0", prefix_end(b"k0")), (b"k00300x", b"k00302"), (b"k009", b"")]
    others = [(b"k", None), (b"kx", prefix_end(b"kx")), (b"k00300x", b"k00301"), (b"l", b"")]
    ranges = dict(enumerate(matching + others, 1))
    for number, (start, end) in ranges.items():
        setup.watch(number, start, end, prev=True)
    later_keys = [b"k", keys[500], b"kx", b"k00300y", b"m"]
    setup.apply(Put(b"k", b""), Delete(b"k0", end=b"k1"), *(Put(key, b"") for key in later_keys))
    changes = [(base_revision, b"k"), *((base_revision + 1, key) for key in keys)]
    changes += [(base_revision + 2 + number, key) for number, key in enumerate(later_keys)]

    def expected_events(number: int) -> list[tuple[int, bytes]]:
        start, end = ranges[number]
        return [
            (revision, key)
            for revision, key in changes
            if (key == start if end is None else start <= key and (not end or key < end))
        ]

    assert setup.hub.lagging == len(matching)
    for number in range(len(matching) + 1, len(ranges) + 1):
        assert setup.connection.received_changes(number) == expected_events(number) != []
    for _ in range(5):
        setup.world.run_pending()
        for number in ranges:
            setup.credit(number)
    assert setup.hub.lagging == 0
    for number in ranges:
        assert setup.connection.received_changes(number) == expected_events(number) != []
        setup.connection.check_frames(number)
    # A later event in the same batch gets its previous record from the state after the large revision.
    prev_by_revision = {event.revision: event.prev for event in setup.connection.events(1)}
    assert prev_by_revision[base_revision + 1] is not None
    assert prev_by_revision[base_revision + 3] is None


def test_slice_ends_at_time_limit(setup: Setup, monkeypatch: pytest.MonkeyPatch) -> None:
    """Changes can be slow to process, because each needs a lookup."""
    keys = many_keys(600)
    for key in keys:
        setup.apply(Put(key, b""))
    setup.watch(1, b"k", b"l", prev=True, window=model.WATCH_WINDOW_BYTES_MAX)
    spy = HistorySpy(monkeypatch)
    event = Feed.event

    def slow_event(feed: Feed, change: KeyChange, prev: bool) -> bytes:
        setup.world.now_s += SLICE_S / 10
        return event(feed, change, prev)

    monkeypatch.setattr(Feed, "event", slow_event)
    setup.apply(Delete(b"k", end=b"l"))
    setup.world.advance(PROGRESS_INTERVAL_S)
    assert setup.connection.received_changes(1) == [(601, key) for key in keys]
    assert max(spy.slice_sizes) <= 11


@pytest.mark.parametrize("end", [b"k00600", b"k00512", b"k00001"])
def test_partial_revision_is_completed_even_if_rest_does_not_match(
    setup: Setup, monkeypatch: pytest.MonkeyPatch, end: bytes
) -> None:
    keys = many_keys(2000)
    for key in keys:
        setup.apply(Put(key, b""))
    setup.watch(1, b"k", end)
    setup.watch(2, b"k", b"l", window=model.WATCH_WINDOW_BYTES_MAX)
    spy = HistorySpy(monkeypatch)
    setup.apply(Delete(b"k", end=b"l"))
    setup.world.run_pending()
    assert setup.hub.lagging == 0
    assert max(spy.slice_sizes) == hub_module.SLICE_CHANGES
    for number, expected in ((1, [key for key in keys if key < end]), (2, keys)):
        assert [key for _, key in setup.connection.received_changes(number)] == expected
        setup.connection.check_frames(number)
    setup.put(b"k")
    assert setup.connection.received_changes(1)[-1] == (2002, b"k")


def test_revision_not_yet_seen_by_hub_is_not_read_partially(setup: Setup, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise the revision would never be marked complete if its remaining changes were outside the watched range."""
    monkeypatch.setattr(hub_module, "SLICE_CHANGES", 4)
    setup.apply(Txn((), tuple(Put(key, b"") for key in (b"a", b"b", b"k"))))
    setup.watch(1, b"k", prefix_end(b"k"), first=1)
    setup.apply(Txn((), tuple(Put(key, b"") for key in (b"k", b"x", b"y"))), notify=False)
    setup.world.run_pending()
    setup.hub.applied()
    assert setup.connection.received_changes(1) == [(1, b"k"), (2, b"k")]
    setup.connection.check_frames(1)


def test_compaction_ends_watch_paused_within_large_revision(setup: Setup) -> None:
    for key in many_keys(2000):
        setup.apply(Put(key, bytes(100)))
    setup.watch(1, b"k", b"l", prev=True)
    setup.apply(Delete(b"k", end=b"l"))
    setup.world.run_pending()
    assert 0 < len(setup.connection.received_changes(1)) < 2000
    setup.put(b"other")
    setup.apply(Compact(2001))
    setup.credit(1)
    setup.world.run_pending()
    assert setup.connection.failure() == (1, "revision_compacted")
    assert setup.hub.count == 0
