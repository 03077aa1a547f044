"""A workload that grants, renews, revokes and abandons leases, each with one attached record.

A record with a TTL is checked as a lease that is never renewed or revoked.
"""

from __future__ import annotations

import asyncio
import itertools
from random import Random

from msgspec import Struct

from kvstore import Client, OutcomeUnknown, Refused, Unavailable
from tests.support.checkers.history import History
from tests.support.checkers.leases import (
    LEASE_NOT_FOUND,
    Attach,
    FinalRead,
    Grant,
    KeepAlive,
    Read,
    Revoke,
    check_lease,
)
from tests.support.workloads.base import run_step_or_burst, try_call

# Short enough that many leases expire during a run, but long enough to be renewed across an election.
TTLS_S = (1.0, 2.0, 4.0)
# At the end, every lease must expire within its TTL plus a second or two for the leader to propose the expiry.
FINAL_POLLS = 30
FINAL_POLL_INTERVAL_S = 0.5


class _Lease(Struct):
    name: str
    id: int  # 0 for a record with a time to live
    key: bytes


class LeaseWorkload:
    name = "leases"

    def __init__(self, history: History, *, timeout_s: float, hot: int = 3, prefix: bytes = b"leases/") -> None:
        self.history = history.part(self.name)
        self._timeout_s = timeout_s
        self._hot_count = hot
        self._prefix = prefix
        self._numbers = itertools.count(1)
        self._leases: list[_Lease] = []

    async def set_up(self, kv: Client) -> None:
        """Do nothing, because leases are granted during the run."""

    async def step(self, kv: Client, worker: int, rng: Random) -> None:
        await run_step_or_burst(lambda: self._step(kv, worker, rng), rng)

    async def _step(self, kv: Client, worker: int, rng: Random) -> None:
        roll = rng.random()
        if roll < 0.15 or not self._leases:
            create = self._put_with_ttl if roll < 0.04 else self._grant
            await create(kv, worker, rng.choice(TTLS_S))
            return
        lease = rng.choice(self._leases[-self._hot_count :])
        if roll < 0.5 and lease.id:
            entry = self.history.begin(worker, KeepAlive(lease.name))
            result = await try_call(
                entry, kv.keep_lease(lease.id, timeout=self._timeout_s), expected_codes=(LEASE_NOT_FOUND,)
            )
            if result is not None:
                entry.ok(LEASE_NOT_FOUND if isinstance(result, Refused) else None)
        elif roll < 0.95 or not lease.id:
            entry = self.history.begin(worker, Read(lease.name))
            record = await try_call(entry, kv.range(lease.key, timeout=self._timeout_s))
            if record is not None and not isinstance(record, Refused):
                entry.ok(bool(record.records))
        else:
            entry = self.history.begin(worker, Revoke(lease.name))
            revoked = await try_call(
                entry, kv.revoke_lease(lease.id, timeout=self._timeout_s), expected_codes=(LEASE_NOT_FOUND,)
            )
            if revoked is not None:
                entry.ok(LEASE_NOT_FOUND if isinstance(revoked, Refused) else None)

    async def _grant(self, kv: Client, worker: int, ttl_s: float) -> None:
        name = f"l{next(self._numbers)}"
        entry = self.history.begin(worker, Grant(name, ttl_s))
        result = await try_call(entry, kv.grant_lease(ttl_s, timeout=self._timeout_s))
        if result is None or isinstance(result, Refused):
            return
        entry.ok()
        lease = _Lease(name, result.lease, self._prefix + name.encode())
        self._leases.append(lease)
        entry = self.history.begin(worker, Attach(name))
        put = await try_call(
            entry, kv.put(lease.key, b"", lease=lease.id, timeout=self._timeout_s), expected_codes=(LEASE_NOT_FOUND,)
        )
        if put is not None:
            entry.ok(LEASE_NOT_FOUND if isinstance(put, Refused) else None)

    async def _put_with_ttl(self, kv: Client, worker: int, ttl_s: float) -> None:
        name = f"l{next(self._numbers)}"
        record = _Lease(name, 0, self._prefix + name.encode())
        entry = self.history.begin(worker, Grant(name, ttl_s))
        result = await try_call(entry, kv.put(record.key, b"", ttl=ttl_s, timeout=self._timeout_s))
        if result is not None and not isinstance(result, Refused):
            entry.ok()
            self.history.begin(worker, Attach(name)).ok()
            self._leases.append(record)

    async def finish(self, kv: Client) -> None:
        surviving = list(self._leases)
        for _ in range(FINAL_POLLS):
            surviving = [lease for lease in surviving if await self._record_exists(kv, lease)]
            if not surviving:
                break
            await asyncio.sleep(FINAL_POLL_INTERVAL_S)
        for lease in self._leases:
            self.history.begin(-1, FinalRead(lease.name)).ok(lease in surviving)

    async def _record_exists(self, kv: Client, lease: _Lease) -> bool:
        try:
            return await kv.get(lease.key, timeout=self._timeout_s) is not None
        except (Unavailable, OutcomeUnknown):
            return True  # unknown, so poll again

    def check(self) -> None:
        for lease in self._leases:
            check_lease([entry for entry in self.history.entries if entry.operation.lease == lease.name])
