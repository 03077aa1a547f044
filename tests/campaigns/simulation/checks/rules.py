"""The rules that must hold after every step of a simulated cluster. For each of `RULES`, a test shows that it can fail.

`World` calls `Checks` when a process has started (`booted`), after each callback of its code (`observe`), when the
process is gone (`crashed`), and at the end of the run (`at_end`). Only these methods raise `Violation`.

- `process.py` listens to one process, so that it also sees changes within a callback;
- `ledger.py` holds the truth about the whole run: entries, leaders, votes, commits, results;
- `responses.py` checks exactly-once, entry by entry;
- `conduct.py` checks how nodes behave towards each other, beyond safety;
- `disk_log.py` reads from the fake disk which log a node would have after a power loss.

The checks use the product's log in memory, the engine's state, sent messages and applied entries. They never use what
the product claims about durability or the configuration, but find that out by themselves.

`observe` reads a few attributes if nothing has changed. An entry costs O(its size) on each node.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from kvstore.raft.log.storage_failure import DiskUnresponsive, StateDamaged
from kvstore.raft.node import RaftNode
from tests.campaigns.simulation.checks import conduct
from tests.campaigns.simulation.checks.conduct import Conduct
from tests.campaigns.simulation.checks.disk_log import DurableLog
from tests.campaigns.simulation.checks.ledger import Broken, Ledger, describe_members, shortened, text
from tests.campaigns.simulation.checks.process import Watch
from tests.campaigns.simulation.checks.redis_time import RedisTimeCheck
from tests.campaigns.simulation.checks.responses import Responses
from tests.campaigns.simulation.report.outcome import Violation

if TYPE_CHECKING:
    from kvstore.protocol.errors import KvError
    from kvstore.raft.model.members import Configuration
    from tests.campaigns.simulation.cluster.machine import Machine
    from tests.campaigns.simulation.cluster.world import World

RULES = {
    "election safety": "a term has at most one leader, elected by the votes of a majority",
    "one vote": (
        "a node votes for one candidate in a term, also after restarts; it is identified by the id of its disk"
    ),
    "terms": "a node's term never goes back",
    "log matching": (
        "an entry with the same index and term has the same payload and the same entries before it on every node; "
        "only the leader of its term makes it, once"
    ),
    "leader append-only": "a leader removes nothing from its log",
    "leader completeness": (
        "a leader holds all committed entries; a node votes for no candidate whose log is older than its own"
    ),
    "no needless truncation": "entries that match the leader's log or a snapshot are not removed",
    "commit safety": (
        "a committed entry stays committed; a leader counts acknowledgements only for entries of its own term; no "
        "node regards an entry as committed before a leader has committed it"
    ),
    "commit durability": "at the moment of a commit, the entry is on the disks of a majority of the voters",
    "promises are durable": "votes, terms and acknowledgements are on the disk before a peer hears of them",
    "acknowledged is proven": (
        "a node acknowledges only entries that it shares with its leader; what a leader believes about a peer in "
        "its term is on that peer's disk"
    ),
    "nothing durable is lost": "after a restart a node has the term, the vote and the entries that were on its disk",
    "state machine safety": "a node applies or installs only committed entries, unchanged",
    "replicas equal": (
        "an entry has the same results on every node; after the same entry, all nodes have the same state"
    ),
    "exactly once": "a request of a session executes once; a retry gets the same response",
    "log time": "log time never goes back, and runs at most 1 % ahead of real time, whatever the clocks say",
    "redis time": (
        "Redis time never goes back; with at most one wrong clock, it is not ahead of real time, and not further "
        "behind than it admits"
    ),
    "responses": "a request gets the result of its own entry; a request that was refused for good is never executed",
    "linearizable reads": "a read sees everything that was acknowledged before it began",
    "configuration": (
        "a node and its engine work with the newest configuration in its log; a change adds or removes at most one "
        "voter, and there is one change at a time"
    ),
    "one identity": (
        "all initial members get the same cluster id; a node with an empty disk never gets it, and begins another "
        "cluster only if all initial members are empty; nodes of two clusters do not talk"
    ),
    "node stopped": "a node stops taking part only because of an injected fault, or because it was removed",
    "whole at the end": (
        "once everything is healed, every member has applied the same entries, with all that were acknowledged"
    ),
    **conduct.RULES,
}

# When a node reaches a digest, the next one is due this many entries later. With a thousand records, that costs some
# microseconds an entry.
DIGEST_ENTRIES = 128
_REMOVED = "removed_from_cluster"


class Checks:
    """The checks of one `World`. Reports may read `ledger`."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.ledger = Ledger(world.counts)
        self.responses = Responses()
        self.redis_time = RedisTimeCheck(world)
        self.watches: dict[str, Watch] = {}  # by machine name; also those of processes that are gone
        self._disks: dict[str, DurableLog] = {}  # by node id
        self._newest: dict[str, str] = {}  # name -> node id of the newest node with that name
        self._next_digest = DIGEST_ENTRIES
        self._found: Violation | None = None

    # --- called by the world ------------------------------------------------------------------------------------------

    def booted(self, machine: Machine) -> None:
        """A process has started on this machine, or has opened its log and state again. May be called late or twice."""
        watch = self.watches.get(machine.name)
        if machine.node is None or (watch is not None and watch.raft is machine.node.raft):
            return
        if watch is not None and watch.alive:
            self._gone(watch)
        raft: Any = machine.node.raft
        assert isinstance(raft, RaftNode)
        name, node_id = raft.config.name, raft.node_id
        disk = self._disks.get(node_id)
        if disk is None:
            disk = DurableLog(machine.files, f"{raft._data_dir}/wal", name, node_id, self._found_on_disk)
            self._disks[node_id] = disk
        disk.is_frozen = False
        self._newest[name] = node_id
        watch = self.watches[machine.name] = Watch(self, machine, machine.node, raft, disk)
        try:
            watch.begin()
            Conduct(watch)
        except Broken as broken:
            self.note(broken)
        self._raise_found()

    def observe(self, machine: Machine) -> None:
        """A callback of this machine's code is over."""
        if self._found is not None:
            raise self._found
        watch = self.watches.get(machine.name)
        if machine.node is None:
            return
        if watch is None or watch.raft is not machine.node.raft:
            self.booted(machine)
            watch = self.watches[machine.name]
        raft = watch.raft
        if raft._failure is not watch.failure_seen:
            self._check_failure(watch)
        if raft._members is not watch.members_seen or watch.core._SyncObj__otherNodes is not watch.voting_seen:
            try:
                watch.check_members()
            except Broken as broken:
                self.note(broken)
            self._raise_found()

    def crashed(self, machine: Machine) -> None:
        """The process on this machine is gone. Its disk is as the process left it."""
        watch = self.watches.get(machine.name)
        if watch is not None and watch.alive:
            self._gone(watch)
        self._raise_found()

    def at_end(self) -> None:
        """Check the end of the run, when everything is healed and quiet."""
        self._raise_found()
        try:
            self._check_end()
        except Broken as broken:
            self.note(broken)
        self._raise_found()

    def is_in_doubt(self, machine: Machine, path: str, offset_bytes: int) -> bool:
        """Return whether the node would take damage at this place for a torn tail. The machine must be down."""
        watch = self.watches.get(machine.name)
        return watch is not None and watch.disk.is_in_doubt(path, offset_bytes)

    def uncommitted_configurations(self) -> list[Configuration]:
        """Return the configurations after the newest committed one on the disks of all members, running or not."""
        found: list[Configuration] = []
        try:
            for node_id in self._newest.values():
                found += self._disks[node_id].configurations_after(self.ledger.configuration_index)
        except Broken as broken:
            self.note(broken)
        self._raise_found()
        return found

    # --- called by watches --------------------------------------------------------------------------------------------

    def note(self, broken: Broken) -> None:
        """Keep the first violation until the callback of the product is over."""
        if self._found is None:
            message = "\n".join([broken.message, *self._entries_at(broken.at), *self._nodes_at(broken.at)])
            self._found = Violation(broken.rule, message)

    def leader_of(self, term: int) -> Watch | None:
        """Return the process that leads this term, if it still does."""
        for watch in self.watches.values():
            if watch.alive and watch.led_term == term and watch.engine.is_leader and watch.engine.term == term:
                return watch
        return None

    def watch_of(self, name: str) -> Watch | None:
        """Return the running process of the member with this name."""
        for watch in self.watches.values():
            if watch.alive and watch.name == name:
                return watch
        return None

    def disk_of(self, name: str, node_id: str) -> DurableLog | None:
        return self._disks.get(node_id or self._newest.get(name, ""))

    def newest_id(self, name: str) -> str:
        return self._newest.get(name, "")

    def committed(self, by: Watch, index: int) -> None:
        """A leader has committed further. Leaders of later terms must already hold that entry."""
        term = self.ledger.committed[index]
        for watch in self.watches.values():
            if watch.alive and watch.led_term > by.led_term and watch.engine.is_leader:
                held = watch.wal.term_at(index)
                if held != term and index >= watch.wal.first_index:
                    message = f"{by.name} commits entry {index} of term {term}; {watch.name}, leader of the later term"
                    message = f"{message} {watch.led_term}, holds {held} there"
                    raise Broken("leader completeness", message, index)

    def is_digest_due(self, index: int) -> bool:
        if index >= self._next_digest:
            self._next_digest = index + DIGEST_ENTRIES
            return True
        return index in self.ledger.digests

    # --- inside -------------------------------------------------------------------------------------------------------

    def _raise_found(self) -> None:
        if self._found is not None:
            raise self._found

    def _gone(self, watch: Watch) -> None:
        watch.alive = False
        disk, wal = watch.disk, watch.wal
        try:
            disk.refresh()
        except Broken as broken:
            self.note(broken)
        disk.is_frozen = True
        # The next process will find everything on which the disk and the memory agree, whatever
        # happens to unsynced writes.
        index = min(disk.last, wal.last_index)
        while index >= max(disk.first, wal.first_index, 1) and disk.term_at(index) != wal.term_at(index):
            index -= 1
        term = disk.term_at(index)
        disk.must_hold = (index, term) if index and term is not None else None

    def _found_on_disk(self, index: int, term: int, payload: bytes) -> None:
        known = self.ledger.entries.get((index, term))
        if known is None or known[0] != payload:
            told = "nothing" if known is None else text(known[0])
            message = f"entry {index} of term {term} is on a disk as {text(payload)}, and was made as {told}"
            raise Broken("log matching", message, index)

    def _check_failure(self, watch: Watch) -> None:
        watch.failure_seen = failure = watch.raft._failure
        if failure is None:
            return
        expected: set[str] = getattr(watch.machine, "expected_failures", set())
        segment: str = getattr(watch.machine, "damaged_segment", "")  # rereading an unloaded entry from it may fail
        if failure.code == _REMOVED:
            # The node may not have heard yet that it was added again.
            knows = watch.node_id not in self.ledger.removed or watch.configuration().has_member(
                watch.name, watch.node_id
            )
            if knows and self.ledger.is_member(watch.name, watch.node_id):
                message = f"{watch.name} believes that it was removed, but it is a member: {failure.message}"
                self.note(Broken("node stopped", message, self.ledger.configuration_index))
        elif _cause(failure) not in expected and not (segment and f"{segment} is damaged" in failure.message):
            self.note(Broken("node stopped", f"{watch.name} stopped taking part: {failure.code}: {failure.message}"))
        self._raise_found()

    def _check_end(self) -> None:
        ledger = self.ledger
        applied: dict[str, int] = {}
        for machine in self.world.machines.values():
            watch = self.watches.get(machine.name)
            if watch is None or not ledger.is_member(watch.name, watch.node_id):
                continue
            if not watch.alive or watch.raft.failure is not None:
                raise Broken("whole at the end", f"{watch.name} is a member, but takes no part")
            applied[watch.name] = watch.raft.machine.applied_index
        indexes = sorted(set(applied.values()))
        if len(indexes) != 1:
            raise Broken("whole at the end", f"members have not applied the same entries: {applied}", *indexes)
        if indexes[0] < ledger.acknowledged:
            message = f"all members have applied up to {indexes[0]}, but {ledger.acknowledged} was acknowledged"
            raise Broken("whole at the end", message, ledger.acknowledged)
        for watch in self.watches.values():
            if watch.alive and watch.name in applied:
                watch.digest(watch.raft.machine, indexes[0])

    # --- telling ------------------------------------------------------------------------------------------------------

    def _entries_at(self, indexes: tuple[int, ...]) -> list[str]:
        """Describe all entries that were ever made at these indexes."""
        lines = []
        for index in sorted(set(indexes)):
            terms = sorted(term for at, term in self.ledger.entries if at == index)
            for term in terms:
                committed = "  committed" if self.ledger.is_committed(index, term) else ""
                payload = self.ledger.entries[index, term][0]
                lines.append(f"    entry {index} of term {term}: {shortened(text(payload))}{committed}")
        return lines

    def _nodes_at(self, indexes: tuple[int, ...]) -> list[str]:
        """Describe each node that ever was, in one line: where it stands, and its entries at these indexes."""
        lines = []
        for watch in self.watches.values():
            raft, wal, disk = watch.raft, watch.wal, watch.disk
            role = "down" if not watch.alive else "leader" if watch.engine.is_leader else "follower"
            if watch.alive and raft._failure is not None:
                role = f"failed ({raft._failure.code})"
            held = "".join(
                f"; at {index} {_term(wal.term_at(index), disk.term_at(index))}" for index in sorted(set(indexes))
            )
            lines.append(
                f"    {watch.name} {role}, term {watch.engine.term}, log {wal.first_index} to {wal.last_index} "
                f"(on disk {disk.first} to {disk.last}), commit {raft.committed}, applied {raft.machine.applied_index}"
                f"{held}"
            )
        if self.ledger.configuration is not None:
            lines.append(f"    committed configuration: {describe_members(self.ledger.configuration)}")
        return lines


def _cause(failure: KvError) -> str:
    """Return the code of a failure. A hang and damage share theirs with a full disk, so they go by their class."""
    return type(failure).__name__ if isinstance(failure, (DiskUnresponsive, StateDamaged)) else failure.code


def _term(in_memory: int | None, on_disk: int | None) -> str:
    told = "nothing" if in_memory is None else f"term {in_memory}"
    if on_disk == in_memory:
        return told
    return f"{told} (on disk {'nothing' if on_disk is None else f'term {on_disk}'})"
