"""Checks every Raft message before the engine sees it, and decides what this node may promise in reply.

pysyncobj elects, replicates and commits, but it trusts every message. `docs/develop/raft.md` lists the resulting faults
by number. The guard stands in between. It takes a message and the time, and returns actions, which the node carries out
in order. It is pure: it reads the engine and the log, and changes neither.

The rules:

- **Terms**: an acknowledgement from another term is dropped (fault 3).
- **Appends**: the log is truncated only at a conflict, and never at or below the commit index. An acknowledgement
  covers only the entries that the message proved, and the commit index rises no further than that (faults 2, 4). A
  refusal says from which index the leader should go on: the end of the log, or the commit index + 1 (fault 20).
- **Acknowledgements**: only those of members count (fault 18). The leader counts itself only for entries that are on
  its own disk. So if a peer acknowledges more than that, the engine first hears of the durable part. This is also a
  sign of life. The engine hears of the rest after the leader's next sync (faults 1, 16).
- **Lost entries**: a refusal below what a peer has acknowledged is stale at first. If such refusals continue although
  the leader has resent from there, the peer's disk has lost entries, and its acknowledgements no longer count.
- **Votes**: one for each voter and term, and only from voters (fault 13). A node grants no vote while a leader lives,
  except in a leadership transfer. It wins a pre-vote before it raises its term (fault 12). A leader or candidate with a
  lower term is told the higher one.
- **Reads**: a probe is acknowledged only in its own term.
- A malformed message, or one that makes no sense at this node, is dropped and counted in `dropped`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import Any, Union

from msgspec import Struct

from kvstore.raft.elections import Elections
from kvstore.raft.engine import Engine
from kvstore.raft.lag import Lag
from kvstore.raft.log.wal import Wal
from kvstore.raft.model.fsm import EntryKind
from kvstore.raft.model.members import Configuration, MalformedConfiguration
from kvstore.raft.wire.messages import (
    AppendEntries,
    AppendReply,
    Message,
    PreVote,
    PreVoteReply,
    ReadAck,
    ReadProbe,
    ReadReply,
    ReadRequest,
    RequestVote,
    SnapshotRequest,
    StateDigest,
    TermNotice,
    TimeoutNow,
    VoteReply,
)

_KINDS = frozenset(int(kind) for kind in EntryKind)
# Refusals that were in flight before the leader resent have arrived by then. A mistake would only cost a resend.
LOST_AFTER_S = 1.0


class SafetyViolation(Exception):
    """A committed entry would have to change. Raft proves that this cannot happen, so the node stops."""


class Send(Struct, frozen=True, gc=False):
    """Send the message once everything that the log holds now is durable."""

    peer: str
    message: Message


class Deliver(Struct, frozen=True):
    """Give the engine a message in its own form."""

    peer: str
    message: dict[str, Any]


class DeliverAck(Struct, frozen=True, gc=False):
    """Give the engine an acknowledgement. `is_news`: the peer has just sent it, so the peer is alive."""

    peer: str
    next_index: int
    success: bool
    is_news: bool = True


class AdoptTerm(Struct, frozen=True, gc=False):
    term: int


class Campaign(Struct, frozen=True, gc=False):
    """Raise the term and ask for votes now."""

    transfer: bool = False


class HandleRead(Struct, frozen=True, gc=False):
    """Process a checked message about reads."""

    peer: str
    message: Union[ReadAck, ReadRequest, ReadReply]


class HandleRepair(Struct, frozen=True, gc=False):
    """Process a message about the state of a peer."""

    peer: str
    message: Union[SnapshotRequest, StateDigest]


class ForgetAcks(Struct, frozen=True, gc=False):
    """The peer has lost entries that it had acknowledged."""

    peer: str


class Removed(Struct, frozen=True, gc=False):
    """This node is no longer a member."""


Action = Union[Send, Deliver, DeliverAck, AdoptTerm, Campaign, HandleRead, HandleRepair, ForgetAcks, Removed]


class Guard:
    """The rules, for one node.

    The node keeps these up to date:

    - `members`: the configuration in force, committed or not.
    - `applied_members`: the last configuration that this node applied; empty before the first.
    - `was_member`: whether `applied_members` holds this node, with its node id.
    - `applied_last`: term and index of the last applied entry.
    """

    def __init__(self, name: str, engine: Engine, log: Wal, elections: Elections) -> None:
        self.name = name
        self.engine = engine
        self.log = log
        self.elections = elections
        self.members = Configuration()
        self.applied_members = Configuration()
        self.applied_last = (0, 0)
        self.was_member = False
        self.lag = Lag()
        self.dropped: Counter[str] = Counter()
        self._acked: dict[str, int] = {}  # highest index that each peer has acknowledged in this term
        self._heard_at: dict[str, float] = {}  # when each peer last responded in this term
        self._refused: dict[str, int] = {}  # the lowest index in each peer's refusals since it last acknowledged
        self._doubted_at: dict[str, float] = {}  # since when a peer has only refused what it had acknowledged
        self._leader_of: tuple[int, str] = (0, "")
        self._handlers: dict[type, Callable[..., list[Action]]] = {
            AppendEntries: self._append_entries,
            AppendReply: self._append_reply,
            RequestVote: self._request_vote,
            VoteReply: self._vote_reply,
            PreVote: self._pre_vote,
            PreVoteReply: self._pre_vote_reply,
            TermNotice: self._term_notice,
            TimeoutNow: self._timeout_now,
            ReadProbe: self._read_probe,
            ReadAck: self._read_message,
            ReadRequest: self._read_message,
            ReadReply: self._read_message,
            SnapshotRequest: self._repair_message,
            StateDigest: self._repair_message,
        }

    def set_members(self, members: Configuration) -> None:
        """Replace the configuration in force.

        Forget the acknowledgements under a name if another node has that name now: the new node may hold nothing yet.
        """
        for name in self._heard_at.keys() | self._acked.keys() | self._refused.keys():
            before, now = self.members.get(name), members.get(name)
            if before is None or now is None or (before.node_id and before.node_id != now.node_id):
                self._acked.pop(name, None)
                self.peer_up(name)
                self._heard_at.pop(name, None)
        self.members = members

    def set_applied_members(self, payload: bytes, node_id: str) -> None:
        """Note the members as the state machine holds them. `node_id` is this node's: another node may have
        had its name."""
        self.applied_members = Configuration.decode(payload) if payload else Configuration()
        self.was_member = self.applied_members.holds(self.name, node_id)

    def receive(self, peer: str, message: Message, now: float) -> list[Action]:
        """Return the actions that respond to a message from `peer`."""
        return self._handlers[type(message)](peer, message, now)

    def _drop(self, reason: str) -> list[Action]:
        self.dropped[reason] += 1
        return []

    # --- log replication, as a follower -------------------------------------------------------------------------------

    def _append_entries(self, peer: str, m: AppendEntries, now: float) -> list[Action]:
        engine, log = self.engine, self.log
        if m.term < engine.term:
            return [Send(peer, TermNotice(engine.term))]
        if not _well_formed(m):
            return self._drop("malformed")
        if not self._is_the_leader(peer, m.term):
            return self._drop("two_leaders")
        self.lag.heard_append(m.commit_index, self.applied_last[1], self.elections.heard_at)
        self.elections.heard_leader(now)
        commit = engine.commit_index
        previous, entries = m.prev_index, m.entries
        end = previous + len(entries)
        if previous < commit:
            # Every later leader's log agrees with our committed entries, even with those that we no longer hold.
            if end < commit:
                return self._heartbeat(peer, m, end, end + 1, True)
            if end > previous and entries[commit - previous - 1][0] != log.term_at(commit):
                raise SafetyViolation(f"{peer} sent another entry {commit} in term {m.term}; ours is committed")
            entries = entries[commit - previous :]
            previous = commit
        elif previous > log.last_index:
            return self._heartbeat(peer, m, commit, log.last_index + 1, False)
        elif log.term_at(previous) != m.prev_term:
            if previous == commit:
                raise SafetyViolation(f"{peer} claims term {m.prev_term} for entry {commit}; ours is committed")
            return self._heartbeat(peer, m, commit, commit + 1, False)
        matched = 0
        for term, _ in entries:
            if log.term_at(previous + matched + 1) != term:
                break
            matched += 1
        previous += matched
        if matched == len(entries):
            return self._heartbeat(peer, m, previous, previous + 1, True)
        new = [(payload, previous + 1 + at, term) for at, (term, payload) in enumerate(entries[matched:])]
        previous_term = log.term_at(previous)
        assert previous_term is not None
        assert previous >= commit
        message = {
            "type": "append_entries",
            "term": m.term,
            "commit_index": min(m.commit_index, end),
            "prevLogIdx": previous,
            "prevLogTerm": previous_term,
            "entries": new,
        }
        return [Deliver(peer, message), Send(peer, AppendReply(m.term, end + 1, True))]

    def _heartbeat(self, peer: str, m: AppendEntries, proven: int, next_index: int, success: bool) -> list[Action]:
        """An append that does not change the log. It begins at the log's end, so the engine has nothing to truncate."""
        message = {
            "type": "append_entries",
            "term": m.term,
            "commit_index": min(m.commit_index, proven),
            "prevLogIdx": self.log.last_index,
            "prevLogTerm": self.log.last_term,
            "entries": [],
        }
        return [Deliver(peer, message), Send(peer, AppendReply(m.term, next_index, success))]

    def _is_the_leader(self, peer: str, term: int) -> bool:
        if self._leader_of[0] < term and not (self.engine.is_leader and self.engine.term == term):
            self._leader_of = (term, peer)
        return self._leader_of == (term, peer)

    # --- log replication, as the leader -------------------------------------------------------------------------------

    def heard_since(self, then: float) -> set[str]:
        """Return the peers that have responded to this leader, in its term, since the time `then`."""
        return {peer for peer, at in self._heard_at.items() if at >= then}

    def acknowledged(self, peer: str) -> int:
        """Return the last index that a peer has acknowledged in this term, even if the leader has not synced it."""
        return self._acked.get(peer, 0)

    def _append_reply(self, peer: str, m: AppendReply, now: float) -> list[Action]:
        engine = self.engine
        if m.term > engine.term:
            return [AdoptTerm(m.term)]
        if m.term != engine.term or not engine.is_leader:
            return self._drop("stale_acknowledgement")
        if self.members.get(peer) is None:
            return self._drop("not_a_member")
        if not 1 <= m.next_index <= self.log.last_index + 1:
            return self._drop("malformed")
        self._heard_at[peer] = now
        if not m.success:
            if m.next_index <= self.acknowledged(peer) and now - self._doubted_at.setdefault(peer, now) > LOST_AFTER_S:
                del self._acked[peer], self._doubted_at[peer]
                self._refused[peer] = m.next_index
                return [ForgetAcks(peer), DeliverAck(peer, m.next_index, False)]
            # Only a refusal that names a lower index is news. Example: of several appends on their way, the first is
            # refused for a conflict, and then the others are refused for the gap before them. Those refusals were
            # sent before the leader responded to the first one. And a stale refusal never leads back before entries
            # that the peer has acknowledged.
            next_index = max(m.next_index, self._acked.get(peer, 0) + 1)
            if self._refused.get(peer, next_index + 1) <= next_index:
                return [DeliverAck(peer, engine.match_index(peer) + 1, True)]
            self._refused[peer] = next_index
            return [DeliverAck(peer, next_index, False)]
        self._refused.pop(peer, None)
        self._doubted_at.pop(peer, None)
        acked = max(self._acked.get(peer, 0), m.next_index - 1)
        self._acked[peer] = acked
        return [DeliverAck(peer, min(acked, self.log.durable_index) + 1, True)]

    def raise_acks(self) -> list[Action]:
        """Return acknowledgements that count for more after a sync of the leader's log."""
        if not self.engine.is_leader:
            return []
        durable = self.log.durable_index
        return [
            DeliverAck(peer, min(acked, durable) + 1, True, is_news=False)
            for peer, acked in self._acked.items()
            if min(acked, durable) > self.engine.match_index(peer) and self.members.get(peer) is not None
        ]

    def peer_up(self, peer: str) -> None:
        """Note a new connection with a peer. Its refusals count again, because the response to the last one
        may be lost."""
        self._refused.pop(peer, None)
        self._doubted_at.pop(peer, None)

    def term_changed(self) -> None:
        """Forget the acknowledgements of the earlier term."""
        self._acked.clear()
        self._refused.clear()
        self._doubted_at.clear()
        self._heard_at.clear()

    # --- elections ----------------------------------------------------------------------------------------------------

    def _request_vote(self, peer: str, m: RequestVote, now: float) -> list[Action]:
        engine = self.engine
        if m.term < engine.term:
            return [Send(peer, TermNotice(engine.term))]
        if not m.transfer and self._sticks_to_leader(now):
            return self._drop("vote_refused_for_the_leader")
        message = {
            "type": "request_vote",
            "term": m.term,
            "last_log_index": m.last_log_index,
            "last_log_term": m.last_log_term,
        }
        return [Deliver(peer, message)]

    def _sticks_to_leader(self, now: float) -> bool:
        return self.engine.is_leader or self.elections.sticks_to_leader(now)

    def _vote_reply(self, peer: str, m: VoteReply, _now: float) -> list[Action]:
        engine = self.engine
        if m.term != engine.term or not engine.is_candidate:
            return self._drop("stale_vote")
        if not self.members.is_voter(peer):
            return self._drop("not_a_voter")
        if not self.elections.first_vote(m.term, peer):
            return self._drop("repeated_vote")
        return [Deliver(peer, {"type": "response_vote", "term": m.term})]

    def tick(self, now: float) -> list[Action]:
        """Begin a pre-vote if this node has waited long enough for a leader. The node calls this every iteration."""
        engine, elections = self.engine, self.elections
        if engine.is_leader:
            return []
        if not self.members.is_voter(self.name):
            return self._ask_whether_removed(now) if now >= elections.deadline else []
        if self.members.quorum == 1:
            return [Campaign()]  # the only voter: there is nobody to ask
        if now < elections.deadline:
            return []
        elections.begin_pre_vote(engine.term + 1, self.name, now)
        ask = PreVote(engine.term, engine.term + 1, self.log.last_index, self.log.last_term)
        return [Send(voter, ask) for voter in sorted(self.members.voters) if voter != self.name]

    def _ask_whether_removed(self, now: float) -> list[Action]:
        """Ask the voters whether this node was removed, if it was a member and is in no configuration now.

        The leader stops sending to a node as soon as its removal is in the log. So the node may never learn that the
        removal was committed.
        """
        self.elections.begin_pre_vote(self.engine.term + 1, self.name, now)
        if not self.was_member:
            return []
        ask = PreVote(self.engine.term, self.engine.term + 1, self.log.last_index, self.log.last_term)
        return [Send(voter, ask) for voter in sorted(self.members.voters) if voter != self.name]

    def _pre_vote(self, peer: str, m: PreVote, now: float) -> list[Action]:
        engine, log = self.engine, self.log
        up_to_date = (m.last_log_term, m.last_log_index) >= (log.last_term, log.last_index)
        # If the peer is in no configuration, it may have been removed, or it may be newer than our log. It was
        # removed only if the entries that we have applied reach at least as far as its log.
        removed = (
            bool(self.applied_members.members)
            and self.applied_members.get(peer) is None
            and self.members.get(peer) is None
            and self.applied_last >= (m.last_log_term, m.last_log_index)
        )
        granted = m.next_term > engine.term and up_to_date and not removed and not self._sticks_to_leader(now)
        if granted:
            self.elections.granted_pre_vote(m.next_term, now)
        return [Send(peer, PreVoteReply(engine.term, m.next_term, granted, removed))]

    def _pre_vote_reply(self, peer: str, m: PreVoteReply, _now: float) -> list[Action]:
        if m.removed:
            # Ignore the response to an old question. Since then a leader may have spoken, or this name was
            # another node's.
            is_asked = m.next_term == self.elections.pre_vote_term
            # After a restart, this node may not have applied the entry yet that made it a voter. But its log has it.
            was_member = self.was_member or self.members.is_voter(self.name)
            return [Removed()] if was_member and is_asked else self._drop("stale_removal")
        if m.term > self.engine.term:
            return [AdoptTerm(m.term)]
        if not self.members.is_voter(self.name):
            return []
        if not m.granted or not self.members.is_voter(peer) or m.next_term != self.engine.term + 1:
            return []
        if not self.members.has_quorum(self.elections.count_pre_vote(m.next_term, peer)):
            return []
        self.elections.end_pre_vote()
        return [Campaign()]

    def _term_notice(self, _peer: str, m: TermNotice, _now: float) -> list[Action]:
        return [AdoptTerm(m.term)] if m.term > self.engine.term else self._drop("stale_term_notice")

    def _timeout_now(self, peer: str, m: TimeoutNow, _now: float) -> list[Action]:
        if m.term != self.engine.term or self._leader_of != (m.term, peer) or not self.members.is_voter(self.name):
            return self._drop("stale_transfer")
        self.elections.transfer_term = m.term + 1
        return [Campaign(transfer=True)]

    # --- reads --------------------------------------------------------------------------------------------------------

    def _read_probe(self, peer: str, m: ReadProbe, now: float) -> list[Action]:
        if m.term < self.engine.term:
            return [Send(peer, TermNotice(self.engine.term))]
        if not self._is_the_leader(peer, m.term):
            return self._drop("two_leaders")
        self.elections.heard_leader(now)
        self.lag.awaits_snapshot |= not m.round
        adopt: list[Action] = [AdoptTerm(m.term)] if m.term > self.engine.term else []
        return [*adopt, Send(peer, ReadAck(m.term, m.round))]

    def _read_message(self, peer: str, m: ReadAck | ReadRequest | ReadReply, now: float) -> list[Action]:
        if isinstance(m, ReadAck):
            if m.term != self.engine.term or not self.engine.is_leader or self.members.get(peer) is None:
                return self._drop("stale_acknowledgement")
            self._heard_at[peer] = now
        return [HandleRead(peer, m)]

    def _repair_message(self, peer: str, m: SnapshotRequest | StateDigest, _now: float) -> list[Action]:
        return [HandleRepair(peer, m)] if self.members.get(peer) is not None else self._drop("not_a_member")


def _well_formed(m: AppendEntries) -> bool:
    """Check that a leader can have made this append.

    Terms never fall along a log, and never exceed the leader's own. Every entry is of a kind that kvstore writes.
    """
    term = m.prev_term
    for entry_term, payload in m.entries:
        if entry_term < term or not payload or payload[0] not in _KINDS:
            return False
        if payload[0] == EntryKind.MEMBERS:
            try:
                Configuration.decode(payload[1:])
            except MalformedConfiguration:
                return False
        term = entry_term
    return term <= m.term and m.prev_index >= 1
