"""Deletes what has expired, and the members of keys that were deleted. The gateway sends these commands regularly.

A key that has expired is hidden from that moment. It is deleted by the next command that uses it, or here.
"""

from __future__ import annotations

from kvstore.protocol.model import prefix_end
from kvstore.redis.database import EXPIRY, GARBAGE, Database
from kvstore.redis.registry import NO_KEYS, Args, command
from kvstore.redis.reply import Reply
from kvstore.redis.table import members_of

# Keys and members that one command deletes. It takes some milliseconds.
_EXPIRED_MAX = 500
_SWEPT_MAX = 2_000


@command("_NEXT_CHORE", 1, NO_KEYS)
def next_cleanup(db: Database, args: Args) -> Reply:
    """Return in how many milliseconds a key may expire. 0: there is something to do now. -1: there is nothing."""
    shared = db.shared
    for _ in shared.view.scan(shared.root + GARBAGE, prefix_end(shared.root + GARBAGE)):
        return 0
    start = shared.root + EXPIRY
    for key, _ in shared.view.scan(start, prefix_end(start)):
        return max(0, int.from_bytes(key[len(start) : len(start) + 8], "big") - db.now_ms)
    return -1


@command("_EXPIRE", 1, NO_KEYS, writes=True)
def expire(db: Database, args: Args) -> Reply:
    """Delete keys that have expired. Returns how many records of the expiry index are done."""
    shared = db.shared
    start = shared.root + EXPIRY
    end = start + (db.now_ms + 1).to_bytes(8, "big")

    def size_of(entry: bytes) -> int:
        return len(shared.view.get(shared.root + entry[len(start) + 8 :]) or b"")

    due, _ = shared.portion((key for key, _ in shared.view.scan(start, end)), _EXPIRED_MAX, size_of)
    for entry in due:
        number, _, name = entry[len(start) + 8 :].partition(b"/")
        shared.database(int(number)).look_again(name)
        if shared.view.get(entry) is not None:  # somebody has deleted the key without Redis commands
            shared.view.delete(entry)
    return len(due)


@command("_SWEEP", 1, NO_KEYS, writes=True)
def sweep(db: Database, args: Args) -> Reply:
    """Delete members that belong to no key any more. Returns how many."""
    view, root = db.shared.view, db.shared.root
    for garbage, _ in view.scan(root + GARBAGE, prefix_end(root + GARBAGE)):
        members = members_of(root, garbage[len(root + GARBAGE) :])
        found, has_more = db.shared.portion(
            view.scan(members, prefix_end(members)), _SWEPT_MAX, lambda one: len(one[1])
        )
        for key, _ in found:
            view.delete(key)
        if not has_more:
            view.delete(garbage)
        return len(found)
    return 0
