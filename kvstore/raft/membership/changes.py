"""Membership changes and leadership transfer.

**Membership.** The leader makes one change at a time, and only after committing an entry in its own term. This avoids
fault 7, and the bug in single-server changes that Ongaro announced in 2015. A leader must transfer leadership before it
can be removed.

**Leadership transfer** (Ongaro's thesis, 3.10). The leader stops accepting proposals, waits for the target to catch up,
and sends it `TimeoutNow`. If the target does not take over in time, the transfer is aborted. The engine's own transfer
cannot start while an entry is in flight, so it never succeeds under load (fault 19).
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any, Protocol

from msgspec import Struct

from kvstore.protocol.errors import KvError, Refused, StartupError, Unavailable
from kvstore.protocol.model import Member
from kvstore.raft.log.wal import Wal
from kvstore.raft.model.fsm import EntryKind
from kvstore.raft.model.members import Configuration
from kvstore.raft.wire.messages import Message, TimeoutNow
from kvstore.system.env import Log

# A new voter that is far behind would delay commits. Catching up on this many entries takes under a second.
PROMOTE_BEHIND_MAX = 1000
# The interval for resending `TimeoutNow`, which is idempotent. It may be lost, or arrive too early: a target that has
# just installed a snapshot does not know the leader until the next heartbeat.
TELL_AGAIN_S = 0.1

Done = Callable[[KvError | None], None]


class Leader(Protocol):
    """The part of the node that `Changes` uses. `alive` returns the leader and the members in contact with it."""

    @property
    def accepting(self) -> bool: ...
    @property
    def term(self) -> int: ...
    @property
    def committed(self) -> int: ...
    def match_index(self, peer: str) -> int: ...
    def version_of(self, name: str, node_id: str) -> int: ...
    def alive(self) -> set[str]: ...
    def propose_entry(self, entry: bytes, done: Callable[[Any, KvError | None], None]) -> None: ...


class _LeadershipTransfer(Struct):
    target: str
    deadline: float
    done: Done
    sent: bool = False
    next_tell: float = -math.inf


class Changes:
    """Carries out membership changes and leadership transfers.

    The node keeps `members`, the current configuration, up to date. `contact_timeout_s` is how long a new leader needs
    to hear from every live member. `certify` adds keys and admissions to a new configuration.
    """

    def __init__(
        self,
        name: str,
        leader: Leader,
        wal: Wal,
        send: Callable[[str, Message], None],
        log: Log,
        hears_within_s: float = 1.0,
        certify: Callable[[Configuration], Configuration] = lambda changed: changed,
    ) -> None:
        self._certify = certify
        self._name = name
        self._leader = leader
        self._wal = wal
        self._send = send
        self._log = log
        self.members = Configuration()
        self._proposed = False  # a proposed change has not completed yet
        self._hears_within_s = hears_within_s
        self._leads_since: float | None = None
        self._now = 0.0
        self._transfer: _LeadershipTransfer | None = None

    # --- membership ---------------------------------------------------------------------------------------------------

    def add_learner(self, member: Member, done: Done, version: int = 0) -> None:
        """Add a non-voting member, unless it is known not to support `version`."""

        def change() -> Configuration:
            changed = self.members.add_learner(member)
            self._understands(changed, member.name, version)
            return changed

        self._change(change, done)

    def promote(self, name: str, done: Done, version: int = 0) -> None:
        """Promote a learner to voter, provided that it has caught up and supports `version`.

        Reachability is checked first, because `would_lose_quorum` would hide the real cause.
        """

        def change() -> Configuration:
            alive, held = self._leader.alive(), self._leader.match_index(name)
            address = self.members.check_learner(name).peer_address
            understands = self._understands(self.members, name, version)
            if name not in alive or not understands:
                raise Refused(
                    f"cannot promote {name}: the leader, {self._name}, has no contact with it at {address}. Check "
                    f"that {name} is running and reachable at this address",
                    code="member_unreachable",
                )
            changed = self.members.promote(name, alive)
            if not held:
                raise Refused(f"{name} has no entries yet; wait until it has caught up", code="not_caught_up")
            behind = self._leader.committed - held
            if behind > PROMOTE_BEHIND_MAX:
                raise Refused(f"{name} is {behind} entries behind; wait until it has caught up", code="not_caught_up")
            return changed

        self._change(change, done)

    def _understands(self, members: Configuration, name: str, version: int) -> bool:
        """Return whether a member is known to support `version`.

        Raises `StartupError(data_format_newer)` if it reported an older version, and so would fail on the next entry.
        """
        member = members.get(name)
        assert member is not None
        said = self._leader.version_of(name, member.node_id)
        if 0 < said < version:
            raise StartupError(
                f"{name} only supports versions up to {said}, but the cluster is at {version}: upgrade kvstore on "
                "that node",
                code="data_format_newer",
            )
        return said >= version

    def remove(self, name: str, done: Done, force: bool = False) -> None:
        """Remove a member. `force` skips the check that a quorum of the remaining voters is alive.

        The quorum is checked first, so that leadership is not transferred for a removal that would fail anyway.
        """

        def change() -> Configuration:
            changed = self.members.remove(name, self.members.voters if force else self._leader.alive())
            if name == self._name:
                raise Refused(
                    f"{name} is the leader: transfer leadership first (`kvstore leave` does both)",
                    code="cannot_remove_leader",
                )
            return changed

        self._change(change, done)

    def identify(self, seen: dict[str, Member]) -> bool:
        """Record the node ids, keys and addresses that members reported. Return False if the caller should retry.

        The recorded node id later reveals whether a node has lost its disk.
        """
        identified = self._certify(self.members.identify(seen))
        if identified != self.members:
            if not self._leader.accepting or self._under_way():
                return False
            self._propose(identified, lambda _error: None)
        return True

    def _change(self, change: Callable[[], Configuration], done: Done) -> None:
        if not self._leader.accepting:
            done(Unavailable("this node is not the leader", code="not_leader"))
        elif self._under_way():
            done(Unavailable("another membership change is in progress; try again", code="membership_busy"))
        else:
            try:
                changed = change()
            except (Refused, StartupError) as error:
                new = self._leads_since is None or self._now - self._leads_since < self._hears_within_s
                if error.code in ("would_lose_quorum", "member_unreachable") and new:
                    why = f"{self._name} was just elected and has not heard from all members yet; try again"
                    done(Unavailable(why, code="membership_busy"))
                else:
                    done(error)
                return
            self._propose(self._certify(changed), done)

    def _propose(self, changed: Configuration, done: Done) -> None:
        described = [f"{member.name}{'' if member.voter else ' (learner)'}" for member in changed.members]
        self._log.info("membership change", members=described)
        self._proposed = True

        def finished(_result: Any, error: KvError | None) -> None:
            self._proposed = False
            done(error)

        self._leader.propose_entry(changed.entry(), finished)

    def _under_way(self) -> bool:
        wal, committed = self._wal, self._leader.committed
        if self._proposed or wal.term_at(committed) != self._leader.term:
            return True
        return any(entry[0][0] == EntryKind.MEMBERS for entry in wal.entries[committed + 1 - wal.first_index :])

    # --- leadership transfer ------------------------------------------------------------------------------------------

    @property
    def is_transferring(self) -> bool:
        return self._transfer is not None

    @property
    def due(self) -> float | None:
        """When to abort the current transfer or resend `TimeoutNow`, or None if no transfer is in progress."""
        transfer = self._transfer
        if transfer is None:
            return None
        return min(transfer.deadline, transfer.next_tell) if transfer.sent else transfer.deadline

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
                why = f"{name} is already the leader"
            elif name:
                address = next(member.peer_address for member in self.members.members if member.name == name)
                why = f"the leader, {self._name}, has no contact with {name} at {address}; leadership is unchanged"
            else:
                why = f"the leader, {self._name}, has no contact with any other voter; leadership is unchanged"
            done(Unavailable(why, code="transfer_failed"))
            return
        self._transfer = _LeadershipTransfer(target, deadline, done)

    def step(self, now: float) -> None:
        """Advance the leadership transfer. The leader calls this once per loop iteration."""
        self._now = now
        if self._leads_since is None:
            self._leads_since = now
        transfer = self._transfer
        if transfer is None:
            return
        if now > transfer.deadline:
            self._transfer = None
            why = f"{transfer.target} did not take over in time; leadership is unchanged"
            transfer.done(Unavailable(why, code="transfer_failed"))
        elif now >= transfer.next_tell and self._leader.match_index(transfer.target) == self._wal.last_index:
            transfer.sent, transfer.next_tell = True, now + TELL_AGAIN_S
            self._send(transfer.target, TimeoutNow(self._leader.term))

    def leadership_lost(self) -> None:
        """Complete the transfer, which counts as successful if `TimeoutNow` was sent."""
        self._leads_since = None
        transfer, self._transfer = self._transfer, None
        if transfer is not None:
            why = f"leadership was lost before {transfer.target} had caught up"
            transfer.done(None if transfer.sent else Unavailable(why, code="transfer_failed"))
