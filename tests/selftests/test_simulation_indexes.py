"""Tests that each check of an index can fail."""

from __future__ import annotations

import pytest

from kvstore.protocol.model import FieldKind, IndexField, IndexSpec, Record
from tests.support.checkers.indexes import check_entry_count, check_read, expected_rows
from tests.support.checkers.verdict import Inconsistent

UNIQUE_NUMBER = IndexSpec((IndexField("n", FieldKind.NUMBER, b"null"),), True)


def records(*values: bytes) -> list[Record]:
    return [Record(b"%d" % number, value, 1, 1, 1) for number, value in enumerate(values)]


def test_orders_by_value_and_then_by_key() -> None:
    rows = expected_rows(UNIQUE_NUMBER, records(b'{"n":10}', b"{}", b'{"n":"9.5"}', b'{"n":null}', b'{"n":-1}'))
    assert [row.record.key for row in rows] == [b"1", b"3", b"4", b"2", b"0"]


def test_detects_duplicate() -> None:
    with pytest.raises(Inconsistent, match="index_duplicate"):
        expected_rows(UNIQUE_NUMBER, records(b'{"n":1}', b'{"n":2}', b'{"n":1.0}'))


@pytest.mark.parametrize("value", [b"\x96\x01", b"[]", b'{"n":true}', b'{"n":"x"}'])
def test_detects_record_that_does_not_fit(value: bytes) -> None:
    with pytest.raises(Inconsistent, match="index_misfit"):
        expected_rows(UNIQUE_NUMBER, records(value))


@pytest.mark.parametrize("positions", [[0], [1, 0], [0, 1, 1]])
def test_detects_missing_misplaced_or_repeated_record(positions: list[int]) -> None:
    stored = records(b'{"n":1}', b'{"n":2}')
    with pytest.raises(Inconsistent, match="index_differs"):
        check_read("a read", [stored[position] for position in positions], expected_rows(UNIQUE_NUMBER, stored))


def test_detects_stray_entry() -> None:
    with pytest.raises(Inconsistent, match="index_entries"):
        check_entry_count(7, actual=3, expected=2)
