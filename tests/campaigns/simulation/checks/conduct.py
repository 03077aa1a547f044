"""Checks how a node behaves towards the others. These rules keep a healthy cluster undisturbed.

- **leader stickiness**: a node that heard from a living leader within the minimum election timeout grants no vote and
  no pre-vote. The exception is a candidate that the leader itself asked to take over;
- **pre-vote**: a node raises the term only if a majority of the voters granted its pre-vote, or
  the leader asked for it;
- **deaf leader**: a leader steps down if it hears no majority of the voters for an election timeout. The timeout
  begins anew after a sync has blocked its event loop, because it could not listen meanwhile;
- **appends in order**: each append to a peer continues the one before, or begins where the peer refused. A leader sends
  entries again only if they may have been lost.

The safety proof of Raft does not need these rules, but a cluster needs them to stay available (Ongaro's thesis, 4.2.3,
6.2 and 9.6). `Conduct` listens to the guard, which judges messages, to the transport, and to the engine's tick. It
records by itself when each peer was heard, and does not use the product's own record.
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
from tests.campaigns.simulation.checks.ledger import Broken

if TYPE_CHECKING:
    from tests.campaigns.simulation.checks.process import Watch

RULES = {
    "leader stickiness": "a node that hears a living leader grants no vote and no pre-vote, except in a transfer",
    "pre-vote": "a node raises the term only after a majority granted its pre-vote, or when the leader asked for it",
    "deaf leader": "a leader steps down if it hears no majority for an election timeout",
    "appends in order": (
        "a leader sends a peer all entries in order: it repeats only those that may be lost, "
        "and skips none that were refused"
    ),
}
_REQUEST_VOTE = 3  # the second byte of a RequestVote message
# A turn reads the clock once, when it begins. The checks read it later, after up to four stalls.
_SLACK_S = 0.6
# A shorter sync on the loop is no excuse for a leader that hears nobody.
_BLOCKED_S = 0.25


class Conduct:
    """Watches the conduct of one process. Create it after the process's `Watch` has begun."""

    def __init__(self, watch: Watch) -> None:
        self._watch = watch
        raft: Any = watch.raft
        self._raft = raft
        self._min_s = raft.config.election_min_ms / 1000
        self._max_s = raft.config.election_max_ms / 1000
        self._heard_leader_at = -math.inf
        self._leader = ""
        # term -> peers that granted a pre-vote for it; the newest few terms only
        self._grants: dict[int, set[str]] = {}
        self._asked_for = 0  # the term that the leader asked this node to raise
        # the term of its campaign, and the configuration when that began
        self._campaign: tuple[int, Configuration] | None = None
        self._answered_at: dict[str, float] = {}  # peer -> when the leader last heard it in its present term
        self._led_term = 0
        self._led_from = 0.0
        self._quorum_of: object = None
        # peer -> (term, last entry sent). Without an entry if the peer may have lost some of them.
        self._sent: dict[str, tuple[int, int]] = {}
        # peer -> the last entry sent, if acknowledgements have moved `_sent` forward since.
        self._unnoted: dict[str, int] = {}
        # (peer, term) -> the lowest index that the peer refused on this connection since its last acknowledgement
        self._refused: dict[tuple[str, int], int] = {}
        self._listen(raft)
        self._listen_to_appends(raft)

    def _listen(self, raft: Any) -> None:
        build_engine, tick, peer_down, send = raft._build_engine, raft._tick, raft.peer_down, raft._transport.send
        act, excuse_silence = raft._run_actions, raft._extend_peer_timeouts

        def excusing(blocked_at: float) -> None:
            if (now := raft._env.clock.monotonic()) - blocked_at > _BLOCKED_S:
                self._led_from = now
            excuse_silence(blocked_at)

        def acting(todo: list[Action], now: float) -> None:
            if any(isinstance(action, Campaign) for action in todo):
                self._campaign = (raft._engine.term + 1, self._watch.configuration())
            act(todo, now)

        def building() -> None:
            build_engine()
            self._listen_to_guard()
            self._listen_to_replicas()

        def ticking(now: float) -> None:
            tick(now)
            if raft._engine.is_leader:
                self._watch._judge(self._leads, now)

        def losing(name: str) -> None:
            if name in (self._leader, raft._engine.leader):
                self._heard_leader_at = -math.inf
            peer_down(name)

        def sending(peer: str, body: bytes) -> bool:
            if body[1] == _REQUEST_VOTE:
                self._watch._judge(self._asks_for_votes, messages.decode(body))
            return send(peer, body)  # type: ignore[no-any-return]

        raft._run_actions, raft._extend_peer_timeouts = acting, excusing
        raft._build_engine, raft._tick, raft.peer_down, raft._transport.send = building, ticking, losing, sending
        self._listen_to_guard()

    def _listen_to_guard(self) -> None:
        guard = self._raft._guard
        receive = guard.receive

        def receiving(peer: str, message: Message, now: float) -> list[Action]:
            term = self._raft._engine.term
            actions: list[Action] = receive(peer, message, now)
            self._watch._judge(self._received, peer, message, term, now, actions)
            return actions

        guard.receive = receiving

    def _listen_to_appends(self, raft: Any) -> None:
        outbox = raft._outbox
        add_append, peer_up, peer_down = outbox.add_append, raft.peer_up, raft.peer_down

        def adding(peer: str, m: dict[str, Any], needs: int) -> bool:
            if m["entries"]:
                self._watch._judge(self._appends, peer, m["term"], m["prevLogIdx"] + 1, len(m["entries"]))
            return add_append(peer, m, needs)  # type: ignore[no-any-return]

        def connected(name: str) -> None:
            self._sent.pop(name, None)
            for key in [key for key in self._refused if key[0] == name]:
                del self._refused[key]
            peer_up(name)

        def disconnected(name: str) -> None:
            self._sent.pop(name, None)
            peer_down(name)

        outbox.add_append, raft.peer_up, raft.peer_down = adding, connected, disconnected
        self._listen_to_replicas()

    def _listen_to_replicas(self) -> None:
        replicas = self._raft._replicas
        append_not_sent, snapshot_sent = replicas.on_append_dropped, replicas._on_snapshot_sent

        def leaving(peer: str, first_unsent: int) -> None:
            self._sent.pop(peer, None)
            append_not_sent(peer, first_unsent)

        def installed(peer: str, *outcome: Any) -> None:
            self._sent.pop(peer, None)
            snapshot_sent(peer, *outcome)

        replicas.on_append_dropped, replicas._on_snapshot_sent = leaving, installed

    # --- received messages --------------------------------------------------------------------------------------------

    def _received(self, peer: str, m: Message, term: int, now: float, actions: list[Action]) -> None:
        """The guard has judged a message. `term` is this node's term at that moment."""
        if isinstance(m, (AppendReply, ReadAck)):
            if m.term == term:
                self._answered_at[peer] = now
            if isinstance(m, AppendReply) and m.term == term:
                if ForgetAcks(peer) in actions:  # the rule "false alarm" checks that entries were lost
                    self._refused.pop((peer, term), None)
                self._answered(peer, m)
        elif isinstance(m, (AppendEntries, ReadProbe)):
            if m.term >= term and actions:
                self._heard_leader_at, self._leader = now, peer
        elif isinstance(m, PreVoteReply):
            if m.granted:
                self._grants.setdefault(m.next_term, set()).add(peer)
        elif isinstance(m, TimeoutNow):
            if m.term == term:
                self._asked_for = term + 1
        elif isinstance(m, PreVote):
            for action in actions:
                if isinstance(action, Send) and isinstance(action.message, PreVoteReply) and action.message.granted:
                    self._grants_a_vote(peer, "a pre-vote", m.next_term, now)
        elif isinstance(m, RequestVote) and not m.transfer and any(isinstance(action, Deliver) for action in actions):
            self._grants_a_vote(peer, "a vote", m.term, now)

    # --- rules --------------------------------------------------------------------------------------------------------

    def _grants_a_vote(self, candidate: str, what: str, term: int, now: float) -> None:
        since_s = now - self._heard_leader_at
        if since_s < self._min_s:
            message = f"{self._watch.name} considers {what} for {candidate} in term {term}, but heard the leader"
            raise Broken("leader stickiness", f"{message} {self._leader} {since_s:.3f} s ago")

    def _asks_for_votes(self, m: RequestVote) -> None:
        name = self._watch.name
        if m.transfer:
            if m.term != self._asked_for:
                raise Broken(
                    "pre-vote",
                    f"{name} claims that its leader asked it to raise the term to {m.term}, but the leader did not",
                )
            return
        granted = {name, *self._grants.get(m.term, ())}
        for term in [term for term in self._grants if term < m.term]:
            del self._grants[term]
        # The message may have waited for the disk. Judge it by the configuration at the time of the request.
        began_in, configuration = self._campaign or (0, self._watch.configuration())
        if began_in != m.term:
            configuration = self._watch.configuration()
        if len(granted & configuration.voters) < configuration.quorum:
            told = ", ".join(sorted(granted - {name})) or "nobody"
            raise Broken(
                "pre-vote", f"{name} raises its term to {m.term} without a majority: {told} granted a pre-vote"
            )

    def _answered(self, peer: str, m: AppendReply) -> None:
        """Note where the next append to this peer must begin: after the last entry sent, or at the lowest refused
        entry. A refusal that is not lower than an earlier one is ignored: it answers an append that the leader sent
        before it knew of the first refusal."""
        sent_term, last = self._sent.get(peer, (0, 0))
        is_known = sent_term == m.term
        if m.success:
            self._refused.pop((peer, m.term), None)
            if is_known and m.next_index - 1 > last:
                # The leader may go on after the acknowledged entry. If its own disk does not hold that entry yet, the
                # engine lowers the acknowledgement, and the leader may go on anywhere between where it was and there.
                self._sent[peer] = (m.term, m.next_index - 1)
                self._unnoted.setdefault(peer, last)
        elif m.next_index < self._refused.get((peer, m.term), math.inf):
            self._refused[peer, m.term] = m.next_index
            begins = max(m.next_index, self._raft._guard._acked.get(peer, 0) + 1)
            self._sent[peer] = (m.term, min(last, begins - 1) if is_known else begins - 1)

    def _appends(self, peer: str, term: int, first: int, count: int) -> None:
        sent_term, last = self._sent.get(peer, (0, 0))
        unnoted = self._unnoted.pop(peer, last)
        if sent_term == term and not min(unnoted, last) < first <= last + 1:
            what = "those entries cannot be lost" if first <= last else "those between were refused, or never sent"
            message = f"{self._watch.name} sends entries from {first} on to {peer} in term {term}, after {last}"
            raise Broken("appends in order", f"{message}; {what}", first, last)
        self._sent[peer] = (term, first + count - 1)

    def _leads(self, now: float) -> None:
        """Check that a leader still hears a quorum. Called after each tick, in which it could have stepped down."""
        term = self._raft._engine.term
        configuration = self._raft._members
        if term != self._led_term or configuration is not self._quorum_of:
            # After an election or a change of the voters, the leader has a full timeout to hear them.
            self._led_term, self._quorum_of, self._led_from = term, configuration, now
        if now - self._led_from <= self._max_s + _SLACK_S:
            return
        due = now - self._max_s - _SLACK_S
        heard = sum(
            1
            for member in configuration.members
            if member.voter
            and (member.name == self._watch.name or self._answered_at.get(member.name, -math.inf) >= due)
        )
        if heard < configuration.quorum:
            message = f"{self._watch.name} leads term {term}, and has heard only {heard} of the voters (with itself) in"
            raise Broken("deaf leader", f"{message} the last {self._max_s + _SLACK_S:.1f} s")
