"""Checks that a node does not disrupt a healthy cluster.

These rules are needed for availability rather than safety (Ongaro's thesis, 4.2.3, 6.2 and 9.6).
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Any

from kvstore.raft.guard import Action, Campaign, Deliver, ForgetAcks, Send
from kvstore.raft.model.members import Configuration
from kvstore.raft.wire import messages
from kvstore.raft.wire.messages import (
    AppendEntries,
    AppendReply,
    Message,
    PreVote,
    PreVoteReply,
    ReadAck,
    ReadProbe,
    RequestVote,
    TimeoutNow,
)
from tests.campaigns.simulation.checks.ledger import InvariantViolation

if TYPE_CHECKING:
    from tests.campaigns.simulation.checks.process import ProcessMonitor

RULES = {
    "leader stickiness": "a node in contact with a live leader grants no vote or pre-vote, except in a transfer",
    "pre-vote": "a node starts an election only after winning a pre-vote, or at the leader's request",
    "deaf leader": "a leader steps down if it has not heard from a quorum for an election timeout",
    "appends in order": (
        "a leader sends entries in order, resends only those that may have been lost, and never skips rejected ones"
    ),
}
_REQUEST_VOTE_TAG = 3  # the second byte of a RequestVote message
# A loop iteration reads the clock once, at its start. The checks read it later, after up to four stalls.
_SLACK_S = 0.6
# A longer sync on the event loop restarts the leader's quorum timeout, because no replies could be read.
_BLOCKED_THRESHOLD_S = 0.25


class ConductMonitor:
    """Checks `RULES` for one process. Must be created after its `ProcessMonitor` has started."""

    def __init__(self, monitor: ProcessMonitor) -> None:
        self._monitor = monitor
        raft: Any = monitor.raft
        self._raft = raft
        self._election_min_s = raft.config.election_min_ms / 1000
        self._election_max_s = raft.config.election_max_ms / 1000
        self._leader_contact_at = -math.inf
        self._leader = ""
        # term -> peers that granted a pre-vote for it (recent terms only)
        self._pre_vote_grants: dict[int, set[str]] = {}
        self._transfer_term = 0  # the term in which the leader asked this node to take over
        # The term of the latest election that this node started, and the configuration at that time.
        self._campaign: tuple[int, Configuration] | None = None
        self._replied_at: dict[str, float] = {}  # peer -> time of its last current-term reply
        self._leader_term = 0
        self._quorum_timer_start = 0.0
        self._last_configuration: object = None
        # peer -> (term, last index sent). A peer is removed when messages to it may have been lost.
        self._sent_positions: dict[str, tuple[int, int]] = {}
        # peer -> last index actually sent, if acknowledgements have since advanced `_sent_positions` beyond it
        self._actual_sent_indexes: dict[str, int] = {}
        # (peer, term) -> lowest index that the peer has rejected on this connection since its last acknowledgement
        self._lowest_rejected_indexes: dict[tuple[str, int], int] = {}
        self._hook_node(raft)
        self._hook_driver(raft._driver)

    def _hook_node(self, raft: Any) -> None:
        create_driver = raft._create_driver
        peer_up = raft.peer_up
        peer_down = raft.peer_down
        send = raft.peers.transport.send

        def create_driver_hook() -> None:
            create_driver()
            self._hook_driver(raft._driver)

        def peer_up_hook(name: str) -> None:
            self._sent_positions.pop(name, None)
            for key in [key for key in self._lowest_rejected_indexes if key[0] == name]:
                del self._lowest_rejected_indexes[key]
            peer_up(name)

        def peer_down_hook(name: str) -> None:
            self._sent_positions.pop(name, None)
            if name in (self._leader, raft._driver.engine.leader):
                self._leader_contact_at = -math.inf
            peer_down(name)

        def send_hook(peer: str, body: bytes) -> bool:
            if body[1] == _REQUEST_VOTE_TAG:
                self._monitor._run_check(self._check_vote_request, messages.decode(body))
            return send(peer, body)  # type: ignore[no-any-return]

        raft._create_driver = create_driver_hook
        raft.peer_up = peer_up_hook
        raft.peer_down = peer_down_hook
        raft.peers.transport.send = send_hook

    def _hook_driver(self, driver: Any) -> None:
        tick = driver._tick
        run_actions = driver._run_actions
        extend_timeouts = driver._extend_peer_timeouts
        add_append = driver._outbox.add_append

        def extend_timeouts_hook(blocked_at: float) -> None:
            if (now := driver._env.clock.monotonic()) - blocked_at > _BLOCKED_THRESHOLD_S:
                self._quorum_timer_start = now
            extend_timeouts(blocked_at)

        def run_actions_hook(actions: list[Action], now: float) -> None:
            if any(isinstance(action, Campaign) for action in actions):
                self._campaign = (driver.engine.term + 1, self._monitor.configuration())
            run_actions(actions, now)

        def tick_hook(now: float) -> None:
            tick(now)
            if driver.engine.is_leader:
                self._monitor._run_check(self._check_quorum_contact, now)

        def add_append_hook(peer: str, append: dict[str, Any], position: int) -> bool:
            if append["entries"]:
                self._monitor._run_check(
                    self._check_append_order, peer, append["term"], append["prevLogIdx"] + 1, len(append["entries"])
                )
            return add_append(peer, append, position)  # type: ignore[no-any-return]

        driver._run_actions = run_actions_hook
        driver._extend_peer_timeouts = extend_timeouts_hook
        driver._tick = tick_hook
        driver._outbox.add_append = add_append_hook
        self._hook_guard()
        self._hook_replicas()

    def _hook_guard(self) -> None:
        guard = self._raft._driver.guard
        receive = guard.receive

        def receive_hook(peer: str, message: Message, now: float) -> list[Action]:
            term = self._raft._driver.engine.term
            actions: list[Action] = receive(peer, message, now)
            self._monitor._run_check(self._check_received, peer, message, term, now, actions)
            return actions

        guard.receive = receive_hook

    def _hook_replicas(self) -> None:
        replicas = self._raft._driver.replicas
        append_dropped = replicas.on_append_dropped
        snapshot_sent = replicas._on_snapshot_sent

        def append_dropped_hook(peer: str, first_unsent: int) -> None:
            self._sent_positions.pop(peer, None)
            append_dropped(peer, first_unsent)

        def snapshot_sent_hook(peer: str, *outcome: Any) -> None:
            self._sent_positions.pop(peer, None)
            snapshot_sent(peer, *outcome)

        replicas.on_append_dropped = append_dropped_hook
        replicas._on_snapshot_sent = snapshot_sent_hook

    def _check_received(self, peer: str, message: Message, term: int, now: float, actions: list[Action]) -> None:
        """Check the guard's `actions` for a message that arrived while this node was in `term`."""
        if isinstance(message, (AppendReply, ReadAck)):
            if message.term == term:
                self._replied_at[peer] = now
            if isinstance(message, AppendReply) and message.term == term:
                if ForgetAcks(peer) in actions:  # the "false alarm" rule verifies the loss
                    self._lowest_rejected_indexes.pop((peer, term), None)
                self._record_append_reply(peer, message)
        elif isinstance(message, (AppendEntries, ReadProbe)):
            if message.term >= term and actions:
                self._leader_contact_at = now
                self._leader = peer
        elif isinstance(message, PreVoteReply):
            if message.granted:
                self._pre_vote_grants.setdefault(message.next_term, set()).add(peer)
        elif isinstance(message, TimeoutNow):
            if message.term == term:
                self._transfer_term = term + 1
        elif isinstance(message, PreVote):
            for action in actions:
                if isinstance(action, Send) and isinstance(action.message, PreVoteReply) and action.message.granted:
                    self._check_stickiness(peer, "a pre-vote", message.next_term, now)
        elif (
            isinstance(message, RequestVote)
            and not message.transfer
            and any(isinstance(action, Deliver) for action in actions)
        ):
            self._check_stickiness(peer, "a vote", message.term, now)

    def _check_stickiness(self, candidate: str, vote_kind: str, term: int, now: float) -> None:
        elapsed_s = now - self._leader_contact_at
        if elapsed_s < self._election_min_s:
            message = (
                f"{self._monitor.name} considers {vote_kind} for {candidate} in term {term}, but heard from the leader"
            )
            raise InvariantViolation("leader stickiness", f"{message} {self._leader} {elapsed_s:.3f} s ago")

    def _check_vote_request(self, request: RequestVote) -> None:
        name = self._monitor.name
        if request.transfer:
            if request.term != self._transfer_term:
                raise InvariantViolation(
                    "pre-vote",
                    f"{name} falsely claims that its leader asked it to take over in term {request.term}",
                )
            return
        granted = {name, *self._pre_vote_grants.get(request.term, ())}
        for term in [term for term in self._pre_vote_grants if term < request.term]:
            del self._pre_vote_grants[term]
        # The message may have been delayed by a sync, so use the configuration from the start of the election.
        campaign_term, configuration = self._campaign or (0, self._monitor.configuration())
        if campaign_term != request.term:
            configuration = self._monitor.configuration()
        if len(granted & configuration.voters) < configuration.quorum:
            supporters = ", ".join(sorted(granted - {name})) or "nobody"
            raise InvariantViolation(
                "pre-vote",
                f"{name} raises its term to {request.term} without a majority: {supporters} granted a pre-vote",
            )

    def _record_append_reply(self, peer: str, reply: AppendReply) -> None:
        """Record where the next append to `peer` must start: after the last entry sent, or at the lowest rejected one.

        A rejection that is no lower than an earlier one is ignored, because it refers to an append that was already in
        flight.
        """
        sent_term, last_index = self._sent_positions.get(peer, (0, 0))
        is_known = sent_term == reply.term
        if reply.success:
            self._lowest_rejected_indexes.pop((peer, reply.term), None)
            if is_known and reply.next_index - 1 > last_index:
                # The leader may resume after the acknowledged entry. If that entry is not yet on its own disk, the
                # acknowledgement is clamped, so any index between the old and the new position is valid.
                self._sent_positions[peer] = (reply.term, reply.next_index - 1)
                self._actual_sent_indexes.setdefault(peer, last_index)
        elif reply.next_index < self._lowest_rejected_indexes.get((peer, reply.term), math.inf):
            self._lowest_rejected_indexes[peer, reply.term] = reply.next_index
            resume_index = max(reply.next_index, self._raft._driver.guard._acked_indexes.get(peer, 0) + 1)
            self._sent_positions[peer] = (
                reply.term,
                min(last_index, resume_index - 1) if is_known else resume_index - 1,
            )

    def _check_append_order(self, peer: str, term: int, first_index: int, count: int) -> None:
        sent_term, last_index = self._sent_positions.get(peer, (0, 0))
        last_sent = self._actual_sent_indexes.pop(peer, last_index)
        if sent_term == term and not min(last_sent, last_index) < first_index <= last_index + 1:
            problem = (
                "the earlier copies cannot have been lost"
                if first_index <= last_index
                else "the skipped entries were rejected or never sent"
            )
            message = (
                f"{self._monitor.name} sends entries starting at {first_index} to {peer} in term {term}, "
                f"after {last_index}"
            )
            raise InvariantViolation("appends in order", f"{message}; {problem}", first_index, last_index)
        self._sent_positions[peer] = (term, first_index + count - 1)

    def _check_quorum_contact(self, now: float) -> None:
        term = self._raft._driver.engine.term
        configuration = self._raft.peers.members
        if term != self._leader_term or configuration is not self._last_configuration:
            # The timeout restarts after an election or a configuration change.
            self._leader_term = term
            self._last_configuration = configuration
            self._quorum_timer_start = now
        if now - self._quorum_timer_start <= self._election_max_s + _SLACK_S:
            return
        cutoff = now - self._election_max_s - _SLACK_S
        responsive_count = sum(
            1
            for member in configuration.members
            if member.voter
            and (member.name == self._monitor.name or self._replied_at.get(member.name, -math.inf) >= cutoff)
        )
        if responsive_count < configuration.quorum:
            message = f"{self._monitor.name} leads term {term}, but heard from only {responsive_count} of the voters in"
            raise InvariantViolation("deaf leader", f"{message} the last {self._election_max_s + _SLACK_S:.1f} s")
