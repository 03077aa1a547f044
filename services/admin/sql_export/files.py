"""Writes an export's directory: one CSV file (RFC 4180) per table, and a load script for each database."""

from __future__ import annotations

import csv
import errno
import os
import re
import shutil
from collections.abc import Callable, Iterator, Set
from contextlib import ExitStack, contextmanager
from operator import attrgetter
from pathlib import Path
from typing import Any, Final, TextIO

from kvstore.unstable import private_opener, sync_directory, sync_file
from services.admin.sql_export.tables import TABLES, Column, Sensitive, Table
from services.shared.private_files import replace_file
from services.shared.store.ids import timestamp

# Before version 18, psql stops reading at a line that contains only `\.`, even within quotes.
_END_OF_DATA: Final = re.compile(r"\n\\\.(?=\r?\n)")
_COPY_STATEMENTS: Final = {
    "load-postgres.sql": "\\copy {0} FROM '{0}.csv' (FORMAT csv, HEADER, ENCODING 'UTF8')",
    # DuckDB's parallel reader guesses where rows start, and fails on multi-line text that resembles a row.
    "load-duckdb.sql": (
        "COPY {0} FROM '{0}.csv' (FORMAT csv, HEADER, QUOTE '\"', ESCAPE '\"', AUTO_DETECT false, PARALLEL false);"
    ),
}


class TableFile:
    """A table's CSV file. Empty strings, and sensitive columns that are not `included`, are written as NULL."""

    def __init__(self, file: TextIO, table: Table, included: Set[Sensitive]) -> None:
        self.row_count = 0
        self._file = file
        self._width = len(table.columns)
        self._getters = [
            (index, column.name, _getter(column))
            for index, column in enumerate(table.columns)
            if column.requires is None or column.requires in included
        ]
        self._csv = csv.writer(self)
        self._csv.writerow(column.name for column in table.columns)

    def add(self, record: object = None, /, **values: object) -> None:
        """Write a row from `values`, taking the remaining columns from `record`. Raises OSError."""
        row: list[object] = [None] * self._width
        for index, name, get_value in self._getters:
            row[index] = values[name] if name in values else get_value(record)
        self._csv.writerow(row)
        self.row_count += 1

    def write(self, line: str) -> None:
        """Write a row that `csv` has formatted, altering the text that PostgreSQL cannot load."""
        if "\\" in line:
            line = _END_OF_DATA.sub(r"\g<0> ", line)
        self._file.write(line.replace("\0", "\N{REPLACEMENT CHARACTER}"))


Files = dict[Table, TableFile]


def _getter(column: Column) -> Callable[[object], Any]:
    get_value = attrgetter(column.source or column.name)
    if column.source.endswith("_ms"):
        return lambda record: timestamp(time_ms) if (time_ms := get_value(record)) else None
    return get_value


@contextmanager
def staged_directory(target: Path) -> Iterator[Path]:
    """Yield a private directory that is renamed to `target` on success, and deleted on failure.

    Raises `FileExistsError` if either name is taken, even by a symbolic link, and OSError for other failures.
    """
    if os.path.lexists(target):
        raise FileExistsError(errno.EEXIST, "File exists", str(target))
    staging = target.with_name(f"{target.name}.incomplete")
    os.mkdir(staging, 0o700)
    try:
        yield staging
        sync_directory(staging)
        staging.rename(target)
    except BaseException:
        shutil.rmtree(staging)
        raise
    sync_directory(target.parent)


@contextmanager
def open_tables(directory: Path, included: Set[Sensitive]) -> Iterator[Files]:
    """Create every table's file, and sync them all on success. Raises OSError."""
    with ExitStack() as stack:
        files: dict[Table, TextIO] = {}
        for table in TABLES:
            path = directory / f"{table.name}.csv"
            files[table] = stack.enter_context(open(path, "x", encoding="utf-8", newline="", opener=private_opener))
        yield {table: TableFile(file, table, included) for table, file in files.items()}
        for file in files.values():
            file.flush()
            sync_file(file.fileno())


def write_load_scripts(directory: Path) -> None:
    """Write the scripts that create and fill all tables in one transaction. Raises OSError."""
    for name, copy_statement in _COPY_STATEMENTS.items():
        sections = [f"{_create_statement(table)}\n{copy_statement.format(table.name)}" for table in TABLES]
        replace_file(directory / name, "\n\n".join(["BEGIN;", *sections, "COMMIT;\n"]).encode())


def _create_statement(table: Table) -> str:
    lines = [f"-- {table.meaning}", f"CREATE TABLE {table.name} ("]
    for column in table.columns:
        separator = "" if column is table.columns[-1] else ","
        definition = f"{column.name} {column.sql_type}{separator}"
        lines.append(f"    {definition:28}-- {column.description}")
    return "\n".join([*lines, ");"])
