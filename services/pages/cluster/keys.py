"""Browses, searches and reads the records that the access key may read.

All keys and prefixes here are text (`printable.py`). A *folder* is a prefix that ends with "/". Each call does a
bounded amount of work, however many records there are.
"""

from __future__ import annotations

import asyncio
from typing import Final, NamedTuple

import msgspec
from msgspec import Struct

import kvstore
from services.pages.cluster.printable import key_of, printable_key, printable_value
from services.pages.cluster.readable import is_hidden, readable

PAGE_ITEMS: Final = 50  # folders and records: a screen or two
SEARCHED_MAX: Final = 20_000  # keys for one page of a search. A node reads them in some 20 ms
TEXT_BYTES_MAX: Final = 20_000  # more than a product or an order has
_SEARCHED_AT_ONCE: Final = 2000  # some 100 KB of keys
_BROWSED_AT_ONCE: Final = 250  # enough for a page of small folders, such as those of the stock
# The store tells the size of a value only by sending it, and a value may have 1 MiB. So values are read in small
# groups, and a page ends early when they have this size.
_SIZED_BYTES_MAX: Final = 2 * 1024 * 1024
_SIZED_AT_ONCE: Final = 10
# With these codes, the store refuses a text that cannot be a key.
_NOT_A_KEY: Final = ("key_empty", "key_too_large")


class KeyRow(Struct, frozen=True):
    """A record without its value. `size_bytes` is the size of the value."""

    key: str
    size_bytes: int
    mod_revision: int
    version: int
    has_lease: bool


class KeyPage(Struct, frozen=True):
    """A page of keys. `folders` are whole prefixes. If `next_after` is not empty, it is the `after` of the next page.
    A page of a search may be empty though more follow."""

    folders: list[str]
    records: list[KeyRow]
    next_after: str
    is_denied: bool


class KeyValue(Struct, frozen=True):
    """A record with its value as text. `is_cut` is true if the end of the value is left out."""

    row: KeyRow
    text: str
    is_cut: bool


class _Item(NamedTuple):
    name: bytes
    is_folder: bool


async def browse(store: kvstore.Client, prefix: str, contains: str, after: str) -> KeyPage:
    """Return a page of the folders and records directly below `prefix`. With `contains`, return the records at any
    depth whose key has this text; capitals of A to Z do not matter. Raises `KvError` if the store does not answer."""
    top, last = key_of(prefix), key_of(after)
    try:
        allowed = await readable(store, top)
        if not allowed:
            return KeyPage([], [], "", is_denied=True)
        if contains:
            items, last = await _search(store, allowed, key_of(contains).lower(), last)
        elif allowed == [top]:
            items, last = await _list(store, top, last)
        else:
            items, last = [_Item(one, is_folder=True) for one in allowed], b""
        return await _page(store, items, last)
    except kvstore.Refused as refused:
        if refused.code not in (*_NOT_A_KEY, "access_denied"):  # the right may have ended a moment ago
            raise
        return KeyPage([], [], "", is_denied=refused.code == "access_denied")


async def read(store: kvstore.Client, key: str) -> KeyValue | None:
    """Return a record. Returns None if there is none, or if the access key may not read it. Raises `KvError` if the
    store does not answer."""
    try:
        record = None if await is_hidden(store, key_of(key)) else await store.get(key_of(key))
    except kvstore.Refused as refused:
        if refused.code not in (*_NOT_A_KEY, "access_denied"):
            raise
        return None
    if record is None:
        return None
    value = _indented(record.value)
    text = printable_value(value[:TEXT_BYTES_MAX]).encode()
    is_cut = max(len(value), len(text)) > TEXT_BYTES_MAX
    return KeyValue(_row(record), text[:TEXT_BYTES_MAX].decode(errors="ignore"), is_cut)


def _indented(value: bytes) -> bytes:
    """Return JSON with indents, and any other value as it is."""
    if len(value) > TEXT_BYTES_MAX:  # deeply nested JSON grows a thousandfold by its indents
        return value
    try:
        return msgspec.json.format(value, indent=2)
    except (msgspec.DecodeError, RecursionError):
        return value


async def _list(store: kvstore.Client, prefix: bytes, after: bytes) -> tuple[list[_Item], bytes]:
    """Return the items directly below `prefix`, and the name of the last one if more follow. Each request finds at
    least one item, and the next one skips the rest of a folder. So a large folder costs as much as a small one."""

    def item_of(key: bytes) -> _Item:
        segment, slash, _ = key[len(prefix) :].partition(b"/")
        return _Item(prefix + segment + slash, bool(slash))

    def start_after(item: _Item) -> bytes:
        return kvstore.prefix_end(item.name) if item.is_folder else item.name + b"\0"

    start = start_after(item_of(after)) if after and after.startswith(prefix) else prefix
    items: list[_Item] = []
    while True:
        found = await store.range(start, kvstore.prefix_end(prefix), limit=_BROWSED_AT_ONCE, keys_only=True)
        items += dict.fromkeys(item_of(record.key) for record in found.records)
        if len(items) > PAGE_ITEMS:
            return items[:PAGE_ITEMS], items[PAGE_ITEMS - 1].name
        if not found.more:
            return items, b""
        start = start_after(items[-1])


async def _search(store: kvstore.Client, prefixes: list[bytes], part: bytes, after: bytes) -> tuple[list[_Item], bytes]:
    """Return the keys that have `part`, and the last key that was looked at if more follow."""
    items: list[_Item] = []
    looked_at = 0
    for prefix in prefixes:
        start, end = max(prefix, after + b"\0"), kvstore.prefix_end(prefix)
        if end and start >= end:
            continue
        async for record in store.scan(start, end, keys_only=True, page_records=_SEARCHED_AT_ONCE):
            looked_at += 1
            if part in record.key.lower():
                items.append(_Item(record.key, is_folder=False))
            if len(items) >= PAGE_ITEMS or looked_at >= SEARCHED_MAX:
                return items, record.key
    return items, b""


async def _page(store: kvstore.Client, items: list[_Item], last: bytes) -> KeyPage:
    """Read the records among the items, and return the page. A record that was deleted meanwhile is left out."""
    folders: list[str] = []
    rows: list[KeyRow] = []
    for at in range(0, len(items), _SIZED_AT_ONCE):
        if sum(row.size_bytes for row in rows) >= _SIZED_BYTES_MAX:
            last = items[at - 1].name
            break
        group = items[at : at + _SIZED_AT_ONCE]
        folders += [printable_key(item.name) for item in group if item.is_folder]
        records = await asyncio.gather(*(store.get(item.name) for item in group if not item.is_folder))
        rows += [_row(record) for record in records if record is not None]
    return KeyPage(folders, rows, printable_key(last), is_denied=False)


def _row(record: kvstore.Record) -> KeyRow:
    return KeyRow(printable_key(record.key), len(record.value), record.mod_revision, record.version, bool(record.lease))
