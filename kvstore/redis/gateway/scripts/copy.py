"""A copy of records, on which scripts run before their changes go to the store.

The copy notes the revision of each key that was read. The changes take effect only if all these keys are unchanged by
then, so a script that saw old records runs again. The copy is a `View` (`kvstore/redis/storage/view.py`), and is used
in a sandbox.

A request to the store takes as long as fifty commands. So the copy gets many records with each:

1. The first request brings the keys that the scripts have declared, and the ends of their lists and sorted sets.
2. If a command misses a record that is probably there, the script waits. The request also brings the records that it
   may need next: a page of members, or those that `hints.py` names. So a script that deletes the 20,000 keys which a
   set names needs about ten requests.
3. If it misses any other record, the copy **guesses** that there is none, and the script goes on. Later, one request
   checks all guesses. If one was wrong, the scripts run again from their beginning, on all that the copy has by then.

Nothing of a run with a wrong guess counts: no reply, no change, no error. Such a run may ask for a key that the client
may not read. The store refuses that as always, and the script gets the error only if it really reads this key.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, NamedTuple

from kvstore.protocol.model import SCANNED_BYTES_MAX, SCANNED_MAX, WatchedKey, prefix_end
from kvstore.redis.gateway.resp.requests import Command
from kvstore.redis.gateway.scripts.hints import Loops
from kvstore.redis.protocol.errors import DAMAGED, RequestRefused
from kvstore.redis.storage import elements
from kvstore.redis.storage.counts import NODE
from kvstore.redis.storage.cuts import name_in
from kvstore.redis.storage.database import Kind, Stored, decode_record, key_too_long
from kvstore.redis.storage.stream_records import is_entry_after, last_id_in
from kvstore.redis.storage.table import Large, members_of
from kvstore.work import WORK_US_MAX, TooMuchWork, Work

# The first pages of a table are small, because most commands stop early.
_PAGE_MIN, _PAGE_MAX = 64, 8192
# The records that one request asks for, and the size of their keys. A node reads them in some tens of milliseconds.
_ASKED_MAX, _ASKED_BYTES_MAX = 8192, 512 * 1024
# If a reply was smaller than this, one of twice the size fits into a result.
_SMALL_REPLY_BYTES = 384 * 1024
# Records that a script may never read are fetched only up to this size at a time.
_SPARE_BYTES_MAX = 4 * 1024 * 1024
# A request takes as long as about this many more records in a page.
_RECORDS_PER_REQUEST = 256
# Four times the budget of a node. More work would not end before the client gives up.
_STEPS_MAX, _SPENT_BYTES_MAX = 4 * SCANNED_MAX, 4 * SCANNED_BYTES_MAX
# The gateway also runs reads whose replies are too large for a node, such as HGETALL of a million fields.
_WORK_US_MAX = 10 * WORK_US_MAX
# A request to the store takes about as long as this much counted work.
_REQUEST_US = 1000
# A script that reads random keys would guess wrong for ever. Others need a run for each key in a chain.
_RUNS_MAX = 12
# A scan mostly finds something. So it is guessed to be empty only in a script that has waited for this many pages.
_PAGES_WAITED_FOR = 8
_ID_BYTES = 12
_MADE_HERE = b"\xff" * 8  # the beginning of the id of a table that the store does not have

Ask = Callable[[int, list[Command]], list[Any]]
"""Runs a block of commands that read on a database of the store, and returns their replies as hiredis reads them.
Raises `TooLarge`, `Denied` and `RequestRefused`."""


class Changed(Exception):  # it says what has happened
    """A key has changed since the copy has met it. Begin again with a new copy."""


class WrongGuess(Exception):  # it says what has happened
    """The commands have not seen a record that is there. Call `Copy.begin`, and run them again."""


class TooLarge(Exception):  # it says what has happened
    """The reply to `Ask` does not fit into a result. Ask for less."""


class Denied(RequestRefused):
    """The store has refused the block of `Ask` because of something in it, such as a key that needs another right."""


class Page(NamedTuple):
    """The first `size` records of `[start, end)`, or the last ones. A page of keys ends with its database."""

    start: bytes
    end: bytes
    reverse: bool
    size: int


Want = bytes | Page
"""A request can bring records by their keys, and pages."""


class _Owner(NamedTuple):
    """The key that a table belongs to. `info` is that of a list, and `last_id` that of a stream. Both are empty for
    other types."""

    key: WatchedKey
    info: bytes
    last_id: bytes
    has_counts: bool
    members: int


class Fetched:
    """The records of the store, as far as they are known. A record that is known does not change during a batch.

    `now_ms` is the time of the store when it was asked first. `leapt_ms` is for `Shared`.
    """

    def __init__(self, ask: Ask, root: bytes) -> None:
        self._ask = ask
        self._root = root
        self.members = members_of(root, b"")
        self.prefix_bytes = len(self.members) + _ID_BYTES  # of the records of one table
        self.records: dict[bytes, bytes | None] = {}
        self.revisions: dict[bytes, int] = {}  # of the keys that are there
        self.denied: dict[Want, Denied] = {}
        self.requests = self.now_ms = self.leapt_ms = 0
        self.page_sizes: dict[bytes, int] = {}  # of the next page, by the prefix of a table or a database
        # The starts and ends of the ranges whose records are all known, alternating.
        self.bounds: list[bytes] = []
        # The keys of these records, and those that the scripts have written. `order` sorts them in.
        self._order: list[bytes] = []
        self.unsorted: list[bytes] = []
        self._owners: dict[bytes, _Owner] = {}  # by the prefix of the members

    def clear(self) -> None:
        """Forget all records."""
        for known in (self.records, self.revisions, self.bounds, self._order, self.unsorted, self._owners):
            known.clear()

    def meet(self, key: bytes) -> None:
        """Note that a command reads the record of this key."""

    def knows(self, key: bytes) -> bool:
        return key in self.records or bisect_right(self.bounds, key) % 2 == 1

    def order(self) -> list[bytes]:
        order, unsorted = self._order, self.unsorted
        if len(unsorted) > _PAGE_MIN + len(order) // 16:
            order[:] = sorted({*order, *unsorted})
        else:
            for key in unsorted:
                at = bisect_left(order, key)
                if at == len(order) or order[at] != key:
                    order.insert(at, key)
        unsorted.clear()
        return order

    def watched(self, key: bytes) -> WatchedKey:
        """Return the database, the name and the revision of a key's record."""
        number, _, name = key[len(self._root) :].partition(b"/")
        return WatchedKey(int(number), name, self.revisions.get(key, 0))

    def owner(self, member: bytes) -> _Owner:
        """Return the key that the record of a member belongs to."""
        return self._owners[member[: self.prefix_bytes]]

    def load(self, database: int, names: Sequence[bytes], ends: int) -> None:
        """Get some keys, and `ends` members at the ends of each list and sorted set. Call this before any command
        runs, once for each database. Raises `Denied`."""
        keys = [self._root + b"%d/%b" % (database, name) for name in names]
        if len(names) <= _ASKED_MAX and sum(map(len, names)) <= _ASKED_BYTES_MAX // 2:
            try:
                _, *rest = self._read_keys(database, keys, [[b"_ENDS", b"%d" % ends, *names]] if names else [])
            except TooLarge:
                pass
            else:
                self._add_ends(rest[0] if rest else ())
                return
        self.fetch(keys)
        for denial in self.denied.values():
            raise denial

    def fetch(self, wants: Iterable[Want], spare: Sequence[Want] = ()) -> None:
        """Get records and pages with few requests, and then those of `spare` unless they are very large.

        If the store refuses one, note it in `denied`, and stop there.
        """
        by_database: dict[int, list[Want]] = {}
        for want in (*wants, *spare):
            key = want if isinstance(want, bytes) else want.start
            place = self.owner(key).key if key.startswith(self.members) else self.watched(key)
            by_database.setdefault(place.database, []).append(want)
        for database, left in by_database.items():
            most, room_bytes = _ASKED_MAX, _SPARE_BYTES_MAX
            while left and (room_bytes > 0 or left[0] not in spare):
                part = _first_of(left, most)
                try:
                    size_bytes = self._fetch_part(database, part)
                except TooLarge:
                    most = max(1, len(part) // 4)
                    if len(part) == 1:
                        if isinstance(part[0], bytes) or part[0].size == 1:  # a record always fits, but not any name
                            self.denied[part[0]] = Denied(key_too_long().text)
                            return
                        left[0] = part[0]._replace(size=max(1, part[0].size // 4))
                except Denied as denial:
                    most = len(part) // 2
                    if not most:
                        self.denied[part[0]] = denial
                        return
                else:
                    del left[: len(part)]
                    room_bytes -= size_bytes
                    most *= 2 if size_bytes < _SMALL_REPLY_BYTES else 1

    def _fetch_part(self, database: int, wants: list[Want]) -> int:
        """Get records and pages with one request, and return about how many bytes they have."""
        keys, pages = list[bytes](), list[Page]()
        members: dict[WatchedKey, list[bytes]] = {}
        for want in wants:
            if isinstance(want, Page):
                pages.append(want)
            elif want.startswith(self.members):
                members.setdefault(self.owner(want).key, []).append(want)
            else:
                keys.append(want)
        commands, place_at = list[Command](), self.prefix_bytes
        for owner, asked in members.items():
            commands.append([b"_MEMBERS_AT", owner.key, b"%d" % owner.revision, *[key[place_at:] for key in asked]])
        found, *replies = self._read_keys(database, keys, [*commands, *map(self._command_for, pages)])
        if None in replies:
            raise Changed
        for asked, values in zip(members.values(), replies, strict=False):
            self.records.update(zip(asked, values, strict=True))
        for page, reply in zip(pages, replies[len(members) :], strict=True):
            self._add_page(page, reply)
        return sum([_size_of(reply) for reply in (found, *replies) if isinstance(reply, list)])

    def _read_keys(self, database: int, keys: list[bytes], commands: list[Command]) -> list[Any]:
        """Get the records of keys, and run further commands with the same request. Returns the replies to both."""
        name_at = len(self._root + b"%d/" % database)
        replies = self._request(database, [[b"_RECORDS", *[key[name_at:] for key in keys]], *commands])
        self._add_keys(keys, replies[0][1::2], replies[0][2::2])
        return replies

    def _request(self, database: int, commands: list[Command]) -> list[Any]:
        """Ask the store. The first command is `_RECORDS`."""
        self.requests += 1
        replies = self._ask(database, commands)
        self.now_ms = self.now_ms or replies[0][0]
        return replies

    def _command_for(self, page: Page) -> Command:
        start, end, reverse, size = page
        if not start.startswith(self.members):
            return [b"_KEYS", self.watched(start).key, b"%d" % size]
        owner, prefix = self.owner(start).key, start[: self.prefix_bytes]
        low, high = start[len(prefix) :], end[len(prefix) :] if end.startswith(prefix) else b""
        return [b"_MEMBERS", owner.key, b"%d" % owner.revision, low, high, b"%d" % reverse, b"%d" % size]

    def _add_page(self, page: Page, found: list[Any]) -> None:
        start, end, reverse, size = page
        if start.startswith(self.members):
            prefix = start[: self.prefix_bytes]
            keys = [prefix + place for place in found[::2]]
            self.records.update(zip(keys, found[1::2], strict=True))
        else:
            prefix = self._root + b"%d/" % self.watched(start).database
            keys = [prefix + name for name in found[::3]]
            self._add_keys(keys, found[1::3], found[2::3])
        if len(keys) == size:
            start, end = (keys[-1], end) if reverse else (start, keys[-1] + b"\0")
        if keys:
            fitting = 2 * _SMALL_REPLY_BYTES * len(keys) // _size_of(found)
            self.page_sizes[prefix] = max(1, min(8 * size, _PAGE_MAX, fitting))
        self._add_range(start, end, keys)

    def _add_ends(self, ranges: Iterable[list[bytes]]) -> None:
        for start, end, *page in ranges:
            self.records.update(zip(page[::2], page[1::2], strict=True))
            self._add_range(start, end, page[::2])

    def _add_keys(self, keys: list[bytes], records: list[bytes | None], revisions: list[int]) -> None:
        for key, record, revision in zip(keys, records, revisions, strict=True):
            if not self.knows(key):
                self.records[key] = record
                if record is not None:
                    self.revisions[key] = revision
                    self._note_key(key, record)

    def _note_key(self, key: bytes, record: bytes) -> None:
        self._add_owner(key, decode_record(record))

    def _refuse_second_owner(self, first: WatchedKey) -> None:
        """Raise the error for a key that has the table of another one."""
        (found,) = self._request(first.database, [[b"_RECORDS", first.key]])
        if found[2] == first.revision:  # two keys have one table, so each further run would end here
            raise RequestRefused(DAMAGED)
        # The key was renamed. The members that came under its old name may be old, and that name is not watched.
        raise Changed

    def _add_owner(self, key: bytes, stored: Stored) -> None:
        if isinstance(stored.body, Large):
            prefix = self.members + stored.body.id
            if prefix in self._owners:
                self._refuse_second_owner(self._owners[prefix].key)
            info = stored.info if stored.kind == Kind.LIST else b""
            last_id = last_id_in(stored.info) if stored.kind == Kind.STREAM else b""
            has_counts = stored.body.counts is not None
            self._owners[prefix] = _Owner(self.watched(key), info, last_id, has_counts, stored.body.count)

    def _add_range(self, start: bytes, end: bytes, keys: list[bytes]) -> None:
        """Note that these are all records of `[start, end)`."""
        if start < end:
            order, bounds = self.order(), self.bounds
            low, high = bisect_left(order, start), bisect_left(order, end)
            order[low:high] = sorted({*order[low:high], *keys} if low < high else keys)
            low, high = bisect_left(bounds, start), bisect_right(bounds, end)
            bounds[low:high] = [start][low % 2 :] + [end][high % 2 :]


def _is_something(want: Want) -> bool:
    return isinstance(want, bytes) or want.start < want.end


def _size_of(reply: list[Any]) -> int:
    """Return about how many bytes a reply has."""
    return 8 * len(reply) + sum([len(part) for part in reply if type(part) is bytes])


def _first_of(wants: list[Want], most: int) -> list[Want]:
    """Return the first wants that one request can ask for: at least one, and at most `most`."""
    records = size_bytes = 0
    for at, want in enumerate(wants[:most]):
        records += 1 if isinstance(want, bytes) else want.size // 4 + 1  # most pages are not full
        size_bytes += len(want) if isinstance(want, bytes) else 2 * len(want.end) + len(want.start)
        if at and (records > _ASKED_MAX or size_bytes > _ASKED_BYTES_MAX):
            return wants[:at]
    return wants[:most]


class Copy:
    """`changes` are the records that the commands have written, or None if they have deleted them."""

    def __init__(self, fetched: Fetched, root: bytes) -> None:
        self._fetched = fetched
        self._root = root
        self._own = root + b"*"  # the beginning of all records that are not keys
        self._made_here = fetched.members + _MADE_HERE
        self._expected: dict[bytes, None] = {}
        self._waits: Counter[bytes] = Counter()  # by the prefix of a table
        self._misses = self._pages = self._wasted_us = 0
        self.runs = 0
        """How often the commands had to run again."""
        self.begin(may_guess=False)

    def begin(self, *, may_guess: bool) -> None:
        """Forget what the commands have read and changed. The records of the store stay."""
        self._may_guess = may_guess and self.runs < _RUNS_MAX
        self.work = Work()
        self.work.allow(_WORK_US_MAX)
        self.changes: dict[bytes, bytes | None] = {}
        self._read: dict[bytes, None] = {}
        self._guessed: dict[Want, None] = {}
        self._ids = 0
        self.loops = Loops()
        self._steps = self._spent_bytes = self._check_at_us = 0

    @property
    def watched(self) -> tuple[WatchedKey, ...]:
        """The keys that were read, with their revisions."""
        return tuple(map(self._fetched.watched, self._read))

    @property
    def has_new_table(self) -> bool:
        """Whether a table has got an id here. The store will choose another one."""
        return bool(self._ids)

    def relied_on(self) -> list[bytes]:
        """Return the records of the keys that were read, and the records that are guessed to be absent.

        A range that is guessed to be empty is checked first. Raises what `check_guesses` raises.
        """
        if any(type(one) is Page for one in self._guessed):
            self.check_guesses()
        return [*self._read, *[one for one in self._guessed if type(one) is bytes]]

    def expect(self, database: int, names: Iterable[bytes]) -> None:
        """Name keys that are probably there, and needed. If a command misses one of them, all are fetched."""
        prefix = self._root + b"%d/" % database
        self._expected.update(dict.fromkeys([prefix + name for name in names]))

    def check_guesses(self) -> None:
        """Return if all guesses so far were right. Raises `WrongGuess`, `Changed` and `RequestRefused`."""
        if self._guessed:
            self._wait_for(())

    def check_old_guesses(self) -> None:
        """Check the guesses if the commands have made no new one for long. After a wrong one, a loop may never end."""
        if self._guessed and self.work.done_us > self._check_at_us:
            self._wait_for(())

    # --- View ---------------------------------------------------------------------------------------------------------

    def get(self, key: bytes) -> bytes | None:
        if key in self.changes:
            return self.changes[key]
        fetched = self._fetched
        if key not in fetched.records and not fetched.knows(key):
            self._miss(key)
        if not key.startswith(self._own):
            self._read[key] = None
            fetched.meet(key)
        return fetched.records.get(key)

    def revision(self, key: bytes) -> int:
        return self._fetched.revisions.get(key, 0)

    def scan(self, start: bytes, end: bytes, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        fetched, changes, is_first = self._fetched, self.changes, True
        if start.startswith(self._own) and not start.startswith(fetched.members):
            raise RequestRefused("ERR this command is not allowed in a script")
        while start < end:
            low, high = start, end
            if not start.startswith(self._made_here):
                at = bisect_left(fetched.bounds, end) if reverse else bisect_right(fetched.bounds, start)
                if at % 2:
                    low, high = max(start, fetched.bounds[at - 1]), min(end, fetched.bounds[at])
                elif self._miss_page(start, end, reverse, may_guess=is_first):
                    is_first = False
                    continue
                else:
                    return
            order = fetched.order()
            first, stop = bisect_left(order, low), bisect_left(order, high)
            if stop - first > _PAGE_MIN:  # most commands stop early, and `order` may change between two records
                first, stop = (stop - _PAGE_MIN, stop) if reverse else (first, first + _PAGE_MIN)
                low, high = (order[first], high) if reverse else (low, order[stop])
            for key in reversed(order[first:stop]) if reverse else order[first:stop]:
                value = changes[key] if key in changes else fetched.records.get(key)
                if value is not None:
                    yield key, value
            start, end = (start, low) if reverse else (high, end)
            is_first = False

    def put(self, key: bytes, value: bytes) -> None:
        self.changes[key] = value
        self._fetched.unsorted.append(key)

    def delete(self, key: bytes) -> None:
        self.changes[key] = None

    def new_id(self) -> bytes:
        # The store chooses another one. Here it only has to differ from all others.
        self._ids += 1
        return _MADE_HERE + self._ids.to_bytes(4, "big")

    def spend(self, steps: int, size_bytes: int = 0) -> None:
        self._steps += steps
        self._spent_bytes += size_bytes
        if self._steps > _STEPS_MAX or self._spent_bytes > _SPENT_BYTES_MAX:
            raise RequestRefused(f"ERR {TooMuchWork.message}")

    # --- records that are not known yet -------------------------------------------------------------------------------

    def _miss(self, key: bytes) -> None:
        """Get a record, or guess that there is none."""
        fetched = self._fetched
        if key.startswith(self._own):
            if not key.startswith(fetched.members) or key.startswith(self._made_here):
                return  # such as the settings, which change nothing here
            owner = fetched.owner(key)
            if owner.has_counts and key.startswith(NODE, fetched.prefix_bytes):  # a node of the index, so it is there
                self._need(key)
            elif info := owner.info:
                first, end = elements.bounds(info)
                row = key[: -len(first)]
                if not row + first <= key < row + end:  # a list has nothing beyond its ends
                    return
                size = self._page_size(key)  # the neighbours of an element will be next
                self._wait_for([Page(key, row + end, False, size), Page(row + first, key, True, size)])
            elif owner.last_id and is_entry_after(name_in(key[fetched.prefix_bytes :]), owner.last_id):
                return
        elif key in self._expected:
            expected, self._expected = self._expected, {}
            self._wait_for((), [one for one in expected if not fetched.knows(one)])
        is_open = not (fetched.knows(key) or key in self._guessed or fetched.denied)
        if is_open and (ahead := self.loops.ahead(key, len(self._prefix_of(key)), fetched.knows)):
            self._wait_for((), ahead)
        while not fetched.knows(key) and not self._guess(key):
            self._need(key)

    def _miss_page(self, start: bytes, end: bytes, reverse: bool, *, may_guess: bool) -> bool:
        """Get a page of a range. Returns False if the range is guessed to be empty instead."""
        is_table = start.startswith(self._own)
        may_guess = may_guess and is_table and self._pages >= _PAGES_WAITED_FOR
        if may_guess and self._guess(Page(start, end, reverse, _PAGE_MIN)):
            return False
        self._pages += 1
        self._need(Page(start, end, reverse, self._page_size(start)))
        return True

    def _prefix_of(self, key: bytes) -> bytes:
        """Return the prefix of the table or the database that a record is in."""
        return key[: self._fetched.prefix_bytes if key.startswith(self._own) else key.index(b"/", len(self._root)) + 1]

    def _page_size(self, key: bytes) -> int:
        return self._fetched.page_sizes.get(self._prefix_of(key), _PAGE_MIN)

    def _guess(self, want: Want) -> bool:
        """Guess that there is nothing. Returns False if it is better to wait for the store."""
        if want in self._guessed:
            return True
        self._misses += 1
        done_us = self.work.done_us
        # The runs that are thrown away must not take much more time than a request for each miss would. And a script
        # that has done much already may not have the time to run twice.
        is_too_dear = self._wasted_us + done_us // 64 > _REQUEST_US * (16 + self._misses)
        # A loop that looks for the first key that is there would make guesses for ever.
        is_enough = len(self._guessed) >= 256 + 4 * len(self._fetched.records)
        if not self._may_guess or is_too_dear or is_enough or want in self._fetched.denied:
            return False
        self._guessed[want] = None
        self._check_at_us = done_us + done_us // 4 + 4 * _REQUEST_US
        return True

    def _need(self, want: Want) -> None:
        """Ask for something that a command waits for. Raises `Denied` if the store refuses it."""
        denied = self._fetched.denied
        key, spare = want if isinstance(want, bytes) else want.start, []
        if key.startswith(self._own):
            # If the requests for a table have taken as long as to read all of it, read all of it, page by page.
            prefix = self._prefix_of(key)
            self._waits[prefix] += 1
            if self._waits[prefix] > 2 + self._fetched.owner(key).members // _RECORDS_PER_REQUEST:
                bounds = self._fetched.bounds
                at = bisect_right(bounds, prefix)
                start = bounds[at] if at % 2 else prefix
                spare = [Page(start, prefix_end(prefix), False, self._page_size(key))]
        self._wait_for(() if want in denied else [want], spare)
        if want in denied:
            raise denied[want]

    def _wait_for(self, wants: Sequence[Want], spare: Sequence[Want] = ()) -> None:
        """Check the guesses, and get the wants with the same request, unless the store refuses one of them."""
        fetched, guessed, self._guessed = self._fetched, self._guessed, {}
        fetched.fetch([*guessed, *filter(_is_something, wants)], list(filter(_is_something, spare)))
        if not all(
            isinstance(one, bytes) and fetched.knows(one) and fetched.records.get(one) is None for one in guessed
        ):
            self.runs += 1
            self._wasted_us += self.work.done_us
            raise WrongGuess
