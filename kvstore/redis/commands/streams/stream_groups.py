"""Consumer groups and their pending entries. See `stream_records.py` for the storage layout.

A group delivers each entry to one of its consumers. The entry is then pending until it is acknowledged.

Deleting a group or consumer with many pending entries leaves their records to the sweep. Group and consumer numbers are
never reused, so these records are unreachable, with one exception: a deleted consumer's entries remain in its group's
pending list as *orphans*. All methods of `Group` hide them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from heapq import merge
from itertools import islice
from operator import itemgetter

from msgspec import Struct, field

from kvstore.protocol.model import INT64_MAX, prefix_end
from kvstore.redis.arguments.registry import Args, KeySpec, command, find_subcommand, subcommand_error
from kvstore.redis.protocol.errors import CommandError, syntax_error
from kvstore.redis.protocol.numbers import parse_int, parse_unsigned
from kvstore.redis.protocol.reply import NULL_ARRAY, Reply
from kvstore.redis.storage import stream_blocks, stream_ids
from kvstore.redis.storage.cuts import LinkKind
from kvstore.redis.storage.database import Database, Key
from kvstore.redis.storage.decoding import build_decoder
from kvstore.redis.storage.stream_ids import HIGHEST, LOWEST
from kvstore.redis.storage.stream_records import (
    ENTRIES,
    ENTRIES_BYTES_MAX,
    Entry,
    IdMap,
    IdMapState,
    Stream,
    encode,
    format_entry,
    reply_bytes,
)

_GROUPS = b"g"
_CONSUMERS = b"c"
_PENDING = b"p"
_CONSUMER_PENDING = b"o"
UNKNOWN = -1
# After skipping this many orphans, a scan switches to merging the consumers' own lists, at one seek per consumer.
_ORPHANS_MAX = 100


class GroupState(Struct, array_like=True, forbid_unknown_fields=True, gc=False):
    """The stored state of a group.

    - `last_id`: the id of the last delivered entry.
    - `entries_read`: how many entries were ever added up to `last_id`, or `UNKNOWN`.
    """

    number: bytes
    last_id: bytes = LOWEST
    entries_read: int = UNKNOWN
    pending: IdMapState = field(default_factory=IdMapState)


class ConsumerState(Struct, array_like=True, forbid_unknown_fields=True, gc=False):
    """The stored state of a consumer. `seen_ms` is when it last read or claimed entries."""

    number: bytes
    seen_ms: int
    pending: IdMapState = field(default_factory=IdMapState)


class Pending(Struct, array_like=True, forbid_unknown_fields=True, gc=False):
    """An entry that has been delivered but not yet acknowledged.

    `owner` is the consumer's number, which distinguishes it from a deleted consumer of the same name. It is empty in
    records written before the table's first lazy deletion (`Table.was_cut`).
    """

    consumer: bytes
    delivered_ms: int
    deliveries: int
    owner: bytes = b""

    def to_bytes(self) -> bytes:
        return encode(self if self.owner else (self.consumer, self.delivered_ms, self.deliveries))


_decode_group = build_decoder(GroupState)
_decode_consumer = build_decoder(ConsumerState)
_decode_pending = build_decoder(Pending)


class Consumer:
    """A consumer loaded for one command. `pending` contains the ids of its pending entries."""

    __slots__ = ("name", "pending", "state")

    def __init__(self, stream: Stream, name: bytes, state: ConsumerState) -> None:
        self.name = name
        self.state = state
        self.pending = IdMap(stream.table, _CONSUMER_PENDING + state.number, state.pending)


class Group:
    """A group loaded for one command. Call `save` after modifying it."""

    __slots__ = ("_consumers", "_pending", "name", "state", "stream")

    def __init__(self, stream: Stream, name: bytes, state: GroupState) -> None:
        self.stream = stream
        self.name = name
        self.state = state
        self._pending = IdMap(stream.table, _PENDING + state.number, state.pending)
        self._consumers: dict[bytes, Consumer] = {}  # the consumers loaded so far

    @classmethod
    def find(cls, stream: Stream, name: bytes) -> Group | None:
        value = stream.table.get(_GROUPS + name)
        return None if value is None else cls(stream, name, _decode_group(value))

    @classmethod
    def all(cls, stream: Stream) -> list[Group]:
        members = stream.table.scan(_GROUPS, prefix_end(_GROUPS))
        return [cls(stream, name[len(_GROUPS) :], _decode_group(value)) for name, value in members]

    @classmethod
    def create(cls, stream: Stream, name: bytes, last_id: bytes, entries_read: int) -> None:
        cls(stream, name, GroupState(stream.new_number(), last_id, entries_read)).save()

    def save(self) -> None:
        table = self.stream.table
        for consumer in self._consumers.values():
            consumer.pending.refresh_lower_bound()
            table.put(self._consumer_prefix + consumer.name, encode(consumer.state))
        self._pending.refresh_lower_bound(self.scan)
        table.put(_GROUPS + self.name, encode(self.state))

    def destroy(self) -> None:
        """Delete the group and its consumers. Large pending lists are left to the sweep without being read."""
        table = self.stream.table
        consumers = self.consumers()
        prefix = self._consumer_prefix
        if self.stream.table.should_cut(len(consumers) + self.state.pending.count):
            for consumer in consumers:
                consumer.pending.discard()
            self._pending.discard()
            table.discard(prefix, prefix_end(prefix), len(consumers))
        else:
            for consumer in consumers:
                self.delete_consumer(consumer)
        table.delete(_GROUPS + self.name)
        self.stream.new_number()  # wakes clients that are blocked on the group (see `wakeup_token`)

    def members(self) -> Iterator[tuple[bytes, bytes]]:
        """Yield the name and value of every table member that belongs to this group."""
        yield _GROUPS + self.name, encode(self.state)
        for consumer in self.consumers():
            yield self._consumer_prefix + consumer.name, encode(consumer.state)
            for entry_id, pending in self.scan_consumer(consumer):
                yield _CONSUMER_PENDING + consumer.state.number + entry_id, b""
                yield _PENDING + self.state.number + entry_id, pending.to_bytes()

    # --- consumers ----------------------------------------------------------------------------------------------------

    @property
    def _consumer_prefix(self) -> bytes:
        return _CONSUMERS + self.state.number

    def consumer(self, name: bytes) -> Consumer | None:
        consumer = self._consumers.get(name)
        if consumer is None and (consumer := self._stored_consumer(name)) is not None:
            self._consumers[name] = consumer
        return consumer

    def _stored_consumer(self, name: bytes) -> Consumer | None:
        value = self.stream.table.get(self._consumer_prefix + name)
        return None if value is None else Consumer(self.stream, name, _decode_consumer(value))

    def consumers(self) -> list[Consumer]:
        """Return all consumers as stored, sorted by name."""
        prefix = self._consumer_prefix
        members = self.stream.table.scan(prefix, prefix_end(prefix))
        return [Consumer(self.stream, name[len(prefix) :], _decode_consumer(value)) for name, value in members]

    def create_consumer(self, name: bytes) -> Consumer:
        state = ConsumerState(self.stream.new_number(), self.stream.now_ms)
        consumer = self._consumers[name] = Consumer(self.stream, name, state)
        self.stream.notify("xgroup-createconsumer")
        return consumer

    def touch_consumer(self, name: bytes) -> Consumer:
        consumer = self.consumer(name)
        if consumer is None:
            return self.create_consumer(name)
        consumer.state.seen_ms = self.stream.now_ms
        return consumer

    def delete_consumer(self, consumer: Consumer) -> None:
        """Delete a consumer and its pending entries, which the group will not redeliver."""
        table = self.stream.table
        pending_state = self.state.pending
        count = consumer.state.pending.count
        table.delete(self._consumer_prefix + consumer.name)
        self._consumers.pop(consumer.name, None)
        if self.stream.table.should_cut(count):
            consumer.pending.discard(LinkKind.PENDING, _PENDING + self.state.number)
            pending_state.count -= count
            pending_state.low = next(self.scan(), (LOWEST,))[0]
            pending_state.gone = 0
        else:
            for entry_id in [entry_id for entry_id, _ in consumer.pending.scan()]:
                self._pending.delete(entry_id)
                consumer.pending.delete(entry_id)

    # --- pending entries ----------------------------------------------------------------------------------------------

    def pending(self, entry_id: bytes) -> Pending | None:
        value = self._pending.get(entry_id)
        pending = None if value is None else _decode_pending(value)
        return None if pending is None or self._is_orphan(entry_id, pending) else pending

    def _is_orphan(self, entry_id: bytes, pending: Pending) -> bool:
        if not self.stream.table.was_cut:
            return False
        consumer = self._consumers.get(pending.consumer) or self._stored_consumer(pending.consumer)
        if consumer is None:
            return True
        return pending.owner != consumer.state.number if pending.owner else consumer.pending.get(entry_id) is None

    def scan(
        self, first: bytes = LOWEST, last: bytes = HIGHEST, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, Pending]]:
        """Yield the pending entries from `first` to `last`, in order. Do not modify the stream while iterating."""
        orphan_count = 0
        for entry_id, value in self._pending.scan(first, last, reverse=reverse):
            pending = _decode_pending(value)
            if not self._is_orphan(entry_id, pending):
                yield entry_id, pending
            elif (orphan_count := orphan_count + 1) == _ORPHANS_MAX:
                first, last = (first, entry_id) if reverse else (entry_id, last)
                scans = [self.scan_consumer(consumer, first, last, reverse=reverse) for consumer in self.consumers()]
                yield from merge(*scans, key=itemgetter(0), reverse=reverse)
                return

    def scan_consumer(
        self, consumer: Consumer, first: bytes = LOWEST, last: bytes = HIGHEST, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, Pending]]:
        for entry_id, _ in consumer.pending.scan(first, last, reverse=reverse):
            value = self._pending.get(entry_id)
            assert value is not None, "a consumer's pending entry is missing from its group"
            yield entry_id, _decode_pending(value)

    def assign(self, entry_id: bytes, old: Pending | None, new: Pending) -> None:
        """Mark an entry as pending for `new.consumer`. `old` must be the result of `pending(entry_id)`."""
        if old is None or old.consumer != new.consumer:
            if old is not None:
                self._owner_pending_ids(old).delete(entry_id)
            self._owner_pending_ids(new).put(entry_id, b"")
        if self.stream.table.was_cut:
            new.owner = self._consumers[new.consumer].state.number
            if old is None:
                self.stream.table.delete_stale(_PENDING + self.state.number + entry_id)  # remove any orphan
        self._pending.put(entry_id, new.to_bytes())

    def release(self, entry_id: bytes) -> bool:
        """Remove an entry from the pending lists. Return False if it was not pending."""
        pending = self.pending(entry_id)
        if pending is None:
            return False
        self._pending.delete(entry_id)
        self._owner_pending_ids(pending).delete(entry_id)
        return True

    def _owner_pending_ids(self, pending: Pending) -> IdMap:
        consumer = self.consumer(pending.consumer)
        assert consumer is not None, "a pending entry belongs to a deleted consumer"
        return consumer.pending

    # --- entries ------------------------------------------------------------------------------------------------------

    def advance_to(self, entry_id: bytes) -> None:
        """Record the delivery of a new entry."""
        state = self.state
        stream = self.stream
        if state.entries_read != UNKNOWN and not stream.has_gap_after(entry_id):
            state.entries_read += 1
        else:
            state.entries_read = stream.position(entry_id)
        state.last_id = entry_id

    def lag(self) -> int | None:
        """Return the number of undelivered entries, or None if it is unknown."""
        state = self.state
        stream = self.stream
        entries_read = state.entries_read
        if not stream.state.added:
            return 0
        if entries_read == UNKNOWN or stream.has_gap_after(state.last_id):
            entries_read = stream.position(state.last_id)
        return None if entries_read == UNKNOWN else stream.state.added - entries_read


def live_members(db: Database, key: Key) -> Iterator[tuple[bytes, bytes]]:
    """Yield the members of a stream's table, excluding those awaiting the sweep."""
    for prefix in (ENTRIES, stream_blocks.BLOCKS):
        yield from key.table.scan(prefix, prefix_end(prefix))
    for group in Group.all(Stream(db, key)):
        yield from group.members()


