"""A workload for the usual Redis lock: an expiring key that contains a token, with scripts to extend and release it.

Some owners let their lock expire while several clients poll it, to check that it never reappears. Others extend it at
the last moment, so that it may expire between the script's read and its commit.
"""

from __future__ import annotations

import asyncio
import itertools
from random import Random
from typing import Any

from kvstore import Client
from tests.support.checkers.history import History
from tests.support.checkers.linearizability import check
from tests.support.checkers.redis.redis_locks import Acquire, Extend, LockModel, ReadOwner, Release, TimedReply
from tests.support.fakes.gateway import Command, RedisClient
from tests.support.workloads.base import gather_all
from tests.support.workloads.redis.redis_calls import Gateways, find_failure, retry, try_commands

OPERATIONS_PER_LOCK = 60
TTLS_S = (0.2, 0.5, 2.0)
# Polling starts `_LEAD_TIME_S` before a lock expires, and continues briefly afterwards.
_POLLS_MAX = 25
_POLLS_AFTER_EXPIRY = 4
_POLL_INTERVAL_S = 0.01
_LEAD_TIME_S = 0.02
# Other workers join the polling if the lock expires within this time.
_JOIN_WINDOW_S = 0.5

ACQUIRE = b"return redis.call('SET', KEYS[1], ARGV[1], 'NX', 'PX', ARGV[2])"
RELEASE = b"if redis.call('GET', KEYS[1]) == ARGV[1] then return redis.call('DEL', KEYS[1]) end return 0"
EXTEND = b"if redis.call('GET', KEYS[1]) == ARGV[1] then return redis.call('PEXPIRE', KEYS[1], ARGV[2]) end return 0"


class RedisLockWorkload:
    name = "redis locks"

    def __init__(self, history: History, gateways: Gateways, *, hot: int = 2, prefix: bytes = b"locks/") -> None:
        self.history = history.part(self.name)
        self._gateways = gateways
        self._prefix = prefix
        self._tokens = itertools.count(1)
        self._numbers = itertools.count(1)
        self._locks = [f"k{next(self._numbers)}" for _ in range(hot)]
        self._operation_counts = dict.fromkeys(self._locks, 0)
        self._expires_at_s: dict[str, float] = {}  # for abandoned locks

    async def set_up(self, kv: Client) -> None:
        """Do nothing, because the locks start out free."""

    async def step(self, kv: Client, worker: int, rng: Random) -> None:
        index = rng.randrange(len(self._locks))
        if self._operation_counts[self._locks[index]] >= OPERATIONS_PER_LOCK:
            self._locks[index] = f"k{next(self._numbers)}"
            self._operation_counts[self._locks[index]] = 0
        lock = self._locks[index]
        with self._gateways.for_client(kv).connected() as redis:
            if 0.0 < self._expires_at_s.get(lock, 0.0) - self.history.now_s() < _JOIN_WINDOW_S:
                await self._poll_through_expiry(redis, worker, lock)
                return
            if rng.random() < 0.2:
                await self._observe(redis, worker, lock)
                return
            token = b"t%d" % next(self._tokens)
            ttl_s = rng.choice(TTLS_S)
            renewed_at_s = self.history.now_s()
            if not await self._acquire(redis, worker, lock, token, ttl_s, by_script=rng.random() < 0.5):
                return
            if rng.random() < 0.3:
                await asyncio.sleep(ttl_s * rng.random())
                renewed_at_s, ttl_s = self.history.now_s(), rng.choice(TTLS_S)
                await self._change(redis, worker, Extend(lock, token, ttl_s, renewed_at_s))
            if (roll := rng.random()) < 0.3:
                await asyncio.sleep(ttl_s * rng.random())
                await self._change(redis, worker, Release(lock, token))
            elif roll < 0.6:
                await asyncio.sleep(renewed_at_s + ttl_s - _LEAD_TIME_S / 2 - self.history.now_s())
                late_extend = Extend(lock, token, min(TTLS_S), self.history.now_s())
                await gather_all(
                    [self._change(redis, worker, late_extend), self._observe_after_write(kv, worker, lock)]
                )
            else:
                self._expires_at_s[lock] = renewed_at_s + ttl_s
                await self._poll_through_expiry(redis, worker, lock)

    async def finish(self, kv: Client) -> None:
        with self._gateways.for_client(kv).connected() as redis:
            for lock in self._operation_counts:
                entry = self.history.begin(-1, ReadOwner(lock))
                (token,) = await retry(lambda lock=lock: redis.run((b"GET", self._key(lock))))  # type: ignore[misc]
                entry.ok(self._timed_reply(token))

    def check(self) -> None:
        check(LockModel(self.history.skewed_times_s), self.history.entries)

    async def _acquire(
        self, redis: RedisClient, worker: int, lock: str, token: bytes, ttl_s: float, *, by_script: bool
    ) -> bool:
        ttl_ms = b"%d" % (ttl_s * 1000)
        command: Command = (b"SET", self._key(lock), token, b"NX", b"PX", ttl_ms)
        if by_script:
            command = (b"EVAL", ACQUIRE, b"1", self._key(lock), token, ttl_ms)
        return bool(await self._run(redis, worker, Acquire(lock, token, ttl_s, self.history.now_s()), command))

    async def _change(self, redis: RedisClient, worker: int, operation: Extend | Release) -> None:
        args = [self._key(operation.lock), operation.token]
        if isinstance(operation, Extend):
            await self._run(redis, worker, operation, (b"EVAL", EXTEND, b"1", *args, b"%d" % (operation.ttl_s * 1000)))
        else:
            await self._run(redis, worker, operation, (b"EVAL", RELEASE, b"1", *args))

    async def _observe_after_write(self, kv: Client, worker: int, lock: str) -> None:
        """Read a lock that may just have expired, after advancing Redis time with an unrelated write.

        Without the write, the read would go through the log and delete the lock, which alone would make a late script
        fail.
        """
        await asyncio.sleep(_LEAD_TIME_S)
        with self._gateways.for_client(kv, 1).connected() as redis:
            if not find_failure(await redis.run((b"SET", self._key("other"), b""))):
                await self._observe(redis, worker, lock)

    async def _poll_through_expiry(self, redis: RedisClient, worker: int, lock: str) -> None:
        await asyncio.sleep(self._expires_at_s[lock] - _LEAD_TIME_S - self.history.now_s())
        token = await self._observe(redis, worker, lock)
        polls_since_change = 0
        for _ in range(_POLLS_MAX):
            polls_since_change += await self._observe(redis, worker, lock) != token
            if polls_since_change > _POLLS_AFTER_EXPIRY:
                return
            await asyncio.sleep(_POLL_INTERVAL_S)

    async def _observe(self, redis: RedisClient, worker: int, lock: str) -> Any:
        return await self._run(redis, worker, ReadOwner(lock), (b"GET", self._key(lock)))

    async def _run(
        self, redis: RedisClient, worker: int, operation: Acquire | Extend | Release | ReadOwner, command: Command
    ) -> Any:
        """Run and record a command. Return its result, or None if it failed or its outcome is unknown."""
        self._operation_counts[operation.lock] += 1
        entry = self.history.begin(worker, operation)
        replies = await try_commands(entry, redis.run(command))
        if replies is None:
            return None
        value = replies[0] if isinstance(operation, ReadOwner) else bool(replies[0])
        entry.ok(self._timed_reply(value))
        return value

    def _timed_reply(self, value: Any) -> TimedReply:
        return TimedReply(value, self.history.now_s())

    def _key(self, lock: str) -> bytes:
        return self._prefix + lock.encode()
