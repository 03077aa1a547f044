"""Prediction of the records that a script will read next, based on how it builds key names.

- `LoopPredictor`: a script that receives `a`, `b`, `c` and then reads `cache:a` will probably read `cache:b` next.
- `Hints`: a worker script pops the ID `7` from the list `jobs` and reads `job:7`. The first time, the copy guesses that
  this key is absent, and the script runs twice (`copy.py`). That produces the hint "`job:` followed by an element from
  the right end of `jobs`", so later batches fetch the keys for all their scripts in one request.

Predictions only affect prefetching. A wrong one costs time but never changes a result.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterator, Sequence
from functools import cached_property
from itertools import chain, filterfalse, islice
from typing import Any, NamedTuple

from kvstore.protocol.model import WatchedKey
from kvstore.redis.internal.copies import outermost
from kvstore.redis.storage.database import Database

# A job queue script needs about three hints per queue.
_HINTS_MAX = 64
# All hints are cleared after this many batches, which removes wrong and unused ones.
_RUNS_MAX = 1000
# Learning compares up to this many declared keys with as many undeclared ones.
_COMPARED_MAX = 32
_NAME_BYTES_MAX = 512
# Shorter replies are usually the fields of one hash, which scripts rarely loop over.
LOOP_MIN = 16
# Limits on the replies tracked for nested loops, and on distinct key templates.
_ROWS_MAX, _FORMS_MAX = 4, 32
# Only this many trailing bytes of a record key are searched for a name.
_SEARCHED_BYTES = 256
# The prefetch size for a loop starts at the minimum and grows eightfold with each request.
_AHEAD_MIN, _AHEAD_MAX = 64, 32_768
_BINARY = re.compile(rb"[\0-\x1f\xc0\xc1]")  # bytes that do not occur in printable UTF-8
_WORD = re.compile(rb"[^\W_]+")


class _Row:
    """A lazily built index of the strings in a reply."""

    def __init__(self, reply: Collection[Any]) -> None:
        self.reply = reply
        self.searches_left = _FORMS_MAX

    @cached_property
    def places(self) -> dict[bytes, int]:
        return {word: place for place, word in enumerate(self.words)}

    @cached_property
    def words(self) -> list[bytes]:
        items = self.reply.items() if isinstance(self.reply, dict) else self.reply
        parts = (part for item in items for part in (item if isinstance(item, (list, tuple)) else (item,)))
        return [part for part in parts if type(part) is bytes and 0 < len(part) <= _NAME_BYTES_MAX]


class Loops:
    """Predicts the records that a loop over a reply will read, within one attempt at a batch."""

    def __init__(self) -> None:
        self._rows: list[_Row] = []  # newest first
        self._forms: dict[tuple[bytes, bytes], int] = {}  # (prefix, suffix) -> next prefetch size

    def note(self, reply: Collection[Any]) -> None:
        """Track a reply or script argument list of at least `LOOP_MIN` items."""
        if len(self._rows) == _ROWS_MAX:  # evict the shortest, since the outer loop usually has the longest
            self._rows.remove(min(reversed(self._rows), key=lambda row: len(row.reply)))
        self._rows.insert(0, _Row(reply))

    def ahead(self, key: bytes, start: int, is_known: Callable[[bytes], bool]) -> list[bytes]:
        """Return `key` and the record keys likely to follow it, or an empty list. `start` is the offset of its name."""
        for row in self._rows:
            form = self._form_of(key, start, row)
            if form is not None:
                before, after = form
                size = self._forms[form]
                self._forms[form] = min(8 * size, _AHEAD_MAX)
                at = row.places[key[len(before) : len(key) - len(after)]]
                keys = (before + word + after for word in chain(row.words[at:], row.words[:at]))
                return list(dict.fromkeys(islice(filterfalse(is_known, keys), size)))
        return []

    def _form_of(self, key: bytes, start: int, row: _Row) -> tuple[bytes, bytes] | None:
        """Return the prefix and suffix that surround one of the tracked strings in `key`, or None if it contains none."""
        for before, after in self._forms:
            if (
                key.startswith(before)
                and key.endswith(after)
                and key[len(before) : len(key) - len(after)] in row.places
            ):
                return before, after
        if not row.searches_left or len(self._forms) == _FORMS_MAX:
            return None
        name_at = start
        row.searches_left -= 1
        start = max(start, len(key) - _SEARCHED_BYTES)
        ends = {len(key), *[word.end() for word in islice(_WORD.finditer(key, start), 16)]}
        spans = [(first, end) for end in ends for first in range(start, end) if key[first:end] in row.places]
        if not spans:
            return None
        first, end = max(spans, key=lambda span: (span[1] - span[0], span))
        if _BINARY.search(key[name_at:first] + key[end:]):  # binary data, such as a score, differs for each name
            return None
        self._forms[key[:first], key[end:]] = _AHEAD_MIN
        return key[:first], key[end:]


class Calls(NamedTuple):
    """The calls to one script within a batch. `keys` contains the declared keys of each call."""

    script: int
    database: int
    keys: list[Sequence[bytes]]


class _Hint(NamedTuple):
    """A prediction that the script reads the key `prefix + word + suffix`.

    If `queue` is empty, the word is the declared key at `position`. Otherwise that key is `queue`, a list or sorted
    set, and the word is its first member, or its last with `reverse`.
    """

    place: int
    queue: bytes
    reverse: bool
    before: bytes
    after: bytes


class Hints:
    def __init__(self) -> None:
        self._hints: dict[int, dict[_Hint, None]] = {}
        self._runs = 0

    def count_run(self) -> None:
        """Count a new batch, periodically clearing all hints."""
        self._runs += 1
        if self._runs % _RUNS_MAX == 0:
            self._hints.clear()

    def expected(self, calls: Calls, db: Database) -> Iterator[bytes]:
        """Yield the keys that the calls will probably read. `db` is the state before the calls."""
        for place, queue, reverse, before, after in self._hints.get(calls.script, ()):
            words = [keys[place] for keys in calls.keys if place < len(keys)]
            if queue:
                words = _members(db, queue, reverse, words.count(queue))
            yield from [before + word + after for word in words if len(word) <= _NAME_BYTES_MAX]

    def learn(self, calls: Calls, db: Database, read: Sequence[WatchedKey]) -> None:
        """Derive hints for keys that were read but not declared. `db` is the state before the calls."""
        declared = {name for keys in calls.keys for name in keys}
        found = (one.key for one in read if one.revision and one.database == calls.database)
        others = list(islice((n for n in found if n not in declared and len(n) <= _NAME_BYTES_MAX), _COMPARED_MAX))
        hints = self._hints.setdefault(calls.script, {})
        for place, key in enumerate(calls.keys[0][:_COMPARED_MAX] if others else ()):
            words = [(b"", False, key)]
            words += [(key, reverse, word) for reverse in (False, True) for word in _members(db, key, reverse, 1)]
            for queue, reverse, word in words:
                for name in others if word else ():
                    before, is_in, after = name.rpartition(word)
                    if is_in and not (before[-1:].isalnum() or after[:1].isalnum()):
                        hints[_Hint(place, queue, reverse, before, after)] = None
        while len(hints) > _HINTS_MAX:
            del hints[next(iter(hints))]


def _members(db: Database, name: bytes, reverse: bool, count: int) -> list[bytes]:
    key = db.find(name) if count else None
    return [] if key is None else list(islice(outermost(key, reverse), count))
