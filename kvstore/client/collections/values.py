"""JSON encoding for the values of a collection.

msgspec validates types only when decoding, and encodes `nan` as `null`. Each value is therefore round-tripped and
compared with the original before it is sent, which guarantees that reads return what was written.

Pydantic models are supported at any depth through msgspec's hooks. They are detected by duck typing, so Pydantic is
never imported.
"""

from __future__ import annotations

import dataclasses
import functools
import math
import reprlib
import sys
from collections.abc import Iterable
from datetime import datetime
from typing import Any, Generic, TypeVar, get_args

import msgspec
import msgspec.inspect

from kvstore.protocol.errors import RecordMismatch
from kvstore.protocol.keys import show_key
from kvstore.protocol.model import Record

T = TypeVar("T")

# msgspec errors may quote a megabyte-sized value. They are truncated in the middle, because the field path comes last.
_REASON_CHARACTERS_MAX = 300
_parse = msgspec.json.Decoder(float_hook=msgspec.Raw).decode  # a float could round an unknown number


def _is_model(value_type: object) -> bool:
    return hasattr(value_type, "model_validate_json")


def _dump_model(value: Any) -> msgspec.Raw:
    if not _is_model(type(value)):
        raise TypeError(f"Encoding objects of type {type(value).__name__} is unsupported")
    # Pydantic's warnings are redundant, because the round trip reports mistyped fields.
    return msgspec.Raw(value.model_dump_json(by_alias=True, round_trip=True, warnings=False).encode())


def _load_model(value_type: Any, data: object) -> object:
    if not _is_model(value_type):
        return data  # msgspec reports the mismatch
    return _parse_model(value_type, msgspec.json.encode(data))  # a strict model parses dates only from JSON


def _parse_model(value_type: Any, text: bytes) -> Any:
    try:
        return value_type.model_validate_json(text)
    except ValueError as error:
        if not hasattr(error, "errors"):
            raise
        first_error = error.errors()[0]  # Pydantic's own message spans several lines, and quotes the value
        raise ValueError(
            f"{'.'.join(map(str, (value_type.__name__, *first_error['loc'])))}: {first_error['msg']}"
        ) from error


def _check_defaults(value_type: object) -> None:
    """Raise `TypeError` if a dataclass in `value_type` uses `pydantic.Field`.

    msgspec decodes dataclasses itself, and would use the `Field` object as the value of a missing field.
    """
    if (pydantic_fields := sys.modules.get("pydantic.fields")) is None:
        return
    pending: list[object] = [msgspec.inspect.type_info(value_type)]
    seen = set()
    while pending:
        part = pending.pop()
        if isinstance(part, msgspec.inspect.Field) and isinstance(part.default, pydantic_fields.FieldInfo):
            raise TypeError(f"the field {part.name} uses pydantic.Field outside a model: use a BaseModel instead")
        if isinstance(part, tuple):
            pending += part
        elif isinstance(part, (msgspec.inspect.Type, msgspec.inspect.Field)) and id(part) not in seen:
            seen.add(id(part))  # types may be recursive
            pending += msgspec.structs.astuple(part)


_encode = msgspec.json.Encoder(enc_hook=_dump_model).encode


