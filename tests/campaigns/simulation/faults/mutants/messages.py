"""Mutants of log replication and message validation (G1 to G4, G8, G11, G15)."""

from __future__ import annotations

import math

from kvstore.raft import guard as guard_module
from kvstore.raft.driver import Driver
from kvstore.raft.engine import Engine
from kvstore.raft.guard import Guard
from kvstore.raft.installer import SnapshotInstaller
from kvstore.raft.log.wal import Wal
from tests.campaigns.simulation.faults.mutants.mutant import Catalogue, Patches

catalogue = Catalogue()
mutant = catalogue.mutant


@mutant("G1a", aim="leaders that come back")
def accept_acks_from_other_terms(patches: Patches) -> None:
    """A leader counts acknowledgements from any term."""
    patches.rewrite(
        Guard,
        "_append_reply",
        ("if reply.term != engine.term or not engine.is_leader:", "if not engine.is_leader:"),
    )


@mutant("G1c", aim="deposed leaders")
def keep_acks_after_reelection(patches: Patches) -> None:
    """A re-elected leader keeps the acknowledgements from its earlier term."""
    patches.rewrite(Guard, "term_changed", ("self._acked_indexes.clear()", "pass"))


@mutant("G2a")
def truncate_on_duplicate_append(patches: Patches) -> None:
    """A follower truncates on every overlapping append, even if the entries match (as stock pysyncobj does)."""
    patches.rewrite(
        Guard,
        "_append_entries",
        ("        if log.term_at(prev_index + matched_count + 1) != term:\n            break", "        break"),
    )


@mutant("G2c", aim="deposed leaders")
def ack_unverified_entries(patches: Patches) -> None:
    """A follower acknowledges its whole log instead of only the prefix that the message verified."""
    patches.rewrite(
        Guard,
        "_append_entries",
        (
            "self._heartbeat(peer, request, prev_index, prev_index + 1, True)",
            "self._heartbeat(peer, request, prev_index, log.last_index + 1, True)",
        ),
    )


@mutant("G2d", aim="deposed leaders")
def commit_index_is_not_clamped(patches: Patches) -> None:
    """A follower applies the leader's commit index to entries that are not known to match."""
    patches.rewrite(Guard, "_heartbeat", ("min(request.commit_index, verified_index)", "request.commit_index"))


@mutant("G2e", aim="deposed leaders")
def conflict_hint_uses_last_index(patches: Patches) -> None:
    """On a conflict, a follower asks the leader to resume after its last entry, which cannot match."""
    patches.rewrite(
        Guard,
        "_append_entries",
        (
            "self._heartbeat(peer, request, commit, commit + 1, False)",
            "self._heartbeat(peer, request, commit, log.last_index + 1, False)",
        ),
    )


@mutant("G2f", aim="conflicting logs")
def rejection_advances_next_index(patches: Patches) -> None:
    """A later rejection moves the leader's next index past the conflict again."""
    patches.rewrite(
        Guard,
        "_append_reply",
        (
            "if self._rejected_indexes.get(peer, next_index + 1) <= next_index:",
            "if self._rejected_indexes.get(peer) == next_index:",
        ),
    )


@mutant("G3")
def ack_rewinds_next_index(patches: Patches) -> None:
    """An acknowledgement rewinds the next index while later entries are in flight (as in stock pysyncobj)."""
    patches.rewrite(Engine, "deliver_ack", ("if success and old_next_index > next_indexes.get(node, 0):", "if False:"))


@mutant("G4a")
def leader_counts_unsynced_entries(patches: Patches) -> None:
    """A leader counts itself towards the quorum for entries that it has not synced."""
    patches.rewrite(Guard, "_append_reply", ("min(acked, self.log.durable_index) + 1, True", "acked + 1, True"))


@mutant("G4d", aim="one node")
def sole_voter_commits_unsynced_entries(patches: Patches) -> None:
    """A sole voter commits and responds before syncing."""
    patches.rewrite(Driver, "_must_wait_for_sync", ("return self._is_sole_voter and", "return False and"))
    patches.rewrite(
        Driver,
        "committed",
        ("return min(commit, self._wal.durable_index) if self._is_sole_voter else commit", "return commit"),
    )


@mutant("G4e", aim="deposed leaders")
def stale_durable_index_after_truncation(patches: Patches) -> None:
    """Truncation does not lower the durable index, so unsynced replacement entries count as durable."""
    patches.rewrite(
        Wal,
        "_truncate",
        ("self.durable_index = min(self.durable_index, last)", "pass"),
        ("self._syncing_index = min(self._syncing_index, last)", "pass"),
    )


@mutant("G8b")
def snapshot_acknowledged_when_offered(patches: Patches) -> None:
    """A follower acknowledges a snapshot when it is offered, not when it is installed."""
    patches.rewrite(
        SnapshotInstaller,
        "snapshot_offered",
        (
            "    return None",
            "    self._acknowledge(peer, checkpoint.index)\n    return None",
        ),
    )


@mutant("G8c", aim="needless snapshots")
def snapshot_replaces_a_longer_log(patches: Patches) -> None:
    """A snapshot is installed even if the log contains its last entry or is committed beyond it."""
    patches.replace(SnapshotInstaller, "_log_covers", lambda _self, _checkpoint: False)


@mutant("G11b")
def unreadable_message_raises(patches: Patches) -> None:
    """An undecodable message raises an exception instead of being dropped."""
    patches.rewrite(Driver, "receive_all", ('self.guard.dropped["malformed"] += 1', "raise"))


@mutant("G11d")
def accept_malformed_appends(patches: Patches) -> None:
    """Appends are not checked for empty entries, engine-internal entry kinds or impossible terms."""
    patches.replace(guard_module, "_is_well_formed", lambda _message: True)


@mutant("G15a", aim="lost tails")
def lost_entries_are_not_resent(patches: Patches) -> None:
    """A leader never resends acknowledged entries, even if the follower has lost them."""
    patches.replace(guard_module, "LOSS_CONFIRMATION_DELAY_S", math.inf)
