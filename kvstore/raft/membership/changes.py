"""Membership changes and leadership transfer.

**Membership.** The leader makes one change at a time, and only after committing an entry in its own term. This avoids a
pysyncobj bug (fault 7 in docs/develop/raft.md), and the bug in single-server changes that Ongaro announced in 2015. A
leader must transfer leadership before it can be removed.

**Leadership transfer** (Ongaro's thesis, 3.10). The leader stops accepting proposals, waits for the target to catch up,
and sends it `TimeoutNow`. If the target does not take over in time, the transfer is aborted. pysyncobj's transfer
cannot start while an entry is in flight, so it never succeeds under load (fault 19 in the same list).
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any

from msgspec import Struct

from kvstore.protocol.errors import KvError, Refused, StartupError, Unavailable
from kvstore.protocol.model import Member
from kvstore.raft.log.wal import Wal
from kvstore.raft.model.consensus import Consensus
from kvstore.raft.model.fsm import EntryKind
from kvstore.raft.model.members import Configuration
from kvstore.raft.wire.messages import Message, TimeoutNow
from kvstore.system.env import Log

# A new voter that is far behind would delay commits. Catching up on this many entries takes under a second.
PROMOTION_LAG_MAX = 1000
# The interval for resending `TimeoutNow`, which is idempotent. It may be lost, or arrive too early: a target that has
# just installed a snapshot does not know the leader until the next heartbeat.
RESEND_INTERVAL_S = 0.1

Done = Callable[[KvError | None], None]


class _LeadershipTransfer(Struct):
    target: str
    deadline: float
    done: Done
    sent: bool = False
    resend_at: float = -math.inf


class MembershipChanges:
    """Carries out membership changes and leadership transfers.

    The node keeps `members`, the current configuration, up to date. `contact_timeout_s` is how long a new leader needs
    to hear from every live member. `certify` adds keys and signed membership certificates to a new configuration.
    `version_of(name, node_id)` returns the version that a node last advertised, or 0.
    """

    def __init__(
        self,
        name: str,
        leader: Consensus,
        wal: Wal,
        send: Callable[[str, Message], None],
        version_of: Callable[[str, str], int],
        log: Log,
        contact_timeout_s: float = 1.0,
        certify: Callable[[Configuration], Configuration] = lambda new_config: new_config,
    ) -> None:
        self._certify = certify
        self._name = name
        self._leader = leader
        self._wal = wal
        self._send = send
        self._version_of = version_of
        self._log = log
        self.members = Configuration()
        self._has_pending_change = False  # a proposed change has not completed yet
        self._contact_timeout_s = contact_timeout_s
        self._leader_since: float | None = None
        self._now = 0.0
        self._transfer: _LeadershipTransfer | None = None

    def add_learner(self, member: Member, done: Done, version: int = 0) -> None:
        """Add a non-voting member, unless it is known not to support `version`."""

        def change() -> Configuration:
            new_config = self.members.add_learner(member)
            self._supports_version(new_config, member.name, version)
            return new_config

        self._change(change, done)

    def promote(self, name: str, done: Done, version: int = 0) -> None:
        """Promote a learner to voter, provided that it has caught up and supports `version`.

        Reachability is checked first, because `would_lose_quorum` would hide the real cause.
        """

        def change() -> Configuration:
            alive = self._leader.alive()
            match_index = self._leader.match_index(name)
            address = self.members.check_learner(name).peer_address
            is_compatible = self._supports_version(self.members, name, version)
            if name not in alive or not is_compatible:
                raise Refused(
                    f"cannot promote {name}: the leader, {self._name}, has no contact with it at {address}. Check "
                    f"that {name} is running and reachable at this address",
                    code="member_unreachable",
                )
            new_config = self.members.promote(name, alive)
            if not match_index:
                raise Refused(f"{name} has no entries yet; wait until it has caught up", code="not_caught_up")
            lag = self._leader.committed - match_index
            if lag > PROMOTION_LAG_MAX:
                raise Refused(f"{name} is {lag} entries behind; wait until it has caught up", code="not_caught_up")
            return new_config

        self._change(change, done)

    def _supports_version(self, members: Configuration, name: str, version: int) -> bool:
        """Return whether a member is known to support `version`.

        Raises `StartupError(data_format_newer)` if it reported an older version, and so would fail on the next entry.
        """
        member = members.get(name)
        assert member is not None
        reported_version = self._version_of(name, member.node_id)
        if 0 < reported_version < version:
            raise StartupError(
                f"{name} only supports versions up to {reported_version}, but the cluster is at {version}: upgrade "
                "kvstore on that node",
                code="data_format_newer",
            )
        return reported_version >= version

    def remove(self, name: str, done: Done, force: bool = False) -> None:
        """Remove a member. `force` skips the check that a quorum of the remaining voters is alive.

        The quorum is checked first, so that leadership is not transferred for a removal that would fail anyway.
        """

        def change() -> Configuration:
            new_config = self.members.remove(name, self.members.voters if force else self._leader.alive())
            if name == self._name:
                raise Refused(
                    f"{name} is the leader: transfer leadership first (`kvstore leave` does both)",
                    code="cannot_remove_leader",
                )
            return new_config

        self._change(change, done)

    def record_identities(self, reported: dict[str, Member]) -> bool:
        """Record the node ids, keys and addresses that members reported. Return False if the caller should retry.

        The recorded node id later reveals whether a node has lost its disk.
        """
        updated = self._certify(self.members.record_identities(reported, self._name))
        if updated != self.members:
            if not self._leader.accepting or self._is_change_blocked():
                return False
            self._propose(updated, lambda _error: None)
        return True

    def _change(self, change: Callable[[], Configuration], done: Done) -> None:
        if not self._leader.accepting:
            done(Unavailable("this node is not the leader", code="not_leader"))
        elif self._is_change_blocked():
            done(Unavailable("another membership change is in progress; try again", code="membership_busy"))
        else:
            try:
                new_config = change()
            except (Refused, StartupError) as error:
                is_new_leader = self._leader_since is None or self._now - self._leader_since < self._contact_timeout_s
                if error.code in ("would_lose_quorum", "member_unreachable") and is_new_leader:
                    reason = f"{self._name} was just elected and has not heard from all members yet; try again"
                    done(Unavailable(reason, code="membership_busy"))
                else:
                    done(error)
                return
            self._propose(self._certify(new_config), done)

    def _propose(self, new_config: Configuration, done: Done) -> None:
        labels = [f"{member.name}{'' if member.voter else ' (learner)'}" for member in new_config.members]
        self._log.info("membership change", members=labels)
        self._has_pending_change = True

        def on_done(_result: Any, error: KvError | None) -> None:
            self._has_pending_change = False
            done(error)

        self._leader.propose_entry(new_config.entry(), on_done)

    def _is_change_blocked(self) -> bool:
        wal = self._wal
        committed = self._leader.committed
        if self._has_pending_change or wal.term_at(committed) != self._leader.term:
            return True
        return any(entry[0][0] == EntryKind.MEMBERS for entry in wal.entries[committed + 1 - wal.first_index :])

    @property
    def is_transferring(self) -> bool:
        return self._transfer is not None

    @property
    def due(self) -> float | None:
        """When to abort the current transfer or resend `TimeoutNow`, or None if no transfer is in progress."""
        transfer = self._transfer
        if transfer is None:
            return None
        return min(transfer.deadline, transfer.resend_at) if transfer.sent else transfer.deadline

    def transfer(self, name: str, deadline: float, done: Done) -> None:
        """Transfer leadership to `name` or, if it is empty, to the live voter with the longest log.

        `done` receives `Refused` (`member_unknown`, `not_voter`) if the target is not eligible.
        """
        if not self._leader.accepting:
            done(Unavailable("this node is not the leader", code="not_leader"))
            return
        try:
            if name:
                self.members.check_voter(name)
        except Refused as error:
            done(error)
            return
        candidates = (self.members.voters & self._leader.alive()) - {self._name}
        target = name or max(sorted(candidates), key=self._leader.match_index, default="")
        if target not in candidates:
            if name == self._name:
                reason = f"{name} is already the leader"
            elif name:
                address = next(member.peer_address for member in self.members.members if member.name == name)
                reason = f"the leader, {self._name}, has no contact with {name} at {address}; leadership is unchanged"
            else:
                reason = f"the leader, {self._name}, has no contact with any other voter; leadership is unchanged"
            done(Unavailable(reason, code="transfer_failed"))
            return
        self._transfer = _LeadershipTransfer(target, deadline, done)

    def step(self, now: float) -> None:
        """Advance the leadership transfer. The leader calls this once per loop iteration."""
        self._now = now
        if self._leader_since is None:
            self._leader_since = now
        transfer = self._transfer
        if transfer is None:
            return
        if now > transfer.deadline:
            self._transfer = None
            reason = f"{transfer.target} did not take over in time; leadership is unchanged"
            transfer.done(Unavailable(reason, code="transfer_failed"))
        elif now >= transfer.resend_at and self._leader.match_index(transfer.target) == self._wal.last_index:
            transfer.sent, transfer.resend_at = True, now + RESEND_INTERVAL_S
            self._send(transfer.target, TimeoutNow(self._leader.term))

    def leadership_lost(self) -> None:
        """Complete the transfer, which counts as successful if `TimeoutNow` was sent."""
        self._leader_since = None
        transfer, self._transfer = self._transfer, None
        if transfer is not None:
            reason = f"leadership was lost before {transfer.target} had caught up"
            transfer.done(None if transfer.sent else Unavailable(reason, code="transfer_failed"))
