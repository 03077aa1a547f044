"""Balances a queue's partitions across its workers.

Each worker attaches a membership record to its lease, plus an ownership record for each of its partitions, whose
revision serves as a fencing token. All workers watch these records, and any worker below its fair share claims free
partitions. Jobs therefore need no individual claims, and workers never compete for them.

A worker above its share releases partitions once they are idle (`Dispatcher.shed`).

A member is *unavailable*, with a share of 0, while it is stopping, unhealthy, or blocked by a long-running suspect (see
`suspects.py`). If it cannot even release its partitions, it revokes its lease.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from kvstore.client.queue.attempts import affects_all_workers
from kvstore.client.queue.dispatch import PAUSE_MAX_S, PAUSE_S, Dispatcher
from kvstore.client.queue.jobs import Queue
from kvstore.client.queue.store import Store
from kvstore.client.queue.suspects import POLL_S, Marks
from kvstore.protocol.errors import KvError, Refused
from kvstore.protocol.model import Add, Compare, Delete, Put, Txn, absent, unchanged
from kvstore.system.timing.backoff import backoff_s

_AWAY: Final = b"away"
_HANGS_S: Final = 600.0  # a job that runs this long is probably stuck, and is logged once


class Member:
    """A worker's membership of a queue, across all its leases. `log` is `Worker.log`.

    For each lease, call `join`, then run `balance_loop` and `shed_loop` concurrently.
    """

    _dispatcher: Dispatcher

    def __init__(
        self, store: Store, queue: Queue, lease_s: float, assumes_crash: bool, log: Callable[..., None]
    ) -> None:
        self._store = store
        self._queue = queue
        self._lease_s = lease_s
        self._assumes_crash = assumes_crash
        self._log = log
        self._woken = asyncio.Event()
        self._unreleased: list[Marks] = []  # closed partitions that we may still own in the store
        self._is_stopping = False
        self._failures = 0  # relapses since the worker was last stable
        self._next_try_s = 0.0  # on the loop's clock
        self._lease = self._share = 0
        self._is_needed = False
        self._value = b""  # the value of the membership record
        self._opened: dict[int, Compare] = {}  # by partition, so that no fence is reused
        self._unbalanced_since_ms: int | None = None
        self.knows_share = False
        self.unable_since_ms: int | None = None

    def _warn(self, error: KvError) -> None:
        # Closing the client is a normal way to stop a worker. `Worker.run` warns if the worker keeps running.
        level = logging.DEBUG if error.code == "closed" else logging.WARNING
        self._log(level, "worker is waiting for the store", code=error.code)

    async def join(self, lease: int) -> None:
        """Register as a member. Raises `KvError`."""
        await self.release()  # the previous lease may have survived an outage
        self._lease, self._share, self._unbalanced_since_ms = lease, 0, None
        await self._tell(b"" if self.unable_since_ms is None else _AWAY)

    async def _tell(self, value: bytes) -> None:
        self._value = b"unknown"  # until the store responds
        await self._store.put(b"%bmember/%d" % (self._queue.workers_prefix, self._lease), value, lease=self._lease)
        self._value = value

    def stop(self) -> None:
        """Stop starting jobs. `shed_loop` returns once none are running."""
        self._is_stopping = True
        self._dispatcher.shed(0, is_leaving=True)
        self._woken.set()

    def end(self) -> None:
        """Mark all partitions for release. Call `release` once their cancelled jobs have exited."""
        self.knows_share = False
        self._unreleased += [partition.marks for partition in self._dispatcher.partitions.values()]

    async def release(self) -> bool:
        """Release the closed partitions. Returns False if any release failed."""

        async def release(marks: Marks) -> None:
            try:
                await marks.release(self._store)
            except KvError as error:
                errors.append(error)
            else:
                self._unreleased.remove(marks)

        errors: list[KvError] = []
        await asyncio.gather(*map(release, tuple(self._unreleased)))
        if errors:
            self._warn(errors[0])
        return not errors

    # --- claiming partitions ------------------------------------------------------------------------------------------

    def use(self, dispatcher: Dispatcher) -> None:
        """Set the dispatcher of the current lease."""
        self._dispatcher = dispatcher

    async def follow(self) -> None:
        """Keep the share up to date and claim free partitions, until the lease is gone."""
        while True:
            try:
                if not await self._balance():
                    return
            except KvError as error:  # running jobs continue while the lease is valid
                if isinstance(error, Refused) and affects_all_workers(error):
                    self._unbalanced_since_ms = None
                self._warn(error)
                await asyncio.sleep(PAUSE_S)

    async def _balance(self) -> bool:
        """Claim partitions, or wait for a change if there are none to claim. Returns False if the lease is gone."""
        store, queue, dispatcher, lease = self._store, self._queue, self._dispatcher, self._lease
        if self._unbalanced_since_ms is None:
            self._unbalanced_since_ms = queue.clock_ms()
        prefix = queue.workers_prefix
        found = await store.range(prefix=prefix)
        keys = [b"%bowner/%02d" % (prefix, number) for number in range(len(queue.partition_prefixes))]
        records = {record.key: record for record in sorted(found.records, key=lambda record: record.create_revision)}
        members = {record.lease: record.value for key, record in records.items() if key.startswith(prefix + b"member/")}
        if lease not in members:
            return False
        able = [member for member, value in members.items() if value != _AWAY]
        self._is_needed = not able
        self._share = len(keys) // len(able) + (able.index(lease) < len(keys) % len(able)) if lease in able else 0
        fences = {
            number: unchanged(key, records[key].mod_revision)
            for number, key in enumerate(keys)
            if key in records and records[key].lease == lease
        }
        for number, partition in tuple(dispatcher.partitions.items()):
            if fences.get(number) != partition.marks.fence:  # the store was restored, or the record was deleted by hand
                await dispatcher.close(number)
        new = {n: Marks(queue, n, fence) for n, fence in fences.items() if self._opened.get(n) != fence}
        loads = (marks.load(store, self._assumes_crash) for marks in new.values())
        for error in filter(None, await asyncio.gather(*loads, return_exceptions=True)):
            raise error
        for number, marks in new.items():
            self._opened[number] = marks.fence
            dispatcher.open(number, marks)
        if self._is_stopping:
            self.stop()
        self._woken.set()
        free = [number for number, key in enumerate(keys) if key not in records and not self._is_stopping]
        if wanted := free[: max(0, self._share - len(fences))]:
            takes = [Txn((absent(keys[n]),), (Put(keys[n], b"", lease), Add(queue.begun_key(n), 1))) for n in wanted]
            # The delete is a no-op, but a full store accepts only transactions that contain one.
            await store.txn(success=[Delete(prefix), *takes])
            return True
        self.knows_share, self._unbalanced_since_ms = True, None
        async with store.watch(prefix=prefix, from_revision=found.revision + 1) as changes:
            await anext(changes)
        return True

    # --- releasing partitions -----------------------------------------------------------------------------------------

    async def shed(self) -> None:
        """Release surplus partitions. Returns after `stop`, or when only revoking the lease can free them."""
        dispatcher, hanging = self._dispatcher, None
        while True:
            self._woken.clear()
            if not self._is_stopping:
                await self._check_ability()
            gate = dispatcher.gate
            is_unavailable = self._is_stopping or self.unable_since_ms is not None or gate.alone_for_s > self._lease_s
            share = 0 if is_unavailable else self._share
            for number in dispatcher.shed(share, is_leaving=is_unavailable):
                self._unreleased.append(dispatcher.partitions[number].marks)
                await dispatcher.close(number)
                break  # `close` yields to other tasks, so the selection may be stale
            else:
                if self._is_stopping and not dispatcher.partitions:
                    return
                is_told = await self._publish(_AWAY if is_unavailable else b"")
                is_stuck = not is_told or self._has_lasted(self._unbalanced_since_ms)
                if is_stuck and self.unable_since_ms is not None and not dispatcher.partitions:
                    return
                oldest = next(iter(gate.running), None)
                if oldest is not None and oldest is not hanging and gate.age_s(oldest) > _HANGS_S:
                    hanging, job = oldest, oldest.job
                    self._log(
                        logging.WARNING, "job has been running for ten minutes", kind=job.kind, subject=job.subject
                    )
                with suppress(TimeoutError):
                    async with asyncio.timeout(POLL_S if is_told and len(dispatcher.partitions) > share else PAUSE_S):
                        await self._woken.wait()

    async def _publish(self, value: bytes) -> bool:
        """Update the membership record and release closed partitions. Returns False on a store error."""
        try:
            if value != self._value:
                await self._tell(value)
        except KvError as error:
            self._warn(error)
            return False
        return not self._unreleased or await self.release()

    def _has_lasted(self, since_ms: int | None) -> bool:
        return since_ms is not None and self._queue.clock_ms() - since_ms > self._lease_s * 1000

    async def _check_ability(self) -> None:
        """Mark the worker unhealthy after failing for a full lease TTL, and healthy once it can read jobs again."""
        queue, now_s = self._queue, asyncio.get_running_loop().time()
        troubles = (self._dispatcher.trouble_since_ms, self._unbalanced_since_ms)
        since_ms = min((ms for ms in troubles if ms is not None), default=None)
        is_unable = self._has_lasted(since_ms)
        if self.unable_since_ms is None:
            if is_unable:
                self._log(logging.ERROR, "worker is unhealthy; releasing its partitions")
                self._failures = self._failures + 1 if now_s < self._next_try_s + 2 * PAUSE_MAX_S else 0
                self.unable_since_ms = since_ms
                self._next_try_s = now_s + backoff_s(self._failures, PAUSE_S, PAUSE_MAX_S, 1.0)
        elif self.knows_share and not is_unable and (now_s >= self._next_try_s or self._is_needed):
            prefix = queue.partition_prefixes[0]
            try:
                async with self._store.watch(prefix=prefix, deletes=False):
                    await self._store.range(prefix=prefix, limit=1)
            except KvError as error:
                self._warn(error)
            else:
                self._log(logging.INFO, "worker has recovered; reclaiming its share of partitions")
                self.unable_since_ms = None