def parse_orphan(name: bytes) -> tuple[bytes, Callable[[bytes], bool]]:
    """Parse a name from a deleted consumer's pending list.

    Return the entry id, and a predicate that tests whether the encoded `Pending` for that id is still an orphan of this
    consumer.
    """
    number = name[len(_CONSUMER_PENDING) : -len(LOWEST)]
    entry_id = name[-len(LOWEST) :]
    return entry_id, lambda value: _decode_pending(value).owner in (b"", number)


def find_group(db: Database, key_name: bytes, name: bytes, error_suffix: str = "") -> Group:
    stream = Stream.find(db, key_name)
    group = None if stream is None else Group.find(stream, name)
    if group is None:
        raise CommandError(
            f"NOGROUP No such key '{_decode_name(key_name)}' or consumer group '{_decode_name(name)}'{error_suffix}"
        )
    return group


def no_such_group(key_name: bytes, name: bytes) -> CommandError:
    return CommandError(
        f"NOGROUP No such consumer group '{_decode_name(name)}' for key name '{_decode_name(key_name)}'"
    )


def _decode_name(name: bytes) -> str:
    return name.decode(errors="surrogateescape")


# --- XGROUP -----------------------------------------------------------------------------------------------------------


def _parse_group_options(args: Args, *, is_create: bool) -> tuple[bool, int]:
    create_stream = False
    entries_read = UNKNOWN
    options = iter(args[4:])
    for argument in options:
        option = argument.upper()
        if is_create and option == b"MKSTREAM":
            create_stream = True
        elif option == b"ENTRIESREAD" and (value := next(options, None)) is not None:
            entries_read = parse_int(value)
            if entries_read < UNKNOWN:
                raise CommandError("ERR value for ENTRIESREAD must be positive or -1")
        else:
            raise subcommand_error("XGROUP", args)
    return create_stream, entries_read


