"""Remembers how scripts make the names of keys that they do not declare.

A worker's script takes the id `7` from the list `jobs`, and reads the key `job:7`. The first time, the copy guesses
that there is no such key, and the script has to run twice (`copy.py`). From then on, a hint says: "`job:` and an
element at the right end of `jobs`". So the copy gets the keys of all scripts of a run with one request.

Hints only decide what is fetched early. A wrong one costs some time, and changes no result.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import islice
from typing import NamedTuple

from kvstore.protocol.model import WatchedKey
from kvstore.redis.copies import outermost
from kvstore.redis.database import Database

# A script for jobs has about three hints for each queue.
_HINTS_MAX = 64
# After this many runs, all hints are forgotten. So wrong ones go, and so do those of scripts that nobody uses.
_RUNS_MAX = 1000
# To learn, each of this many declared keys is compared with each of this many others.
_COMPARED_MAX = 32
_NAME_BYTES_MAX = 512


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

    def expected(self, calls: Calls, db: Database) -> Iterator[bytes]:
        """Yield the keys that the calls will probably read. No command may have changed `db` yet."""
        self._runs += 1
        if self._runs % _RUNS_MAX == 0:
            self._hints.clear()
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
