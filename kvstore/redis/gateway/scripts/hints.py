"""Prediction of the records that a script will read next, based on how it builds key names.

- `LoopPredictor`: a script that receives `a`, `b`, `c` and then reads `cache:a` will probably read `cache:b` next.
- `Hints`: a worker script pops the ID `7` from the list `jobs` and reads `job:7`. On the first run, that key has not
  been fetched and is assumed missing, so the script must be rerun (`copy.py`). This produces the hint "`job:` followed
  by an element from the right end of `jobs`", so later batches fetch the keys for all their scripts in one request.

Predictions only affect prefetching. A wrong one costs time but never changes a result.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterator, Sequence
from functools import cached_property
from itertools import chain, filterfalse, islice
from typing import Any, NamedTuple

from kvstore.protocol.model import WatchedKey
from kvstore.redis.internal.copies import iter_from_end
from kvstore.redis.storage.database import Database

# A job queue script needs about three hints per queue.
_HINTS_MAX = 64
# All hints are cleared after this many batches, which removes wrong and unused ones.
_CLEAR_INTERVAL_BATCHES = 1000
# The maximum number of keys of each kind (declared and undeclared) that `Hints.learn` compares.
_COMPARED_KEYS_MAX = 32
_NAME_BYTES_MAX = 512
# Shorter replies are usually the fields of one hash, which scripts rarely loop over.
TRACKED_ITEMS_MIN = 16
# Limits on the replies tracked for nested loops, and on distinct key templates.
_REPLIES_MAX = 4
_TEMPLATES_MAX = 32
# Only this many trailing bytes of a record key are searched for a name.
_SEARCH_WINDOW_BYTES = 256
# The prefetch size for a loop starts at the minimum and grows eightfold with each request.
_PREFETCH_MIN = 64
_PREFETCH_MAX = 32_768
_BINARY = re.compile(rb"[\0-\x1f\xc0\xc1]")  # bytes that do not occur in printable UTF-8
_WORD = re.compile(rb"[^\W_]+")


class _TrackedReply:
    """A lazily built index of the strings in a reply."""

    def __init__(self, reply: Collection[Any]) -> None:
        self.reply = reply
        self.searches_left = _TEMPLATES_MAX

    @cached_property
    def positions(self) -> dict[bytes, int]:
        return {word: position for position, word in enumerate(self.words)}

    @cached_property
    def words(self) -> list[bytes]:
        items = self.reply.items() if isinstance(self.reply, dict) else self.reply
        parts = (part for item in items for part in (item if isinstance(item, (list, tuple)) else (item,)))
        return [part for part in parts if type(part) is bytes and 0 < len(part) <= _NAME_BYTES_MAX]


class LoopPredictor:
    """Predicts the records that a loop over a reply will read, within one attempt at a batch."""

    def __init__(self) -> None:
        self._replies: list[_TrackedReply] = []  # newest first
        self._templates: dict[tuple[bytes, bytes], int] = {}  # (prefix, suffix) -> next prefetch size

    def track(self, reply: Collection[Any]) -> None:
        """Track a reply or script argument list of at least `TRACKED_ITEMS_MIN` items."""
        if len(self._replies) == _REPLIES_MAX:  # evict the shortest, since the outer loop usually has the longest
            self._replies.remove(min(reversed(self._replies), key=lambda tracked: len(tracked.reply)))
        self._replies.insert(0, _TrackedReply(reply))

    def predict(self, key: bytes, start: int, is_cached: Callable[[bytes], bool]) -> list[bytes]:
        """Return `key` and the record keys likely to be read after it, or an empty list.

        `start` is the offset of the Redis key name or member name within `key`.
        """
        for tracked in self._replies:
            template = self._find_template(key, start, tracked)
            if template is not None:
                prefix, suffix = template
                size = self._templates[template]
                self._templates[template] = min(8 * size, _PREFETCH_MAX)
                index = tracked.positions[key[len(prefix) : len(key) - len(suffix)]]
                keys = (prefix + word + suffix for word in chain(tracked.words[index:], tracked.words[:index]))
                return list(dict.fromkeys(islice(filterfalse(is_cached, keys), size)))
        return []

    def _find_template(self, key: bytes, start: int, tracked: _TrackedReply) -> tuple[bytes, bytes] | None:
        """Return the prefix and suffix around a tracked string in `key`, or None if no template is found."""
        for prefix, suffix in self._templates:
            if (
                key.startswith(prefix)
                and key.endswith(suffix)
                and key[len(prefix) : len(key) - len(suffix)] in tracked.positions
            ):
                return prefix, suffix
        if not tracked.searches_left or len(self._templates) == _TEMPLATES_MAX:
            return None
        name_offset = start
        tracked.searches_left -= 1
        start = max(start, len(key) - _SEARCH_WINDOW_BYTES)
        ends = {len(key), *[word.end() for word in islice(_WORD.finditer(key, start), 16)]}
        spans = [(first, end) for end in ends for first in range(start, end) if key[first:end] in tracked.positions]
        if not spans:
            return None
        first, end = max(spans, key=lambda span: (span[1] - span[0], span))
        if _BINARY.search(key[name_offset:first] + key[end:]):  # binary data, such as a score, differs for each name
            return None
        self._templates[key[:first], key[end:]] = _PREFETCH_MIN
        return key[:first], key[end:]


class ScriptCalls(NamedTuple):
    """The calls to one script within a batch. `keys` contains the declared keys of each call."""

    script_hash: int
    database: int
    keys: list[Sequence[bytes]]


class _Hint(NamedTuple):
    """A prediction that the script reads the key `prefix + word + suffix`.

    If `queue` is empty, `word` is the declared key at `position`. Otherwise `queue` names the list or sorted set
    declared at that position, and `word` is its first member (its last if `reverse` is true).
    """

    position: int
    queue: bytes
    reverse: bool
    prefix: bytes
    suffix: bytes


class Hints:
    def __init__(self) -> None:
        self._hints: dict[int, dict[_Hint, None]] = {}
        self._batch_count = 0

    def record_batch(self) -> None:
        self._batch_count += 1
        if self._batch_count % _CLEAR_INTERVAL_BATCHES == 0:
            self._hints.clear()

    def predict(self, calls: ScriptCalls, db: Database) -> Iterator[bytes]:
        """Yield the keys that the calls will probably read. `db` is the state before the calls."""
        for position, queue, reverse, prefix, suffix in self._hints.get(calls.script_hash, ()):
            words = [keys[position] for keys in calls.keys if position < len(keys)]
            if queue:
                words = _end_members(db, queue, reverse, words.count(queue))
            yield from [prefix + word + suffix for word in words if len(word) <= _NAME_BYTES_MAX]

    def learn(self, calls: ScriptCalls, db: Database, keys_read: Sequence[WatchedKey]) -> None:
        """Derive hints for keys that were read but not declared. `db` is the state before the calls."""
        declared = {name for keys in calls.keys for name in keys}
        existing = (watched.key for watched in keys_read if watched.revision and watched.database == calls.database)
        undeclared = list(
            islice(
                (name for name in existing if name not in declared and len(name) <= _NAME_BYTES_MAX), _COMPARED_KEYS_MAX
            )
        )
        hints = self._hints.setdefault(calls.script_hash, {})
        for position, key in enumerate(calls.keys[0][:_COMPARED_KEYS_MAX] if undeclared else ()):
            words = [(b"", False, key)]
            words += [(key, reverse, word) for reverse in (False, True) for word in _end_members(db, key, reverse, 1)]
            for queue, reverse, word in words:
                for name in undeclared if word else ():
                    prefix, match, suffix = name.rpartition(word)
                    if match and not (prefix[-1:].isalnum() or suffix[:1].isalnum()):
                        hints[_Hint(position, queue, reverse, prefix, suffix)] = None
        while len(hints) > _HINTS_MAX:
            del hints[next(iter(hints))]


def _end_members(db: Database, name: bytes, reverse: bool, count: int) -> list[bytes]:
    key = db.find(name) if count else None
    return [] if key is None else list(islice(iter_from_end(key, reverse), count))
