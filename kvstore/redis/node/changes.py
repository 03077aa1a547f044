"""Reports changed records to a gateway, to keep its mirror up to date (`redis/gateway/scripts/mirror.py`)."""

from __future__ import annotations

from collections.abc import Mapping

from msgspec import msgpack

from kvstore.redis.internal.copies import Changes, RawRecords
from kvstore.redis.node.time import UNCERTAINTY_MS_MAX, RedisTime
from kvstore.redis.protocol.reply import ReplyTooLarge
from kvstore.redis.storage.database import REDIS_ROOT, SETTINGS
from kvstore.redis.storage.table import members_prefix
from kvstore.state.budget import BYTES_PER_US
from kvstore.state.extension import ReadContext
from kvstore.state.feed import RecentBatch
from kvstore.state.mvcc import ReadView
from kvstore.state.storage.layout import HEADER_BYTES, unpack_mod_revision
from kvstore.work import pace

# This much takes a node a few milliseconds. Beyond it, re-reading the keys is cheaper for the gateway.
_CHANGES_MAX = 2048
_CHANGED_BYTES_MAX = 256 * 1024
# If the requested keys are larger than this, the gateway reads them without its mirror.
_REQUESTED_BYTES_MAX = 512 * 1024
_RECORD_COST_US = 4
_MEMBERS_PREFIX = members_prefix(REDIS_ROOT, b"")


def read_changes(
    view: ReadView, context: ReadContext, time: RedisTime, now_ms: int, since_revision: int, keys: list[bytes]
) -> bytes:
    """Return the packed `Changes` after `since_revision`, including the current records of `keys`.

    `time` is the committed Redis time, and `now_ms` the time of the read. Raises `ReplyTooLarge` or `TooMuchWork`.
    """
    # Disaster recovery can lose revisions that the gateway has already seen. It also compacts the history, so such a
    # revision is no longer readable here.
    changed = (
        _pack_batches(context.feed.recent_batches(since_revision, view.revision))
        if view.is_readable(since_revision)
        else None
    )
    requested = {}
    size_bytes = 0
    for key in view.budget.work.each([*keys, REDIS_ROOT + SETTINGS], _RECORD_COST_US):
        requested[key] = packed = view.get(key)
        size_bytes += len(key) + len(packed or b"")
        if size_bytes > _REQUESTED_BYTES_MAX:
            raise ReplyTooLarge
    view.budget.work.spend(size_bytes // BYTES_PER_US)
    latest_ms = context.latest_ms
    is_certain = time.is_certain and latest_ms is not None and latest_ms - now_ms <= UNCERTAINTY_MS_MAX
    late_ms = max(0, (latest_ms or 0) - now_ms) if is_certain else None
    checksums = 0 if changed is None else view.checksum_at(since_revision), view.checksum_at(view.revision)
    records = changed, _pack_records(requested)
    return msgpack.encode(
        Changes(view.revision, context.cluster_id, view.version, *records, now_ms, time.leapt_ms, late_ms, checksums)
    )


def _pack_batches(batches: list[RecentBatch] | None) -> list[bytes] | None:
    """Return the packed Redis records that each batch changed, or None if they are unavailable or too large."""
    if batches is None or sum([len(batch.changes) for batch in batches]) > _CHANGES_MAX:
        return None
    packed_batches = []
    size_bytes = 0
    for batch in batches:
        if batch.for_mirrors is None:
            records = {key: change.record for key, change in batch.changes.items() if key.startswith(REDIS_ROOT)}
            is_small = sum(map(len, records)) + sum(map(len, filter(None, records.values()))) <= _CHANGED_BYTES_MAX
            batch.for_mirrors = _pack_records(records) if is_small else b""
            pace(len(batch.changes))
        size_bytes += len(batch.for_mirrors)
        if not batch.for_mirrors or size_bytes > _CHANGED_BYTES_MAX:
            return None
        packed_batches.append(batch.for_mirrors)
    return packed_batches


def _pack_records(records: Mapping[bytes, bytes | None]) -> bytes:
    values = {key: packed and packed[HEADER_BYTES:] for key, packed in records.items()}
    revisions = {
        key: unpack_mod_revision(packed)
        for key, packed in records.items()
        if packed and not key.startswith(_MEMBERS_PREFIX)
    }
    return msgpack.encode(RawRecords(values, revisions))
