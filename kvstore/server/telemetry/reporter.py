"""Describes a running node: its status for clients, its report for the console, and the values of its metrics."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

from kvstore.protocol import model
from kvstore.server.components import Components
from kvstore.server.listeners.certificate import NodeCertificate
from kvstore.server.listeners.native import NativeStats
from kvstore.server.options import ServerOptions
from kvstore.server.requests.replies import (
    leader_address,
)
from kvstore.server.requests.slow_requests import SlowRequests
from kvstore.server.telemetry.recent_logs import RecentEvents
from kvstore.server.writes.quota import QUOTA
from kvstore.shares import keep_alive_account
from kvstore.state.backup_notes import BACKUP_FAILED
from kvstore.system.env import Environment
from kvstore.system.timing.meters import Meter


class Reporter:
    def __init__(
        self,
        options: ServerOptions,
        env: Environment,
        components: Components,
        certificate: NodeCertificate | None,
        events: RecentEvents,
        slow_requests: SlowRequests,
        listener_stats: Callable[[], NativeStats | None],
    ) -> None:
        self._options = options
        self._env = env
        self._components = components
        self._certificate = certificate
        self._events = events
        self._slow_requests = slow_requests
        self._listener_stats = listener_stats

    def status(self, *, digest: bool = False) -> model.NodeStatus:
        """Return the node's status. With `digest`, this hashes the whole state and may yield to the event loop."""
        raft = self._components.raft
        machine = self._components.machine
        status = raft.status()
        now_ms = self._env.clock.wall_ms()
        alarms = ((QUOTA,) if self._components.quota.exceeded else ()) + status.alarms + machine.backups.alarms(now_ms)
        if self._certificate is not None:
            alarms += self._certificate.alarms()
        return model.NodeStatus(
            name=self._options.name,
            cluster_id=self._options.cluster_id,
            role=status.role,
            leader=raft.leader,
            leader_client_address=leader_address(raft),
            term=status.term,
            commit_index=status.commit_index,
            applied_index=status.applied_index,
            last_index=status.last_index,
            durable_index=status.durable_index,
            revision=machine.revision,
            members=raft.members,
            peers=tuple(status.peers),
            storage_error=status.storage_error,
            version=self._options.version,
            digest=machine.digest() if digest else "",
            alarms=alarms,
            size_bytes=machine.state.size_bytes,
            cluster_version=machine.version,
            node_id=raft.node_id,
            tls="off" if self._env.tls is None else "optional" if self._env.tls.accepts_plain else "required",
            relays=self._components.relay.is_ready,
            clock_ms=now_ms,
            ancestors=self._options.ancestors,
            behind=status.behind,
            leapt_ms=machine.extension.leapt_ms(machine.command_time, now_ms - self._components.log_clock.now_ms()),
        )

    def report(self, credential_id: int) -> model.NodeReport:
        """Build the report for an authenticated client. Only admins see events, which reveal addresses and keys."""
        machine = self._components.machine
        now_ms = self._env.clock.wall_ms()
        state = machine.describe(False)
        permissions = machine.access.rights(credential_id)
        assert permissions is not None, "the read should already have been rejected"
        values = self.statistics() | {"watches": self._components.watches.count}
        values |= {name: int(state[name]) for name in ("records_bytes", "history_bytes", "sessions", "leases")}
        for name, meter in (
            ("commit", self._components.batcher.commit_times),
            ("fsync", self._components.raft.storage.sync_times),
        ):
            values |= {f"{name}s_total": sum(meter.counts), f"{name}_seconds_total": meter.total_s}
        if (stats := self._listener_stats()) is not None:
            values["connections"] = stats.connections
            for kind in ("read", "write"):
                values[f"{kind}s_total"] = sum(
                    count for response_kind, _, count in stats.responses if response_kind == kind
                )
        show_backup_problem = permissions.reads.contains(b"", b"") and BACKUP_FAILED in machine.backups.alarms(now_ms)
        return model.NodeReport(
            name=self._options.name,
            clock_ms=now_ms,
            statistics=values,
            is_admin=permissions.is_admin,
            events=tuple(self._events.events) if permissions.is_admin else (),
            slowest=self._slow_requests.visible_to(credential_id),
            backup_problem=machine.backups.problem if show_backup_problem else "",
            readable=permissions.reads.prefixes,
        )

    def statistics(self) -> dict[str, float]:
        """Return the values for `metrics.STATISTICS`, omitting any that are unavailable."""
        values: dict[str, float] = {
            "quota_bytes": self._options.quota_bytes,
            **self._components.raft.snapshots.statistics(),
        }
        values |= self._components.machine.backups.statistics(self._env.clock.wall_ms())
        if (memory_bytes := self._env.resident_bytes()) is not None:
            values["memory_bytes"] = memory_bytes
        # If the disk has failed, still report the other values. The error itself appears in the status.
        with suppress(OSError):
            values["disk_free_bytes"], values["disk_total_bytes"] = self._env.files.space(self._options.data_dir)
        with suppress(OSError):
            values |= self._components.machine.state.storage.statistics()
        return values

    def queue_lengths(self) -> dict[str, int]:
        batcher = self._components.batcher
        return {
            "writes": batcher.waiting,
            "entries_in_flight": batcher.in_flight,
            "reads": self._components.reads.waiting,
            "relayed": self._components.relay.waiting,
        }

    def latency_histograms(self) -> dict[str, Meter]:
        raft = self._components.raft
        return {
            "commit": self._components.batcher.commit_times,
            "fsync": raft.storage.sync_times,
            "apply": raft.applier.times,
        }

    def time_by_key(self) -> dict[str, tuple[float, float]]:
        """Return the seconds used and the seconds spent waiting, by access key name."""
        balances = self._components.time.balances
        times = {}
        for name, key in self._components.access.by_name.items():
            if key_balances := [
                balances[number] for number in (key.number, keep_alive_account(key.number)) if number in balances
            ]:
                times[name] = (
                    sum(balance.used_s for balance in key_balances),
                    sum(balance.waited_s for balance in key_balances),
                )
        return times
