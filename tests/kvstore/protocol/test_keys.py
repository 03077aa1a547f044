from __future__ import annotations

import itertools
from datetime import UTC, date, datetime, timedelta, timezone
from typing import Any
from uuid import UUID

import pytest

from kvstore import Compare, Position, Put, Range, Relation, Target
from kvstore.protocol.keys import key_bytes, key_parts, parse_key, part_end, show_key
from kvstore.unstable import append_key

# Each list is in the expected sort order.
BYTES = [b"", b"\0", b"\0\0", b"\0\xff", b"\1", b"\1\1", b"\1\2", b"\2", b"'\"\\", b"\xfa", b"\xff"]
STRINGS = ["", "\0", "\x1b[2J", '"', "', 1)", "ada", "ada\0x", "ada/x", "é", "\u202e", "\uffff", "\U0001f600"]
INTEGERS = [-(2**256) + 1, -(2**64), -257, -256, -255, -1, 0, 1, 2, 10, 255, 256, 2**63, 2**256 - 1]
UUIDS = [UUID(int=number) for number in (0, 1, 2, 0x0102, 2**120, 2**128 - 1)]
PARTS: list[Any] = [*BYTES, *STRINGS, *UUIDS, *INTEGERS]
TUPLES = [key for first in PARTS for key in [(first,), (first, Position(7, 1)), *((first, part) for part in PARTS)]]


def test_encoding_preserves_order_and_round_trips() -> None:
    keys = list(map(key_bytes, TUPLES))
    assert keys == sorted(set(keys))
    assert list(map(key_parts, keys)) == TUPLES


def test_part_encoding_is_prefix_free() -> None:
    for first, second in itertools.permutations([key_bytes((part,)) for part in PARTS], 2):
        assert not first.startswith(second)


def test_part_end_finds_end_of_first_part() -> None:
    for part in PARTS:
        assert part_end(key_bytes((part, "next")), 0) == len(key_bytes((part,)))


def test_uuid_is_displayed_in_python_syntax() -> None:
    id = UUID("f81d4fae-7dec-11d0-a765-00a0c91e6bf6")
    assert show_key(key_bytes((id, 1))) == '(UUID("f81d4fae-7dec-11d0-a765-00a0c91e6bf6"), 1)'
    assert parse_key(repr((id, 1))) == key_bytes((id, 1))
    assert show_key(b"\xfa\xffshort\0") == r'b"\xfa\xffshort\x00"'
    with pytest.raises(ValueError, match="is not a key"):
        parse_key('(UUID("f81d"),)')


def test_encoding_is_stable() -> None:
    assert key_bytes((UUID(bytes=b"\0\1abcdefghijklmn"),)) == b"\xfa\xff\1\1\1\2abcdefghijklmn\0"
    assert key_bytes(("é\0", b"\1", 256, -1)) == b"\xfa\xc3\xa9\1\1\0\xf9\1\2\0\xfb\x82\1\0\xfb\x7f\xfe"
    assert append_key(("log",), 42, 1) == key_bytes(("log", Position(42, 1))) == b"\xfalog\x000000000000000000042-0001"


def test_displayed_key_is_printable_and_round_trips() -> None:
    letters = [b"\xfa", b"\xfb", b"\x81", b"\0", b"\1", b"(", b"b", b'"', b"'", b" ", b"\\"]
    raw = [b"".join(combination) for length in range(4) for combination in itertools.product(letters, repeat=length)]
    for key in [*raw, *map(key_bytes, TUPLES)]:
        text = show_key(key)
        assert text.isprintable()
        assert parse_key(text) == key
    assert [show_key(key_bytes(key)) for key in ("a/é", ("a", 1), b"\xff")] == ["a/é", '("a", 1)', 'b"\\xff"']


@pytest.mark.parametrize("text", ["(a)", "(1", "(1.5,)", "(True,)", "((1,),)", '("\\q",)', 'b"é"', "(" * 9999])
def test_parse_key_rejects_invalid_syntax(text: str) -> None:
    with pytest.raises(ValueError, match="is not a key"):
        parse_key(text)


@pytest.mark.parametrize("key", [1, None, ["a"], bytearray(1), (1.0,), (True,), (None,), (("a",),), Position(1)])
def test_unsupported_key_type_raises_type_error(key: Any) -> None:
    with pytest.raises(TypeError, match="must be str, bytes"):
        Put(key, b"")


@pytest.mark.parametrize(
    "key", [(1,) * 2000, "k" * 4097, (2**256,), "\ud800", ("\ud800",), (Position(1), 1), ("a", Position(-1))]
)
def test_unencodable_key_raises_value_error(key: Any) -> None:
    with pytest.raises(ValueError, match=r"key|Position"):
        Range(key, b"")


def test_operations_convert_arguments_to_bytes() -> None:
    assert Put(("a",), "é") == Put(b"\xfaa\0", b"\xc3\xa9")
    assert Compare("a", Target.VALUE, Relation.EQUAL, "x", "b") == Compare(
        b"a", Target.VALUE, Relation.EQUAL, b"x", b"b"
    )


def test_dates_and_datetimes_sort_in_time_and_read_back() -> None:
    tokyo = timezone(timedelta(hours=9))
    times = [datetime(999, 1, 1, tzinfo=UTC), datetime(2027, 1, 8, 8, tzinfo=tokyo), datetime(2027, 1, 8, tzinfo=UTC)]
    times.insert(2, date(2027, 1, 8))
    keys = [("at", part) for part in (*times, times[-1].replace(microsecond=1), date(2027, 1, 9))]
    encoded = [key_bytes(key) for key in keys]
    assert encoded == sorted(set(encoded))
    assert encoded[1] == b"\xfaat\0\xfa\xfe2027-01-07T23:00:00.000000+00:00\0"
    assert [key_parts(key) for key in encoded] == keys
    assert [parse_key(show_key(key)) for key in encoded] == encoded
    assert show_key(encoded[-1]) == '("at", date("2027-01-09"))'
    with pytest.raises(ValueError, match="without a time zone"):
        key_bytes((datetime(2027, 1, 8),))
