"""Computes what an index must contain from a full scan of its records.

This shares no code with the store's encoding. It parses values with the standard library, and compares Python objects.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Sequence
from datetime import date, datetime
from decimal import Decimal
from itertools import pairwise
from typing import Any, NamedTuple
from uuid import UUID

from kvstore.protocol.model import FieldKind, IndexField, IndexSpec, Record
from tests.support.checkers.verdict import Inconsistent

# The JSON types that each kind of field accepts, and their conversion.
_KINDS: dict[FieldKind, tuple[tuple[type, ...], Callable[[Any], Any]]] = {
    FieldKind.TEXT: ((str,), str),
    FieldKind.NUMBER: ((int, Decimal, str), Decimal),
    FieldKind.BOOLEAN: ((bool,), bool),
    FieldKind.UUID: ((str,), UUID),
    FieldKind.DATE: ((str,), date.fromisoformat),
    FieldKind.AWARE_TIME: ((str,), datetime.fromisoformat),
    FieldKind.NAIVE_TIME: ((str,), datetime.fromisoformat),
}


class Row(NamedTuple):
    """A record, and the values of its indexed fields."""

    values: tuple[Any, ...]
    record: Record


def field_values(spec: IndexSpec, value: bytes) -> tuple[Any, ...] | None:
    """Return the indexed fields of a record's value, or None if it does not fit the index."""
    try:
        document = json.loads(value, parse_float=Decimal)
        return tuple(_field_value(field, document) for field in spec.fields) if isinstance(document, dict) else None
    except (ValueError, ArithmeticError):
        return None


def _field_value(field: IndexField, document: dict[str, Any]) -> Any:
    stored = document[field.name] if field.name in document else json.loads(field.default, parse_float=Decimal)
    if stored is None:
        return None
    types, convert = _KINDS[field.kind]
    if type(stored) not in types:
        raise ValueError(f"{stored!r} is not {field.kind.name}")
    value = convert(stored)
    if isinstance(value, datetime) and (value.tzinfo is None) != (field.kind is FieldKind.NAIVE_TIME):
        raise ValueError(f"{stored!r} is not {field.kind.name}")
    return value


def expected_rows(spec: IndexSpec, records: Iterable[Record]) -> list[Row]:
    """Return `records` in the order of a complete index. Raises `Inconsistent` if it should have rejected one."""
    rows = []
    for record in records:
        values = field_values(spec, record.value)
        if values is None:
            raise Inconsistent("index_misfit", f"{record} does not fit the complete index {spec}")
        rows.append(Row(values, record))
    rows.sort(key=lambda row: ([(value is not None, value) for value in row.values], row.record.key))
    for first, second in pairwise(rows):
        if spec.is_unique and first.values == second.values and None not in first.values:
            raise Inconsistent("index_duplicate", f"{first.record} and {second.record} both have {first.values}")
    return rows


def check_read(description: str, actual: Sequence[Record], expected: Sequence[Row]) -> None:
    """Raise `Inconsistent` unless a read through an index returned exactly the expected records, in their order."""
    records = [row.record for row in expected]
    if list(actual) != records:
        raise Inconsistent("index_differs", f"{description} returned {list(actual)}, but a scan gives {records}")


def check_entry_count(revision: int, actual: int, expected: int) -> None:
    """Raise `Inconsistent` unless the counts match. A read cannot reveal an entry whose record is gone."""
    if actual != expected:
        raise Inconsistent(
            "index_entries", f"at revision {revision} there are {actual} index entries, but there must be {expected}"
        )
