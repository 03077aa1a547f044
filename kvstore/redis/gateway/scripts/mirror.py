"""Records that a sandbox keeps from one batch of scripts to the next. A busy queue then needs one read for each batch.

The first request of a batch asks what has changed since the last one (`_CHANGES`). That brings the jobs which others
have added, before a script asks for them. If the store no longer knows, the mirror begins anew.

Rules
1. All records of a mirror are as the store had them at one revision. Further ones are read at this revision.
2. A mirror keeps only what the store has told. The writes of its own scripts come back as changes.
3. The store tells the changes only to a client that may read and write all Redis keys. Scripts get nothing from the
   mirror before it has told them. So the clients of several access keys may share a sandbox.
4. The records are raw: a key is there even if it has expired. So the commands do to them exactly what a node would do,
   and the resulting records can be sent in the place of the commands (`kvstore/redis/internal/effects.py`).

A script on a mirror may still lose against other writers. It then runs again on records of its own (`copy.py`).
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Sequence
from typing import Any

from kvstore.protocol.model import AT, WatchedKey
from kvstore.protocol.versions import VERSION
from kvstore.redis.gateway.resp.requests import Command
from kvstore.redis.gateway.scripts.copy import Ask, Changed, Denied, Fetched, Page, TooLarge, Want
from kvstore.redis.internal import effects
from kvstore.redis.internal.copies import decode_changes, decode_raw
from kvstore.redis.protocol.errors import DAMAGED, RequestRefused
from kvstore.redis.storage.cuts import GARBAGE
from kvstore.redis.storage.database import REDIS_ROOT, SETTINGS, deadline_of, decode_record

# After replies of this size, a mirror begins anew. A queue gets so much for some thousand jobs.
_REPLIES_BYTES_MAX = 8 * 1024 * 1024
# More declared keys do not fit into the first request.
_DECLARED_MAX, _DECLARED_BYTES_MAX = 2048, 128 * 1024
# Times to live count from the moment of the read. If the effects come later than this, the scripts run again.
_LATE_MS = 500
# So a shorter time to live could lose more than a tenth. The store runs such commands, and counts from the commit.
_LIFE_MS_MIN = 10 * _LATE_MS
# The order also has names that scripts have written, and the store has never got. They slow down each scan.
_UNTOLD_MAX = 4096
# After this many batches without a wrong guess, only the commit checks the guesses. A wrong one then costs a batch.
_TRUSTED_AFTER = 8
# The first page of a table is as large as in the batch before, up to this many records.
_FIRST_PAGE_MAX = 512


class Mirror(Fetched):
    """Call `follow` at the start of a batch, and `trim` at its end.

    `late_ms` is how much later than `now_ms` the real time may be, or None if nobody knows.
    """

    def __init__(self) -> None:
        super().__init__(_nobody, REDIS_ROOT)
        self.revision = self.replies_bytes = self._version = 0
        self.late_ms: int | None = None
        self._history = "", 0  # the id of the cluster, and the checksum at `revision`
        self._has_kept_up = False  # the store knew the changes when it was last asked
        self._right_batches = 0
        self._begin_batch()

    def _begin_batch(self) -> None:
        sizes = self.page_sizes
        self.page_sizes = {prefix: min(sizes[prefix], _FIRST_PAGE_MAX) for prefix in sizes.keys() & self._owners.keys()}
        self.requests = 1
        self._owners.clear()
        self._met: set[bytes] = set()
        self._expired: set[bytes] = set()
        self._from_ms, self._until_ms = 0, self.now_ms + _LATE_MS
        self._is_raw, self._has_moving_deadline = True, False

    def _forget(self) -> None:
        self.clear()
        self.revision = self.replies_bytes = self._right_batches = 0

    def follow(self, ask: Ask, database: int, names: Sequence[bytes], ends: int) -> bool:
        """Go to the present revision, and do what `load` does. Returns False if this batch cannot use a mirror.

        Raises `RequestRefused` if the store does not reply.
        """
        if len(names) > _DECLARED_MAX or sum(map(len, names)) > _DECLARED_BYTES_MAX:
            return False
        self._ask, prefix = ask, self._root + b"%d/" % database
        asked = [name for name in names if prefix + name not in self.records] if self._has_kept_up else names
        commands = [[b"_CHANGES", b"%d" % self.revision, *asked], [b"_ENDS", b"%d" % ends, *asked]]
        try:
            found, *rest = ask(database, commands if asked else commands[:1])
        except (TooLarge, Denied):
            return False
        if type(found) is not bytes:  # the client lacks a right
            return False
        changes = decode_changes(found)
        # A new cluster uses the same revisions again, and so does one whose disks were rolled back.
        self._has_kept_up = changes.changed is not None and (changes.cluster_id, changes.checksums[0]) == self._history
        self._history = changes.cluster_id, changes.checksums[1]
        if not self._has_kept_up:
            self._forget()
            if len(asked) < len(names):
                return self.follow(ask, database, names, ends)
        self.revision, self.now_ms = changes.revision, changes.now_ms
        self.leapt_ms, self.late_ms = changes.leapt_ms, changes.late_ms
        self._version = changes.version
        self._begin_batch()
        for packed in (*(changes.changed or ()), changes.asked):
            self._take(packed)
        self._add_ends(rest[0] if asked else ())
        return True

    def trim(self) -> None:
        """Forget all records if they are too many, or if some are not raw."""
        self._ask = _nobody
        self.unsorted.clear()  # what the scripts have written
        is_large = self.replies_bytes > _REPLIES_BYTES_MAX or len(self._order) > len(self.records) + _UNTOLD_MAX
        if is_large or not self._is_raw:
            self._forget()

    @property
    def is_trusted(self) -> bool:
        """Whether the guesses were right for so long that the commit alone should check the next ones."""
        return self._right_batches >= _TRUSTED_AFTER

    def note_guesses(self, *, were_right: bool) -> None:
        self._right_batches = self._right_batches + 1 if were_right else 0

    @property
    def has_met_expired(self) -> bool:
        """Whether a key of this batch has expired. No log entry may have this time yet."""
        return bool(self._expired)

    def allows_effects(self, relative_deadlines: Sequence[int]) -> bool:
        """Return whether the commands of this batch have done to the records what a node would do. They have made these
        deadlines from times to live."""
        if relative_deadlines and min(relative_deadlines) < self.now_ms + _LIFE_MS_MIN:
            return False
        is_time_sure = self.late_ms is not None and not self._has_moving_deadline
        return self._is_raw and is_time_sure and self._version == VERSION

    def effects(self, read: Iterable[bytes], written: dict[bytes, bytes | None]) -> bytes | None:
        """Return the packed effects of this batch, or None if the store has to run its commands.

        `read` are the records of keys, and those that were guessed to be absent.
        """
        revisions, garbage = self.revisions, self._root + GARBAGE
        found = {key: revisions.get(key, 0) for key in (*read, self._root + SETTINGS)}
        # The sweep deletes records without changing their key. So only a node knows where new garbage begins.
        if any(key.startswith(garbage) for key in written):
            return None
        return effects.packed_if_small(effects.Effects(found, written, self._from_ms, self._until_ms))

    # --- Fetched ------------------------------------------------------------------------------------------------------

    def meet(self, key: bytes) -> None:
        record = self.records.get(key)
        if record is None or key in self._met:
            return
        stored = decode_record(record)
        self._add_owner(key, stored)
        self._met.add(key)
        if stored.deadline_ms:
            self._has_moving_deadline |= stored.leapt_ms is not None
            deadline_ms = deadline_of(stored, self.leapt_ms)
            if deadline_ms > self.now_ms:
                self._until_ms = min(self._until_ms, deadline_ms)
            else:
                self._from_ms = max(self._from_ms, deadline_ms)
                self._expired.add(key)

    def watched(self, key: bytes) -> WatchedKey:
        found = super().watched(key)
        return WatchedKey(found.database, found.key, 0) if key in self._expired else found

    def fetch(self, wants: Iterable[Want], spare: Sequence[Want] = ()) -> None:
        """Raises `Changed` if the store refuses something. It may have compacted the revision of the mirror."""
        super().fetch(wants, spare)
        if self.denied:
            self.denied.clear()
            raise Changed

    def _read_keys(self, database: int, keys: list[bytes], commands: list[Command]) -> list[Any]:
        self.requests += 1
        revision, name_at = b"%d" % self.revision, len(self._root + b"%d/" % database)
        first = [b"_CHANGES", revision, *[key[name_at:] for key in keys]]
        replies = self._ask(database, [[AT, revision], first, *commands])
        if type(replies[0]) is not bytes:  # the access key has lost a right
            raise Changed
        self._take(decode_changes(replies[0]).asked)
        return [[replies[0]], *replies[1:]]

    def _add_page(self, page: Page, found: list[Any]) -> None:
        if page.start.startswith(self.members):
            super()._add_page(page, found)
            return
        self._is_raw = False  # a page of keys lacks those that have expired
        prefix = self._root + b"%d/" % self.watched(page.start).database
        super()._add_page(page, found)
        for name in found[::3]:
            self.meet(prefix + name)

    def _note_key(self, key: bytes, record: bytes) -> None:
        """Do nothing: `meet` looks only at the keys that scripts read."""

    def _refuse_second_owner(self, first: WatchedKey) -> None:
        raise RequestRefused(DAMAGED)  # all records are of one moment, so the key was not renamed in between

    def _take(self, packed: bytes) -> None:
        """Take packed `Raw` records in the place of those that the mirror has."""
        raw, bounds = decode_raw(packed), self.bounds
        gone = [key for key, record in raw.records.items() if record is None and self.records.get(key) is not None]
        self.records.update(raw.records)
        self.revisions.update(raw.revisions)
        self.unsorted += [
            key for key, record in raw.records.items() if record is not None and bisect_right(bounds, key) % 2
        ]
        order = self.order()
        for key in gone:
            self.revisions.pop(key, None)
            at = bisect_left(order, key)
            if order[at : at + 1] == [key]:
                del order[at]


def _nobody(database: int, commands: list[Command]) -> list[Any]:
    raise RuntimeError("no batch runs")
