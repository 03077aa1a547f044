"""Detects replicas that have applied the same entries but have different states.

Every second, each node sends its peers a `StateReport` with two kinds of values:

- Its state's checksum at its own applied index, and at the applied index that each peer last reported. For example, if
  n1 reports index 100, n2 and n3 include index 100 in their next messages, and every node can compare all three.
- The digest of its last scrub (`server/scrub.py`), which also covers changes that no entry made.

Any difference raises an alarm, which lasts until the two nodes agree again or one is removed. If a majority of all
voters share a value, the alarm names the nodes that deviate from it. Otherwise it names both sides.

A node whose checksum deviates from the majority's is *outvoted*, and is repaired (`snapshot/repair.py`).

A state that came from a snapshot repeats its sender's errors, so the two could outvote a correct node. It therefore
counts towards a majority only after it has been *confirmed*, by agreeing with all other voters.
"""

from __future__ import annotations

import math
from collections import Counter, deque
from collections.abc import Iterable, Mapping
from functools import partial

import msgspec

from kvstore.protocol.alarms import REPLICAS_DIFFER
from kvstore.raft.flush import StateFlusher
from kvstore.raft.model.fsm import StateMachine
from kvstore.raft.model.members import Configuration
from kvstore.raft.snapshot.state_directory import StateDirectory
from kvstore.raft.wire import messages
from kvstore.raft.wire.messages import StateDigest, StateReport
from kvstore.raft.wire.transport import Transport
from kvstore.system.env import Log

# Outvoting a node takes up to two rounds of messages.
SEND_INTERVAL_S = 1.0
# This takes 2.6 MB, and covers 13 s at 5,000 entries a second. A peer that lags further is compared once it catches up.
RECENT_CHECKSUMS_MAX = 65_536
_FINDINGS_NOTE = "COMPARED"


class _Difference(msgspec.Struct, frozen=True, order=True):
    """A peer differed from this node at `index`. `suspects` are those of the two that no majority has cleared."""

    index: int
    suspects: tuple[str, ...]


class _Findings(msgspec.Struct, frozen=True):
    """The results that survive a restart. The differences are keyed by peer."""

    is_confirmed: bool
    by_checksum: dict[str, _Difference] = {}
    by_scrub: dict[str, _Difference] = {}
    disputed_scrub: StateDigest | None = None  # this node's digest, while `by_scrub` is not empty

    @property
    def differences(self) -> set[tuple[str, _Difference]]:
        return self.by_checksum.items() | self.by_scrub.items()


