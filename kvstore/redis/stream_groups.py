"""Groups of consumers that share the entries of a stream, and the entries that are pending.

A group delivers each entry to one of its consumers. The entry is then pending until the consumer acknowledges it.
`stream_records.py` shows how all this is stored.
"""

from __future__ import annotations

from collections.abc import Iterator

import msgspec
from msgspec import Struct, field

from kvstore.protocol.model import prefix_end
from kvstore.redis.database import Database
from kvstore.redis.errors import CommandError
from kvstore.redis.stream_ids import HIGHEST, LOWEST
from kvstore.redis.stream_records import Front, Row, Stream, encode

_GROUPS, _CONSUMERS, _PENDING, _OWNED = b"g", b"c", b"p", b"o"
UNKNOWN = -1


class GroupState(Struct, array_like=True, gc=False):
    """The stored state of a group.

    - `last_id`: the last entry that was delivered. The next one has a higher id.
    - `entries_read`: how many entries were ever added up to `last_id`, or `UNKNOWN`.
    """

    number: bytes
    last_id: bytes = LOWEST
    entries_read: int = UNKNOWN
    pending: Front = field(default_factory=Front)


class ConsumerState(Struct, array_like=True, gc=False):
    """The stored state of a consumer. `seen_ms` is when it last asked for entries."""

    number: bytes
    seen_ms: int
    pending: Front = field(default_factory=Front)


class Pending(Struct, array_like=True, gc=False):
    """An entry that a consumer has got and not yet acknowledged."""

    consumer: bytes
    delivered_ms: int
    deliveries: int


_decode_group = msgspec.msgpack.Decoder(GroupState).decode
_decode_consumer = msgspec.msgpack.Decoder(ConsumerState).decode
_decode_pending = msgspec.msgpack.Decoder(Pending).decode


class Consumer:
    """A consumer, while a command uses it. `pending` has the ids of its pending entries."""

    __slots__ = ("name", "pending", "state")

    def __init__(self, stream: Stream, name: bytes, state: ConsumerState) -> None:
        self.name = name
        self.state = state
        self.pending = Row(stream.table, _OWNED + state.number, state.pending)


