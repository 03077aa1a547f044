"""The cluster-wide record of a run: entries, leaders, votes, commits and results.

Each event is compared with all earlier ones, and a contradiction raises `InvariantViolation`. The ledger never queries
a node and never forgets a commit. The rules come from the Raft paper (figure 3) and Ongaro's thesis.
"""

from __future__ import annotations

from typing import Any, NamedTuple

from kvstore.raft.model.fsm import EntryKind
from kvstore.raft.model.members import Configuration
from tests.campaigns.simulation.report.outcome import Counts

NOOP = bytes([EntryKind.NOOP])
# Log time may run 1 % ahead of a leader's monotonic clock, which itself may run up to 1 % fast.
LOG_TIME_RATE_MAX = 1.02
# Entries are checked when applied rather than when stamped. The delay varies, because a leader may wait up to a second
# for its quorum.
LOG_TIME_SLACK_MS = 2000.0


class InvariantViolation(Exception):
    """Raised when a check fails. `indexes` identifies the log entries involved."""

    def __init__(self, rule: str, message: str, *indexes: int) -> None:
        super().__init__(f"check '{rule}' failed: {message}")
        self.rule = rule
        self.message = message
        self.indexes = indexes


class Entry(NamedTuple):
    payload: bytes
    previous_term: int | None  # None if unknown, because the entry was the first of a log


class AppliedResult(NamedTuple):
    result: Any
    node_name: str