def _require_stream(db: Database, name: bytes) -> Stream:
    stream = Stream.find(db, name)
    if stream is None:
        raise CommandError(
            "ERR The XGROUP subcommand requires the key to exist. Note that for CREATE you may want to use the "
            "MKSTREAM option to create an empty stream automatically."
        )
    return stream


def _require_group(db: Database, args: Args) -> Group:
    group = Group.find(_require_stream(db, args[1]), args[2])
    if group is None:
        raise no_such_group(args[1], args[2])
    return group


def _create(db: Database, args: Args) -> Reply:
    create_stream, entries_read = _parse_group_options(args, is_create=True)
    stream = Stream.find(db, args[1]) if create_stream else _require_stream(db, args[1])
    if len(args) > 7:
        raise subcommand_error("XGROUP", args)
    if args[3] != b"$":
        last_id = stream_ids.parse(args[3])
    else:
        last_id = LOWEST if stream is None else stream.state.last_id
    if stream is None:
        stream = Stream.get_or_create(db, args[1])
    elif Group.find(stream, args[2]) is not None:
        raise CommandError("BUSYGROUP Consumer Group name already exists")
    Group.create(stream, args[2], last_id, entries_read)
    stream.notify("xgroup-create")
    return "OK"


def _set_id(db: Database, args: Args) -> Reply:
    _, entries_read = _parse_group_options(args, is_create=False)
    group = _require_group(db, args)
    if len(args) not in (4, 6):
        raise subcommand_error("XGROUP", args)
    group.state.last_id = group.stream.state.last_id if args[3] == b"$" else stream_ids.parse_bound(args[3])
    group.state.entries_read = entries_read
    group.save()
    group.stream.notify("xgroup-setid")
    return "OK"


