"""Building a new state from a backup.

The state contains the backup's records, leases, access keys and certificate revocations (`backup/access.py`), but no
history or sessions. Leases keep their owners, so applications can continue to use their keys, leases and locks.

Revisions and log indexes start `RESTORED_AHEAD` above the backup's revision. The old store may have kept running after
the backup, and its clients may still hold revisions, lease ids, session ids and fencing tokens from that period. If
these were reused, a watch could miss events, a comparison could succeed by coincidence, and a client could revoke
another client's lease.
"""

from __future__ import annotations

from msgspec import msgpack

from kvstore.backup.format import SavedLease
from kvstore.protocol import versions
from kvstore.protocol.digests import PagedHash
from kvstore.protocol.indexes import CATALOG
from kvstore.protocol.model import RESTORED_AHEAD, AccessKey, Record, Renewal
from kvstore.protocol.packing import pack
from kvstore.state.access.keys import NODE, Access
from kvstore.state.extension import Extension
from kvstore.state.index_catalog import Catalog
from kvstore.state.mvcc import Records, Retention
from kvstore.state.storage import layout
from kvstore.state.storage.layout import (
    ATTACHED,
    CURRENT,
    FORMAT,
    LEASE,
    M_FORMAT,
    M_MEMBERS,
    M_POSITION,
    Epoch,
    LeaseRecord,
    Position,
    pack_u64,
)
from kvstore.state.storage.storage import Storage

FIRST_TERM = 1
# A write batch is flushed at either limit. The byte limit bounds memory use when records are large.
_BATCH_RECORDS_MAX = 1000
_BATCH_BYTES_MAX = 8 * 1024 * 1024
# Temporary key prefix for each lease's last renewal during replay. There may be too many to hold in memory.
_RENEWAL_PREFIX = b"~"


def first_index(revision: int) -> int:
    """Return the first log index after restoring a backup of this revision.

    That entry represents the entire backup. Because its index is above 1, the leader knows that joining nodes need a
    snapshot.
    """
    return revision + RESTORED_AHEAD


class StateBuilder:
    """Populates empty storage. Call the `add_*` methods as needed, then `finish`.

    For a point-in-time restore, pass both the base's records and later changes to `apply_changes` instead of
    `add_records`, and call `attach_leases` after the last change and renewal.
    """

    def __init__(self, storage: Storage, extension: Extension) -> None:
        self._storage = storage
        self._extension = extension
        self._batch = storage.batch()
        self._batch_count = self._batch_bytes = 0
        self._max_owner = NODE
        self.has_indexes = False
        """Set by `finish`."""
        self._records_bytes = 0  # must be exact, because the replicas' checksums cover it

    def add_records(self, records: tuple[Record, ...]) -> None:
        """Write records and attach them to their leases. Each key may be added only once."""
        for record in records:
            if record.lease:
                self._batch.put(ATTACHED + pack_u64(record.lease) + record.key, b"")
            packed = pack(record)
            self._records_bytes += len(record.key) + len(packed)
            self._put(CURRENT + record.key, packed)

    def apply_changes(self, records: tuple[Record, ...], deleted: tuple[bytes, ...] = ()) -> None:
        """Write and delete records without attaching them to their leases."""
        for record in records:
            self._put(CURRENT + record.key, pack(record))
        for key in deleted:
            self._put(CURRENT + key, None)

    def add_renewals(self, renewals: tuple[Renewal, ...]) -> None:
        for renewal in renewals:
            self._put(_RENEWAL_PREFIX + pack_u64(renewal.lease), layout.encode(renewal))

    def attach_leases(self) -> tuple[PagedHash, dict[int, Renewal | None]]:
        """Attach records to their leases. Returns the records' hash and each such lease's last renewal, if known."""
        self._write_batch()
        hasher = PagedHash()
        leases: dict[int, Renewal | None] = {}
        for key, packed in self._storage.scan(CURRENT, layout.family_end(CURRENT)):
            record = layout.unpack_record(key[1:], packed)
            hasher.add(record)
            self._records_bytes += len(record.key) + len(packed)
            if record.lease:
                self._put(ATTACHED + pack_u64(record.lease) + record.key, b"")
                if record.lease not in leases:
                    encoded = self._storage.get(_RENEWAL_PREFIX + pack_u64(record.lease))
                    leases[record.lease] = None if encoded is None else msgpack.decode(encoded, type=Renewal)
        self._batch.delete_range(_RENEWAL_PREFIX, layout.family_end(_RENEWAL_PREFIX))
        return hasher, leases

    def add_access_keys(self, keys: tuple[AccessKey, ...]) -> None:
        """Add access keys.

        Call this after `add_leases`. A lease may belong to a removed key, whose number must not be given to a new key.
        """
        numbers = [key.number for key in keys] + [secret.number for key in keys for secret in key.secrets]
        Access({key.name: key for key in keys}, max(self._max_owner, *numbers)).prepare(self._batch, Access({}, 0))

    def add_revocations(self, before_s: dict[str, int]) -> None:
        for name, time_s in before_s.items():
            self._batch.put(layout.REVOKED + name.encode(), b"%d" % time_s)

    def add_leases(self, leases: tuple[SavedLease, ...], log_time_ms: int) -> None:
        for lease in leases:
            record = LeaseRecord(FORMAT, lease.ttl_ms, log_time_ms + lease.remaining_ms, lease.owner)
            self._batch.put(LEASE + pack_u64(lease.id), layout.encode(record))
            self._max_owner = max(self._max_owner, lease.owner)

    def finish(self, revision: int, log_time_ms: int, members: bytes, command_time: object = None) -> None:
        """Write the metadata for a backup of `revision` taken at `log_time_ms`, and flush the storage.

        Leases resume from that time. `members` is the encoded Raft configuration. `command_time` is the saved command
        time, or None if the backup lacks it. The cluster version is set to `OLDEST`, because members may be restored by
        different releases, unless there are indexes, which the first writes must maintain.
        """
        index = first_index(revision)
        start_revision = revision + RESTORED_AHEAD
        epoch = Epoch(0, start_revision + 1, log_time_ms)
        position = Position(
            FORMAT,
            index,
            FIRST_TERM,
            0,
            start_revision,
            start_revision,
            log_time_ms,
            index + 1,
            epoch,
            records_bytes=self._records_bytes,
            command_time=command_time,
        )
        # Store the extension's counts too. A node would have to scan the records for any count that is missing.
        self._write_batch()
        records = Records(self._storage, position, [epoch], Retention())
        position = self._extension.load(position, records)
        self.has_indexes = Catalog(records.get(CATALOG)).is_maintained_at(revision)
        self._batch.put(M_POSITION, layout.encode(position))
        self._batch.put(M_MEMBERS, members)
        self._batch.put(M_FORMAT, b"%d" % (versions.INDEXES_VERSION if self.has_indexes else versions.OLDEST))
        self._write_batch()
        self._storage.flush()

    def _put(self, key: bytes, value: bytes | None) -> None:
        if value is None:
            self._batch.delete(key)
        else:
            self._batch.put(key, value)
        self._batch_count += 1
        self._batch_bytes += len(key) + len(value or b"")
        if self._batch_count >= _BATCH_RECORDS_MAX or self._batch_bytes >= _BATCH_BYTES_MAX:
            self._write_batch()

    def _write_batch(self) -> None:
        self._storage.write(self._batch)
        self._batch = self._storage.batch()
        self._batch_count = 0
        self._batch_bytes = 0
