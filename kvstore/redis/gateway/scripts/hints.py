"""Tells which records a script will probably read next, by how it makes their names.

- `Loops`: a script has got the names `a`, `b`, `c`, and reads the key `cache:a`. So it will read `cache:b` next.
- `Hints`: a worker's script takes the id `7` from the list `jobs`, and reads the key `job:7`. The first time, the copy
  guesses that there is no such key, and the script has to run twice (`copy.py`). From then on, a hint says: "`job:` and
  an element at the right end of `jobs`". So the copy gets the keys of all scripts of a run with one request.

Both only decide what is fetched early. If they are wrong, that costs some time, and changes no result.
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

# A script for jobs has about three hints for each queue.
_HINTS_MAX = 64
# After this many runs, all hints are forgotten. So wrong ones go, and so do those of scripts that nobody uses.
_RUNS_MAX = 1000
# To learn, each of this many declared keys is compared with each of this many others.
_COMPARED_MAX = 32
_NAME_BYTES_MAX = 512
# A shorter reply is mostly the fields of one hash, and nobody loops over it.
LOOP_MIN = 16
# Loops over this many replies may be nested. One loop may make this many kinds of names.
_ROWS_MAX, _FORMS_MAX = 4, 32
# A name is looked for in this many bytes at the end of a record's key.
_SEARCHED_BYTES = 256
# The first request of a loop brings this many records. Each further one brings eight times as many.
_AHEAD_MIN, _AHEAD_MAX = 64, 32_768
_BINARY = re.compile(rb"[\0-\x1f\xc0\xc1]")  # no text has these bytes
_WORD = re.compile(rb"[^\W_]+")


class _Row:
    """The strings in a reply."""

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
    """Finds the records that a loop over a reply will read, during one run of some scripts."""

    def __init__(self) -> None:
        self._rows: list[_Row] = []  # the newest one first
        self._forms: dict[tuple[bytes, bytes], int] = {}  # what stands before and after a name -> how many to fetch

    def note(self, reply: Collection[Any]) -> None:
        """Take a reply of at least `LOOP_MIN` items, or such arguments of a script."""
        if len(self._rows) == _ROWS_MAX:  # the outer loop mostly has the longest one
            self._rows.remove(min(reversed(self._rows), key=lambda row: len(row.reply)))
        self._rows.insert(0, _Row(reply))

    def ahead(self, key: bytes, start: int, is_known: Callable[[bytes], bool]) -> list[bytes]:
        """Return the key of a record and those that will probably follow, or nothing. Its name begins at `start`."""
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
        """Return what stands before and after a string of the row in the key, or None if the key has none."""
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
        if _BINARY.search(key[name_at:first] + key[end:]):  # such as a score, which is another one for each name
            return None
        self._forms[key[:first], key[end:]] = _AHEAD_MIN
        return key[:first], key[end:]


class Calls(NamedTuple):
    """The calls of one script in one run. `script` stands for its text, and `keys` has the keys of each call."""

    script: int
    database: int
    keys: list[Sequence[bytes]]


class _Hint(NamedTuple):
    """The script reads the key `before + word + after`.

    Without `queue`, the word is the declared key at `place`. Otherwise that key is `queue`, a list or a sorted set, and
    the word is its first member, or with `reverse` its last one.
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
        """Note that a batch begins."""
        self._runs += 1
        if self._runs % _RUNS_MAX == 0:
            self._hints.clear()

    def expected(self, calls: Calls, db: Database) -> Iterator[bytes]:
        """Yield the keys that the calls will probably read. The calls have not run on `db` yet."""
        for place, queue, reverse, before, after in self._hints.get(calls.script, ()):
            words = [keys[place] for keys in calls.keys if place < len(keys)]
            if queue:
                words = _members(db, queue, reverse, words.count(queue))
            yield from [before + word + after for word in words if len(word) <= _NAME_BYTES_MAX]

    def learn(self, calls: Calls, db: Database, read: Sequence[WatchedKey]) -> None:
        """Find hints for the keys that were read without being declared. `db` is as it was before the calls."""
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
