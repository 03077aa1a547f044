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
from kvstore.redis.node.permissions import get_redis_access
from kvstore.redis.node.time import UNCERTAINTY_MS_MAX, RedisTime
from kvstore.redis.protocol import block_replies
from kvstore.redis.protocol.errors import DAMAGED, RequestRefused
from kvstore.redis.protocol.reply import Reply, ReplyTooLarge, encode_all
from kvstore.redis.run import run_all
from kvstore.redis.storage.database import REDIS_ROOT, SharedState, earliest_deadline
from kvstore.redis.storage.decoding import IS_STRICT
from kvstore.redis.storage.view import STEP_US, TimeNotCommitted
from kvstore.redis.touched import touched_records
from kvstore.state.access.rights import Rights
from kvstore.state.budget import BYTES_PER_US, CHANGES_PER_ENTRY_MAX, LARGE_RECORD_BYTES, Budget
from kvstore.state.extension import ReadContext
from kvstore.state.indexes.upkeep import derive
from kvstore.state.mvcc import Overlay, ReadView
from kvstore.state.ranges import count_read
from kvstore.state.storage.layout import HEADER_BYTES, unpack_mod_revision
from kvstore.state.txn import count_replaced, next_record
from kvstore.work import WORK_US_MAX, TooMuchWork, Work, pace, paced

# Up to this many writes, only large replaced records count towards the replacement budget.
_UNCHARGED_RECORDS_MAX = 1024
# A script must be able to fetch the largest record along with its key and revision, which take less than 8 KiB.
_REPLY_BYTES_MAX = model.RESULT_BYTES_MAX + 8 * 1024
# The leader cannot yield while screening a request. Inspecting this many arguments takes about 20 ms.
_SCREENED_ARGS_MAX = 20_000
_REPLY_BYTES_PER_US = 32
_UNPACKED_BYTES_PER_US = 128
_STORED_BYTES_PER_US = 1024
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
_BAD_INTERNAL_COMMAND = "ERR this command of the gateway has wrong arguments, or is in the wrong kind of request"
_COMPACTED = "ERR the store compacted its history during this long read; retry the command"
# Internal commands that apply to a whole block rather than to keys.
_MULTIPART_COMMANDS = frozenset({model.AT, registry.UPLOAD, registry.UPLOADED})
# The fixed cost of a block, and the cost of reading or writing one record.
_BLOCK_COST_US = 10
_RECORD_COST_US = 3
_EFFECT_COST_US = 6  # per record checked or written by script effects
# A scan searches up to this many buffered writes linearly. Beyond that, their keys are kept sorted.
_UNSORTED_WRITES_MAX = 256
# Inserting into a sorted list of this many keys takes one microsecond.
_SHIFTED_KEYS_PER_US = 8192
_STATISTICS_COST_US = 100  # worst case, with keys in all databases
NO_PERMISSION = "NOPERM this user has no permissions to access one of the keys used as arguments"


class Environment(Struct, frozen=True):
    """The environment in which blocks run.

    - `now_ms`: the current Redis time, or None if it can only be determined through the log.
    - `committed_time`: the Redis time of the applied state.
    - `key_counts`: the key counts before the entry, or at the start of the read.
    - `context`: set only for reads.
    """

    now_ms: int | None
    committed_time: RedisTime
    key_counts: counts.RedisCounts
    writes: bool
    context: ReadContext | None = None


def run_writes(view: Overlay, request: RunCommands, env: Environment) -> bytes:
    token = IS_STRICT.set(view.version >= 15)
    try:
        return _run_blocks(view, request, view.leases.rights, env)
    finally:
        IS_STRICT.reset(token)


def run_reads(view: Overlay, request: RunCommands, rights: Rights, env: Environment) -> bytes:
    """Run read-only blocks, which share a budget as they would in a log entry. Return the encoded result."""
    view.budget = Budget(is_entry=True)
    return _run_blocks(view, request, rights, env)


