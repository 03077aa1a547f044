"""Checks one running node by wrapping its methods, and comparing each change with the ledger as it happens.

The hooks see even transient states within a callback, and cost little when nothing changes. A violation is recorded and
raised only after the callback returns, because the node would treat an exception as an internal error and stop.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from greenlet import greenlet
from msgspec.structs import replace

from kvstore.protocol.errors import KvError, OutcomeUnknown
from kvstore.protocol.model import Checkpoint
from kvstore.raft.engine import Engine
from kvstore.raft.log.record_format import RESET_PAYLOAD
from kvstore.raft.model.fsm import EntryKind
from kvstore.raft.model.members import Configuration
from kvstore.raft.node import RaftNode
from kvstore.raft.wire import messages
from kvstore.raft.wire.messages import AppendReply, ReadAck, RequestVote, VoteReply
from kvstore.state.machine import Machine as StoreMachine
from tests.campaigns.simulation.checks.disk_log import DurableLog
from tests.campaigns.simulation.checks.ledger import (
    InvariantViolation,
    check_membership_change,
    describe_members,
    describe_payload,
)

if TYPE_CHECKING:
    from tests.campaigns.simulation.checks.rules import Checks

_LEADER = 2
_MEMBERS, _DATA = int(EntryKind.MEMBERS), int(EntryKind.DATA)
# Tags (the second byte) of the messages that report a term, vote or entry, and thereby promise that it is durable:
# AppendReply, RequestVote, VoteReply and ReadAck.
_PROMISE_TAGS = frozenset({2, 3, 4, 10})


class ProcessMonitor:
    """Checks one process from the time its node has started until it exits."""

    def __init__(self, checks: Checks, machine: Any, node: Any, raft: RaftNode, disk: DurableLog) -> None:
        self.checks = checks
        self.ledger = checks.ledger
        self.machine = machine
        self.node = node
        self.raft = raft
        self.disk = disk
        self.name = raft.config.name
        self.node_id = raft.node_id
        self.has_joined = not machine.is_initial_member  # the simulation's own record, not the node's
        self.alive = True
        self.wal = raft.storage.wal
        self.entries = raft.storage.wal.entries  # the log mutates this list in place
        self.engine: Engine
        self.core: Any  # the underlying pysyncobj object
        self.leader_term = 0  # the last term in which this node led
        self.engine_commit = 0
        self.commit = 0
        self.flushed_index = raft.machine.applied_index  # a lower bound on the durable state's index
        self.checked_members: Configuration | None = None  # the last one that `check_members` saw
        self.tick_configuration: Configuration | None = None  # the configuration at the start of the current tick
        self.checked_voters: object = None
        self.membership_changes: list[tuple[int, Configuration]] = []  # MEMBERS entries in the log
        self.checked_failure: KvError | None = None
        self._rejected_entries: dict[int, bytes] = {}  # definitively rejected entries, by id()

    def start(self) -> None:
        try:
            self._check_log_at_start()
            self._check_disk_at_start()
            self._check_state_at_start()
            self._forget_unseen_term()
        finally:
            self._hook_log()
            self._hook_engine()
            self._hook_transport()
            self._hook_machine()
            self._hook_node()
            self.after_step()

    def _run_check(self, check: Callable[..., None], *args: Any) -> None:
        try:
            check(*args)
        except InvariantViolation as violation:
            self.checks.record_violation(violation)

    # --- startup ------------------------------------------------------------------------------------------------------

    def _forget_unseen_term(self) -> None:
        """Forget a term that this node led but lost in a crash, provided that no other node saw it.

        A sole voter starts leading before its term is durable, so it may legitimately lead the same term again.
        """
        ledger = self.ledger
        term = self.wal.term + 1
        if ledger.leaders.get(term) != self.node_id or term in ledger.committed:
            return
        if all(monitor.wal.term < term for monitor in self.checks.monitors.values()):
            del ledger.leaders[term]
            for key in [key for key in ledger.entries if key[1] == term]:
                del ledger.entries[key]

    def _check_log_at_start(self) -> None:
        previous_term: int | None = None
        committed = self.ledger.committed
        known = self.ledger.entries
        for payload, index, term in self.wal.load_payloads(self.entries):
            if previous_term is None and payload == RESET_PAYLOAD:
                # The first entry is a placeholder for a snapshot, and lacks the original payload.
                self.ledger.check_applied(self.name, index, term)
            elif (index, term) not in known:
                message = f"{self.name} starts with entry {index} of term {term}, which no leader created"
                raise InvariantViolation("log matching", f"{message}: {describe_payload(payload)}", index)
            else:
                self.ledger.record_entry(self.name, payload, index, term, previous_term)
            if payload[0] == _MEMBERS:
                self.membership_changes.append((index, Configuration.decode(payload[1:])))
            previous_term = term
        assert len(committed) > 1

    def _check_disk_at_start(self) -> None:
        """Check that the new process recovered everything that was durable when the previous one exited."""
        disk = self.disk
        wal = self.wal
        if wal.term < disk.term or (wal.term == disk.term and disk.voted_for not in (None, wal.voted_for)):
            durable = (disk.term, disk.voted_for)
            recovered = (wal.term, wal.voted_for)
            raise InvariantViolation(
                "nothing durable is lost",
                f"{self.name} had term and vote {durable} on disk, but starts with {recovered}",
            )
        required, disk.required_entry = disk.required_entry, None
        if required is not None:
            index, term = required
            if wal.term_at(index) != term and not self._may_lack_entry(index, term):
                message = f"entry {index} of term {term} was on the disk of {self.name}, but is not in its log after a"
                raise InvariantViolation("nothing durable is lost", f"{message} restart", index)
        disk.refresh()
        disk.removals_in_memory = disk.removals_on_disk

    def _check_state_at_start(self) -> None:
        machine = self.raft.machine
        wal = self.wal
        applied = machine.applied_index
        term = machine.applied_term
        self.ledger.check_applied(self.name, applied, term)
        if applied and wal.term_at(applied) != term:
            message = f"the state of {self.name} ends with entry {applied} of term {term}, but its log has term"
            raise InvariantViolation("state machine safety", f"{message} {wal.term_at(applied)} there", applied)
        if committed_at_start := self.raft.committed:  # 0 for a sole voter that has synced nothing yet
            self.ledger.check_follower_commit(self.name, committed_at_start, wal.term_at(committed_at_start))

    def _may_lack_entry(self, index: int, term: int) -> bool:
        """Return whether the log may lack this entry: the state covers it, or it conflicts with a committed one."""
        ledger = self.ledger
        if self.raft.machine.applied_index >= index and ledger.is_committed(index, term):
            return True
        common_index = min(index, ledger.commit)
        disk_term = self.disk.term_at(common_index)
        return disk_term is not None and disk_term != ledger.committed[common_index]

    # --- the log ------------------------------------------------------------------------------------------------------

    def _hook_log(self) -> None:
        wal: Any = self.wal
        append = wal.append
        truncate = wal.truncate_from
        reset = wal.reset
        set_term = wal.set_term
        rewrite = wal.rewrite
        unload = wal.unload_before

        def append_hook(payload: bytes, index: int, term: int) -> None:
            append(payload, index, term)
            self._run_check(self.after_append, payload, index, term)

        def truncate_hook(index: int) -> None:
            if self.entries and index <= self.entries[-1][1]:
                self._run_check(self.before_truncate, index)
            truncate(index)

        def reset_hook(index: int, term: int) -> None:
            self._run_check(self.before_reset, index, term)
            reset(index, term)

        def set_term_hook(term: int, voted_for: str | None) -> None:
            self._run_check(self.before_set_term, term, voted_for)
            set_term(term, voted_for)

        def unload_hook(index: int) -> None:
            self.flushed_index = index
            unload(index)

        def rewrite_hook() -> None:
            before = list(self.entries)
            hooks = (wal.append, wal.truncate_from)
            wal.append, wal.truncate_from = append, truncate  # a rewrite is atomic, so check only its result
            self.disk.removals_in_memory += 1
            try:
                rewrite()
            finally:
                wal.append, wal.truncate_from = hooks
                self._run_check(self.after_rewrite, before)

        wal.append = append_hook
        wal.truncate_from = truncate_hook
        wal.reset = reset_hook
        wal.set_term = set_term_hook
        wal.rewrite = rewrite_hook
        wal.unload_before = unload_hook

    def after_rewrite(self, before: list[tuple[bytes, int, int]]) -> None:
        """Check that a rewrite changed no entries and dropped only applied ones."""
        first = min(self.wal.first_index, self.raft.machine.applied_index)
        if self.entries != [entry for entry in before if entry[1] >= first]:
            raise InvariantViolation(
                "nothing durable is lost", f"{self.name} has lost or changed entries by rewriting its log"
            )

    def after_append(self, payload: bytes, index: int, term: int) -> None:
        entries = self.entries
        previous_term = entries[-2][2] if len(entries) > 1 else None
        if self.core._SyncObj__raftState == _LEADER:
            if self.leader_term != self.core._SyncObj__raftCurrentTerm:
                self._check_new_leader(first_own_index=index)  # this entry is appended during the election itself
            if term != self.leader_term:
                raise InvariantViolation(
                    "log matching", f"{self.name} leads term {self.leader_term} but appends in term {term}", index
                )
            if self._rejected_entries and id(payload) in self._rejected_entries:
                raise InvariantViolation(
                    "responses", f"{self.name} appends entry {index} after definitively rejecting it", index
                )
            if self.ledger.record_entry(self.name, payload, index, term, previous_term):
                raise InvariantViolation(
                    "log matching", f"{self.name} creates entry {index} of term {term} a second time", index
                )
            if payload[0] == _MEMBERS and self.wal.term_at(self.raft.committed) != term:
                message = (
                    f"{self.name} appends configuration {index} before it has committed anything in its term {term}"
                )
                raise InvariantViolation("configuration", message, index)
            if (
                payload[0] == _MEMBERS
                and self.membership_changes
                and self.membership_changes[-1][0] > self.raft.committed
            ):
                message = (
                    f"{self.name} appends configuration {index} while {self.membership_changes[-1][0]} is not committed"
                )
                raise InvariantViolation("configuration", message, self.membership_changes[-1][0], index)
        elif not self.ledger.record_entry(self.name, payload, index, term, previous_term):
            message = (
                f"{self.name} accepts entry {index} of term {term}, which no leader created: "
                f"{describe_payload(payload)}"
            )
            raise InvariantViolation("log matching", message, index)
        if payload[0] == _MEMBERS:
            # A joining node starts with the cluster's current configuration, and then replays older ones from the log.
            has_configuration = bool(self.membership_changes or self.raft.machine.members)
            before = self.configuration()
            after = Configuration.decode(payload[1:])
            if self.core._SyncObj__raftState == _LEADER and not after.is_voter(self.name):
                message = f"leader {self.name} appends configuration {index}, in which it is not a voter"
                raise InvariantViolation("configuration", message, index)
            self.membership_changes.append((index, after))
            self.checked_members = None
            if has_configuration or self.core._SyncObj__raftState == _LEADER:
                check_membership_change(self.name, before, after, index)

    def before_truncate(self, index: int) -> None:
        self.disk.removals_in_memory += 1
        self._forget_changes(index)
        if self.core._SyncObj__raftState == _LEADER:
            raise InvariantViolation(
                "leader append-only", f"leader {self.name} truncates its log at entry {index}", index
            )
        term = self.wal.term_at(index)
        if term is not None and self.ledger.is_committed(index, term):
            raise InvariantViolation(
                "commit safety", f"{self.name} removes entry {index} of term {term}, which is committed", index
            )
        if index <= max(self.commit, self.raft.machine.applied_index):
            message = f"{self.name} removes entry {index}, but had regarded entries up to {self.commit} as committed"
            raise InvariantViolation("commit safety", f"{message} and applied {self.raft.machine.applied_index}", index)
        leader = self.checks.leader_of(self.core._SyncObj__raftCurrentTerm)
        if leader is not None and term is not None and leader.wal.term_at(index) == term:
            message = f"{self.name} removes entry {index} of term {term}, which its leader {leader.name} also holds"
            raise InvariantViolation("no needless truncation", message, index)

    def before_reset(self, index: int, term: int) -> None:
        """Check the log reset that accompanies a snapshot install."""
        self.disk.removals_in_memory += 1
        self.membership_changes.clear()
        self.checked_members = None
        wal = self.wal
        if self.core._SyncObj__raftState == _LEADER:
            raise InvariantViolation(
                "leader append-only", f"leader {self.name} replaces its log with a snapshot at {index}", index
            )
        if index < self.commit:
            raise InvariantViolation(
                "commit safety", f"{self.name} is rolled back from entry {self.commit} to {index} by a snapshot", index
            )
        if wal.term_at(index) == term and wal.last_index > index:
            message = (
                f"{self.name} drops entries {index + 1} to {wal.last_index} to install a snapshot "
                f"at entry {index}, which its log"
            )
            raise InvariantViolation("no needless truncation", f"{message} already contains", index, wal.last_index)
        self.ledger.check_applied(self.name, index, term)

    def _forget_changes(self, index: int) -> None:
        while self.membership_changes and self.membership_changes[-1][0] >= index:
            self.membership_changes.pop()
            self.checked_members = None

    def before_set_term(self, term: int, voted_for: str | None) -> None:
        wal = self.wal
        if term < wal.term:
            raise InvariantViolation("terms", f"{self.name} lowers its term from {wal.term} to {term}")
        if term == wal.term and wal.voted_for not in (None, voted_for):
            raise InvariantViolation(
                "one vote", f"{self.name} voted for {wal.voted_for} in term {term}, and now for {voted_for}"
            )

    # --- the engine ---------------------------------------------------------------------------------------------------

    def _hook_engine(self) -> None:
        engine: Any = self.raft._driver.engine
        self.engine, self.core = engine, engine._core
        self.engine_commit = 0
        self.commit = self.raft.committed
        tick = engine.tick
        deliver = engine.deliver
        adopt_term = engine.adopt_term
        after_step = self.after_step
        deliver_ack = engine.deliver_ack
        checked_matches: dict[str, tuple[int, int]] = {}  # peer -> last checked (term, match index)

        def tick_hook(*, campaign: bool = False) -> None:
            self.tick_configuration = self.configuration()
            tick(campaign=campaign)
            after_step()
            self.tick_configuration = None

        def deliver_hook(peer: str, message: dict[str, Any]) -> None:
            deliver(peer, message)
            after_step()

        def deliver_ack_hook(peer: str, next_index: int, success: bool, is_fresh: bool = True) -> None:
            deliver_ack(peer, next_index, success, is_fresh)
            match = (self.leader_term, engine.match_index(peer))
            if match != checked_matches.get(peer):
                checked_matches[peer] = match
                self._run_check(self.check_match_index, peer, match[1])

        def adopt_term_hook(term: int) -> None:
            adopt_term(term)
            after_step()

        engine.tick = tick_hook
        engine.deliver = deliver_hook
        engine.deliver_ack = deliver_ack_hook
        engine.adopt_term = adopt_term_hook

    def after_step(self) -> None:
        """Check any election or commit that the engine's last step caused."""
        core = self.core
        if core._SyncObj__raftState == _LEADER and self.leader_term != core._SyncObj__raftCurrentTerm:
            self._run_check(self._check_new_leader)
        if core._SyncObj__raftCommitIndex != self.engine_commit:
            self.engine_commit = core._SyncObj__raftCommitIndex
            self._run_check(self.check_commit)

    def _check_new_leader(self, first_own_index: int = 0) -> None:
        """Check a new leader. `first_own_index` is the entry, if any, that it has already appended in its term."""
        ledger = self.ledger
        term = self.core._SyncObj__raftCurrentTerm
        self.leader_term = term
        ledger.record_leader(self.name, self.node_id, term)
        if self.raft._elections.transfer_term == term:
            ledger.counts.transfers += 1
        configuration = self.configuration()
        votes = [self.name] if configuration.is_voter(self.name) and self._may_vote(configuration) else []
        for member in configuration.members:
            if member.voter and member.name != self.name:
                node_id = member.node_id or self.checks.newest_id(member.name)
                if ledger.votes.get((node_id, term)) == self.name:
                    votes.append(member.name)
        if len(votes) < configuration.quorum:
            message = f"{self.name} became leader of term {term} with the votes of {votes} in configuration"
            raise InvariantViolation("election safety", f"{message} {describe_members(configuration)}")
        # Votes may arrive late, so entries committed in a later term need not be in this leader's log.
        index = ledger.committed_before(term)
        wal = self.wal
        last = first_own_index - 1 if first_own_index else wal.last_index
        if last < index or (index >= wal.first_index and wal.term_at(index) != ledger.committed[index]):
            log_term = wal.term_at(index) if index <= last else None
            message = (
                f"{self.name} became leader of term {term} without entry {index} of term {ledger.committed[index]}"
            )
            raise InvariantViolation(
                "leader completeness", f"{message}, which is committed; its log has term {log_term} there", index
            )

    def check_commit(self) -> None:
        commit = self.raft.committed
        if commit in (self.commit, 0):
            return  # 0 for a sole voter that has synced nothing yet
        if commit < self.commit:
            raise InvariantViolation(
                "commit safety", f"{self.name} lowers its commit index from {self.commit} to {commit}", commit
            )
        self.commit = commit
        ledger = self.ledger
        term = self.wal.term_at(commit)
        # The leader may have committed and then stepped down in the same step.
        if commit > ledger.commit and self.leader_term == self.core._SyncObj__raftCurrentTerm:
            self._check_quorum(commit, term)
            ledger.record_commit(self.entries, commit, self.leader_term)
            self.checks.check_later_leaders(self, commit)
        ledger.check_follower_commit(self.name, commit, term)

    def _check_quorum(self, commit: int, term: int | None) -> None:
        """Check that the entry being committed is durable on a majority of the voters."""
        if term is None or self.wal.first_index > self.ledger.commit + 1:
            raise InvariantViolation(
                "commit safety", f"{self.name} commits entry {commit}, which it does not hold", commit
            )
        configuration = self.configuration()
        if self.tick_configuration is not None and self.membership_changes and self.membership_changes[-1][0] > commit:
            # A leader that appends a configuration during this tick still counted with the previous one. That is safe,
            # because their majorities overlap.
            configuration = self.tick_configuration
        voters = [member for member in configuration.members if member.voter]
        if term != self.leader_term and len(voters) > 1:
            message = (
                f"{self.name} commits entry {commit} of term {term} by counting replicas in term {self.leader_term}"
            )
            raise InvariantViolation("commit safety", f"{message} (figure 8 of the Raft paper)", commit)
        holders = []
        for member in voters:
            disk = self.checks.disk_of(member.name, member.node_id)
            if disk is not None and disk.holds(commit, term):
                holders.append(member.name)
        if 2 * len(holders) <= len(voters):
            message = f"{self.name} commits entry {commit} of term {term}, which is only on the disks of {holders}"
            raise InvariantViolation(
                "commit durability", f"{message}; voters are {describe_members(configuration)}", commit
            )

    def check_match_index(self, peer: str, index: int) -> None:
        """Check a leader's match index for `peer` against the peer's disk.

        A peer in a later term is exempt, because it may legitimately have removed the entry. A valid acknowledgement
        may also arrive after a fault has destroyed the entry.
        """
        term = self.wal.term_at(index)
        member = self.configuration().get(peer)
        if term is None or member is None or self.core._SyncObj__raftState != _LEADER:
            return
        disk = self.checks.disk_of(peer, member.node_id)
        peer_monitor = self.checks.monitor_of(peer)
        if disk is None or (disk.term if peer_monitor is None else peer_monitor.wal.term) > self.leader_term:
            return
        if not disk.holds(index, term) and not disk.held_before_loss(index, term):
            message = (
                f"{self.name} believes that {peer} holds entry {index} of term {term}, but the disk of {peer} does not"
            )
            raise InvariantViolation("acknowledged is proven", message, index)

    # --- promises to peers --------------------------------------------------------------------------------------------

    def _hook_transport(self) -> None:
        transport: Any = self.raft.peers.transport
        send = transport.send
        last_promise: tuple[str, bytes, int] = ("", b"", 0)

        def send_hook(peer: str, body: bytes) -> bool:
            nonlocal last_promise
            if (
                self.raft._driver._is_sole_voter
            ):  # it commits by syncing, and may tell a learner before it applies the entry
                self._run_check(self.check_commit)
            if body[1] in _PROMISE_TAGS and last_promise != (promise := (peer, body, self.disk.removals_in_memory)):
                last_promise = promise  # heartbeat replies are identical, so check only the first
                self._run_check(self.check_promise, peer, messages.decode(body))
            return send(peer, body)  # type: ignore[no-any-return]

        transport.send = send_hook

    def check_promise(self, peer: str, message: messages.Message) -> None:
        disk = self.disk
        term = message.term
        if isinstance(message, RequestVote | VoteReply):
            candidate = peer if isinstance(message, VoteReply) else self.name
            self.ledger.record_vote(self.name, self.node_id, term, candidate)
            if disk.term < term or (disk.term == term and disk.voted_for != candidate):
                disk.refresh()
            if disk.term < term or (disk.term == term and disk.voted_for != candidate):
                problem = f"{self.name} reports its vote for {candidate} in term {term}, but its disk records"
                raise InvariantViolation("promises are durable", f"{problem} {disk.voted_for} in term {disk.term}")
            if isinstance(message, VoteReply):
                self._check_up_to_date(peer, term)
            return
        if disk.term < term:
            disk.refresh()
            if disk.term < term:
                description = f"{self.name} replies to {peer} in term {term}, but its disk records term {disk.term}"
                raise InvariantViolation("promises are durable", description)
        if isinstance(message, AppendReply) and message.success:
            self._check_acknowledged(peer, term, message.next_index - 1)
        else:
            assert isinstance(message, AppendReply | ReadAck)

    def _check_acknowledged(self, peer: str, term: int, index: int) -> None:
        disk_term = self.disk.durable_term_at(index)
        if disk_term is None:
            message = (
                f"{self.name} acknowledges up to entry {index} to {peer}, but its durable log ends at {self.disk.last}"
            )
            raise InvariantViolation("promises are durable", message, index)
        leader = self.checks.leader_of(term)
        if (
            disk_term
            and leader is not None
            and index >= leader.wal.first_index
            and leader.wal.term_at(index) != disk_term
        ):
            message = f"{self.name} acknowledges entry {index}, which has term {disk_term} on disk, but its leader"
            raise InvariantViolation(
                "acknowledged is proven", f"{message} {leader.name} has term {leader.wal.term_at(index)}", index
            )

    def _check_up_to_date(self, candidate: str, term: int) -> None:
        requester = self.checks.monitor_of(candidate)
        if requester is None or not requester.engine.is_candidate or requester.engine.term != term:
            return
        if self.wal.last_term == term:
            return  # another leader sent these entries while the vote was being synced
        theirs = (requester.wal.last_term, requester.wal.last_index)
        ours = (self.wal.last_term, self.wal.last_index)
        if theirs < ours:
            message = (
                f"{self.name} (last term and index {ours}) votes in term {term} for {candidate}, "
                f"whose log ends at {theirs}"
            )
            raise InvariantViolation("leader completeness", message, ours[1])

    # --- state --------------------------------------------------------------------------------------------------------

    def _hook_machine(self) -> None:
        """Hook into the state machine by swapping its class, because slots prevent patching the instance."""
        monitor = self
        machine: Any = self.raft.machine
        base_class: Any = type(machine)
        is_store = isinstance(machine, StoreMachine)

        class MonitoredMachine(base_class):  # type: ignore[misc]
            __slots__ = ()

            def apply(self, index: int, term: int, kind: EntryKind, payload: Any) -> Any:
                monitor._run_check(monitor.before_apply, index, term, kind, payload)
                result = base_class.apply(self, index, term, kind, payload)
                monitor._run_check(monitor.after_apply, self, index, kind, payload, result, is_store)
                return result

            def restore(self, path: str) -> None:
                base_class.restore(self, path)
                monitor._run_check(monitor.after_restore, self)

            def checkpoint(self, path: str) -> Checkpoint:
                checkpoint: Checkpoint = base_class.checkpoint(self, path)
                if checkpoint.index == self.applied_index and not getattr(self, "is_applying", False):
                    monitor._run_check(monitor.check_digest, self, checkpoint.index)
                return checkpoint

        machine.__class__ = MonitoredMachine

    def before_apply(self, index: int, term: int, kind: EntryKind, payload: Any) -> None:
        if index > self.ledger.commit:
            self.check_commit()  # the commit index of a sole voter follows its disk, not its engine
        self.ledger.check_applied(self.name, index, term)
        actual: Any = payload.obj if isinstance(payload, memoryview) else bytes([kind]) + payload
        expected = self.ledger.entries[index, term][0]
        if actual is not expected and actual != expected:
            message = (
                f"{self.name} applies {describe_payload(actual)} as entry {index} of term {term}, but that entry is "
                f"{describe_payload(expected)}"
            )
            raise InvariantViolation("state machine safety", message, index)

    def after_apply(self, machine: Any, index: int, kind: EntryKind, payload: Any, result: Any, is_store: bool) -> None:
        # A sole voter may flush an entry and crash before its result is recorded, so that a joining node reports it
        # only after later ones. These checks depend on the order.
        is_first = not self.ledger.record_result(self.name, index, result) and index + 1 not in self.ledger.applied
        if is_first and is_store and kind == _DATA:
            self.checks.responses.on_applied(index, payload, result)
            self.ledger.record_log_time(self.name, index, machine.log_time_ms, self.checks.world.time.now_s)
            self.checks.redis_time.on_applied(self.name, index, bytes(payload), machine.command_time)
        if self.checks.is_digest_due(index):
            self.check_digest(machine, index)

    def after_restore(self, machine: Any) -> None:
        self.ledger.counts.snapshot_installs += 1
        self.ledger.check_applied(self.name, machine.applied_index, machine.applied_term)
        self.check_digest(machine, machine.applied_index)

    def check_digest(self, machine: Any, index: int) -> None:
        if hasattr(machine, "digest"):
            # Use a separate greenlet, so that hashing cannot suspend the entry that has just been applied.
            self.ledger.record_digest(self.name, index, greenlet(machine.digest).switch())

    # --- responses ----------------------------------------------------------------------------------------------------

    def _hook_node(self) -> None:
        raft: Any = self.raft
        propose = raft.propose_entry
        read_index = raft.read_index
        create_driver = raft._create_driver

        def propose_hook(entry: bytes, done: Callable[[Any, KvError | None], None]) -> None:
            def on_response(result: Any, error: KvError | None) -> None:
                self._run_check(self.check_response, entry, result, error)
                done(result, error)

            if entry[0] == _DATA and isinstance(raft.machine, StoreMachine):
                self.checks.redis_time.on_proposed(entry[1:], len(raft.peers.members.voters))
            propose(entry, on_response)

        def read_index_hook(done: Callable[[KvError | None], None]) -> None:
            min_index = self.ledger.acknowledged

            def on_ready(error: KvError | None) -> None:
                if error is None and raft.machine.applied_index < min_index:
                    self._run_check(self.report_stale_read, min_index)
                done(error)

            read_index(on_ready)

        def create_driver_hook() -> None:
            create_driver()
            self._hook_engine()
            self.after_step()

        raft.propose_entry = propose_hook
        raft.read_index = read_index_hook
        raft._create_driver = create_driver_hook

    def check_response(self, entry: bytes, result: Any, error: KvError | None) -> None:
        if error is None:
            ledger = self.ledger
            index = self.raft.machine.applied_index
            ledger.acknowledged = max(ledger.acknowledged, index)
            committed = ledger.committed[index] if index <= ledger.commit else None
            known = ledger.entries.get((index, committed)) if committed is not None else None
            if known is None or (known[0] is not entry and known[0] != entry):
                message = f"{self.name} responds with the result of entry {index}, which belongs to another request"
                raise InvariantViolation("responses", f"{message}; expected {describe_payload(entry)}", index)
            ledger.record_result(self.name, index, result)
        elif not isinstance(error, OutcomeUnknown):
            # The entry must never reach the log. Keep a reference so that its id() is not reused.
            self._rejected_entries[id(entry)] = entry
            if any(logged[0] is entry for logged in self.entries[-16:]):
                raise InvariantViolation(
                    "responses", f"{self.name} rejects an entry that is in its log: {describe_payload(entry)}"
                )

    def report_stale_read(self, min_index: int) -> None:
        applied = self.raft.machine.applied_index
        message = f"{self.name} serves a read at entry {applied}, but {min_index} was acknowledged before it started"
        raise InvariantViolation("linearizable reads", message, min_index)

    # --- the configuration --------------------------------------------------------------------------------------------

    def configuration(self) -> Configuration:
        """Return the latest configuration in the node's log or state, whether committed or not."""
        first = self.entries[0][1] if self.entries else 0
        if self.membership_changes and self.membership_changes[-1][0] >= first:
            return self.membership_changes[-1][1]
        members = self.raft.machine.members
        return Configuration.decode(members) if members else Configuration.of(self.raft.config.members)

    def _may_vote(self, configuration: Configuration) -> bool:
        """Return False if this node joined, and the configuration lacks its id."""
        return not self.has_joined or any(member.node_id == self.node_id for member in configuration.members)

    def _count_old_configuration(self) -> None:
        if not self.has_joined or not self.membership_changes or self.node_id in self.ledger.removed:
            return
        index, configuration = self.membership_changes[-1]
        if index < self.ledger.configuration_index and not configuration.has_member(self.name, self.node_id):
            self.ledger.counts.old_configurations += 1
            self.ledger.counts.reused_names += configuration.voters == {self.name}

    def check_members(self) -> None:
        raft = self.raft
        core = self.core
        self.checked_members, self.checked_voters = raft.peers.members, core._SyncObj__otherNodes
        expected = self.configuration()
        self._count_old_configuration()
        if raft.peers.members.is_voter(self.name) and not self._may_vote(expected):
            message = f"{self.name} has joined, but votes in {describe_members(expected)}, which lacks its id"
            raise InvariantViolation("configuration", message)
        expected_members = tuple(
            replace(member, voter=False) if member.name == self.name and not self._may_vote(expected) else member
            for member in expected.members
        )
        if raft.peers.members.members != expected_members:
            used = describe_members(raft.peers.members)
            message = f"{self.name} uses {used}, but its log says {describe_members(expected)}"
            raise InvariantViolation("configuration", message)
        voters = {node.id for node in core._SyncObj__otherNodes}
        learners = {node.id for node in core._SyncObj__readonlyNodes}
        if voters != expected.voters - {self.name} or learners != expected.learners - {self.name}:
            message = f"the engine of {self.name} has voters {sorted(voters)} and learners {sorted(learners)}"
            raise InvariantViolation(
                "configuration", f"{message} besides itself, but its log says {describe_members(expected)}"
            )
