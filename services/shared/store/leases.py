"""Leases that many records share, for records that expire. A lease for each record would cost as much as the record,
and the store holds at most half a million leases.

A lease may end early: it was revoked, it expired while the machine slept, or the store was restored from a backup. Then
the store refuses to put a record under it, and nothing has changed. The code that runs requests and jobs
(`endpoints.py`, `worker.py`) passes such a refusal to `forget_lost` and tries again: the next attempt gets new leases.
"""

from __future__ import annotations

import asyncio
import time
import weakref
from collections.abc import Callable
from typing import Final

import kvstore

# When a lease ends, one log entry deletes all its records, and other requests wait for that. With 1,000 records, one
# request in a thousand waits for a new lease, and half a million leases are enough for 5,000 requests a second all day.
LEASE_RECORDS_MAX: Final = 1000

# All leases of this process. A refusal does not say which lease is gone, so `forget_lost` replaces all of them.
_all: Final[weakref.WeakSet[SharedLease]] = weakref.WeakSet()


def forget_lost(refusal: kvstore.Refused, began_s: float) -> bool:
    """Return whether the store refused because a lease is gone, or has too many bytes of records. If so, replace the
    leases that were granted before `began_s`, the start of the refused request by `time.monotonic`. Many requests may
    meet the same lost lease: the first one gets a new lease, and the others share it."""
    if refusal.code not in ("lease_not_found", "lease_full"):
        return False
    for lease in _all:
        lease.forget(began_s)
    return True


class SharedLease:
    """A lease that many records share, replaced when it is full or `fills_s` old. One per process and kind of record.

    A record is kept for at least `kept_s`. It is kept for at most two `fills_s` longer: one while the lease fills, and
    one because clocks differ."""

    def __init__(
        self, store: kvstore.Client, kept_s: float, fills_s: float, clock_s: Callable[[], float] = time.monotonic
    ) -> None:
        self._store = store
        self._kept_s = kept_s
        self._fills_s = fills_s
        self._clock_s = clock_s
        self._granting = asyncio.Lock()
        self._lease = self._room = 0
        self._fills_until_s = 0.0
        self._granted_at_s = 0.0  # by `time.monotonic`, also if a test sets `clock_s`
        _all.add(self)

    async def take(self, records: int = 1) -> int:
        """Return the id of a lease with room for `records` more records, and count them. They count even if the caller
        writes none, because its request was refused."""
        if not self._has_room(records):
            async with self._granting:
                if not self._has_room(records):
                    granted_at_s = self._clock_s()
                    self._lease = (await self._store.grant_lease(self._kept_s + 2 * self._fills_s)).lease
                    self._room, self._fills_until_s = LEASE_RECORDS_MAX, granted_at_s + self._fills_s
                    self._granted_at_s = time.monotonic()
        self._room -= records
        return self._lease

    def forget(self, before_s: float) -> None:
        """Get a new lease for the next record, if this one was granted before `before_s`."""
        if self._granted_at_s < before_s:
            self._room = 0

    def _has_room(self, records: int) -> bool:
        return self._room >= records and self._clock_s() < self._fills_until_s
