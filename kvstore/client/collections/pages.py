"""Cursor-based pagination within a prefix.

A cursor is the URL-safe base64 encoding of a checksum and the page's last key, without the prefix. The application
always supplies the prefix, so even a forged cursor cannot escape it, and no signature is needed. The checksum only
detects mistakes, such as a truncated cursor or one from a different listing.
"""

from __future__ import annotations

import base64
import zlib
from typing import Generic, TypeVar

from msgspec import Struct

from kvstore.protocol.keys import KEY_BYTES_MAX, Key, key_bytes
from kvstore.protocol.model import key_after, prefix_end

PAGE_RECORDS = 100  # the default page size
# A thousand small records take about 100 KiB. Pages of large records are truncated at the 1 MiB result limit.
SCAN_PAGE_RECORDS = 1000

_Item = TypeVar("_Item")
_CHECKSUM_BYTES = 4


class Page(Struct, Generic[_Item], frozen=True):
    """One page of `records`, read at `revision`. `cursor` requests the next page, and is None on the last one."""

    records: tuple[_Item, ...]
    cursor: str | None
    revision: int


def cursor_after(prefix: bytes, last_key: bytes, reverse: bool) -> str:
    checksum = zlib.crc32(b"%d %d %b" % (reverse, len(prefix), last_key)).to_bytes(_CHECKSUM_BYTES)
    return base64.urlsafe_b64encode(checksum + last_key[len(prefix) :]).decode().rstrip("=")


def page_bounds(prefix: bytes, cursor: str | None, reverse: bool) -> tuple[bytes, bytes]:
    """Return the key range that remains after `cursor`. Raises `TypeError` or `ValueError` if it is invalid."""
    if cursor is not None and not isinstance(cursor, str):
        raise TypeError(f"cursor must be str or None, not {type(cursor).__name__}")
    if not cursor:
        return prefix, prefix_end(prefix)
    try:
        last_key = prefix + base64.urlsafe_b64decode(cursor[: 2 * KEY_BYTES_MAX] + "==")[_CHECKSUM_BYTES:]
    except ValueError:
        last_key = b""
    bound = last_key if reverse else key_after(last_key)  # as a bound, b"" would mean all keys
    if not last_key or not bound or len(last_key) > KEY_BYTES_MAX or cursor != cursor_after(prefix, last_key, reverse):
        raise ValueError("invalid cursor for this prefix and order: start again without a cursor")
    return (prefix, bound) if reverse else (bound, prefix_end(prefix))


def narrow_bounds(prefix: bytes, low: bytes, high: bytes, start: Key | None, end: Key | None) -> tuple[bytes, bytes]:
    """Return the part of a range that is within `start` and `end`. Raises `ValueError` if they are outside `prefix`."""
    first = prefix if start is None else key_bytes(start, "start")
    last = (b"" if end is None else key_bytes(end, "end")) or prefix_end(prefix)
    if not all(bound.startswith(prefix) or bound == prefix_end(prefix) for bound in (first, last)):
        raise ValueError("start and end must be whole keys that start with the prefix")
    low = max(low, first)
    high = min(filter(None, (high, last)), default=b"")  # as a bound, b"" means all keys
    return low, max(low, high) if high else high
