"""A workload in which clients compete for locks through the real `Client.lock`.

Holders write to a register, fenced by `lock.held`, and some try again after releasing the lock. Other clients crash
while waiting or have their lease revoked. Contenders run in background tasks, so that waiting for a lock does not
block a worker.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
import sys
from collections.abc import Sequence
from random import Random
from typing import Any, cast

from kvstore import Client, Compare, Lease, Put, Range, RangeResult, TxnResult, Unavailable
from kvstore.client.coordination.lock import Lock, lock_prefix
from kvstore.protocol.model import LeaseResult, Operation, Record, Result, SortBy
from tests.support.checkers.history import History
from tests.support.checkers.locks import (
    Abandon,
    Acquire,
    Evict,
    FencedWrite,
    Held,
    Observation,
    ReadLock,
    Release,
    Waiter,
    Write,
    check_lock,
)
from tests.support.checkers.verdict import Inconsistent
from tests.support.workloads.base import try_call

# Short TTLs make many locks expire during a run, and the longer ones survive an election.
TTLS_S = (1.0, 2.0, 4.0)
ACQUIRE_TIMEOUTS_S = (0.0, 1.0, 4.0)
WRITE_INTERVAL_MAX_S = 0.6
# Enough contenders that some wait behind another waiting client.
CONTENDERS_MAX = 4
CONTEND_PROBABILITY = 0.3
ABANDON_PROBABILITY = 0.15
LAG_PROBABILITY = 0.1
REVOKE_PROBABILITY = 0.02
# A delayed grant uses up most of the TTL, which the holder must take into account.
LAG_TTL_FRACTION = 0.7
# At the end, abandoned leases must expire within their TTL plus a second or two. A few clients then take turns for
# several rounds, so that some release the lock just as another starts waiting.
FINAL_CONTENDERS = 3
FINAL_ROUNDS = 3
FINAL_DELAY_S = 0.02
FINAL_TIMEOUT_S = 12.0

# Silence the client's warnings about failed releases, which are routine here.
logging.getLogger("kvstore").addHandler(logging.NullHandler())


class _LaggingClient:
    """A client whose lease grants are delayed and whose keep-alives always fail."""

    def __init__(self, kv: Client, delay_s: float) -> None:
        self._kv = kv
        self._delay_s = delay_s

    def __getattr__(self, name: str) -> Any:
        return getattr(self._kv, name)

    async def grant_lease(self, *arguments: Any, **options: Any) -> LeaseResult:
        result = await self._kv.grant_lease(*arguments, **options)
        await asyncio.sleep(self._delay_s)
        return result

    async def keep_lease(self, lease: int, *, timeout: float) -> LeaseResult:
        await asyncio.sleep(timeout)
        raise Unavailable("the request was not sent", code="timeout")


class _LeaseObserver:
    """A client that records whether the lock's `lease` had already expired when its last transaction returned.

    Reading `Lock.lost` after the acquisition would be too late, because a lease may expire just after the lock's check.
    """

    lease: Lease
    was_expired = False

    def __init__(self, kv: Client) -> None:
        self._kv = kv

    def __getattr__(self, name: str) -> Any:
        return getattr(self._kv, name)

    async def txn(self, **options: Any) -> TxnResult:
        result = await self._kv.txn(**options)
        self.was_expired = self.lease.lost
        return result


class _ObservedLock(Lock):
    async def _acquire(self, lease: Lease, lane: bytes) -> tuple[bytes, int]:
        cast(_LeaseObserver, self._client).lease = lease
        return await super()._acquire(lease, lane)


class LockWorkload:
    name = "locks"

    def __init__(self, history: History, *, timeout_s: float, locks: int = 2, prefix: bytes = b"locks/") -> None:
        self.history = history.part(self.name)
        self._timeout_s = timeout_s
        self._prefix = prefix
        self._locks = [f"l{number}" for number in range(1, locks + 1)]
        self._numbers = itertools.count(1)
        self._holders: dict[str, Record] = {}  # lock -> the record of the last known holder
        self._contenders: dict[asyncio.Task[None], None] = {}
        self._violation: Inconsistent | None = None
        self._error: BaseException | None = None  # an unexpected exception in a contender

    async def set_up(self, kv: Client) -> None:
        """Do nothing, because the locks start out free."""

    async def step(self, kv: Client, worker: int, rng: Random) -> None:
        lock = rng.choice(self._locks)
        if len(self._contenders) < CONTENDERS_MAX and rng.random() < CONTEND_PROBABILITY:
            self._start_contender(kv, worker, lock, Random(rng.getrandbits(64)))
        elif lock in self._holders and rng.random() < REVOKE_PROBABILITY:
            await self._revoke(kv, worker, lock)
        else:
            await self._observe(kv, worker, lock)

    def _start_contender(self, kv: Client, worker: int, lock: str, rng: Random) -> None:
        work = (
            self._abandon(kv, worker, lock)
            if rng.random() < ABANDON_PROBABILITY
            else self._contend(kv, worker, lock, rng)
        )
        task = asyncio.get_running_loop().create_task(work)
        self._contenders[task] = None
        task.add_done_callback(self._on_contender_done)

    def _on_contender_done(self, task: asyncio.Task[None]) -> None:
        self._contenders.pop(task, None)
        if not task.cancelled():
            self._error = self._error or task.exception()

    async def drain(self) -> None:
        """Wait a bounded time for the contenders, which `finish` would otherwise cancel mid-operation."""
        if self._contenders:
            await asyncio.wait(self._contenders, timeout=FINAL_TIMEOUT_S + self._timeout_s)

    async def finish(self, kv: Client) -> None:
        tasks = list(self._contenders)
        for task in tasks:
            task.cancel()
        if tasks:
            await asyncio.wait(tasks)
        if self._error is not None:
            raise self._error
        for lock in self._locks:
            try:
                async with asyncio.timeout(FINAL_TIMEOUT_S + self._timeout_s):
                    await asyncio.gather(
                        *(self._run_final_rounds(kv, lock, Random(n)) for n in range(FINAL_CONTENDERS))
                    )
            except TimeoutError:
                await self._observe(kv, -1, lock)
                last = self.history.entries[-1]
                self._violation = Inconsistent("lock_stays", f"timed out acquiring {lock} in the final check: {last}")

    async def _run_final_rounds(self, kv: Client, lock: str, rng: Random) -> None:
        for _ in range(FINAL_ROUNDS):
            while not await self._hold_once(kv, -1, lock, max(TTLS_S), None, rng, writes=0):
                await asyncio.sleep(0.1)
            await asyncio.sleep(FINAL_DELAY_S * rng.random())

    def check(self) -> None:
        if self._violation is not None:
            raise self._violation
        for lock in self._locks:
            check_lock([entry for entry in self.history.entries if entry.operation.lock == lock])

    async def _contend(self, kv: Client, worker: int, lock: str, rng: Random) -> None:
        ttl_s = rng.choice(TTLS_S)
        wait_s = rng.choice(ACQUIRE_TIMEOUTS_S)
        writes = rng.choice([0, 1, 1, 2])
        if rng.random() < LAG_PROBABILITY:
            kv = cast(Client, _LaggingClient(kv, LAG_TTL_FRACTION * ttl_s))
            writes = -1
        await self._hold_once(kv, worker, lock, ttl_s, wait_s, rng, writes)

    async def _hold_once(
        self, kv: Client, worker: int, name: str, ttl_s: float, wait_s: float | None, rng: Random, writes: int
    ) -> bool:
        """Acquire, use and release the lock, and return whether it was acquired.

        With `writes=-1`, write nothing and hold the lock until it is lost.
        """
        observer = _LeaseObserver(kv)
        lock = _ObservedLock(cast(Client, observer), self._full_name(name), b"", ttl_s, wait_s, None)
        entry = self.history.begin(worker, Acquire(name, ttl_s))
        if await try_call(entry, lock.__aenter__()) is None:
            return False
        entry.ok(Held(lock.key, lock.token, lock.valid_for_s, observer.was_expired))
        fence = lock.held
        key = lock.key
        token = lock.token
        try:
            for _ in range(writes):
                await self._write(kv, worker, name, fence, key, token, lock)
                await asyncio.sleep(WRITE_INTERVAL_MAX_S * rng.random())
            while writes < 0 and not lock.lost:
                # Add a margin, because the remaining time may be below the clock's resolution.
                await asyncio.sleep(lock.valid_for_s + 0.001)
        finally:
            # A simulation that stops early leaves this coroutine to the garbage collector, without an event loop.
            if not isinstance(sys.exception(), GeneratorExit):
                release = self.history.begin(worker, Release(name, token, lock.valid_for_s))
                if await try_call(release, _release(lock)):
                    release.ok()
        if rng.random() < 0.3:
            await self._write(kv, worker, name, fence, key, token, lock)  # a stale write, which must be fenced
        return True

    async def _abandon(self, kv: Client, worker: int, name: str) -> None:
        """Join the lock's queue, but never renew the lease."""
        entry = self.history.begin(worker, Abandon(name))

        async def enqueue() -> bool:
            lease = (await kv.grant_lease(TTLS_S[0], timeout=self._timeout_s)).lease
            await kv.append(self._queue_prefix(name) + b"p", b"", lease=lease, timeout=self._timeout_s)
            return True

        if await try_call(entry, enqueue()):
            entry.ok()

    async def _write(
        self, kv: Client, worker: int, name: str, fence: Compare, key: bytes, token: int, lock: Lock
    ) -> None:
        number = next(self._numbers)
        reads = self._state_reads(name)
        write = Put(self._register_key(name), b"%d %d" % (number, token))
        entry = self.history.begin(worker, FencedWrite(name, key, token, number))
        call = kv.txn(compare=[fence], success=[*reads, write], failure=reads, timeout=self._timeout_s)
        result = await try_call(entry, call)
        if isinstance(result, TxnResult):
            queue, register = _parse_state(result.results)
            observation = Observation(queue, register, result.succeeded, lock.valid_for_s)
            entry.ok(observation, revision=result.revision, changed=result.succeeded)

    async def _observe(self, kv: Client, worker: int, name: str) -> None:
        entry = self.history.begin(worker, ReadLock(name))
        result = await try_call(entry, kv.txn(success=self._state_reads(name), timeout=self._timeout_s))
        if isinstance(result, TxnResult):
            queue, register = _parse_state(result.results)
            entry.ok(Observation(queue, register), revision=result.revision)
            if queue:
                self._holders[name] = result.ranges[0].records[0]
            else:
                self._holders.pop(name, None)

    async def _revoke(self, kv: Client, worker: int, name: str) -> None:
        holder = self._holders.pop(name)
        entry = self.history.begin(worker, Evict(name, holder.key))
        if await try_call(entry, kv.revoke_lease(holder.lease, timeout=self._timeout_s)) is not None:
            entry.ok()

    def _state_reads(self, name: str) -> list[Operation]:
        queue = self._queue_prefix(name)
        return [
            Range(queue, queue[:-1] + b"\x01", keys_only=True, sort=SortBy.CREATE_REVISION),
            Range(self._register_key(name)),
        ]

    def _full_name(self, name: str) -> bytes:
        return self._prefix + name.encode()

    def _queue_prefix(self, name: str) -> bytes:
        return lock_prefix(self._full_name(name))

    def _register_key(self, name: str) -> bytes:
        return self._full_name(name) + b"/register"


async def _release(lock: Lock) -> bool:
    await lock.__aexit__(None, None, None)
    return True


def _parse_state(results: Sequence[Result]) -> tuple[tuple[Waiter, ...], Write | None]:
    queue, register = results[:2]
    assert isinstance(queue, RangeResult)
    assert isinstance(register, RangeResult)
    waiters = tuple(Waiter(record.key, record.create_revision) for record in queue.records)
    if not register.records:
        return waiters, None
    (record,) = register.records
    number, token = map(int, record.value.split())
    return waiters, Write(number, token, record.mod_revision)
