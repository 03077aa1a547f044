"""Batching writes into log entries, log time, and the leader's periodic maintenance."""

from __future__ import annotations

import pytest
from msgspec import Raw

from kvstore.protocol import codec, model, versions
from kvstore.protocol.errors import KvError, OutcomeUnknown, Unavailable
from kvstore.redis.node.clock import RedisClock
from kvstore.server.access.admin_keys import AdminKeys
from kvstore.server.reads.backup_followers import BackupFollowers
from kvstore.server.requests.slow_requests import SlowRequests
from kvstore.server.writes import batcher as batcher_module
from kvstore.server.writes.batcher import Batcher
from kvstore.server.writes.log_clock import LogClock
from kvstore.server.writes.maintenance import Maintenance
from kvstore.state.access.keys import Access
from kvstore.state.entries import ProposedEntries
from tests.kvstore.server.fakes import (
    FakeMachine,
    FakeRaft,
    FakeStatus,
    RecordingLog,
    RecordingReply,
    World,
    time_shares,
    virtual_environment,
)


def write(request_id: int, request: model.Mutation) -> tuple[codec.Write, model.Mutation]:
    return codec.Write(request_id, 9, request_id, 1, Raw(codec.encode_request(request))), request


def put(request_id: int, key: bytes = b"k", value: bytes = b"v") -> tuple[codec.Write, model.Mutation]:
    return write(request_id, model.Put(key, value))


def failure(request_id: int, error: KvError) -> codec.Failure:
    return codec.Failure(request_id, error.code, error.message)


class Setup:
    def __init__(self, auto_complete: bool = False) -> None:
        self.world = World()
        self.env = virtual_environment(self.world)
        self.raft = FakeRaft(auto_complete)
        self.log_clock = LogClock(self.world, 0)
        self.log_clock.mark_empty()
        self.time_shares = time_shares(self.world)
        self.backpressure_changes: list[bool] = []
        slow_requests = SlowRequests(self.env.clock, lambda: Access({}, 0))
        redis_clock = RedisClock(self.world.monotonic, self.raft.clocks.real_time)
        self.proposed = ProposedEntries()
        self.batcher = Batcher(
            self.env,
            self.raft,
            self.proposed,
            self.log_clock,
            redis_clock,
            failure,
            self.backpressure_changes.append,
            slow_requests,
            self.time_shares,
        )
        self.raft.on_leadership = self.batcher.leadership_changed
        self.raft.on_applied = lambda: self.log_clock.observe(
            self.raft.machine.log_time_ms, self.raft.machine.stamped_index
        )
        self.responses = RecordingReply()

    def submit(self, *ids: int) -> None:
        for request_id in ids:
            self.batcher.submit(*put(request_id, b"key%d" % request_id), self.responses)

    def entry_sizes(self) -> list[int]:
        return [len(codec.decode_batch(payload).items) for payload, _ in self.raft.proposed]


@pytest.fixture
def setup() -> Setup:
    return Setup()


def test_requests_in_one_iteration_share_entry(setup: Setup) -> None:
    setup.submit(*range(1, 6))
    assert setup.raft.proposed == []
    setup.world.run_pending()
    assert setup.entry_sizes() == [5]
    setup.raft.commit()
    assert setup.responses.ids == [1, 2, 3, 4, 5]
    assert [setup.responses.result(i) for i in range(5)] == [model.PutResult(revision) for revision in range(1, 6)]
    assert [item.session for item in setup.raft.machine.batches[0].items] == [9] * 5
    assert [item.seq for item in setup.raft.machine.batches[0].items] == [1, 2, 3, 4, 5]
    assert (setup.batcher.waiting, setup.batcher.in_flight) == (0, 0)


