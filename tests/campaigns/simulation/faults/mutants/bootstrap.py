"""Mutants of a cluster's bootstrap and identity (D30)."""

from __future__ import annotations

from kvstore.raft.membership import bootstrap
from kvstore.raft.membership.bootstrap import Bootstrap
from kvstore.raft.membership.roster import Roster
from kvstore.raft.wire.transport import Transport
from kvstore.server import node
from tests.campaigns.simulation.faults.mutants.mutant import Catalogue, Patches

catalogue = Catalogue()
mutant = catalogue.mutant


@mutant("D30a", aim="empty disks")
def deterministic_cluster_id(patches: Patches) -> None:
    """The cluster id is derived from the settings alone."""
    patches.rewrite(bootstrap, "derive_cluster_id", (", *sorted(node_ids)", ""), imported_by=(node,))


@mutant("D30b", aim="empty disks")
def majority_bootstraps_a_cluster(patches: Patches) -> None:
    """A cluster bootstraps when only a majority of its initial members are empty."""

    def check_agreement(self: Bootstrap) -> None:
        if 2 * len(self._node_ids) > len(self._peers) + 1:
            is_late = self._reminder.is_pending and self._conflicts
            if (self._own_proposal() or is_late) and not self._bootstrapped.done():
                self._bootstrapped.set_result(tuple(sorted(self._node_ids.values())))

    patches.replace(Bootstrap, "_check_agreement", check_agreement)
    patches.rewrite(Bootstrap, "on_cluster_mismatch", ("= conflict\n", "= conflict\n        self._check_agreement()\n"))


@mutant("D30c", aim="empty disks")
def wiped_member_adopts_cluster_id(patches: Patches) -> None:
    """An initial member that has lost its disk adopts its peers' cluster id."""
    patches.rewrite(Bootstrap, "on_cluster_mismatch", ("self._own.node_id in founders and ", ""))


@mutant("D30d", aim="bootstraps")
def late_member_never_joins(patches: Patches) -> None:
    """An initial member that missed the bootstrap never learns the cluster id."""
    patches.rewrite(Bootstrap, "on_cluster_mismatch", ("founders = identity.founders", "founders = ()"))


@mutant("D30e", aim="empty disks")
def other_clusters_are_accepted(patches: Patches) -> None:
    """A node accepts peers from another cluster if their names match its members'."""
    patches.rewrite(
        Transport,
        "check_peer",
        (
            "remote.cluster_id != local.cluster_id",
            "remote.cluster_id != local.cluster_id and NOT_BOOTSTRAPPED in remote.cluster_id + local.cluster_id",
        ),
    )
    patches.replace(Roster, "check_peer", lambda _self, _identity: None)
