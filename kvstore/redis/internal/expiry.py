"""Cleanup commands, which the gateway sends periodically to delete expired keys and unreferenced members.

A key is hidden as soon as it expires. It is deleted here, or by the next write request that accesses it.
"""

from __future__ import annotations

from itertools import islice
from operator import itemgetter

from msgspec.structs import replace

from kvstore.protocol.model import prefix_end
from kvstore.redis.arguments.registry import NO_KEYS, Args, command
from kvstore.redis.commands.streams.stream_groups import parse_orphan
from kvstore.redis.protocol.reply import Reply
from kvstore.redis.storage.cuts import GARBAGE, Garbage, LinkKind, decode_garbage, encode_garbage
from kvstore.redis.storage.database import EXPIRY, Database
from kvstore.redis.storage.decoding import decode_int
from kvstore.redis.storage.scores import parse_cut_name
from kvstore.redis.storage.table import decode_member, members_prefix, record_suffix
from kvstore.redis.storage.view import View

# Batch sizes for expired keys and swept members. A batch takes a few milliseconds.
_EXPIRE_BATCH_MAX = 500
_SWEEP_BATCH_MAX = 2_000
# The sweep deletes one batch from each of several ranges, so it speeds up when it falls behind. It blocks other writes,
# so these limits keep one `_SWEEP` command to a few hundred milliseconds.
_RANGES_MAX = 48
_SWEEP_RECORDS_MAX = 16_000
_SWEEP_BYTES_MAX = 8 * 1024 * 1024
_ID_BYTES = 12


@command("_NEXT_CHORE", 1, NO_KEYS)
def next_cleanup(db: Database, args: Args) -> Reply:
    """Return the milliseconds until the next expiry check, 0 if cleanup is due, or -1 if none is scheduled."""
    shared = db.shared
    for _ in shared.view.scan(shared.root + GARBAGE, prefix_end(shared.root + GARBAGE)):
        return 0
    start = shared.root + EXPIRY
    for key, _ in shared.view.scan(start, prefix_end(start)):
        return max(0, int.from_bytes(key[len(start) : len(start) + 8], "big") - db.now_ms)
    return -1


@command("_EXPIRE", 1, NO_KEYS, writes=True)
def expire(db: Database, args: Args) -> Reply:
    """Delete a batch of expired keys, and return the number of expiry index entries processed."""
    shared = db.shared
    start = shared.root + EXPIRY
    end = start + (db.now_ms + 1).to_bytes(8, "big")

    def size_of(entry: bytes) -> int:
        return len(shared.view.get(shared.root + entry[len(start) + 8 :]) or b"")

    due_entries, _ = shared.take_batch((key for key, _ in shared.view.scan(start, end)), _EXPIRE_BATCH_MAX, size_of)
    for entry in due_entries:
        number, _, name = entry[len(start) + 8 :].partition(b"/")
        shared.database(decode_int(number)).check_expiry(name)
        if shared.view.get(entry) is not None:  # the key was deleted directly, bypassing Redis commands
            shared.view.delete(entry)
    return len(due_entries)


@command("_SWEEP", 1, NO_KEYS, writes=True)
def sweep(db: Database, args: Args) -> Reply:
    """Delete a batch of unreferenced members. Return the number of records changed, or 0 if there is no garbage."""
    shared = db.shared
    view = db.shared.view
    garbage_prefix = shared.root + GARBAGE
    # Read everything before writing, because each scan must also search the request's own writes.
    changes: dict[bytes, bytes | None] = {}
    size_bytes = 0
    for garbage_key, value in islice(view.scan(garbage_prefix, prefix_end(garbage_prefix)), _RANGES_MAX):
        garbage = decode_garbage(value) if value else Garbage()
        table_prefix = members_prefix(shared.root, garbage_key[len(garbage_prefix) :][:_ID_BYTES])
        prefix = table_prefix + garbage.tag
        records = view.scan(prefix + garbage.start, prefix + garbage.end if garbage.end else prefix_end(prefix))
        limit = _SWEEP_BATCH_MAX // 2 if garbage.linked else _SWEEP_BATCH_MAX
        batch, _ = shared.take_batch(
            (_keys_to_sweep(view, table_prefix, garbage, *record) for record in records), limit, itemgetter(1)
        )
        for keys, read_bytes in batch:
            size_bytes += read_bytes
            changes.update(dict.fromkeys(keys))
        # Resume at an existing record, so that the next sweep scans no tombstones. `cuts.py` also relies on this.
        next_record = next(records, None)
        changes[garbage_key] = next_record and encode_garbage(replace(garbage, start=next_record[0][len(prefix) :]))
        if len(changes) >= _SWEEP_RECORDS_MAX or size_bytes >= _SWEEP_BYTES_MAX:
            break
    for key, new_value in changes.items():
        if new_value is None:
            view.delete(key)
        else:
            view.put(key, new_value)
    return len(changes)


def _keys_to_sweep(
    view: View, table_prefix: bytes, garbage: Garbage, key: bytes, value: bytes
) -> tuple[list[bytes], int]:
    """Return the record keys to delete for a removed member, and the number of bytes read.

    They include the linked record, which may be much larger, unless it has since been rewritten.
    """
    keys = [key]
    size_bytes = len(key) + len(value)
    if garbage.linked:
        name, _ = decode_member(key[len(table_prefix) + len(garbage.tag) :], value)
        linked_name, is_stale = (
            parse_cut_name(name, garbage.tag) if garbage.linked == LinkKind.MEMBER else parse_orphan(name)
        )
        suffix = record_suffix(garbage.links + linked_name)
        linked_key = table_prefix + garbage.links_tag + suffix
        if (linked := view.get(linked_key)) is not None:
            size_bytes += len(linked_key) + len(linked)
            if is_stale(decode_member(suffix, linked)[1]):
                keys.append(linked_key)
    return keys, size_bytes
