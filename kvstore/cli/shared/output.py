"""Terminal output and exit codes.

Keys, values and names are untrusted, because any client with write access can choose them. All output therefore has its
terminal control characters escaped, except for `write_bytes` and `binary_output`.
"""

from __future__ import annotations

import os
import re
import sys
import unicodedata
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, BinaryIO, Protocol

import click

from kvstore.protocol.text import escape_controls

_ZERO_WIDTH_CATEGORIES = ("Mn", "Me", "Cf")  # combining marks, variation selectors and joiners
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


def print_json(document: Any, *, compact: bool = False) -> None:
    import json

    _print(escape_json(json.dumps(document, ensure_ascii=False, indent=None if compact else 2)))


def escape_json(text: str) -> str:
    """Replace the terminal control characters in a JSON document with JSON escapes."""

    def escape(character: str) -> str:
        utf16 = character.encode("utf-16-be", "surrogatepass").hex()
        return re.sub("(.{4})", r"\\u\1", utf16)

    return escape_controls(text, keep="\n", escape=escape)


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
    import shutil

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
        if unicodedata.category(character) not in _ZERO_WIDTH_CATEGORIES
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
