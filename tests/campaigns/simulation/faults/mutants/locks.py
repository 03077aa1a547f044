"""Mutants of locks (X16)."""

from __future__ import annotations

from kvstore.client.coordination.lease import Lease
from kvstore.client.coordination.lock import Lock
from tests.campaigns.simulation.faults.mutants.mutant import Catalogue, Patches

catalogue = Catalogue()
mutant = catalogue.mutant


@mutant("X16a", aim="locks")
def waiter_enters_out_of_turn(patches: Patches) -> None:
    """A waiter acquires the lock when its predecessor leaves, even if the predecessor never held it."""
    patches.rewrite(
        Lock,
        "_acquire",
        ("predecessors, revision = await self._refresh_predecessors(predecessors, token, waiter)", "break"),
    )


@mutant("X16b", aim="locks")
def lock_is_entered_on_a_lost_lease(patches: Patches) -> None:
    """A waiter acquires the lock even though its lease may have expired."""
    patches.rewrite(Lock, "_acquire", ("if lease.lost:", "if False:"))


@mutant("X16c", aim="locks")
def lease_counts_from_its_response(patches: Patches) -> None:
    """A client measures a lease's TTL from the keep-alive response instead of the request."""
    patches.rewrite(Lease, "_track_validity", ("sent_at + result.ttl_ms", "self._loop.time() + result.ttl_ms"))


@mutant("X16d")
def waiter_misses_a_departure(patches: Patches) -> None:
    """A waiter misses a predecessor that leaves between reading the queue and starting the watch."""
    patches.rewrite(Lock, "_acquire", ("from_revision=revision + 1", "from_revision=0"))


@mutant("X16e")
def fence_is_open_once_the_key_is_gone(patches: Patches) -> None:
    """A fenced transaction succeeds even after the lock's key has been deleted."""
    patches.rewrite(Lock, "held", ("Relation.EQUAL, self.token", "Relation.LESS, self.token + 1"))
