"""Tells whether two calls have the same arguments, without storing them, and across versions of a program.

A fingerprint has one hash for everything that is required, and one for each optional field, such as `0.lines[].gift`,
of all the values found there. Two calls match unless a hash that both have differs. A field with a generated default,
such as an id or the time, is left out, because parsing the same request again would change it.
"""

from __future__ import annotations

import dataclasses
import hashlib
from datetime import date
from functools import lru_cache
from typing import Any

import msgspec

Fingerprint = dict[str, bytes]

_HASH_BYTES = 8
_SCALARS = frozenset({str, int, float, bool, type(None)})


def take_fingerprint(salt: bytes, function_name: str, arguments: tuple[object, ...]) -> Fingerprint:
    """Raises `TypeError` if an argument is not data. `salt` hinders guessing a value from its hash."""
    required: list[object] = [function_name]
    columns = {"": required}
    try:
        for position, argument in enumerate(arguments):
            _collect(argument, str(position), required, columns)
        return {
            path: hashlib.blake2b(salt + _encode(values), digest_size=_HASH_BYTES).digest()
            for path, values in columns.items()
        }
    except TypeError as error:
        raise TypeError(f"with once, the arguments must be data that describes the request: {error}") from None


def have_same_arguments(first: Fingerprint, second: Fingerprint) -> bool:
    return all(second.get(path, digest) == digest for path, digest in first.items())


def _collect(value: Any, path: str, column: list[object], columns: dict[str, list[object]]) -> None:
    """Append `value` to `column`, except for its optional fields, which have columns of their own."""
    kind: Any = type(value)
    if kind in _SCALARS:
        column.append(value)
    elif isinstance(value, (list, tuple)):
        column.append({"length": len(value)})
        for part in value:
            _collect(part, f"{path}[]", column, columns)
    elif isinstance(value, dict):
        items = dict.items(value)  # the method of Flask's `MultiDict` omits repeated fields
        _collect(sorted(items, key=lambda item: _encode(item[0])), path, column, columns)
    elif (fields := _fields(kind)) is not None:
        required, optional = fields
        column.append({"fields": required})
        for name in required:
            _collect(getattr(value, name), f"{path}.{name}", column, columns)
        for name in optional:
            _collect(getattr(value, name), f"{path}.{name}", columns.setdefault(f"{path}.{name}", []), columns)
        # Among classes with the same fields, the name matters: `Deposit(amount)` is not `Withdrawal(amount)`.
        columns.setdefault(f"{path}({','.join(optional)})", []).append(kind.__name__)
    else:
        column.append(value)


@lru_cache(maxsize=256)
def _fields(kind: Any) -> tuple[list[str], list[str]] | None:
    """Return the required and the optional fields of a model, struct or dataclass, or None for any other type."""
    fields: list[tuple[str, bool, Any]]  # the name, whether it is required, and the factory of its default
    if hasattr(kind, "model_validate_json"):
        fields = [(name, field.is_required(), field.default_factory) for name, field in kind.model_fields.items()]
        fields.append(("model_extra", False, None))
    elif issubclass(kind, msgspec.Struct):
        fields = [(field.name, field.required, field.default_factory) for field in msgspec.structs.fields(kind)]
    elif dataclasses.is_dataclass(kind):
        fields = [
            (field.name, field.default is field.default_factory is dataclasses.MISSING, field.default_factory)
            for field in dataclasses.fields(kind)
        ]
    else:
        return None
    required = sorted(name for name, is_required, _ in fields if is_required)
    return required, sorted(name for name, is_required, factory in fields if not (is_required or _varies(factory)))


def _varies(factory: Any) -> bool:
    """Return whether a default factory generates values. The fields of a class are examined one by one instead."""
    if isinstance(factory, type) or not callable(factory):
        return False
    try:
        first = factory()
    except TypeError:  # Pydantic passes the other fields to a factory that has a parameter
        return False
    return isinstance(first, (date, float)) or bool(first != factory())  # a clock may not have advanced yet


def _convert(value: Any) -> object:
    """Convert the types that Pydantic adds, such as `HttpUrl`. It would itself serialise all secrets alike."""
    if hasattr(value, "get_secret_value"):
        return value.get_secret_value()
    if type(value).__module__.startswith(("pydantic", "ipaddress", "pathlib")):
        return str(value)
    raise TypeError(f"{type(value).__name__} is not supported")


_encode = msgspec.json.Encoder(enc_hook=_convert, order="deterministic").encode
