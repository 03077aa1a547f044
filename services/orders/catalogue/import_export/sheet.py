"""Reads the CSV dialects of shops and spreadsheets, and prevents formula injection in exports.

Spreadsheets evaluate cells that start with `=`, `+`, `-` or `@`. Exports prefix such cells with an apostrophe, and
imports remove it.
"""

from __future__ import annotations

import codecs
import csv
import io
import re
import zlib
from collections.abc import Generator, Iterator
from contextlib import contextmanager
from itertools import chain
from typing import BinaryIO, Final, cast
from zipfile import ZIP_DEFLATED, ZIP_STORED, BadZipFile, ZipFile

from services.shared.problems import Problem

# Allows for descriptions with embedded images. A longer cell indicates a missing closing quote.
_CELL_CHARS_MAX: Final = 4 * 2**20
_ROW_CHARS_MAX: Final = 2 * _CELL_CHARS_MAX  # a row of tiny cells needs 25 times its size in memory
_UNPACKED_BYTES_MAX: Final = 2**30  # about a million typical rows; bounds the temporary file
_COLUMNS_MAX: Final = 5000  # WooCommerce plugins can add several hundred
_SAMPLE_BYTES: Final = 256 * 1024  # enough to tell encodings apart
_BYTE_ORDER_MARKS: Final = {codecs.BOM_UTF8: "utf-8-sig", codecs.BOM_UTF16_LE: "utf-16", codecs.BOM_UTF16_BE: "utf-16"}
# Chinese encodings are detected by counting the double-byte characters that fall in each one's most common ranges.
_DOUBLE_BYTE_RUN: Final = re.compile(rb"(?:[\x81-\xfe][\x40-\xfe]){2,}")
_COMMON_CHARS: Final = {
    "gb18030": re.compile(rb"[\xa1-\xa3\xb0-\xd7][\xa1-\xfe]"),
    "cp950": re.compile(rb"[\xa1-\xc6][\x40-\x7e\xa1-\xfe]"),
}
# Chinese spreadsheets also accept the full-width forms. A literal `[clear]` is escaped in the same way.
_FORMULA: Final = re.compile(r"\s*[=+\-@＝＋－＠]|['\t\r]|\s*\[(?i:clear)]\s*\Z")
CLEAR: Final = "[clear]"  # clears a field, whereas an empty cell leaves it unchanged
_EOF_SENTINEL: Final = "\ufdd0"  # a Unicode noncharacter, used as an end-of-file sentinel


def escape_formula(cell: str) -> str:
    return f"'{cell}" if _FORMULA.match(cell) else cell


def unescape_formula(cell: str) -> str:
    """Remove the apostrophe that escapes a formula or number. "'Tis the season" is left unchanged."""
    is_escaped = cell.startswith("'") and (_FORMULA.match(cell, 1) or cell[1:].replace(".", "").isdecimal())
    return cell[1:] if is_escaped else cell


@contextmanager
def open_csv(file: BinaryIO) -> Iterator[BinaryIO]:
    """Open the single CSV file in a ZIP archive, or yield a non-ZIP `file` as is. Raises `Problem` `invalid_file`."""
    file.seek(0)
    if file.read(4) != b"PK\x03\x04":
        file.seek(0)
        yield file
        return
    try:
        with ZipFile(file) as archive:
            # Skip macOS metadata files. Other compression methods could exhaust memory in a single read.
            files = [info for info in archive.infolist() if re.fullmatch(r"(?i)(?!__MACOSX/).*\.csv", info.filename)]
            if len(files) != 1 or files[0].compress_type not in (ZIP_STORED, ZIP_DEFLATED):
                raise Problem("invalid_file", "Save spreadsheets as CSV. A ZIP file must contain exactly one CSV file")
            if files[0].file_size > _UNPACKED_BYTES_MAX:
                raise Problem("invalid_file", f"The CSV file exceeds {_UNPACKED_BYTES_MAX >> 20} MiB. Split it up")
            with archive.open(files[0]) as member:
                yield cast(BinaryIO, member)
    except (BadZipFile, zlib.error, EOFError, RuntimeError, ValueError) as error:  # RuntimeError: it is encrypted
        raise Problem("invalid_file", "The ZIP file is damaged or encrypted. Create it again") from error


def detect_encoding(file: BinaryIO) -> str:
    """Return the likely encoding of a file: UTF-8, UTF-16, GB 18030 (with GBK), Big5, or Windows-1252."""
    file.seek(0)
    start = file.read(4)
    for mark, name in _BYTE_ORDER_MARKS.items():
        if start.startswith(mark):
            return name
    if b"\0" in start:
        return "utf-16-be" if start.index(b"\0") % 2 == 0 else "utf-16-le"
    file.seek(0)
    sample = bytearray()
    while len(sample) < _SAMPLE_BYTES and (line := file.readline(_SAMPLE_BYTES)):
        if not line.isascii():
            sample += line
    text = sample.decode(errors="replace")
    invalid_count = text.count("\ufffd")
    if invalid_count * 10 <= len(text) - len(text.encode("ascii", "ignore")):
        return "utf-8"
    pairs = [run[offset : offset + 2] for run in _DOUBLE_BYTE_RUN.findall(sample) for offset in range(0, len(run), 2)]
    scores = {name: sum(bool(pattern.match(pair)) for pair in pairs) for name, pattern in _COMMON_CHARS.items()}
    best = max(scores, key=scores.__getitem__)
    return best if scores[best] * 4 >= len(sample) - len(sample.decode("ascii", "ignore")) else "cp1252"


def read_rows(file: BinaryIO, encoding: str) -> Generator[list[str] | None, None, None]:
    """Yield the rows of a file, starting with the header.

    The last row is None if the file ends inside a quoted cell. Undecodable bytes become U+FFFD. Raises `Problem`
    `invalid_file`.
    """
    csv.field_size_limit(_CELL_CHARS_MAX)
    file.seek(0)
    text = io.TextIOWrapper(file, encoding, errors="replace", newline="")
    count = row_chars = 0

    def read_line() -> str:
        nonlocal row_chars
        line = text.readline(_CELL_CHARS_MAX)
        if (row_chars := row_chars + len(line)) > _ROW_CHARS_MAX:
            raise Problem("invalid_file", f"Row {count + 1} is too long. Check for a missing quotation mark")
        return line

    try:
        lines = iter(read_line, "")
        header = next((line for line in lines if line.strip() and not line.startswith("sep=")), "").lstrip("\ufeff")
        separator = max(",;\t|", key=re.sub(r'"[^"]*"', "", header).count)
        for count, row in enumerate(csv.reader(chain([header], lines, [_EOF_SENTINEL]), delimiter=separator), 1):
            row_chars = 0
            if len(row) > _COLUMNS_MAX:
                raise Problem("invalid_file", f"Row {count} has more than {_COLUMNS_MAX} columns. Delete unused ones")
            if row != [_EOF_SENTINEL]:
                yield None if row and row[-1].endswith(_EOF_SENTINEL) else row
    except csv.Error:
        raise Problem("invalid_file", f"A cell in row {count + 1} is too long. Check its quotation marks") from None
    finally:
        text.detach()
