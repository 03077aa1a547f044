"""Mutants of locks (X16)."""

from __future__ import annotations

from kvstore.client.coordination.lease import Lease
from kvstore.client.coordination.lock import Lock
from tests.campaigns.simulation.faults.mutants.mutant import Catalogue, Patches

catalogue = Catalogue()
mutant = catalogue.mutant


@mutant("X16a", aim="locks")
def acquire_lock_out_of_order(patches: Patches) -> None:
    """A waiter acquires the lock when its predecessor leaves, even if the predecessor never held it."""
    patches.rewrite(Lock, "_wait_for_turn", ("if len(predecessors) > 1:", "if False:"))


@mutant("X16b", aim="locks")
def acquire_lock_with_expired_lease(patches: Patches) -> None:
    """A waiter acquires the lock even though its lease may have expired."""
    patches.rewrite(Lock, "_acquire", ("if lease.lost:", "if False:"))


@mutant("X16c", aim="locks")
def measure_ttl_from_response(patches: Patches) -> None:
    """A client measures a lease's TTL from the keep-alive response instead of the request."""
    patches.rewrite(Lease, "_track_validity", ("sent_at + result.ttl_ms", "self._loop.time() + result.ttl_ms"))


@mutant("X16d")
def waiter_misses_lock_release(patches: Patches) -> None:
    """A waiter misses a predecessor that leaves between reading the queue and starting the watch."""
    patches.rewrite(Lock, "_wait_for_turn", ("from_revision=revision + 1", "from_revision=0"))


@mutant("X16e")
def fence_accepts_deleted_lock(patches: Patches) -> None:
    """A fenced transaction succeeds even after the lock's key has been deleted."""
    patches.rewrite(Lock, "__aenter__", ("Relation.EQUAL, token", "Relation.LESS, token + 1"))
