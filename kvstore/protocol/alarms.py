"""The alarms about replicas in `NodeStatus.alarms`. There, an alarm about one node is followed by `:NAME`."""

from __future__ import annotations

DISK_STALLED = "disk_stalled"
STATE_DAMAGED = "state_damaged"
REPLICAS_DIFFER = "replicas_differ"
# Only the leader raises these.
FOLLOWER_STALLED = "follower_stalled"
ENTRIES_LOST = "entries_lost"
TOO_SLOW = "follower_too_slow"
SNAPSHOT_FAILED = "snapshot_failed"

ADVICE = {
    DISK_STALLED: "its disk is very slow or hangs; check the disk",
    STATE_DAMAGED: "it has found damaged files. If they are repaired, check its disk and delete state/damaged-*; if "
    "there is no such folder, do not restart it, and see its log",
    REPLICAS_DIFFER: "the replicas have different records; `kvstore verify` shows which node to replace",
    FOLLOWER_STALLED: "it acknowledges no new entries; check that it runs, can be reached and has a working disk",
    ENTRIES_LOST: "it lost entries that it had acknowledged, and gets them again; check that its disk honours fsync",
    TOO_SLOW: "it cannot catch up; make its link or its disk faster, or write less for a while",
    SNAPSHOT_FAILED: "it cannot take a snapshot; usually its disk is full",
}
"""What each alarm means, and what to do."""


def damage_advice(data_dir: str) -> str:
    """Return the next steps for a node that cannot use its directory, and cannot know the condition of its peers."""
    return (
        f"Keep the damaged directory: stop this node, and run `mv {data_dir} {data_dir}.damaged`. If a majority of the "
        "voters is intact, replace this node (`kvstore leave`, then `kvstore join`). Otherwise run `kvstore recover` "
        'on an intact node, which may be a learner. Use a backup only if no node is intact. See "Damaged data" in '
        "docs/operate/operations.md"
    )
