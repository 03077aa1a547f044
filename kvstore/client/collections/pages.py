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

from kvstore.protocol.keys import KEY_BYTES_MAX
from kvstore.protocol.model import key_after, prefix_end

PAGE_RECORDS = 100  # the default page size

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
