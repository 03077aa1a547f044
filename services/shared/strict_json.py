"""Parses untrusted JSON."""

from __future__ import annotations

import json
from itertools import pairwise
from typing import Final, TypeVar

import msgspec

T = TypeVar("T")


def decode_strictly(decoder: msgspec.json.Decoder[T], raw: bytes) -> T:
    """Decode JSON. Raises `msgspec.DecodeError` for all that is wrong with it, or its subclass `ValidationError`.

    An object must not have the same name twice. msgspec would take the last value, and a proxy or a person who checks
    the text may take the first."""
    try:
        decoded = decoder.decode(raw)
        _names_checker.raw_decode(raw.decode().lstrip())
    except RecursionError:
        raise msgspec.DecodeError("The JSON is nested too deeply") from None
    except msgspec.DecodeError:
        raise
    except ValueError as error:  # it is not UTF-8, or a number has thousands of digits
        raise msgspec.DecodeError(str(error)) from None
    return decoded


def _check_names(members: list[tuple[str, object]]) -> None:
    if len(dict(members)) < len(members):
        names = sorted(name for name, _ in members)
        twice = next(name for name, following in pairwise(names) if name == following)
        raise msgspec.DecodeError(f"An object has the name {twice[:100]!a} twice: send each name once")


_names_checker: Final = json.JSONDecoder(object_pairs_hook=_check_names)
