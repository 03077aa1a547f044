"""The shop's CSV reader and writer.

The reader accepts the encodings and dialects of shops, carriers and spreadsheets. The writer prevents CSV injection:
spreadsheets evaluate cells that start with `=`, `+`, `-` or `@`, so it inserts an apostrophe, which `unescape` removes.
"""

from __future__ import annotations

import codecs
import csv
import io
import re
import unicodedata
import zlib
from collections.abc import Generator, Iterable, Iterator
from contextlib import contextmanager
from itertools import chain
from typing import BinaryIO, Final, cast
from zipfile import ZIP_DEFLATED, ZIP_STORED, BadZipFile, ZipFile

from services.shared.problems import Problem

BYTE_ORDER_MARK: Final = codecs.BOM_UTF8  # Excel misreads UTF-8 without it
# Allows for descriptions with embedded images. A longer cell indicates a missing closing quote.
_CELL_CHARS_MAX: Final = 4 * 2**20
_ROW_CHARS_MAX: Final = 2 * _CELL_CHARS_MAX  # a row of tiny cells needs 25 times its size in memory
_UNPACKED_BYTES_MAX: Final = 2**30  # about a million typical rows; bounds the temporary file
_COLUMNS_MAX: Final = 5000  # WooCommerce plugins can add several hundred
_TITLE_LINES_MAX: Final = 5  # a carrier's report may start with a title, an account, a date and blank lines
_SAMPLE_BYTES: Final = 256 * 1024  # enough to tell encodings apart
_BYTE_ORDER_MARKS: Final = {codecs.BOM_UTF8: "utf-8-sig", codecs.BOM_UTF16_LE: "utf-16", codecs.BOM_UTF16_BE: "utf-16"}
# Chinese encodings are detected by counting the double-byte characters that fall in each one's most common ranges.
_DOUBLE_BYTE_RUN: Final = re.compile(rb"(?:[\x81-\xfe][\x40-\xfe]){2,}")
_COMMON_CHARS: Final = {
    "gb18030": re.compile(rb"[\xa1-\xa3\xb0-\xd7][\xa1-\xfe]"),
    "cp950": re.compile(rb"[\xa1-\xc6][\x40-\x7e\xa1-\xfe]"),
}
# Chinese spreadsheets also accept the full-width forms. Skipping apostrophes makes the escaping reversible.
_FORMULA: Final = r"""(?=(?:['"]|[^\S\t\r\n])*+[-+=@\uff0d\uff0b\uff1d\uff20])"""
# Locales that use semicolon separators, such as German, start a new cell after each one, despite the quotes.
_CELL_START: Final = r"(?:\A|(?<=[;\t\r\n]))"
_UNESCAPED_FORMULA: Final = re.compile(_CELL_START + _FORMULA)
_ESCAPED_FORMULA: Final = re.compile(f"{_CELL_START}'{_FORMULA}")
_EOF_SENTINEL: Final = "\ufdd0"  # a Unicode noncharacter, used as an end-of-file sentinel


class Number(str):
    """A cell with a number that the shop has formatted. Its minus sign is not escaped."""

    __slots__ = ()


class Text(str):
    """A cell that always gets a leading apostrophe, for example so that spreadsheets keep its leading zeros."""

    __slots__ = ()


def encode_rows(rows: Iterable[Iterable[str]], *, quote_all: bool = True) -> bytes:
    """Encode rows as CSV (RFC 4180) in UTF-8, with formulas escaped.

    A row with a semicolon or tab is quoted even without `quote_all`, because some spreadsheets split on those.
    """
    text = io.StringIO()
    plain_writer = csv.writer(text)
    quoting_writer = csv.writer(text, quoting=csv.QUOTE_ALL)
    for row in rows:
        cells = [_escape(cell) for cell in row]
        needs_quotes = quote_all or re.search(r"[;\t]", "".join(cells))
        (quoting_writer if needs_quotes else plain_writer).writerow(cells)
    return text.getvalue().encode()


def _escape(cell: str) -> str:
    if not cell or isinstance(cell, Number):
        return cell
    prefix = "'" if isinstance(cell, Text) and not _UNESCAPED_FORMULA.match(cell) else ""
    return prefix + _UNESCAPED_FORMULA.sub("'", cell)


def unescape(cell: str, *, is_text: bool = False) -> str:
    """Remove the apostrophes that `encode_rows` inserted. Set `is_text` if the cell may have been a `Text`."""
    if is_text and not _ESCAPED_FORMULA.match(cell):
        cell = cell.removeprefix("'")
    return _ESCAPED_FORMULA.sub("", cell)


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
    if invalid_count * 10 <= len(text) - len(text.encode("ascii", "ignore")) and not _is_accidental_utf8(text):
        return "utf-8"
    pairs = [run[offset : offset + 2] for run in _DOUBLE_BYTE_RUN.findall(sample) for offset in range(0, len(run), 2)]
    scores = {name: sum(bool(pattern.match(pair)) for pair in pairs) for name, pattern in _COMMON_CHARS.items()}
    best = max(scores, key=scores.__getitem__)
    return best if scores[best] * 4 >= len(sample) - len(sample.decode("ascii", "ignore")) else "cp1252"


def _is_accidental_utf8(text: str) -> bool:
    """Return whether every non-ASCII word mixes non-Latin alphabets.

    Some short GBK texts are also valid UTF-8. The carrier 圆通 becomes an Armenian letter with a combining mark.
    """
    words = {word for word in re.findall(r"[^\x00-\x7f]+", text) if "\ufffd" not in word}
    for word in words:
        alphabets = {unicodedata.name(char, "").partition(" ")[0] for char in word}
        if len(alphabets) == 1 or not re.fullmatch(r"[\u0250-\u07ff]+", word):
            return False
    return bool(words)


def read_rows(file: BinaryIO, encoding: str, *, is_multiline: bool = True) -> Generator[list[str] | None, None, None]:
    """Yield the rows of a file, starting with the header.

    The last row is None if the file ends inside a quoted cell. Undecodable bytes become U+FFFD. Raises `Problem`
    `invalid_file`.

    Without `is_multiline`, each line is a row, so that a stray quotation mark cannot swallow the following ones. A line
    with unbalanced quotation marks is then yielded as a single cell.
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
        first_lines = [header]
        while not (separator := _find_separator(first_lines[-1])) and len(first_lines) <= _TITLE_LINES_MAX:
            if not (line := read_line()):
                break
            first_lines.append(line)
        rows = _split_lines(chain(first_lines, lines, [_EOF_SENTINEL]), separator or ",", is_multiline=is_multiline)
        for count, row in enumerate(rows, 1):
            row_chars = 0
            if len(row) > _COLUMNS_MAX:
                raise Problem("invalid_file", f"Row {count} has more than {_COLUMNS_MAX} columns. Delete unused ones")
            if row != [_EOF_SENTINEL]:
                yield None if row and row[-1].endswith(_EOF_SENTINEL) else row
    except csv.Error:
        raise Problem("invalid_file", f"A cell in row {count + 1} is too long. Check its quotation marks") from None
    finally:
        text.detach()


def _find_separator(line: str) -> str | None:
    unquoted = re.sub(r'"[^"]*"', "", line)
    separator = max(",;\t|", key=unquoted.count)
    return separator if separator in unquoted else None


def _split_lines(lines: Iterable[str], separator: str, *, is_multiline: bool) -> Iterator[list[str]]:
    if is_multiline:
        return csv.reader(lines, delimiter=separator)
    return ([line] if line.count('"') % 2 else next(csv.reader([line], delimiter=separator)) for line in lines)
