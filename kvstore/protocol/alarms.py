"""Replica alarms reported in `NodeStatus.alarms`, where the suffix `:NAME` identifies the affected node.

The quota's alarm is in `server/writes/quota.py`, and a full disk is reported in `NodeStatus.storage_error`.
"""

from __future__ import annotations

DISK_STALLED = "disk_stalled"
STATE_DAMAGED = "state_damaged"
REPLICAS_DIFFER = "replicas_differ"
FOLLOWER_TOO_SLOW = "follower_too_slow"
CERTIFICATE_EXPIRES = "certificate_expires"
# Only the leader raises these.
FOLLOWER_STALLED = "follower_stalled"
ENTRIES_LOST = "entries_lost"
SNAPSHOT_FAILED = "snapshot_failed"

ADVICE = {
    DISK_STALLED: "its disk is very slow or unresponsive; check the disk",
    STATE_DAMAGED: "it has found damaged files. While state/DAMAGED exists, or if there is no state/damaged-*, it is "
    "not repaired: check its log and do not restart the node. Otherwise check its disk and delete state/damaged-*",
    REPLICAS_DIFFER: "its data differs, or differed, from another replica's, so acknowledged writes may be missing. "
    "Run `kvstore verify`, and make a new full backup once the replicas are the same. After a repair, the alarm lasts "
    'until you move its state/diverged-* away. See "When replicas differ" in `kvstore docs operate/operations`',
    FOLLOWER_STALLED: "it is not acknowledging new entries; check that it is running, is reachable and has a working "
    "disk",
    ENTRIES_LOST: "it lost acknowledged entries, which are being resent; check that its disk honours fsync",
    FOLLOWER_TOO_SLOW: "it cannot catch up; give it a faster network or disk, or reduce the write load for a while",
    SNAPSHOT_FAILED: "it cannot accept a snapshot, usually because its disk is full",
    CERTIFICATE_EXPIRES: "its certificate or one of its CAs expires within 30 days, or has expired. Run `kvstore certs "
    "show`, and renew every certificate that is due; no restart is needed",
}
"""What each alarm means, and what to do."""


def damage_advice(data_dir: str) -> str:
    """Return recovery instructions for an unusable data directory, for each possible state of the other nodes."""
    return (
        f"Keep the damaged directory: stop this node, and run `mv {data_dir} {data_dir}.damaged`. If a majority of the "
        "voters is intact, replace this node (`kvstore leave`, then `kvstore join`). Otherwise stop all nodes, and run "
        "`kvstore recover --replay` on one intact node, which may be a learner. Restore the backup if no node is "
        'intact, or if `kvstore backup --check` shows a later revision than the recovery. See "Damaged data" in '
        "`kvstore docs operate/operations`"
    )
