"""The parts of a server that work on one `RaftNode` and its state machine, and that react to its events.

A node creates them anew whenever it reopens its log and state.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from itertools import pairwise
from typing import cast

from kvstore.protocol import codec, model
from kvstore.raft.node import RaftNode
from kvstore.server.access.admin_keys import AdminKeys
from kvstore.server.access.authentication import Authenticator
from kvstore.server.listeners.relay import Relay
from kvstore.server.options import ServerOptions
from kvstore.server.reads.reads import Reads
from kvstore.server.reads.watch import WatchHub
from kvstore.server.requests.replies import (
    ClientConnection,
    Reply,
    failure_response,
    not_leader_error,
    shutdown_error,
)
from kvstore.server.requests.slow_requests import SlowRequests
from kvstore.server.scrub import Scrub
from kvstore.server.writes.admission_control import AdmissionControl
from kvstore.server.writes.batcher import Batcher
from kvstore.server.writes.intents import WriteIntents
from kvstore.server.writes.log_clock import LogClock
from kvstore.server.writes.maintenance import Maintenance
from kvstore.server.writes.quota import Quota
from kvstore.server.writes.read_only import ReadOnlyWrites
from kvstore.shares import TimeShares
from kvstore.state.access.keys import Access
from kvstore.state.machine import Machine
from kvstore.system.env import Environment, Log


class Components:
    """Creates the components, and keeps them informed of applied entries and of changes of leadership.

    `access` holds the keys against which connections and watches were last authorised. When they change,
    `on_access_changed(has_changed_keys)` is called, with False if only the revoked certificates differ. `handle`
    receives relayed requests, and `report(credential_id)` answers a `Report` request.
    """

    def __init__(
        self,
        options: ServerOptions,
        env: Environment,
        raft: RaftNode,
        log: Log,
        time: TimeShares,
        slow_requests: SlowRequests,
        *,
        access: Access,
        counts_downtime: bool,
        handle: Callable[[codec.ClientFrame, Reply, ClientConnection | None], None],
        report: Callable[[int], model.NodeReport],
        set_backpressure: Callable[[bool], None],
        on_access_changed: Callable[[bool], None],
    ) -> None:
        self._admin_key = options.admin_key
        self._log = log
        self._on_access_changed = on_access_changed
        self.raft = raft
        self.machine = machine = cast(Machine, raft.machine)
        self.time = time
        self.access = access
        failure = partial(failure_response, raft)
        self.log_clock = LogClock(env.clock, machine.log_time_ms, machine.stamped_index)
        self.log_clock.counts_downtime = counts_downtime
        self._command_clock = machine.extension.clock(env.clock.monotonic, raft.clocks.real_time)
        self._command_clock.observe(machine.command_time)
        self.batcher = Batcher(
            env,
            raft,
            machine.proposed,
            self.log_clock,
            self._command_clock,
            failure,
            set_backpressure,
            slow_requests,
            time,
        )
        self.admission = AdmissionControl(env, raft, machine, self.batcher, failure)
        self.reads = Reads(
            env,
            raft,
            machine,
            failure,
            self.log_clock.now_ms,
            self._command_clock.now_ms,
            report,
            slow_requests,
            time,
            options.cluster_id,
        )
        self.read_only = ReadOnlyWrites(machine, self.reads, self.batcher)
        self.intents = WriteIntents(env, machine, self.batcher, failure)
        self.watches = WatchHub(env, raft, machine, failure, time)
        self.relay = Relay(env, raft, options.name, lambda: machine.access, handle, failure, time)
        self.authenticator = Authenticator(env, raft, machine, needs_key=lambda: self._first_key() is not None)
        admin_keys = AdminKeys(
            env.files,
            env.clock,
            log,
            options.data_dir,
            lambda: None if self.is_catching_up else self._first_key(),  # the state may only appear to be empty
        )
        self.maintenance = Maintenance(
            env, raft, machine, self.log_clock, self.batcher, log, admin_keys, self.reads.followers
        )
        self._scrub = Scrub(env, raft, machine, log)
        self.quota = Quota(options.quota_bytes, machine, log)
        self.quota.update_alarm()
        self.batcher.entry_version = machine.version
        raft.on_applied = self.on_applied
        raft.on_entry = self._charge_entry

    def start(self) -> None:
        self.watches.start()
        self.maintenance.start()
        self._scrub.start()

    def stop_background_work(self) -> None:
        """Stop everything that the node does unasked, and close the watches. Requests in flight can still complete."""
        self.maintenance.stop()
        self._scrub.stop()
        self.watches.stop()
        self.intents.release_all(shutdown_error())

    def stop_reads_and_relay(self) -> None:
        self.reads.stop()
        self.relay.stop()

    @property
    def is_catching_up(self) -> bool:
        """Whether entries committed in earlier terms may still be unapplied."""
        return self.machine.applied_term != self.raft.term

    def _first_key(self) -> model.SetAccess | None:
        """Return the request that creates the first access key, or None if a cluster without keys may stay open.

        Our deployments always name an admin certificate, which must not lock clients out of a cluster that is in use.
        """
        key = self._admin_key
        return key if key is not None and (key.secret or not self.machine.revision) else None

    # --- Raft callbacks -----------------------------------------------------------------------------------------------

    def on_leadership(self, is_leader: bool) -> None:
        self.log_clock.observe(self.machine.log_time_ms, self.machine.stamped_index)
        self.log_clock.discard_own_stamps()
        self.log_clock.is_catching_up = is_leader and self.machine.applied_term != self.raft.term
        self._command_clock.leadership_changed()
        if is_leader:
            self.reads.followers.on_elected()
            self.maintenance.on_elected()
        else:
            self.intents.release_all(not_leader_error(self.raft))
        self.batcher.leadership_changed(is_leader)

    def _charge_entry(self, seconds: float, now: float) -> None:
        """Split the time spent applying an entry among its access keys, in proportion to their counted work.

        Followers do this too, so that they know which keys are active and have the usage at hand if they become leader.
        """
        charged_work = self.machine.applier.charged_work
        if len(charged_work) == 1:
            self.time.charge_entry(charged_work[0][0], seconds, now)
        elif charged_work:
            for (cpu_account, from_us), (_, to_us) in pairwise(charged_work):
                self.time.charge_entry(cpu_account, seconds * (to_us - from_us) / charged_work[-1][1], now)

    def on_applied(self) -> None:
        machine = self.machine
        raft = self.raft
        if machine.log_time_ms:
            self.log_clock.observe(machine.log_time_ms, machine.stamped_index)
        elif raft.is_leader and machine.applied_term == raft.term:
            self.log_clock.mark_empty()
        if self.log_clock.is_catching_up and machine.applied_term == raft.term:
            self.log_clock.finish_catching_up(machine.extension.wall_ms(machine.command_time))
        self._command_clock.observe(machine.command_time)
        if machine.access is not self.access:
            self._access_changed(machine.access)
        self.reads.applied()
        self.watches.applied()
        self.quota.update_alarm()
        self.batcher.entry_version = max(self.batcher.entry_version, machine.version)

    def _access_changed(self, access: Access) -> None:
        """Close the connections and watches of clients that have lost their access."""
        changed_keys = access.changed_since(self.access)
        self.access = access
        if changed_keys:
            self._log.info("access_changed", keys=changed_keys, index=self.machine.applied_index)
        self._on_access_changed(bool(changed_keys))
        if changed_keys:
            self.watches.access_changed()
