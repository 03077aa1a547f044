"""The `kvstore` command with small limits, and with the protection named by `$WITHOUT` disabled."""

from __future__ import annotations

import os
from collections.abc import Callable

from kvstore.backup.access import RestoredAccess
from kvstore.backup.restore import StateBuilder
from kvstore.server.reads.backup_followers import BackupFollowers
from kvstore.state import reader
from tests.campaigns.simulation.faults.mutants import Patches
from tests.cluster.programs import small_limits

_OBSERVE_ANCHOR = "previous, self._latest_keys ="


def _disable_rollback_detection(patches: Patches) -> None:
    patches.replace(reader.Reader, "has_lost", lambda *_: False)
    patches.replace(reader, "is_change_lost", lambda *_: False)


PROTECTIONS: dict[str, Callable[[Patches], None]] = {
    # Watches and the backup follower resume from a revision without verifying its history.
    "proof": _disable_rollback_detection,
    # A compaction does not wait for the follower.
    "waiting": lambda patches: patches.replace(
        BackupFollowers, "should_delay_compaction", lambda followers, revision: False
    ),
    # A restore ignores permissions that were revoked after the restore point.
    "removals": lambda patches: patches.rewrite(
        RestoredAccess,
        "observe",
        (
            _OBSERVE_ANCHOR,
            f"if self._latest_keys and not predates_restore(None):\n        return\n    {_OBSERVE_ANCHOR}",
        ),
    ),
    # Restored leases belong to no access key.
    "owners": lambda patches: patches.rewrite(
        StateBuilder, "add_leases", ("remaining_ms, lease.owner)", "remaining_ms)")
    ),
}

if __name__ == "__main__":
    PROTECTIONS[os.environ["WITHOUT"]](Patches())
    small_limits.main()
