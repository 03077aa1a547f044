"""Leases, which delete their attached records unless they are renewed.

A lease's TTL is measured in **log time** from the grant or the last keep-alive. When a lease expires or is revoked, all
its records are deleted in one revision.

Only an `ExpireLeases` request expires a lease, so this happens at the same entry on every replica. A leader change
neither shortens nor renews leases. None expire while the whole cluster is down, because log time stops. Only an
embedded store counts its downtime (`server/writes/log_clock.py`).

- A lease id is (log index << 16) | a per-request number (`_low_id_bits` in `applier.py`). After a recovery, ids skip
  ahead like revisions, so generated ids are never reused.
- A record is attached to at most one lease. `Put` sets the lease, and `Add` preserves it.
- A lease belongs to the access key that granted it, and is invisible to other non-admin keys: they cannot renew or
  revoke it, attach records to it, or (without full read access) describe it. A record that is already attached may stay
  attached when they overwrite it.

Records with their own TTL (`put(key, value, ttl=60)`) use **shared leases**, which the store grants for records that
expire at about the same time. A million such records need only a few leases, and rewriting a record does not leave a
lease behind each time.

- Deadlines are rounded up to a second or, for long TTLs, by at most 0.1%. This limits the number of distinct deadlines
  to about 21,000.
- A shared lease's id consists of its deadline and a slot. Slots form a binary tree: if one is full, the next bit of the
  revision selects a child. A write therefore probes few slots, however many are full.
- A shared lease has no owner and cannot be renewed or revoked, because that would affect other clients' records.

Each access key gets a fair share (`kvstore/shares.py`) of the `LEASES_MAX` leases. A lease is limited to
`model.LEASE_KEYS_MAX` records and `model.LEASE_BYTES_MAX` bytes, because one entry has to delete them all.

When an access key is removed, its leases expire as soon as they are empty. Until then they keep their deadlines,
because removing a key must not delete data.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterator
from heapq import nsmallest
from itertools import islice

from msgspec import Struct

from kvstore.protocol import model
from kvstore.protocol.errors import Refused
from kvstore.shares import Usage
from kvstore.state.access.rights import FULL_ACCESS, Rights
from kvstore.state.deadlines import Deadlines
from kvstore.state.storage import layout
from kvstore.state.storage.layout import (
    ATTACHED,
    FORMAT,
    LEASE,
    NO_LEASE,
    RECORD_LEASE,
    LeaseRecord,
    check_format,
    family_end,
    pack_u64,
)
from kvstore.state.storage.storage import Batch, Storage
from kvstore.work import Work, pace, paced, paced_sorted

# This many leases use at most 100 MB of memory, excluding their records.
LEASES_MAX = 500_000
# Limits per ExpireLeases, which keep each entry quick to apply. The leader proposes the next one immediately.
EXPIRED_RECORDS_PER_ENTRY_MAX = 4096
EXPIRED_PER_ENTRY_MAX = 4096
# A shared lease id has 34 bits for the deadline in seconds and 18 for the slot, enough for two billion records per
# deadline. Other generated ids stay below this range for 10,000 restores.
_SLOT_BITS = 18
_DEADLINE_BITS = 34
SHARED_IDS = range(0x7F << 56, (0x7F << 56) + (1 << _DEADLINE_BITS + _SLOT_BITS))
_STEPS_PER_TTL = 1024

# Maximum encoding overhead per key in a result.
_KEY_OVERHEAD_BYTES = 5

_Keys = dict[bytes, None]


class Lease(Struct, gc=False):
    """A lease and its attached `keys`, whose order changes with a restart and must not affect results or counted work.

    `size_bytes` is the total size of the keys and their records. After a restart, it is -1 until it is first needed.
    """

    id: int
    ttl_ms: int
    deadline_ms: int
    keys: _Keys
    size_bytes: int = -1
    owner: int = 0  # access key number


def _renewed_at_ms(lease: Lease) -> int:
    return lease.deadline_ms - lease.ttl_ms


class Leases:
    """All leases as of the last applied entry. `by_id` is ordered by renewal time."""

    __slots__ = ("_deadlines", "_empty", "by_id", "usage")

    def __init__(self) -> None:
        self.by_id: dict[int, Lease] = {}
        self.usage = Usage()  # by owner
        self._empty: dict[int, set[int]] = {}  # owner -> ids of leases without records
        self._deadlines = Deadlines(self._get_deadline)

    @classmethod
    def load(cls, storage: Storage) -> Leases:
        leases = cls()
        for key, encoded in storage.scan(LEASE, family_end(LEASE)):
            record = layout.decode_lease_record(encoded)
            check_format(record.format)
            lease_id = int.from_bytes(key[1:], "big")
            leases.by_id[lease_id] = Lease(lease_id, record.ttl_ms, record.deadline_ms, {}, owner=record.owner)
        leases.by_id = {lease.id: lease for lease in sorted(leases.by_id.values(), key=_renewed_at_ms)}
        # Even an empty scan reads the first block of each table, and damage there would prevent startup.
        for key, _ in storage.scan(ATTACHED, family_end(ATTACHED)) if leases.by_id else ():
            leases.by_id[int.from_bytes(key[1:9], "big")].keys[key[9:]] = None
        for lease in leases.by_id.values():
            leases._update_usage(lease, 1)
        deadlines = [(lease.deadline_ms, lease.id) for lease in leases.by_id.values()]
        leases._deadlines = Deadlines(leases._get_deadline, deadlines)
        return leases

    def expiry_due(self, log_time_ms: int) -> bool:
        return self._deadlines.due(log_time_ms) is not None

    def abandoned_ids(self, is_removed: Callable[[int], bool]) -> list[int]:
        """Return up to `EXPIRED_PER_ENTRY_MAX` sorted ids of empty leases whose access key was removed."""
        owner = min(filter(is_removed, self._empty), default=None)
        return [] if owner is None else nsmallest(EXPIRED_PER_ENTRY_MAX, self._empty[owner])

    def _update_usage(self, lease: Lease, delta: int) -> None:
        """Update the per-owner accounting for an added (1) or removed (-1) lease."""
        self.usage.add(lease.owner, delta)
        if lease.keys or not lease.owner:
            return
        empty = self._empty.setdefault(lease.owner, set())
        if delta > 0:
            empty.add(lease.id)
        else:
            empty.remove(lease.id)
        if not empty:
            del self._empty[lease.owner]

    def _get_deadline(self, lease_id: int) -> int | None:
        lease = self.by_id.get(lease_id)
        return None if lease is None else lease.deadline_ms

    def iter_expired(self, log_time_ms: int, changes: LeaseChanges) -> Iterator[Lease]:
        """Yield expired leases in deadline order, taking the current entry's `changes` into account.

        The caller must remove each lease before advancing the iterator, or else pass it to `expire_again`.
        """
        while self.expiry_due(log_time_ms):
            lease = changes.find(self._deadlines.pop())
            if lease is not None and lease.deadline_ms > log_time_ms:
                self._deadlines.add(lease.deadline_ms, lease.id)  # renewed earlier in this entry
            elif lease is not None:
                yield lease

    def expire_again(self, lease: Lease) -> None:
        self._deadlines.add(lease.deadline_ms, lease.id)

    def renewals(self, since_ms: int, after_id: int, limit: int) -> tuple[list[model.Renewal], bool]:
        """Return the first `limit` renewals after (`since_ms`, `after_id`), and whether more follow. May pause."""
        # A backup follower polls five times a second, so avoid copying many more leases than it needs.
        leases = list(islice(reversed(self.by_id.values()), 1))
        if not leases or _renewed_at_ms(leases[0]) < since_ms:
            return [], False
        while len(leases) < len(self.by_id) and _renewed_at_ms(leases[-1]) >= since_ms:
            leases = list(islice(reversed(self.by_id.values()), 16 * len(leases)))
        leases.reverse()
        # Leases renewed in the same millisecond are not sorted by id, so include all ties at both ends.
        last = leases[min(bisect_right(leases, since_ms, key=_renewed_at_ms) + limit, len(leases) - 1)]
        start = bisect_left(leases, since_ms, key=_renewed_at_ms)
        end = bisect_right(leases, _renewed_at_ms(last), key=_renewed_at_ms)
        renewals = paced_sorted(
            model.Renewal(_renewed_at_ms(lease), lease.id, lease.ttl_ms, lease.owner)
            for lease in paced(leases[start:end], 2)
            if _renewed_at_ms(lease) > since_ms or lease.id > after_id
        )
        return renewals[:limit], len(renewals) > limit

    def logical_state(self) -> list[tuple[int, int, int, list[bytes]]]:
        ordered = [lease for _, lease in sorted(self.by_id.items())]
        return [(lease.id, lease.ttl_ms, lease.deadline_ms, sorted(lease.keys)) for lease in ordered]

    def owners(self) -> list[tuple[int, int]]:
        return [(lease.id, lease.owner) for _, lease in sorted(self.by_id.items()) if lease.owner]

    def authorize_describe(self, request: model.DescribeLease, rights: Rights) -> Refused | None:
        """Return an error if the client may not see the requested lease details, otherwise None.

        Clients that may read all records can see all leases, because backups need them. Listing the attached keys
        requires read permission for each one, and the error does not reveal them.
        """
        lease = self.by_id.get(request.lease)
        if lease is None or rights.reads.contains(b"", b""):
            return None
        if not rights.owns(lease.owner):
            return lease_not_found(request.lease)
        if request.keys and not all(rights.reads.contains(key, None) for key in lease.keys):
            return Refused(f"{rights.name} may not read all records attached to lease {lease.id}", code="access_denied")
        return None

    def describe(self, request: model.DescribeLease, log_time_ms: int) -> model.LeaseStatus:
        """Return the status of a lease. Raises `Refused`: `lease_not_found`, `result_too_large`."""
        lease = self.by_id.get(request.lease)
        if lease is None:
            raise lease_not_found(request.lease)
        if request.keys and sum(map(len, lease.keys)) + _KEY_OVERHEAD_BYTES * len(lease.keys) > model.RESULT_BYTES_MAX:
            raise Refused(
                f"the keys attached to lease {lease.id} exceed the result limit of {model.RESULT_BYTES_MAX} bytes; "
                "request the lease without its keys",
                code="result_too_large",
            )
        remaining_ms = max(0, lease.deadline_ms - log_time_ms)
        keys = tuple(sorted(lease.keys)) if request.keys else ()
        return model.LeaseStatus(lease.id, lease.ttl_ms, remaining_ms, len(lease.keys), keys, lease.owner)

    def mark_committed(self, changes: LeaseChanges) -> None:
        """Merge an entry's changes once the batch filled by `prepare` has been written."""
        for lease_id, lease in changes.changed.items():
            if lease_id in self.by_id:
                self._update_usage(self.by_id[lease_id], -1)
            if lease is None:
                self.by_id.pop(lease_id, None)  # missing if granted in the same entry
            else:
                if lease_id in changes.granted:
                    self._deadlines.add(lease.deadline_ms, lease_id)
                if lease_id in self.by_id and _renewed_at_ms(self.by_id[lease_id]) != _renewed_at_ms(lease):
                    del self.by_id[lease_id]  # move it to the end
                self.by_id[lease_id] = lease
                for key, is_attached in changes.attached.get(lease_id, {}).items():
                    if is_attached:
                        lease.keys[key] = None
                    else:
                        lease.keys.pop(key, None)  # missing if attached in the same entry
                self._update_usage(lease, 1)