def is_forbidden(request: RunCommands, rights: Rights) -> bool:
    """Return whether every block is certain to be denied. For speed, only the first few keys are checked."""
    if request.root != REDIS_ROOT and not rights.is_admin:
        return True
    arg_count = 0
    for block in request.blocks if get_redis_access(rights).has_any else ():
        arg_count += 4 + sum(map(len, block.commands[:4]))
        if arg_count > _SCREENED_ARGS_MAX:
            return False
        records = islice(touched_records(request.root, block.database, block.commands[:4]), 4)
        if all(rights.writes.contains(record.start, record.end) or not record.is_written for record in records):
            return False
    return bool(request.blocks)


def _run_blocks(view: Overlay, request: RunCommands, rights: Rights, env: Environment) -> bytes:
    results: list[bytes] = []
    size_bytes = 0
    for block in paced(request.blocks, 1):
        if block.protocol == model.DEFERRED_BLOCK:
            results.append(block_replies.DEFERRED + block.commands[0][0])
            continue
        if size_bytes > model.RESULT_BYTES_MAX or _is_entry_full(view):
            results.append(block_replies.AGAIN)
            continue
        if not env.writes and block.commands == block_replies.STATISTICS:
            results.append(counts.statistics_reply(env.key_counts, rights))
            pace(_STATISTICS_COST_US)
            continue
        view.budget.next_request()
        records = _BlockView(view)
        try:
            view.budget.work.spend(_BLOCK_COST_US)
            if block.commands and block.commands[0][0] in _MULTIPART_COMMANDS:
                reply = _run_multipart(view, records, request.root, block, rights, env)
            else:
                reply = _run_block(view, records, request.root, block, rights, env)
        except TimeNotCommitted:
            reply = block_replies.NEEDS_LOG
        except ReplyTooLarge:
            reply = block_replies.TOO_LARGE
            size_bytes += _REPLY_BYTES_MAX  # count the work of building the discarded reply
        except TooMuchWork:
            reply = _too_much_work_reply(view, env)
        except RequestRefused as error:
            reply = block_replies.REFUSED + error.text.encode()
        except Refused as refusal:
            if refusal.code == "range_too_large" and not env.writes:
                reply = block_replies.TOO_LARGE
            else:
                reply = block_replies.REFUSED + f"ERR {refusal.message} [{refusal.code}]".encode()
        except Unavailable:  # the entry has no budget left
            reply = block_replies.AGAIN
        except (OSError, MemoryError, KvError):
            raise  # a local machine or disk failure, which other replicas may not share
        except Exception:
            # Any client with write access can corrupt these records, and that must not crash the nodes. The reply is
            # replicated, so the exception must not depend on the interpreter (`storage/decoding.py`).
            reply = _DAMAGED
        records.close()
        results.append(reply)
        size_bytes += len(reply)
    return codec.encode_result(CommandsResult(view.revision, tuple(results)))


def _too_much_work_reply(view: Overlay, env: Environment) -> bytes:
    """Return the reply to a block that raised `TooMuchWork`."""
    if not isinstance(view.budget.too_much_work(), Refused):
        return block_replies.AGAIN
    if not env.writes:  # the gateway can read it in pages
        return block_replies.TOO_LARGE
    return _OVER_WORK_LIMIT


def _is_entry_full(view: Overlay) -> bool:
    """Return whether another block would make the entry use too much memory or take too long to write."""
    budget = view.budget
    return budget.is_entry and (len(view.changes) > CHANGES_PER_ENTRY_MAX or budget.written_bytes > _ENTRY_BYTES_MAX)


def _run_multipart(
    view: Overlay, records: _BlockView, root: bytes, block: Block, rights: Rights, env: Environment
) -> bytes:
    """Run a block that is part of a paginated read or an upload."""
    match block.commands[0]:
        case (model.AT, revision) if isinstance(view, ReadView) and revision[:20].isdigit():
            current_revision = view.revision
            read_revision = int(revision[:20])
            if not view.is_readable(read_revision):
                raise RequestRefused(_COMPACTED)
            view.set_revision(read_revision)
            records.is_historical = True
            try:
                return _run_block(view, records, root, replace(block, commands=block.commands[1:]), rights, env)
            finally:
                view.set_revision(current_revision)
        case (model.AT, _) if env.writes:
            return block_replies.CHANGED
        case (registry.UPLOAD, name, number, chunk) if env.writes and number[:9].isdigit():
            shared = _upload_state(records, root, rights, env)
            is_added = uploads.add_chunk(shared, rights.number, name, int(number[:9]), chunk)
            records.commit()
            return b":%d\r\n" % is_added
        case (registry.UPLOADED, name, digest) if env.writes:
            view.budget.extend_scan_limit(model.BLOCK_BYTES_MAX)
            shared = _upload_state(records, root, rights, env)
            assembled = uploads.assemble_block(shared, rights.number, name, digest, block)
            return _run_block(view, records, root, assembled, rights, env)
    raise RequestRefused(_BAD_INTERNAL_COMMAND)


