"""Parses untrusted JSON."""

from __future__ import annotations

import json
from itertools import pairwise
from typing import Final, TypeVar

import msgspec

T = TypeVar("T")


def decode_strictly(decoder: msgspec.json.Decoder[T], raw: bytes) -> T:
    """Decode JSON, raising `msgspec.DecodeError` or its subclass `ValidationError` for any invalid input.

    Duplicate keys are rejected, because msgspec uses the last value while a proxy or reviewer might use the first.
    """
    try:
        decoded = decoder.decode(raw)
        _duplicate_checker.raw_decode(raw.decode().lstrip())
    except RecursionError:
        raise msgspec.DecodeError("The JSON is nested too deeply") from None
    except msgspec.DecodeError:
        raise
    except ValueError as error:  # invalid UTF-8, or a number with thousands of digits
        raise msgspec.DecodeError(str(error)) from None
    return decoded


def _reject_duplicate_keys(members: list[tuple[str, object]]) -> None:
    if len(dict(members)) < len(members):
        names = sorted(name for name, _ in members)
        duplicate = next(name for name, next_name in pairwise(names) if name == next_name)
        raise msgspec.DecodeError(f"Duplicate object key {duplicate[:100]!a}")


_duplicate_checker: Final = json.JSONDecoder(object_pairs_hook=_reject_duplicate_keys)
