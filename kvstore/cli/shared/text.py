"""Argument decoding and terminal output.

Keys, values and names are untrusted, because any client with write access can choose them. All output therefore has its
terminal control characters escaped, except for `write_bytes` and `binary_output`.
"""

from __future__ import annotations

import base64
import binascii
import json
import os
import re
import shutil
import sys
import unicodedata
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, BinaryIO, Protocol

import click
from msgspec import Struct
from msgspec.structs import asdict

from kvstore.protocol.keys import LITERAL_STARTS, parse_key, show_key
from kvstore.protocol.model import Record

# Unicode categories to escape: control and format characters (Cc, Cf), including escape sequences and bidirectional
# overrides; line separators (Zl, Zp); and surrogates (Cs), which represent undecodable bytes. The two joiners are
# exempt, because Persian, Hindi and emoji need them.
_UNSAFE_CATEGORIES = frozenset({"Cc", "Cf", "Cs", "Zl", "Zp"})
_JOINERS = "\u200c\u200d"
_NOT_PRINTABLE_ASCII = re.compile(r"[^ -~]")
_KEY_FIELDS = frozenset({"key", "keys", "prefix", "read", "write", "append"})
_ERASE_LINE = "\r\x1b[K"
# The exit codes.
REFUSED = 1
UNAVAILABLE = 3
OUTCOME_UNKNOWN = 4
STARTUP = 5
INTERNAL = 70
INTERRUPTED = 130


class ProgressCallback(Protocol):
    def __call__(self, done: int, total: int, label: str = "") -> None:
        """Report progress. `total` is 0 if unknown, and `label` overrides the initial label."""


class OutputLost(click.ClickException):
    """The command succeeded, but its output could not be written."""

    exit_code = 7


class _Output:
    """Records a failed write to standard output, so that the command can finish and return an accurate exit code."""

    failure: OSError | None = None


def is_output_lost() -> bool:
    """Return whether a write to standard output has failed, so that a long-running command can stop."""
    return _Output.failure is not None


def check_output(*, needs_reader: bool = False, advice: str = "") -> None:
    """Raise `OutputLost` if a write to standard output has failed since the last call.

    A broken pipe, as in `kvstore range | head`, is ignored unless `needs_reader` is set.
    """
    failure, _Output.failure = _Output.failure, None
    if failure is not None and (needs_reader or not isinstance(failure, BrokenPipeError)):
        raise OutputLost(f"the command completed, but cannot write the output: {failure}. {advice}".strip())


def binary_output() -> BinaryIO:
    """Return standard output as a binary stream. The caller must handle write errors."""
    return sys.stdout.buffer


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


def escape_controls(text: str, keep: str = "") -> str:
    r"""Replace terminal control characters with escapes such as \x1b or \n, except for those in `keep`."""

    def escape(match: re.Match[str]) -> str:
        character = match[0]
        if character in keep or character in _JOINERS or unicodedata.category(character) not in _UNSAFE_CATEGORIES:
            return character
        return character.encode("unicode_escape").decode()

    if text.isprintable():
        return text
    return _NOT_PRINTABLE_ASCII.sub(escape, text)


def echo(text: str, *, prefix: str = "", err: bool = False, keep: str = "") -> None:
    """Print `prefix` verbatim, so that it can be styled, followed by `escape_controls(text, keep)`.

    Write errors are deferred until `check_output`.
    """
    _print(prefix + escape_controls(text, keep), err=err)


def write_bytes(data: bytes) -> None:
    _print(data, newline=False)


def _print(data: str | bytes, *, err: bool = False, newline: bool = True) -> None:
    if is_output_lost() and not err:
        return  # further output would hide that a part is missing
    try:
        click.echo(data, nl=newline, err=err, color=False if os.environ.get("NO_COLOR") else None)
    except OSError as error:
        if not err:  # there is nowhere to report a failure of standard error
            _Output.failure = error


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


def print_json(document: Any, *, compact: bool = False) -> None:
    _print(escape_json(json.dumps(document, ensure_ascii=False, indent=None if compact else 2)))


def escape_json(text: str) -> str:
    """Replace the terminal control characters in a JSON document with JSON escapes."""

    def escape(match: re.Match[str]) -> str:
        character = match[0]
        if character == "\n" or escape_controls(character) == character:
            return character
        utf16 = character.encode("utf-16-be", "surrogatepass").hex()
        return re.sub("(.{4})", r"\\u\1", utf16)

    return text if text.isprintable() else _NOT_PRINTABLE_ASCII.sub(escape, text)


def print_result(output: str, document: Any, *lines: str) -> None:
    if output == "json":
        print_json(document)
    else:
        for line in lines:
            echo(line)


def print_table(columns: Sequence[str], rows: Iterable[Sequence[str]]) -> None:
    """Print a table, or one cell per line if the terminal is too narrow, so that addresses never wrap.

    The last column is free text, which is not padded and may wrap. It is omitted if it is empty and does not fit.
    """
    cells = [[escape_controls(cell) for cell in row] for row in rows]
    widths = [max(map(_display_width, column)) for column in zip(columns, *cells, strict=True)]
    required_width = sum(width + 2 for width in widths[:-1]) + len(columns[-1])
    available_width = shutil.get_terminal_size().columns if sys.stdout.isatty() else required_width
    if required_width > available_width and cells and not any(row[-1] for row in cells):
        required_width -= len(columns[-1]) + 2
        columns = (*columns[:-1], "")
    if required_width > available_width:
        name_width = max(map(len, columns))
        blocks = (
            "\n".join(_pad(name, name_width) + cell for name, cell in zip(columns, row, strict=True) if cell)
            for row in cells
        )
        _print("\n\n".join(blocks))
        return
    lines = ("".join(map(_pad, row[:-1], widths)) + row[-1] for row in (list(columns), *cells))
    _print("\n".join(line.rstrip() for line in lines))


def _pad(text: str, width: int) -> str:
    return text + " " * (width - _display_width(text) + 2)


def _display_width(text: str) -> int:
    """Return the width of a string in terminal columns."""
    if text.isascii():
        return len(text)
    return sum(
        2 if unicodedata.east_asian_width(character) in "WF" else 1
        for character in text
        if character not in _JOINERS and not unicodedata.combining(character)
    )


def print_records(records: Iterable[Record], encoding: str) -> None:
    print_table(
        ("key", "revision", "version", "value"),
        [
            (format_key(r.key, encoding), str(r.mod_revision), str(r.version), format_bytes(r.value, encoding))
            for r in records
        ],
    )


@contextmanager
def progress(label: str) -> Iterator[ProgressCallback]:
    """Show a transient progress line on standard error, if it is a terminal."""

    def report(done: int, total: int, label: str = label) -> None:
        if sys.stderr.isatty():
            suffix = f" of {total:,}" if total else ""
            click.echo(f"{_ERASE_LINE}{escape_controls(label)}: {done:,}{suffix}", err=True, nl=False)

    if sys.stderr.isatty():
        click.echo(f"{escape_controls(label)} …", err=True, nl=False)
    try:
        yield report
    finally:
        if sys.stderr.isatty():
            click.echo(_ERASE_LINE, err=True, nl=False)
