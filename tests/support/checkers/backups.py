"""Backup checker: a successful backup is intact and matches the store at its revision.

Rules:

- `backup_damaged`: a successful backup can be restored, and matches the reported revision and digest;
- `backup_of_a_failure`: `kvstore restore` rejects the file left by a failed backup;
- `backup_holds_later`: every record satisfies 0 < create_revision <= mod_revision <= the backup's revision;
- `backup_lease`: the file contains every lease that its records refer to;
- `backup_differs`: an independent read of a replica at that revision returns the same records;
- `backup_misses`: for keys whose full history is known, the backup contains the latest record as of that revision.

The other checkers verify that a backup is an atomic, up-to-date snapshot by treating it as one more read of all their
keys (see `workloads/backups.py`).
"""

from __future__ import annotations

import io
from collections.abc import Iterable, Sequence

from msgspec import Struct

from kvstore import Record, Refused
from kvstore.backup.format import End, Header, Leases, Records, read_backup
from tests.support.checkers.history import Entry, format_entries
from tests.support.checkers.verdict import Inconsistent


class TakeBackup(Struct, frozen=True):
    number: int

    def __str__(self) -> str:
        return f"take backup {self.number}"


class Change(Struct, frozen=True):
    """A transaction. `writes` maps each key to a unique value, or to None for a deletion."""

    writes: dict[bytes, bytes | None]


class Backup(Struct):
    revision: int
    records: tuple[Record, ...]
    leases: frozenset[int]
    digest: bytes


def read_verified(data: bytes, revision: int, digest: bytes) -> Backup:
    """Parse a successful backup, raising `Inconsistent` unless it is valid and matches `revision` and `digest`."""
    header: Header | None = None
    records: list[Record] = []
    leases: set[int] = set()
    end: End | None = None
    try:
        for chunk in read_backup(io.BytesIO(data)):
            if isinstance(chunk, Header):
                header = chunk
            elif isinstance(chunk, Records):
                records += chunk.records
            elif isinstance(chunk, Leases):
                leases.update(lease.id for lease in chunk.leases)
            else:
                end = chunk
    except Refused as error:
        raise Inconsistent("backup_damaged", f"a successful backup cannot be restored: {error}") from error
    assert header is not None
    assert end is not None
    if (header.revision, end.digest) != (revision, digest):
        raise Inconsistent(
            "backup_damaged",
            f"revision or digest mismatch: backup revision {header.revision}, reported revision {revision}",
        )
    for record in records:
        if not 0 < record.create_revision <= record.mod_revision <= revision:
            raise Inconsistent(
                "backup_holds_later",
                f"the backup at revision {revision} contains a record with invalid revisions: {record}",
            )
        if record.lease and record.lease not in leases:
            raise Inconsistent("backup_lease", f"the backup is missing the lease of {record}")
    return Backup(revision, tuple(records), frozenset(leases), digest)


def check_failed(data: bytes) -> None:
    try:
        for _ in read_backup(io.BytesIO(data)):
            pass
    except Refused:
        return
    raise Inconsistent("backup_of_a_failure", f"a backup failed, but its {len(data)} bytes can be restored")


def check_same(backup: Backup, records: Sequence[Record], source: str) -> None:
    """Raise `Inconsistent` unless the backup equals `records`, an independent read at the same revision."""
    if backup.records == tuple(records):
        return
    actual, expected = ({record.key: record for record in side} for side in (backup.records, records))
    key = min(key for key in actual.keys() | expected.keys() if actual.get(key) != expected.get(key))
    raise Inconsistent(
        "backup_differs",
        f"at revision {backup.revision} the backup has {actual.get(key)}, but {source} has {expected.get(key)}",
    )


def check_digest(backup: Backup, digest: bytes, source: str) -> None:
    if backup.digest != digest:
        raise Inconsistent("backup_differs", f"{source} differs from the backup at revision {backup.revision}")


def check_changes(backup: Backup, keys: Iterable[bytes], entries: Sequence[Entry]) -> None:
    """Check the backed-up records of `keys` against `entries`, which must include every change to those keys."""
    records = {record.key: record for record in backup.records}
    for key in keys:
        record = records.get(key)
        changes = [entry for entry in entries if key in entry.operation.writes and not entry.is_failed]
        acknowledged = [
            entry for entry in changes if entry.is_ok and entry.changed and entry.revision <= backup.revision
        ]
        newest = max(acknowledged, key=lambda entry: entry.revision, default=None)
        revision = 0
        value = None
        if newest is not None:
            revision = newest.revision
            value = newest.operation.writes[key]
        if record is None:
            is_valid = value is None or _may_have_written(changes, key, None)
        elif record.mod_revision == revision:
            is_valid = record.value == value
        else:  # written by a change whose response was lost or is still in flight
            is_valid = record.mod_revision > revision and _may_have_written(changes, key, record.value)
        if not is_valid:
            message = f"the backup at revision {backup.revision} has the wrong record for {key!r}, {record}"
            raise Inconsistent("backup_misses", f"{message}:\n{format_entries(changes[-10:])}")


def _may_have_written(entries: Iterable[Entry], key: bytes, value: bytes | None) -> bool:
    return any(entry.is_unknown and entry.operation.writes[key] == value for entry in entries)
