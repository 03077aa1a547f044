"""The working copy of the records on which scripts run before their changes are committed.

The copy is a `View` (`kvstore/redis/storage/view.py`) that lives in a sandbox. It tracks the revision of every key
read. The commit succeeds only if all those keys are unchanged, so a script that saw stale records is retried.

A request to the store costs as much as fifty commands, so records are fetched in bulk:

1. The first request loads the declared keys and the ends of their lists and sorted sets.
2. On a cache miss for a record that probably exists, the script waits. The same request prefetches a page of members or
   the records predicted by `hints.py`. Deleting 20,000 keys listed in a set thus takes about ten requests.
3. On any other miss, the copy **guesses** that the record is absent and the script continues. A later request verifies
   all guesses. If any was wrong, the scripts restart with everything fetched so far.

The replies, changes and errors of an attempt with a wrong guess are all discarded. Such an attempt may request a key
that the client may not read. The store denies it as usual, but the script sees the error only if it still reads that
key with correct data.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, NamedTuple

from kvstore.protocol.model import SCANNED_BYTES_MAX, SCANNED_MAX, WatchedKey, prefix_end
from kvstore.redis.gateway.resp.requests import Command
from kvstore.redis.gateway.scripts.hints import LoopPredictor
from kvstore.redis.protocol.errors import DAMAGED, RequestRefused
from kvstore.redis.storage import elements
from kvstore.redis.storage.counts import NODE
from kvstore.redis.storage.cuts import strip_tag
from kvstore.redis.storage.database import KeyRecord, Kind, decode_record, key_too_long
from kvstore.redis.storage.stream_records import decode_last_id, is_entry_after
from kvstore.redis.storage.table import LargeTable, members_prefix
from kvstore.work import WORK_US_MAX, TooMuchWork, Work

# The first pages of a table are small, because most commands stop early.
_PAGE_MIN = 64
_PAGE_MAX = 8192
# Limits on the number of records and total key size per request, which a node reads in tens of milliseconds.
_REQUEST_RECORDS_MAX = 8192
_REQUEST_BYTES_MAX = 512 * 1024
# After a reply smaller than this, the request size can safely be doubled.
_SMALL_REPLY_BYTES = 384 * 1024
# Limit per fetch on speculative records, which the script may never read.
_PREFETCH_BYTES_MAX = 4 * 1024 * 1024
# One request costs about as much as this many extra records in a page.
_RECORDS_PER_REQUEST = 256
# Four times a node's budget. More work would not finish before the client times out.
_STEPS_MAX, _SPENT_BYTES_MAX = 4 * SCANNED_MAX, 4 * SCANNED_BYTES_MAX
# The gateway also runs reads whose replies are too large for a node, such as HGETALL of a million fields.
_WORK_US_MAX = 10 * WORK_US_MAX
# A request to the store takes about as long as this much counted work.
_REQUEST_COST_US = 1000
# A script that reads random keys would guess wrong forever. Others need one retry per key in a chain of lookups.
_RETRIES_MAX = 12
# Ranges are rarely empty, so they are not guessed to be empty until this many pages have been fetched.
_PAGES_BEFORE_GUESSING = 8
_ID_BYTES = 12
_PROVISIONAL_ID_PREFIX = b"\xff" * 8  # marks the IDs of tables that exist only in the copy

ReadStore = Callable[[int, list[Command]], list[Any]]
"""Runs read-only commands on a database and returns their replies as parsed by hiredis.

