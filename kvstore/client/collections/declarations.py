"""`Index` and `Unique`, and the definitions that they stand for on a type.

The store reads a field from the stored JSON, and a program reads it through its type. A declaration is rejected if the
two could disagree.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

import msgspec
from msgspec import inspect

from kvstore.protocol.errors import Refused
from kvstore.protocol.indexes import StoredIndex
from kvstore.protocol.limits import check_mutation
from kvstore.protocol.model import FieldKind, IndexField, IndexSpec, SetIndex

_KINDS: dict[type, FieldKind] = {
    inspect.StrType: FieldKind.TEXT,
    inspect.IntType: FieldKind.NUMBER,
    inspect.DecimalType: FieldKind.NUMBER,
    inspect.BoolType: FieldKind.BOOLEAN,
    inspect.UUIDType: FieldKind.UUID,
    inspect.DateType: FieldKind.DATE,
}
# By the `type` of a Pydantic core schema.
_MODEL_KINDS = {
    "str": FieldKind.TEXT,
    "int": FieldKind.NUMBER,
    "decimal": FieldKind.NUMBER,
    "bool": FieldKind.BOOLEAN,
    "uuid": FieldKind.UUID,
    "date": FieldKind.DATE,
}
_TRANSPARENT_SCHEMAS = {"definitions", "model", "default", "nullable"}
_VALUE_KINDS = {str: FieldKind.TEXT, int: FieldKind.NUMBER, bool: FieldKind.BOOLEAN}
_HOOKS = ("__post_init__", "__attrs_post_init__", "__pydantic_validator__")
_TEXT_CONVERSIONS = ("to_lower", "to_upper", "strip_whitespace")


class Index:
    """Orders a collection by one or more of its fields, and then by key. None sorts first.

        transfers = kv.collection("transfers", Transfer, indexes={"statement": Index("account", "at")})

    A field is text, an integer, a boolean, an enum, a `UUID`, a `date`, a `datetime` or a `Decimal`, and may be None. A
    `datetime` must have a time zone, unless its type says that it has none.

    The index sees the stored JSON. A type with a validator or `__post_init__` that could change the field is therefore
    rejected, unless `as_stored` confirms that every writer stores the final value. A value for `get` or `prefix`
    passes the field's own validators in a Pydantic model, without the other fields. Bounds are compared as they are.
    """

    _is_unique = False

    def __init__(self, field: str, *fields: str, as_stored: bool = False) -> None:
        self._fields = (field, *fields)
        self._as_stored = as_stored

    def _declare(self, prefix: bytes, index_name: str, value_type: Any) -> DeclaredIndex:
        """Return the index for a collection of `value_type`. Raises `TypeError` or `ValueError`."""
        describe = _describe_model_field if hasattr(value_type, "model_fields") else _describe_field
        fields = []
        validators = []
        for name in self._fields:
            field = describe(value_type, name)
            if len(field.kinds) != 1 or (kind := field.kinds.pop()) is None:
                raise TypeError(
                    f"the field {name!r} cannot be indexed: its type must be one of str, int, bool, an enum, UUID, "
                    "date, datetime and Decimal, with or without None"
                )
            if field.may_change and not self._as_stored:
                raise TypeError(
                    f"a validator, __post_init__ or a second name may change the field {name!r} when it is read, but "
                    "an index sees only the stored JSON. If every writer stores the final value as "
                    f"{field.stored_name!r}, as this type does, pass as_stored=True"
                )
            default = b"" if field.default is msgspec.NODEFAULT else msgspec.json.encode(field.default)
            fields.append(IndexField(field.stored_name, kind, default))
            validators.append(field.validate)
        spec = IndexSpec(tuple(fields), self._is_unique)
        try:
            check_mutation(SetIndex(prefix, index_name, spec), 0)
        except Refused as error:
            raise ValueError(error.message) from None
        index = DeclaredIndex(prefix, index_name, spec)
        index.validators = validators
        return index


class Unique(Index):
    """An `Index` that rejects a second record with the same values, unless one of them is None.

    Such a write raises `NotUnique`, whichever program makes it.
    """

    _is_unique = True


class DeclaredIndex(StoredIndex):
    """An index with a function for each field that converts a value as the type does, or None if it does not."""

    validators: list[Callable[[object], object] | None]


class _Field(NamedTuple):
    stored_name: str
    kinds: set[FieldKind | None]
    default: object
    may_change: bool
    validate: Callable[[object], object] | None = None


def _describe_field(value_type: Any, name: str) -> _Field:
    info = inspect.type_info(value_type)
    is_object = isinstance(info, (inspect.DataclassType, inspect.TypedDictType, inspect.StructType))
    if not is_object or getattr(info, "array_like", False):
        raise TypeError("an index needs a collection of a dataclass, a Pydantic model, a TypedDict or a msgspec struct")
    fields = {field.name: field for field in getattr(info, "fields", ())}
    _check_exists(value_type, name, fields)
    field = fields[name]
    kinds: set[FieldKind | None] = set()
    may_change = any(hasattr(value_type, hook) for hook in _HOOKS)
    for member in _members(field.type):
        if isinstance(member, inspect.DateTimeType):
            kinds.add(FieldKind.NAIVE_TIME if member.tz is False else FieldKind.AWARE_TIME)
        elif isinstance(member, inspect.EnumType):
            kinds |= _value_kinds(list(member.cls))
            may_change |= _has_aliases(member.cls)
        elif isinstance(member, inspect.LiteralType):
            kinds |= _value_kinds(member.values)
        elif not isinstance(member, inspect.NoneType):
            kinds.add(_KINDS.get(type(member)))
    is_optional = not field.required and field.default is field.default_factory is msgspec.NODEFAULT
    return _Field(field.encode_name, kinds, None if is_optional else field.default, may_change)


def _members(info: inspect.Type) -> list[inspect.Type]:
    if isinstance(info, inspect.UnionType):
        return [member for part in info.types for member in _members(part)]
    return _members(info.type) if isinstance(info, inspect.Metadata) else [info]


def _describe_model_field(model: Any, name: str) -> _Field:
    """Describe a field from the model's core schema, in which each validator wraps what it validates."""
    _check_exists(model, name, model.model_fields)
    info = model.model_fields[name]
    root = model.__pydantic_core_schema__
    definitions = {part["ref"]: part for part in root.get("definitions", ())}
    config = model.model_config
    stored_name = info.serialization_alias or name
    has_default = not info.is_required() and info.default_factory is None
    # The index would take a field that is stored under another of its names for a missing one.
    has_other_names = (info.validation_alias or name) != stored_name or (
        stored_name != name and (config.get("populate_by_name") or config.get("validate_by_name"))
    )
    may_change = bool(has_default and has_other_names)
    schema = root
    field_schema = core_config = None
    while True:
        core_config = core_config or schema.get("config")
        may_change |= bool(schema.get("post_init") or schema.get("custom_init"))
        if schema["type"] == "definition-ref":
            schema = definitions[schema["schema_ref"]]
        elif schema["type"] == "model-fields" and field_schema is None:
            schema = field_schema = schema["fields"][name]["schema"]
        elif inner := schema.get("schema") or schema.get("json_schema") or schema.get("lax_schema"):
            may_change |= schema["type"] not in _TRANSPARENT_SCHEMAS
            schema = inner
        else:
            break
    kinds = {_MODEL_KINDS.get(schema["type"])}
    if schema["type"] == "datetime":
        kinds = {FieldKind.NAIVE_TIME if schema.get("tz_constraint") == "naive" else FieldKind.AWARE_TIME}
    elif schema["type"] in ("enum", "literal"):
        kinds = _value_kinds(schema.get("members") or schema["expected"])
        may_change |= "cls" in schema and _has_aliases(schema["cls"])
    elif schema["type"] == "str":
        may_change |= any(schema.get(option) or config.get(f"str_{option}") for option in _TEXT_CONVERSIONS)
    validate = None
    if may_change and field_schema is not None:
        standalone = {"type": "definitions", "schema": field_schema, "definitions": list(definitions.values())}
        validate = sys.modules["pydantic_core"].SchemaValidator(standalone, core_config).validate_python
    return _Field(stored_name, kinds, info.default if has_default else msgspec.NODEFAULT, may_change, validate)


def _value_kinds(values: Any) -> set[FieldKind | None]:
    """Return the kinds of a literal's values or an enum's members."""
    return {_VALUE_KINDS.get(type(getattr(value, "value", value))) for value in values if value is not None}


def _has_aliases(enum: Any) -> bool:
    """Return whether an enum may read several stored values as one member."""
    return bool(enum._missing_.__module__ != "enum")


def _check_exists(value_type: Any, name: str, names: Iterable[str]) -> None:
    if not isinstance(name, str) or name not in names:
        type_name = getattr(value_type, "__name__", value_type)
        raise TypeError(f"{type_name} has no field {name!r} to index, only {', '.join(names)}")
