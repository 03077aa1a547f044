"""Cursor pagination. Requests take `limit` and `starting_after`, and responses are `{data, has_more, next_cursor}`.

A cursor is the last key of a page without the list's key prefix, so a forged cursor cannot escape the list.
"""

from __future__ import annotations

import base64
import binascii
from collections.abc import Iterable, Sequence
from typing import Annotated, Final, Generic, TypeVar

from msgspec import Meta, Struct

import kvstore
from services.shared.api.endpoints import Query
from services.shared.problems import parameter_problem
from services.shared.store.ids import parse_timestamp

S = TypeVar("S")
T = TypeVar("T")

_LIMIT_DEFAULT: Final = 20
_LIMIT_MAX: Final = 100
_CURSOR_CHARS_MAX: Final = 700  # enough for a key of 512 bytes
_CURSOR_PATTERN: Final = r"\A([A-Za-z0-9_-]{4})*([A-Za-z0-9_-]{2,3})?\Z"  # unpadded base64url
Limit = Annotated[int, Meta(ge=1, le=_LIMIT_MAX, description="The maximum number of items per page.")]
Cursor = Annotated[
    str,
    Meta(
        min_length=1,
        max_length=_CURSOR_CHARS_MAX,
        pattern=_CURSOR_PATTERN,
        description="The `next_cursor` of the previous page.",
    ),
]


class PageQuery(Query, frozen=True):
    limit: Limit = _LIMIT_DEFAULT
    starting_after: Cursor | None = None


class Page(Struct, Generic[T], frozen=True):
    """One page of a list. If `has_more` is true, use `next_cursor` to fetch the next page."""

    data: list[T]
    has_more: bool
    next_cursor: str | None

    def with_items(self, data: Iterable[S]) -> Page[S]:
        return Page(list(data), self.has_more, self.next_cursor)


async def read_page(
    store: kvstore.Client,
    prefix: bytes,
    query: PageQuery,
    *,
    reverse: bool = False,
    lowest: Sequence[kvstore.Record] = (),
    level: kvstore.Level = "linearizable",
) -> Page[kvstore.Record]:
    """Return a page of the records under `prefix`, ordered by key. Raises `Problem` `invalid_parameter`.

    For reversed lists, `lowest` supplies extra records, sorted by key, that are listed after the stored ones.
    """
    start = prefix
    end = kvstore.prefix_end(prefix)
    if not reverse:
        start += key_after_cursor(query.starting_after)
    elif query.starting_after is not None:
        end = prefix + key_after_cursor(query.starting_after)[:-1]
    result = await store.range(start, end, limit=query.limit + 1, reverse=reverse, level=level)
    records = list(result.records)
    if not result.more:
        records += [record for record in reversed(lowest) if record.key < (records[-1].key if records else end)]
    has_more = result.more or len(records) > query.limit  # the store returns fewer if records are large
    del records[query.limit :]
    cursor = encode_cursor(records[-1].key[len(prefix) :]) if has_more else None
    return Page(records, has_more, cursor)


def parse_time_parameter(name: str, text: str | None) -> int | None:
    """Parse the query parameter `name` into Unix milliseconds. Raises `Problem` `invalid_parameter`.

    The result is clamped to 0, because keys cannot represent earlier times.
    """
    if text is None:
        return None
    time_ms = parse_timestamp(text)
    if time_ms is None:
        raise parameter_problem(name, "invalid_value", "Invalid date")
    return max(time_ms, 0)


def encode_cursor(key: bytes) -> str:
    """Encode a key, relative to its list's prefix, as a cursor."""
    return base64.urlsafe_b64encode(key).decode().rstrip("=")


def key_after_cursor(cursor: str | None) -> bytes:
    """Return the first relative key after a cursor. Raises `Problem` `invalid_parameter`."""
    if cursor is None:
        return b""
    try:
        return base64.b64decode(cursor + "=" * (-len(cursor) % 4), altchars=b"-_", validate=True) + b"\0"
    except (binascii.Error, ValueError):
        message = "Invalid cursor. Use the next_cursor of the previous page"
        raise parameter_problem("starting_after", "invalid_value", message) from None
