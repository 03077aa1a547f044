"""How a collection's keys, values and indexes map to records, and the items that it returns."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any, Generic, TypeVar

from msgspec import UNSET, UnsetType

from kvstore.client.checks.arguments import Pairs, iter_pairs
from kvstore.client.collections.declarations import DeclaredIndex, Index
from kvstore.client.collections.values import ValueCodec
from kvstore.client.rewrites import CheckedPut, marked_keys
from kvstore.protocol.errors import RecordMismatch
from kvstore.protocol.keys import KeyPart, Position, key_bytes, key_parts, show_key
from kvstore.protocol.model import (
    Put,
    Record,
    key_after,
    prefix_end,
)

T = TypeVar("T")

ItemKey = KeyPart | tuple[KeyPart, ...]
"""A key inside a collection: text, bytes, an integer, a UUID, a date, a datetime with a time zone, or a tuple of these.
`7` and `(7,)` are the same key."""


class Layout(Generic[T]):
    """A collection's prefix, and the encoding of its keys and values."""

    def __init__(self, name: ItemKey, kind: object, indexes: Mapping[str, Index] | None = None) -> None:
        self.parts = as_tuple(name)
        if not self.parts or Position in map(type, self.parts):
            raise ValueError(
                f"the name of a collection must be a string, bytes, an integer or a tuple of these, not {name!r}"
            )
        self.prefix = key_bytes(self.parts, "name")
        self.values: ValueCodec[T] = ValueCodec(kind)
        indexes = indexes or {}
        if not isinstance(indexes, Mapping) or not all(isinstance(index, Index) for index in indexes.values()):
            raise TypeError('indexes must map names to indexes: {"ref": kvstore.Unique("reference")}')
        self.indexes = {label: index._declare(self.prefix, label, kind) for label, index in indexes.items()}

    def index(self, name: str) -> DeclaredIndex:
        if name not in self.indexes:
            raise ValueError(f"the collection has no index {name!r}: its `indexes` declares {list(self.indexes)}")
        return self.indexes[name]

    def key(self, key: ItemKey) -> bytes:
        if key == ():
            raise ValueError("the key must not be an empty tuple")
        return self.full_prefix(key)

    def full_prefix(self, prefix: ItemKey) -> bytes:
        return key_bytes(self.parts + as_tuple(prefix))

    def encode_put(self, key: ItemKey, value: T) -> tuple[bytes, bytes]:
        full_key = self.key(key)
        return full_key, self.values.encode(full_key, value)

    def encode_many(self, items: Pairs[ItemKey, T], lease: int) -> Iterator[Put]:
        return (self.put_op(key, value, lease) for key, value in iter_pairs(items))

    def put_op(self, key: ItemKey, value: T, lease: int) -> Put:
        """Return a put, which is a `CheckedPut` if the record may have been read with unknown fields."""
        full_key, encoded = self.encode_put(key, value)
        if marked_keys.may_contain(self.prefix, full_key):
            return CheckedPut(full_key, encoded, lease, check=self.values.check_all_fields_known)
        return Put(full_key, encoded, lease)

    def encode_append(self, prefix: ItemKey, value: T) -> tuple[bytes, bytes]:
        if Position in map(type, as_tuple(prefix)):
            raise ValueError(
                "a Position must be the last part of a key: in a prefix, pass its revision and number as separate parts"
            )
        full_prefix = self.full_prefix(prefix)
        return full_prefix, self.values.encode(full_prefix, value)

    def counter_key(self, key: ItemKey) -> bytes:
        if self.values.kind is not int:
            raise TypeError(f"add() requires a collection of int, not of {self.values.name}")
        return self.key(key)

    def bounds(
        self, prefix: ItemKey, start: ItemKey | None, after: ItemKey | None, end: ItemKey | None, reverse: bool
    ) -> tuple[bytes, bytes]:
        """Return the key range that satisfies all four filters, clamped to the collection."""
        low = self.full_prefix(prefix)
        high = prefix_end(low)
        if start is not None:
            low = max(low, self.full_prefix(whole_bound(as_tuple(prefix), start)))
        if after is not None and reverse:
            high = min(high, self.full_prefix(after))
        elif after is not None:
            low = max(low, key_after(self.full_prefix(after)))
        if end is not None:
            high = min(high, self.full_prefix(whole_bound(as_tuple(prefix), end)))
        return low, max(low, high)

    def item_key(self, key: bytes) -> ItemKey:
        try:
            parts = key_parts(key)[len(self.parts) :]
        except ValueError:
            message = f"the key {show_key(key)} is in the collection {show_key(self.prefix)}, but is not a tuple"
            raise RecordMismatch(f"{message}: delete the record", key=key) from None
        return parts[0] if len(parts) == 1 else parts

    def value(self, record: Record | None) -> T | None:
        return None if record is None else self.decode(record)

    def decode(self, record: Record) -> T:
        """Return the value of a record, and mark its key if it has fields that a put must keep."""
        value = self.values.decode(record)
        if self.values.may_have_unknown_fields(record.value, value):
            marked_keys.add(self.prefix, record.key)
        return value


def as_tuple(key: object) -> tuple[Any, ...]:
    return key if isinstance(key, tuple) and not isinstance(key, Position) else (key,)


def whole_bound(prefix: tuple[Any, ...], bound: object) -> tuple[Any, ...]:
    """Return all parts of a `start` or `end`. One of a single part bounds the part after the prefix."""
    parts = as_tuple(bound)
    return prefix + parts if len(parts) == 1 else parts


class Item(Generic[T]):
    """One record of a collection, with its `key`, `value` and `revision`."""

    def __init__(self, layout: Layout[T], record: Record) -> None:
        self._layout = layout
        self._value: T | UnsetType = UNSET
        self.record = record
        """The raw record."""

    @property
    def key(self) -> ItemKey:
        """The key inside the collection: a single part, or a tuple of several."""
        return self._layout.item_key(self.record.key)

    @property  # Python 3.11's `cached_property` takes a lock, which slows scans down
    def value(self) -> T:
        """The value. Raises `RecordMismatch` if the record does not match the type of the collection."""
        if self._value is UNSET:
            self._value = self._layout.decode(self.record)
        return self._value

    @property
    def revision(self) -> int:
        """The revision of the last write, for `Collection.unchanged`."""
        return self._decode_early().record.mod_revision

    def _decode_early(self) -> Item[T]:
        """Mark the key if it has unknown fields, for a caller that may replace the record without using its value."""
        with suppress(RecordMismatch):  # `value` raises it again
            _ = self.value
        return self

    def __repr__(self) -> str:
        return f"<Item {show_key(self.record.key)}: {self.record.value[:200]!r}>"
