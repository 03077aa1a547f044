"""Snapshots between complete nodes: rejected and slow transfers, and log retention."""

from __future__ import annotations

import errno

import pytest

from kvstore.protocol.errors import KvError, StartupError
from kvstore.raft.log.record_format import decode_payload
from kvstore.raft.model.fsm import Checkpoint
from kvstore.raft.node import RaftNode
from kvstore.raft.replicas import LOG_MARGIN_BYTES, SNAPSHOT_BACKOFF_S
from tests.kvstore.raft.cluster import Cluster, cluster_led_by
from tests.kvstore.raft.fixtures import Outcome


def cluster_with_lagging_node() -> tuple[Cluster, RaftNode, RaftNode]:
    """Return the cluster, its leader a, and node c, which has just restarted and needs a snapshot."""
    cluster, leader = cluster_led_by("a")
    cluster.crash_and_compact_others("c")
    (node,) = cluster.start("c")
    return cluster, leader, node


def test_rejected_snapshot_is_not_retried_on_every_heartbeat(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each snapshot costs the leader a flush and a checkpoint."""
    cluster, leader, node = cluster_with_lagging_node()
    term = leader.term
    checkpoint_paths = []
    checkpoint = leader.machine.checkpoint

    def recording_checkpoint(path: str) -> Checkpoint:
        checkpoint_paths.append(path)
        return checkpoint(path)

    def no_space(*_args: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(leader.machine, "checkpoint", recording_checkpoint)
    with monkeypatch.context() as patch:
        patch.setattr(node.snapshots.receiver, "_prepare", no_space)
        cluster.time.advance(4 * SNAPSHOT_BACKOFF_S)
        assert 2 <= len(checkpoint_paths) <= 5
        assert leader.status().alarms == ("snapshot_failed:c",)
    assert (leader.is_leader, leader.term) == (True, term)  # c still hears from the leader, so it does not campaign
    assert node.failure is None
    cluster.until(lambda: node.machine.applied_index == leader.machine.applied_index, within_s=2 * SNAPSHOT_BACKOFF_S)
    cluster.until(lambda: not leader.status().alarms)


@pytest.mark.parametrize("log_bytes_max", [LOG_MARGIN_BYTES, 0])
def test_flush_after_snapshot_retains_log_for_peer_up_to_limit(
    monkeypatch: pytest.MonkeyPatch, log_bytes_max: int
) -> None:
    """The leader retains the entries that follow a snapshot. If they exceed the limit, the peer needs another."""
    monkeypatch.setattr("kvstore.raft.flush.LOG_TAIL_BYTES", 0)
    monkeypatch.setattr("kvstore.raft.replicas.LOG_MARGIN_BYTES", log_bytes_max)
    monkeypatch.setattr("kvstore.raft.replicas.LOG_TO_SNAPSHOT_RATIO_MAX", 0)
    cluster, leader, node = cluster_with_lagging_node()
    on_sent = leader._driver.replicas._on_snapshot_sent
    snapshots = []

    def delayed_on_sent(peer: str, error: KvError | None, checkpoint: Checkpoint | None) -> None:
        assert error is None
        snapshots.append(checkpoint)
        if len(snapshots) > 1:
            on_sent(peer, error, checkpoint)
            return

        def finish_and_flush() -> None:
            on_sent(peer, None, checkpoint)
            leader.storage.flusher._on_flush_done(leader.machine.flush(), None)

        for number in range(100, 110):
            cluster.propose(leader, number)
        leader.propose(b"the last before the flush", lambda _result, _error: cluster.time.call_soon(finish_and_flush))

    monkeypatch.setattr(leader._driver.replicas, "_on_snapshot_sent", delayed_on_sent)
    cluster.until(
        lambda: node.machine.applied_index == leader.machine.applied_index > 30, within_s=4 * SNAPSHOT_BACKOFF_S
    )
    assert cluster.machine("c").payloads == cluster.machine("a").payloads
    cluster.time.advance(0.5)
    assert len(snapshots) == (1 if log_bytes_max else 2)
    leader.storage.flusher._on_flush_done(leader.machine.flush(), None)
    assert cluster.wal("a").first_index == leader.machine.applied_index, "the log should no longer be retained"


def cluster_with_slow_link(monkeypatch: pytest.MonkeyPatch, write_ratio: float) -> tuple[Cluster, list[int]]:
    """Return a cluster in which c needs a 200 kB snapshot, and a list that records the index of each snapshot sent.

    Snapshots travel at 100 kB/s. During the first, writes arrive at `write_ratio` times that rate, and the leader
    flushes often.
    """
    monkeypatch.setattr("kvstore.raft.flush.LOG_TAIL_BYTES", 0)
    monkeypatch.setattr("kvstore.raft.replicas.LOG_MARGIN_BYTES", 10_000)
    monkeypatch.setattr("kvstore.raft.log.wal.MEMORY_BYTES_MAX", 10_000)
    cluster, leader = cluster_led_by("a")
    cluster.commit("x" * 200_000)
    cluster.crash_and_compact_others("c")
    cluster.machine("a").flush_every = 2
    on_sent = leader._driver.replicas._on_snapshot_sent
    snapshots = []

    def delayed_on_sent(peer: str, error: KvError | None, checkpoint: Checkpoint | None) -> None:
        assert checkpoint is not None
        snapshots.append(checkpoint.index)
        for step in range(20 if len(snapshots) == 1 else 0):
            cluster.time.call_later(step / 10, cluster.propose, leader, f"{step:{int(10_000 * write_ratio)}}")
        cluster.time.call_later(2.0, on_sent, peer, error, checkpoint)

    monkeypatch.setattr(leader._driver.replicas, "_on_snapshot_sent", delayed_on_sent)
    return cluster, snapshots


def test_one_snapshot_suffices_if_link_is_faster_than_writes(monkeypatch: pytest.MonkeyPatch) -> None:
    """The retained log may grow in proportion to the snapshot, but only on disk, and it shrinks afterwards."""
    cluster, snapshots = cluster_with_slow_link(monkeypatch, 0.9)
    leader = cluster.nodes["a"]
    wal = cluster.wal("a")
    send = leader.snapshots.send
    # Keep the snapshot in flight for at least one heartbeat.
    monkeypatch.setattr(leader.snapshots, "send", lambda *args: (send(*args), leader.snapshots._limiter.consume(2**24)))
    cluster.start("c")
    cluster.until(lambda: wal.size_bytes > 150_000)
    assert sum(len(payload) for payload, _, _ in wal.entries if isinstance(payload, bytes)) < 50_000
    cluster.time.advance(3.0)
    assert cluster.machine("c").payloads == cluster.machine("a").payloads
    assert (len(snapshots), leader.status().alarms) == (1, ())
    assert wal.size_bytes < 50_000


def test_disk_reads_per_iteration_are_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise a log of small entries would block the leader's event loop for half a second at a time."""
    monkeypatch.setattr("kvstore.raft.log.wal.MEMORY_BYTES_MAX", 0)
    monkeypatch.setattr("kvstore.raft.log.wal.LOAD_BATCH_MAX", 4)
    cluster = Cluster()
    cluster.start("a", "b")
    leader = cluster.make_leader("a")
    wal = cluster.wal("a")
    for number in range(30):
        cluster.commit(str(number))
    wal.unload_before(leader.machine.applied_index)
    read_counts = [0]
    end_iteration = leader._driver._outbox.end_iteration

    def counting_decode(seed: int, record: bytes, position: int) -> bytes | None:
        read_counts[-1] += 1
        return decode_payload(seed, record, position)

    monkeypatch.setattr("kvstore.raft.log.wal.decode_payload", counting_decode)
    monkeypatch.setattr(leader._driver._outbox, "end_iteration", lambda: (end_iteration(), read_counts.append(0)))
    cluster.start("c")
    cluster.until(lambda: cluster.machine("c").payloads == cluster.machine("a").payloads)
    assert max(read_counts) == 4


def test_slow_link_raises_alarm_and_log_stays_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster, snapshots = cluster_with_slow_link(monkeypatch, 3.0)
    leader = cluster.nodes["a"]
    cluster.start("c")
    cluster.until(lambda: leader.status().alarms == ("follower_too_slow:c",))
    assert cluster.has_logged("a", "peer cannot catch up")
    assert cluster.wal("a").size_bytes < 400_000
    cluster.until(lambda: not leader.status().alarms, within_s=20.0)  # the writes have stopped
    assert len(snapshots) == 2


def test_node_stops_if_snapshot_cannot_be_restored(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise it would keep running without a state, unable to serve requests."""
    cluster, leader, node = cluster_with_lagging_node()
    fatal_errors: list[KvError] = []
    node.on_fatal = fatal_errors.append

    def failing_restore(_path: str) -> None:
        raise StartupError("the state is damaged", code="state_damaged")

    monkeypatch.setattr(node.machine, "restore", failing_restore)
    cluster.until(lambda: node.failure is not None)
    assert [error.code for error in fatal_errors] == ["state_damaged"]
    assert node.status().role == "failed"
    cluster.until(lambda: not leader._driver.replicas._receiving, within_s=60.0)
    assert cluster.leader is leader
    # After a restart it has its old state, and receives the snapshot again.
    cluster.crash("c")
    (node,) = cluster.start("c")
    cluster.until(lambda: node.machine.applied_index == leader.machine.applied_index, within_s=2 * SNAPSHOT_BACKOFF_S)
    assert cluster.machine("c").payloads == cluster.machine("a").payloads


def test_snapshot_is_not_installed_if_its_sender_is_no_longer_a_voter() -> None:
    cluster, leader = cluster_led_by("a")
    outcome = Outcome()
    checkpoint = Checkpoint(100, leader.term, leader.machine.members)
    cluster.nodes["b"].snapshots.receiver.handler.snapshot_received(
        "removed", checkpoint, "/data/state/state-1", outcome
    )
    assert outcome.error is not None
    assert outcome.error.code == "not_voter"
    assert not cluster.has_logged("b", "installing a snapshot")
