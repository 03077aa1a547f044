"""A node's Prometheus metrics, collected at scrape time from counters that it already maintains."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any, Protocol

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily
from prometheus_client.registry import CollectorRegistry

from kvstore.protocol.alarms import ADVICE
from kvstore.server.components import Components
from kvstore.server.listeners.native import NativeStats
from kvstore.server.telemetry.reporter import Reporter
from kvstore.server.writes.quota import QUOTA
from kvstore.state.backup_notes import BACKUP_FAILED, BACKUP_LATE
from kvstore.system.pauses import LoopPauses
from kvstore.system.timing.meters import BUCKET_BOUNDS_S, Meter


class MetricsSource(Protocol):
    """The part of the node that metrics and health checks use. The first two attributes need `has_started`."""

    components: Components
    reporter: Reporter
    leader_changes: int

    def damage_alarms(self) -> tuple[str, ...]: ...

    def has_started(self) -> bool: ...

    def unavailable_reason(self) -> str: ...

    def certificate_expires_in_s(self) -> float | None: ...

    def listener_stats(self) -> NativeStats | None: ...


_ALARMS = (QUOTA, *ADVICE, BACKUP_FAILED, BACKUP_LATE)
STATISTICS = {
    "disk_free_bytes": "Free space on the file system of the data directory.",
    "disk_total_bytes": "Size of the file system of the data directory.",
    "memory_bytes": "Resident memory of the process. Linux only.",
    "quota_bytes": "Storage quota of this node, or 0 if unlimited.",
    "rocksdb_files": "Number of RocksDB table files.",
    "rocksdb_files_bytes": "Size of the table files, including obsolete ones that a backup is still reading.",
    "rocksdb_level0_files": "Flushed files awaiting compaction. Writes are slowed down at 20 or more.",
    "rocksdb_memtables_bytes": "Memory used by unflushed changes.",
    "rocksdb_cache_bytes": "Memory used by the block cache.",
    "rocksdb_pending_compaction_bytes": "Estimated bytes that compactions still have to rewrite.",
    "rocksdb_writes_slowed": "1 while RocksDB is slowing or stopping writes because compactions are behind.",
    "snapshots_sent_total": "Snapshots sent by this node and installed by a peer.",
    "snapshots_failed_total": "Snapshots that this node could not take or send.",
    "snapshots_installed_total": "Snapshots that this node installed.",
    "snapshots_sending": "Peers currently receiving a snapshot from this node.",
    "snapshot_received_bytes": "Bytes of the incoming snapshot received so far.",
    "snapshot_receiving_bytes": "Total size of the incoming snapshot.",
    "backup_age_seconds": "Age of the data in the newest backup. Absent if there is no backup.",
    "backup_failure_age_seconds": "Time since a backup last failed. Absent if none has.",
    "backup_follower_age_seconds": "Lag of the continuous backup (`kvstore backup --follow`). Absent if none has run.",
    "backup_revision": "Revision of the newest backup.",
    "rollback_timestamp_seconds": "When the backup noticed a rollback. Absent unless that was its last failure.",
}
_HISTOGRAM_HELP = {
    "commit": "Commit latency on the leader, from proposal to response.",
    "fsync": "Time to sync the log.",
    "apply": "Time spent applying committed entries per loop iteration.",
}


class NodeCollector:
    def __init__(self, node: MetricsSource, pauses: LoopPauses) -> None:
        self._node = node
        self._pauses = pauses

    def collect(self) -> Iterator[Any]:
        node = self._node
        knows_leader = node.has_started() and bool(node.reporter.status().leader)
        yield _gauge("kvstore_has_leader", "1 if this node knows the current leader.", knows_leader)
        alarms = node.reporter.status().alarms if node.has_started() else node.damage_alarms()
        active_alarms = {alarm.partition(":")[0] for alarm in alarms}
        yield _labelled("kvstore_alarm", "1 while the alarm is active.", ("alarm",),
                        [((alarm,), alarm in active_alarms) for alarm in _ALARMS])  # fmt: skip
        if not node.has_started():  # waiting for the cluster bootstrap or a repair
            return
        status = node.reporter.status()
        yield _labelled("kvstore_node", "The name, cluster and version of this node.", ("name", "cluster", "version"),
                        [((status.name, status.cluster_id, status.version), 1)])  # fmt: skip
        roles = ("leader", "follower", "candidate", "learner", "removed", "failed")
        yield _labelled("kvstore_role", "1 for this node's current role, otherwise 0.", ("role",),
                        [((role,), role == status.role) for role in roles])  # fmt: skip
        yield _gauge("kvstore_storage_failed", "1 if a disk failure is blocking writes.", bool(status.storage_error))
        yield _counter("kvstore_leader_changes", "Times this node gained or lost leadership.", node.leader_changes)
        for name, value in (
            ("term", status.term),
            ("commit_index", status.commit_index),
            ("applied_index", status.applied_index),
            ("last_index", status.last_index),
            ("durable_index", status.durable_index),
            ("revision", status.revision),
            ("cluster_version", status.cluster_version),
        ):
            yield _gauge(f"kvstore_{name}", f"The {name.replace('_', ' ')} of this node.", value)
        lags = [((peer.name,), max(0, status.last_index - peer.match_index)) for peer in status.peers]
        yield _labelled("kvstore_peer_lag_entries", "Replication lag in entries, by peer. Leader only.", ("peer",),
                        lags if status.role == "leader" else [])  # fmt: skip
        yield _labelled("kvstore_peer_connected", "1 if this node is connected to the peer.", ("peer",),
                        [((peer.name,), peer.connected) for peer in status.peers])  # fmt: skip
        batcher = node.components.batcher
        yield _counter("kvstore_proposed_entries", "Log entries that this node proposed.", batcher.proposed_entries)
        yield _counter("kvstore_proposed_requests", "Requests in the proposed log entries.", batcher.proposed_requests)
        for name, meter in node.reporter.latency_histograms().items():
            yield _histogram(f"kvstore_{name}_seconds", _HISTOGRAM_HELP[name], meter)
        yield _histogram("kvstore_loop_pause_seconds", "Event loop pauses of 10 ms or more.", self._pauses.lengths)
        totals = [((cause,), total_s) for cause, total_s in self._pauses.by_cause_s.items()]
        yield _labelled("kvstore_loop_paused_seconds", "Total event loop pause time, by cause.", ("cause",), totals,
                        CounterMetricFamily)  # fmt: skip
        yield _labelled("kvstore_waiting", "Pending requests or entries, by queue.", ("queue",),
                        [((queue,), depth) for queue, depth in node.reporter.queue_lengths().items()])  # fmt: skip
        by_key = node.reporter.time_by_key().items()
        yield _labelled("kvstore_key_busy_seconds", "Processing time used by an access key.", ("key",),
                        [((key,), used_s) for key, (used_s, _) in by_key], CounterMetricFamily)  # fmt: skip
        yield _labelled("kvstore_key_held_seconds", "Time spent throttled, by access key.", ("key",),
                        [((key,), waited_s) for key, (_, waited_s) in by_key], CounterMetricFamily)  # fmt: skip
        watches = node.components.watches
        yield _gauge("kvstore_watches", "Watches on this node.", watches.count)
        yield _gauge("kvstore_watches_lagging", "Watches that are behind or paused.", watches.lagging)
        state = node.components.machine.describe(False)
        sizes = [((kind,), int(state[f"{kind}_bytes"])) for kind in ("records", "history")]
        yield _labelled("kvstore_size_bytes", "Size of the records and of the retained history.", ("of",), sizes)
        for name, help_text in (
            ("sessions", "Number of open sessions."),
            ("leases", "Number of active leases."),
            ("compacted_revision", "Last compacted revision."),
        ):
            yield _gauge(f"kvstore_{name}", help_text, int(state[name]))
        for name, number in node.reporter.statistics().items():
            yield (_counter if name.endswith("_total") else _gauge)(f"kvstore_{name}", STATISTICS[name], number)
        expires_in_s = node.certificate_expires_in_s()
        if expires_in_s is not None:
            yield _gauge(
                "kvstore_certificate_expiry_seconds",
                "Time until this node's certificate or one of its CAs expires.",
                expires_in_s,
            )
        stats = node.listener_stats()
        if stats is not None:
            yield from _listener_metrics(stats)


def _listener_metrics(stats: NativeStats) -> Iterator[Any]:
    yield _gauge("kvstore_connections", "Open client connections.", stats.connections)
    yield _gauge("kvstore_connections_plain", "Open client connections without TLS.", stats.plain)
    yield _counter("kvstore_connections_accepted", "Accepted connections.", stats.accepted)
    yield _counter("kvstore_connections_refused_full", "Connections closed because of the connection limit.",
                   stats.refused_full)  # fmt: skip
    yield _counter("kvstore_connections_throttled", "Times a connection hit the rate limit.",
                   stats.throttled)  # fmt: skip
    yield _counter("kvstore_connections_closed_slow", "Connections closed for reading too slowly.",
                   stats.closed_slow)  # fmt: skip
    responses = [((kind, outcome), count) for kind, outcome, count in stats.responses]
    yield _labelled("kvstore_requests", "Completed requests, by kind and outcome.", ("kind", "outcome"), responses,
                    CounterMetricFamily)  # fmt: skip
    yield _labelled("kvstore_refused_input", "Connections closed for invalid input, by reason.", ("reason",),
                    [((reason,), count) for reason, count in stats.invalid_input], CounterMetricFamily)  # fmt: skip


def create_registry(node: MetricsSource, pauses: LoopPauses) -> CollectorRegistry:
    registry = CollectorRegistry(auto_describe=False)
    registry.register(NodeCollector(node, pauses))
    return registry


def _gauge(name: str, help_text: str, value: float) -> GaugeMetricFamily:
    return GaugeMetricFamily(name, help_text, value=float(value))


def _counter(name: str, help_text: str, value: float) -> CounterMetricFamily:
    return CounterMetricFamily(name, help_text, value=float(value))


def _labelled(
    name: str,
    help_text: str,
    labels: tuple[str, ...],
    values: Iterable[tuple[tuple[str, ...], float]],
    kind: type[GaugeMetricFamily | CounterMetricFamily] = GaugeMetricFamily,
) -> GaugeMetricFamily | CounterMetricFamily:
    family = kind(name, help_text, labels=labels)
    for label_values, value in values:
        family.add_metric(label_values, float(value))
    return family


def _histogram(name: str, help_text: str, meter: Meter) -> HistogramMetricFamily:
    buckets: list[tuple[str, float]] = []
    cumulative = 0
    for bound, count in zip((*map(str, BUCKET_BOUNDS_S), "+Inf"), meter.counts, strict=True):
        cumulative += count
        buckets.append((bound, cumulative))
    return HistogramMetricFamily(name, help_text, buckets=buckets, sum_value=meter.total_s)