class Group:
    """A group, while a command uses it. Call `save` after all changes."""

    __slots__ = ("_consumers", "_pending", "name", "state", "stream")

    def __init__(self, stream: Stream, name: bytes, state: GroupState) -> None:
        self.stream = stream
        self.name = name
        self.state = state
        self._pending = Row(stream.table, _PENDING + state.number, state.pending)
        self._consumers: dict[bytes, Consumer] = {}  # that the command uses

    @classmethod
    def find(cls, stream: Stream, name: bytes) -> Group | None:
        value = stream.table.get(_GROUPS + name)
        return None if value is None else cls(stream, name, _decode_group(value))

    @classmethod
    def all(cls, stream: Stream) -> list[Group]:
        """Return all groups of a stream, in the order of their names."""
        found = stream.table.scan(_GROUPS, prefix_end(_GROUPS))
        return [cls(stream, name[len(_GROUPS) :], _decode_group(value)) for name, value in found]

    @classmethod
    def create(cls, stream: Stream, name: bytes, last_id: bytes, entries_read: int) -> None:
        cls(stream, name, GroupState(stream.new_number(), last_id, entries_read)).save()

    def save(self) -> None:
        """Store the group, and the consumers that the command has used."""
        table = self.stream.table
        self._pending.tidy()
        table.put(_GROUPS + self.name, encode(self.state))
        for consumer in self._consumers.values():
            consumer.pending.tidy()
            table.put(self._consumer_prefix + consumer.name, encode(consumer.state))

    def destroy(self) -> None:
        """Delete the group with its consumers. This takes as long as to acknowledge all pending entries."""
        for consumer in self.consumers():
            self.delete_consumer(consumer)
        self.stream.table.delete(_GROUPS + self.name)
        self.stream.new_number()  # clients that wait for the group notice this: see `news_of`

    # --- consumers ----------------------------------------------------------------------------------------------------

    @property
    def _consumer_prefix(self) -> bytes:
        return _CONSUMERS + self.state.number

    def consumer(self, name: bytes) -> Consumer | None:
        consumer = self._consumers.get(name)
        if consumer is None:
            value = self.stream.table.get(self._consumer_prefix + name)
            if value is None:
                return None
            consumer = self._consumers[name] = Consumer(self.stream, name, _decode_consumer(value))
        return consumer

    def consumers(self) -> list[Consumer]:
        """Return all consumers as they are stored, in the order of their names."""
        prefix = self._consumer_prefix
        found = self.stream.table.scan(prefix, prefix_end(prefix))
        return [Consumer(self.stream, name[len(prefix) :], _decode_consumer(value)) for name, value in found]

    def create_consumer(self, name: bytes) -> Consumer:
        state = ConsumerState(self.stream.new_number(), self.stream.now_ms)
        consumer = self._consumers[name] = Consumer(self.stream, name, state)
        self.stream.notify("xgroup-createconsumer")
        return consumer

    def seen(self, name: bytes) -> Consumer:
        """Return the consumer that asks for entries now. If there is none with this name, create it."""
        consumer = self.consumer(name)
        if consumer is None:
            return self.create_consumer(name)
        consumer.state.seen_ms = self.stream.now_ms
        return consumer

    def delete_consumer(self, consumer: Consumer) -> None:
        """Delete a consumer with its pending entries. Nobody will get these entries from this group again."""
        for entry_id in [entry_id for entry_id, _ in consumer.pending.scan()]:
            self._pending.delete(entry_id)
            consumer.pending.delete(entry_id)
        self.stream.table.delete(self._consumer_prefix + consumer.name)
        self._consumers.pop(consumer.name, None)

    # --- pending entries ----------------------------------------------------------------------------------------------

    def pending(self, entry_id: bytes) -> Pending | None:
        value = self._pending.get(entry_id)
        return None if value is None else _decode_pending(value)

    def scan(
        self, first: bytes = LOWEST, last: bytes = HIGHEST, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, Pending]]:
        """Yield the pending entries from `first` to `last`, in order. Do not change the stream meanwhile."""
        found = self._pending.scan(first, last, reverse=reverse)
        return ((entry_id, _decode_pending(value)) for entry_id, value in found)

    def owned(
        self, consumer: Consumer, first: bytes = LOWEST, last: bytes = HIGHEST
    ) -> Iterator[tuple[bytes, Pending]]:
        """Yield only those of a consumer."""
        for entry_id, _ in consumer.pending.scan(first, last):
            pending = self.pending(entry_id)
            assert pending is not None, "the group has the pending entries of all its consumers"
            yield entry_id, pending

    def assign(self, entry_id: bytes, old: Pending | None, new: Pending) -> None:
        """Make an entry pending. `old` is what `pending` returns for it."""
        if old is None or old.consumer != new.consumer:
            if old is not None:
                self._owned_by(old).delete(entry_id)
            self._owned_by(new).put(entry_id, b"")
        self._pending.put(entry_id, encode(new))

    def release(self, entry_id: bytes) -> bool:
        """End that an entry is pending. Returns False if it is not."""
        pending = self.pending(entry_id)
        if pending is None:
            return False
        self._pending.delete(entry_id)
        self._owned_by(pending).delete(entry_id)
        return True

    def _owned_by(self, pending: Pending) -> Row:
        consumer = self.consumer(pending.consumer)
        assert consumer is not None, "a deleted consumer has no pending entries"
        return consumer.pending

    # --- entries ------------------------------------------------------------------------------------------------------

    def pass_entry(self, entry_id: bytes) -> None:
        """Note that an entry after `last_id` was delivered."""
        state, stream = self.state, self.stream
        if state.entries_read != UNKNOWN and not stream.has_gap_after(entry_id):
            state.entries_read += 1
        else:
            state.entries_read = stream.position(entry_id)
        state.last_id = entry_id

    def lag(self) -> int | None:
        """Return how many entries are not yet delivered, or None if this is not known."""
        state, stream = self.state, self.stream
        read = state.entries_read
        if not stream.state.added:
            return 0
        if read == UNKNOWN or stream.has_gap_after(state.last_id):
            read = stream.position(state.last_id)
        return None if read == UNKNOWN else stream.state.added - read


def find_group(db: Database, key_name: bytes, name: bytes, where: str = "") -> Group:
    """Return the group. Raises `CommandError` if there is no such key or group. `where` ends the error's text."""
    stream = Stream.find(db, key_name)
    group = None if stream is None else Group.find(stream, name)
    if group is None:
        raise CommandError(f"NOGROUP No such key '{_text(key_name)}' or consumer group '{_text(name)}'{where}")
    return group


def no_group(key_name: bytes, name: bytes) -> CommandError:
    """Return the error for a stream that has no such group."""
    return CommandError(f"NOGROUP No such consumer group '{_text(name)}' for key name '{_text(key_name)}'")


def _text(name: bytes) -> str:
    return name.decode(errors="surrogateescape")