class Ledger:
    """The record of one run. `committed[i]` is the term of committed entry i."""

    def __init__(self, counts: Counts) -> None:
        self.counts = counts
        # Every log starts with this entry, which no leader creates.
        self.entries: dict[tuple[int, int], Entry] = {(1, 0): Entry(NOOP, None)}
        self.committed: list[int] = [0, 0]
        self.configuration: Configuration | None = None  # the newest committed one
        self.configuration_index = 0
        self._commit_by_term: dict[int, int] = {}  # term -> the last entry that its leader has committed
        self.removed: set[str] = set()  # ids of nodes whose removal was committed at least once
        self.leaders: dict[int, str] = {}  # term -> node id
        self.votes: dict[tuple[str, int], str] = {}  # (node id, term) -> the name voted for
        self.applied: dict[int, AppliedResult] = {}
        self.acknowledged = 0  # the highest index whose result was returned to a client
        self.log_time_origin: tuple[int, int, float] | None = None  # the first DATA entry: index, log time, real time
        self.log_time_ms = 0
        self.digests: dict[int, tuple[str, str]] = {}  # index -> (digest, name of the node)

    @property
    def commit(self) -> int:
        return len(self.committed) - 1

    def record_entry(self, node_name: str, payload: bytes, index: int, term: int, previous_term: int | None) -> bool:
        """Record that a node's log contains an entry, and return whether it was already known."""
        known = self.entries.get((index, term))
        if known is None:
            self.entries[index, term] = Entry(payload, previous_term)
            return False
        if known[0] is not payload and known[0] != payload:
            message = (
                f"{node_name} has a conflicting entry {index} of term {term}: {describe_payload(payload)}, not "
                f"{describe_payload(known[0])}"
            )
            raise InvariantViolation("log matching", message, index)
        if known[1] != previous_term:
            if previous_term is not None and known[1] is not None:
                message = (
                    f"{node_name} has an entry of term {previous_term} before entry {index} of term {term}; other "
                    f"logs have one of term {known[1]}"
                )
                raise InvariantViolation("log matching", message, index - 1, index)
            if known[1] is None:
                self.entries[index, term] = Entry(known[0], previous_term)
        return True

    def record_vote(self, node_name: str, node_id: str, term: int, candidate: str) -> None:
        previous = self.votes.setdefault((node_id, term), candidate)
        if previous != candidate:
            raise InvariantViolation("one vote", f"{node_name} voted for {previous} and for {candidate} in term {term}")

    def record_leader(self, node_name: str, node_id: str, term: int) -> None:
        previous = self.leaders.get(term)
        if previous is not None:
            detail = "a second time" if previous == node_id else f"after node {previous}"
            raise InvariantViolation(
                "election safety", f"{node_name} (node {node_id}) became leader of term {term} {detail}"
            )
        self.leaders[term] = node_id
        self.counts.elections += 1

    def is_committed(self, index: int, term: int) -> bool:
        return index < len(self.committed) and self.committed[index] == term

    def committed_before(self, term: int) -> int:
        """Return the highest index committed by a leader of an earlier term."""
        return max((index for earlier, index in self._commit_by_term.items() if earlier < term), default=0)

    def record_commit(self, log: list[tuple[bytes, int, int]], commit_index: int, term: int) -> None:
        """Record that the leader of `term` committed its log up to `commit_index`. The caller verifies the quorum."""
        self._commit_by_term[term] = commit_index
        committed = self.committed
        start = len(committed)
        first = log[0][1]
        for payload, index, term in log[start - first : commit_index + 1 - first]:
            assert index == len(committed)
            committed.append(term)
            if payload[0] == EntryKind.MEMBERS:
                self._record_configuration(index, Configuration.decode(payload[1:]))
        self.counts.entries += len(committed) - start

    def _record_configuration(self, index: int, configuration: Configuration) -> None:
        before, self.configuration, self.configuration_index = self.configuration, configuration, index
        # Updates to node ids and addresses also produce configurations, but are not membership changes.
        if before is not None and _roles(before) != _roles(configuration):
            self.counts.membership_changes += 1
            self.counts.shrinks_to_one += len(before.voters) > len(configuration.voters) == 1
            self.removed |= {member.node_id for member in before.members} - {
                member.node_id for member in configuration.members
            }

    def is_member(self, name: str, node_id: str) -> bool:
        """Return whether a node belongs to the latest committed configuration."""
        if self.configuration is None:
            return True
        member = self.configuration.get(name)
        return member is not None and member.node_id in ("", node_id)

    def check_follower_commit(self, node_name: str, index: int, term: int | None) -> None:
        if index >= len(self.committed):
            message = (
                f"{node_name} regards entry {index} of term {term} as committed, but leaders have committed only up to"
            )
            raise InvariantViolation("commit safety", f"{message} {self.commit}", index)
        if self.committed[index] != term:
            message = (
                f"{node_name} regards its entry {index} of term {term} as committed, but the committed entry has term"
            )
            raise InvariantViolation("commit safety", f"{message} {self.committed[index]}", index)

    def check_applied(self, node_name: str, index: int, term: int) -> None:
        if index and not self.is_committed(index, term):
            detail = (
                f"the committed entry has term {self.committed[index]}"
                if index <= self.commit
                else "that index is not committed"
            )
            message = f"the state of {node_name} contains entry {index} of term {term}, but {detail}"
            raise InvariantViolation("state machine safety", message, index)

    def record_result(self, node_name: str, index: int, result: Any) -> bool:
        """Record the result of applying an entry, and return whether it had been applied before."""
        known = self.applied.get(index)
        if known is None:
            self.applied[index] = AppliedResult(result, node_name)
            return False
        if known[0] != result:
            message = (
                f"entry {index} returned {short_repr(result)} on {node_name}, but {short_repr(known[0])} on {known[1]}"
            )
            raise InvariantViolation("replicas equal", message, index)
        return True

    def record_log_time(self, node_name: str, index: int, log_time_ms: int, now_s: float) -> None:
        """Check the state's log time after a DATA entry is applied for the first time."""
        if log_time_ms < self.log_time_ms:
            message = f"entry {index} sets log time back from {self.log_time_ms} to {log_time_ms} ms on {node_name}"
            raise InvariantViolation("log time", message, index)
        self.log_time_ms = log_time_ms
        if self.log_time_origin is None:
            self.log_time_origin = (index, log_time_ms, now_s)
            return
        first, start_ms, start_s = self.log_time_origin
        ahead_ms = log_time_ms - start_ms - (now_s - start_s) * 1000
        if ahead_ms > (now_s - start_s) * 1000 * (LOG_TIME_RATE_MAX - 1) + LOG_TIME_SLACK_MS:
            message = (
                f"log time ran {ahead_ms:.0f} ms ahead of real time in the {now_s - start_s:.3f} s from entry {first}"
            )
            raise InvariantViolation("log time", f"{message} to {index}, on {node_name}", index)

    def record_digest(self, node_name: str, index: int, digest: str) -> None:
        known = self.digests.setdefault(index, (digest, node_name))
        if known[0] != digest:
            message = f"after entry {index}, {node_name} has state digest {digest}, but {known[1]} has {known[0]}"
            raise InvariantViolation("replicas equal", message, index)


def check_membership_change(node_name: str, before: Configuration, after: Configuration, index: int) -> None:
    """Check that successive configurations differ by at most one voter, so that their majorities overlap."""
    changed = before.voters ^ after.voters
    if len(changed) > 1:
        message = f"entry {index} on {node_name} changes {len(changed)} voters at once ({', '.join(sorted(changed))})"
        raise InvariantViolation("configuration", message, index)


def _roles(configuration: Configuration) -> list[tuple[str, bool]]:
    return [(member.name, member.voter) for member in configuration.members]


def describe_payload(payload: bytes) -> str:
    if not payload:
        return "an empty payload"
    try:
        kind = EntryKind(payload[0]).name
    except ValueError:
        kind = f"kind {payload[0]}"
    if kind == "MEMBERS":
        return f"MEMBERS {describe_members(Configuration.decode(payload[1:]))}"
    return f"{kind} of {len(payload)} bytes {payload[1:25]!r}{'…' if len(payload) > 25 else ''}"


def describe_members(configuration: Configuration) -> str:
    return " ".join(
        f"{member.name}{'' if member.voter else '(learner)'}{'' if member.node_id else '?'}"
        for member in configuration.members
    )


def short_repr(value: object) -> str:
    text = repr(value)
    return text if len(text) <= 200 else f"{text[:200]}… ({len(text)} characters)"