def test_requests_queue_up_while_four_entries_are_in_flight(setup: Setup) -> None:
    for request_id in range(1, 20):
        setup.submit(request_id)
        setup.world.run_pending()
    assert setup.entry_sizes() == [1, 1, 1, 1]
    assert setup.batcher.waiting == 15
    setup.raft.commit()
    setup.world.run_pending()
    assert setup.entry_sizes() == [1, 1, 1, 15]
    setup.raft.commit(4)
    assert setup.responses.ids == list(range(1, 20))


def test_entry_size_is_bounded_and_oversized_request_gets_own_entry(setup: Setup) -> None:
    half = b"x" * (batcher_module.ENTRY_BYTES_MAX // 2 - 1000)
    values = [half, half, half, b"x" * (batcher_module.ENTRY_BYTES_MAX + 1), b"small"]
    for position, value in enumerate(values):
        setup.batcher.submit(*put(position + 1, b"k%d" % position, value), setup.responses)
    setup.world.run_pending()
    assert setup.entry_sizes() == [2, 1, 1, 1]
    assert all(len(payload) <= batcher_module.ENTRY_BYTES_MAX for payload, _ in setup.raft.proposed[:2])
    setup.raft.commit(4)
    assert setup.responses.ids == [1, 2, 3, 4, 5]


def test_one_access_key_cannot_starve_others() -> None:
    """Regression test: one key's expensive requests deferred all others indefinitely, even the key's removal."""
    setup = Setup()
    large = b"x" * (batcher_module.ENTRY_BYTES_MAX // 2)
    for request_id in range(1, 10):
        setup.batcher.submit(*put(request_id, value=large), setup.responses, cpu_account=7)
    setup.world.run_pending()
    setup.batcher.submit(*put(20), setup.responses, cpu_account=8)
    setup.submit(30, 31)
    setup.raft.commit()
    setup.world.run_pending()
    setup.raft.commit(4)
    assert setup.responses.ids == [1, 2, 3, 4, 20, 30, 31, 5]


def test_access_key_is_limited_to_one_entry_in_flight_after_slow_entry() -> None:
    setup = Setup()
    large = b"x" * (batcher_module.ENTRY_BYTES_MAX // 2)
    for request_id in range(1, 10):
        setup.batcher.submit(*put(request_id, value=large), setup.responses, cpu_account=7)
    setup.world.run_pending()
    setup.world.advance(1.5)
    setup.time_shares.charge(7, 1.5, setup.world.now_s)
    setup.raft.commit(4)
    setup.world.run_pending()
    setup.submit(20)
    setup.world.run_pending()
    setup.raft.commit(2)
    assert setup.responses.ids == [1, 2, 3, 4, 5, 20]
    for _ in range(4):
        setup.world.run_pending()
        assert setup.entry_sizes() == [1]
        setup.raft.commit()
    setup.world.advance(31)
    for request_id in (10, 11):
        setup.batcher.submit(*put(request_id, value=large), setup.responses, cpu_account=7)
    setup.world.run_pending()
    assert setup.entry_sizes() == [1, 1]


def test_entry_holds_bounded_number_of_requests(setup: Setup) -> None:
    count = batcher_module.ENTRY_OPERATIONS_MAX + 3
    setup.submit(*range(1, count + 1))
    setup.world.run_pending()
    assert setup.entry_sizes() == [batcher_module.ENTRY_OPERATIONS_MAX, 3]


def test_transaction_operations_count_towards_entry_limit(setup: Setup) -> None:
    third = model.Txn(success=(model.Put(b"k", b"v"),) * (batcher_module.ENTRY_OPERATIONS_MAX // 3))
    for request_id, cpu_account in enumerate([7, 7, 7, 8, 8], 1):
        setup.batcher.submit(*write(request_id, third), setup.responses, cpu_account=cpu_account)
    setup.world.run_pending()
    assert setup.entry_sizes() == [2, 2, 1]


def test_decoded_batch_cache_is_bounded_and_cleared_on_completion(setup: Setup) -> None:
    setup.batcher.submit(*put(1), setup.responses, credential_id=7, cpu_account=7)
    setup.submit(2)
    setup.world.run_pending()
    setup.batcher.submit(*put(3, value=bytes(batcher_module.DECODED_BYTES_MAX - 60)), setup.responses)
    setup.submit(4)
    setup.world.run_pending()
    assert setup.entry_sizes() == [2, 1, 1]
    cached = [(payload, batch) for payload, (batch, _) in setup.proposed.values()]
    assert cached == [(payload, codec.decode_batch(payload)) for payload, _ in setup.raft.proposed[:2]]
    setup.raft.commit()
    setup.raft.proposed[0][1](None, OutcomeUnknown("leadership was lost"))
    assert not setup.proposed


def test_cached_batch_is_not_used_for_entry_from_another_leader(setup: Setup) -> None:
    setup.submit(1)
    setup.world.run_pending()
    other = setup.raft.proposed[0][0].replace(b"key1", b"key2")
    assert setup.proposed.decode(1, memoryview(other))[0] == codec.decode_batch(other)


def test_backpressure_follows_high_and_low_watermarks(setup: Setup) -> None:
    for request_id in range(1, 5):  # reach the limit of entries in flight
        setup.submit(request_id)
        setup.world.run_pending()
    large = b"x" * (batcher_module.ENTRY_BYTES_MAX - 1000)
    request_id = 5
    while not setup.backpressure_changes:
        setup.batcher.submit(*put(request_id, b"k", large), setup.responses)
        request_id += 1
    assert setup.backpressure_changes == [True]
    assert request_id - 5 == 17  # just past 16 MiB
    while setup.backpressure_changes == [True]:
        setup.raft.commit()
        setup.world.run_pending()
    assert setup.backpressure_changes == [True, False]
    assert setup.batcher.waiting == 8


def test_requests_beyond_hard_limit_are_rejected_as_overloaded(setup: Setup) -> None:
    large = b"x" * (batcher_module.ENTRY_BYTES_MAX - 1000)
    for request_id in range(1, 70):
        setup.batcher.submit(*put(request_id, b"k", large), setup.responses)
    rejected = [frame for frame in setup.responses.frames if isinstance(frame, codec.Failure)]
    assert [frame.code for frame in rejected] == ["overloaded"] * len(rejected)
    assert rejected[0].id == 65
    setup.world.run_pending()
    while setup.raft.proposed:
        setup.raft.commit()
        setup.world.run_pending()
    assert sorted(setup.responses.ids) == list(range(1, 70)), "each request should get exactly one response"


def test_losing_leadership_rejects_only_waiting_requests(setup: Setup) -> None:
    for request_id in range(1, 5):
        setup.submit(request_id)
        setup.world.run_pending()
    setup.submit(5, 6)
    proposed = list(setup.raft.proposed)
    setup.raft.lose_leadership()
    assert setup.responses.ids == [5, 6]
    assert {frame.code for frame in setup.responses.frames if isinstance(frame, codec.Failure)} == {"not_leader"}
    for _, done in proposed:
        done(None, OutcomeUnknown("leadership was lost", code="outcome_unknown"))
    assert setup.responses.ids == [5, 6, 1, 2, 3, 4]
    assert setup.responses.failure().code == "outcome_unknown"
    assert setup.batcher.in_flight == 0


def test_requests_wait_while_leader_briefly_cannot_propose() -> None:
    setup = Setup(auto_complete=True)
    setup.raft.accepting = False
    setup.submit(1, 2)
    setup.world.advance(1.0)
    assert setup.responses.frames == []
    setup.raft.accepting = True
    setup.world.advance(0.1)
    assert setup.responses.ids == [1, 2]
    assert setup.responses.result() == model.PutResult(2)


def test_requests_time_out_if_leader_cannot_propose(setup: Setup) -> None:
    setup.raft.accepting = False
    setup.submit(1)
    setup.world.advance(4.0)
    assert setup.responses.failure().code == "unavailable"
    assert setup.batcher.waiting == 0


def test_rejected_proposal_fails_all_its_requests(setup: Setup) -> None:
    setup.submit(1, 2, 3)
    setup.world.run_pending()
    _, done = setup.raft.proposed.pop()
    done(None, Unavailable("the disk is full", code="storage_failed"))
    assert [frame.code for frame in setup.responses.frames if isinstance(frame, codec.Failure)] == [
        "storage_failed"
    ] * 3


def test_stop_rejects_waiting_requests_and_completes_those_in_flight(setup: Setup) -> None:
    for request_id in range(1, 6):
        setup.submit(request_id)
        setup.world.run_pending()
    idle: list[bool] = []
    setup.batcher.stop(lambda: idle.append(True))
    assert setup.responses.ids == [5]
    assert setup.responses.failure().code == "shutting_down"
    setup.submit(6)
    assert setup.responses.failure().code == "shutting_down"
    assert idle == []
    setup.raft.commit(4)
    assert idle == [True]


# --- log time ---------------------------------------------------------------------------------------------------------


def test_log_time_follows_wall_clock_under_steady_pipelined_load(setup: Setup) -> None:
    start = setup.world.wall_ms()
    for request_id in range(1, 2001):  # always three entries in flight; each is applied 3 ms after its stamp
        setup.submit(request_id)
        setup.world.advance(0.001)
        if request_id > 3:
            setup.raft.commit()
    elapsed_ms = setup.world.wall_ms() - start
    assert elapsed_ms - 5 <= setup.raft.machine.log_time_ms - start <= elapsed_ms


def test_forward_clock_jump_speeds_up_log_time_by_at_most_one_percent() -> None:
    world = World()
    clock = LogClock(world, 0)
    clock.mark_empty()
    first = clock.stamp()
    world.wall_offset_ms += 3_600_000
    world.advance(10.0)
    assert first + 10_000 <= clock.stamp() <= first + 10_100


def test_writes_wait_until_log_time_is_known(setup: Setup) -> None:
    """Otherwise the leader's first entry would be stamped too early, and its session would expire immediately."""
    setup.log_clock.discard_own_stamps()
    setup.submit(1)
    setup.world.advance(0.02)
    assert setup.raft.proposed == []
    setup.log_clock.mark_empty()
    setup.world.advance(0.02)
    assert setup.entry_sizes() == [1]


def test_log_time_is_unknown_until_log_has_been_replayed() -> None:
    world = World()
    world.wall_offset_ms += 3_600_000
    clock = LogClock(world, 0)
    assert not clock.is_known  # the rest of the log may contain any log time
    assert clock.now_ms() == 0
    clock.observe(5_000, 1)
    assert clock.is_known
    world.advance(1.0)
    assert clock.stamp() == 6_010
    clock.discard_own_stamps()
    assert clock.now_ms() == 6_010


def test_new_leader_with_fast_clock_continues_from_applied_log_time() -> None:
    world = World()
    world.wall_offset_ms += 3_600_000
    clock = LogClock(world, 5_000)
    world.advance(1.0)
    clock.observe(6_000, 1)
    world.advance(2.0)
    clock.discard_own_stamps()
    world.advance(1.0)
    # This includes the time before the election, so a leader change does not extend leases.
    assert clock.stamp() == 9_030


def test_log_time_does_not_jump_after_pause() -> None:
    """Otherwise a lease granted at the end of the pause would be shortened by the length of the pause."""
    world = World()
    clock = LogClock(world, 5_000)
    clock.observe(6_000, 1)
    world.advance(10.0)
    clock.observe(6_000, 2)  # the leader runs version 3.2.0, and its wall clock is behind
    world.advance(1.0)
    clock.observe(6_000, 2)  # no newly stamped entry has been applied
    assert clock.now_ms() == 7_010
    clock.discard_own_stamps()
    assert clock.now_ms() == 7_010


def test_log_time_does_not_jump_once_slow_clock_is_corrected() -> None:
    world = World()
    clock = LogClock(world, world.wall_ms())
    start_ms = world.wall_ms()
    world.wall_offset_ms -= 100_000
    for index in range(1, 11):
        world.advance(1.0)
        clock.observe(clock.stamp(), index)
    world.wall_offset_ms += 100_000
    world.advance(1.0)
    assert clock.stamp() == start_ms + 9_900 + 1_010


@pytest.mark.parametrize("interval_s", [0.0004, 2.0])
def test_backward_clock_jump_slows_log_time_by_at_most_one_percent(interval_s: float) -> None:
    world = World()
    clock = LogClock(world, 0)
    clock.mark_empty()
    first = clock.stamp()
    world.wall_offset_ms -= 3_600_000
    for index in range(round(2.0 / interval_s)):
        world.advance(interval_s)
        clock.observe(clock.stamp(), index + 1)
    assert first + 1_979 <= clock.stamp() <= first + 2_000


def test_log_time_that_is_ahead_advances_after_restart_until_wall_clock_catches_up() -> None:
    world = World()
    start_ms = world.wall_ms() + 8 * 3_600_000
    clock = LogClock(world, start_ms)
    world.advance(10.0)
    assert clock.now_ms() == clock.stamp() == start_ms + 9_900
    world.advance(101 * 8 * 3600.0)
    assert clock.stamp() == world.wall_ms()


def test_new_leader_with_slow_clock_does_not_shorten_a_lease_that_it_has_not_applied() -> None:
    world = World()
    start_ms = world.wall_ms() + 3_600_000
    clock = LogClock(world, start_ms)
    world.advance(60.0)  # now a leader on version 3.2.0 grants a lease, still at `start_ms`, and crashes
    clock.is_catching_up = True
    assert clock.stamp() == start_ms
    clock.observe(start_ms, 1)
    clock.is_catching_up = False
    world.advance(1.0)
    assert clock.stamp() == start_ms + 990


def test_stamps_from_earlier_term_are_discarded() -> None:
    world = World()
    clock = LogClock(world, 1_000)
    world.advance(100.0)
    assert clock.stamp() == 102_000
    world.advance(1.0)
    assert clock.stamp() == 103_010
    clock.discard_own_stamps()
    assert clock.stamp() == 1_000 + 102_010


# --- periodic maintenance ---------------------------------------------------------------------------------------------


def start_maintenance(setup: Setup, followers: BackupFollowers | None = None) -> tuple[Maintenance, RecordingLog]:
    log = RecordingLog()
    keys = AdminKeys(setup.env.files, setup.env.clock, log, "data", lambda: None)
    followers = followers or BackupFollowers(setup.env.clock, setup.raft.machine)
    maintenance = Maintenance(
        setup.env, setup.raft, setup.raft.machine, setup.log_clock, setup.batcher, log, keys, followers
    )
    maintenance.start()
    return maintenance, log


def test_leader_proposes_one_expiry_and_one_compaction_at_a_time(setup: Setup) -> None:
    maintenance, log = start_maintenance(setup)
    setup.raft.machine.expiry_from_ms = 1
    setup.raft.machine.compaction = 42
    setup.world.advance(5.5)
    requests = [item.request for payload, _ in setup.raft.proposed for item in codec.decode_batch(payload).items]
    assert requests == [model.ExpireSessions(), model.Compact(42)]
    setup.raft.commit(len(setup.raft.proposed))
    setup.world.advance(5.0)
    assert setup.raft.proposed == []
    setup.raft.machine.expiry_from_ms = 1
    setup.world.advance(1.0)
    assert setup.entry_sizes() == [1]
    maintenance.stop()
    assert log.events == []


def test_automatic_compaction_waits_for_backup_follower(setup: Setup) -> None:
    followers = BackupFollowers(setup.env.clock, setup.raft.machine)
    maintenance, _ = start_maintenance(setup, followers)
    setup.raft.machine.compaction = setup.raft.machine.revision = 42
    for needed, proposed in ((42, []), (43, [1])):
        followers.record_poll(model.ReadChanges(needed))
        setup.world.advance(3.0)
        assert setup.entry_sizes() == proposed
    maintenance.stop()


def test_lease_expiry_continues_until_none_are_due(setup: Setup) -> None:
    setup.raft.auto_complete = True
    maintenance, _ = start_maintenance(setup)
    setup.raft.machine.leases_due = 3
    setup.world.advance(1.1)
    assert setup.raft.machine.leases_due == 0
    requests = [item.request for batch in setup.raft.machine.batches for item in batch.items]
    assert requests == [model.ExpireLeases()] * 3
    maintenance.stop()


def test_follower_does_no_maintenance_and_failed_task_is_logged(setup: Setup) -> None:
    maintenance, log = start_maintenance(setup)
    setup.raft.machine.compaction = 42
    setup.raft.accepting = setup.raft.is_leader = False
    setup.world.advance(3.0)
    assert setup.raft.proposed == []
    setup.raft.accepting = setup.raft.is_leader = True
    setup.world.advance(1.0)
    _, done = setup.raft.proposed.pop()
    done(None, OutcomeUnknown("lost"))
    assert log.names() == ["maintenance_failed"]
    setup.world.advance(1.0)
    assert setup.entry_sizes() == [1], "the leader should retry"
    maintenance.stop()


def test_leader_raises_version_once_all_members_support_it(setup: Setup, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(versions, "VERSION", 3)
    monkeypatch.setattr(FakeMachine, "version", 2)
    monkeypatch.setattr(FakeStatus, "common_version", 0)
    maintenance, _ = start_maintenance(setup)
    setup.world.advance(2.0)
    assert setup.raft.proposed == [], "the version must not be raised until all members support it"
    assert not maintenance.is_raising_version
    monkeypatch.setattr(FakeStatus, "common_version", 4)
    setup.raft.is_leader = setup.raft.accepting = False
    setup.world.advance(2.0)
    assert setup.raft.proposed == [], "only the leader may raise the version"
    setup.raft.is_leader = setup.raft.accepting = True
    setup.world.advance(1.0)
    ((payload, done),) = setup.raft.proposed
    assert [item.request for item in codec.decode_batch(payload).items] == [model.RaiseVersion(3)]
    setup.world.advance(1.0)
    assert len(setup.raft.proposed) == 1, "only one proposal should be in flight"
    assert maintenance.is_raising_version
    monkeypatch.setattr(FakeMachine, "version", 3)
    done([codec.encode_result(model.DoneResult(0))], None)
    assert not maintenance.is_raising_version


@pytest.mark.parametrize(
    ("term", "common_version", "entry_versions"),
    [(1, 3, [3]), (2, 3, [2]), (1, 2, []), (1, 0, [])],
    ids=["new cluster", "existing cluster", "older member", "absent member"],
)
def test_new_leader_raises_version_immediately(
    setup: Setup, monkeypatch: pytest.MonkeyPatch, term: int, common_version: int, entry_versions: list[int]
) -> None:
    monkeypatch.setattr(versions, "VERSION", 3)
    monkeypatch.setattr(FakeMachine, "version", 2)
    monkeypatch.setattr(FakeStatus, "common_version", common_version)
    setup.raft.term = term
    setup.batcher.entry_version = 2
    maintenance, _ = start_maintenance(setup)

    maintenance.on_elected()
    setup.world.run_pending()
    assert [codec.decode_batch(payload).version for payload, _ in setup.raft.proposed] == entry_versions

    for _, done in setup.raft.proposed:
        done(None, OutcomeUnknown("lost"))
    assert setup.batcher.entry_version == 2, "a failed raise must not enable newer requests"
    maintenance.stop()