class DivergenceDetector:
    """Compares one state with the peers' states. Create a new detector when the state is replaced.

    `outvoted_reason` describes how this node was outvoted, or is empty.
    """

    def __init__(
        self,
        name: str,
        machine: StateMachine,
        directory: StateDirectory,
        flusher: StateFlusher,
        transport: Transport,
        log: Log,
    ) -> None:
        self._name = name
        self._directory = directory
        self._flusher = flusher
        flusher.after_flush = None  # any unsaved findings are about the previous state
        self._transport = transport
        self._log = log
        self._applied_index = machine.applied_index
        self._checksums = deque([machine.checksum], RECENT_CHECKSUMS_MAX)
        self._reports: dict[str, StateReport] = {}  # the last message from each peer
        self._agreed_indexes: dict[str, int] = {}  # the last index at which each peer had this node's checksum
        self._send_at = -math.inf
        self._has_new_report = False
        self.outvoted_reason = ""
        self._findings = _Findings(is_confirmed=not directory.is_from_snapshot)
        try:
            if note := directory.read_note(_FINDINGS_NOTE):
                self._findings = msgspec.json.decode(note, type=_Findings)
        except (OSError, ValueError, msgspec.DecodeError) as error:
            log.warning("ignoring the unreadable results of earlier replica comparisons", error=str(error))
        self._scrub = self._findings.disputed_scrub or StateDigest(0, 0, b"")

    @property
    def suspects(self) -> set[str]:
        """The names of the nodes whose states may be wrong, which can include this node."""
        return {name for _, difference in self._findings.differences for name in difference.suspects}

    def on_applied(self, checksum: int) -> None:
        self._applied_index += 1
        self._checksums.append(checksum)

    def on_scrubbed(self, index: int, digest: bytes) -> None:
        """Record the digest of the state at `index`, which the next step compares and sends to all peers."""
        self._scrub = StateDigest(0, index, digest)
        self._send_at = -math.inf

    def on_report(self, peer: str, report: StateReport) -> None:
        self._reports[peer] = report
        self._has_new_report = True

    def peer_up(self, peer: str, now: float, members: Configuration) -> None:
        """Forget the peer's report, because its state may have been replaced."""
        if self._has_new_report:  # an outvoted peer can reconnect before the next step has compared its last report
            self.step(now, members)
        self._reports.pop(peer, None)
        self._send_at = -math.inf

    def step(self, now: float, members: Configuration) -> None:
        """Compare any new reports, and send this node's report if it is due."""
        if now < self._send_at and not self._has_new_report:
            return
        self._has_new_report = False
        self._reports = {peer: report for peer, report in self._reports.items() if members.get(peer)}
        previous = self._findings
        self._findings = self._compare(members)
        has_changed = self._findings != previous
        if has_changed or now >= self._send_at:  # an outvoted node must report before it stops
            self._send_at = now + SEND_INTERVAL_S
            self._send(members)
        if has_changed:
            self._on_findings_changed(previous)

    def _own_report(self, indexes: Iterable[int]) -> StateReport:
        """Return this node's values, with its checksums at those of `indexes` that it has applied recently."""
        first_index = self._applied_index + 1 - len(self._checksums)
        known_indexes = (index for index in indexes if first_index <= index <= self._applied_index)
        checksums = {index: self._checksums[index - first_index] for index in known_indexes}
        return StateReport(0, self._scrub.index, self._scrub.digest, checksums, self._findings.is_confirmed)

    def _send(self, members: Configuration) -> None:
        peer_indexes = [max(report.checksums) for report in self._reports.values() if report.checksums]
        report = messages.encode(self._own_report([self._applied_index, *peer_indexes]))
        for member in members.members:
            self._transport.send(member.name, report)

    def _compare(self, members: Configuration) -> _Findings:
        """Return the findings updated with the current reports."""
        own = self._own_report(index for report in self._reports.values() for index in report.checksums)
        reports = self._reports | {self._name: own}
        voters = {name for name, report in reports.items() if report.is_confirmed and members.is_voter(name)}
        quorum = max(2, members.quorum)  # a sole voter is no more likely to be right than its learner

        # Checksums do not reveal what only the scrub has found, so they may have confirmed a copy of that error.
        scrub_suspects = {name for difference in self._findings.by_scrub.values() for name in difference.suspects}
        by_checksum = {peer: difference for peer, difference in self._findings.by_checksum.items() if members.get(peer)}
        for index, checksum in sorted(own.checksums.items()):
            checksums = {name: report.checksums[index] for name, report in reports.items() if index in report.checksums}
            majority = _majority(checksums, voters - scrub_suspects, quorum)
            self._update_differences(by_checksum, index, checksums, majority)
            for name in checksums:
                if checksum and checksums[name] == checksum:
                    self._agreed_indexes[name] = max(index, self._agreed_indexes.get(name, 0))
            if majority and self._name not in majority:
                self._on_outvoted(index, majority)

        # A peer without a digest has a new state, to which an earlier scrub does not apply.
        scrubbed = {member.name for member in members.members} - {name for name in reports if not reports[name].index}
        by_scrub = {peer: difference for peer, difference in self._findings.by_scrub.items() if peer in scrubbed}
        digests = {name: report.digest for name, report in reports.items() if report.index == own.index}
        self._update_differences(by_scrub, own.index, digests, _majority(digests, voters, quorum))

        is_confirmed = own.is_confirmed or members.voters - {self._name} <= self._agreed_indexes.keys()
        return _Findings(is_confirmed, by_checksum, by_scrub, self._scrub if by_scrub else None)

    def _update_differences(
        self, differences: dict[str, _Difference], index: int, values: Mapping[str, object], majority: set[str]
    ) -> None:
        """Suspect both sides of a new difference, and clear those that agree at its index or later."""
        for peer, value in values.items():
            if value != values[self._name]:
                differences.setdefault(peer, _Difference(index, (self._name, peer)))
        for peer, difference in list(differences.items()):
            if index < difference.index:
                continue
            if values.get(peer) == values[self._name]:
                del differences[peer]
            else:
                suspects = tuple(name for name in difference.suspects if name not in majority)
                differences[peer] = _Difference(difference.index, suspects)

    def _on_outvoted(self, index: int, majority: set[str]) -> None:
        agreed_index = max(self._agreed_indexes.get(name, 0) for name in majority)
        self.outvoted_reason = self.outvoted_reason or (
            f"the state of {self._name} differs from that of {' and '.join(sorted(majority))} at entry {index} "
            f"(last agreed entry: {agreed_index or 'unknown'})"
        )

    def _on_findings_changed(self, previous: _Findings) -> None:
        findings = self._findings
        for peer, difference in sorted(findings.differences - previous.differences):
            self._log.error(
                "replicas differ",
                alarm=REPLICAS_DIFFER,
                peers=[peer],
                index=difference.index,
                suspects=list(difference.suspects),
                last_agreed_index=self._agreed_indexes.get(peer) if peer in findings.by_checksum else None,
            )
        # Without the flush, the replay after a crash could undo a difference, and with it acknowledged writes.
        self._flusher.is_requested = True
        self._flusher.after_flush = partial(self._directory.write_note, _FINDINGS_NOTE, msgspec.json.encode(findings))


def _majority(values: Mapping[str, object], voters: set[str], quorum: int) -> set[str]:
    """Return all nodes with the value that at least `quorum` of `voters` share, or an empty set if there is none."""
    votes = Counter(value for name, value in values.items() if name in voters)
    return {name for name, value in values.items() if votes[value] >= quorum}
