"""Tells whether two calls have the same arguments, without storing them, and across versions of a program.

A fingerprint has a hash for each field, such as `0.lines[].product`, of all the values found there. Two calls match
unless a field that both have differs. An object's own hash covers the names of its required fields, so only optional
ones can be added or removed.
"""

from __future__ import annotations

import dataclasses
import hashlib
from collections import defaultdict
from functools import lru_cache
from typing import Any

import msgspec

Fingerprint = dict[str, bytes]

_HASH_BYTES = 8
_SCALARS = frozenset({str, int, float, bool, type(None)})


def take_fingerprint(salt: bytes, function_name: str, arguments: tuple[object, ...]) -> Fingerprint:
    """Raises `TypeError` if an argument is not data. `salt` hinders guessing a value from its hash."""
    columns: dict[str, list[object]] = defaultdict(list, {"": [function_name, len(arguments)]})
    try:
        for position, argument in enumerate(arguments):
            _collect(argument, str(position), columns)
        return {
            path: hashlib.blake2b(salt + _encode(values), digest_size=_HASH_BYTES).digest()
            for path, values in columns.items()
        }
    except TypeError as error:
        raise TypeError(f"with once, the arguments must be data that describes the request: {error}") from None


def have_same_arguments(first: Fingerprint, second: Fingerprint) -> bool:
    return all(second.get(path, digest) == digest for path, digest in first.items())


def _collect(value: Any, path: str, columns: dict[str, list[object]]) -> None:
    kind: Any = type(value)
    if kind in _SCALARS:
        columns[path].append(value)
    elif isinstance(value, (list, tuple)):
        columns[path].append([len(value)])
        for part in value:
            _collect(part, f"{path}[]", columns)
    elif isinstance(value, dict):
        _collect(sorted(value.items(), key=lambda item: _encode(item[0])), path, columns)
    elif (fields := _fields(kind)) is not None:
        columns[path].append({"required": sorted([name for name, is_required in fields.items() if is_required])})
        columns[f"{path}({','.join(fields)})"].append(kind.__name__)  # `Deposit(amount)` is not `Withdrawal(amount)`
        for name in fields:
            _collect(getattr(value, name), f"{path}.{name}", columns)
    else:
        columns[path].append(value)


@lru_cache(maxsize=256)
def _fields(kind: Any) -> dict[str, bool] | None:
    """Return whether each field of a model, struct or dataclass is required, or None for any other type."""
    if hasattr(kind, "model_validate_json"):
        return {name: field.is_required() for name, field in kind.model_fields.items()} | {"model_extra": False}
    if issubclass(kind, msgspec.Struct):
        return {field.name: field.required for field in msgspec.structs.fields(kind)}
    if dataclasses.is_dataclass(kind):
        missing = dataclasses.MISSING
        return {field.name: field.default is field.default_factory is missing for field in dataclasses.fields(kind)}
    return None


def _convert(value: Any) -> object:
    """Convert the types that Pydantic adds, such as `HttpUrl`. It would itself serialise all secrets alike."""
    if hasattr(value, "get_secret_value"):
        return value.get_secret_value()
    if type(value).__module__.startswith(("pydantic", "ipaddress", "pathlib")):
        return str(value)
    raise TypeError(f"{type(value).__name__} is not supported")


_encode = msgspec.json.Encoder(enc_hook=_convert, order="deterministic").encode