class ValueCodec(Generic[T]):
    def __init__(self, value_type: Any) -> None:
        self.kind = value_type
        self.name = value_type.__name__ if isinstance(value_type, type) else str(value_type).replace("typing.", "")
        self._is_typed = value_type not in (Any, object, dict, list) and Any not in get_args(value_type)
        self._is_model = _is_model(value_type)
        self._has_fields = value_type not in (Any, object, dict, list, str, int)
        self._decoder: msgspec.json.Decoder[T] = msgspec.json.Decoder(value_type, dec_hook=_load_model)
        self._decode = functools.partial(_parse_model, value_type) if self._is_model else self._decoder.decode
        _check_defaults(value_type)

    def encode(self, key: bytes, value: T) -> bytes:
        """Encode `value` as JSON, or raise `TypeError` or `ValueError`. `key` is only used in error messages."""
        try:
            encoded = _encode(value)
            difference = _find_difference(value, self._decoder.decode(encoded), is_typed=self._is_typed)
        except TypeError as error:
            raise TypeError(self._error_message(key, error)) from None
        except msgspec.ValidationError as error:
            # The cause may be a non-finite float, encoded as `null`. Comparing the value with itself finds it.
            if (difference := _find_difference(value, value, is_typed=True)) is None:
                raise TypeError(self._error_message(key, error)) from None
        except RecursionError:
            reason = "it exceeds the recursion limit, because it contains itself or is nested too deeply"
            raise ValueError(self._error_message(key, reason)) from None
        except (msgspec.MsgspecError, ValueError, ArithmeticError) as error:
            raise ValueError(self._error_message(key, error)) from None
        if difference is not None:
            path, original, decoded = difference
            if _is_not_finite(original):
                raise ValueError(self._error_message(key, f"`${path}` is {original}, which JSON cannot represent"))
            reason = f"`${path}` is {reprlib.repr(original)}, and would be read back as {reprlib.repr(decoded)}"
            raise (ValueError if type(original) is type(decoded) else TypeError)(self._error_message(key, reason))
        return encoded

    def decode(self, record: Record) -> T:
        try:
            return self._decode(record.value)
        except Exception as error:  # a `__post_init__` may raise anything
            raise RecordMismatch(
                f"the record {show_key(record.key)} does not match the type {self.name}: {_truncate(error)}; overwrite "
                "it, delete it, or change the type",
                key=record.key,
            ) from error

    def may_have_unknown_fields(self, stored: bytes, value: T) -> bool:
        """Return False if `value`, which was just decoded from `stored`, has all of its fields."""
        if not self._has_fields:
            return False
        try:
            if self._is_model:  # the same as `_encode`, without two layers of Python
                known = self.kind.__pydantic_serializer__.to_json(value, by_alias=True, round_trip=True, warnings=False)
            else:
                known = _encode(value)
            return known != stored and bool(_find_dropped_field(_parse(stored), _parse(known), with_nulls=True))
        except Exception:  # a serializer may raise anything, which must fail only a write
            return True

    def keep_unknown_fields(self, record: Record, encoded: bytes) -> tuple[bytes, frozenset[str]]:
        """Return `encoded` with the unknown fields of `record`, and the names of the top-level ones that are not null.

        A nested field is kept only if the top-level field around it is unchanged, because nothing says where else it
        belongs. Raises like `check_all_fields_known` if a field cannot be kept.
        """
        try:
            old = self.decode(record)
        except RecordMismatch:
            return encoded, frozenset()
        if not self.may_have_unknown_fields(record.value, old):
            return encoded, frozenset()
        stored, known, new = _parse(record.value), _parse(_encode(old)), _parse(encoded)
        if _encode(known) == _encode(new) and not isinstance(stored, dict):
            return record.value, frozenset()
        if all(isinstance(document, dict) for document in (stored, known, new)):
            unknown = {name: part for name, part in stored.items() if name not in known and name not in new}
            nested = {name for name in known if _find_dropped_field(stored.get(name), known[name], with_nulls=True)}
            unchanged = {name: stored[name] for name in nested if _encode(known[name]) == _encode(new.get(name))}
            merged = _encode(new | unknown | unchanged)
            changed = {name: stored[name] for name in nested - unchanged.keys()}
            if path := _find_dropped_field(changed, known):
                raise self._lost_field_error(record.key, path)
            if self._reads_alike(old, encoded, merged):
                return merged, frozenset(name for name, part in unknown.items() if part is not None)
        self.check_all_fields_known(record)
        return encoded, frozenset()

    def _reads_alike(self, old: T, encoded: bytes, merged: bytes) -> bool:
        """Return False if the kept fields belong to another class of a union, or override a field, as an alias can."""
        new = self._decoder.decode(encoded)
        old_root, new_root = (
            getattr(value, "root", value) if _is_model(type(value)) else value for value in (old, new)
        )
        try:
            difference = _find_difference(new, self._decoder.decode(merged), is_typed=True)
        except msgspec.ValidationError:
            return False
        return type(old_root) is type(new_root) and difference is None

    def check_all_fields_known(self, record: Record) -> None:
        """Raise `RecordMismatch` if decoding the record and writing it back would drop a field.

        Null fields are ignored, as are records that cannot be decoded at all, because reading those already raises.
        """
        try:
            reencoded = _encode(self.decode(record))
        except RecordMismatch:
            return
        if path := _find_dropped_field(_parse(record.value), _parse(reencoded)):
            raise self._lost_field_error(record.key, path)

    def _lost_field_error(self, key: bytes, path: str) -> RecordMismatch:
        return RecordMismatch(
            f"the record {show_key(key)} has the field `${_truncate(path)}`, which the type {self.name} would lose; "
            "add the field to the type, or delete the record before overwriting it",
            key=key,
        )

    def _error_message(self, key: bytes, reason: object) -> str:
        return f"the value for {show_key(key)} cannot be stored as {self.name}: {_truncate(reason)}"


