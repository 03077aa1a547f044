"""Lock and election contract tests, shared by the embedded store and a real cluster (see `client_suite.py`)."""

from __future__ import annotations

import asyncio
from itertools import pairwise

import pytest

from bench.rig.patience import PATIENCE_S
from kvstore import Append, Client, Delete, KvError, OutcomeUnknown, Put, Record, Refused, Unavailable, Watch
from kvstore.client.coordination.lock import lock_prefix
from kvstore.protocol.model import LEASE_KEYS_MAX
from kvstore.unstable import DoneResult
from tests.kvstore.suites.client_suite import ClientSuite, KvFactory, assert_rejected, drop_connections, value_of
from tests.kvstore.suites.lease_suite import TTL_S


class LockSuite(ClientSuite):
    async def test_lock_is_granted_in_order_with_increasing_tokens(
        self, kv: Client, kv_factory: KvFactory, prefix: bytes
    ) -> None:
        clients = [kv, await kv_factory(), await kv_factory()]
        holders: list[int] = []
        tokens: list[int] = []
        active_holders = 0

        async def work(number: int) -> None:
            nonlocal active_holders
            async with clients[number % 3].lock(prefix, ttl_s=5.0) as lock:
                active_holders += 1
                assert active_holders == 1
                holders.append(number)
                tokens.append(lock.token)
                assert not lock.lost
                await clients[number % 3].add(prefix + b"done", 1)
                active_holders -= 1

        async with asyncio.timeout(PATIENCE_S):
            async with kv.lock(prefix):
                workers = []
                for number in range(6):
                    workers.append(asyncio.ensure_future(work(number)))
                    while (await kv.range(prefix=b"_lock/" + prefix, count_only=True)).count < number + 2:
                        await asyncio.sleep(0.01)
            await asyncio.gather(*workers)
        assert holders == list(range(6)), "waiters should acquire the lock in arrival order"
        assert tokens == sorted(set(tokens))
        assert (await kv.range(prefix=b"_lock/" + prefix, count_only=True)).count == 0

    async def test_waiting_for_held_lock_times_out(self, kv: Client, prefix: bytes) -> None:
        async with kv.lock(prefix, wait_s=0):
            for wait_s in (0.0, 0.3):
                with pytest.raises(Unavailable) as caught:
                    async with kv.lock(prefix, wait_s=wait_s):
                        pass
                assert caught.value.code == "lock_held"
            async with kv.lock(prefix + b"other", wait_s=0), kv.lock(prefix[:-1], wait_s=0):
                pass
        async with kv.lock(prefix, wait_s=0) as lock:
            assert lock.token

    async def test_writes_are_fenced_after_lock_is_lost(self, kv: Client, kv_factory: KvFactory, prefix: bytes) -> None:
        lost = asyncio.Event()
        async with asyncio.timeout(PATIENCE_S):
            async with kv.lock(prefix, ttl_s=TTL_S, on_lost=lost.set) as lock:
                result = await kv.txn(compare=[lock.held], success=[Put(prefix + b"a", b"1")])
                assert result.succeeded
                stale_fence = lock.held
                # Revoking the lease has the same effect as letting it expire.
                await (await kv_factory()).revoke_lease(lock._lease.id)
                async with kv.lock(prefix) as successor:
                    assert successor.token > lock.token
                    assert not (await kv.txn(compare=[stale_fence], success=[Put(prefix + b"a", b"2")])).succeeded
                await lost.wait()
                assert lock.lost
            with pytest.raises(Refused) as caught:
                _ = lock.held
            assert caught.value.code == "lock_not_held"
        assert value_of(await kv.get(prefix + b"a")) == b"1"

    @pytest.mark.integration
    async def test_dead_holder_keeps_lock_until_lease_expires(
        self, kv: Client, kv_factory: KvFactory, prefix: bytes
    ) -> None:
        loop = asyncio.get_running_loop()
        started_at = loop.time()
        abandoned_grant = await kv.grant_lease(TTL_S)
        await kv.append(lock_prefix(prefix) + b"p", b"", lease=abandoned_grant.lease)
        async with asyncio.timeout(PATIENCE_S), kv.lock(prefix):
            assert loop.time() - started_at > 0.9 * TTL_S

    async def test_lock_works_with_more_waiters_than_fit_in_one_response(
        self, kv: Client, kv_factory: KvFactory, prefix: bytes
    ) -> None:
        other = await kv_factory()
        lease = (await other.grant_lease(2 * PATIENCE_S)).lease
        queue_prefix = lock_prefix(prefix)
        for _ in range(2):
            await other.txn(success=[Append(queue_prefix + b"p", b"", lease)] * (LEASE_KEYS_MAX // 2))
        assert (await kv.range(prefix=queue_prefix, keys_only=True, limit=10**6)).more, (
            "the queue should be too long for one response"
        )
        async with asyncio.timeout(PATIENCE_S):
            waiter = asyncio.ensure_future(self._acquire_and_release(kv, prefix))
            await self._wait_for_queue_length(other, prefix, LEASE_KEYS_MAX + 1)
            # Later contenders must not get the lock first either.
            with pytest.raises(Unavailable) as caught:
                async with other.lock(prefix, wait_s=0.1):
                    pass
            assert caught.value.code == "lock_held"
            assert not waiter.done()
            await other.revoke_lease(lease)
            await waiter

    async def test_waiter_keeps_waiting_when_predecessors_leave_queue(
        self, kv: Client, kv_factory: KvFactory, prefix: bytes
    ) -> None:
        other = await kv_factory()
        queue = [(await other.append(lock_prefix(prefix) + b"p", b"")).key for _ in range(30)]
        async with asyncio.timeout(PATIENCE_S):
            waiter = asyncio.ensure_future(self._acquire_and_release(kv, prefix))
            await self._wait_for_queue_length(other, prefix, 31)
            await other.delete(queue.pop())
            await other.delete(queue.pop(10))
            await other.txn(success=[Delete(queue.pop()) for _ in range(12)])
            await other.delete(queue.pop(0))
            await asyncio.sleep(0.05)
            assert not waiter.done()
            while queue:
                assert not waiter.done()
                await other.delete(queue.pop(0))
            await waiter

    async def test_cancelled_waiter_leaves_queue(self, kv: Client, kv_factory: KvFactory, prefix: bytes) -> None:
        other = await kv_factory()
        async with asyncio.timeout(PATIENCE_S):
            async with kv.lock(prefix):
                for iterations in (0, 1, 3, 10, 1000):
                    waiters = [asyncio.ensure_future(self._acquire_and_release(other, prefix)) for _ in range(5)]
                    if iterations == 1000:
                        await self._wait_for_queue_length(kv, prefix, 6)
                    for _ in range(min(iterations, 10)):
                        await asyncio.sleep(0)
                    for task in waiters:
                        task.cancel()
                    outcomes = await asyncio.gather(*waiters, return_exceptions=True)
                    assert [type(outcome) for outcome in outcomes] == [asyncio.CancelledError] * 5
                    await self._wait_for_queue_length(kv, prefix, 1)
            await self._acquire_and_release(other, prefix)

    async def test_waiter_survives_compaction(
        self, kv: Client, kv_factory: KvFactory, prefix: bytes, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        waiter = await kv_factory()
        watch = waiter.watch
        watch_calls = 0

        def watch_from_compacted_revision(*, prefix: bytes, from_revision: int, puts: bool) -> Watch:
            nonlocal watch_calls
            watch_calls += 1
            return watch(prefix=prefix, from_revision=from_revision if watch_calls > 3 else 1, puts=puts)

        async with asyncio.timeout(PATIENCE_S):
            async with kv.lock(prefix):
                newest = (await kv.put(prefix, b"")).revision
                await kv.compact(newest)
                monkeypatch.setattr(waiter, "watch", watch_from_compacted_revision)
                task = asyncio.ensure_future(self._acquire_and_release(waiter, prefix))
                while watch_calls <= 3:
                    assert not task.done(), task
                    await asyncio.sleep(0.01)
            await task

    @pytest.mark.integration
    async def test_failure_to_release_lock_is_logged_not_raised(
        self, kv: Client, prefix: bytes, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
    ) -> None:
        abandoned_names: list[bytes] = []
        for failure in (Unavailable("gone", code="timeout"), OutcomeUnknown("injected failure")):
            name = prefix + failure.code.encode()
            abandoned_names += [name, name + b" raises"]

            async def fail_to_revoke(
                lease: int, *, timeout: float | None = None, failure: KvError = failure
            ) -> DoneResult:
                raise failure

            with monkeypatch.context() as patched:
                patched.setattr(kv, "revoke_lease", fail_to_revoke)
                async with kv.lock(name, ttl_s=TTL_S) as lock:
                    assert lock.token
                assert f"within {TTL_S:g} s" in caplog.text
                with pytest.raises(ZeroDivisionError) as caught:
                    async with kv.lock(name + b" raises", ttl_s=TTL_S):
                        _ = 1 // 0
                assert caught.value.__context__ is None
        async with asyncio.timeout(PATIENCE_S):
            for name in abandoned_names:
                await self._acquire_and_release(kv, name)  # waits for the previous holder's lease to expire

    async def _acquire_and_release(self, kv: Client, prefix: bytes) -> None:
        async with kv.lock(prefix, ttl_s=PATIENCE_S) as lock:  # a stalled store must not cost the waiter its place
            assert not lock.lost

    async def _wait_for_queue_length(self, kv: Client, prefix: bytes, count: int) -> None:
        while (await kv.range(prefix=lock_prefix(prefix), count_only=True)).count != count:
            await asyncio.sleep(0.01)

    async def test_observer_sees_no_duplicate_or_reordered_leaders(
        self, kv: Client, kv_factory: KvFactory, prefix: bytes
    ) -> None:
        other = await kv_factory()
        seen: list[Record | None] = []
        observed = asyncio.Event()

        async def observe() -> None:
            async for leader in kv.election(prefix).observe():
                seen.append(leader)
                observed.set()

        async def lead(number: int) -> None:
            async with other.election(prefix).campaign(b"%d" % number) as leadership:
                await other.put(leadership.key, b"%d again" % number, lease=leadership._lease.id)
                await asyncio.sleep(0.01)

        observer = asyncio.ensure_future(observe())
        async with asyncio.timeout(PATIENCE_S):
            await observed.wait()
            for _ in range(3):
                await asyncio.gather(*(lead(number) for number in range(5)))
                drop_connections(kv)
            while seen[-1] is not None:
                await asyncio.sleep(0.01)
        observer.cancel()
        create_revisions = [leader.create_revision for leader in seen if leader is not None]
        assert create_revisions == sorted(set(create_revisions))
        assert create_revisions
        assert all(previous is not None or current is not None for previous, current in pairwise(seen))

    async def test_observer_sees_each_leadership_change(self, kv: Client, prefix: bytes) -> None:
        election = kv.election(prefix)
        assert await election.leader() is None
        seen: list[bytes | None] = []

        async def observe() -> None:
            async for leader in election.observe():
                seen.append(None if leader is None else leader.value)

        async def until(values: list[bytes | None]) -> None:
            while seen != values:
                await asyncio.sleep(0.01)

        observer = asyncio.ensure_future(observe())
        async with asyncio.timeout(PATIENCE_S):
            await until([None])
            async with election.campaign(b"first"):
                await until([None, b"first"])
                second = asyncio.ensure_future(self._lead(kv, prefix, until, [None, b"first", b"second"]))
                leader = await election.leader()
                assert leader is not None
                assert leader.value == b"first"
                # Wait for the second candidate to join the queue, or the observer could briefly see no leader.
                while (await kv.range(prefix=lock_prefix(prefix), count_only=True)).count < 2:
                    await asyncio.sleep(0.01)
            await second
            await until([None, b"first", b"second", None])
        observer.cancel()

    async def _lead(self, kv: Client, prefix: bytes, until, values: list[bytes | None]) -> None:  # type: ignore[no-untyped-def]
        async with kv.election(prefix).campaign(b"second"):
            await until(values)

    async def test_invalid_lock_arguments_are_rejected(self, kv: Client, prefix: bytes) -> None:
        for name in ("", b"", "a\x00b"):
            with pytest.raises(ValueError, match="name"):
                kv.lock(name)
        for create in (
            lambda **options: kv.lock("a", **options),
            lambda **options: kv.election("a").campaign(b"", **options),
        ):
            for wait_s in (-1.0, float("nan")):
                with pytest.raises(ValueError, match="wait_s"):
                    create(wait_s=wait_s)
            with pytest.raises(TypeError, match="wait_s must be a number"):
                create(wait_s="1")
            with pytest.raises(ValueError, match="TTL must be at least"):
                create(ttl_s=0.5)
            with pytest.raises(TypeError, match="ttl_s must be a number"):
                create(ttl_s="1")
        async with assert_rejected("lock_not_held"):
            _ = kv.lock(prefix).held
