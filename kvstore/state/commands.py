"""Runs Redis commands (`kvstore/redis/`) on the state.

Each block is a request of its own: it takes effect as a whole or not at all, takes a revision if it changes something,
and has its own budget (`budget.py`). A block may write a record many times. The state gets only the last version.

Access keys allow or deny a block by the keys that its commands name.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Iterator
from itertools import islice

from msgspec import Struct

from kvstore.protocol import codec, model, versions
from kvstore.protocol.errors import KvError, Refused, Unavailable
from kvstore.protocol.keys import KEY_BYTES_MAX
from kvstore.protocol.model import Block, CommandsResult, RunCommands, WatchedKey
from kvstore.redis import answers
from kvstore.redis.database import REDIS_ROOT, Shared, deadline_in
from kvstore.redis.errors import RequestRefused
from kvstore.redis.registry import counted
from kvstore.redis.reply import ReplyTooLarge, encode_all
from kvstore.redis.run import run_all
from kvstore.redis.touched import touched
from kvstore.redis.view import STEP_US, TimeNotCommitted
from kvstore.state import redis_counts
from kvstore.state.budget import BYTES_PER_US, CHANGES_PER_ENTRY_MAX, LARGE_BYTES, Budget
from kvstore.state.layout import HEADER_BYTES, mod_revision_of
from kvstore.state.mvcc import Overlay
from kvstore.state.redis_time import RedisTime
from kvstore.state.rights import Rights
from kvstore.state.txn import count_read, count_replaced, next_record
from kvstore.work import TooMuchWork, Work, pace, paced

# Fewer records need not be counted, unless they are large: no transaction may write more than this.
_FEW_RECORDS = model.TXN_OPERATIONS_MAX
# A script gets the largest record with its key and revision. These also have to fit, and take less than 8 KiB.
_ANSWER_BYTES_MAX = model.RESULT_BYTES_MAX + 8 * 1024
# The leader cannot pause while it checks a request. It looks at this many arguments, which takes about 20 ms.
_LOOKED_AT_MAX = 20_000
_REPLY_BYTES_PER_US, _STORED_BYTES_PER_US = 32, 1024
# When the blocks of an entry have written this much, further ones are sent back.
_ENTRY_BYTES_MAX = 8 * 1024 * 1024
_DAMAGED = answers.REFUSED + (
    b"ERR the records of a key are damaged, and nothing was changed: a program has written them without Redis "
    b"commands. Delete them with `kvstore del`"
)
_TOO_MUCH_WORK = answers.REFUSED + f"{TooMuchWork.text} [range_too_large]".encode()
# The work of a block without its commands, and that to read or write a record by its key.
_BLOCK_US, _RECORD_US = 10, 4
_STATISTICS_US = 100  # with keys in all databases
# A scan looks through up to 256 writes of its block. More are kept sorted: new keys are inserted one by one, unless
# they are more than a sixteenth of all. Each insertion moves the keys after it.
_UNSORTED_MAX, _INSERTED_SHARE, _MOVED_PER_US = 256, 16, 8192
NO_PERMISSION = "NOPERM this user has no permissions to access one of the keys used as arguments"


class Moment(Struct, frozen=True):
    """The time at which blocks run, and what they may do.

    - `now_ms`: Redis time, or what it would be now. None: only the log can tell.
    - `committed`: the Redis time of the state.
    - `seed`: makes random numbers. 0: the revision does.
    """

    now_ms: int | None
    committed: RedisTime
    seed: int
    writes: bool


def run_writes(view: Overlay, request: RunCommands, time: RedisTime) -> bytes:
    """Run the blocks of a log entry's request. Returns the encoded result."""
    return _run_blocks(view, request, view.leases.rights, Moment(time.now_ms, time, 0, writes=True))


def run_reads(view: Overlay, request: RunCommands, rights: Rights, moment: Moment) -> bytes:
    """Run blocks that change nothing. They share a budget, like those of an entry. Returns the encoded result."""
    view.budget = Budget(is_entry=True)
    return _run_blocks(view, request, rights, moment)