def _truncate(reason: object) -> str:
    text = str(reason) or type(reason).__name__
    half = _REASON_CHARACTERS_MAX // 2
    return text if len(text) <= _REASON_CHARACTERS_MAX else f"{text[:half]}…{text[-half:]}"


def _find_difference(original: Any, decoded: Any, *, is_typed: bool) -> tuple[str, object, object] | None:
    """Return the path of the first difference and both values at that path, or None.

    `==` is not enough, because a class may compare only some of its fields. A type decides whether a sequence is a
    list or a plain tuple, so with `is_typed`, either may stand for the other.
    """
    value_type = type(original)
    parts: Iterable[tuple[object, Any, Any]]
    if value_type is str or value_type is int:  # fast path
        return None if original == decoded else ("", original, decoded)
    if value_type is datetime and original == decoded:
        return None
    if isinstance(original, (list, tuple)) and isinstance(decoded, (list, tuple)) and len(original) == len(decoded):
        is_named = hasattr(original, "_fields")
        is_tuple_lost = isinstance(original, tuple) and isinstance(decoded, list) and not is_typed
        if is_tuple_lost or (is_named and not isinstance(decoded, value_type)):
            return "", original, decoded
        path_format = "[{!r}]"
        parts = zip(range(len(original)), original, decoded, strict=True)
    elif isinstance(original, dict) and isinstance(decoded, dict) and original.keys() == decoded.keys():
        path_format, parts = "[{!r}]", ((name, part, decoded[name]) for name, part in original.items())
    elif isinstance(original, (set, frozenset)) and original == decoded:
        counterparts = {part: part for part in decoded}
        path_format = "[{!r}]"
        parts = ((part, part, counterparts[part]) for part in original)
    elif (fields := _fields(original)) is not None and (value_type is type(decoded) or original == decoded):
        decoded_fields = _fields(decoded) or {}
        if fields.keys() != decoded_fields.keys():  # a subclass that compares equal to its base class
            return "", original, decoded
        path_format, parts = ".{}", ((name, part, decoded_fields[name]) for name, part in fields.items())
    elif (
        isinstance(original, datetime) and isinstance(decoded, datetime) and original.isoformat() == decoded.isoformat()
    ):
        return None  # an ambiguous local time (DST fold) never compares equal across time zones
    else:
        return None if original == decoded and not _is_not_finite(original) else ("", original, decoded)
    for name, original_part, decoded_part in parts:
        if (difference := _find_difference(original_part, decoded_part, is_typed=is_typed)) is not None:
            return path_format.format(name) + difference[0], difference[1], difference[2]
    return None


def _find_dropped_field(stored: object, reencoded: object, *, with_nulls: bool = False) -> str:
    """Return the path of the first field in `stored` that `reencoded` lacks, or an empty string."""
    if isinstance(stored, dict) and isinstance(reencoded, dict):
        for name, part in stored.items():
            if name not in reencoded and (with_nulls or part is not None):
                return f".{name}"
            if part != (other := reencoded.get(name)) and (
                path := _find_dropped_field(part, other, with_nulls=with_nulls)
            ):
                return f".{name}{path}"
    elif isinstance(stored, list) and isinstance(reencoded, list):
        for index, part in enumerate(stored):
            if index >= len(reencoded):  # a field of an `array_like` struct, or an element that a set has merged
                if with_nulls or part is not None:
                    return f"[{index}]"
            elif path := _find_dropped_field(part, reencoded[index], with_nulls=with_nulls):
                # The order of a set varies between processes.
                return "" if _canonicalize(stored) == _canonicalize(reencoded) else f"[{index}]{path}"
    return ""


def _canonicalize(data: object) -> object:
    if isinstance(data, dict):
        return {name: _canonicalize(data[name]) for name in sorted(data)}
    return sorted(map(_canonicalize, data), key=_encode) if isinstance(data, list) else data


def _is_not_finite(value: object) -> bool:
    return isinstance(value, float) and not math.isfinite(value)


def _fields(value: Any) -> dict[str, object] | None:
    value_type: Any = type(value)
    if _is_model(value_type):
        # `getattr` would warn about a deprecated field, and fail on one that `model_construct` has left out.
        return {name: vars(value).get(name) for name in value_type.model_fields} | {"model_extra": value.model_extra}
    if isinstance(value, msgspec.Struct):
        return msgspec.structs.asdict(value)
    if dataclasses.is_dataclass(value):
        return {name: getattr(value, name) for name in _dataclass_field_names(value_type)}
    return None


@functools.lru_cache(maxsize=256)
def _dataclass_field_names(value_type: Any) -> tuple[str, ...]:
    return tuple(field.name for field in dataclasses.fields(value_type))
