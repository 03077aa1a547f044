"""Deletes what has expired, and members that belong to no key. The gateway sends these commands regularly.

A key that has expired is hidden from that moment. It is deleted by the next command that uses it, or here.
"""

from __future__ import annotations

from itertools import islice
from operator import itemgetter

from msgspec.structs import replace

from kvstore.protocol.model import prefix_end
from kvstore.redis.arguments.registry import NO_KEYS, Args, command
from kvstore.redis.commands.streams.stream_groups import parse_orphan
from kvstore.redis.protocol.reply import Reply
from kvstore.redis.storage.cuts import GARBAGE, Garbage, Linked, decode_garbage, encode_garbage
from kvstore.redis.storage.database import EXPIRY, Database
from kvstore.redis.storage.scores import stale_of
from kvstore.redis.storage.table import member_of, members_of, place_of
from kvstore.redis.storage.view import View

# Keys and members that one command deletes. It takes some milliseconds.
_EXPIRED_MAX = 500
_SWEPT_MAX = 2_000
# The sweep does that much for each of the first ranges that wait. So it gets faster if it falls behind. But other
# writes wait for it, so one step ends after some hundred milliseconds.
_RANGES_MAX, _ALL_SWEPT_MAX, _ALL_SWEPT_BYTES_MAX = 48, 16_000, 8 * 1024 * 1024
_ID_BYTES = 12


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
    """Delete members that belong to no key any more. Returns how many records that were, or 0 if nothing waits."""
    shared, view = db.shared, db.shared.view
    notes = shared.root + GARBAGE
    # All is read first, because a scan has to look through what the request has written.
    changes: dict[bytes, bytes | None] = {}
    size_bytes = 0
    for note, value in islice(view.scan(notes, prefix_end(notes)), _RANGES_MAX):
        garbage = decode_garbage(value) if value else Garbage()
        table = members_of(shared.root, note[len(notes) :][:_ID_BYTES])
        prefix = table + garbage.tag
        records = view.scan(prefix + garbage.start, prefix + garbage.end if garbage.end else prefix_end(prefix))
        most = _SWEPT_MAX // 2 if garbage.linked else _SWEPT_MAX
        found, _ = shared.portion((_swept(view, table, garbage, *one) for one in records), most, itemgetter(1))
        for keys, read_bytes in found:
            size_bytes += read_bytes
            changes.update(dict.fromkeys(keys))
        # The next step begins at a record. So it does not have to skip the deleted ones, and `cuts.py` relies on it.
        following = next(records, None)
        changes[note] = following and encode_garbage(replace(garbage, start=following[0][len(prefix) :]))
        if len(changes) >= _ALL_SWEPT_MAX or size_bytes >= _ALL_SWEPT_BYTES_MAX:
            break
    for key, new in changes.items():
        if new is None:
            view.delete(key)
        else:
            view.put(key, new)
    return len(changes)


def _swept(view: View, table: bytes, garbage: Garbage, key: bytes, value: bytes) -> tuple[list[bytes], int]:
    """Return the keys to delete for the record of a removed member, and the bytes that were read for them.

    The linked record goes too, unless it was written again since. It may be much larger than the first one.
    """
    keys, size_bytes = [key], len(key) + len(value)
    if garbage.linked:
        name, _ = member_of(key[len(table) + len(garbage.tag) :], value)
        end, is_stale = stale_of(name, garbage.tag) if garbage.linked == Linked.MEMBER else parse_orphan(name)
        place = place_of(garbage.links + end)
        linked_key = table + garbage.links_tag + place
        if (linked := view.get(linked_key)) is not None:
            size_bytes += len(linked_key) + len(linked)
            if is_stale(member_of(place, linked)[1]):
                keys.append(linked_key)
    return keys, size_bytes
