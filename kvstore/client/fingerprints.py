"""Tells whether two calls have the same arguments, without storing them, and across versions of a program.

A fingerprint has one hash for everything that is required, and one for each optional field, such as `0.lines[].gift`,
of all the values found there. Two calls match unless a hash that both have differs.
"""

from __future__ import annotations

import dataclasses
import hashlib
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
        _collect(sorted(value.items(), key=lambda item: _encode(item[0])), path, column, columns)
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
    if hasattr(kind, "model_validate_json"):
        is_required = {name: field.is_required() for name, field in kind.model_fields.items()} | {"model_extra": False}
    elif issubclass(kind, msgspec.Struct):
        is_required = {field.name: field.required for field in msgspec.structs.fields(kind)}
    elif dataclasses.is_dataclass(kind):
        is_required = {
            field.name: field.default is field.default_factory is dataclasses.MISSING
            for field in dataclasses.fields(kind)
        }
    else:
        return None
    names = sorted(is_required)
    return [name for name in names if is_required[name]], [name for name in names if not is_required[name]]


def _convert(value: Any) -> object:
    """Convert the types that Pydantic adds, such as `HttpUrl`. It would itself serialise all secrets alike."""
    if hasattr(value, "get_secret_value"):
        return value.get_secret_value()
    if type(value).__module__.startswith(("pydantic", "ipaddress", "pathlib")):
        return str(value)
    raise TypeError(f"{type(value).__name__} is not supported")


_encode = msgspec.json.Encoder(enc_hook=_convert, order="deterministic").encode
