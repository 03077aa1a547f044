"""Mutants of the rules about locks (X16)."""

from __future__ import annotations

from kvstore.client.coordination.lease import Lease
from kvstore.client.coordination.lock import Lock
from tests.campaigns.simulation.faults.mutants.mutant import Catalogue, Patches

catalogue = Catalogue()
mutant = catalogue.mutant


@mutant("X16a", aim="locks")
def waiter_enters_out_of_turn(patches: Patches) -> None:
    """When the waiter before it is gone, a waiter enters, even if that one left without having had the lock."""
    patches.rewrite(
        Lock,
        "_acquire",
        ("predecessors, revision = await self._refresh_predecessors(predecessors, token, waiter)", "break"),
    )


@mutant("X16b", aim="locks")
def lock_is_entered_on_a_lost_lease(patches: Patches) -> None:
    """A waiter enters when its turn comes, although its lease may have expired."""
    patches.rewrite(Lock, "_acquire", ("if lease.lost:", "if False:"))


@mutant("X16c", aim="locks")
def lease_counts_from_its_response(patches: Patches) -> None:
    """A client counts the rest of its lease from the response to a keep-alive, not from the request."""
    patches.rewrite(Lease, "_track_validity", ("sent_at + result.ttl_ms", "self._loop.time() + result.ttl_ms"))


@mutant("X16d")
def waiter_misses_a_departure(patches: Patches) -> None:
    """A waiter begins to watch after it has looked at the queue, and misses a waiter that left in between."""
    patches.rewrite(Lock, "_acquire", ("from_revision=revision + 1", "from_revision=0"))


@mutant("X16e")
def fence_is_open_once_the_key_is_gone(patches: Patches) -> None:
    """The comparison of a fenced transaction also succeeds when the lock's key is gone."""
    patches.rewrite(Lock, "held", ("Relation.EQUAL, self.token", "Relation.LESS, self.token + 1"))
