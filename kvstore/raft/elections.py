"""Decides when a node asks for votes, and whose votes count. Pure: the caller passes the time in.

The engine's own elections have two faults. It raises its term whenever its deadline passes, so a node that returns from
a partition deposes a healthy leader (fault 12). And it counts votes without checking who sent them (fault 13). So the
engine's deadline is held at infinity, and this module decides instead. It has three rules from Ongaro's thesis:

- Each deadline is random (3.4).
- A node wins a pre-vote before it raises its term (9.6).
- A node that hears a living leader grants no vote: leader stickiness (4.2.3).

An election needs the candidate's sync and then the voters'. On slow disks, all nodes would become candidates before the
first one had asked for a vote, again and again. The timeouts therefore grow with the duration of a sync.
"""

from __future__ import annotations

import math

from kvstore.system.env import RandomSource


class Elections:
    """One node's view of elections. All times are monotonic seconds."""

    __slots__ = (
        "_chance", "_granted_term", "_max_s", "_min_s", "_pre_votes", "_started_at", "_vote_term", "_votes",
        "deadline", "heard_at", "pre_vote_term", "sync_s", "transfer_term",
    )  # fmt: skip

    def __init__(self, chance: RandomSource, min_s: float, max_s: float, now: float) -> None:
        self._chance = chance
        self._min_s = min_s
        self._max_s = max_s
        self._started_at = now
        self.heard_at = -math.inf
        self.pre_vote_term = 0  # the term that the current pre-vote is for; 0 if there is none
        self._pre_votes: set[str] = set()
        self._vote_term = 0
        self._votes: set[str] = set()
        self.transfer_term = (
            0  # the term of the election that the leader asked this node to start, in a leadership transfer
        )
        self._granted_term = 0
        self.sync_s = 0.0  # how long this node's syncs take; the node keeps it up to date
        self.deadline = 0.0
        self.postpone(now)

    def postpone(self, now: float) -> None:
        """Wait a full timeout, drawn anew, before the next attempt."""
        spread_s = self._max_s - self._min_s + 2 * self.sync_s
        self.deadline = now + self._min_s + 2 * self.sync_s + spread_s * self._chance.random()

    def granted_pre_vote(self, next_term: int, now: float) -> None:
        """Give the candidate time to sync, but only once in a term, so that it cannot delay this node for ever."""
        if next_term > self._granted_term:
            self._granted_term, self.deadline = next_term, max(self.deadline, now + 2 * self.sync_s)

    def heard_leader(self, now: float) -> None:
        """Note that the leader of the current term has sent something."""
        self.heard_at = now
        self.pre_vote_term = 0
        self.postpone(now)

    def lost_leader(self, now: float) -> None:
        """Note that the connection with the leader broke. Start an election early, because the leader may have died.

        If only this node lost the connection, the others still hear the leader and grant no pre-vote.
        """
        self.heard_at = -math.inf
        self.deadline = min(self.deadline, now + self._min_s * (0.1 + 0.4 * self._chance.random()))

    def heard_of_late(self, now: float) -> bool:
        """Return whether a leader was heard lately. If not, this node may be cut off, and cannot know who leads now."""
        return now - self.heard_at <= self._max_s

    def sticks_to_leader(self, now: float) -> bool:
        """Return whether this node refuses its vote: it heard a leader lately, or has just
        started and may hear one soon."""
        return now - self.heard_at < self._min_s or now - self._started_at < self._min_s

    def begin_pre_vote(self, next_term: int, own_name: str, now: float) -> None:
        self.pre_vote_term = next_term
        self._pre_votes = {own_name}
        self.postpone(now)

    def count_pre_vote(self, next_term: int, voter: str) -> set[str]:
        """Record a granted pre-vote and return all voters that granted so far. Return an empty
        set if it is for another term."""
        if next_term != self.pre_vote_term or not self.pre_vote_term:
            return set()
        self._pre_votes.add(voter)
        return self._pre_votes

    def end_pre_vote(self) -> None:
        self.pre_vote_term = 0

    def first_vote(self, term: int, voter: str) -> bool:
        """Record a vote. Return False if this voter's vote in this term was recorded before."""
        if term != self._vote_term:
            self._vote_term = term
            self._votes = set()
        if voter in self._votes:
            return False
        self._votes.add(voter)
        return True