def _destroy(db: Database, args: Args) -> Reply:
    stream = _require_stream(db, args[1])
    group = Group.find(stream, args[2])
    if group is None:
        return 0
    group.destroy()
    stream.notify("xgroup-destroy")
    return 1


def _create_consumer(db: Database, args: Args) -> Reply:
    group = _require_group(db, args)
    if group.consumer(args[3]) is not None:
        return 0
    group.create_consumer(args[3])
    group.save()
    return 1


def _delete_consumer(db: Database, args: Args) -> Reply:
    group = _require_group(db, args)
    consumer = group.consumer(args[3])
    if consumer is None:
        return 0
    count = consumer.state.pending.count
    group.delete_consumer(consumer)
    group.save()
    group.stream.notify("xgroup-delconsumer")
    return count


_SUBCOMMANDS = {
    b"CREATE": (-5, _create),
    b"SETID": (-5, _set_id),
    b"DESTROY": (4, _destroy),
    b"CREATECONSUMER": (5, _create_consumer),
    b"DELCONSUMER": (5, _delete_consumer),
}


@command("XGROUP", -2, KeySpec(2, 2), writes=True)
def xgroup(db: Database, args: Args) -> Reply:
    return find_subcommand("XGROUP", args, _SUBCOMMANDS)(db, args)