def is_forbidden(request: RunCommands, rights: Rights) -> bool:
    """Return whether the client surely may run none of the blocks. To be cheap, this looks only at their first keys."""
    if request.root != REDIS_ROOT and not rights.is_admin:
        return True
    words = 0
    for block in request.blocks if rights.uses_redis else ():
        if block == model.DEFERS:
            continue
        words += 4 + sum(map(len, block.commands[:4]))
        if words > _LOOKED_AT_MAX:
            return False
        records = islice(touched(request.root, block.database, block.commands[:4]), 4)
        if all(rights.writes.hold(one.start, one.end) or not one.is_written for one in records):
            return False
    return bool(request.blocks)


def _run_blocks(view: Overlay, request: RunCommands, rights: Rights, moment: Moment) -> bytes:
    results: list[bytes] = []
    size_bytes = 0
    for block in paced(request.blocks, 1):
        if block.protocol == model.DEFERRED_BLOCK:
            results.append(answers.DEFERRED + block.commands[0][0])
            continue
        if size_bytes > model.RESULT_BYTES_MAX or _is_full(view):
            results.append(answers.AGAIN)
            continue
        if not moment.writes and block.commands == answers.STATISTICS:
            results.append(redis_counts.shown(view.redis_counts(), rights))
            pace(_STATISTICS_US)
            continue
        view.budget.next_request()
        try:
            view.budget.work.spend(_BLOCK_US)
            if not rights.is_admin:
                _check_rights(rights, request.root, block, view.rules, view.budget.work)
            answer = _run_block(view, request.root, block, moment)
        except TimeNotCommitted:
            answer = answers.NEEDS_LOG
        except ReplyTooLarge:
            answer = answers.TOO_LARGE
            size_bytes += _ANSWER_BYTES_MAX  # the work was done
        except TooMuchWork:
            answer = _TOO_MUCH_WORK if isinstance(view.budget.too_much_work(), Refused) else answers.AGAIN
        except RequestRefused as error:
            answer = answers.REFUSED + error.text.encode()
        except Refused as refusal:
            if refusal.code == "range_too_large" and not moment.writes:
                answer = answers.TOO_LARGE
            else:
                answer = answers.REFUSED + f"ERR {refusal.message} [{refusal.code}]".encode()
        except Unavailable:  # the entry has no budget left
            answer = answers.AGAIN
        except (OSError, MemoryError, KvError):
            raise  # the machine or its disk fails, and another replica may do better
        except Exception:
            # Any client with the right to write may put anything into these records. It must not stop the nodes.
            answer = _DAMAGED
        results.append(answer)
        size_bytes += len(answer)
    return codec.encode_result(CommandsResult(view.revision, tuple(results)))


def _is_full(view: Overlay) -> bool:
    """Return True if an entry takes no further block, because the storage could not write it in one short step."""
    budget = view.budget
    return budget.limits_entry and (
        len(view.changes) > CHANGES_PER_ENTRY_MAX or budget.written_bytes > _ENTRY_BYTES_MAX
    )