Raises `TooLarge`, `Denied` or `RequestRefused`.
"""


class StaleRead(Exception):
    """A key has changed since it was fetched. Restart with a new copy."""


class WrongGuess(Exception):
    """A guess could not be confirmed. Call `Copy.reset` and rerun the commands."""


class TooLarge(Exception):
    """The reply to a `ReadStore` call exceeds the size limit. Request fewer records."""


class Denied(RequestRefused):
    """The store rejected a read because of its contents, such as a key that the client may not access."""


class Page(NamedTuple):
    """The first `size` records of `[start, end)`, or the last with `reverse`. A page never spans databases."""

    start: bytes
    end: bytes
    reverse: bool
    size: int


Target = bytes | Page


class _Owner(NamedTuple):
    """The key that owns a table. `info` is set only for lists, and `last_id` only for streams."""

    key: WatchedKey
    info: bytes
    last_id: bytes
    has_counts: bool
    member_count: int


class RecordCache:
    """The records fetched from the store so far. A cached record never changes during a batch.

    `now_ms` is the store's time at the first request. For `leapt_ms`, see `SharedState`.
    """

    def __init__(self, read_store: ReadStore, root: bytes) -> None:
        self._read_store = read_store
        self._root = root
        self.members_prefix = members_prefix(root, b"")
        self.prefix_bytes = len(self.members_prefix) + _ID_BYTES  # length of a table's key prefix
        self.records: dict[bytes, bytes | None] = {}
        self.revisions: dict[bytes, int] = {}  # existing keys only
        self.denied: dict[Target, Denied] = {}
        self.requests = self.now_ms = self.leapt_ms = 0
        self.page_sizes: dict[bytes, int] = {}  # next page size, by table or database prefix
        # Alternating starts and ends of the fully cached ranges.
        self.bounds: list[bytes] = []
        # The keys in those ranges, plus those written by scripts. `sorted_keys` merges in `unsorted` on demand.
        self._sorted_keys: list[bytes] = []
        self.unsorted: list[bytes] = []
        self._owners: dict[bytes, _Owner] = {}  # by table prefix

    def clear(self) -> None:
        for collection in (self.records, self.revisions, self.bounds, self._sorted_keys, self.unsorted, self._owners):
            collection.clear()

    def on_read(self, key: bytes) -> None:
        """Hook called when a command reads a key's record."""

    def is_cached(self, key: bytes) -> bool:
        return key in self.records or bisect_right(self.bounds, key) % 2 == 1

    def sorted_keys(self) -> list[bytes]:
        keys = self._sorted_keys
        unsorted = self.unsorted
        if len(unsorted) > _PAGE_MIN + len(keys) // 16:
            keys[:] = sorted({*keys, *unsorted})
        else:
            for key in unsorted:
                index = bisect_left(keys, key)
                if index == len(keys) or keys[index] != key:
                    keys.insert(index, key)
        unsorted.clear()
        return keys

    def watched(self, key: bytes) -> WatchedKey:
        database, _, name = key[len(self._root) :].partition(b"/")
        return WatchedKey(int(database), name, self.revisions.get(key, 0))

    def owner(self, member: bytes) -> _Owner:
        return self._owners[member[: self.prefix_bytes]]

    def load(self, database: int, names: Sequence[bytes], prefetch_count: int) -> None:
        """Fetch the named keys, and `prefetch_count` members from both ends of lists and the low end of sorted sets.

        Call this once per database, before any command runs. Raises `Denied`.
        """
        keys = [self._root + b"%d/%b" % (database, name) for name in names]
        if len(names) <= _REQUEST_RECORDS_MAX and sum(map(len, names)) <= _REQUEST_BYTES_MAX // 2:
            try:
                _, *rest = self._read_keys(
                    database, keys, [[b"_ENDS", b"%d" % prefetch_count, *names]] if names else []
                )
            except TooLarge:
                pass
            else:
                self._add_ends(rest[0] if rest else ())
                return
        self.fetch(keys)
        for denial in self.denied.values():
            raise denial

    def fetch(self, targets: Iterable[Target], prefetch: Sequence[Target] = ()) -> None:
        """Fetch `targets` in few requests, followed by as much of `prefetch` as the size limit allows.

        Stops at the first target that the store rejects, and records it in `denied`.
        """
        by_database: dict[int, list[Target]] = {}
        for target in (*targets, *prefetch):
            key = target if isinstance(target, bytes) else target.start
            watched = self.owner(key).key if key.startswith(self.members_prefix) else self.watched(key)
            by_database.setdefault(watched.database, []).append(target)
        for database, remaining in by_database.items():
            limit = _REQUEST_RECORDS_MAX
            budget_bytes = _PREFETCH_BYTES_MAX
            while remaining and (budget_bytes > 0 or remaining[0] not in prefetch):
                chunk = _next_chunk(remaining, limit)
                try:
                    size_bytes = self._fetch_chunk(database, chunk)
                except TooLarge:
                    limit = max(1, len(chunk) // 4)
                    if len(chunk) == 1:
                        # One record always fits, so the key is too long.
                        if isinstance(chunk[0], bytes) or chunk[0].size == 1:
                            self.denied[chunk[0]] = Denied(key_too_long().text)
                            return
                        remaining[0] = chunk[0]._replace(size=max(1, chunk[0].size // 4))
                except Denied as denial:
                    limit = len(chunk) // 2
                    if not limit:
                        self.denied[chunk[0]] = denial
                        return
                else:
                    del remaining[: len(chunk)]
                    budget_bytes -= size_bytes
                    limit *= 2 if size_bytes < _SMALL_REPLY_BYTES else 1

    def _fetch_chunk(self, database: int, targets: list[Target]) -> int:
        """Fetch `targets` in one request and return their approximate size in bytes."""
        keys = list[bytes]()
        pages = list[Page]()
        members: dict[WatchedKey, list[bytes]] = {}
        for target in targets:
            if isinstance(target, Page):
                pages.append(target)
            elif target.startswith(self.members_prefix):
                members.setdefault(self.owner(target).key, []).append(target)
            else:
                keys.append(target)
        commands = list[Command]()
        prefix_bytes = self.prefix_bytes
        for owner, member_keys in members.items():
            commands.append(
                [b"_MEMBERS_AT", owner.key, b"%d" % owner.revision, *[key[prefix_bytes:] for key in member_keys]]
            )
        records, *replies = self._read_keys(database, keys, [*commands, *map(self._command_for, pages)])
        if None in replies:
            raise StaleRead
        for member_keys, values in zip(members.values(), replies, strict=False):
            self.records.update(zip(member_keys, values, strict=True))
        for page, reply in zip(pages, replies[len(members) :], strict=True):
            self._add_page(page, reply)
        return sum([_estimate_size(reply) for reply in (records, *replies) if isinstance(reply, list)])

    def _read_keys(self, database: int, keys: list[bytes], commands: list[Command]) -> list[Any]:
        name_offset = len(self._root + b"%d/" % database)
        replies = self._request(database, [[b"_RECORDS", *[key[name_offset:] for key in keys]], *commands])
        self._add_keys(keys, replies[0][1::2], replies[0][2::2])
        return replies

    def _request(self, database: int, commands: list[Command]) -> list[Any]:
        """Send one request, whose first command must be `_RECORDS`."""
        self.requests += 1
        replies = self._read_store(database, commands)
        self.now_ms = self.now_ms or replies[0][0]
        return replies

    def _command_for(self, page: Page) -> Command:
        start, end, reverse, size = page
        if not start.startswith(self.members_prefix):
            return [b"_KEYS", self.watched(start).key, b"%d" % size]
        owner = self.owner(start).key
        prefix = start[: self.prefix_bytes]
        low = start[len(prefix) :]
        high = end[len(prefix) :] if end.startswith(prefix) else b""
        return [b"_MEMBERS", owner.key, b"%d" % owner.revision, low, high, b"%d" % reverse, b"%d" % size]

    def _add_page(self, page: Page, reply: list[Any]) -> None:
        start, end, reverse, size = page
        if start.startswith(self.members_prefix):
            prefix = start[: self.prefix_bytes]
            keys = [prefix + suffix for suffix in reply[::2]]
            self.records.update(zip(keys, reply[1::2], strict=True))
        else:
            prefix = self._root + b"%d/" % self.watched(start).database
            keys = [prefix + name for name in reply[::3]]
            self._add_keys(keys, reply[1::3], reply[2::3])
        if len(keys) == size:
            start, end = (keys[-1], end) if reverse else (start, keys[-1] + b"\0")
        if keys:
            capacity = 2 * _SMALL_REPLY_BYTES * len(keys) // _estimate_size(reply)
            self.page_sizes[prefix] = max(1, min(8 * size, _PAGE_MAX, capacity))
        self._add_range(start, end, keys)

    def _add_ends(self, ranges: Iterable[list[bytes]]) -> None:
        for start, end, *page in ranges:
            self.records.update(zip(page[::2], page[1::2], strict=True))
            self._add_range(start, end, page[::2])

    def _add_keys(self, keys: list[bytes], records: list[bytes | None], revisions: list[int]) -> None:
        for key, record, revision in zip(keys, records, revisions, strict=True):
            if not self.is_cached(key):
                self.records[key] = record
                if record is not None:
                    self.revisions[key] = revision
                    self._on_key_fetched(key, record)

    def _on_key_fetched(self, key: bytes, record: bytes) -> None:
        self._add_owner(key, decode_record(record))

    def _reject_second_owner(self, first: WatchedKey) -> None:
        (reply,) = self._request(first.database, [[b"_RECORDS", first.key]])
        if reply[2] == first.revision:  # both keys really share the table, so a retry would fail too
            raise RequestRefused(DAMAGED)
        # The key was renamed. Members fetched under the old name may be stale, and that name is not watched.
        raise StaleRead

    def _add_owner(self, key: bytes, stored: KeyRecord) -> None:
        if isinstance(stored.body, LargeTable):
            prefix = self.members_prefix + stored.body.id
            if prefix in self._owners:
                self._reject_second_owner(self._owners[prefix].key)
            info = stored.info if stored.kind == Kind.LIST else b""
            last_id = decode_last_id(stored.info) if stored.kind == Kind.STREAM else b""
            has_counts = stored.body.counts is not None
            self._owners[prefix] = _Owner(self.watched(key), info, last_id, has_counts, stored.body.count)

    def _add_range(self, start: bytes, end: bytes, keys: list[bytes]) -> None:
        """Mark `[start, end)` as fully cached, with `keys` as its contents."""
        if start < end:
            sorted_keys = self.sorted_keys()
            bounds = self.bounds
            low = bisect_left(sorted_keys, start)
            high = bisect_left(sorted_keys, end)
            sorted_keys[low:high] = sorted({*sorted_keys[low:high], *keys} if low < high else keys)
            low, high = bisect_left(bounds, start), bisect_right(bounds, end)
            # An odd index lies inside a cached range, whose existing bound is kept.
            bounds[low:high] = ([] if low % 2 else [start]) + ([] if high % 2 else [end])


def _is_nonempty(target: Target) -> bool:
    return isinstance(target, bytes) or target.start < target.end


def _estimate_size(reply: list[Any]) -> int:
    return 8 * len(reply) + sum([len(part) for part in reply if type(part) is bytes])


def _next_chunk(targets: list[Target], limit: int) -> list[Target]:
    """Return the leading targets that fit in one request: at least one and at most `limit`."""
    record_count = size_bytes = 0
    for index, target in enumerate(targets[:limit]):
        record_count += 1 if isinstance(target, bytes) else target.size // 4 + 1  # most pages are not full
        size_bytes += len(target) if isinstance(target, bytes) else 2 * len(target.end) + len(target.start)
        if index and (record_count > _REQUEST_RECORDS_MAX or size_bytes > _REQUEST_BYTES_MAX):
            return targets[:index]
    return targets[:limit]


class Copy:
    """A writable view over a `RecordCache`. `changes` maps record keys to new values, or to None if deleted."""

    def __init__(self, cache: RecordCache, root: bytes) -> None:
        self._cache = cache
        self._root = root
        self._internal_prefix = root + b"*"  # prefix of every record that is not a Redis key
        self._provisional_prefix = cache.members_prefix + _PROVISIONAL_ID_PREFIX
        self._expected_keys: dict[bytes, None] = {}
        self._fetch_counts: Counter[bytes] = Counter()  # by table prefix
        self._miss_count = self._page_count = self._wasted_us = 0
        self.retries = 0
        """The number of restarts caused by wrong guesses."""
        self.reset(may_guess=False)

    def reset(self, *, may_guess: bool) -> None:
        """Discard the reads and changes of the last attempt, but keep the cached records."""
        self._may_guess = may_guess and self.retries < _RETRIES_MAX
        self.work = Work()
        self.work.allow(_WORK_US_MAX)
        self.changes: dict[bytes, bytes | None] = {}
        self._keys_read: dict[bytes, None] = {}
        self._guessed: dict[Target, None] = {}
        self._id_count = 0
        self.loops = LoopPredictor()
        self._steps = self._spent_bytes = self._check_at_us = 0

    @property
    def watched(self) -> tuple[WatchedKey, ...]:
        return tuple(map(self._cache.watched, self._keys_read))

    @property
    def has_new_table(self) -> bool:
        """Whether a table was given a provisional ID, which will differ from the one that the store assigns."""
        return bool(self._id_count)

    def read_set(self) -> list[bytes]:
        """Return the record keys that were read or guessed to be absent.

        If a range was guessed to be empty, `check_guesses` is called first and may raise.
        """
        if any(type(guess) is Page for guess in self._guessed):
            self.check_guesses()
        return [*self._keys_read, *[guess for guess in self._guessed if type(guess) is bytes]]

    def expect(self, database: int, names: Iterable[bytes]) -> None:
        """Register keys that probably exist and will be read. A miss on any of them fetches them all."""
        prefix = self._root + b"%d/" % database
        self._expected_keys.update(dict.fromkeys([prefix + name for name in names]))

    def check_guesses(self) -> None:
        """Verify all outstanding guesses. Raises `WrongGuess`, `StaleRead` or `RequestRefused`."""
        if self._guessed:
            self._fetch_and_verify(())

    def check_old_guesses(self) -> None:
        """Verify the guesses if none has been added for a while, since a wrong one can cause an infinite loop."""
        if self._guessed and self.work.done_us > self._check_at_us:
            self._fetch_and_verify(())

    # --- View ---------------------------------------------------------------------------------------------------------

    def get(self, key: bytes) -> bytes | None:
        if key in self.changes:
            return self.changes[key]
        cache = self._cache
        if key not in cache.records and not cache.is_cached(key):
            self._handle_miss(key)
        if not key.startswith(self._internal_prefix):
            self._keys_read[key] = None
            cache.on_read(key)
        return cache.records.get(key)

    def revision(self, key: bytes) -> int:
        return self._cache.revisions.get(key, 0)

    def scan(self, start: bytes, end: bytes, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        cache = self._cache
        changes = self.changes
        is_first = True
        if start.startswith(self._internal_prefix) and not start.startswith(cache.members_prefix):
            raise RequestRefused("ERR this command is not allowed in a script")
        while start < end:
            low = start
            high = end
            if not start.startswith(self._provisional_prefix):
                index = bisect_left(cache.bounds, end) if reverse else bisect_right(cache.bounds, start)
                if index % 2:
                    low, high = max(start, cache.bounds[index - 1]), min(end, cache.bounds[index])
                elif self._handle_page_miss(start, end, reverse, may_guess=is_first):
                    is_first = False
                    continue
                else:
                    return
            keys = cache.sorted_keys()
            first, stop = bisect_left(keys, low), bisect_left(keys, high)
            if stop - first > _PAGE_MIN:  # most commands stop early, and the keys may change between yields
                first, stop = (stop - _PAGE_MIN, stop) if reverse else (first, first + _PAGE_MIN)
                low, high = (keys[first], high) if reverse else (low, keys[stop])
            for key in reversed(keys[first:stop]) if reverse else keys[first:stop]:
                value = changes[key] if key in changes else cache.records.get(key)
                if value is not None:
                    yield key, value
            start, end = (start, low) if reverse else (high, end)
            is_first = False

    def put(self, key: bytes, value: bytes) -> None:
        self.changes[key] = value
        self._cache.unsorted.append(key)

    def delete(self, key: bytes) -> None:
        self.changes[key] = None

    def new_id(self) -> bytes:
        # This ID only has to be unique within the copy. The store assigns the real one.
        self._id_count += 1
        return _PROVISIONAL_ID_PREFIX + self._id_count.to_bytes(4, "big")

    def spend(self, steps: int, size_bytes: int = 0) -> None:
        self._steps += steps
        self._spent_bytes += size_bytes
        if self._steps > _STEPS_MAX or self._spent_bytes > _SPENT_BYTES_MAX:
            raise RequestRefused(f"ERR {TooMuchWork.message}")

    # --- cache misses -------------------------------------------------------------------------------------------------

    def _handle_miss(self, key: bytes) -> None:
        """Fetch a record, or guess that it is absent."""
        cache = self._cache
        if key.startswith(self._internal_prefix):
            if not key.startswith(cache.members_prefix) or key.startswith(self._provisional_prefix):
                return  # a new table, or a record that is irrelevant here, such as the settings
            owner = cache.owner(key)
            if owner.has_counts and key.startswith(NODE, cache.prefix_bytes):  # index nodes always exist
                self._require(key)
            elif info := owner.info:
                first, end = elements.bounds(info)
                prefix = key[: -len(first)]
                if not prefix + first <= key < prefix + end:  # outside the list's bounds
                    return
                size = self._page_size(key)  # neighbouring elements are likely to be read next
                self._fetch_and_verify([Page(key, prefix + end, False, size), Page(prefix + first, key, True, size)])
            elif owner.last_id and is_entry_after(strip_tag(key[cache.prefix_bytes :]), owner.last_id):
                return
        elif key in self._expected_keys:
            expected, self._expected_keys = self._expected_keys, {}
            self._fetch_and_verify((), [candidate for candidate in expected if not cache.is_cached(candidate)])
        may_prefetch = not (cache.is_cached(key) or key in self._guessed or cache.denied)
        if may_prefetch and (predicted := self.loops.predict(key, len(self._prefix_of(key)), cache.is_cached)):
            self._fetch_and_verify((), predicted)
        while not cache.is_cached(key) and not self._guess(key):
            self._require(key)

    def _handle_page_miss(self, start: bytes, end: bytes, reverse: bool, *, may_guess: bool) -> bool:
        """Fetch a page of a range. Return False if the range is guessed to be empty instead."""
        is_table = start.startswith(self._internal_prefix)
        may_guess = may_guess and is_table and self._page_count >= _PAGES_BEFORE_GUESSING
        if may_guess and self._guess(Page(start, end, reverse, _PAGE_MIN)):
            return False
        self._page_count += 1
        self._require(Page(start, end, reverse, self._page_size(start)))
        return True

    def _prefix_of(self, key: bytes) -> bytes:
        if key.startswith(self._internal_prefix):
            return key[: self._cache.prefix_bytes]
        return key[: key.index(b"/", len(self._root)) + 1]

    def _page_size(self, key: bytes) -> int:
        return self._cache.page_sizes.get(self._prefix_of(key), _PAGE_MIN)

    def _guess(self, target: Target) -> bool:
        """Guess that `target` is absent or empty. Return False if it should be fetched instead."""
        if target in self._guessed:
            return True
        self._miss_count += 1
        done_us = self.work.done_us
        # Stop guessing once the discarded attempts have cost about as much as fetching on every miss would have. Work
        # done in this attempt counts too, because a long script may not have time to run twice.
        is_too_costly = self._wasted_us + done_us // 64 > _REQUEST_COST_US * (16 + self._miss_count)
        # A loop that searches for the first existing key would otherwise guess forever.
        is_at_limit = len(self._guessed) >= 256 + 4 * len(self._cache.records)
        if not self._may_guess or is_too_costly or is_at_limit or target in self._cache.denied:
            return False
        self._guessed[target] = None
        self._check_at_us = done_us + done_us // 4 + 4 * _REQUEST_COST_US
        return True

    def _require(self, target: Target) -> None:
        """Fetch a target that a command is waiting for. Raises `Denied` if the store rejects it."""
        denied = self._cache.denied
        key = target if isinstance(target, bytes) else target.start
        prefetch = []
        if key.startswith(self._internal_prefix):
            # Once requests for a table have cost as much as reading all of it, prefetch the rest page by page.
            prefix = self._prefix_of(key)
            self._fetch_counts[prefix] += 1
            if self._fetch_counts[prefix] > 2 + self._cache.owner(key).member_count // _RECORDS_PER_REQUEST:
                bounds = self._cache.bounds
                index = bisect_right(bounds, prefix)
                start = bounds[index] if index % 2 else prefix
                prefetch = [Page(start, prefix_end(prefix), False, self._page_size(key))]
        self._fetch_and_verify(() if target in denied else [target], prefetch)
        if target in denied:
            raise denied[target]

    def _fetch_and_verify(self, targets: Sequence[Target], prefetch: Sequence[Target] = ()) -> None:
        """Fetch `targets` together with all guessed records.

        Raises `WrongGuess` unless every guessed record is confirmed absent. A guessed page always counts as wrong.
        """
        cache, guessed, self._guessed = self._cache, self._guessed, {}
        cache.fetch([*guessed, *filter(_is_nonempty, targets)], list(filter(_is_nonempty, prefetch)))
        if not all(
            isinstance(guess, bytes) and cache.is_cached(guess) and cache.records.get(guess) is None
            for guess in guessed
        ):
            self.retries += 1
            self._wasted_us += self.work.done_us
            raise WrongGuess