# --- pending entries: XACK, XPENDING, XCLAIM, XAUTOCLAIM --------------------------------------------------------------

# XAUTOCLAIM examines at most this many pending entries for each one that it may claim.
_ATTEMPTS_PER_CLAIM = 10
_DEFAULT_CLAIM_COUNT, _CLAIM_COUNT_MAX = 100, INT64_MAX // 16


@command("XACK", -4, writes=True)
def xack(db: Database, args: Args) -> Reply:
    stream = Stream.find(db, args[0])
    group = None if stream is None else Group.find(stream, args[1])
    if group is None:
        return 0
    entry_ids = [stream_ids.parse(text) for text in args[2:]]
    count = sum([group.release(entry_id) for entry_id in entry_ids])
    if count:
        group.save()
    return count


@command("XPENDING", -3)
def xpending(db: Database, args: Args) -> Reply:
    if len(args) == 2:
        return _pending_summary(find_group(db, args[0], args[1]))
    if not 5 <= len(args) <= 8:
        raise syntax_error()
    min_idle_ms = 0
    range_args = args[2:]
    if range_args[0].upper() == b"IDLE":
        min_idle_ms = parse_int(range_args[1])
        range_args = range_args[2:]
        if len(range_args) < 3:
            raise syntax_error()
    count = max(0, parse_int(range_args[2]))
    first = stream_ids.parse_range_start(range_args[0])
    last = stream_ids.parse_range_end(range_args[1])
    group = find_group(db, args[0], args[1])
    if len(range_args) < 4:
        entries = group.scan(first, last)
    else:
        consumer = group.consumer(range_args[3])
        entries = iter(()) if consumer is None else group.scan_consumer(consumer, first, last)
    idle_entries = (entry for entry in entries if _is_idle(db, entry[1], min_idle_ms))
    return [
        [stream_ids.to_text(entry_id), pending.consumer, max(0, db.now_ms - pending.delivered_ms), pending.deliveries]
        for entry_id, pending in islice(idle_entries, count)
    ]


def _pending_summary(group: Group) -> Reply:
    count = group.state.pending.count
    if not count:
        return [0, None, None, NULL_ARRAY]
    first = next(group.scan())[0]
    last = next(group.scan(reverse=True))[0]
    consumers = [(consumer.name, consumer.state.pending.count) for consumer in group.consumers()]
    return [
        count,
        stream_ids.to_text(first),
        stream_ids.to_text(last),
        [[name, b"%d" % pending_count] for name, pending_count in consumers if pending_count],
    ]


# --- claiming ---------------------------------------------------------------------------------------------------------


def _parse_int_argument(text: bytes, argument: str) -> int:
    try:
        return parse_int(text)
    except CommandError:
        raise CommandError(f"ERR Invalid {argument}") from None


def _is_idle(db: Database, pending: Pending, min_idle_ms: int) -> bool:
    return min_idle_ms <= 0 or db.now_ms - pending.delivered_ms >= min_idle_ms


class _ClaimOptions(Struct):
    """The parsed options of XCLAIM. `deliveries` is negative if RETRYCOUNT is absent."""

    delivered_ms: int
    deliveries: int = -1
    last_id: bytes = LOWEST
    is_forced: bool = False
    only_ids: bool = False


def _parse_claim_options(db: Database, args: Args) -> _ClaimOptions:
    claim = _ClaimOptions(db.now_ms)
    options = iter(args)
    for argument in options:
        option = argument.upper()
        if option == b"FORCE":
            claim.is_forced = True
        elif option == b"JUSTID":
            claim.only_ids = True
        elif option in (b"IDLE", b"TIME", b"RETRYCOUNT", b"LASTID") and (value := next(options, None)) is not None:
            if option == b"LASTID":
                claim.last_id = stream_ids.parse(value)
                continue
            number = _parse_int_argument(value, f"{option.decode()} option argument for XCLAIM")
            if option == b"RETRYCOUNT":
                claim.deliveries = number
            else:
                claim.delivered_ms = db.now_ms - number if option == b"IDLE" else number
        else:
            raise CommandError(f"ERR Unrecognized XCLAIM option '{argument.decode(errors='surrogateescape')}'")
    if not 0 <= claim.delivered_ms <= db.now_ms:
        claim.delivered_ms = db.now_ms
    return claim