def _run_block(view: Overlay, root: bytes, block: Block, moment: Moment) -> bytes:
    """Run the commands of a block, write what they have changed, and return their replies."""
    if not (block.commands or block.watched):  # most requests end with such a block: `model.DEFERS`
        return b""
    records = _Records(view)
    if moment.now_ms is None:
        raise TimeNotCommitted
    time = moment.committed
    now_ms, committed_ms, seed = moment.now_ms, time.now_ms, moment.seed or view.revision
    watched = block.watched
    if watched and view.rules >= versions.WITH_REDIS_LOAD:
        watched = records.doubtful(root, watched, max(now_ms, block.at_ms))
    if not _are_unchanged(records, root, watched, now_ms, committed_ms, time.leapt_ms):
        return answers.CHANGED
    if block.at_ms:
        now_ms = committed_ms = block.at_ms
        seed = block.seed
        # A key that expired after this time was gone for the script, if it read the key later. Here, it would be there.
        if not _are_unchanged(records, root, watched, now_ms, committed_ms, time.leapt_ms):
            return answers.CHANGED
    shared = Shared(records, root, now_ms, committed_ms, seed, writes=moment.writes)
    shared.leapt_ms, shared.is_time_sure = time.leapt_ms, time.is_sure
    shared.lives_from_ms = max(now_ms, moment.now_ms + (time.doubt_ms if shared.is_time_sure else 0))
    shared.rules = view.rules
    if view.rules >= versions.WITH_REDIS_LOAD and root == REDIS_ROOT:
        shared.count_keys = records.count_keys
    if block.database:
        shared.selected = shared.database(block.database)
    replies = run_all(shared, block.commands)
    answer = encode_all(replies, block.protocol, _ANSWER_BYTES_MAX)
    records.work.spend(len(answer) // _REPLY_BYTES_PER_US)
    records.finish()
    return answer


def _check_rights(rights: Rights, root: bytes, block: Block, rules: int, work: Work) -> None:
    """Raise `RequestRefused` if the client may not run these commands."""
    # Commands also write records beside their keys, such as `*members/`. Under another root, those belong to others.
    if root != REDIS_ROOT and rules >= versions.WITH_WORK:
        raise RequestRefused(f"NOPERM only an admin key may run Redis commands outside of {REDIS_ROOT.decode()}")
    # If a block brings its own time, even a command that reads can delete a key as expired.
    writes_all = block.at_ms > 0
    for record in touched(root, block.database, (counted(args, work) for args in block.commands), rules):
        work.spend(2)
        may = rights.writes.hold(record.start, record.end) if record.is_written or writes_all else True
        if not (may and rights.reads.hold(record.start, record.end)):
            raise RequestRefused(NO_PERMISSION)
    for watched in work.each(block.watched, 2):
        if not rights.reads.hold(root + b"%d/%b" % (watched.database, watched.key), None):
            raise RequestRefused(NO_PERMISSION)


def _are_unchanged(
    records: _Records, root: bytes, watched: tuple[WatchedKey, ...], now_ms: int, committed_ms: int, leapt_ms: int
) -> bool:
    if not watched:
        return True
    shared = Shared(records, root, now_ms, committed_ms, 0, writes=False)
    shared.leapt_ms = leapt_ms
    for one in watched:
        database = shared.database(one.database)
        if database.revision(one.key) != max(0, one.revision):
            return False
        if one.revision < 0 and records.is_changed_since(database.prefix + one.key, -one.revision):
            return False
    return True


class _Records:
    """The records as the commands of one block see them (`kvstore/redis/view.py`)."""

    __slots__ = ("_before", "_ids", "_order", "_revision", "_view", "_writes", "work")

    def __init__(self, view: Overlay) -> None:
        self._view = view
        self.work = view.budget.work
        self._revision = view.revision + 1
        self._writes: dict[bytes, bytes | None] = {}
        self._order: list[bytes] = []  # the keys of `_writes`, sorted, as of the last scan
        self._before: dict[bytes, bytes | None] = {}
        self._ids = 0

    def get(self, key: bytes) -> bytes | None:
        self.work.spend(_RECORD_US)
        packed = self._writes[key] if key in self._writes else self._view.get(key)
        if packed is None:
            return None
        if len(packed) >= LARGE_BYTES:
            count_read(self._view, key, packed)
        return packed[HEADER_BYTES:]

    def revision(self, key: bytes) -> int:
        packed = self._view.get(key)
        self.work.spend(_RECORD_US)
        return 0 if packed is None else mod_revision_of(packed)

    def doubtful(self, root: bytes, watched: tuple[WatchedKey, ...], until_ms: int) -> tuple[WatchedKey, ...]:
        """Return the watched keys without those that plainly are unchanged, and do not expire up to `until_ms`.

        Scripts watch all keys that they read. This takes a fifth of the time of `_are_unchanged`.
        """
        found, get = [], self._view.get
        for one in self.work.each(watched, _RECORD_US + 2):
            key = b"%b%d/%b" % (root, one.database, one.key)
            packed = get(key)
            if packed is None:
                if one.revision:
                    found.append(one)
                continue
            if len(packed) >= LARGE_BYTES:
                count_read(self._view, key, packed)
            if mod_revision_of(packed) != one.revision or 0 < deadline_in(packed[HEADER_BYTES:]) <= until_ms:
                found.append(one)
        return tuple(found)

    def is_changed_since(self, key: bytes, revision: int) -> bool:
        return self._view.is_changed_since(key, revision)

    def scan(self, start: bytes, end: bytes, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        budget = self._view.budget
        budget.begin()
        for key, packed in budget.scanning(self._view.scan(start, end, reverse, self._writes_in(start, end))):
            yield key, packed[HEADER_BYTES:]

    def _writes_in(self, start: bytes, end: bytes) -> dict[bytes, bytes | None]:
        """Return the writes that a scan has to look through. Otherwise each scan of a large block would pass all."""
        writes, order = self._writes, self._order
        if len(writes) <= _UNSORTED_MAX or self._view.rules < versions.WITH_REDIS_LOAD:
            return writes
        new = list(islice(reversed(writes), len(writes) - len(order)))
        if len(new) * _INSERTED_SHARE > len(order):
            order = self._order = self.work.sorted(writes)
        else:
            for key in self.work.each(new, 1 + len(order) // _MOVED_PER_US):
                insort(order, key)
        found = order[bisect_left(order, start) : bisect_left(order, end) if end else len(order)]
        self.work.spend(len(found) // 8)
        return {key: writes[key] for key in found}

    def put(self, key: bytes, value: bytes) -> None:
        too_large = len(key) > KEY_BYTES_MAX or len(value) > model.VALUE_BYTES_MAX
        if too_large and self._view.rules >= versions.WITH_WORK:
            raise RequestRefused(f"ERR this would make a record of more than {model.VALUE_BYTES_MAX} bytes")
        self.work.spend(_RECORD_US + (len(key) + len(value)) // BYTES_PER_US)
        before = self._replaced(key)
        self._writes[key] = next_record(before, value, self._revision)

    def delete(self, key: bytes) -> None:
        self.work.spend(_RECORD_US)
        self._replaced(key)
        self._writes[key] = None

    def count_keys(self, database: int) -> int:
        """Return the number of keys in a database of `REDIS_ROOT`, with the changes of the block so far."""
        self.work.spend(_RECORD_US + len(self._view.changes))
        written = ((key, self._before[key], record) for key, record in self.work.each(self._writes.items(), 1))
        return redis_counts.after(self._view.redis_counts(), written).keys[database]

    def new_id(self) -> bytes:
        # No other block that changes something has this revision.
        self._ids += 1
        return self._revision.to_bytes(8, "big") + self._ids.to_bytes(4, "big")

    def spend(self, steps: int, size_bytes: int = 0) -> None:
        self._view.budget.begin()
        try:
            self._view.budget.count_scanned(steps, size_bytes, STEP_US)
        except Refused:
            raise Refused(TooMuchWork.message, code="range_too_large") from None

    def finish(self) -> None:
        """Write all changes into the state. Raises `Refused(range_too_large)` if there are too many."""
        view = self._view
        if len(self._writes) > _FEW_RECORDS:
            view.budget.begin()
            view.budget.count_replaced(len(self._writes), 0)
        if self._writes:
            size_bytes = sum(map(len, filter(None, self._writes.values()))) + sum(map(len, self._writes))
            replaced_bytes = sum(map(len, filter(None, self._before.values())))
            self.work.spend_at_once((size_bytes + replaced_bytes) // _STORED_BYTES_PER_US)
            view.budget.written_bytes += size_bytes
            view.write(self._writes, self._before)

    def _replaced(self, key: bytes) -> bytes | None:
        """Return the packed record as it was before the block, and count it if it is large."""
        if key in self._before:
            return self._before[key]
        before = self._before[key] = self._view.get(key)
        if before is not None and len(before) >= LARGE_BYTES:
            count_replaced(self._view, key, before)
        return before
