"""Balances a queue's partitions across its workers.

Each worker attaches a membership record to its lease, plus an ownership record for each of its partitions, whose
revision serves as a fencing token. All workers watch these records, and any worker below its fair share claims free
partitions. Jobs therefore need no individual claims, and workers never compete for them.

A worker above its share releases partitions once they are idle (`Dispatcher.shed`).

A member is *unavailable*, with a share of 0, while it is stopping, unhealthy, or blocked by a long-running suspect (see
`suspects.py`). If it cannot even release its partitions, it revokes its lease.

A member that cannot use a dependency of its jobs may also *step aside*. It is then unavailable, but only while it has a
*substitute*: an available member whose record does not list that dependency as failing. In an outage that affects all
members, each therefore ends up listing the dependency and keeping its share.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from kvstore.client.queue.attempts import affects_all_workers
from kvstore.client.queue.dispatch import RETRY_DELAY_MAX_S, RETRY_DELAY_S, Dispatcher
from kvstore.client.queue.jobs import Queue
from kvstore.client.queue.store import Store
from kvstore.client.queue.suspects import POLL_INTERVAL_S, Marks
from kvstore.protocol.errors import ConditionFailed, KvError, Refused
from kvstore.protocol.model import Add, Compare, Delete, Put, Txn, TxnResult, absent, unchanged
from kvstore.system.timing.backoff import backoff_s

_AWAY: Final = b"away"
_LONG_JOB_THRESHOLD_S: Final = 600.0  # a job that runs this long is probably stuck, and is logged once
# How long a failed dependency stays listed. This exceeds the timeouts of calls, so that a busy member lists it
# throughout an outage. It must expire, because an idle member never learns that the outage has ended.
_FAILURE_TTL_S: Final = 60.0


class _Absence(NamedTuple):
    until_s: float  # on the loop's clock
    on_total_outage: Callable[[], None]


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
        self._wakeup = asyncio.Event()
        self._pending_releases: list[Marks] = []  # closed partitions that we may still own in the store
        self._is_stopping = False
        self._failure_count = 0  # recent unhealthy periods, for backoff
        self._retry_at = 0.0  # on the loop's clock
        self._lease = self._share = 0
        self._all_unavailable = False
        self._peer_states: list[bytes] = []  # the membership records of the other available members
        self._failed_at: dict[bytes, float] = {}  # by dependency, on the loop's clock
        self._absences: dict[bytes, _Absence] = {}  # by dependency; empty unless the member has stepped aside
        self._published_state = b""  # the value of the membership record
        self._last_fences: dict[int, Compare] = {}  # by partition, so that no fence is reused
        self._unbalanced_since_ms: int | None = None
        self.is_balanced = False
        self.unhealthy_since_ms: int | None = None

    def _warn(self, error: KvError) -> None:
        # Closing the client is a normal way to stop a worker. `Worker.run` warns if the worker keeps running.
        level = logging.DEBUG if error.code == "closed" else logging.WARNING
        self._log(level, "worker is waiting for the store", code=error.code)

    async def join(self, lease: int) -> None:
        await self.release()  # the previous lease may have survived an outage
        self._lease = lease
        self._share = 0
        self._unbalanced_since_ms = None
        await self._write_state(b"" if self.unhealthy_since_ms is None else _AWAY)

    async def _write_state(self, value: bytes) -> None:
        self._published_state = b"unknown"  # until the store responds
        await self._store.put(b"%bmember/%d" % (self._queue.workers_prefix, self._lease), value, lease=self._lease)
        self._published_state = value

    def stop(self) -> None:
        """Start draining. `shed_loop` returns once no jobs are running."""
        self._is_stopping = True
        self._dispatcher.shed(0, is_leaving=True)
        self._wakeup.set()

    def step_aside(self, dependency: str, duration_s: float, on_total_outage: Callable[[], None]) -> bool:
        """List `dependency` as failing, and leave all jobs to the other members. Returns False without a substitute.

        Running jobs are cancelled, because a backlog of calls can take minutes to time out. `on_total_outage` is called
        if the member returns early because its substitutes fail too.
        """
        name = dependency.encode()
        now_s = asyncio.get_running_loop().time()
        self._failed_at[name] = now_s
        self._wakeup.set()
        if not self._has_substitute(name):
            return False
        if name not in self._absences:
            self._log(logging.WARNING, "worker is stepping aside", dependency=dependency, seconds=round(duration_s))
            self._absences[name] = _Absence(now_s + duration_s, on_total_outage)
        return True

    def clear_failure(self, dependency: str) -> None:
        """Stop listing `dependency` as failing."""
        if self._failed_at.pop(dependency.encode(), None) is not None:
            self._wakeup.set()

    def _has_substitute(self, dependency: bytes) -> bool:
        return any(dependency not in state.splitlines() for state in self._peer_states)

    def _return_if_due(self) -> None:
        now_s = asyncio.get_running_loop().time()
        for dependency, absence in tuple(self._absences.items()):
            has_substitute = self._has_substitute(dependency)
            if self._peer_states and not has_substitute:
                self._failed_at[dependency] = now_s  # or the others would mistake this member for a substitute
                absence.on_total_outage()
            if now_s >= absence.until_s or not has_substitute:
                self._log(logging.INFO, "worker is returning", dependency=dependency.decode())
                del self._absences[dependency]

    def _available_state(self) -> bytes:
        """Return the membership record of an available member, which has a line for each failing dependency."""
        since_s = asyncio.get_running_loop().time() - _FAILURE_TTL_S
        return b"".join(dependency + b"\n" for dependency, at_s in self._failed_at.items() if at_s > since_s)

    def retire_partitions(self) -> None:
        """Mark all partitions for release. Call `release` once their cancelled jobs have exited."""
        self.is_balanced = False
        self._pending_releases += [partition.marks for partition in self._dispatcher.partitions.values()]

    async def release(self) -> bool:
        """Release the closed partitions. Returns False if any release failed."""

        async def release(marks: Marks) -> None:
            try:
                await marks.release(self._store)
            except KvError as error:
                errors.append(error)
            else:
                self._pending_releases.remove(marks)

        errors: list[KvError] = []
        await asyncio.gather(*map(release, tuple(self._pending_releases)))
        if errors:
            self._warn(errors[0])
        return not errors

    # --- claiming partitions ------------------------------------------------------------------------------------------

    def set_dispatcher(self, dispatcher: Dispatcher) -> None:
        self._dispatcher = dispatcher

    async def balance_loop(self) -> None:
        """Keep the share up to date and claim free partitions, until the lease is gone."""
        while True:
            try:
                if not await self._balance():
                    return
            except ConditionFailed:  # the worker runs in the block of a lock that was lost
                raise
            except KvError as error:  # running jobs continue while the lease is valid
                if isinstance(error, Refused) and affects_all_workers(error):
                    self._unbalanced_since_ms = None
                self._warn(error)
                await asyncio.sleep(RETRY_DELAY_S)

    async def _balance(self) -> bool:
        """Claim partitions, or wait for a change if there are none to claim. Returns False if the lease is gone."""
        store = self._store
        queue = self._queue
        lease = self._lease
        if self._unbalanced_since_ms is None:
            self._unbalanced_since_ms = queue.clock_ms()
        prefix = queue.workers_prefix
        result = await store.range(prefix=prefix)
        keys = [queue.owner_key(number) for number in range(len(queue.partition_prefixes))]
        records = {record.key: record for record in sorted(result.records, key=lambda record: record.create_revision)}
        members = {record.lease: record.value for key, record in records.items() if key.startswith(prefix + b"member/")}
        if lease not in members:
            return False
        available_members = [member for member, value in members.items() if value != _AWAY]
        self._all_unavailable = not available_members
        self._peer_states = [members[member] for member in available_members if member != lease]
        self._share = 0
        if lease in available_members:  # the oldest members take the remainder
            share, remainder = divmod(len(keys), len(available_members))
            self._share = share + 1 if available_members.index(lease) < remainder else share
        fences = {
            number: unchanged(key, records[key].mod_revision)
            for number, key in enumerate(keys)
            if key in records and records[key].lease == lease
        }
        await self._reconcile_partitions(fences)
        if self._is_stopping:
            self.stop()
        self._wakeup.set()
        free_partitions = [number for number, key in enumerate(keys) if key not in records and not self._is_stopping]
        if to_claim := free_partitions[: max(0, self._share - len(fences))]:
            await self._claim(to_claim, lease)
            return True
        self.is_balanced = True
        self._unbalanced_since_ms = None
        async with store.watch(prefix=prefix, from_revision=result.revision + 1) as changes:
            await anext(changes)
        return True

    async def _claim(self, numbers: Sequence[int], lease: int) -> dict[int, Compare]:
        """Claim those of the partitions that are free, and return their fences."""
        queue = self._queue
        keys = [queue.owner_key(number) for number in numbers]
        claims = [
            Txn((absent(key),), (Put(key, b"", lease), Add(queue.owner_count_key(number), 1)))
            for number, key in zip(numbers, keys, strict=True)
        ]
        # The delete is a no-op, but without it a full store would reject the claims.
        result = await self._store.txn(success=[Delete(queue.workers_prefix), *claims])
        return {
            number: unchanged(key, result.revision)
            for number, key, claim in zip(numbers, keys, result.results[1:], strict=True)
            if isinstance(claim, TxnResult) and claim.succeeded
        }

    async def claim_free_partitions(self, lease: int) -> dict[int, Marks]:
        """Own every free partition until `release`, without joining. Raises `KvError`."""
        fences = await self._claim(range(len(self._queue.partition_prefixes)), lease)
        partitions = {number: Marks(self._queue, number, fence) for number, fence in fences.items()}
        for marks in partitions.values():
            await marks.load(self._store, self._assumes_crash)
            self._pending_releases.append(marks)
        return partitions

    async def _reconcile_partitions(self, fences: dict[int, Compare]) -> None:
        """Close the partitions that we no longer own, and open the newly acquired ones."""
        store = self._store
        queue = self._queue
        dispatcher = self._dispatcher
        for number, partition in tuple(dispatcher.partitions.items()):
            if fences.get(number) != partition.marks.fence:  # the store was restored, or the record was deleted by hand
                await dispatcher.close(number)
        new_marks = {n: Marks(queue, n, fence) for n, fence in fences.items() if self._last_fences.get(n) != fence}
        loads = (marks.load(store, self._assumes_crash) for marks in new_marks.values())
        for error in await asyncio.gather(*loads, return_exceptions=True):
            if error:
                raise error
        for number, marks in new_marks.items():
            self._last_fences[number] = marks.fence
            dispatcher.open(number, marks)

    # --- releasing partitions -----------------------------------------------------------------------------------------

    async def shed_loop(self) -> None:
        """Release surplus partitions. Returns after `stop`, or when only revoking the lease can free them."""
        dispatcher = self._dispatcher
        reported_run = None
        while True:
            self._wakeup.clear()
            if not self._is_stopping:
                await self._check_health()
            if not dispatcher.partitions:  # always complete a handover, because only a new owner finds abandoned jobs
                self._return_if_due()
            gate = dispatcher.gate
            is_unavailable = (
                self._is_stopping
                or bool(self._absences)
                or self.unhealthy_since_ms is not None
                or gate.isolated_for_s > self._lease_s
            )
            share = 0 if is_unavailable else self._share
            idle_partitions = dispatcher.shed(share, is_leaving=is_unavailable)
            to_close = list(dispatcher.partitions) if self._absences else idle_partitions
            if to_close:
                self._pending_releases.append(dispatcher.partitions[to_close[0]].marks)
                await dispatcher.close(to_close[0])
                continue  # `close` yields to other tasks, so the rest of `to_close` may be stale
            if self._is_stopping and not dispatcher.partitions:
                return
            is_published = await self._publish(_AWAY if is_unavailable else self._available_state())
            is_stuck = not is_published or self._exceeds_lease_ttl(self._unbalanced_since_ms)
            if is_stuck and self.unhealthy_since_ms is not None and not dispatcher.partitions:
                return
            oldest_run = next(iter(gate.running), None)
            if (
                oldest_run is not None
                and oldest_run is not reported_run
                and gate.age_s(oldest_run) > _LONG_JOB_THRESHOLD_S
            ):
                reported_run = oldest_run
                job = oldest_run.job
                self._log(logging.WARNING, "job has been running for ten minutes", kind=job.kind, subject=job.subject)
            with suppress(TimeoutError):
                async with asyncio.timeout(
                    POLL_INTERVAL_S if is_published and len(dispatcher.partitions) > share else RETRY_DELAY_S
                ):
                    await self._wakeup.wait()

    async def _publish(self, value: bytes) -> bool:
        """Update the membership record and release closed partitions. Returns False on a store error."""
        try:
            if value != self._published_state:
                await self._write_state(value)
        except KvError as error:
            self._warn(error)
            return False
        return not self._pending_releases or await self.release()

    def _exceeds_lease_ttl(self, since_ms: int | None) -> bool:
        return since_ms is not None and self._queue.clock_ms() - since_ms > self._lease_s * 1000

    async def _check_health(self) -> None:
        """Mark the worker unhealthy after failing for a full lease TTL, and healthy once it can read jobs again."""
        queue = self._queue
        now_s = asyncio.get_running_loop().time()
        failure_times = (self._dispatcher.failing_since_ms, self._unbalanced_since_ms)
        since_ms = min((ms for ms in failure_times if ms is not None), default=None)
        is_unhealthy = self._exceeds_lease_ttl(since_ms)
        if self.unhealthy_since_ms is None:
            if is_unhealthy:
                self._log(logging.ERROR, "worker is unhealthy; releasing its partitions")
                self._failure_count = self._failure_count + 1 if now_s < self._retry_at + 2 * RETRY_DELAY_MAX_S else 0
                self.unhealthy_since_ms = since_ms
                self._retry_at = now_s + backoff_s(self._failure_count, RETRY_DELAY_S, RETRY_DELAY_MAX_S, 1.0)
        elif self.is_balanced and not is_unhealthy and (now_s >= self._retry_at or self._all_unavailable):
            prefix = queue.partition_prefixes[0]
            try:
                async with self._store.watch(prefix=prefix, deletes=False):
                    await self._store.page(prefix, limit=1)
            except KvError as error:
                self._warn(error)
            else:
                self._log(logging.INFO, "worker has recovered; reclaiming its share of partitions")
                self.unhealthy_since_ms = None
