"""Reads the rows of an uploaded spreadsheet: a workbook, a CSV file, or a ZIP archive with one CSV file."""

from __future__ import annotations

import re
import shutil
import signal
import subprocess
import sys
import tempfile
import zlib
from collections.abc import Callable, Generator, Iterator
from contextlib import closing
from itertools import islice
from pathlib import Path
from typing import IO, Final, NamedTuple
from zipfile import ZIP_DEFLATED, ZIP_STORED, BadZipFile, ZipFile

import msgspec

from kvstore.unstable import private_opener
from services.shared.problems import Problem
from services.shared.spreadsheets import converter
from services.shared.spreadsheets.cells import Number
from services.shared.spreadsheets.csv_reading import read_csv
from services.shared.spreadsheets.questions import Ambiguous, Answers, Choice, Question

TOP_ROWS: Final = 20  # a title, an address and a date may precede the header
_ROWS_MAX: Final = 2**20  # the limit of a spreadsheet, which may save that many blank rows
_COLUMNS_MAX: Final = 5000  # WooCommerce plugins can add several hundred
_UNPACKED_BYTES_MAX: Final = 2**30  # about a million typical rows; bounds the temporary files
_CONVERSION_TIMEOUT_S: Final = 60  # the largest workbook takes about 3 s
_ZIP_MAGIC: Final = b"PK\x03\x04"
_COMPOUND_FILE_MAGIC: Final = b"\xd0\xcf\x11\xe0"  # an .xls file, or a workbook with a password
_WORKBOOK_MEMBERS: Final = frozenset({"[Content_Types].xml", "content.xml"})
_decode_row = msgspec.json.Decoder(tuple[int, list[str | float | tuple[float, str]]]).decode


class Line(NamedTuple):
    """A row, with the number that a spreadsheet shows. `cells` is None if the file ends inside a quoted cell."""

    number: int
    cells: list[str] | None


def read_rows(
    file: IO[bytes], answers: Answers, is_relevant: Callable[[list[str]], bool], *, is_multiline: bool = True
) -> Generator[Line, None, None]:
    """Yield the rows that are not blank. This blocks, so call it in a thread, and close the generator after use.

    From a workbook, it reads the visible sheet that has a row for which `is_relevant` is true among its `TOP_ROWS`.
    Numeric cells are `Number`s, dates are in ISO format, and errors are text such as `#REF!`.

    Without `is_multiline`, each line of a CSV file is a row, so that a stray quotation mark cannot swallow the
    following ones. A line with unbalanced quotation marks is then yielded as a single cell.

    Raises `Ambiguous`, or `Problem` `invalid_file`, possibly after it has yielded rows.
    """
    file.seek(0)
    magic = file.read(4)
    if magic == _COMPOUND_FILE_MAGIC:
        yield from _read_workbook(file, answers.sheet, is_relevant)
    elif magic != _ZIP_MAGIC:
        yield from _read_csv(file, answers.encoding, is_multiline)
    else:
        try:
            with ZipFile(file) as archive:
                if _WORKBOOK_MEMBERS.intersection(archive.namelist()):
                    _check_size(sum(info.file_size for info in archive.infolist()))
                    yield from _read_workbook(file, answers.sheet, is_relevant)
                else:
                    with _open_csv_member(archive) as member:
                        yield from _read_csv(member, answers.encoding, is_multiline)
        except (BadZipFile, zlib.error, EOFError, RuntimeError, ValueError) as error:  # RuntimeError: it is encrypted
            raise Problem("invalid_file", "The file is damaged, incomplete or encrypted. Save it again") from error


def _open_csv_member(archive: ZipFile) -> IO[bytes]:
    # Skip macOS metadata files. Other compression methods could exhaust memory in a single read.
    files = [info for info in archive.infolist() if re.fullmatch(r"(?i)(?!__MACOSX/).*\.csv", info.filename)]
    if len(files) != 1 or files[0].compress_type not in (ZIP_STORED, ZIP_DEFLATED):
        raise Problem("invalid_file", "A ZIP archive must contain exactly one CSV file. Upload an .xlsx file as it is")
    _check_size(files[0].file_size)
    return archive.open(files[0])


