"""Reads a range in pages: all of them in one call, or one at a time with a cursor.

A cursor is the URL-safe base64 encoding of a checksum and the page's last key, without the prefix. The application
always supplies the prefix, so even a forged cursor cannot escape it, and no signature is needed. The checksum only
detects mistakes, such as a truncated cursor or one from a different listing.
"""

from __future__ import annotations

import base64
import functools
import inspect
import re
import zlib
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Sequence
from contextlib import aclosing
from operator import attrgetter
from typing import Generic, ParamSpec, TypeVar

from msgspec import Struct
from msgspec.structs import replace

from kvstore.protocol import model
from kvstore.protocol.errors import InternalError, Refused
from kvstore.protocol.keys import KEY_BYTES_MAX, Key, key_bytes
from kvstore.protocol.model import Range, RangeResult, ReadIndex, Record, SortBy, key_after, prefix_end

PAGE_RECORDS = 100  # the default page size
# A thousand small records take about 100 KiB. Pages of large records are truncated at the 1 MiB result limit.
SCAN_PAGE_RECORDS = 1000

ReadPage = Callable[[Range], Awaitable[RangeResult]]

_P = ParamSpec("_P")
_Item = TypeVar("_Item")
_Request = TypeVar("_Request", Range, ReadIndex)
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


async def read_pages(
    read_page: Callable[[_Request], Awaitable[RangeResult]],
    request: _Request,
    limit: int = 0,
    key_of: Callable[[Record], bytes] = attrgetter("key"),
    page_records_max: int = 0,
) -> AsyncGenerator[RangeResult]:
    """Yield the pages of up to `limit` records, or of all if it is 0, at the revision of the first page.

    A page has up to `request.limit` records, which doubles until it reaches `page_records_max`.
    """
    remaining = limit or model.INT64_MAX
    while True:
        page = await read_page(request if request.limit <= remaining else replace(request, limit=remaining))
        if page.more and not page.records:
            raise InternalError("the server returned a page without records")
        yield page
        remaining -= len(page.records)
        if not page.more or remaining <= 0:
            return
        request = _rest_of(request, page, key_of(page.records[-1]))
        request = replace(request, limit=max(request.limit, min(2 * request.limit, page_records_max)))


def _rest_of(request: _Request, page: RangeResult, last: bytes) -> _Request:
    request = replace(request, revision=request.revision or page.revision)
    return replace(request, end=last) if request.reverse else replace(request, start=key_after(last))


def part_read(request: Range | ReadIndex, last: bytes | None) -> tuple[bytes, bytes]:
    """Return the part of the requested range up to the key `last`, or all of it."""
    end = key_after(request.start) if request.end is None else request.end
    if last is None:
        return request.start, end
    return (last, end) if request.reverse else (request.start, key_after(last))


async def read_range(read_page: ReadPage, request: Range) -> RangeResult:
    """Return the result of `Client.range`. A count, or a range without a limit, may take several pages."""
    first = await read_page(request)
    if not first.more or (request.limit and not request.count_only):
        return first
    if request.sort is not SortBy.KEY and not request.count_only:
        raise Refused("a sorted range returns at most 1 MiB: pass a limit", code="result_too_large")
    rest = _rest_of(request, first, first.records[-1].key)
    if request.count_only:
        return RangeResult(first.revision, (), first.count + await count_pages(read_page, rest))
    records = list(first.records)
    size_bytes = _size_bytes(first)
    async with aclosing(read_pages(read_page, rest)) as pages:
        async for page in pages:
            records += page.records
            size_bytes += _size_bytes(page)
            if len(records) > model.SCANNED_MAX or size_bytes > model.SCANNED_BYTES_MAX:
                raise Refused(
                    f"this range contains more than {model.SCANNED_MAX} records or {model.SCANNED_BYTES_MAX} bytes: "
                    "pass a limit, or read it with `scan`",
                    code="range_too_large",
                    key=request.start,
                )
    return RangeResult(first.revision, tuple(records), len(records))


async def count_pages(read_page: Callable[[_Request], Awaitable[RangeResult]], request: _Request) -> int:
    """Return the total of a request that only counts. The store counts a large range in several parts."""
    return sum([page.count async for page in read_pages(read_page, request)])


def _size_bytes(page: RangeResult) -> int:
    return sum([len(record.key) + len(record.value) for record in page.records])


def paged(read: Callable[_P, AsyncGenerator[Sequence[_Item]]]) -> Callable[_P, AsyncIterator[_Item]]:
    """Turn a method that yields pages into one that yields their items. The blocking client uses the original."""

    @functools.wraps(read)
    async def read_items(*args: _P.args, **kwargs: _P.kwargs) -> AsyncIterator[_Item]:
        async with aclosing(read(*args, **kwargs)) as pages:
            async for page in pages:
                for item in page:
                    yield item

    return replace_return_type(read_items, r"AsyncGenerator\[Sequence(.*)\]", r"AsyncIterator\1")


def replace_return_type(call: Callable[_P, _Item], pattern: str, new: str) -> Callable[_P, _Item]:
    """Make `help` show a wrapper's return type instead of the wrapped method's."""
    signature = inspect.signature(call)
    annotation = re.sub(pattern, new, str(signature.return_annotation))
    call.__signature__ = signature.replace(return_annotation=annotation)  # type: ignore[attr-defined]
    return call
