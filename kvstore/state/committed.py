"""The state as of the last applied entry. `applier.py` advances it, and `reader.py` serves reads from it."""

from __future__ import annotations

import hashlib

import msgspec

from kvstore.protocol import model, versions
from kvstore.protocol.errors import StartupError
from kvstore.protocol.indexes import CATALOG
from kvstore.state.access.keys import (
    Access,
    last_change,
)
from kvstore.state.backup_notes import BackupNotes
from kvstore.state.budget import BYTES_PER_US
from kvstore.state.export import Export
from kvstore.state.extension import Extension
from kvstore.state.feed import Feed
from kvstore.state.index_catalog import Catalog
from kvstore.state.leases import Leases
from kvstore.state.mvcc import Records, Retention
from kvstore.state.sessions import Sessions
from kvstore.state.storage import layout
from kvstore.state.storage.layout import (
    FORMAT,
    M_EPOCHS,
    M_FORMAT,
    M_MEMBERS,
    M_POSITION,
    Epoch,
    Position,
    check_format,
)
from kvstore.state.storage.storage import Storage
from kvstore.work import pace


class CommittedState:
    """An open storage, and the parts of its contents that are kept in memory."""

    __slots__ = (
        "_exports",
        "access",
        "access_change",
        "backups",
        "feed",
        "leases",
        "members",
        "position",
        "records",
        "sessions",
        "storage",
        "version",
    )

    def __init__(self, storage: Storage, path: str, extension: Extension, retention: Retention) -> None:
        """Load the state from `storage`, which was opened at `path`. Closes it and raises if that fails."""
        self.storage = storage
        self._exports: list[Export] = []
        try:
            position, self.members, epochs = read_position(storage, path)
            self.version = int(storage.get(M_FORMAT) or versions.OLDEST)
            self.sessions = Sessions.load(storage, position.outcomes_from)
            self.leases = Leases.load(storage)
            self.access = Access.load(storage)
            self.access_change = last_change(storage)
            self.backups = BackupNotes.load(storage)
            self.records = Records(storage, position, epochs, retention)
            if self.version >= versions.INDEXES_VERSION:
                self.records.indexes = Catalog(self.records.get(CATALOG))
            self.position = extension.load(position, self.records)
        except (msgspec.DecodeError, ValueError, KeyError) as error:
            storage.close()
            raise StartupError(f"the state in {path} is damaged: {error}", code="state_damaged") from error
        except BaseException as error:
            storage.close()
            if storage.damage:
                raise StartupError(storage.damage, code="state_damaged") from error
            raise
        storage.reclaim(self.size_bytes)
        self.feed = Feed(storage, self.records)

    @property
    def size_bytes(self) -> int:
        """The total size of all records and their MVCC history."""
        return self.records.records_bytes + self.records.history_bytes

    @property
    def fingerprint(self) -> model.Fingerprint:
        """The newest revision, and the checksum of all writes up to it."""
        return self.position.revision, self.records.checksum

    def start_export(self) -> Export:
        """Start a point-in-time export of all records. Raises `StorageFailed`.

        Close the export after use. Restoring or closing the machine also closes it.
        """
        self._exports = [export for export in self._exports if export.is_open]
        pairs = self.records.scan(b"", b"")
        export = Export(pairs, self.fingerprint, self.records.records_bytes)
        self._exports.append(export)
        return export

    def close_exports(self) -> None:
        for export in self._exports:
            export.close()
        self._exports.clear()

    def digest(self) -> str:
        """Return a hash of the whole logical state. It is equal on replicas that applied the same entries.

        Reads every record, at about 1 us each. May pause.
        """
        hasher = hashlib.blake2b(digest_size=16)
        position = self.position
        summary = (position.revision, position.compacted_revision, position.log_time_ms, self.members)
        hasher.update(layout.encode((*summary, self.version)))
        hasher.update(layout.encode(self.sessions.logical_state()))
        hasher.update(layout.encode(self.leases.logical_state()))
        keys = self.access.logical_state()
        last_number = self.access.last_number
        hasher.update(layout.encode((keys, last_number, self.sessions.owners(), self.leases.owners())))
        if position.command_time is not None:
            hasher.update(layout.encode(position.command_time))
        if position.checksum:
            hasher.update(layout.encode(position.checksum))
        revoked = sorted(self.access.revoked.items())
        changed_at = sorted(self.access.changed_at.items())
        hasher.update(layout.encode((revoked, changed_at, self.access_change, self.records.checksum, self.backups)))
        for key, packed in self.records.scan(b"", b""):
            hasher.update(b"%d %d " % (len(key), len(packed)))
            hasher.update(key)
            hasher.update(packed)
            pace(2 + len(packed) // BYTES_PER_US)
        return hasher.hexdigest()


def read_position(storage: Storage, path: str) -> tuple[Position, bytes, list[Epoch]]:
    """Read the stored position, members and epochs. Raises `StartupError`."""
    stored_format = storage.get(M_FORMAT)
    encoded = storage.get(M_POSITION)
    if stored_format is None or encoded is None:
        for _ in storage.scan(b"", b"\xff"):
            raise StartupError(f"the state in {path} is damaged: it has no position", code="state_damaged")
        first = Epoch(0, 1, 0)
        return Position(FORMAT, 0, 0, 0, 0, 0, 0, 1, first), b"", [first]
    try:
        versions.check_supported(f"the state in {path}", int(stored_format))
        position = layout.decode_position(encoded)
        check_format(position.format)
        stored_epochs = storage.get(M_EPOCHS)
        epochs = [] if stored_epochs is None else layout.decode_epochs(stored_epochs)
    except (msgspec.DecodeError, ValueError) as error:
        raise StartupError(f"the state in {path} is damaged: {error}", code="state_damaged") from error
    return position, storage.get(M_MEMBERS) or b"", [*epochs, position.epoch]