def _parse_leading_ids(args: Args) -> list[bytes]:
    entry_ids = []
    for text in args:
        try:
            entry_ids.append(stream_ids.parse(text))
        except CommandError:
            break
    return entry_ids


@command("XCLAIM", -6, writes=True)
def xclaim(db: Database, args: Args) -> Reply:
    group = find_group(db, args[0], args[1])
    consumer = args[2]
    min_idle_ms = _parse_int_argument(args[3], "min-idle-time argument for XCLAIM")
    entry_ids = _parse_leading_ids(args[4:])
    options = _parse_claim_options(db, args[4 + len(entry_ids) :])
    claimed: list[object] = []
    is_changed = options.last_id > group.state.last_id
    if is_changed:
        group.state.last_id = options.last_id
    for entry_id in entry_ids:
        entry, old = group.stream.get(entry_id), group.pending(entry_id)
        if entry is None:
            is_changed |= group.release(entry_id)
        elif options.is_forced if old is None else _is_idle(db, old, min_idle_ms):
            deliveries = (1 if old is None else old.deliveries) + (not options.only_ids)
            if options.deliveries >= 0:
                deliveries = options.deliveries
            group.touch_consumer(consumer)
            group.assign(entry_id, old, Pending(consumer, options.delivered_ms, deliveries))
            claimed.append(stream_ids.to_text(entry_id) if options.only_ids else format_entry(entry))
    if claimed or is_changed:
        group.save()
    return claimed


@command("XAUTOCLAIM", -6, writes=True)
def xautoclaim(db: Database, args: Args) -> Reply:
    consumer = args[2]
    min_idle_ms = _parse_int_argument(args[3], "min-idle-time argument for XAUTOCLAIM")
    first_id = stream_ids.parse_range_start(args[4])
    count = _DEFAULT_CLAIM_COUNT
    only_ids = False
    options = iter(args[5:])
    for argument in options:
        option = argument.upper()
        if option == b"JUSTID":
            only_ids = True
        elif option == b"COUNT" and (value := next(options, None)) is not None:
            count = _parse_claim_count(value)
        else:
            raise syntax_error()
    group = find_group(db, args[0], args[1])
    claimed, deleted, next_id = _find_claimable(db, group, first_id, min_idle_ms, count)
    for entry_id in deleted:
        group.release(entry_id)
    for (entry_id, _), old in claimed:
        group.touch_consumer(consumer)
        group.assign(entry_id, old, Pending(consumer, db.now_ms, old.deliveries + (not only_ids)))
    if claimed or deleted:
        group.save()
    return [
        stream_ids.to_text(next_id),
        [stream_ids.to_text(entry[0]) if only_ids else format_entry(entry) for entry, _ in claimed],
        [stream_ids.to_text(entry_id) for entry_id in deleted],
    ]


def _parse_claim_count(text: bytes) -> int:
    error = "ERR COUNT must be > 0"
    count = parse_unsigned(text, error)
    if not 0 < count <= _CLAIM_COUNT_MAX:
        raise CommandError(error)
    return count


def _find_claimable(
    db: Database, group: Group, first_id: bytes, min_idle_ms: int, count: int
) -> tuple[list[tuple[Entry, Pending]], list[bytes], bytes]:
    """Return the entries to claim, the pending ids that are no longer in the stream, and the next cursor."""
    claimed: list[tuple[Entry, Pending]] = []
    deleted: list[bytes] = []
    remaining_bytes = ENTRIES_BYTES_MAX
    for attempts, (entry_id, pending) in enumerate(group.scan(first_id)):
        if len(claimed) + len(deleted) == count or attempts == _ATTEMPTS_PER_CLAIM * count:
            return claimed, deleted, entry_id
        entry = group.stream.get(entry_id)
        if entry is None:
            deleted.append(entry_id)
        elif _is_idle(db, pending, min_idle_ms):
            remaining_bytes -= reply_bytes(entry[1])
            if remaining_bytes < 0:
                return claimed, deleted, entry_id
            claimed.append((entry, pending))
    return claimed, deleted, LOWEST
