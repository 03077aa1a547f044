from __future__ import annotations

import io

import pytest

from kvstore import Record
from kvstore.backup.format import FORMAT, BackupWriter, Header, SavedLease
from tests.support.checkers.backups import (
    Backup,
    Change,
    check_changes,
    check_digest,
    check_failed,
    check_same,
    read_verified,
)
from tests.support.checkers.history import Entry
from tests.support.checkers.scenario import failed, ok, unknown
from tests.support.checkers.verdict import Inconsistent

pytestmark = pytest.mark.slow

A, B = Record(b"a", b"1", 3, 3, 1), Record(b"b", b"2", 4, 6, 2, 7)


def encode_backup(*records: Record) -> tuple[bytes, bytes]:
    file = io.BytesIO()
    writer = BackupWriter(file)
    writer.write_header(Header(FORMAT, "cluster", 6, 1, "1.0"))
    for record in records:
        writer.write_record(record)
    writer.write_leases((SavedLease(7, 1000, 1000),))
    end = writer.finish()
    return file.getvalue(), end.digest


def backup(*records: Record) -> Backup:
    data, digest = encode_backup(*records)
    return read_verified(data, 6, digest)


def raises_violation(rule: str) -> pytest.RaisesExc[Inconsistent]:
    return pytest.raises(Inconsistent, match=f"^{rule}:")


def test_valid_backup_passes() -> None:
    parsed = backup(A, B)
    assert (parsed.revision, parsed.records, parsed.leases) == (6, (A, B), frozenset({7}))
    check_same(parsed, [A, B], "a scan")
    check_digest(parsed, parsed.digest, "n1")


def test_detects_truncated_backup_and_wrong_revision_or_digest() -> None:
    data, digest = encode_backup(A, B)
    with raises_violation("backup_damaged"):
        read_verified(data[:-1], 6, digest)
    with raises_violation("backup_damaged"):
        read_verified(data, 5, digest)
    with raises_violation("backup_damaged"):
        read_verified(data, 6, b"another")


def test_detects_failed_backup_that_is_restorable() -> None:
    data, _ = encode_backup(A, B)
    check_failed(data[:-1])
    check_failed(b"")
    with raises_violation("backup_of_a_failure"):
        check_failed(data)


def test_detects_record_newer_than_the_backup() -> None:
    with raises_violation("backup_holds_later"):
        backup(Record(b"a", b"1", 3, 7, 2))
    with raises_violation("backup_holds_later"):
        backup(Record(b"a", b"1", 3, 2, 1))


def test_detects_record_without_its_lease() -> None:
    with raises_violation("backup_lease"):
        backup(Record(b"a", b"1", 3, 3, 1, 8))


def test_detects_backup_that_differs_from_a_replica() -> None:
    for replica_records in ([A], [A, B, Record(b"c", b"3", 5, 5, 1)], [A, Record(b"b", b"9", 4, 6, 2, 7)]):
        with raises_violation("backup_differs"):
            check_same(backup(A, B), replica_records, "a scan")
    with raises_violation("backup_differs"):
        check_digest(backup(A, B), b"another", "n1")


def ok_change(revision: int, writes: dict[bytes, bytes | None]) -> Entry:
    return ok(revision, revision, Change(writes), revision=revision, changed=True)


FIRST_CHANGE, SECOND_CHANGE = ok_change(3, {b"a": b"1"}), ok_change(4, {b"b": b"0"})
CHANGE_AFTER_BACKUP = ok_change(8, {b"a": b"9", b"b": None})


def test_backup_with_all_changes_passes() -> None:
    unknown_change = unknown(5, Change({b"b": b"2"}))
    check_changes(backup(A, B), [b"a", b"b", b"c"], [FIRST_CHANGE, SECOND_CHANGE, unknown_change, CHANGE_AFTER_BACKUP])
    check_changes(backup(B), [b"a"], [FIRST_CHANGE, ok_change(5, {b"a": None}), CHANGE_AFTER_BACKUP])
    check_changes(backup(B), [b"a"], [FIRST_CHANGE, unknown(5, Change({b"a": None})), CHANGE_AFTER_BACKUP])


@pytest.mark.parametrize(
    ("records", "entries"),
    [
        ([B], [FIRST_CHANGE]),
        ([A], [FIRST_CHANGE, ok_change(5, {b"a": b"2"})]),
        ([A], [ok_change(3, {b"a": b"2"})]),
        ([A], [FIRST_CHANGE, ok_change(5, {b"a": None})]),
        ([A], []),
        ([A], [failed(1, 2, Change({b"a": b"1"}))]),
        ([A], [unknown(1, Change({b"a": b"2"}))]),
    ],
)
def test_detects_backup_with_missing_changes(records: list[Record], entries: list[Entry]) -> None:
    with raises_violation("backup_misses"):
        check_changes(backup(*records), [b"a"], entries)
