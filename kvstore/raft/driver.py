"""Drives consensus: passes messages and proposals to the engine, and sends what it emits once that is durable.

The *engine* (`engine.py`) holds the term, the role and the commit index. The *guard* (`guard.py`) checks each Raft
message, and returns actions for `_run_actions`. The engine's own messages leave through `_emit`. The *outbox* holds
each outgoing message until the log is synced up to a given byte position, where 0 means that it need not wait.

An election:

1. When a voter's election timeout expires, `Guard.tick` requests pre-votes, without raising the term. A peer grants one
   if it has neither just started nor recently heard from a leader, and the requester's log is at least as up to date.
2. A majority of pre-votes yields the action `Campaign`. The engine raises its term, votes for itself and requests
   votes. Peers apply the same conditions, and vote once per term. Requests and votes are sent only after a sync.
3. With a majority of votes, the engine becomes leader and appends a no-op entry. `_after_engine` notices the new role.
   A leader steps down when it learns of a higher term, or has not heard from a majority for an election timeout.

A sole voter campaigns immediately. So does the target of a leadership transfer, for which peers vote despite a leader.

A commit:

1. `propose_and_tick` passes each queued proposal to the engine, which appends it and emits it to the peers.
2. A follower appends it (`Deliver`), and acknowledges it after syncing (`_send_when_durable`).
3. The leader counts the acknowledgement (`DeliverAck`). The guard caps it at the leader's own synced index, and
   `_after_sync` counts the rest later. A sole voter waits only for its own sync.
4. Once a majority of the voters have an entry of the current term, `_tick` commits it and all earlier entries.
5. `applier.py` applies it and calls the proposer back. Followers learn of the commit from the next append or heartbeat.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any

from kvstore.protocol.errors import Refused
from kvstore.raft import guard as actions
from kvstore.raft.clock_poller import ClockPoller
from kvstore.raft.conflicts import Conflicts
from kvstore.raft.elections import Elections
from kvstore.raft.engine import PROMPT_ENTRIES, Engine
from kvstore.raft.guard import Guard
from kvstore.raft.health.health import StateHealth
from kvstore.raft.membership.changes import MembershipChanges
from kvstore.raft.model.config import RaftConfig
from kvstore.raft.model.consensus import Consensus
from kvstore.raft.peers import Peers
from kvstore.raft.proposals import Proposals
from kvstore.raft.reads import ReadIndex
from kvstore.raft.replicas import Replicas
from kvstore.raft.snapshot.snapshots import Snapshots
from kvstore.raft.storage import NodeStorage
from kvstore.raft.wire import messages
from kvstore.raft.wire.messages import (
    AppendReply,
    ClockReply,
    ClockRequest,
    Message,
    NoticeRequest,
    PreVoteReply,
    ReadAck,
    TermNotice,
    VoteReply,
)
from kvstore.raft.wire.outbox import Outbox
from kvstore.system.env import Environment, Log
from kvstore.system.rate_limited_log import RateLimitedLog


class Driver:
    """An engine, and all the state that is valid only with it. Installing a snapshot replaces the driver.

    Call `refresh_members` before the first iteration. `on_role_change(is_leading)` is called when the node gains or
    loses the leadership.
    """

    def __init__(
        self,
        node: Consensus,
        config: RaftConfig,
        env: Environment,
        storage: NodeStorage,
        peers: Peers,
        elections: Elections,
        snapshots: Snapshots,
        health: StateHealth,
        clocks: ClockPoller,
        conflicts: Conflicts,
        log: Log,
        *,
        wake: Callable[[], None],
        on_role_change: Callable[[bool], None],
    ) -> None:
        self._node = node
        self._config = config
        self._env = env
        self._storage = storage
        self._wal = wal = storage.wal
        self._peers = peers
        self._elections = elections
        self._health = health
        self._clocks = clocks
        self._conflicts = conflicts
        self._log = log
        self._limited_log = RateLimitedLog(log, env.clock)
        self._wake = wake
        self._report_role = on_role_change
        self._outbox = Outbox(lambda peer, body: peers.transport.send(peer, body))
        self._acks_replayed_position = 0  # the synced position when capped acks were last replayed
        self._sole_change_position = 0  # the log position after the last change that this node made as sole voter
        self._renew_notices_at = (0, 0)  # the term and commit index from which to request prompt notices again
        self._is_sole_voter = False
        self._are_members_stale = True
        self.is_leading = False  # the engine's role after the last call into it
        self.proposals = Proposals()
        machine = storage.machine
        heartbeat_s = config.heartbeat_ms / 1000
        timeout_s = config.election_max_ms / 1000
        self.engine = engine = Engine(
            config.name,
            wal,
            machine.applied_index,
            clock=env.clock,
            heartbeat_s=heartbeat_s,
            quorum_timeout_s=timeout_s,
            emit=self._emit,
            members_changed=self._on_members_changed,
        )
        self._last_term = engine.term
        self.guard = Guard(config.name, engine, wal, elections)
        self.guard.last_applied = (machine.applied_term, machine.applied_index)
        send = self._send_now
        self.reads = ReadIndex(config.name, engine, env.rng, send, heartbeat_s, timeout_s)
        self.reads.on_applied(machine.applied_index)
        self.changes = MembershipChanges(config.name, node, wal, send, peers.version_of, log, timeout_s, peers.certify)
        self.replicas = Replicas(engine, env, peers.transport, snapshots, send, wake, log, heartbeat_s=heartbeat_s)

    @property
    def committed(self) -> int:
        """The last index that may be applied. For a sole voter, this excludes entries that are not yet durable."""
        commit = self.engine.commit_index
        return min(commit, self._wal.durable_index) if self._is_sole_voter else commit

    @property
    def due(self) -> float:
        """When the next iteration is due, in monotonic seconds."""
        is_leader = self.is_leading
        due = self.engine.next_heartbeat if is_leader else self._elections.due
        if self._must_wait_for_sync():
            due = math.inf  # the end of the sync wakes the node
        for deadline in (self.reads.due, self.changes.due, self.replicas.due) if is_leader else (self.reads.due,):
            if deadline is not None and deadline < due:
                due = deadline
        return due

    # --- the steps of an iteration ------------------------------------------------------------------------------------

    def receive_all(self, inbox: list[tuple[str, bytes]], now: float) -> None:
        roster = self._peers.roster
        for peer, body in inbox:
            try:
                message = messages.decode(body)
            except messages.MalformedMessage as error:
                self.guard.dropped["malformed"] += 1
                self._limited_log.warning("malformed message", "malformed", sender=peer, error=str(error))
                continue
            if type(message) is ClockRequest or type(message) is ClockReply:
                self._clocks.receive(peer, message, now)
            elif peer not in roster.voters and not roster.may_send(peer, message, self._node.leader):
                self.guard.dropped["not_allowed"] += 1
                # If the peer has been promoted since it connected, its next handshake will prove it.
                reason = f"{peer} sent {type(message).__name__}, but is not a known voter"
                self._peers.transport.disconnect(peer, Refused(reason, code="not_voter"))
            elif message.term > self._wal.term + 1 and message.term > messages.term_max(self._env.clock.wall_ms()):
                self.guard.dropped["term_too_high"] += 1
                self._limited_log.warning("peer's term is too high", "term_too_high", sender=peer, term=message.term)
            else:
                try:
                    self._run_actions(self.guard.receive(peer, message, now), now)
                except actions.SafetyViolation as error:
                    self._conflicts.on_contradicted(peer, str(error))
                    return  # its remaining messages must not be handled, and Raft tolerates losing the others

    def check_election_timeout(self, now: float) -> None:
        self._run_actions(self.guard.tick(now), now)

    def propose_and_tick(self, now: float) -> None:
        """Tick the engine, which on a leader advances the commit index, and appends and emits the queued proposals."""
        queued = self.proposals.queued
        if not queued or self._must_wait_for_sync():
            self._tick(now)
            return
        if self.engine.is_leader:
            for entry, _ in queued:
                self.engine.queue_proposal(entry)
        old_last_index = self._wal.last_index
        try:
            self._tick(now)
        finally:  # a tick that fails may have appended and sent some of them
            self.engine.drop_proposals()
            self.proposals.on_appended(self._wal.entries[old_last_index + 1 - self._wal.first_index :])

    def step_components(self, now: float) -> None:
        """Advance linearizable reads and, on a leader, any leadership transfer and outgoing snapshots."""
        if not self.reads.is_idle:
            commit = self.committed
            self.reads.step(now, commit, self._wal.term_at(commit), self._peers.transport.connected)
        if self.is_leading:
            self.changes.step(now)
            self.replicas.step(now)

    def send_and_sync(self, now: float) -> None:
        """Send the messages that need no sync, sync the log, and then send those that were waiting for it."""
        self._send_ready()
        if self._storage.sync.run():  # true if the sync blocked the loop for a long time
            self._extend_peer_timeouts(now)
        if self._is_sole_voter or self._wal.synced_position != self._acks_replayed_position:
            self._after_sync(now)
            self._send_ready()
        self._outbox.end_iteration()

    # --- terms and roles ----------------------------------------------------------------------------------------------

    def _run_actions(self, pending: list[actions.Action], now: float) -> None:
        """Carry out the guard's decisions, in order."""
        for action in pending:
            if isinstance(action, actions.DeliverAck):
                self.engine.deliver_ack(action.peer, action.next_index, action.success, action.is_fresh)
            elif isinstance(action, actions.Deliver):
                self.engine.deliver(action.peer, action.message)
                self._after_engine(now)
            elif isinstance(action, actions.Send):
                self._send_when_durable(action.peer, action.message)
            elif isinstance(action, actions.AdoptTerm):
                self.engine.adopt_term(action.term)
                self._after_engine(now)
            elif isinstance(action, actions.Campaign):
                self.engine.tick(campaign=True)
                self._after_engine(now)
            elif isinstance(action, actions.HandleRead):
                if isinstance(action.message, ReadAck):
                    self.engine.mark_alive(action.peer)
                self.reads.receive(action.peer, action.message)
            elif isinstance(action, actions.HandleRepair):
                self._health.receive(action.peer, action.message, now, self.replicas)
            elif isinstance(action, actions.NotifyPromptly):
                self.engine.notify_promptly(action.peer)
            elif isinstance(action, actions.ForgetAcks):
                self.replicas.on_entries_lost(action.peer)
            elif isinstance(action, actions.Exclude):
                self._conflicts.exclude(action.peer, action.reason)
            else:
                assert isinstance(action, actions.Removed)
                self._peers.on_removed()

    def _after_engine(self, now: float) -> None:
        """Handle any change of membership, term or role caused by a call into the engine."""
        engine = self.engine
        if self._are_members_stale:
            self.refresh_members()
        if engine.term != self._last_term:
            if self._last_term:  # the first leader replaces nobody
                self._elections.suspend_early_attempts(now)
            self._last_term = engine.term
            self.guard.term_changed()
            self._outbox.drop_other_terms(engine.term)
            self.reads.leader_lost()
        if engine.is_leader != self.is_leading:
            self.is_leading = engine.is_leader
            self._on_role_change(now)

    def _on_role_change(self, now: float) -> None:
        self._log.info("became leader" if self.is_leading else "became follower", term=self.engine.term)
        if not self.is_leading:
            self._elections.reset_deadline(now)
            self.proposals.fail_all("leadership was lost before the outcome was known")
            self.reads.leadership_lost()
            self.changes.leadership_lost()
            self.replicas.leadership_lost()
        for member in self._peers.members.members:
            self.replicas.update_connected(member.name)
        self._report_role(self.is_leading)

    def _extend_peer_timeouts(self, blocked_at: float) -> None:
        """Restart the peers' timeouts, because this node could not receive messages while a sync blocked the loop."""
        self._elections.reset_deadline(self._env.clock.monotonic())
        for peer in self.guard.heard_since(blocked_at - self._config.election_max_ms / 1000):
            self.engine.mark_alive(peer)

    def abort(self, reason: str) -> None:
        """Fail everything that is pending, because the node is leaving consensus."""
        self.proposals.fail_all(reason)
        self.reads.fail_all()
        self.changes.leadership_lost()
        self.replicas.leadership_lost()

    # --- committing ---------------------------------------------------------------------------------------------------

    def _tick(self, now: float) -> None:
        """Tick the engine, unless this is a sole voter with unsynced entries, which pysyncobj would commit."""
        if not self._must_wait_for_sync():
            self.engine.tick()
            self._after_engine(now)

    def request_prompt_notices(self) -> None:
        """Ask the leader to report its next commits without delay, unless most of the last request remains."""
        engine = self.engine
        if self.is_leading or (engine.term, engine.commit_index) < self._renew_notices_at:
            return
        if engine.leader:
            self._renew_notices_at = (engine.term, engine.commit_index + PROMPT_ENTRIES // 2)
            self._send_now(engine.leader, NoticeRequest(engine.term))
            self._wake()

    def _must_wait_for_sync(self) -> bool:
        return self._is_sole_voter and self._wal.last_index > self._wal.durable_index

    def _after_sync(self, now: float) -> None:
        """Commit the entries that were waiting only for this leader's own sync."""
        if self._is_sole_voter:
            # Tick without proposals, so that the engine commits exactly what is durable.
            if self.engine.is_leader and self.engine.commit_index < self._wal.durable_index:
                self._tick(now)
            return
        self._acks_replayed_position = self._wal.synced_position
        acks = self.guard.replay_capped_acks()
        if acks:
            self._run_actions(acks, now)
            self._tick(now)

    # --- sending messages ---------------------------------------------------------------------------------------------

    def _emit(self, peer: str, raw: dict[str, Any]) -> None:
        """Convert and queue a message from the engine. Its acknowledgements and snapshots are replaced by our own."""
        kind = raw["type"]
        position = self._wal.position
        message: Message
        if kind == "append_entries":
            if "prevLogIdx" not in raw:
                self.replicas.schedule_snapshot(peer)
                return
            if self._is_being_removed(peer):
                return
            entries = raw["entries"]
            raw["entries"] = self._wal.load_payloads(self._wal.loadable_prefix(entries))
            if len(raw["entries"]) < len(entries):
                self.engine.set_next_index(peer, raw["entries"][-1][1] + 1)
                self.replicas.pause(peer)
            if not self._outbox.add_append(peer, raw, position if self._is_sole_voter else self._sole_change_position):
                self.replicas.pause(peer)
        elif kind == "request_vote":
            is_transfer = self._elections.transfer_term == raw["term"]
            message = messages.RequestVote(raw["term"], raw["last_log_index"], raw["last_log_term"], is_transfer)
            self._outbox.add(peer, message, position)
        elif kind == "response_vote":
            self._elections.reset_deadline(self._env.clock.monotonic())
            self._outbox.add(peer, VoteReply(raw["term"]), position)
        else:
            assert kind in ("next_node_idx", "apply_command"), kind

    def _is_being_removed(self, peer: str) -> bool:
        """Return whether the engine has just appended the peer's removal, which the peer must never receive.

        If the leader then lost that entry, the peer would neither campaign nor vote for the others' shorter logs.
        """
        return self._are_members_stale and not self._peers.is_in_newest_configuration(peer)

    def acknowledge_snapshot(self, peer: str, index: int) -> None:
        self._outbox.add(peer, AppendReply(self.engine.term, index + 1, True), self._wal.position)
        self._wake()

    def _send_when_durable(self, peer: str, message: Message) -> None:
        """Send the message once the state that it depends on is durable."""
        wal = self._wal
        if isinstance(message, (ReadAck, PreVoteReply, TermNotice)):
            self._outbox.add(peer, message, wal.term_position)  # these depend only on the term
            return
        if self._storage.sync.running and isinstance(message, AppendReply) and message.success:
            # A sync is running, so acknowledge the durable prefix now, which also shows that this node is alive.
            durable = AppendReply(message.term, min(message.next_index - 1, wal.durable_index) + 1, True)
            self._outbox.add(peer, durable, wal.term_position)
        self._outbox.add(peer, message, wal.position)

    def _send_now(self, peer: str, message: Message) -> None:
        self._outbox.add(peer, message, 0)

    def _send_ready(self) -> None:
        """Send the queued messages that are not waiting for a sync."""
        if not len(self._outbox):
            return
        self._peers.transport.suppress_auto_flush()
        for peer, first_unsent in self._outbox.send_ready(self._wal.synced_position).items():
            self.replicas.on_append_dropped(peer, first_unsent)
        self._peers.transport.flush()

    # --- members ------------------------------------------------------------------------------------------------------

    def _on_members_changed(self) -> None:
        if self._is_sole_voter:  # no append may leave before a promotion is durable (`Roster.proves_rollback`)
            self._sole_change_position = self._wal.position
        self._are_members_stale = True

    def refresh_members(self) -> None:
        self._are_members_stale = False
        self.reads.members = self.changes.members = members = self._peers.refresh_members()
        self.guard.set_members(members)
        self._clocks.set_members(members)
        self._is_sole_voter = members.voters == {self._config.name}
        self.engine.set_members(members.voters, members.learners)
        self.replicas.set_members(members.voters | members.learners)
        for member in members.members:
            self.replicas.update_connected(member.name)  # it may have connected before it became a member
        self.guard.set_applied_members(self._storage.machine.members, self._wal.node_id)
        self._peers.update_connections()

    def on_members_applied(self) -> bool:
        """Handle an applied MEMBERS entry. Return False if it removed this node and no later entry adds it back."""
        was_member = self.guard.was_member
        self.guard.set_applied_members(self._storage.machine.members, self._wal.node_id)
        # A superseded configuration does not affect the roster.
        if self._peers.roster.own_view(self.guard.applied_members) == self._peers.members:
            self._peers.refresh_roster()
            self._env.scheduler.call_soon(self._peers.update_connections)  # after this iteration's responses are sent
            # Only the state records that this entry is committed, so flush it to survive a restart.
            self._storage.flusher.is_requested |= bool(self._peers.members.number)
        if (
            not was_member
            or self.guard.was_member
            or self._peers.members.has_member(self._config.name, self._wal.node_id)
        ):
            return True
        self._peers.on_removed()
        return False
