"""Locks and elections: one holder at a time, in FIFO order, with a fencing token.

    async with kv.lock("reports"):
        await kv.put(b"report/1", b"...")  # rejected if the lock was lost (`client/fence.py`)

Each contender writes its own leased key under the lock's prefix, and the oldest key holds the lock. The keys are
appended to one of two lanes, depending on whether the contender is inside a transaction. Within a lane they sort in
order of arrival, so a waiter finds its two nearest predecessors without scanning the queue.

A waiter watches the earlier of the two, which avoids a thundering herd on release. Once a single predecessor is left,
the waiter is next in line, and takes over as soon as it sees that key deleted, without another request.

Guarantees and limitations:

- While `lock.valid_for_s` is positive (see `lease.py`), no other client holds the lock, unless it is broken externally.
  The holder's key is an ordinary record, and deleting it, even with `delete("", end="")`, passes the lock on. The old
  holder finds out when it next writes. It notices a revoked lease within a third of the TTL.
- As with any expiring lock, a paused, partitioned or slow holder may lose it without noticing. The store rejects
  the late writes of its block, but other systems need `lock.token`.
- `lock.held` is a transaction condition that is true only if the lock is still held at commit. It does not depend on
  clocks.
- `lock.token`, the create revision of the holder's key, increases with each holder. External systems should reject any
  token lower than the highest they have seen.
- The lock is granted in the order in which the store received the requests.

Without a quorum, the holder keeps the lock and waiters keep their positions for as long as their leases are valid. A
waiter then fails with `lock_lost`, or with `lock_held` if `wait_s` elapses first. A client that has not joined the
queue yet gets an ordinary error within its timeout, and any lease that it was granted expires.
"""

from __future__ import annotations

import asyncio
import logging
import math
import os
import socket
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from functools import partial
from types import TracebackType
from typing import Protocol, TypeVar, cast

from kvstore.client.blocks import Outside, check_not_in_transaction, current_runner, enclosing, identify_clients
from kvstore.client.checks.arguments import TIMEOUT_MAX_S, check_callback, ttl_ms, validate_wait
from kvstore.client.checks.async_with import AsyncOnlyContext
from kvstore.client.coordination.lease import Lease, LeaseClient
from kvstore.client.coordination.watch import Watch
from kvstore.client.fence import Fence
from kvstore.client.transactions.inner_locks import InnerLock
from kvstore.client.transactions.transaction import open_transaction
from kvstore.protocol.errors import KvError, Refused, Unavailable
from kvstore.protocol.keys import LOCKS_PREFIX, Key, Value, key_bytes, tuple_name, value_bytes
from kvstore.protocol.model import (
    Append,
    Compare,
    Operation,
    Range,
    RangeResult,
    Record,
    Relation,
    SortBy,
    Target,
    Txn,
    TxnResult,
    append_key,
    prefix_end,
)

_T = TypeVar("_T")

# Long enough to survive a Raft election and a lost keep-alive. Waiters are blocked this long if the holder dies.
LOCK_TTL_S = 10.0
_READ_RETRY_DELAY_S = 0.5
LONG_WAIT_S = 60.0  # longer than a dead holder or an election delays a waiter
_EXIT_POLL_INTERVAL_S = 0.05
# The two lanes.
_PLAIN = b"p"
_IN_TRANSACTION = b"t"
# A range counts up to `COUNT_AHEAD_MAX` records past its limit, which would triple the cost of joining a long queue. A
# waiter therefore looks among this many revisions first, which is enough unless joins are rare among all writes.
_RECENT_REVISIONS = 32

_log = logging.getLogger("kvstore")


class LockClient(LeaseClient, Protocol):
    """The subset of `Client` that a lock uses."""

    async def txn(
        self,
        compare: Sequence[Compare] = (),
        success: Sequence[Operation] = (),
        failure: Sequence[Operation] = (),
        *,
        timeout: float | None = None,
    ) -> TxnResult: ...
    async def range(
        self, *, prefix: bytes, limit: int, sort: SortBy = SortBy.KEY, timeout: float | None = None
    ) -> RangeResult: ...
    def watch(
        self, start: bytes = b"", *, prefix: bytes | None = None, from_revision: int = 0, puts: bool = True
    ) -> Watch: ...


def lock_prefix(name: Key) -> bytes:
    raw_name = key_bytes(name, "name")
    if raw_name and isinstance(name, tuple):
        raw_name = tuple_name(raw_name).encode()  # encoded tuples contain NULs
    if not raw_name or b"\x00" in raw_name:
        raise ValueError("a lock's name must not be empty, and must not contain a NUL")
    return LOCKS_PREFIX + raw_name + b"\x00"  # the NUL separates the lock "a" from the lock "ab"


