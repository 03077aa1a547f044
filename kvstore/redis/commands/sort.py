"""SORT and SORT_RO, for lists, sets and sorted sets."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from operator import itemgetter

from msgspec import Struct

from kvstore.redis.arguments.registry import Args, KeySpec, command
from kvstore.redis.commands.keys import delete
from kvstore.redis.protocol.errors import CommandError, syntax_error, wrong_type
from kvstore.redis.protocol.numbers import parse_int
from kvstore.redis.protocol.reply import Reply
from kvstore.redis.storage import scores
from kvstore.redis.storage.database import Database, Key, Kind
from kvstore.redis.storage.elements import push, slice_members
from kvstore.work import paced

_OPTION_ARITY = {b"ASC": 0, b"DESC": 0, b"ALPHA": 0, b"LIMIT": 2, b"BY": 1, b"GET": 1, b"STORE": 1}
# How many GET lookups cost one step (`View.spend`).
_GETS_PER_STEP = 2
# Charged per element, because many elements may share one long weight, which is parsed or compared each time.
_DIGITS_PER_US = 128


class _Query(Struct):
    """The parsed options of SORT.

    - `keeps_order`: skip sorting, because a BY pattern contains no `*`.
    - `limit`: negative for no limit.
    - `by`, `gets`: patterns for `_build_getter`.
    """

    is_reverse: bool = False
    is_alpha: bool = False
    offset: int = 0
    limit: int = -1
    keeps_order: bool = False
    by: bytes = b"#"
    gets: list[bytes] = []
    target: bytes | None = None


def _parse_query(options: Args, *, may_store: bool = True) -> _Query:
    query = _Query()
    pos = 0
    while pos < len(options):
        option = options[pos].upper()
        if option not in _OPTION_ARITY or (option == b"STORE" and not may_store):
            raise syntax_error()
        arity = _OPTION_ARITY[option]
        values = options[pos + 1 : pos + 1 + arity]
        if len(values) < arity:
            raise syntax_error()
        pos += 1 + arity
        if option == b"ALPHA":
            query.is_alpha = True
        elif option == b"LIMIT":
            query.offset, query.limit = max(0, parse_int(values[0])), parse_int(values[1])
        elif option == b"BY":
            query.by = values[0]
            query.keeps_order |= b"*" not in query.by
        elif option == b"GET":
            query.gets.append(values[0])
        elif option == b"STORE":
            query.target = values[0]
        else:
            query.is_reverse = option == b"DESC"
    return query


def _extract_keys(args: Args) -> Args:
    """Return the keys that SORT uses. With a `*` pattern, return none, which requires access to the whole database."""
    try:
        query = _parse_query(args[2:])
    except CommandError:
        return args[1:2]
    if any(b"*" in pattern for pattern in (query.by, *query.gets)):
        return []
    return [args[1]] if query.target is None else [args[1], query.target]


@command("SORT", -2, KeySpec(extractor=_extract_keys), writes=True)
def sort(db: Database, args: Args) -> Reply:
    query = _parse_query(args[1:])
    values = _run_query(db, args[0], query)
    if query.target is None:
        return values
    if values:
        push(db.replace(query.target, Kind.LIST), [value or b"" for value in values], is_left=False)
        db.notify("l", "sortstore", query.target)
    else:
        delete(db, (query.target,))
    return len(values)


@command("SORT_RO", -2, KeySpec(extractor=_extract_keys))
def sort_ro(db: Database, args: Args) -> Reply:
    return _run_query(db, args[0], _parse_query(args[1:], may_store=False))


def _run_query(db: Database, name: bytes, query: _Query) -> Sequence[bytes | None]:
    """Return the selected elements, or the values of their GET patterns."""
    key = db.find(name)
    if key is None:
        return []
    if key.kind not in (Kind.LIST, Kind.SET, Kind.SORTED_SET):
        raise wrong_type()
    size = scores.count(key) if key.kind == Kind.SORTED_SET else key.table.count
    start = min(query.offset, size)
    stop = size if query.limit < 0 else min(start + query.limit, size)
    if not query.keeps_order:
        elements = _sort_by_weight(db, _elements(key, 0, size), query)[start:stop]
    elif key.kind == Kind.SET:  # sets have no order to preserve
        elements = db.shared.view.work.sorted(_elements(key, 0, size), reverse=query.is_reverse)[start:stop]
    elif query.is_reverse:
        elements = list(_elements(key, size - stop, size - start))[::-1]
    else:
        elements = list(_elements(key, start, stop))
    if not query.gets:
        return elements
    db.shared.view.spend(len(elements) * len(query.gets) // _GETS_PER_STEP)
    getters = [_build_getter(db, pattern) for pattern in query.gets]
    return [get(element) for element in elements for get in paced(getters, 1)]


def _elements(key: Key, start: int, stop: int) -> Iterable[bytes]:
    """Return the elements with an index in `[start, stop)`, or all members of an unordered set."""
    if key.kind == Kind.LIST:
        return [element for _, element in slice_members(key, start, stop)]
    if key.kind == Kind.SORTED_SET:
        return [member for member, _ in scores.slice_by_rank(key, start, stop)]
    return [member for member, _ in key.table.items()]


def _sort_by_weight(db: Database, elements: Iterable[bytes], query: _Query) -> list[bytes]:
    get_weight = _build_getter(db, query.by)

    def alpha_key(element: bytes) -> tuple[bool, bytes]:
        weight = get_weight(element)
        work.spend(len(weight or b"") // _DIGITS_PER_US)
        return weight is not None, weight or b""

    def numeric_key(element: bytes) -> tuple[float, bytes]:
        weight = get_weight(element) or b"0"
        work.spend(len(weight) // _DIGITS_PER_US)
        # As in Redis, leading whitespace is allowed but trailing whitespace is not.
        score = scores.parse_score(weight.lstrip(), "ERR One or more scores can't be converted into double")
        return score, element

    work, sort_key = db.shared.view.work, alpha_key if query.is_alpha else numeric_key
    weighted = [(sort_key(element), element) for element in work.each(list(elements), 2)]
    return [element for _, element in work.sorted(weighted, itemgetter(0), query.is_reverse)]


def _build_getter(db: Database, pattern: bytes) -> Callable[[bytes], bytes | None]:
    """Return a function that resolves a BY or GET pattern for an element, giving None if there is no value.

    `#` is the element itself. Otherwise the element replaces the `*` to form the name of a string key, or of a hash if
    the pattern ends in `->field`.
    """
    if pattern == b"#":
        return lambda element: element
    prefix, star, suffix = pattern.partition(b"*")
    if not star:
        return lambda element: None
    hash_suffix, _, field = suffix.partition(b"->")

    def get_value(element: bytes) -> bytes | None:
        key = db.find(prefix + element + (hash_suffix if field else suffix))
        if key is None or key.kind != (Kind.HASH if field else Kind.STRING):
            return None
        return key.table.get(field) if field else key.value

    return get_value
