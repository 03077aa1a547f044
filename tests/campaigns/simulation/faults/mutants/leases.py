"""Mutants of leases (X14)."""

from __future__ import annotations

from kvstore.state import txn
from kvstore.state.leases import LeaseChanges, Leases
from tests.campaigns.simulation.faults.mutants.mutant import Catalogue, Patches

catalogue = Catalogue()
mutant = catalogue.mutant


@mutant("X14a")
def keep_alive_does_not_extend_lease(patches: Patches) -> None:
    """A keep-alive succeeds, but does not extend the lease."""
    patches.rewrite(
        LeaseChanges,
        "renew",
        ("Lease(lease_id, lease.ttl_ms, now_ms + lease.ttl_ms, lease.keys, lease.size_bytes, lease.owner)", "lease"),
    )


@mutant("X14b")
def leases_expire_a_second_early(patches: Patches) -> None:
    """Leases expire up to a second early, as if a clock were ahead."""
    patches.rewrite(
        Leases,
        "iter_expired",
        ("while self.expiry_due(log_time_ms):", "while self.expiry_due(log_time_ms + 999):"),
        ("lease.deadline_ms > log_time_ms:", "lease.deadline_ms > log_time_ms + 999:"),
    )


@mutant("X14c")
def lease_expiry_keeps_records(patches: Patches) -> None:
    """Records are not deleted when their lease ends."""
    patches.rewrite(
        txn,
        "end_lease",
        (
            "view.write(writes, replaced)",
            "[view.leases.track_write(key, None, replaced[key]) for key in keys]",
        ),
    )


@mutant("X14d")
def restart_drops_lease_attachments(patches: Patches) -> None:
    """A node that restarts forgets which records belong to a lease."""
    patches.rewrite(Leases, "load", ("storage.scan(ATTACHED, family_end(ATTACHED))", "()"))