class Lock(AsyncOnlyContext):
    """A reusable lock for `async with`, returned by `Client.lock` or `Election.campaign`.

    Tasks and threads that share one take turns, and its attributes describe the current holder.
    """

    def __init__(
        self,
        client: LockClient,
        name: Key,
        value: Value | None,
        ttl_s: float,
        wait_s: float | None,
        on_lost: Callable[[], object] | None,
    ) -> None:
        self._client = client
        self._name = name
        self._prefix = lock_prefix(name)
        self._value = None if value is None else value_bytes(value)  # None: describe the holder
        ttl_ms(ttl_s)  # validates the TTL
        self._ttl_s = ttl_s
        self._wait_s = validate_wait(wait_s)
        if on_lost is not None:
            check_callback("on_lost", on_lost)
        self._on_lost = on_lost
        self._lease: Lease | None = None
        self._inner: InnerLock | None = None
        self.key = b""
        """The key of this holder."""
        self.token = 0
        """The fencing token, which increases with each holder. 0 if the lock is not held."""

    @property
    def valid_for_s(self) -> float:
        """The number of seconds for which the holder's lease is still guaranteed to exclude others, or 0.

        Unlike `held`, this does not detect that someone has deleted the holder's key.
        """
        return self._lease.valid_for_s if self._lease is not None and self.token else 0.0

    @property
    def lost(self) -> bool:
        """True if the lock may have been lost."""
        return self.valid_for_s == 0.0

    @property
    def held(self) -> Compare:
        """A condition for `txn(compare=[lock.held], ...)` that is true only while this client owns the lock.

        Raises `Refused` with the code `lock_not_held` if used outside the block.
        """
        if not self.token:
            raise Refused("this lock is not held", code="lock_not_held")
        return self._fence.held

    async def __aenter__(self) -> Lock:
        await identify_clients(self._client)
        await self._check_not_held_by_caller()
        txn = open_transaction(self._client)
        if txn is not None and txn._client is self._client:
            txn._release_kept_locks()
        lease: Lease = Lease(self._client, self._ttl_s, lambda: self._on_lease_lost(lease))
        await lease.__aenter__()
        try:
            with Outside():
                key, token = await self._acquire(lease, _PLAIN if txn is None else _IN_TRANSACTION)
        except GeneratorExit:
            lease._abandon()
            raise
        except BaseException as error:
            await lease.__aexit__(type(error), error, None)
            raise
        self._lease = lease
        self.key = key
        self.token = token
        held = Compare(key, Target.CREATE_REVISION, Relation.EQUAL, token)
        if txn is not None:
            no_plain_holder = _is_empty(self._prefix, self._prefix + _IN_TRANSACTION)
            self._inner = InnerLock(txn, held, no_plain_holder, self._client)
        self._fence = Fence(self._client, self._name, self._prefix, held)
        return self

    async def __aexit__(
        self, exc_type: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        """Release the lock. If the store is unreachable, the lock expires with its lease."""
        lease = self._lease
        assert lease is not None
        self.token = 0
        self._fence.block.has_rejected |= lease.lost
        self._fence.block.close(has_failed=error is not None)
        inner, self._inner = self._inner, None
        self._lease = None  # last, because it admits the next thread
        if inner is not None and inner.guard_commit() and isinstance(error, Exception | None):
            await inner.release(lambda: self._release(lease, None))
        else:
            await self._release(lease, error)

    async def _release(self, lease: Lease, error: BaseException | None) -> None:
        try:
            await lease.__aexit__(None if error is None else type(error), error, None)
        except KvError as release_error:
            message = "lock %r was not released; it expires with its lease, within %g s: %s"
            _log.warning(message, self._name, lease.ttl_s, release_error)

    async def _check_not_held_by_caller(self) -> None:
        """Raise if the caller would wait for itself: `RuntimeError`, or `LockHeld` if `wait_s` limits the wait."""
        for fence in enclosing(self._client, Fence):
            if fence.prefix != self._prefix or not fence.block.is_callers_own:
                continue
            if (self.token and fence is self._fence) or await fence.is_held(self._client):
                message = (
                    f"this task or thread already holds the lock {self._name!r}, and would wait for itself: acquire "
                    "it only in the outer block"
                )
                if self._wait_s in (None, math.inf):
                    raise RuntimeError(message)
                raise Unavailable(message, code="lock_held")

    def _on_lease_lost(self, lease: Lease) -> None:
        if lease is self._lease and self._on_lost is not None:
            self._on_lost()
        elif lease is self._lease:
            _log.warning(
                "lock %r was lost while its block was still running; another client may now hold it", self._name
            )

    async def _acquire(self, lease: Lease, lane: bytes) -> tuple[bytes, int]:
        """Join the queue, wait for the lock, and return the holder's key and token."""
        waiter = _Waiter(lease, self._wait_s)
        is_free = _is_empty(self._prefix, prefix_end(self._prefix))
        append = Append(self._prefix + lane, _describe_caller() if self._value is None else self._value, lease.id)
        result = await self._client.txn(compare=[is_free], success=[append], failure=[append])
        token = result.revision
        key = append_key(append.prefix, token)
        if not result.succeeded:
            report = asyncio.create_task(self._report_long_wait())
            try:
                await self._wait_for_turn(key, token, waiter)
            finally:
                report.cancel()
        while self._lease is not None:  # noqa: ASYNC110  # a holder that lost the lock, perhaps in another loop
            await asyncio.sleep(min(_EXIT_POLL_INTERVAL_S, waiter.remaining_s()))
        if lease.lost:
            raise _lock_lost_error()
        return key, token

    async def _report_long_wait(self) -> None:
        await asyncio.sleep(LONG_WAIT_S)
        lanes = [self._prefix + lane for lane in (_PLAIN, _IN_TRANSACTION)]
        try:
            result = await self._client.txn(success=[Range(lane, prefix_end(lane), limit=1) for lane in lanes])
        except KvError as error:
            holder = f"an unknown client ({error})"
        else:
            heads = [record for lane in result.ranges for record in lane.records]
            if (head := min(heads, key=lambda record: record.create_revision, default=None)) is None:
                return
            holder = f"{head.value.decode(errors='replace')!r:.200} (lease {head.lease})"
        level = logging.WARNING if self._value is None else logging.INFO  # candidates in an election normally wait
        message = f"still waiting for the lock {self._name!r} after {LONG_WAIT_S:g} s; it is held by {holder}"
        await asyncio.to_thread(_log.log, level, message)  # a log handler may write through this client

    async def _wait_for_turn(self, key: bytes, token: int, waiter: _Waiter) -> None:
        """Wait until no older key is left. Raises `Unavailable` (`lock_lost`, `lock_held`)."""
        while True:
            predecessors, revision = await self._read_predecessors(key, token, waiter)
            if not predecessors:
                return
            watch = partial(self._client.watch, from_revision=revision + 1, puts=False)
            if len(predecessors) > 1:
                await waiter.wait_for_change(watch(predecessors[1]))
                continue
            # Watch the whole lock, because this waiter's own key may be deleted first, or in the same revision.
            deleted = await waiter.wait_for_change(watch(prefix=self._prefix))
            if deleted == predecessors[0]:
                return

    async def _read_predecessors(self, key: bytes, token: int, waiter: _Waiter) -> tuple[list[bytes], int]:
        """Return some of the older keys, nearest first, and the revision of the read.

        If there are fewer than two, the list is complete. Raises `Unavailable` (`lock_lost`, `lock_held`).
        """
        reads: list[Operation] = [
            Range(key, keys_only=True),
            _last_two_before(self._prefix + _PLAIN, token),
            _last_two_before(self._prefix + _IN_TRANSACTION, token),
        ]
        response = await waiter.read(lambda timeout_s: self._client.txn(success=reads, timeout=timeout_s))
        if not response.ranges[0].records:
            raise _lock_lost_error()
        older = [record for lane in response.results[1:] for record in cast(TxnResult, lane).ranges[0].records]
        older.sort(key=lambda record: record.create_revision, reverse=True)
        return [record.key for record in older], response.revision


def _describe_caller() -> str:
    runner = current_runner()
    name = runner.get_name() if isinstance(runner, asyncio.Task) else runner.name
    return f"{name} in process {os.getpid()} on {socket.gethostname()}"


def _last_two_before(lane: bytes, revision: int) -> Txn:
    """Return a read of the last two keys that were appended to `lane` before `revision`."""
    recent = append_key(lane, max(0, revision - _RECENT_REVISIONS))
    end = append_key(lane, revision)
    last_two = partial(Range, end=end, limit=2, keys_only=True, reverse=True)
    has_two_recent = Compare(recent, Target.COUNT, Relation.GREATER, 1, end)
    return Txn((has_two_recent,), success=(last_two(recent),), failure=(last_two(lane),))


def _is_empty(start: bytes, end: bytes) -> Compare:
    """Return a condition that holds if the range is empty. Unlike a count, it stops at the first record."""
    return Compare(start, Target.VERSION, Relation.EQUAL, 0, end)


class _Waiter:
    """Retries reads and waits for changes until `wait_s` elapses (`lock_held`) or the lease is lost (`lock_lost`)."""

    def __init__(self, lease: Lease | None = None, wait_s: float | None = None) -> None:
        self._loop = asyncio.get_running_loop()
        self._lease = lease
        self._wait_s = wait_s
        self._deadline = math.inf if wait_s is None else self._loop.time() + wait_s
        self._error_detail = ""  # empty unless the last read failed

    async def read(self, send_read: Callable[[float], Awaitable[_T]]) -> _T:
        while True:
            remaining_s = self.remaining_s()
            try:
                response = await send_read(remaining_s)
            except Unavailable as error:
                if error.code == "closed":
                    raise
                self._error_detail = f" (the store is unavailable: {error})"
                await asyncio.sleep(_READ_RETRY_DELAY_S)
            else:
                self._error_detail = ""
                return response

    async def wait_for_change(self, watch: Watch) -> bytes | None:
        """Wait for an event, close the watch, and return the event's key.

        Returns None if the watch was interrupted, or if that revision has further events.
        """
        try:
            while True:
                remaining_s = self.remaining_s()
                try:
                    async with asyncio.timeout(remaining_s):
                        event = await anext(watch)
                    return event.key if watch.next_revision > event.revision else None
                except TimeoutError:
                    continue  # a keep-alive may have extended the lease
                except KvError as error:
                    # The caller's next read recovers from a watch that timed out or fell behind compaction.
                    if error.code not in ("timeout", "revision_compacted"):
                        raise
                    return None
        finally:
            await watch.close()

    def remaining_s(self) -> float:
        remaining_s = self._deadline - self._loop.time()
        if remaining_s <= 0.0:
            message = (
                f"another client holds this lock or is next in line; gave up after {self._wait_s:g} "
                f"s{self._error_detail}"
            )
            raise Unavailable(message, code="lock_held")
        if self._lease is not None:
            remaining_s = min(remaining_s, self._lease.valid_for_s)
            if remaining_s == 0.0:
                raise _lock_lost_error(self._error_detail)
        return min(remaining_s, TIMEOUT_MAX_S)


def _lock_lost_error(detail: str = "") -> Unavailable:
    return Unavailable(f"this client's lease expired while it was waiting for the lock{detail}", code="lock_lost")


class Election:
    """An election: a lock whose holder publishes a value. Returned by `Client.election`."""

    def __init__(self, client: LockClient, name: Key) -> None:
        self._client = client
        self._name = name
        self._prefix = lock_prefix(name)

    def campaign(
        self,
        value: Value,
        *,
        ttl_s: float = LOCK_TTL_S,
        wait_s: float | None = None,
        on_lost: Callable[[], object] | None = None,
    ) -> Lock:
        """Wait for earlier candidates to leave, and lead while a block runs. See `Client.lock` for the arguments.

            async with kv.election("billing").campaign(b"host-1") as lead:
                await run_billing()

        `value` is what other clients see as the leader.
        """
        return Lock(self._client, self._name, value_bytes(value), ttl_s, wait_s, on_lost)

    async def leader(self, *, timeout: float | None = None) -> Record | None:
        """Return the current leader's record, containing the value passed to `campaign`, or `None`."""
        return _first_record(await self._read_leader(timeout))

    async def observe(self) -> AsyncIterator[Record | None]:
        """Yield the current leader, then each new one. `None` means that there is no leader.

        Leaders are reported in order, but a short-lived one may be skipped. The iterator waits while the cluster lacks
        a quorum, so the last leader that it reported may be out of date.
        """
        check_not_in_transaction(self._client, "the enclosing transaction cannot see or validate later leaders")
        waiter = _Waiter()
        last_token: int | None = None
        while True:
            result = await waiter.read(self._read_leader)
            leader = _first_record(result)
            token = leader.create_revision if leader is not None else 0
            if token != last_token:
                last_token = token
                yield leader
            await waiter.wait_for_change(self._client.watch(prefix=self._prefix, from_revision=result.revision + 1))

    async def _read_leader(self, timeout_s: float | None) -> RangeResult:
        return await self._client.range(prefix=self._prefix, sort=SortBy.CREATE_REVISION, limit=1, timeout=timeout_s)


def _first_record(result: RangeResult) -> Record | None:
    return result.records[0] if result.records else None
