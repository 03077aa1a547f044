"""Decodes records that a client may have forged, with the same outcome in every interpreter.

Python's limits on recursion and on the digits of an integer vary with its version and settings, so decoding must never
reach them. msgspec recurses without a bound only when it skips a value. Stored structs therefore set
`forbid_unknown_fields` and contain no `Raw`, which limits a record to the depth of its type.

Entries from before cluster version 15 are applied without these bounds, so that a replay gives the original results.
"""

from __future__ import annotations

from collections.abc import Callable
from contextvars import ContextVar
from types import UnionType
from typing import Any, TypeVar, Union, get_args

import msgspec
from msgspec import Struct

from kvstore.redis.protocol.numbers import INTEGER_BYTES_MAX

_Record = TypeVar("_Record", bound=Struct)

IS_STRICT = ContextVar("is_strict", default=True)
"""False while commands are applied before version 15. Reads that run during a pause have their own context."""


def build_decoder(kind: type[_Record], lenient_kind: type[Struct] | None = None) -> Callable[[bytes], _Record]:
    """Return a function that decodes a `kind`, or raises `msgspec.DecodeError`.

    Before version 15, it falls back to `lenient_kind`, which defaults to `kind` with unknown fields allowed.
    """
    decode_strictly = msgspec.msgpack.Decoder(kind).decode
    fallback: Any = lenient_kind or _allow_unknown_fields(kind)
    decode_leniently: Callable[[bytes], _Record] = msgspec.msgpack.Decoder(fallback).decode

    def decode(record: bytes) -> _Record:
        try:
            return decode_strictly(record)
        except msgspec.DecodeError:
            if IS_STRICT.get():
                raise
        return decode_leniently(record)

    return decode


def decode_int(text: bytes) -> int:
    """Return the number in a record or in an internal command's argument. Raises `ValueError`."""
    if len(text) > INTEGER_BYTES_MAX and IS_STRICT.get():
        raise ValueError(f"a number of {len(text)} bytes is too long")
    return int(text)


def _allow_unknown_fields(kind: Any) -> Any:
    """Return the type with each struct in it replaced by a subclass that skips unknown fields."""
    if isinstance(kind, UnionType):
        return Union[tuple(map(_allow_unknown_fields, get_args(kind)))]
    if not (isinstance(kind, type) and issubclass(kind, Struct)):
        return kind
    assert kind.__struct_config__.forbid_unknown_fields, f"{kind.__name__} must forbid unknown fields"
    fields = []
    for field in msgspec.structs.fields(kind):
        default = msgspec.field(default=field.default, default_factory=field.default_factory)  # type: ignore[call-overload]
        fields.append((field.name, _allow_unknown_fields(field.type), default))
    return msgspec.defstruct(kind.__name__, fields, bases=(kind,), forbid_unknown_fields=False)
