"""Cursor pagination. A request has `limit` and `starting_after`, the response is `{data, has_more, next_cursor}`. A
request for a period also has timestamps (`moment_of`).

A cursor is the last key of a page, without the prefix that all keys of the list share. So a forged cursor only leads to
another place in the same list.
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
from services.shared.store.ids import parse_moment

S = TypeVar("S")
T = TypeVar("T")

_LIMIT_DEFAULT: Final = 20
_LIMIT_MAX: Final = 100
_CURSOR_CHARS_MAX: Final = 700  # enough for a key of 512 bytes
_CURSOR_PATTERN: Final = r"\A([A-Za-z0-9_-]{4})*([A-Za-z0-9_-]{2,3})?\Z"  # base64url without its padding
Limit = Annotated[int, Meta(ge=1, le=_LIMIT_MAX, description="The most items in a page.")]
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
    """One page of a list. If `has_more` is true, `next_cursor` leads to the next page."""

    data: list[T]
    has_more: bool
    next_cursor: str | None

    def showing(self, data: Iterable[S]) -> Page[S]:
        """Return the page with other items: what clients see of its records."""
        return Page(list(data), self.has_more, self.next_cursor)


async def page_of(
    store: kvstore.Client,
    prefix: bytes,
    query: PageQuery,
    *,
    reverse: bool = False,
    lowest: Sequence[kvstore.Record] = (),
    level: kvstore.Level = "linearizable",
) -> Page[kvstore.Record]:
    """Return a page of the records under `prefix`, in the order of their keys or in the reverse order. Raises `Problem`
    `invalid_parameter`.

    If the store lacks the records `lowest` (in the order of their keys), a list in the reverse order still ends with
    them."""
    start, end = prefix, kvstore.prefix_end(prefix)
    if not reverse:
        start += after_cursor(query.starting_after)
    elif query.starting_after is not None:
        end = prefix + after_cursor(query.starting_after)[:-1]
    found = await store.range(start, end, limit=query.limit + 1, reverse=reverse, level=level)
    records = list(found.records)
    if not found.more:
        records += [one for one in reversed(lowest) if one.key < (records[-1].key if records else end)]
    has_more = found.more or len(records) > query.limit  # the store returns fewer if records are large
    del records[query.limit :]
    cursor = cursor_of(records[-1].key[len(prefix) :]) if has_more else None
    return Page(records, has_more, cursor)


def moment_of(name: str, text: str | None) -> int | None:
    """Return the moment in the parameter `name`, in milliseconds since 1970. It is at least 0, because keys cannot hold
    earlier times. Raises `Problem` `invalid_parameter`."""
    if text is None:
        return None
    moment_ms = parse_moment(text)
    if moment_ms is None:
        raise parameter_problem(name, "invalid_value", "There is no such day")
    return max(moment_ms, 0)


def cursor_of(key: bytes) -> str:
    """Return the cursor for a key without the prefix of its list."""
    return base64.urlsafe_b64encode(key).decode().rstrip("=")


def after_cursor(cursor: str | None) -> bytes:
    """Return the first possible key after a cursor, without the prefix of its list. Raises `Problem`
    `invalid_parameter`."""
    if cursor is None:
        return b""
    try:
        return base64.b64decode(cursor + "=" * (-len(cursor) % 4), altchars=b"-_", validate=True) + b"\0"
    except (binascii.Error, ValueError):
        message = "This is not the next_cursor of a page"
        raise parameter_problem("starting_after", "invalid_value", message) from None