class LeaseChanges:
    """The current entry's uncommitted changes to `Leases`.

    Leases are copied on write, but their `keys` are not, so the cost of a change is independent of the number of
    records. `keys` reflects the state before the entry. Use `attached_keys` for the current state.
    """

    __slots__ = (
        "_base",
        "_key_deltas",
        "_usage",
        "attached",
        "changed",
        "count",
        "granted",
        "now_ms",
        "rights",
        "version",
    )

    def __init__(self, base: Leases, version: int) -> None:
        self._base = base
        self.version = version
        self.changed: dict[int, Lease | None] = {}  # None: expired or revoked
        self.granted: set[int] = set()  # by this entry
        self.attached: dict[int, dict[bytes, bool]] = {}  # lease -> keys attached (True) or detached (False)
        self._key_deltas: dict[int, int] = {}  # lease -> net change in its number of keys
        self.count = len(base.by_id)
        self._usage = base.usage  # copied on write
        self.rights = FULL_ACCESS
        """The permissions of the client whose request is being executed."""
        self.now_ms = 0
        """The log time of the entry."""

    def find(self, lease_id: int) -> Lease | None:
        if lease_id in self.changed:
            return self.changed[lease_id]
        return self._base.by_id.get(lease_id)

    def require(self, lease_id: int) -> Lease:
        lease = self.find(lease_id)
        if lease is None:
            raise lease_not_found(lease_id)
        return lease

    def require_owned(self, lease_id: int) -> Lease:
        """Return the lease if the client may use it. Raises `Refused(lease_not_found)`."""
        lease = self.require(lease_id)
        if not self.rights.owns(lease.owner):
            raise lease_not_found(lease_id)
        return lease

    def attached_keys(self, lease_id: int) -> list[bytes]:
        attached = dict.fromkeys(self.require(lease_id).keys, True) | self.attached.get(lease_id, {})
        return paced_sorted([key for key, is_attached in attached.items() if is_attached])

    def key_count(self, lease_id: int) -> int:
        return len(self.require(lease_id).keys) + self._key_deltas.get(lease_id, 0)

    def check_key_count(self, lease_id: int, added: int) -> None:
        """Check that `added` more records can be attached. Raises `Refused`: `lease_not_found`, `lease_full`."""
        if len(self.require_owned(lease_id).keys) + self._key_deltas.get(lease_id, 0) + added > model.LEASE_KEYS_MAX:
            raise Refused(
                f"lease {lease_id} would have more than {model.LEASE_KEYS_MAX} records; use another one",
                code="lease_full",
            )

    def check_bytes(self, lease_id: int, added_bytes: int, get: Callable[[bytes], bytes | None]) -> None:
        """Raise `Refused(lease_full)` if the lease cannot grow by `added_bytes`. See `total_bytes` for `get`."""
        if added_bytes > 0 and self.total_bytes(lease_id, get) + added_bytes > model.LEASE_BYTES_MAX:
            raise Refused(
                f"lease {lease_id} would have more than {model.LEASE_BYTES_MAX} bytes of records; use another one",
                code="lease_full",
            )

    def total_bytes(self, lease_id: int, get: Callable[[bytes], bytes | None]) -> int:
        """Return the total size of a lease's keys and records.

        The first call after a restart reads all of the lease's packed records through `get`.
        """
        lease = self.require(lease_id)
        if lease.size_bytes < 0:
            # Cache it in place, because `changed` must be the same on all replicas. If this is the committed lease, the
            # entry has not changed its size yet.
            lease.size_bytes = sum(len(key) + len(get(key) or b"") for key in paced(self.attached_keys(lease_id), 5))
        return lease.size_bytes

    def grant(self, lease_id: int, ttl_ms: int, now_ms: int, enforce_share: bool) -> None:
        """Grant a lease. With `enforce_share`, the client is limited to its fair share.

        Raises `Refused`: `lease_exists`, `too_many_leases`.
        """
        if self.find(lease_id) is not None:
            raise Refused(f"there is a lease {lease_id} already", code="lease_exists")
        self.check_count(1)
        if enforce_share and not self._usage.allows(LEASES_MAX, self.rights.number):
            raise Refused(f"{self.rights.name} has its share of all leases; end some first", code="too_many_leases")
        self.add(Lease(lease_id, ttl_ms, now_ms + ttl_ms, {}, 0, self.rights.number))

    def check_count(self, added: int) -> None:
        if self.count + added > LEASES_MAX:
            raise Refused(f"there are {LEASES_MAX} leases; let some expire first", code="too_many_leases")

    def add(self, lease: Lease) -> None:
        """Add a lease without checking any limits."""
        self.changed[lease.id] = lease
        self.granted.add(lease.id)
        self._update_usage(lease.owner, 1)

    def check_not_shared(self, lease_id: int) -> None:
        """Raise `Refused` if the id is reserved for shared leases, which clients cannot grant, renew or revoke."""
        lease = self.find(lease_id)
        if lease_id in SHARED_IDS and (lease is None or not lease.owner):
            raise Refused(
                f"the id {lease_id} is for records with a ttl, which share their leases: put the record again or "
                "delete it, and grant leases with other ids"
            )

    def _update_usage(self, owner: int, delta: int) -> None:
        if self._usage is self._base.usage:
            self._usage = self._usage.copy()
        self._usage.add(owner, delta)
        self.count += delta

    def check_append(self, before: bytes | None, lease_id: int) -> None:
        """Validate a put under an append-only prefix. `before` is the existing record, and `lease_id` is `Put.lease`.

        Raises `Refused`: `record_exists`, `lease_not_found`, or `access_denied` if the lease could expire too early.
        """
        name = self.rights.name
        retention_ms = self.rights.retention_ms
        if before is not None:
            raise Refused(f"this record exists, and {name} may only append here: use a new key", code="record_exists")
        if not retention_ms:
            raise Refused(f"{name} may only append here, and has no retention: use no lease", code="access_denied")
        if lease_id < 0:
            if -lease_id < retention_ms:
                raise Refused(
                    f"{name} may only append here, and has a retention of {retention_ms} ms: use at least that ttl",
                    code="access_denied",
                )
        elif self.require_owned(lease_id).deadline_ms < self.now_ms + retention_ms:
            raise Refused(
                f"{name} may only append here, and lease {lease_id} ends within its retention of {retention_ms} ms: "
                "use a lease that lasts longer",
                code="access_denied",
            )

    def check_writable(self, lease_id: int, work: Work) -> None:
        """Raise `Refused(access_denied)` unless the client may still write every record attached to its lease.

        Otherwise it could hold a lock indefinitely after losing the permission. Also raises `Refused(lease_not_found)`
        and `TooMuchWork`.
        """
        attached = dict.fromkeys(self.require_owned(lease_id).keys, True) | self.attached.get(lease_id, {})
        keys = work.each(attached, 1)
        if self.version >= 15:
            # Charge for all keys first, because the position of a forbidden one differs between replicas.
            keys = paced(list(keys), 1)
        for key in keys:
            if attached[key] and not self.rights.may_write(key):
                message = f"{self.rights.name} may not write all records of lease {lease_id}, so it cannot renew it"
                raise Refused(message, code="access_denied")

    def renew(self, lease_id: int, now_ms: int) -> Lease:
        lease = self.require_owned(lease_id)
        renewed = Lease(lease_id, lease.ttl_ms, now_ms + lease.ttl_ms, lease.keys, lease.size_bytes, lease.owner)
        self.changed[lease_id] = renewed
        return renewed

    def remove(self, lease_id: int) -> None:
        """Remove a lease whose records have already been deleted."""
        remaining = len(self.require(lease_id).keys) + self._key_deltas.pop(lease_id, 0)
        assert not remaining
        self._update_usage(self.require(lease_id).owner, -1)
        self.changed[lease_id] = None

    def track_write(self, key: bytes, record: bytes | None, before: bytes | None) -> None:
        """Update lease attachments and sizes after a record is written or deleted."""
        old = NO_LEASE if before is None else before[RECORD_LEASE]
        new = NO_LEASE if record is None else record[RECORD_LEASE]
        if old == new:
            if record is not None and before is not None and new != NO_LEASE and len(record) != len(before):
                lease = self._get_mutable(int.from_bytes(new, "big"))
                if lease.size_bytes >= 0:
                    lease.size_bytes += len(record) - len(before)
            return
        if old != NO_LEASE:
            assert before is not None
            self._update_attachment(int.from_bytes(old, "big"), key, -len(key) - len(before))
        if new != NO_LEASE:
            assert record is not None
            self._update_attachment(int.from_bytes(new, "big"), key, len(key) + len(record))

    def _update_attachment(self, lease_id: int, key: bytes, delta_bytes: int) -> None:
        """Attach a key if `delta_bytes` is positive, or detach it if negative."""
        lease = self._get_mutable(lease_id)
        self.attached.setdefault(lease_id, {})[key] = delta_bytes > 0
        self._key_deltas[lease_id] = self._key_deltas.get(lease_id, 0) + (1 if delta_bytes > 0 else -1)
        if lease.size_bytes >= 0:
            lease.size_bytes += delta_bytes

    def _get_mutable(self, lease_id: int) -> Lease:
        """Return this entry's own copy of a lease. Its `keys` are still shared and must not be modified."""
        lease = self.changed.get(lease_id)
        if lease is None:
            lease = self.require(lease_id)
            lease = Lease(lease_id, lease.ttl_ms, lease.deadline_ms, lease.keys, lease.size_bytes, lease.owner)
            self.changed[lease_id] = lease
        return lease

    def effects(self) -> list[object]:
        """Return the entry's changes, for `checksum.py`."""
        return [
            lease_id
            if lease is None
            else (lease_id, lease.ttl_ms, lease.deadline_ms, lease.owner, self.key_count(lease_id))
            for lease_id, lease in paced(self.changed.items(), 1)
        ]

    def prepare(self, batch: Batch) -> None:
        for lease_id, lease in self.changed.items():
            pace(2)
            if lease is None:
                batch.delete(LEASE + pack_u64(lease_id))
            else:
                record = LeaseRecord(FORMAT, lease.ttl_ms, lease.deadline_ms, lease.owner)
                batch.put(LEASE + pack_u64(lease_id), layout.encode(record))
        for lease_id, keys in self.attached.items():
            prefix = ATTACHED + pack_u64(lease_id)
            for key, is_attached in paced(keys.items(), 2):
                if is_attached:
                    batch.put(prefix + key, b"")
                else:
                    batch.delete(prefix + key)


