"""Leases, locks and elections during a loss of quorum, in virtual time."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Iterator
from typing import Any, TypeVar, cast

import pytest

from kvstore import Client, KvError, Lease, Lock, Refused, Unavailable
from kvstore.client.checks.arguments import validate_timeout
from kvstore.client.coordination.lease import keep_alive
from kvstore.client.coordination.lock import Election, lock_prefix
from kvstore.protocol.model import (
    AppendResult,
    DoneResult,
    Event,
    LeaseResult,
    RangeResult,
    Record,
    TxnResult,
    append_key,
)
from tests.campaigns.simulation.cluster.loop import VirtualLoop
from tests.support.fakes.virtual_time import VirtualTime

T = TypeVar("T")
CALL_TIMEOUT_S = 5.0
WATCH_TIMEOUT_S = 5.0
HOLDER_KEY = append_key(lock_prefix("a") + b"p", 1)


class Store:
    """A minimal fake client for leases, locks and elections. Calls time out while `is_down` is set."""

    def __init__(self) -> None:
        self.time = VirtualTime()
        self.loop: Any = VirtualLoop(self.time.call_later, self.time.monotonic, self._on_loop_error)
        self.down_at: float | None = None
        self.is_closed = False
        self.ttl_s = 60.0
        self.revoked = False
        self.renewed_at: list[float] = []
        self.watches: list[FakeWatch] = []
        self.queue = [HOLDER_KEY]
        """The lock's queue of keys. The first belongs to another client."""

    @staticmethod
    def _on_loop_error(context: dict[str, Any]) -> None:
        raise AssertionError(context)

    @property
    def is_down(self) -> bool:
        return self.down_at is not None

    @is_down.setter
    def is_down(self, is_down: bool) -> None:
        self.down_at = self.time.now_s if is_down else None

    def spawn(self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        task: asyncio.Task[T] = self.loop.create_task(work)
        self.time.advance(0.0)
        return task

    def run(self, work: Coroutine[Any, Any, T], within_s: float = 1000.0) -> T:
        task = self.spawn(work)
        self.time.run_until(task.done, within_s)
        return task.result()

    async def grant_lease(self, ttl_s: float, *, lease: int = 0, timeout: float | None = None) -> LeaseResult:
        self.ttl_s = ttl_s
        await self._wait_until_up(timeout)
        return LeaseResult(1, 7, round(ttl_s * 1000))

    async def keep_lease(self, lease: int, *, timeout: float | None = None) -> LeaseResult:
        await self._wait_until_up(timeout)
        if self.revoked:
            raise Refused("there is no such lease", code="lease_not_found")
        self.renewed_at.append(self.time.now_s)
        return LeaseResult(1, lease, round(self.ttl_s * 1000))

    async def revoke_lease(self, lease: int, *, timeout: float | None = None) -> DoneResult:
        await self._wait_until_up(timeout)
        return DoneResult(1, 1)

    async def txn(
        self, *, success: list[Any], compare: object = (), failure: object = (), timeout: float | None = None
    ) -> TxnResult:
        await self._wait_until_up(timeout)
        if failure:  # a request to join the queue
            self.queue.append(append_key(success[0].prefix, 2))
            return TxnResult(2, len(self.queue) == 1, (AppendResult(2, self.queue[-1]),))
        own_key = success[0].start
        own = _records(*(key for key in self.queue if key == own_key))
        older = _records(*(key for key in self.queue if key < own_key))
        return TxnResult(3, True, (own, TxnResult(3, True, (older,))))

    async def range(self, *, timeout: float | None = None, **_: object) -> RangeResult:
        await self._wait_until_up(timeout)
        return _records(*self.queue[:1])

    def watch(self, *_: object, **__: object) -> FakeWatch:
        self.watches.append(FakeWatch(self))
        return self.watches[-1]

    async def _wait_until_up(self, timeout: float | None) -> None:
        timeout_s = validate_timeout(CALL_TIMEOUT_S if timeout is None else timeout)
        try:
            async with asyncio.timeout(timeout_s):
                await self.until(lambda: not self.is_down)
        except TimeoutError:
            raise Unavailable("no node knows a leader", code="no_leader") from None

    async def until(self, condition: Callable[[], object]) -> None:
        while not condition():
            if self.is_closed:
                raise Unavailable("this client was closed", code="closed")
            await asyncio.sleep(0.05)


class FakeWatch:
    next_revision = 5

    def __init__(self, store: Store) -> None:
        self._store = store
        self._initial_queue = list(store.queue)
        self.is_closed = False

    async def __anext__(self) -> Event:
        await self._store.until(lambda: self._changed or self._timed_out)
        if not self._changed:
            raise Unavailable("no node has served this watch for 5 s", code="timeout")
        return Event(self._initial_queue[0], self.next_revision - 1)

    @property
    def _changed(self) -> bool:
        return not self._store.is_down and self._store.queue != self._initial_queue

    @property
    def _timed_out(self) -> bool:
        down_at = self._store.down_at
        return down_at is not None and self._store.time.now_s >= down_at + WATCH_TIMEOUT_S

    async def close(self) -> None:
        self.is_closed = True


def _records(*keys: bytes) -> RangeResult:
    return RangeResult(3, tuple(Record(key, b"", 1, 1, 1, 7) for key in keys), len(keys), False)


@pytest.fixture
def store() -> Iterator[Store]:
    store = Store()
    outer = asyncio._get_running_loop()
    asyncio._set_running_loop(store.loop)
    yield store
    for task in asyncio.all_tasks(store.loop):
        task.cancel()
    store.time.advance(0.0)
    asyncio._set_running_loop(outer)


def new_lock(store: Store, ttl_s: float = 60.0, wait_s: float | None = None) -> Lock:
    return Lock(cast(Client, store), "a", b"", ttl_s, wait_s, None)


async def acquire_and_release(lock: Lock) -> Lock:
    async with lock:
        return lock


def capture_error(store: Store, work: Coroutine[Any, Any, object]) -> KvError:
    with pytest.raises(KvError) as caught:
        store.run(work)
    return caught.value


# --- leases -----------------------------------------------------------------------------------------------------------


def test_lease_is_renewed_immediately_after_outage(store: Store) -> None:
    lease = store.run(Lease(store, 60.0, None).__aenter__())
    store.time.advance(25.0)
    store.is_down = True
    store.time.advance(50.0)
    assert store.renewed_at == [pytest.approx(20.0)]
    store.is_down = False
    store.time.advance(5.0)
    assert not lease.lost
    assert len(store.renewed_at) == 3, "a delayed renewal should be followed immediately by another"
    assert lease.valid_for_s > 50.0


def test_lease_with_ttl_above_maximum_timeout_is_renewed(store: Store) -> None:
    lease = store.run(Lease(store, 30_000.0, None).__aenter__())
    store.time.advance(59_000.0)
    assert not lease.lost
    assert len(store.renewed_at) == 5


def test_lease_is_lost_if_outage_outlasts_ttl(store: Store) -> None:
    loss_times: list[float] = []
    lease = store.run(Lease(store, 60.0, lambda: loss_times.append(store.time.now_s)).__aenter__())
    store.is_down = True
    store.time.advance(58.0)
    assert not lease.lost
    store.time.advance(30.0)
    assert lease.lost
    assert len(loss_times) == 1


@pytest.mark.parametrize("before_s", [0.0, 5.0])
@pytest.mark.parametrize(("blocked_s", "lines"), [(50.0, 0), (90.0, 1)])
def test_blocked_event_loop_is_logged_as_cause_of_lost_lease(
    store: Store, caplog: pytest.LogCaptureFixture, before_s: float, blocked_s: float, lines: int
) -> None:
    async def work() -> None:
        await asyncio.sleep(1.0)  # let `store.run` start advancing the clock
        async with Lease(store, 60.0, None) as lease:
            if before_s:
                await asyncio.sleep(before_s)
            store.time.now_s += blocked_s  # advance the clock without running callbacks
            assert lease.lost == (lines == 1)
            await asyncio.sleep(1.0)

    store.run(work())
    messages = [record.getMessage() for record in caplog.records]
    assert len(messages) == lines
    assert all("the event loop was blocked" in line and "asyncio.to_thread" in line for line in messages)


async def run_keep_alive(store: Store, ttls_ms: list[int]) -> None:
    async for response in keep_alive(store, 7):
        ttls_ms.append(response.ttl_ms)


def test_keep_alive_retries_until_ttl_has_elapsed(store: Store) -> None:
    ttls_ms: list[int] = []
    task = store.spawn(run_keep_alive(store, ttls_ms))
    store.time.advance(30.0)
    store.is_down = True
    store.time.advance(27.0)
    store.is_down = False
    store.time.advance(1.0)
    assert ttls_ms == [60_000] * 3
    assert not task.done()
    store.is_down = True
    store.time.advance(90.0)
    with pytest.raises(Unavailable, match=r"lease 7 succeeded within its TTL of 60 s.*no node knows a leader"):
        task.result()


def test_keep_alive_fails_for_unknown_lease(store: Store) -> None:
    task = store.spawn(run_keep_alive(store, []))
    store.revoked = True
    store.time.advance(30.0)
    with pytest.raises(Refused, match="no such lease"):
        task.result()
    assert capture_error(store, run_keep_alive(store, [])).code == "lease_not_found"
    store.is_down = True
    assert capture_error(store, run_keep_alive(store, [])).code == "no_leader", (
        "the first renewal must not be retried, because the TTL is still unknown"
    )


# --- locks ------------------------------------------------------------------------------------------------------------


def test_waiter_keeps_its_place_through_outage(store: Store) -> None:
    waiter = store.spawn(acquire_and_release(new_lock(store)))
    store.time.advance(10.0)
    store.is_down = True
    store.time.advance(35.0)
    assert not waiter.done()
    store.is_down = False
    store.time.advance(2.0)
    assert not waiter.done(), "the waiter should not acquire a lock that another client holds"
    del store.queue[0]
    store.time.advance(1.0)
    assert waiter.result().key == store.queue[0]
    assert all(watch.is_closed for watch in store.watches)


def test_lock_timeout_error_mentions_outage(store: Store) -> None:
    waiter = store.spawn(acquire_and_release(new_lock(store, wait_s=20.0)))
    store.time.advance(1.0)
    store.is_down = True
    store.time.run_until(waiter.done, 21.0 + CALL_TIMEOUT_S)  # allow for the attempt to leave the queue
    error = waiter.exception()
    assert isinstance(error, Unavailable)
    assert error.code == "lock_held"
    assert "gave up after 20 s" in error.message
    assert "no node knows a leader" in error.message
    assert "watch" not in error.message


def test_waiter_loses_its_place_when_lease_expires(store: Store) -> None:
    waiter = store.spawn(acquire_and_release(new_lock(store, ttl_s=30.0)))
    store.time.advance(1.0)
    store.is_down = True
    store.time.advance(25.0)
    assert not waiter.done()
    store.time.advance(35.0)
    error = waiter.exception()
    assert isinstance(error, Unavailable)
    assert error.code == "lock_lost"
    assert "no node knows a leader" in error.message


def test_lock_fails_if_outage_prevents_joining_queue(store: Store) -> None:
    store.is_down = True
    assert capture_error(store, acquire_and_release(new_lock(store))).code == "no_leader"
    assert store.time.now_s == pytest.approx(CALL_TIMEOUT_S, abs=0.2)


@pytest.mark.parametrize("is_down", [False, True])
def test_closing_client_aborts_waiters_and_observers(store: Store, is_down: bool) -> None:
    waiter = store.spawn(acquire_and_release(new_lock(store)))
    seen = []
    observer = store.spawn(record_leaders(store, seen))
    store.time.advance(1.0)
    store.is_down = is_down
    store.time.advance(7.0)
    store.is_closed = True
    store.time.advance(1.0)
    for task in (waiter, observer):
        error = task.exception()
        assert isinstance(error, Unavailable)
        assert error.code == "closed"


async def record_leaders(store: Store, seen: list[bytes | None]) -> None:
    async for leader in Election(cast(Client, store), "a").observe():
        seen.append(None if leader is None else leader.key)


def test_observer_survives_outage(store: Store) -> None:
    seen: list[bytes | None] = []
    observer = store.spawn(record_leaders(store, seen))
    store.time.advance(1.0)
    store.is_down = True
    store.time.advance(10_000.0)
    assert not observer.done()
    del store.queue[0]
    store.is_down = False
    store.time.advance(5.0)
    assert seen == [HOLDER_KEY, None]


# --- abandoned coroutines ---------------------------------------------------------------------------------------------


async def start_waiting(store: Store, coroutines: list[Coroutine[Any, Any, object]]) -> None:
    coroutines.append(new_lock(store).__aenter__())
    coroutines[0].send(None)


def test_closing_suspended_lock_coroutine_does_not_raise() -> None:
    """The garbage collector may close a coroutine either before or after its loop has stopped."""
    coroutines: list[Coroutine[Any, Any, object]] = []
    asyncio.run(start_waiting(Store(), coroutines))
    coroutines[0].close()

    async def hold(store: Store, lock: Lock) -> None:
        async with lock:
            await asyncio.sleep(1000.0)

    async def start_holding(store: Store, lock: Lock) -> Coroutine[Any, Any, object]:
        store.queue.clear()
        coroutine = hold(store, lock)
        coroutine.send(None)
        return coroutine

    store = Store()
    lock = new_lock(store)
    coroutine = asyncio.run(start_holding(store, lock))
    coroutine.close()
    assert lock.lost

    async def close_while_loop_runs(store: Store) -> None:
        coroutines.clear()
        await start_waiting(store, coroutines)
        before = asyncio.all_tasks()
        coroutines[0].close()
        await asyncio.sleep(0)
        await asyncio.sleep(0)
        assert asyncio.all_tasks() < before, "the keep-alive task must stop"

    asyncio.run(close_while_loop_runs(Store()))
