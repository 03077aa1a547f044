"""JSON input parsing and result formatting for `kvstore txn`."""

from __future__ import annotations

import json
from typing import Any, Union, assert_never
from uuid import UUID

import click
import msgspec
from msgspec import Struct
from msgspec.structs import asdict

from kvstore.cli.shared.text import as_json, format_bytes, format_key, to_bytes, to_key
from kvstore.client.checks.arguments import resolve_lease
from kvstore.protocol import model


class Base64(Struct, forbid_unknown_fields=True):
    base64: str


class _Part(Struct, forbid_unknown_fields=True):
    """A tuple element of a type that JSON lacks."""

    base64: str | None = None
    uuid: UUID | None = None

    def __post_init__(self) -> None:
        if (self.base64 is None) == (self.uuid is None):
            raise ValueError('expected either "base64" or "uuid"')


Text = Union[str, Base64]
Key = Union[Text, list[Union[str, int, _Part]]]


class _Put(Struct, forbid_unknown_fields=True):
    key: Key
    value: Text
    ttl: float | None = None
    lease: int = 0
    prev: bool = False


class _Delete(Struct, forbid_unknown_fields=True):
    start: Key
    end: Key | None = None
    prev: bool = False


class _Range(Struct, forbid_unknown_fields=True):
    start: Key
    end: Key | None = None
    limit: int = 0
    revision: int = 0
    keys_only: bool = False
    count_only: bool = False
    reverse: bool = False


class _Add(Struct, forbid_unknown_fields=True):
    key: Key
    delta: int
    min: int | None = None
    max: int | None = None


class _Append(Struct, forbid_unknown_fields=True):
    prefix: Key
    value: Text
    ttl: float | None = None
    lease: int = 0


class _Compare(Struct, forbid_unknown_fields=True):
    key: Key
    target: str
    relation: str
    operand: int | str | Base64
    end: Key | None = None


class _Operation(Struct, forbid_unknown_fields=True):
    """One operation. Exactly one field is set."""

    put: _Put | None = None
    delete: _Delete | None = None
    range: _Range | None = None
    add: _Add | None = None
    append: _Append | None = None
    txn: _Txn | None = None


class _Txn(Struct, forbid_unknown_fields=True):
    compare: list[_Compare] = []
    success: list[_Operation] = []
    failure: list[_Operation] = []


_RELATIONS = {
    "==": model.Relation.EQUAL,
    "!=": model.Relation.NOT_EQUAL,
    "<": model.Relation.LESS,
    ">": model.Relation.GREATER,
}
_OPERATIONS: dict[str, type[model.Operation]] = {
    "put": model.Put,
    "delete": model.Delete,
    "range": model.Range,
    "add": model.Add,
    "append": model.Append,
}
_TARGETS = {target.name.lower(): target for target in model.Target}
_KEY_FIELDS = frozenset({"key", "start", "end", "prefix"})


def parse(data: bytes, encoding: str = "utf8") -> model.Txn:
    """Parse a transaction from JSON whose keys and values are in `encoding`. Raises `click.UsageError`."""
    try:
        text = data.decode("utf-8-sig")
        spec = msgspec.json.decode(text, type=_Txn)
        json.loads(text, object_pairs_hook=_reject_duplicate_fields)
        return _build_txn(spec, encoding)
    except UnicodeDecodeError:
        raise click.UsageError("the transaction is not UTF-8 text: save it as UTF-8") from None
    except (msgspec.DecodeError, RecursionError, ValueError, click.BadParameter) as error:
        raise click.UsageError(f"not a valid transaction: {error}") from None


def _reject_duplicate_fields(members: list[tuple[str, object]]) -> None:
    """Reject duplicate fields, because a second "compare" would silently replace the first."""
    if len(dict(members)) < len(members):
        raise msgspec.DecodeError("duplicate field in an object")


def _build_txn(spec: _Txn, encoding: str) -> model.Txn:
    return model.Txn(
        tuple(_build_compare(compare, encoding) for compare in spec.compare),
        tuple(_build_operation(operation, encoding) for operation in spec.success),
        tuple(_build_operation(operation, encoding) for operation in spec.failure),
    )


def _build_operation(spec: _Operation, encoding: str) -> model.Operation:
    set_fields = {field: value for field, value in asdict(spec).items() if value is not None}
    if len(set_fields) != 1:
        actual = " and ".join(set_fields) or "nothing"
        raise click.UsageError(f"expected exactly one of put, delete, range, add, append or txn; got {actual}")
    ((name, fields),) = set_fields.items()
    if isinstance(fields, _Txn):
        return _build_txn(fields, encoding)
    arguments = {field: _decode_field(field, value, encoding) for field, value in asdict(fields).items()}
    if "ttl" in arguments:
        arguments["lease"] = resolve_lease(arguments["lease"], arguments.pop("ttl"))
    return _OPERATIONS[name](**arguments)


def _build_compare(spec: _Compare, encoding: str) -> model.Compare:
    target = _TARGETS.get(spec.target)
    relation = _RELATIONS.get(spec.relation)
    if target is None:
        raise click.UsageError(f"unknown target {spec.target!r}; use one of {', '.join(_TARGETS)}")
    if relation is None:
        raise click.UsageError(f"unknown relation {spec.relation!r}; use one of {' '.join(_RELATIONS)}")
    key, operand, end = (_decode_field(field, getattr(spec, field), encoding) for field in ("key", "operand", "end"))
    return model.Compare(key, target, relation, operand, end)


def _decode_field(field: str, value: object, encoding: str) -> Any:
    """Decode a string like a command's argument, and any other value by its JSON type."""
    if isinstance(value, str):
        return to_key(value, encoding) if field in _KEY_FIELDS else to_bytes(value, encoding)
    return _decode_value(value)


def _decode_value(value: Any) -> Any:
    if isinstance(value, list):
        return tuple(map(_decode_value, value))
    if isinstance(value, _Part):
        return value.uuid if value.base64 is None else _decode_value(Base64(value.base64))
    return to_bytes(value.base64, "base64") if isinstance(value, Base64) else value


def result_json(result: model.OperationResult, encoding: str) -> dict[str, Any]:
    document = as_json(result, encoding)
    if isinstance(result, model.TxnResult):
        document["results"] = [result_json(part, encoding) for part in result.results]
    return {type(result).__name__.removesuffix("Result").lower(): document}


def result_lines(result: model.TxnResult, encoding: str, indent: str = "  ") -> list[str]:
    lines = []
    for part in result.results:
        if isinstance(part, model.TxnResult):
            lines.append(f"{indent}txn: {'succeeded' if part.succeeded else 'condition failed'}")
            lines.extend(result_lines(part, encoding, indent + "  "))
        elif isinstance(part, model.RangeResult):
            lines.append(f"{indent}range: {part.count}")
            lines.extend(
                f"{indent}  {format_key(record.key, encoding)} = {format_bytes(record.value, encoding)}"
                for record in part.records
            )
        elif isinstance(part, model.AddResult):
            lines.append(f"{indent}add: now {part.value}")
        elif isinstance(part, model.AppendResult):
            lines.append(f"{indent}append: {format_key(part.key, encoding)}")
        elif isinstance(part, model.DeleteResult):
            lines.append(f"{indent}delete: {part.deleted}")
        elif isinstance(part, model.PutResult):
            lines.append(f"{indent}put: done")
        else:
            assert_never(part)
    return lines