class LeaseMoves:
    """Tracks the records that one request moves between leases, so that limits are checked before anything changes."""

    __slots__ = ("_changes", "_deltas", "_get", "_new")

    def __init__(self, changes: LeaseChanges, get: Callable[[bytes], bytes | None]) -> None:
        self._changes = changes
        self._get = get
        self._deltas: dict[int, tuple[int, int]] = {}  # lease -> net change in (records, bytes)
        self._new: dict[int, Lease] = {}  # shared leases to grant in `finish`

    def write(self, key: bytes, before: bytes | None, lease: int, size_bytes: int) -> None:
        """Account for replacing `before` with a record of `size_bytes` attached to `lease` (0: no lease, or deleted).

        Raises `Refused`: `lease_not_found`, `lease_full`.
        """
        old_lease = 0 if before is None else int.from_bytes(before[RECORD_LEASE], "big")
        if old_lease and before is not None:
            self._move(old_lease, -1, -len(key) - len(before))
        if lease:
            records, added_bytes = self._move(lease, 1, len(key) + size_bytes)
            if lease != old_lease:
                self._changes.check_key_count(lease, records)
            elif not self._changes.rights.reads.contains(key, None):
                self._changes.require_owned(lease)  # do not reveal whether the record is attached to this lease
            self._changes.check_bytes(lease, added_bytes, self._get)

    def write_with_ttl(self, key: bytes, before: bytes | None, ttl_ms: int, size_bytes: int, revision: int) -> int:
        """Account for a write with a TTL, and return the id of its shared lease.

        Raises `Refused`: `too_many_leases`, `lease_full`.
        """
        step_s = 1 << (ttl_ms // (2000 * _STEPS_PER_TTL)).bit_length()
        deadline_s = -(-(self._changes.now_ms + ttl_ms) // (1000 * step_s)) * step_s
        return self._assign_shared_lease(key, before, deadline_s, size_bytes, revision)

    def write_keeping_deadline(self, key: bytes, before: bytes, lease_id: int, size_bytes: int, revision: int) -> int:
        """Account for overwriting a record on a shared lease, and return the lease id to use.

        A record that no longer fits moves to another lease. Otherwise, other clients could block the write by filling
        the lease.
        """
        changes = self._changes
        lease = changes.require(lease_id)
        added_bytes = self._deltas.get(lease_id, (0, 0))[1] + size_bytes - len(before)
        is_full = not lease.owner and changes.total_bytes(lease_id, self._get) + added_bytes > model.LEASE_BYTES_MAX
        if not is_full or not changes.rights.reads.contains(key, None):
            self.write(key, before, lease_id, size_bytes)
            return lease_id
        deadline_s = -(-max(lease.deadline_ms, changes.now_ms + 1) // 1000)
        return self._assign_shared_lease(key, before, deadline_s, size_bytes, revision)

    def _assign_shared_lease(
        self, key: bytes, before: bytes | None, deadline_s: int, size_bytes: int, revision: int
    ) -> int:
        if before is not None:
            self.write(key, before, 0, 0)
        changes = self._changes
        size_bytes = len(key) + size_bytes
        first_id = SHARED_IDS.start + (deadline_s % (1 << _DEADLINE_BITS) << _SLOT_BITS)
        for bits in range(_SLOT_BITS):
            lease_id = first_id + (1 << bits) + revision % (1 << bits)
            lease = changes.find(lease_id)
            if lease is None and lease_id not in self._new:
                changes.check_count(len(self._new) + 1)
                # Preserve the invariant that deadline minus TTL is the time of the grant.
                self._new[lease_id] = Lease(lease_id, 1000 * deadline_s - changes.now_ms, 1000 * deadline_s, {}, 0)
            # A new lease always has room, because a whole request fits in one lease.
            if lease is None or self._has_room(lease, 1000 * deadline_s, size_bytes):
                self._move(lease_id, 1, size_bytes)
                return lease_id
        code = "too_many_leases" if changes.version >= 14 else "lease_full"  # unlike a full lease, this is transient
        raise Refused("too many records end at this time; try again, or use another ttl", code=code)

    def finish(self) -> None:
        """Grant the new shared leases. Call this once the request can no longer fail, before applying it."""
        for lease in self._new.values():
            self._changes.add(lease)

    def _has_room(self, lease: Lease, deadline_ms: int, size_bytes: int) -> bool:
        changes = self._changes
        records, added_bytes = self._deltas.get(lease.id, (0, 0))
        # A lease restored from a backup may have the same id but a different deadline.
        if lease.owner or lease.deadline_ms != deadline_ms:
            return False
        if len(lease.keys) + changes._key_deltas.get(lease.id, 0) + records >= model.LEASE_KEYS_MAX:
            return False
        total_bytes = lease.size_bytes if lease.size_bytes >= 0 else changes.total_bytes(lease.id, self._get)
        return total_bytes + added_bytes + size_bytes <= model.LEASE_BYTES_MAX

    def _move(self, lease: int, records: int, size_bytes: int) -> tuple[int, int]:
        old_records, old_bytes = self._deltas.get(lease, (0, 0))
        delta = self._deltas[lease] = old_records + records, old_bytes + size_bytes
        return delta


def list_leases(storage: Storage, request: model.ListLeases) -> model.LeaseList:
    """Return a page of lease ids, in time proportional to the page size."""
    limit = min(request.limit or model.LEASES_PER_PAGE_MAX, model.LEASES_PER_PAGE_MAX)
    ids: list[int] = []
    for key, _ in storage.scan(LEASE + pack_u64(request.after + 1), family_end(LEASE)):
        if len(ids) == limit:
            return model.LeaseList(tuple(ids), True)
        ids.append(int.from_bytes(key[1:], "big"))
    return model.LeaseList(tuple(ids))


def lease_not_found(lease_id: int) -> Refused:
    message = f"there is no lease {lease_id}: it was never granted, was revoked, or has expired"
    return Refused(message, code="lease_not_found")
