"""Keys, values and records as text: in arguments, tables and JSON."""

from __future__ import annotations

import base64
import binascii
from collections.abc import Iterable
from typing import Any

import click
from msgspec import Struct
from msgspec.structs import asdict

from kvstore.cli.shared.output import print_table
from kvstore.protocol.keys import LITERAL_STARTS, parse_key, show_key
from kvstore.protocol.model import Record

_KEY_FIELDS = frozenset({"key", "keys", "prefix", "read", "write", "append"})


def to_bytes(text: str, encoding: str) -> bytes:
    if encoding == "utf8":
        return text.encode("utf-8", "surrogateescape")  # recovers the original command-line bytes
    try:
        return bytes.fromhex(text) if encoding == "hex" else base64.b64decode(text, validate=True)
    except (ValueError, binascii.Error) as error:
        raise click.BadParameter(f"{text!r} is not {encoding}: {error}") from None


def to_key(text: str, encoding: str) -> bytes:
    """Decode a key or prefix argument, which may be a tuple. Raises `click.BadParameter`."""
    try:
        return parse_key(text) if encoding == "utf8" else to_bytes(text, encoding)
    except ValueError as error:
        raise click.BadParameter(str(error)) from None


def format_key(key: bytes, encoding: str) -> str:
    """Format a key for display, in a form that `to_key` can parse."""
    return show_key(key) if encoding == "utf8" else to_text(key, encoding)[0]


def _key_to_text(key: bytes, encoding: str) -> tuple[str, str]:
    """Return `(text, encoding)` for a key in JSON, in a form that `to_key` can parse.

    With UTF-8, a key that plain text cannot express as an argument gets its display form, with the encoding `tuple` or
    `bytes`.
    """
    text, actual_encoding = to_text(key, encoding)
    if actual_encoding == encoding and not text.startswith(LITERAL_STARTS) and "\0" not in text:
        return text, encoding
    text = show_key(key)
    return text, "tuple" if text.startswith("(") else "bytes"


def to_text(data: bytes, encoding: str) -> tuple[str, str]:
    """Return `(text, encoding)` for machine-readable output, falling back to base64 for invalid UTF-8."""
    if encoding == "hex":
        return data.hex(), "hex"
    if encoding == "utf8":
        try:
            return data.decode(), "utf8"
        except UnicodeDecodeError:
            pass
    return base64.b64encode(data).decode(), "base64"


def format_bytes(data: bytes, encoding: str) -> str:
    r"""Format bytes for display, escaping invalid UTF-8 as \xff."""
    return data.decode("utf-8", "backslashreplace") if encoding == "utf8" else to_text(data, encoding)[0]


def as_json(data: object, encoding: str = "utf8", field: str = "") -> Any:
    """Convert `data` to JSON-compatible types. `field` is its name in the enclosing struct.

    A struct becomes a dict, in which each bytes field is accompanied by its encoding, as in `key` and `key_encoding`.
    """
    if isinstance(data, bytes):
        return (_key_to_text if field in _KEY_FIELDS else to_text)(data, encoding)[0]
    if isinstance(data, tuple):
        return [as_json(part, encoding, field) for part in data]
    if not isinstance(data, Struct):
        return data
    document = {}
    for name, value in asdict(data).items():
        if isinstance(value, bytes):
            convert = _key_to_text if name in _KEY_FIELDS else to_text
            document[name], document[f"{name}_encoding"] = convert(value, encoding)
        else:
            document[name] = as_json(value, encoding, name)
    return document


def print_records(records: Iterable[Record], encoding: str) -> None:
    print_table(
        ("key", "revision", "version", "value"),
        [
            (format_key(r.key, encoding), str(r.mod_revision), str(r.version), format_bytes(r.value, encoding))
            for r in records
        ],
    )