def _write_effects(records: _BlockView, root: bytes, args: tuple[bytes, ...], rights: Rights, env: Environment) -> bool:
    """Apply a `model.EFFECTS` command. Return False if its conditions do not hold. Raises `RequestRefused`."""
    if root != REDIS_ROOT or not get_redis_access(rights).has_all:
        raise RequestRefused(NO_PERMISSION)
    if not env.writes or len(args) != 2:
        raise RequestRefused(_BAD_INTERNAL_COMMAND)
    records.work.spend(len(args[1]) // _UNPACKED_BYTES_PER_US)
    script_effects = effects.unpack(args[1])
    time = env.committed_time
    keys = script_effects.read.keys() | script_effects.written.keys()
    records.work.spend(_EFFECT_COST_US * len(keys))
    if keys and not (min(keys).startswith(root) and max(keys).startswith(root)):
        raise RequestRefused(NO_PERMISSION)
    is_time_valid = time.is_certain and script_effects.from_ms <= time.now_ms < script_effects.until_ms
    return is_time_valid and records.write_if(script_effects.read, script_effects.written, keys)


def _upload_state(records: _BlockView, root: bytes, rights: Rights, env: Environment) -> SharedState:
    if not rights.is_admin and not (root == REDIS_ROOT and get_redis_access(rights).writes):
        raise RequestRefused(NO_PERMISSION)
    time = env.committed_time
    shared = records.create_state(root, time.now_ms, time.now_ms, 0, writes=True)
    shared.leapt_ms, shared.is_time_certain = time.leapt_ms, time.is_certain
    return shared


def _run_block(
    view: Overlay, records: _BlockView, root: bytes, block: Block, rights: Rights, env: Environment
) -> bytes:
    """Run the commands of a block, commit their writes, and return the encoded replies."""
    if not rights.is_admin:
        _check_permissions(rights, root, block, records.work, writes=env.writes)
    if not (block.commands or block.watched):
        return b""
    # Pages of a paginated read carry their own time, and could not be served through the log anyway.
    current_ms = block.at_ms if records.is_historical and block.at_ms else env.now_ms
    if current_ms is None:
        raise TimeNotCommitted
    time = env.committed_time
    context = env.context
    now_ms = current_ms
    committed_ms = time.now_ms
    seed = context.seed if context else view.revision
    watched = block.watched and records.possibly_changed(root, block.watched, max(now_ms, block.at_ms))
    if watched and not _are_unchanged(records, root, watched, now_ms, committed_ms, time.leapt_ms):
        return block_replies.CHANGED
    commands = block.commands
    if commands and commands[0][0] == listings.LISTED:
        checks = list(takewhile(lambda args: args[0] == listings.LISTED, paced(commands, 1)))
        current_state = records.create_state(root, now_ms, committed_ms, 0, writes=False)
        current_state.leapt_ms = time.leapt_ms
        if not all(_is_listing_unchanged(current_state, args, rights) for args in checks):
            return block_replies.CHANGED
        commands = commands[len(checks) :]
    if block.at_ms:
        # The script's time came from different clocks than this entry's. If it is ahead, its keys would live too long.
        if env.writes and block.at_ms > current_ms + UNCERTAINTY_MS_MAX:
            return block_replies.CHANGED
        now_ms = committed_ms = block.at_ms
        seed = block.seed
        # Check again at the script's time: a key that expired while the script ran would otherwise reappear.
        if watched and not _are_unchanged(records, root, watched, now_ms, committed_ms, time.leapt_ms):
            return block_replies.CHANGED
    if commands and commands[0][0] == model.EFFECTS:
        if not _write_effects(records, root, commands[0], rights, env):
            return block_replies.CHANGED
        commands = commands[1:]
    shared = records.create_state(root, now_ms, committed_ms, seed, writes=env.writes)
    shared.leapt_ms, shared.is_time_certain = time.leapt_ms, time.is_certain
    shared.is_time_logged = context is None or context.now_ms == 0
    shared.ttl_base_ms = max(now_ms, current_ms + (time.doubt_ms if shared.is_time_certain else 0))
    if root == REDIS_ROOT and not records.is_historical:
        shared.count_keys = partial(records.count_keys, env.key_counts)
    if context and root == REDIS_ROOT and isinstance(view, ReadView) and get_redis_access(rights).has_all:
        shared.read_changes = partial(read_changes, view, context, time, now_ms)
    if block.database:
        shared.selected = shared.database(block.database)
    replies = run_all(shared, commands)
    reply = _encode_replies(records, block, replies)
    records.commit()
    return reply


def _encode_replies(records: _BlockView, block: Block, replies: Iterator[Reply]) -> bytes:
    """Consume `replies`, which runs the block's commands. Return the encoded replies, and charge for their size."""
    if block.at_ms and records.has_relaxed_limits:
        deque(replies, 0)  # discard the replies: the script already has them, and they may exceed the size limit
        return b""
    reply = encode_all(replies, block.protocol, _REPLY_BYTES_MAX)
    if len(reply) >= _REPLY_BYTES_PER_US:
        records.work.spend(len(reply) // _REPLY_BYTES_PER_US)
    return reply


def _check_permissions(rights: Rights, root: bytes, block: Block, work: Work, *, writes: bool) -> None:
    # Commands also write auxiliary records, such as `*members/`. Under another root, these could be someone else's.
    if root != REDIS_ROOT:
        raise RequestRefused(f"NOPERM only an admin key may run Redis commands outside of {REDIS_ROOT.decode()}")
    # If a block supplies its own time, even a read command can delete a key as expired.
    needs_write_access = writes and block.at_ms > 0
    commands = (args if len(args) <= SHORT_ARGS_MAX else meter_args(args, work) for args in paced(block.commands, 1))
    for record in touched_records(root, block.database, commands):
        work.spend(2)
        if (record.is_written or needs_write_access) and not rights.writes.contains(record.start, record.end):
            raise RequestRefused(NO_PERMISSION)
        if not rights.reads.contains(record.start, record.end):
            raise RequestRefused(NO_PERMISSION)
    for watched in work.each(block.watched, 2):
        if not rights.reads.contains(root + b"%d/%b" % (watched.database, watched.key), None):
            raise RequestRefused(NO_PERMISSION)


def _is_listing_unchanged(shared: SharedState, args: tuple[bytes, ...], rights: Rights) -> bool:
    shared.view.work.spend(_BLOCK_COST_US)
    if len(args) != 6 or not (args[1].isdigit() and len(args[1]) <= 2 and int(args[1]) < model.DATABASE_COUNT):
        raise RequestRefused(_BAD_INTERNAL_COMMAND)
    database = shared.database(int(args[1]))
    if not (rights.is_admin or rights.reads.contains(database.prefix, model.prefix_end(database.prefix))):
        raise RequestRefused(NO_PERMISSION)
    return listings.digest(database, *args[2:5]) == args[5]


def _are_unchanged(
    records: _BlockView, root: bytes, watched: tuple[WatchedKey, ...], now_ms: int, committed_ms: int, leapt_ms: int
) -> bool:
    shared = records.create_state(root, now_ms, committed_ms, 0, writes=False)
    shared.leapt_ms = leapt_ms
    for watch in watched:
        database = shared.database(watch.database)
        if database.revision(watch.key) != max(0, watch.revision):
            return False
        if watch.revision < 0 and records.is_changed_since(database.prefix + watch.key, -watch.revision):
            return False
    return True


class _BlockView:
    """The `View` for one block (`kvstore/redis/storage/view.py`), which buffers writes until `commit`."""

    __slots__ = (
        "_before",
        "_ids",
        "_revision",
        "_sorted_keys",
        "_states",
        "_view",
        "_writes",
        "has_relaxed_limits",
        "is_historical",
        "work",
    )

    def __init__(self, view: Overlay) -> None:
        self._view = view
        self.work = view.budget.work
        self._revision = view.revision + 1
        self._writes: dict[bytes, bytes | None] = {}
        self._before: dict[bytes, bytes | None] = {}
        self._ids = 0
        self._states: list[SharedState] = []
        self._sorted_keys: list[bytes] = []  # the keys of `_writes`, updated lazily by scans
        self.is_historical = False
        """Whether the block reads at an older revision."""
        self.has_relaxed_limits = not isinstance(view, ReadView)
        """Whether scans are limited only by counted work, and writes by `BLOCK_RECORDS_MAX`."""
        if self.has_relaxed_limits:
            view.budget.disable_record_limits()

    def create_state(self, root: bytes, now_ms: int, committed_ms: int, seed: int, *, writes: bool) -> SharedState:
        """Return a new `SharedState` on this view, which is valid until `close`."""
        shared = SharedState(self, root, now_ms, committed_ms, seed, writes=writes)
        self._states.append(shared)
        return shared

    def close(self) -> None:
        """Free the block's keys now, to avoid a long garbage collection pause later."""
        while self._states:
            self._states.pop().close()

    def get(self, key: bytes) -> bytes | None:
        self.work.spend(_RECORD_COST_US)
        packed = self._writes[key] if key in self._writes else self._view.get(key)
        if packed is None:
            return None
        if len(packed) >= LARGE_RECORD_BYTES:
            count_read(self._view, key, packed)
        return packed[HEADER_BYTES:]

    def revision(self, key: bytes) -> int:
        packed = self._view.get(key)
        self.work.spend(_RECORD_COST_US)
        return 0 if packed is None else unpack_mod_revision(packed)

    def write_if(self, read_set: dict[bytes, int], write_set: dict[bytes, bytes | None], keys: set[bytes]) -> bool:
        """Apply `write_set` if all revisions in `read_set` still match, and return whether they did.

        `keys` is the union of the keys of both. The block must not have written anything yet. This is twice as fast as
        calling `revision`, `put` and `delete`.
        """
        view = self._view
        revision = self._revision
        if write_set and max(map(len, write_set)) > KEY_BYTES_MAX:
            raise RequestRefused(_BAD_INTERNAL_COMMAND)
        view.prefetch(keys.difference(view.changes))
        get = view.get
        for key, expected_revision in paced(read_set.items(), 1):
            packed = get(key)
            if packed is not None and len(packed) >= LARGE_RECORD_BYTES:
                count_read(view, key, packed)
            if expected_revision != (0 if packed is None else unpack_mod_revision(packed)):
                return False
        writes = self._writes
        replaced = self._before
        new_header = next_record(None, b"", revision)
        for key, value in paced(write_set.items(), 1):
            before = replaced[key] = get(key)
            if before is None:
                writes[key] = None if value is None else new_header + value
                continue
            if len(before) >= LARGE_RECORD_BYTES:
                count_replaced(view, key, before)
            writes[key] = None if value is None else next_record(before, value, revision)
        return True

    def possibly_changed(self, root: bytes, watched: tuple[WatchedKey, ...], until_ms: int) -> tuple[WatchedKey, ...]:
        """Return the watched keys that may have changed, or may expire by `until_ms`.

        Scripts watch every key that they read, and this filter is five times faster than `_are_unchanged`.
        """
        candidates = []
        get = self._view.get
        for watch in self.work.each(watched, _RECORD_COST_US + 2):
            key = b"%b%d/%b" % (root, watch.database, watch.key)
            packed = get(key)
            if packed is None:
                if watch.revision:
                    candidates.append(watch)
                continue
            if len(packed) >= LARGE_RECORD_BYTES:
                count_read(self._view, key, packed)
            if (
                unpack_mod_revision(packed) != watch.revision
                or 0 < earliest_deadline(packed[HEADER_BYTES:]) <= until_ms
            ):
                candidates.append(watch)
        return tuple(candidates)

    def is_changed_since(self, key: bytes, revision: int) -> bool:
        return self._view.is_changed_since(key, revision)

    def scan(self, start: bytes, end: bytes, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        budget = self._view.budget
        budget.begin()
        if self.has_relaxed_limits and len(self._writes) > _UNSORTED_WRITES_MAX:
            pairs = self._scan_merged(start, end, reverse)
        else:
            pairs = self._view.scan(start, end, reverse, self._writes)
        for key, packed in budget.track_scanned(pairs):
            yield key, packed[HEADER_BYTES:]

    def _scan_merged(self, start: bytes, end: bytes, reverse: bool) -> Iterator[tuple[bytes, bytes]]:
        """Yield the packed records in a range, merging in only the buffered writes that fall within it."""
        sorted_keys = self._sorted_keys
        writes = self._writes
        new_keys = list(islice(reversed(writes), len(writes) - len(sorted_keys)))
        insert_us = 1 + len(writes) // _SHIFTED_KEYS_PER_US
        if len(new_keys) * insert_us > len(writes):
            sorted_keys[:] = self.work.sorted(writes)
        else:
            for key in self.work.each(new_keys, insert_us):
                insort(sorted_keys, key)
        last = None
        written = self._scan_writes(start, end, reverse)
        stored = self._view.scan(start, end, reverse)
        for key, packed in merge(written, stored, key=itemgetter(0), reverse=reverse):  # buffered writes win ties
            if key == last or packed is None:
                self.work.spend(1 + len(packed or b"") // BYTES_PER_US)
            else:
                yield key, packed
            last = key

    def _scan_writes(self, start: bytes, end: bytes, reverse: bool) -> Iterator[tuple[bytes, bytes | None]]:
        """Yield the buffered writes in a range. Each step bisects again, because other scans may insert keys."""
        sorted_keys = self._sorted_keys
        if reverse:
            index = (bisect_left(sorted_keys, end) if end else len(sorted_keys)) - 1
        else:
            index = bisect_left(sorted_keys, start)
        while 0 <= index < len(sorted_keys) and start <= (key := sorted_keys[index]) and (not end or key < end):
            yield key, self._writes[key]
            index = bisect_left(sorted_keys, key) + (-1 if reverse else 1)

    def put(self, key: bytes, value: bytes) -> None:
        if len(key) > KEY_BYTES_MAX or len(value) > model.VALUE_BYTES_MAX:
            raise RequestRefused(f"ERR this would make a record of more than {model.VALUE_BYTES_MAX} bytes")
        self.work.spend(_RECORD_COST_US + (len(key) + len(value)) // BYTES_PER_US)
        before = self._load_previous(key)
        self._writes[key] = next_record(before, value, self._revision)

    def delete(self, key: bytes) -> None:
        self.work.spend(_RECORD_COST_US)
        self._load_previous(key)
        self._writes[key] = None

    def count_keys(self, before_entry: counts.RedisCounts, database: int) -> int:
        """Return the number of keys in a database under `REDIS_ROOT`, including the block's changes so far."""
        self.work.spend(_RECORD_COST_US + len(self._view.changes))
        written = ((key, self._before[key], record) for key, record in self.work.each(self._writes.items(), 1))
        return counts.apply_changes(counts.apply_entry(before_entry, self._view), written).keys[database]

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

    def commit(self) -> None:
        """Apply the buffered writes. Raises `RequestRefused`, `Refused` or `TooMuchWork` if they exceed a limit."""
        view = self._view
        writes = self._writes
        if not writes:
            return
        if len(writes) > _UNCHARGED_RECORDS_MAX:
            if len(writes) > model.BLOCK_RECORDS_MAX and self.has_relaxed_limits:
                raise RequestRefused(_TOO_MANY_RECORDS)
            view.budget.begin()
            view.budget.count_replaced(len(writes), 0)
        size_bytes = sum(map(len, writes)) + sum(map(len, filter(None, writes.values())))
        stored_bytes = size_bytes + sum(map(len, filter(None, self._before.values())))
        if stored_bytes >= _STORED_BYTES_PER_US:
            self.work.spend_atomic(stored_bytes // _STORED_BYTES_PER_US)
        derive(view, writes, self._before, view.budget.work.spend)  # an admin can choose a root in a collection
        view.budget.written_bytes += size_bytes
        view.write(writes, self._before)

    def _load_previous(self, key: bytes) -> bytes | None:
        """Return the packed record from before the block, charging for it once if it is large."""
        if key in self._before:
            return self._before[key]
        before = self._before[key] = self._view.get(key)
        if before is not None and len(before) >= LARGE_RECORD_BYTES:
            count_replaced(self._view, key, before)
        return before
