"""Options and pagination for SCAN, HSCAN, SSCAN and ZSCAN.

Internally, a cursor is either `0`, or `@` followed by the first name of the next page. Clients expect numeric cursors,
so the gateway translates them (`kvstore/redis/gateway/cluster/cursors.py`).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from itertools import islice

from msgspec import Struct

from kvstore.redis.arguments.patterns import build_matcher
from kvstore.redis.arguments.registry import Args
from kvstore.redis.protocol.errors import CommandError, syntax_error
from kvstore.redis.protocol.numbers import parse_int
from kvstore.redis.storage.view import View

_DEFAULT_COUNT = 10
# A larger page would keep a node busy for more than a few milliseconds.
COUNT_MAX = 10_000
CURSOR_PREFIX = b"@"


class ScanOptions(Struct, frozen=True):
    """Parsed scan arguments: examine `count` names from `start`, and keep those that satisfy the predicate `matches`.

    `kind` is the TYPE filter, or empty.
    """

    start: bytes
    count: int
    matches: Callable[[bytes], object]
    kind: bytes = b""


def parse_scan_options(view: View, args: Args) -> ScanOptions:
    cursor = args[0]
    start = b""
    if cursor.startswith(CURSOR_PREFIX):
        start = cursor[len(CURSOR_PREFIX) :]
    elif not cursor.isdigit():
        raise CommandError("ERR invalid cursor")
    count = _DEFAULT_COUNT
    kind = b""
    matches: Callable[[bytes], object] = _match_all
    options = iter(args[1:])
    for option in options:
        value = next(options, None)
        if value is None:
            raise syntax_error()
        if option.upper() == b"COUNT":
            count = parse_int(value)
            if count < 1:
                raise syntax_error()
        elif option.upper() == b"MATCH":
            matches = build_matcher(view, value)
        elif option.upper() == b"TYPE":
            kind = value.lower()
        else:
            raise syntax_error()
    return ScanOptions(start, min(count, COUNT_MAX), matches, kind)


def paginate(names: Iterable[bytes], count: int) -> tuple[list[bytes], bytes]:
    """Return the first `count` names, and the cursor of the next page."""
    page = list(islice(names, count + 1))
    return (page[:count], CURSOR_PREFIX + page[count]) if len(page) > count else (page, b"0")


def _match_all(name: bytes) -> bool:
    return True
