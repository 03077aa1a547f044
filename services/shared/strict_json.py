"""Parses untrusted JSON."""

from __future__ import annotations

import json
import re
from itertools import accumulate, pairwise
from typing import Final, TypeVar

import msgspec

T = TypeVar("T")

# Python's default recursion limit. Parsers obey it only up to 3.11, and from 3.14 on they may use the whole stack.
_DEPTH_MAX: Final = 1000
# The closing quote is optional, because retrying an unterminated string at each escaped quote takes quadratic time.
_STRING: Final = re.compile(rb'"(?:[^"\\]++|\\.)*+"?')
_NOT_BRACKETS: Final = bytes(byte for byte in range(256) if byte not in b"[]{}")
_TOO_DEEP: Final = "The JSON is nested too deeply"


def decode_strictly(decoder: msgspec.json.Decoder[T], raw: bytes) -> T:
    """Decode JSON, raising `msgspec.DecodeError` or its subclass `ValidationError` for any invalid input.

    Duplicate keys are rejected, because msgspec uses the last value while a proxy or reviewer might use the first.
    """
    if _is_too_deep(raw):
        raise msgspec.DecodeError(_TOO_DEEP)
    try:
        decoded = decoder.decode(raw)
        _duplicate_checker.raw_decode(raw.decode().lstrip())
    except RecursionError:
        raise msgspec.DecodeError(_TOO_DEEP) from None
    except msgspec.DecodeError:
        raise
    except ValueError as error:  # invalid UTF-8, or a number with thousands of digits
        raise msgspec.DecodeError(str(error)) from None
    return decoded


def _is_too_deep(raw: bytes) -> bool:
    if raw.count(b"[") + raw.count(b"{") <= _DEPTH_MAX:
        return False
    brackets = _STRING.sub(b"", raw).translate(None, _NOT_BRACKETS)
    depths = accumulate(1 if bracket in b"[{" else -1 for bracket in brackets)
    return max(depths, default=0) > _DEPTH_MAX


def _reject_duplicate_keys(members: list[tuple[str, object]]) -> None:
    if len(dict(members)) < len(members):
        names = sorted(name for name, _ in members)
        duplicate = next(name for name, next_name in pairwise(names) if name == next_name)
        raise msgspec.DecodeError(f"Duplicate object key {duplicate[:100]!a}")


_duplicate_checker: Final = json.JSONDecoder(object_pairs_hook=_reject_duplicate_keys)
