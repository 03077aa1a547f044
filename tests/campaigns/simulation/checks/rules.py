"""Invariants that must hold after every step of a simulated cluster. Each has a test proving that it can fail.

`World` calls `Checks` when a process starts (`on_boot`), after each of its callbacks (`observe`), when it exits
(`on_crash`), and at the end of the run (`at_end`). A `Violation` is raised from those calls, never from a hook.

The checks determine durability and the configuration independently instead of trusting the node.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from kvstore.raft.log.storage_failure import DiskUnresponsive, StateDamaged
from kvstore.raft.node import RaftNode
from tests.campaigns.simulation.checks import conduct
from tests.campaigns.simulation.checks.conduct import ConductMonitor
from tests.campaigns.simulation.checks.disk_log import DurableLog
from tests.campaigns.simulation.checks.ledger import (
    InvariantViolation,
    Ledger,
    describe_members,
    describe_payload,
    short_repr,
)
from tests.campaigns.simulation.checks.process import ProcessMonitor
from tests.campaigns.simulation.checks.redis_time import RedisTimeCheck
from tests.campaigns.simulation.checks.responses import ExactlyOnceCheck
from tests.campaigns.simulation.report.outcome import Violation

if TYPE_CHECKING:
    from kvstore.protocol.errors import KvError
    from kvstore.raft.model.members import Configuration
    from tests.campaigns.simulation.cluster.machine import Machine
    from tests.campaigns.simulation.cluster.world import World

RULES = {
    "election safety": "a term has at most one leader, elected by the votes of a majority",
    "one vote": (
        "a node, identified by the id on its disk, votes for at most one candidate per term, even across restarts"
    ),
    "terms": "a node's term never decreases",
    "log matching": (
        "entries with the same index and term have the same payload and predecessors on every node; each is created "
        "once, by the leader of its term"
    ),
    "leader append-only": "a leader never truncates its log",
    "leader completeness": (
        "a leader holds all committed entries; a node never votes for a candidate whose log is behind its own"
    ),
    "no needless truncation": "entries that match the leader's log or a snapshot are not removed",
    "commit safety": (
        "a committed entry stays committed; a leader counts acknowledgements only for entries of its own term; no "
        "node regards an entry as committed before a leader has committed it"
    ),
    "commit durability": "at the moment of a commit, the entry is on the disks of a majority of the voters",
    "promises are durable": "votes, terms and acknowledgements are synced before they are sent",
    "acknowledged is proven": (
        "a node acknowledges only entries that match its leader's; the match index of a peer in the leader's term is "
        "on that peer's disk"
    ),
    "nothing durable is lost": "after a restart a node has the term, the vote and the entries that were on its disk",
    "state machine safety": "a node applies or installs only committed entries, unchanged",
    "replicas equal": (
        "an entry has the same results on every node; after the same entry, all nodes have the same state"
    ),
    "exactly once": "each request in a session executes once; a retry gets the same response",
    "log time": "log time never decreases, and runs at most 2 % ahead of real time, regardless of clock errors",
    "redis time": (
        "Redis time never decreases; with at most one wrong clock, it is not ahead of real time, and lags by no more "
        "than its stated uncertainty"
    ),
    "responses": "each response matches its request; a definitively rejected request is never executed",
    "linearizable reads": "a read sees everything that was acknowledged before it started",
    "configuration": (
        "a node and its engine use the latest configuration in its log; changes happen one at a time, and add or "
        "remove at most one voter; a node that joined has no vote in a configuration that lacks its id"
    ),
    "one identity": (
        "all initial members get the same cluster id; a node with an empty disk never gets it, and bootstraps a new "
        "cluster only if all initial members are empty; nodes of different clusters never connect"
    ),
    "node stopped": "a node stops only because of an injected fault, or because it was removed",
    "whole at the end": "after healing, every member has applied the same entries, including all acknowledged ones",
    **conduct.RULES,
}

# Entries between state digests. With a thousand records, this costs a few microseconds per entry.
DIGEST_INTERVAL_ENTRIES = 128
_REMOVED_CODE = "removed_from_cluster"


class Checks:
    def __init__(self, world: World) -> None:
        self.world = world
        self.ledger = Ledger(world.counts)
        self.responses = ExactlyOnceCheck()
        self.redis_time = RedisTimeCheck(world)
        self.monitors: dict[str, ProcessMonitor] = {}  # by machine name, including exited processes
        self._disks: dict[str, DurableLog] = {}  # by node id
        self._newest_ids: dict[str, str] = {}  # name -> node id of the newest node with that name
        self._next_digest_index = DIGEST_INTERVAL_ENTRIES
        self._violation: Violation | None = None

    # --- called by the world ------------------------------------------------------------------------------------------

    def on_boot(self, machine: Machine) -> None:
        """Start monitoring a node that has booted or reopened its storage. Safe to call late or repeatedly."""
        monitor = self.monitors.get(machine.name)
        if machine.node is None or (monitor is not None and monitor.raft is machine.node.raft):
            return
        if monitor is not None and monitor.alive:
            self._detach(monitor)
        raft: Any = machine.node.raft
        assert isinstance(raft, RaftNode)
        name = raft.config.name
        node_id = raft.node_id
        disk = self._disks.get(node_id)
        if disk is None:
            disk = DurableLog(machine.files, f"{raft._data_dir}/wal", name, node_id, self._check_disk_entry)
            self._disks[node_id] = disk
        disk.is_frozen = False
        self._newest_ids[name] = node_id
        monitor = self.monitors[machine.name] = ProcessMonitor(self, machine, machine.node, raft, disk)
        try:
            monitor.start()
            ConductMonitor(monitor)
        except InvariantViolation as violation:
            self.record_violation(violation)
        self._raise_pending()

    def observe(self, machine: Machine) -> None:
        """Check a machine after one of its callbacks, and raise any pending violation."""
        if self._violation is not None:
            raise self._violation
        monitor = self.monitors.get(machine.name)
        if machine.node is None:
            return
        if monitor is None or monitor.raft is not machine.node.raft:
            self.on_boot(machine)
            monitor = self.monitors[machine.name]
        raft = monitor.raft
        if raft.failure is not monitor.checked_failure:
            self._check_failure(monitor)
        if (
            raft.peers.members is not monitor.checked_members
            or monitor.core._SyncObj__otherNodes is not monitor.checked_voters
        ):
            try:
                monitor.check_members()
            except InvariantViolation as violation:
                self.record_violation(violation)
            self._raise_pending()

    def on_crash(self, machine: Machine) -> None:
        """Stop monitoring a process that has exited. Its disk must be as the process left it."""
        monitor = self.monitors.get(machine.name)
        if monitor is not None and monitor.alive:
            self._detach(monitor)
        self._raise_pending()

    def at_end(self) -> None:
        """Run the final checks, once the cluster is healed and idle."""
        self._raise_pending()
        try:
            self._check_end()
        except InvariantViolation as violation:
            self.record_violation(violation)
        self._raise_pending()

    def is_in_last_batch(self, machine: Machine, path: str, offset_bytes: int) -> bool:
        """Return whether the node would mistake damage at this offset for a torn tail. The machine must be down."""
        monitor = self.monitors.get(machine.name)
        return monitor is not None and monitor.disk.is_in_last_batch(path, offset_bytes)

    def uncommitted_configurations(self) -> list[Configuration]:
        """Return the uncommitted configurations on the disks of all nodes, running or not."""
        configurations: list[Configuration] = []
        try:
            for node_id in self._newest_ids.values():
                configurations += self._disks[node_id].configurations_after(self.ledger.configuration_index)
        except InvariantViolation as violation:
            self.record_violation(violation)
        self._raise_pending()
        return configurations

    # --- called by monitors -------------------------------------------------------------------------------------------

    def record_violation(self, violation: InvariantViolation) -> None:
        """Record the first violation, to be raised after the node's current callback returns."""
        if self._violation is None:
            message = "\n".join(
                [
                    violation.message,
                    *self._describe_entries(violation.indexes),
                    *self._describe_nodes(violation.indexes),
                ]
            )
            self._violation = Violation(violation.rule, message)

    def leader_of(self, term: int) -> ProcessMonitor | None:
        for monitor in self.monitors.values():
            if (
                monitor.alive
                and monitor.leader_term == term
                and monitor.engine.is_leader
                and monitor.engine.term == term
            ):
                return monitor
        return None

    def monitor_of(self, name: str) -> ProcessMonitor | None:
        for monitor in self.monitors.values():
            if monitor.alive and monitor.name == name:
                return monitor
        return None

    def disk_of(self, name: str, node_id: str) -> DurableLog | None:
        return self._disks.get(node_id or self._newest_ids.get(name, ""))

    def newest_id(self, name: str) -> str:
        return self._newest_ids.get(name, "")

    def check_later_leaders(self, leader: ProcessMonitor, index: int) -> None:
        """Check that leaders of later terms already hold an entry that has just been committed."""
        term = self.ledger.committed[index]
        for monitor in self.monitors.values():
            if monitor.alive and monitor.leader_term > leader.leader_term and monitor.engine.is_leader:
                log_term = monitor.wal.term_at(index)
                if log_term != term and index >= monitor.wal.first_index:
                    message = (
                        f"{leader.name} commits entry {index} of term {term}; {monitor.name}, leader of the later term"
                    )
                    message = f"{message} {monitor.leader_term}, has an entry of term {log_term} there"
                    raise InvariantViolation("leader completeness", message, index)

    def is_digest_due(self, index: int) -> bool:
        if index >= self._next_digest_index:
            self._next_digest_index = index + DIGEST_INTERVAL_ENTRIES
            return True
        return index in self.ledger.digests

    # --- internals ----------------------------------------------------------------------------------------------------

    def _raise_pending(self) -> None:
        if self._violation is not None:
            raise self._violation

    def _detach(self, monitor: ProcessMonitor) -> None:
        monitor.alive = False
        disk = monitor.disk
        wal = monitor.wal
        try:
            disk.refresh()
        except InvariantViolation as violation:
            self.record_violation(violation)
        disk.is_frozen = True
        # The prefix on which disk and memory agree must survive, whatever happens to unsynced writes.
        index = min(disk.last, wal.last_index)
        while index >= max(disk.first, wal.first_index, 1) and disk.term_at(index) != wal.term_at(index):
            index -= 1
        term = disk.term_at(index)
        disk.required_entry = (index, term) if index and term is not None else None

    def _check_disk_entry(self, index: int, term: int, payload: bytes) -> None:
        known = self.ledger.entries.get((index, term))
        if known is None or known[0] != payload:
            expected = "nothing" if known is None else describe_payload(known[0])
            message = (
                f"entry {index} of term {term} is stored on disk as {describe_payload(payload)}, but the ledger has "
                f"{expected}"
            )
            raise InvariantViolation("log matching", message, index)

    def _check_failure(self, monitor: ProcessMonitor) -> None:
        monitor.checked_failure = failure = monitor.raft.failure
        if failure is None:
            return
        expected: set[str] = getattr(monitor.machine, "expected_failures", set())
        segment: str = getattr(monitor.machine, "damaged_segment", "")  # rereading an unloaded entry from it may fail
        if failure.code == _REMOVED_CODE:
            # The node may not know yet that it was re-added.
            should_know = monitor.node_id not in self.ledger.removed or monitor.configuration().has_member(
                monitor.name, monitor.node_id
            )
            if should_know and self.ledger.is_member(monitor.name, monitor.node_id):
                message = f"{monitor.name} believes that it was removed, but it is a member: {failure.message}"
                self.record_violation(InvariantViolation("node stopped", message, self.ledger.configuration_index))
        elif _failure_cause(failure) not in expected and not (segment and f"{segment} is damaged" in failure.message):
            self.record_violation(
                InvariantViolation(
                    "node stopped", f"{monitor.name} stopped unexpectedly: {failure.code}: {failure.message}"
                )
            )
        self._raise_pending()

    def _check_end(self) -> None:
        ledger = self.ledger
        applied: dict[str, int] = {}
        for machine in self.world.machines.values():
            monitor = self.monitors.get(machine.name)
            if monitor is None or not ledger.is_member(monitor.name, monitor.node_id):
                continue
            if not monitor.alive or monitor.raft.failure is not None:
                raise InvariantViolation("whole at the end", f"{monitor.name} is a member, but is not participating")
            applied[monitor.name] = monitor.raft.machine.applied_index
        indexes = sorted(set(applied.values()))
        if len(indexes) != 1:
            raise InvariantViolation(
                "whole at the end", f"members have not applied the same entries: {applied}", *indexes
            )
        if indexes[0] < ledger.acknowledged:
            message = f"all members have applied up to {indexes[0]}, but {ledger.acknowledged} was acknowledged"
            raise InvariantViolation("whole at the end", message, ledger.acknowledged)
        for monitor in self.monitors.values():
            if monitor.alive and monitor.name in applied:
                monitor.check_digest(monitor.raft.machine, indexes[0])

    # --- reporting ----------------------------------------------------------------------------------------------------

    def _describe_entries(self, indexes: tuple[int, ...]) -> list[str]:
        lines = []
        for index in sorted(set(indexes)):
            terms = sorted(term for entry_index, term in self.ledger.entries if entry_index == index)
            for term in terms:
                committed = "  committed" if self.ledger.is_committed(index, term) else ""
                payload = self.ledger.entries[index, term][0]
                lines.append(f"    entry {index} of term {term}: {short_repr(describe_payload(payload))}{committed}")
        return lines

    def _describe_nodes(self, indexes: tuple[int, ...]) -> list[str]:
        lines = []
        for monitor in self.monitors.values():
            raft, wal, disk = monitor.raft, monitor.wal, monitor.disk
            role = "down" if not monitor.alive else "leader" if monitor.engine.is_leader else "follower"
            if monitor.alive and raft.failure is not None:
                role = f"failed ({raft.failure.code})"
            terms = "".join(
                f"; at {index} {_describe_term(wal.term_at(index), disk.term_at(index))}"
                for index in sorted(set(indexes))
            )
            lines.append(
                f"    {monitor.name} {role}, term {monitor.engine.term}, log {wal.first_index} to {wal.last_index} "
                f"(on disk {disk.first} to {disk.last}), commit {raft.committed}, applied {raft.machine.applied_index}"
                f"{terms}"
            )
        if self.ledger.configuration is not None:
            lines.append(f"    committed configuration: {describe_members(self.ledger.configuration)}")
        return lines


def _failure_cause(failure: KvError) -> str:
    """Return a failure's code, or its class name for hangs and damage, which share their code with a full disk."""
    return type(failure).__name__ if isinstance(failure, (DiskUnresponsive, StateDamaged)) else failure.code


def _describe_term(in_memory: int | None, on_disk: int | None) -> str:
    description = "nothing" if in_memory is None else f"term {in_memory}"
    if on_disk == in_memory:
        return description
    return f"{description} (on disk {'nothing' if on_disk is None else f'term {on_disk}'})"
