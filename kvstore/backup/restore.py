"""Makes a new state from a backup. It has the backup's records and leases, but no history and no sessions.

It also has the backup's access keys and revoked certificates (`backup/access.py`), and each lease keeps its
owner. So programs go on with the keys, leases and locks that they have.

Its revisions and its log begin `RESTORED_AHEAD` above the backup's revision. The old store may have gone on after the
backup, and its clients remember revisions, leases, sessions and fencing tokens of that time. The restored store must
not use these numbers again. Otherwise a watch would miss events, a compare would hold by chance, and a client would
revoke a lease of another one.
"""

from __future__ import annotations

from msgspec import msgpack

from kvstore.backup.format import SavedLease
from kvstore.protocol import versions
from kvstore.protocol.digests import PagedHash
from kvstore.protocol.model import RESTORED_AHEAD, AccessKey, Record, Renewal
from kvstore.protocol.packing import pack
from kvstore.state.access.keys import NODE, Access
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
# Records in one write batch of the storage.
_BATCH_RECORDS = 1000
# A batch also ends at this size, so that large records need little memory.
_BATCH_BYTES = 8 * 1024 * 1024
# While changes are applied, the storage has the last renewal of each lease here. There may be many millions of them.
_RENEWED = b"~"


def first_index(revision: int) -> int:
    """Return the first index of the log after restoring a backup of this revision.

    The first entry stands for all that the backup holds. The index is not 1, where an empty log begins: so the leader
    knows that it must send a snapshot to a node that joins.
    """
    return revision + RESTORED_AHEAD


class Restoring:
    """Fills an empty storage. Call `records` and `leases` as often as needed, then `end`.

    If changes follow the backup, call `change` for its records as well, and `renew`. Call `attach` after the last.
    """

    def __init__(self, storage: Storage) -> None:
        self._storage = storage
        self._batch = storage.batch()
        self._in_batch = self._batch_bytes = 0
        self._last_owner = NODE

    def records(self, records: tuple[Record, ...]) -> None:
        for record in records:
            if record.lease:
                self._batch.put(ATTACHED + pack_u64(record.lease) + record.key, b"")
            self._put(CURRENT + record.key, pack(record))

    def change(self, records: tuple[Record, ...], deleted: tuple[bytes, ...] = ()) -> None:
        """Write and delete records, without putting them under their leases."""
        for record in records:
            self._put(CURRENT + record.key, pack(record))
        for key in deleted:
            self._put(CURRENT + key, None)

    def renew(self, renewals: tuple[Renewal, ...]) -> None:
        for renewal in renewals:
            self._put(_RENEWED + pack_u64(renewal.lease), layout.encode(renewal))

    def attach(self) -> tuple[PagedHash, dict[int, Renewal | None]]:
        """Put all records under their leases. Returns the hash of the records, and for each of these leases its last
        renewal, if that is known."""
        self._write()
        hashed = PagedHash()
        leases: dict[int, Renewal | None] = {}
        for key, packed in self._storage.scan(CURRENT, layout.family_end(CURRENT)):
            record = layout.record_of(key[1:], packed)
            hashed.add(record)
            if record.lease:
                self._put(ATTACHED + pack_u64(record.lease) + record.key, b"")
                if record.lease not in leases:
                    found = self._storage.get(_RENEWED + pack_u64(record.lease))
                    leases[record.lease] = None if found is None else msgpack.decode(found, type=Renewal)
        self._batch.delete_range(_RENEWED, layout.family_end(_RENEWED))
        return hashed, leases

    def access(self, keys: tuple[AccessKey, ...]) -> None:
        """Call it after `leases`. A new key must not get the number of a removed key that still owns a lease."""
        numbers = [key.number for key in keys] + [secret.number for key in keys for secret in key.secrets]
        Access({key.name: key for key in keys}, max(self._last_owner, *numbers)).prepare(self._batch, Access({}, 0))

    def revoked(self, before_s: dict[str, int]) -> None:
        for name, time_s in before_s.items():
            self._batch.put(layout.REVOKED + name.encode(), b"%d" % time_s)

    def leases(self, leases: tuple[SavedLease, ...], log_time_ms: int) -> None:
        for lease in leases:
            record = LeaseRecord(FORMAT, lease.ttl_ms, log_time_ms + lease.remaining_ms, lease.owner)
            self._batch.put(LEASE + pack_u64(lease.id), layout.encode(record))
            self._last_owner = max(self._last_owner, lease.owner)

    def end(self, revision: int, log_time_ms: int, members: bytes, command_time: object = None) -> None:
        """Make the storage a durable state, which belongs to a backup of `revision` that was made at `log_time_ms`.

        Leases go on from that time. `members` is the configuration, as consensus encodes it. The cluster's version is
        `OLDEST`, because the members may be restored by different programs. `command_time` is from the extension, or
        None if the backup has none.
        """
        index, newest = first_index(revision), revision + RESTORED_AHEAD
        epoch = Epoch(0, newest + 1, log_time_ms)
        position = Position(
            FORMAT, index, FIRST_TERM, 0, newest, newest, log_time_ms, index + 1, epoch, command_time=command_time
        )
        self._batch.put(M_POSITION, layout.encode(position))
        self._batch.put(M_MEMBERS, members)
        self._batch.put(M_FORMAT, b"%d" % versions.OLDEST)
        self._write()
        self._storage.flush()

    def _put(self, key: bytes, value: bytes | None) -> None:
        if value is None:
            self._batch.delete(key)
        else:
            self._batch.put(key, value)
        self._in_batch += 1
        self._batch_bytes += len(key) + len(value or b"")
        if self._in_batch >= _BATCH_RECORDS or self._batch_bytes >= _BATCH_BYTES:
            self._write()

    def _write(self) -> None:
        self._storage.write(self._batch)
        self._batch, self._in_batch, self._batch_bytes = self._storage.batch(), 0, 0