def _check_size(unpacked_bytes: int) -> None:
    if unpacked_bytes > _UNPACKED_BYTES_MAX:
        raise Problem("invalid_file", f"The file exceeds {_UNPACKED_BYTES_MAX >> 20} MiB when unpacked. Split it up")


def _read_csv(file: IO[bytes], encoding: str, is_multiline: bool) -> Iterator[Line]:
    with closing(read_csv(file, encoding, is_multiline=is_multiline)) as rows:
        for number, cells in enumerate(rows, 1):
            if number > _ROWS_MAX:
                raise Problem("invalid_file", f"The file has more than {_ROWS_MAX:,} rows, counting blank ones")
            if cells is None or "".join(cells).strip():
                yield _build_line(number, cells)


def _build_line(number: int, cells: list[str] | None) -> Line:
    if cells is not None and len(cells) > _COLUMNS_MAX:
        raise Problem("invalid_file", f"Row {number} has more than {_COLUMNS_MAX:,} columns. Delete unused ones")
    return Line(number, cells)


def _read_workbook(file: IO[bytes], sheet_name: str, is_relevant: Callable[[list[str]], bool]) -> Iterator[Line]:
    with tempfile.TemporaryDirectory() as directory:
        sheets = _convert(file, Path(directory))
        if not sheet_name:
            sheet_name = _choose_sheet(sheets, is_relevant)
        if sheet_name not in sheets:
            raise Problem("invalid_file", f"There is no visible sheet {sheet_name}. The file has: {', '.join(sheets)}")
        yield from _read_sheet(sheets[sheet_name])


def _convert(file: IO[bytes], directory: Path) -> dict[str, Path]:
    """Run the converter, and return its output files by sheet name."""
    workbook = directory / "workbook"
    file.seek(0)
    with open(workbook, "wb", opener=private_opener) as copy:
        shutil.copyfileobj(file, copy)
    command = [sys.executable, "-P", converter.__file__, str(workbook), str(directory)]
    try:
        result = subprocess.run(command, capture_output=True, timeout=_CONVERSION_TIMEOUT_S)  # noqa: S603
    except subprocess.TimeoutExpired:
        raise Problem("invalid_file", "The workbook takes too long to read. Save the sheet as CSV") from None
    if result.returncode in (converter.EXIT_TOO_LARGE, -signal.SIGABRT):
        raise Problem(
            "invalid_file",
            f"The workbook needs more than {converter.MEMORY_BYTES_MAX >> 20} MiB of memory. "
            "Delete stray cells far from the table, or save the sheet as CSV",
        )
    if result.returncode == converter.EXIT_UNREADABLE or b"PanicException" in result.stderr:
        raise Problem("invalid_file", "The file is damaged, has a password, or is not a spreadsheet. Save it as .xlsx")
    if result.returncode:
        raise OSError(f"The workbook could not be converted: {result.stderr.decode(errors='replace')}")
    sheets = {}
    for path in sorted(directory.glob("*.jsonl")):
        with path.open("rb") as lines:
            sheets[msgspec.json.decode(lines.readline(), type=str)] = path
    return sheets


def _choose_sheet(sheets: dict[str, Path], is_relevant: Callable[[list[str]], bool]) -> str:
    """Return the name of the only relevant sheet, or of the first sheet if there is none. Raises `Ambiguous`."""
    choices = []
    for name, path in sheets.items():
        with closing(_read_sheet(path)) as lines:
            rows = [line.cells or [] for line in islice(lines, TOP_ROWS)]
        if any(map(is_relevant, rows)):
            choices.append(Choice(name, ", ".join(filter(None, rows[-1]))[:100]))
    if len(choices) > 1:
        raise Ambiguous([Question("sheet", choices)])
    return choices[0].value if choices else next(iter(sheets), "")


def _build_number(cell: float | tuple[float, str]) -> Number:
    value, unit = cell if isinstance(cell, tuple) else (cell, "")
    number = Number(f"{value:.15g}")
    number.unit = unit
    return number


def _read_sheet(path: Path) -> Generator[Line, None, None]:
    with path.open("rb") as lines:
        for number, values in map(_decode_row, islice(lines, 1, None)):
            cells = [value if isinstance(value, str) else _build_number(value) for value in values]
            if "".join(cells).strip():
                yield _build_line(number, cells)
