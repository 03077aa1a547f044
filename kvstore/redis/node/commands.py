"""Runs blocks of Redis commands against the state machine.

Each block is a separate request: it is atomic, gets its own revision if it changes anything, and has its own budget
(`budget.py`). Writes are buffered, so only the last version of each record is stored.

Permissions are checked against the keys in the commands' arguments.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections import deque
from collections.abc import Iterator
from functools import partial
from heapq import merge
from itertools import islice, takewhile
from operator import itemgetter

from msgspec import Struct
from msgspec.structs import replace

from kvstore.protocol import codec, model
from kvstore.protocol.errors import KvError, Refused, Unavailable
from kvstore.protocol.keys import KEY_BYTES_MAX
from kvstore.protocol.model import Block, CommandsResult, RunCommands, WatchedKey
from kvstore.redis.arguments import registry
from kvstore.redis.arguments.registry import SHORT_ARGS_MAX, meter_args
from kvstore.redis.internal import effects, listings, uploads
from kvstore.redis.node import counts
from kvstore.redis.node.changes import read_changes
from kvstore.redis.node.rights import reach_of
from kvstore.redis.node.time import DOUBT_MS_MAX, RedisTime
from kvstore.redis.protocol import block_replies
from kvstore.redis.protocol.errors import DAMAGED, RequestRefused
from kvstore.redis.protocol.reply import ReplyTooLarge, encode_all
from kvstore.redis.run import run_all
from kvstore.redis.storage.database import REDIS_ROOT, Shared, deadline_in
from kvstore.redis.storage.view import STEP_US, TimeNotCommitted
from kvstore.redis.touched import touched
from kvstore.state.access.rights import Rights
from kvstore.state.budget import BYTES_PER_US, CHANGES_PER_ENTRY_MAX, LARGE_BYTES, Budget
from kvstore.state.extension import ReadContext
from kvstore.state.mvcc import Overlay, ReadView
from kvstore.state.storage.layout import HEADER_BYTES, unpack_mod_revision
from kvstore.state.txn import count_read, count_replaced, next_record
from kvstore.work import WORK_US_MAX, TooMuchWork, Work, pace, paced

# Up to a transaction's worth of written records is not charged to the budget, unless the records are large.
_FEW_RECORDS = model.TXN_OPERATIONS_MAX
# A script must be able to fetch the largest record along with its key and revision, which take less than 8 KiB.
_REPLY_BYTES_MAX = model.RESULT_BYTES_MAX + 8 * 1024
# The leader cannot yield while screening a request. Inspecting this many arguments takes about 20 ms.
_LOOKED_AT_MAX = 20_000
_REPLY_BYTES_PER_US, _UNPACKED_BYTES_PER_US, _STORED_BYTES_PER_US = 32, 128, 1024
# Once an entry has written this much, its remaining blocks are returned for a retry.
_ENTRY_BYTES_MAX = 8 * 1024 * 1024
_DAMAGED = block_replies.REFUSED + DAMAGED.encode()
_OVER_WORK_LIMIT = (
    block_replies.REFUSED
    + (
        f"ERR {TooMuchWork.message}. The limits are {WORK_US_MAX / 1e6:g} s of counted work, and about 50 MiB of "
        "records that are made and replaced [range_too_large]"
    ).encode()
)
_TOO_MANY_RECORDS = (
    f"ERR a command, a transaction or a script may write and delete {model.BLOCK_RECORDS_MAX} records, and nothing was "
    "changed; ask for less at a time [range_too_large]"
)
_MISUSED = "ERR this command of the gateway has wrong arguments, or is in the wrong kind of request"
_COMPACTED = "ERR the store has compacted its history during this long read; send it again"
# Internal commands that apply to a whole block rather than to keys.
_OF_BLOCKS = frozenset({model.AT, registry.UPLOAD, registry.UPLOADED})
# The fixed cost of a block, and the cost of reading or writing one record.
_BLOCK_US, _RECORD_US = 10, 3
_EFFECT_US = 6  # per record checked or written by script effects
# A scan searches up to this many buffered writes linearly. Beyond that, their keys are kept sorted.
_UNORDERED_MAX = 256
# Inserting into a sorted list of this many keys takes one microsecond.
_MOVED_PER_US = 8192
_STATISTICS_US = 100  # worst case, with keys in all databases
NO_PERMISSION = "NOPERM this user has no permissions to access one of the keys used as arguments"


class Moment(Struct, frozen=True):
    """The environment in which blocks run.

    - `now_ms`: the current Redis time, or None if it can only be determined through the log.
    - `committed`: the Redis time of the applied state.
    - `counted`: the key counts before the entry, or at the start of the read.
    - `context`: set only for reads.
    """

    now_ms: int | None
    committed: RedisTime
    counted: counts.RedisCounts
    writes: bool
    context: ReadContext | None = None


def run_writes(view: Overlay, request: RunCommands, moment: Moment) -> bytes:
    """Run the blocks of a logged request, and return the encoded result."""
    return _run_blocks(view, request, view.leases.rights, moment)


def run_reads(view: Overlay, request: RunCommands, rights: Rights, moment: Moment) -> bytes:
    """Run read-only blocks, which share a budget as they would in a log entry. Return the encoded result."""
    view.budget = Budget(is_entry=True)
    return _run_blocks(view, request, rights, moment)


def is_forbidden(request: RunCommands, rights: Rights) -> bool:
    """Return whether every block is certain to be denied. For speed, only the first few keys are checked."""
    if request.root != REDIS_ROOT and not rights.is_admin:
        return True
    words = 0
    for block in request.blocks if reach_of(rights).uses else ():
        words += 4 + sum(map(len, block.commands[:4]))
        if words > _LOOKED_AT_MAX:
            return False
        records = islice(touched(request.root, block.database, block.commands[:4]), 4)
        if all(rights.writes.contains(one.start, one.end) or not one.is_written for one in records):
            return False
    return bool(request.blocks)


def _run_blocks(view: Overlay, request: RunCommands, rights: Rights, moment: Moment) -> bytes:
    results: list[bytes] = []
    size_bytes = 0
    for block in paced(request.blocks, 1):
        if block.protocol == model.DEFERRED_BLOCK:
            results.append(block_replies.DEFERRED + block.commands[0][0])
            continue
        if size_bytes > model.RESULT_BYTES_MAX or _is_full(view):
            results.append(block_replies.AGAIN)
            continue
        if not moment.writes and block.commands == block_replies.STATISTICS:
            results.append(counts.shown(moment.counted, rights))
            pace(_STATISTICS_US)
            continue
        view.budget.next_request()
        records = _Records(view)
        try:
            view.budget.work.spend(_BLOCK_US)
            if block.commands and block.commands[0][0] in _OF_BLOCKS:
                reply = _run_large(view, records, request.root, block, rights, moment)
            else:
                reply = _run_block(view, records, request.root, block, rights, moment)
        except TimeNotCommitted:
            reply = block_replies.NEEDS_LOG
        except ReplyTooLarge:
            reply = block_replies.TOO_LARGE
            size_bytes += _REPLY_BYTES_MAX  # the work was done
        except TooMuchWork:
            reply = _OVER_WORK_LIMIT
            if not isinstance(view.budget.too_much_work(), Refused):
                reply = block_replies.AGAIN
            elif not moment.writes:  # the gateway can read it in pages
                reply = block_replies.TOO_LARGE
        except RequestRefused as error:
            reply = block_replies.REFUSED + error.text.encode()
        except Refused as refusal:
            if refusal.code == "range_too_large" and not moment.writes:
                reply = block_replies.TOO_LARGE
            else:
                reply = block_replies.REFUSED + f"ERR {refusal.message} [{refusal.code}]".encode()
        except Unavailable:  # the entry has no budget left
            reply = block_replies.AGAIN
        except (OSError, MemoryError, KvError):
            raise  # a local machine or disk failure, which other replicas may not share
        except Exception:
            # Any client with write access can corrupt these records, and that must not crash the nodes.
            reply = _DAMAGED
        records.close()
        results.append(reply)
        size_bytes += len(reply)
    return codec.encode_result(CommandsResult(view.revision, tuple(results)))


def _is_full(view: Overlay) -> bool:
    """Return whether another block would make the entry use too much memory or take too long to write."""
    budget = view.budget
    return budget.is_entry and (len(view.changes) > CHANGES_PER_ENTRY_MAX or budget.written_bytes > _ENTRY_BYTES_MAX)


def _run_large(view: Overlay, records: _Records, root: bytes, block: Block, rights: Rights, moment: Moment) -> bytes:
    """Run a block that is part of a paginated read or an upload."""
    match block.commands[0]:
        case (model.AT, revision) if isinstance(view, ReadView) and revision[:20].isdigit():
            present, wanted = view.revision, int(revision[:20])
            if not view.is_readable(wanted):
                raise RequestRefused(_COMPACTED)
            view.set_revision(wanted)
            records.is_past = True
            try:
                return _run_block(view, records, root, replace(block, commands=block.commands[1:]), rights, moment)
            finally:
                view.set_revision(present)
        case (model.AT, _) if moment.writes:
            return block_replies.CHANGED
        case (registry.UPLOAD, name, number, chunk) if moment.writes and number[:9].isdigit():
            shared = _for_uploads(records, root, rights, moment)
            is_added = uploads.add(shared, rights.number, name, int(number[:9]), chunk)
            records.finish()
            return b":%d\r\n" % is_added
        case (registry.UPLOADED, name, digest) if moment.writes:
            view.budget.extend_scan_limit(model.BLOCK_BYTES_MAX)
            shared = _for_uploads(records, root, rights, moment)
            whole = uploads.take(shared, rights.number, name, digest, block)
            return _run_block(view, records, root, whole, rights, moment)
    raise RequestRefused(_MISUSED)


def _write_effects(records: _Records, root: bytes, args: tuple[bytes, ...], rights: Rights, moment: Moment) -> bool:
    """Apply a `model.EFFECTS` command. Return False if its conditions do not hold. Raises `RequestRefused`."""
    if root != REDIS_ROOT or not reach_of(rights).has_all:
        raise RequestRefused(NO_PERMISSION)
    if not moment.writes or len(args) != 2:
        raise RequestRefused(_MISUSED)
    records.work.spend(len(args[1]) // _UNPACKED_BYTES_PER_US)
    found, time = effects.unpack(args[1]), moment.committed
    keys = found.read.keys() | found.written.keys()
    records.work.spend(_EFFECT_US * len(keys))
    if keys and not (min(keys).startswith(root) and max(keys).startswith(root)):
        raise RequestRefused(NO_PERMISSION)
    is_in_time = time.is_sure and found.from_ms <= time.now_ms < found.until_ms
    return is_in_time and records.write_if(found.read, found.written, keys)


def _for_uploads(records: _Records, root: bytes, rights: Rights, moment: Moment) -> Shared:
    """Return the state for an upload. Raises `RequestRefused` unless the client may write some Redis keys."""
    if not rights.is_admin and not (root == REDIS_ROOT and reach_of(rights).writes):
        raise RequestRefused(NO_PERMISSION)
    time = moment.committed
    shared = records.shared(root, time.now_ms, time.now_ms, 0, writes=True)
    shared.leapt_ms, shared.is_time_sure = time.leapt_ms, time.is_sure
    return shared


def _run_block(view: Overlay, records: _Records, root: bytes, block: Block, rights: Rights, moment: Moment) -> bytes:
    """Run the commands of a block, commit their writes, and return the encoded replies."""
    if not rights.is_admin:
        _check_rights(rights, root, block, records.work, writes=moment.writes)
    if not (block.commands or block.watched):
        return b""
    # Pages of a paginated read carry their own time, and could not be served through the log anyway.
    present_ms = block.at_ms if records.is_past and block.at_ms else moment.now_ms
    if present_ms is None:
        raise TimeNotCommitted
    time, context = moment.committed, moment.context
    now_ms, committed_ms, seed = present_ms, time.now_ms, context.seed if context else view.revision
    watched = block.watched and records.doubtful(root, block.watched, max(now_ms, block.at_ms))
    if watched and not _are_unchanged(records, root, watched, now_ms, committed_ms, time.leapt_ms):
        return block_replies.CHANGED
    commands = block.commands
    if commands and commands[0][0] == listings.LISTED:
        checks = list(takewhile(lambda args: args[0] == listings.LISTED, paced(commands, 1)))
        present = records.shared(root, now_ms, committed_ms, 0, writes=False)
        present.leapt_ms = time.leapt_ms
        if not all(_is_listed(present, args, rights) for args in checks):
            return block_replies.CHANGED
        commands = commands[len(checks) :]
    if block.at_ms:
        # The script's time came from different clocks than this entry's. If it is ahead, its keys would live too long.
        if moment.writes and block.at_ms > present_ms + DOUBT_MS_MAX:
            return block_replies.CHANGED
        now_ms = committed_ms = block.at_ms
        seed = block.seed
        # Check again at the script's time: a key that expired while the script ran would otherwise reappear.
        if watched and not _are_unchanged(records, root, watched, now_ms, committed_ms, time.leapt_ms):
            return block_replies.CHANGED
    if commands and commands[0][0] == model.EFFECTS:
        if not _write_effects(records, root, commands[0], rights, moment):
            return block_replies.CHANGED
        commands = commands[1:]
    shared = records.shared(root, now_ms, committed_ms, seed, writes=moment.writes)
    shared.leapt_ms, shared.is_time_sure = time.leapt_ms, time.is_sure
    shared.is_time_logged = context is None or context.now_ms == 0
    shared.lives_from_ms = max(now_ms, present_ms + (time.doubt_ms if shared.is_time_sure else 0))
    if root == REDIS_ROOT and not records.is_past:
        shared.count_keys = partial(records.count_keys, moment.counted)
    if context and root == REDIS_ROOT and isinstance(view, ReadView) and reach_of(rights).has_all:
        shared.read_changes = partial(read_changes, view, context, time, now_ms)
    if block.database:
        shared.selected = shared.database(block.database)
    replies = run_all(shared, commands)
    if block.at_ms and records.has_wide_limits:
        deque(replies, 0)  # discard the replies: the script already has them, and they may exceed the size limit
        reply = b""
    else:
        reply = encode_all(replies, block.protocol, _REPLY_BYTES_MAX)
    if len(reply) >= _REPLY_BYTES_PER_US:
        records.work.spend(len(reply) // _REPLY_BYTES_PER_US)
    records.finish()
    return reply


def _check_rights(rights: Rights, root: bytes, block: Block, work: Work, *, writes: bool) -> None:
    """Raise `RequestRefused` if the client may not run these commands."""
    # Commands also write auxiliary records, such as `*members/`. Under another root, these could be someone else's.
    if root != REDIS_ROOT:
        raise RequestRefused(f"NOPERM only an admin key may run Redis commands outside of {REDIS_ROOT.decode()}")
    # If a block supplies its own time, even a read command can delete a key as expired.
    writes_all = writes and block.at_ms > 0
    commands = (args if len(args) <= SHORT_ARGS_MAX else meter_args(args, work) for args in paced(block.commands, 1))
    for record in touched(root, block.database, commands):
        work.spend(2)
        may = rights.writes.contains(record.start, record.end) if record.is_written or writes_all else True
        if not (may and rights.reads.contains(record.start, record.end)):
            raise RequestRefused(NO_PERMISSION)
    for watched in work.each(block.watched, 2):
        if not rights.reads.contains(root + b"%d/%b" % (watched.database, watched.key), None):
            raise RequestRefused(NO_PERMISSION)


def _is_listed(shared: Shared, args: tuple[bytes, ...], rights: Rights) -> bool:
    """Return whether the condition of a `listings.LISTED` holds. Raises `RequestRefused`."""
    shared.view.work.spend(_BLOCK_US)
    if len(args) != 6 or not (args[1].isdigit() and len(args[1]) <= 2 and int(args[1]) < model.DATABASES):
        raise RequestRefused(_MISUSED)
    database = shared.database(int(args[1]))
    if not (rights.is_admin or rights.reads.contains(database.prefix, model.prefix_end(database.prefix))):
        raise RequestRefused(NO_PERMISSION)
    return listings.digest(database, *args[2:5]) == args[5]


def _are_unchanged(
    records: _Records, root: bytes, watched: tuple[WatchedKey, ...], now_ms: int, committed_ms: int, leapt_ms: int
) -> bool:
    shared = records.shared(root, now_ms, committed_ms, 0, writes=False)
    shared.leapt_ms = leapt_ms
    for one in watched:
        database = shared.database(one.database)
        if database.revision(one.key) != max(0, one.revision):
            return False
        if one.revision < 0 and records.is_changed_since(database.prefix + one.key, -one.revision):
            return False
    return True


class _Records:
    """The `View` for one block (`kvstore/redis/storage/view.py`), which buffers writes until `commit`."""

    __slots__ = (
        "_before",
        "_ids",
        "_order",
        "_revision",
        "_shared",
        "_view",
        "_writes",
        "has_wide_limits",
        "is_past",
        "work",
    )

    def __init__(self, view: Overlay) -> None:
        self._view = view
        self.work = view.budget.work
        self._revision = view.revision + 1
        self._writes: dict[bytes, bytes | None] = {}
        self._before: dict[bytes, bytes | None] = {}
        self._ids = 0
        self._shared: list[Shared] = []
        self._order: list[bytes] = []  # the keys of `_writes`, updated lazily by scans
        self.is_past = False
        """Whether the block reads at an older revision."""
        self.has_wide_limits = not isinstance(view, ReadView)
        """Whether scans are limited only by counted work, and writes by `BLOCK_RECORDS_MAX`."""
        if self.has_wide_limits:
            view.budget.disable_record_limits()

    def shared(self, root: bytes, now_ms: int, committed_ms: int, seed: int, *, writes: bool) -> Shared:
        """Return a new `SharedState` on this view, which is valid until `close`."""
        shared = Shared(self, root, now_ms, committed_ms, seed, writes=writes)
        self._shared.append(shared)
        return shared

    def close(self) -> None:
        """Free the block's keys now, to avoid a long garbage collection pause later."""
        while self._shared:
            self._shared.pop().close()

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
        return 0 if packed is None else unpack_mod_revision(packed)

    def write_if(self, read: dict[bytes, int], written: dict[bytes, bytes | None], keys: set[bytes]) -> bool:
        """Apply `written` if all revisions in `read` still match, and return whether they did.

        `keys` is the union of the keys of both. The block must not have written anything yet. This is twice as fast as
        calling `revision`, `put` and `delete`.
        """
        view, revision = self._view, self._revision
        if written and max(map(len, written)) > KEY_BYTES_MAX:
            raise RequestRefused(_MISUSED)
        view.prefetch(keys.difference(view.changes))
        get = view.get
        for key, wanted in paced(read.items(), 1):
            packed = get(key)
            if packed is not None and len(packed) >= LARGE_BYTES:
                count_read(view, key, packed)
            if wanted != (0 if packed is None else unpack_mod_revision(packed)):
                return False
        writes, replaced, new = self._writes, self._before, next_record(None, b"", revision)
        for key, value in paced(written.items(), 1):
            before = replaced[key] = get(key)
            if before is None:
                writes[key] = None if value is None else new + value
                continue
            if len(before) >= LARGE_BYTES:
                count_replaced(view, key, before)
            writes[key] = None if value is None else next_record(before, value, revision)
        return True

    def doubtful(self, root: bytes, watched: tuple[WatchedKey, ...], until_ms: int) -> tuple[WatchedKey, ...]:
        """Return the watched keys that may have changed, or may expire by `until_ms`.

        Scripts watch every key that they read, and this filter is five times faster than `_are_unchanged`.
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
            if unpack_mod_revision(packed) != one.revision or 0 < deadline_in(packed[HEADER_BYTES:]) <= until_ms:
                found.append(one)
        return tuple(found)

    def is_changed_since(self, key: bytes, revision: int) -> bool:
        return self._view.is_changed_since(key, revision)

    def scan(self, start: bytes, end: bytes, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        budget = self._view.budget
        budget.begin()
        if self.has_wide_limits and len(self._writes) > _UNORDERED_MAX:
            pairs = self._with_writes(start, end, reverse)
        else:
            pairs = self._view.scan(start, end, reverse, self._writes)
        for key, packed in budget.track_scanned(pairs):
            yield key, packed[HEADER_BYTES:]

    def _with_writes(self, start: bytes, end: bytes, reverse: bool) -> Iterator[tuple[bytes, bytes]]:
        """Yield the packed records in a range, merged with buffered writes. Writes outside the range are not scanned."""
        order, writes = self._order, self._writes
        new = list(islice(reversed(writes), len(writes) - len(order)))
        insert_us = 1 + len(writes) // _MOVED_PER_US
        if len(new) * insert_us > len(writes):
            order[:] = self.work.sorted(writes)
        else:
            for key in self.work.each(new, insert_us):
                insort(order, key)
        last = None
        written, stored = self._written(start, end, reverse), self._view.scan(start, end, reverse)
        for key, packed in merge(written, stored, key=itemgetter(0), reverse=reverse):  # buffered writes win ties
            if key == last or packed is None:
                self.work.spend(1 + len(packed or b"") // BYTES_PER_US)
            else:
                yield key, packed
            last = key

    def _written(self, start: bytes, end: bytes, reverse: bool) -> Iterator[tuple[bytes, bytes | None]]:
        """Yield the buffered writes in a range. Each step bisects again, because other scans may insert keys."""
        order = self._order
        at = (bisect_left(order, end) if end else len(order)) - 1 if reverse else bisect_left(order, start)
        while 0 <= at < len(order) and start <= (key := order[at]) and (not end or key < end):
            yield key, self._writes[key]
            at = bisect_left(order, key) + (-1 if reverse else 1)

    def put(self, key: bytes, value: bytes) -> None:
        if len(key) > KEY_BYTES_MAX or len(value) > model.VALUE_BYTES_MAX:
            raise RequestRefused(f"ERR this would make a record of more than {model.VALUE_BYTES_MAX} bytes")
        self.work.spend(_RECORD_US + (len(key) + len(value)) // BYTES_PER_US)
        before = self._replaced(key)
        self._writes[key] = next_record(before, value, self._revision)

    def delete(self, key: bytes) -> None:
        self.work.spend(_RECORD_US)
        self._replaced(key)
        self._writes[key] = None

    def count_keys(self, before_entry: counts.RedisCounts, database: int) -> int:
        """Return the number of keys in a database under `REDIS_ROOT`, including the block's changes so far."""
        self.work.spend(_RECORD_US + len(self._view.changes))
        written = ((key, self._before[key], record) for key, record in self.work.each(self._writes.items(), 1))
        return counts.after(counts.with_entry(before_entry, self._view), written).keys[database]

    def new_id(self) -> bytes:
        # The id is unique because each block that writes gets its own revision.
        self._ids += 1
        return self._revision.to_bytes(8, "big") + self._ids.to_bytes(4, "big")

    def spend(self, steps: int, size_bytes: int = 0) -> None:
        self._view.budget.begin()
        try:
            self._view.budget.count_scanned(steps, size_bytes, STEP_US)
        except Refused:
            raise Refused(TooMuchWork.message, code="range_too_large") from None

    def finish(self) -> None:
        """Apply the buffered writes. Raises `RequestRefused`, `Refused` or `TooMuchWork` if they exceed a limit."""
        view, writes = self._view, self._writes
        if not writes:
            return
        if len(writes) > _FEW_RECORDS:
            if len(writes) > model.BLOCK_RECORDS_MAX and self.has_wide_limits:
                raise RequestRefused(_TOO_MANY_RECORDS)
            view.budget.begin()
            view.budget.count_replaced(len(writes), 0)
        size_bytes = sum(map(len, writes)) + sum(map(len, filter(None, writes.values())))
        stored_bytes = size_bytes + sum(map(len, filter(None, self._before.values())))
        if stored_bytes >= _STORED_BYTES_PER_US:
            self.work.spend_atomic(stored_bytes // _STORED_BYTES_PER_US)
        view.budget.written_bytes += size_bytes
        view.write(writes, self._before)

    def _replaced(self, key: bytes) -> bytes | None:
        """Return the packed record from before the block, charging for it once if it is large."""
        if key in self._before:
            return self._before[key]
        before = self._before[key] = self._view.get(key)
        if before is not None and len(before) >= LARGE_BYTES:
            count_replaced(self._view, key, before)
        return before
