"""Mutants of votes, terms, leadership transfers and membership changes (G5 to G7, G9, G14)."""

from __future__ import annotations

from kvstore.raft.driver import Driver
from kvstore.raft.elections import Elections
from kvstore.raft.engine import Engine
from kvstore.raft.guard import Guard
from kvstore.raft.health.stall_monitor import StallMonitor
from kvstore.raft.membership.changes import MembershipChanges
from kvstore.raft.membership.roster import Roster
from kvstore.raft.model.members import Configuration
from kvstore.raft.node import RaftNode
from tests.campaigns.simulation.faults.mutants.mutant import Catalogue, Patches

catalogue = Catalogue()
mutant = catalogue.mutant


@mutant("G5a", aim="votes that come twice")
def count_duplicate_votes(patches: Patches) -> None:
    """A candidate counts duplicate votes."""
    patches.replace(Elections, "record_vote", lambda _self, _term, _voter: True)


@mutant("G5c")
def no_pre_vote(patches: Patches) -> None:
    """A node that loses its leader starts an election without a pre-vote."""
    patches.rewrite(
        Guard,
        "tick",
        (
            "elections.start_pre_vote(engine.term + 1, self.name, now)",
            "elections.reset_deadline(now)\n    return [Campaign()]",
        ),
    )


@mutant("G5d")
def no_leader_stickiness(patches: Patches) -> None:
    """A node grants votes and pre-votes while in contact with a live leader."""
    patches.replace(Elections, "sticks_to_leader", lambda _self, _now: False)


@mutant("G5f", aim="last transfer")
def stickiness_blocks_transfer(patches: Patches) -> None:
    """Voters stick to their leader even if the leader itself asked for the election."""
    patches.rewrite(
        Guard,
        "_request_vote",
        ("if not request.transfer and self._sticks_to_leader(now):", "if self._sticks_to_leader(now):"),
    )


@mutant("G6a")
def no_check_quorum(patches: Patches) -> None:
    """A leader does not step down when it loses its quorum."""
    patches.rewrite(Engine, "__init__", ("leaderFallbackTimeout=quorum_timeout_s", "leaderFallbackTimeout=1e9"))


@mutant("G6b", aim="mute successors")
def no_reply_to_stale_term(patches: Patches) -> None:
    """Messages from a lower term are dropped without reporting the current term."""
    notice = "return [Send(peer, TermNotice(engine.term))]"
    patches.rewrite(Guard, "_append_entries", (notice, "return []"))
    patches.rewrite(Guard, "_request_vote", (notice, "return []"))
    patches.rewrite(Guard, "_read_probe", ("return [Send(peer, TermNotice(self.engine.term))]", "return []"))


@mutant("G6c")
def higher_term_is_not_adopted(patches: Patches) -> None:
    """A node does not adopt a higher term."""
    patches.replace(Engine, "adopt_term", lambda _self, _term: None)


@mutant("G7a", aim="last transfer")
def accept_proposals_during_transfer(patches: Patches) -> None:
    """A leader keeps accepting proposals during a leadership transfer."""
    patches.rewrite(
        RaftNode,
        "accepting",
        ("return self.is_leader and not self._driver.changes.is_transferring", "return self.is_leader"),
    )


@mutant("G7b", aim="last transfer")
def transfer_to_a_lagging_node(patches: Patches) -> None:
    """The target of a leadership transfer is told to take over before it has all entries."""
    patches.rewrite(
        MembershipChanges,
        "step",
        (
            "elif now >= transfer.resend_at and self._leader.match_index(transfer.target) == self._wal.last_index:",
            "elif now >= transfer.resend_at:",
        ),
    )


@mutant("G7c", aim="last transfer")
def no_transfer_timeout(patches: Patches) -> None:
    """A failed leadership transfer never times out, and blocks proposals forever."""
    patches.rewrite(MembershipChanges, "step", ("if now > transfer.deadline:", "if False:"))


@mutant("G7d", aim="last transfer")
def no_transfer_retry(patches: Patches) -> None:
    """The request to take over is sent only once, although the target may miss it or not yet know the leader."""
    patches.rewrite(MembershipChanges, "step", ("elif now >= transfer.resend_at and", "elif not transfer.sent and"))


@mutant("G9a")
def concurrent_membership_changes(patches: Patches) -> None:
    """A membership change is accepted while another is uncommitted."""
    patches.rewrite(
        MembershipChanges,
        "_is_change_blocked",
        (
            "    if self._has_pending_change or wal.term_at(committed) != self._leader.term:",
            "    return wal.term_at(committed) != self._leader.term\n    if self._has_pending_change:",
        ),
    )


@mutant("G9b")
def reconfigure_before_first_commit(patches: Patches) -> None:
    """A leader changes the configuration before it has committed anything in its term."""
    patches.rewrite(
        MembershipChanges,
        "_is_change_blocked",
        ("if self._has_pending_change or wal.term_at(committed) != self._leader.term:", "if self._has_pending_change:"),
    )


@mutant("G9c", aim="hasty removals")
def reconfigure_without_live_quorum(patches: Patches) -> None:
    """A membership change is accepted although too few of the remaining voters are alive."""
    patches.replace(Configuration, "_require_quorum", staticmethod(lambda changed, _alive: changed))


@mutant("G9d")
def leader_removes_itself(patches: Patches) -> None:
    """A leader accepts its own removal, and keeps leading without being a voter."""
    patches.rewrite(MembershipChanges, "remove", ("if name == self._name:", "if False:"))


@mutant("G9h", aim="short lives")
def node_receives_its_own_removal(patches: Patches) -> None:
    """The leader sends a removal to the removed node too, and may then lose it."""
    patches.replace(Driver, "_is_being_removed", lambda _self, _peer: False)


@mutant("G9e", aim="absent members")
def no_removal_notification(patches: Patches) -> None:
    """A removed node never learns that it was removed."""
    patches.rewrite(Guard, "_pre_vote", ("granted, removed))]", "granted, False))]"))
    patches.replace(Roster, "is_removed_by", lambda _self, _peer, _code: False)


@mutant("G14a", aim="stalled disks")
def no_step_down_on_disk_stall(patches: Patches) -> None:
    """A leader whose disk hangs keeps sending heartbeats, and does not hand leadership to a faster voter."""
    patches.rewrite(
        StallMonitor, "_step_down_if_stalled", ("node.transfer(faster_peer, self._on_transfer_done)", "pass")
    )
