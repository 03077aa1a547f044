"""How much of its log a node retains."""

from __future__ import annotations

import pytest

from kvstore.raft import flush
from tests.kvstore.raft.cluster import cluster_led_by


@pytest.mark.parametrize(("payload_bytes", "retained"), [(50, 117), (16_384, 4)])
def test_tail_counts_the_cost_of_each_entry(monkeypatch: pytest.MonkeyPatch, payload_bytes: int, retained: int) -> None:
    monkeypatch.setattr(flush, "LOG_TAIL_BYTES", 64 * 1024)
    cluster, leader = cluster_led_by("a")
    cluster.commit(*(f"{number:{payload_bytes}}" for number in range(2 * retained)))
    leader.storage.flusher.is_requested = True
    cluster.time.advance(1.0)
    assert len(cluster.wal("a").entries) == retained


def test_oversized_log_shrinks_after_a_restart_without_writes(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster, _ = cluster_led_by("a")
    cluster.commit(*range(100))
    cluster.machine("b").flush()
    cluster.crash("b")
    monkeypatch.setattr(flush, "LOG_TAIL_BYTES", 5_000)
    monkeypatch.setattr(flush, "MEMORY_BYTES_MAX", 20_000)
    cluster.start("b")
    cluster.until(lambda: len(cluster.wal("b").entries) == 10)
