"""Makes a new state from a backup. It has the backup's records and leases, but no history and no sessions.

It also has the backup's access keys and revoked certificates. So it is never more open than the old store was, and
programs go on with the keys that they have. A key, secret or certificate that has ended since the backup is valid
again, until somebody ends it again.

The leases belong to no access key any more: only an admin key can use them.

Its revisions and its log begin `RESTORED_AHEAD` above the backup's revision. The old store may have gone on after the
backup, and its clients remember revisions, leases, sessions and fencing tokens of that time. The restored store must
not use these numbers again. Otherwise a watch would miss events, a compare would hold by chance, and a client would
revoke a lease of another one.
"""

from __future__ import annotations

from kvstore.protocol import versions
from kvstore.protocol.backup import SavedLease
from kvstore.protocol.model import RESTORED_AHEAD, AccessKey, Record
from kvstore.protocol.packing import pack
from kvstore.state import layout
from kvstore.state.access import Access
from kvstore.state.layout import (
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
from kvstore.state.storage import Storage

FIRST_TERM = 1
# Records in one write batch of the storage.
_BATCH_RECORDS = 1000


def first_index(revision: int) -> int:
    """Return the first index of the log after restoring a backup of this revision.

    The first entry stands for all that the backup holds. The index is not 1, where an empty log begins: so the leader
    knows that it must send a snapshot to a node that joins.
    """
    return revision + RESTORED_AHEAD


class Restoring:
    """Fills an empty storage. Call `records` and `leases` as often as needed, then `end`."""

    def __init__(self, storage: Storage) -> None:
        self._storage = storage
        self._batch = storage.batch()
        self._in_batch = 0
        self._version = versions.OLDEST

    def records(self, records: tuple[Record, ...]) -> None:
        put = self._batch.put
        for record in records:
            put(CURRENT + record.key, pack(record))
            if record.lease:
                put(ATTACHED + pack_u64(record.lease) + record.key, b"")
            self._in_batch += 1
            if self._in_batch >= _BATCH_RECORDS:
                self._write()
                put = self._batch.put

    def access(self, keys: tuple[AccessKey, ...]) -> None:
        if any(key.append or key.retention_ms for key in keys):
            self._version = max(self._version, versions.WITH_APPEND)
        numbers = [key.number for key in keys] + [secret.number for key in keys for secret in key.secrets]
        Access({key.name: key for key in keys}, max(numbers)).prepare(self._batch, Access({}, 0))

    def revoked(self, before_s: dict[str, int]) -> None:
        self._version = max(self._version, versions.WITH_REVOCATION)
        for name, time_s in before_s.items():
            self._batch.put(layout.REVOKED + name.encode(), b"%d" % time_s)

    def leases(self, leases: tuple[SavedLease, ...], log_time_ms: int) -> None:
        for lease in leases:
            deadline_ms = log_time_ms + lease.remaining_ms
            self._batch.put(LEASE + pack_u64(lease.id), layout.encode(LeaseRecord(FORMAT, lease.ttl_ms, deadline_ms)))

    def end(self, revision: int, log_time_ms: int, members: bytes) -> None:
        """Make the storage a durable state, which belongs to a backup of `revision` that was made at `log_time_ms`.

        Leases go on from that time. `members` is the configuration, as consensus encodes it. The cluster's version is
        the lowest that the backup's content needs. The members may be restored by different programs, so each must
        know it. The leader raises it soon.
        """
        index, newest = first_index(revision), revision + RESTORED_AHEAD
        epoch = Epoch(0, newest + 1, log_time_ms)
        position = Position(FORMAT, index, FIRST_TERM, 0, newest, newest, log_time_ms, index + 1, epoch)
        self._batch.put(M_POSITION, layout.encode(position))
        self._batch.put(M_MEMBERS, members)
        self._batch.put(M_FORMAT, b"%d" % self._version)
        self._write()
        self._storage.flush()

    def _write(self) -> None:
        self._storage.write(self._batch)
        self._batch, self._in_batch = self._storage.batch(), 0
