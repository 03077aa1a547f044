"""Checks backups: a file that was reported as complete is whole, and holds the store's content at its revision.

Rules:

- `backup_damaged`: `kvstore restore` can read a backup that was reported as complete, and its header
  agrees with the report;
- `backup_of_a_failure`: `kvstore restore` refuses the file of a failed backup;
- `backup_holds_later`: no record has a revision after the backup's, or a mod_revision before its create_revision;
- `backup_lease`: the file has the lease of every record that is under one;
- `backup_differs`: a replica that is asked for its records at that revision in another way has the same ones;
- `backup_misses`: for keys whose changes are all known, the backup has the newest record at that revision.

Other checkers see whether the backup shows one moment, and not one before its request: for them it is one more read of
all their keys (`workloads/backups.py`).
"""

from __future__ import annotations

import io
from collections.abc import Iterable, Sequence

from msgspec import Struct

from kvstore import Record, Refused
from kvstore.backup.format import End, Header, Leases, Records, read_backup
from tests.support.checkers.history import Entry, told
from tests.support.checkers.verdict import Inconsistent


class TakeBackup(Struct, frozen=True):
    number: int

    def __str__(self) -> str:
        return f"take backup {self.number}"


class Change(Struct, frozen=True):
    """One transaction: values by key, None for a deletion. A value is written by one change only."""

    writes: dict[bytes, bytes | None]


class Backup(Struct):
    """The content of a backup file."""

    revision: int
    records: tuple[Record, ...]
    leases: frozenset[int]
    digest: bytes


def read_whole(data: bytes, revision: int, digest: bytes) -> Backup:
    """Read a backup that was reported as complete, with this revision and digest. Raises `Inconsistent`."""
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
    except Refused as refusal:
        raise Inconsistent(
            "backup_damaged", f"a backup that was reported as complete cannot be restored: {refusal}"
        ) from refusal
    assert header is not None
    assert end is not None
    if (header.revision, end.digest) != (revision, digest):
        raise Inconsistent(
            "backup_damaged", f"the backup is of revision {header.revision}, but {revision} was reported"
        )
    for record in records:
        if not 0 < record.create_revision <= record.mod_revision <= revision:
            raise Inconsistent("backup_holds_later", f"a backup of revision {revision} has {record}")
        if record.lease and record.lease not in leases:
            raise Inconsistent("backup_lease", f"the backup lacks the lease of {record}")
    return Backup(revision, tuple(records), frozenset(leases), digest)


def check_failed(data: bytes) -> None:
    """Check the file of a failed backup. Raises `Inconsistent`."""
    try:
        for _ in read_backup(io.BytesIO(data)):
            pass
    except Refused:
        return
    raise Inconsistent("backup_of_a_failure", f"a backup failed, but its {len(data)} bytes can be restored")


def check_same(backup: Backup, records: Sequence[Record], where: str) -> None:
    """Compare a backup with `records`: all records of the store at the backup's revision, read in another way.
    Raises `Inconsistent`."""
    if backup.records == tuple(records):
        return
    ours, theirs = ({record.key: record for record in found} for found in (backup.records, records))
    key = min(key for key in ours.keys() | theirs.keys() if ours.get(key) != theirs.get(key))
    raise Inconsistent(
        "backup_differs",
        f"at revision {backup.revision} the backup has {ours.get(key)}, but {where} has {theirs.get(key)}",
    )


def check_digest(backup: Backup, digest: bytes, where: str) -> None:
    """Compare a backup with the digest of all records of a replica at that revision. Raises `Inconsistent`."""
    if backup.digest != digest:
        raise Inconsistent("backup_differs", f"at revision {backup.revision} {where} has other records than the backup")


def check_changes(backup: Backup, keys: Iterable[bytes], entries: Sequence[Entry]) -> None:
    """Check the records of `keys`, which only `entries` change. Raises `Inconsistent`."""
    found = {record.key: record for record in backup.records}
    for key in keys:
        record = found.get(key)
        touching = [entry for entry in entries if key in entry.operation.writes and not entry.is_failed]
        known = [entry for entry in touching if entry.is_ok and entry.changed and entry.revision <= backup.revision]
        newest = max(known, key=lambda entry: entry.revision, default=None)
        since, value = 0, None
        if newest is not None:
            since, value = newest.revision, newest.operation.writes[key]
        if record is None:
            is_good = value is None or _unknown(touching, key, None)
        elif record.mod_revision == since:
            is_good = record.value == value
        else:  # made by a change whose response was lost or is still on its way
            is_good = record.mod_revision > since and _unknown(touching, key, record.value)
        if not is_good:
            why = f"at revision {backup.revision} {key!r} is {record}"
            raise Inconsistent("backup_misses", f"{why}:\n{told(touching[-10:])}")


def _unknown(entries: Iterable[Entry], key: bytes, value: bytes | None) -> bool:
    return any(entry.is_unknown and entry.operation.writes[key] == value for entry in entries)
