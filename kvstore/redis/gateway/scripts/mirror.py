"""A record cache that a sandbox keeps between batches, so that a busy job queue needs only one read per batch.

The first request of a batch fetches everything that has changed since the previous one (`_CHANGES`), including jobs
that other clients have added. If the store no longer has that history, the mirror is reset.

Invariants:

1. The mirror reflects the store at a single revision. Additional records are read at that revision.
2. It holds only data received from the store. Its own scripts' writes come back as changes.
3. The store reports changes only to clients that may read and write all Redis keys, and scripts cannot use the mirror
   until it has done so. Different access keys can therefore share a sandbox.
4. Records are raw, meaning that expired keys are included. Commands thus behave exactly as on a node, and the resulting
   records can be committed instead of the commands (`kvstore/redis/internal/effects.py`).

A script that uses the mirror can still conflict with other writers. It is then retried on a fresh cache (`copy.py`).
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Sequence
from typing import Any

from kvstore.protocol.model import AT, WatchedKey
from kvstore.protocol.versions import VERSION
from kvstore.redis.gateway.resp.requests import Command
from kvstore.redis.gateway.scripts.copy import Denied, Page, ReadStore, RecordCache, StaleRead, Target, TooLarge
from kvstore.redis.internal import effects
from kvstore.redis.internal.copies import decode_changes, decode_raw
from kvstore.redis.protocol.errors import DAMAGED, RequestRefused
from kvstore.redis.storage.cuts import GARBAGE
from kvstore.redis.storage.database import REDIS_ROOT, SETTINGS, decode_record, effective_deadline

# The mirror is reset after receiving this much data, which corresponds to a few thousand jobs.
_RECEIVED_BYTES_MAX = 8 * 1024 * 1024
# Limits on the declared keys that fit in the first request.
_DECLARED_KEYS_MAX = 2048
_DECLARED_BYTES_MAX = 128 * 1024
# TTLs count from the time of the read. If the effects arrive more than this much later, the scripts are retried.
_COMMIT_DELAY_MS_MAX = 500
# The commit delay could consume over 10% of a shorter TTL, so the store runs such commands and starts the TTL itself.
_TTL_MS_MIN = 10 * _COMMIT_DELAY_MS_MAX
# Keys that scripts wrote but that never reached the store stay in the sorted key list, where they slow down scans.
_UNCOMMITTED_KEYS_MAX = 4096
# After this many batches without a wrong guess, guesses are verified only at commit. A wrong guess then forces the
# whole batch to be retried.
_TRUST_THRESHOLD = 8
# A table's page size carries over from the previous batch, up to this limit.
_FIRST_PAGE_MAX = 512


class Mirror(RecordCache):
    """A `RecordCache` that outlives a batch. Call `sync` before each batch and `trim` after it.

    `late_ms` is how far the real time may be ahead of `now_ms`, or None if unknown.
    """

    def __init__(self) -> None:
        super().__init__(_no_active_batch, REDIS_ROOT)
        self.revision = self.received_bytes = self._version = 0
        self.late_ms: int | None = None
        self._history = "", 0  # cluster ID and checksum at `revision`
        self._is_in_sync = False  # whether the last update was incremental
        self._correct_streak = 0
        self._start_batch()

    def _start_batch(self) -> None:
        sizes = self.page_sizes
        self.page_sizes = {prefix: min(sizes[prefix], _FIRST_PAGE_MAX) for prefix in sizes.keys() & self._owners.keys()}
        self.requests = 1
        self._owners.clear()
        self._seen_keys: set[bytes] = set()
        self._expired_keys: set[bytes] = set()
        self._from_ms, self._until_ms = 0, self.now_ms + _COMMIT_DELAY_MS_MAX
        self._is_raw = True
        self._has_moving_deadline = False

    def _reset(self) -> None:
        self.clear()
        self.revision = self.received_bytes = self._correct_streak = 0

    def sync(self, read_store: ReadStore, database: int, names: Sequence[bytes], prefetch_count: int) -> bool:
        """Catch up to the current revision and fetch keys as `load` does. Return False if the mirror cannot be used."""
        if len(names) > _DECLARED_KEYS_MAX or sum(map(len, names)) > _DECLARED_BYTES_MAX:
            return False
        self._read_store, prefix = read_store, self._root + b"%d/" % database
        missing = [name for name in names if prefix + name not in self.records] if self._is_in_sync else names
        commands = [[b"_CHANGES", b"%d" % self.revision, *missing], [b"_ENDS", b"%d" % prefetch_count, *missing]]
        try:
            reply, *rest = read_store(database, commands if missing else commands[:1])
        except (TooLarge, Denied):
            return False
        if type(reply) is not bytes:  # permission denied
            return False
        changes = decode_changes(reply)
        # Revision numbers repeat after a cluster is recreated or its disks are rolled back.
        self._is_in_sync = changes.changed is not None and (changes.cluster_id, changes.checksums[0]) == self._history
        self._history = changes.cluster_id, changes.checksums[1]
        if not self._is_in_sync:
            self._reset()
            if len(missing) < len(names):
                return self.sync(read_store, database, names, prefetch_count)
        self.revision, self.now_ms = changes.revision, changes.now_ms
        self.leapt_ms, self.late_ms = changes.leapt_ms, changes.late_ms
        self._version = changes.version
        self._start_batch()
        for packed in (*(changes.changed or ()), changes.asked):
            self._apply(packed)
        self._add_ends(rest[0] if missing else ())
        return True

    def trim(self) -> None:
        """Reset the mirror if it has grown too large, or if it may be missing expired keys (invariant 4)."""
        self._read_store = _no_active_batch
        self.unsorted.clear()  # keys written by the scripts
        is_large = (
            self.received_bytes > _RECEIVED_BYTES_MAX
            or len(self._sorted_keys) > len(self.records) + _UNCOMMITTED_KEYS_MAX
        )
        if is_large or not self._is_raw:
            self._reset()

    @property
    def is_trusted(self) -> bool:
        """Whether recent guesses have been reliable enough to defer verification to the commit."""
        return self._correct_streak >= _TRUST_THRESHOLD

    def record_guesses(self, *, all_correct: bool) -> None:
        self._correct_streak = self._correct_streak + 1 if all_correct else 0

    @property
    def has_read_expired(self) -> bool:
        """Whether this batch read an expired key. The log may not have reached its expiry time yet."""
        return bool(self._expired_keys)

    def allows_effects(self, relative_deadlines: Sequence[int]) -> bool:
        """Return whether this batch produced the same records that a node would.

        `relative_deadlines` are the deadlines that its commands computed from TTLs.
        """
        if relative_deadlines and min(relative_deadlines) < self.now_ms + _TTL_MS_MIN:
            return False
        is_time_certain = self.late_ms is not None and not self._has_moving_deadline
        return self._is_raw and is_time_certain and self._version == VERSION

    def effects(self, read_set: Iterable[bytes], write_set: dict[bytes, bytes | None]) -> bytes | None:
        """Return the packed effects of this batch, or None if the store must run its commands.

        `read_set` contains the record keys that were read or guessed to be absent.
        """
        revisions = self.revisions
        garbage = self._root + GARBAGE
        read_revisions = {key: revisions.get(key, 0) for key in (*read_set, self._root + SETTINGS)}
        # The sweep deletes member records without changing their key, so only a node knows where new garbage starts.
        if any(key.startswith(garbage) for key in write_set):
            return None
        return effects.pack_if_small(effects.Effects(read_revisions, write_set, self._from_ms, self._until_ms))

    # --- RecordCache overrides ----------------------------------------------------------------------------------------

    def on_read(self, key: bytes) -> None:
        record = self.records.get(key)
        if record is None or key in self._seen_keys:
            return
        stored = decode_record(record)
        self._add_owner(key, stored)
        self._seen_keys.add(key)
        if stored.deadline_ms:
            self._has_moving_deadline |= stored.leapt_ms is not None
            deadline_ms = effective_deadline(stored, self.leapt_ms)
            if deadline_ms > self.now_ms:
                self._until_ms = min(self._until_ms, deadline_ms)
            else:
                self._from_ms = max(self._from_ms, deadline_ms)
                self._expired_keys.add(key)

    def watched(self, key: bytes) -> WatchedKey:
        watched = super().watched(key)
        return WatchedKey(watched.database, watched.key, 0) if key in self._expired_keys else watched

    def fetch(self, targets: Iterable[Target], prefetch: Sequence[Target] = ()) -> None:
        """Fetch records, raising `StaleRead` on any rejection because the mirror's revision may have been compacted."""
        super().fetch(targets, prefetch)
        if self.denied:
            self.denied.clear()
            raise StaleRead

    def _read_keys(self, database: int, keys: list[bytes], commands: list[Command]) -> list[Any]:
        self.requests += 1
        revision = b"%d" % self.revision
        name_offset = len(self._root + b"%d/" % database)
        changes_command = [b"_CHANGES", revision, *[key[name_offset:] for key in keys]]
        replies = self._read_store(database, [[AT, revision], changes_command, *commands])
        if type(replies[0]) is not bytes:  # a permission has been revoked
            raise StaleRead
        self._apply(decode_changes(replies[0]).asked)
        return [[replies[0]], *replies[1:]]

    def _add_page(self, page: Page, reply: list[Any]) -> None:
        if page.start.startswith(self.members_prefix):
            super()._add_page(page, reply)
            return
        self._is_raw = False  # a page of keys omits expired ones
        prefix = self._root + b"%d/" % self.watched(page.start).database
        super()._add_page(page, reply)
        for name in reply[::3]:
            self.on_read(prefix + name)

    def _on_key_fetched(self, key: bytes, record: bytes) -> None:
        """Do nothing, because `on_read` decodes keys lazily."""

    def _reject_second_owner(self, first: WatchedKey) -> None:
        raise RequestRefused(DAMAGED)  # all records share one revision, so this cannot be a rename

    def _apply(self, packed: bytes) -> None:
        raw = decode_raw(packed)
        bounds = self.bounds
        deleted = [key for key, record in raw.records.items() if record is None and self.records.get(key) is not None]
        self.records.update(raw.records)
        self.revisions.update(raw.revisions)
        self.unsorted += [
            key for key, record in raw.records.items() if record is not None and bisect_right(bounds, key) % 2
        ]
        keys = self.sorted_keys()
        for key in deleted:
            self.revisions.pop(key, None)
            index = bisect_left(keys, key)
            if keys[index : index + 1] == [key]:
                del keys[index]


def _no_active_batch(database: int, commands: list[Command]) -> list[Any]:
    raise RuntimeError("no batch is running")
