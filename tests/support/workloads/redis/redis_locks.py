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
from tests.support.workloads.base import all_ended
from tests.support.workloads.redis.redis_calls import Gateways, answered, failure_in, insist

OPERATIONS_PER_LOCK = 60
TTLS_S = (0.2, 0.5, 2.0)
# Polling starts `_LEAD_TIME_S` before a lock expires, and continues briefly afterwards.
_LOOKS, _LOOKS_AFTER, _LOOK_EVERY_S = 25, 4, 0.01
_BEFORE_S = 0.02
# Other workers join the polling if the lock expires within this time.
_JOIN_S = 0.5

TAKE = b"return redis.call('SET', KEYS[1], ARGV[1], 'NX', 'PX', ARGV[2])"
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
        self._used = dict.fromkeys(self._locks, 0)
        self._ends_at_s: dict[str, float] = {}  # for abandoned locks

    async def set_up(self, kv: Client) -> None:
        """Do nothing, because the locks start out free."""

    async def step(self, kv: Client, worker: int, chance: Random) -> None:
        place = chance.randrange(len(self._locks))
        if self._used[self._locks[place]] >= OPERATIONS_PER_LOCK:
            self._locks[place] = f"k{next(self._numbers)}"
            self._used[self._locks[place]] = 0
        lock = self._locks[place]
        with self._gateways.of(kv).connected() as redis:
            if 0.0 < self._ends_at_s.get(lock, 0.0) - self.history.now_s() < _JOIN_S:
                await self._see_it_end(redis, worker, lock)
                return
            if chance.random() < 0.2:
                await self._look(redis, worker, lock)
                return
            token, ttl_s = b"t%d" % next(self._tokens), chance.choice(TTLS_S)
            taken_at_s = self.history.now_s()
            if not await self._take(redis, worker, lock, token, ttl_s, by_script=chance.random() < 0.5):
                return
            if chance.random() < 0.3:
                await asyncio.sleep(ttl_s * chance.random())
                taken_at_s, ttl_s = self.history.now_s(), chance.choice(TTLS_S)
                await self._change(redis, worker, Extend(lock, token, ttl_s, taken_at_s))
            if (kind := chance.random()) < 0.3:
                await asyncio.sleep(ttl_s * chance.random())
                await self._change(redis, worker, Release(lock, token))
            elif kind < 0.6:
                await asyncio.sleep(taken_at_s + ttl_s - _BEFORE_S / 2 - self.history.now_s())
                late = Extend(lock, token, min(TTLS_S), self.history.now_s())
                await all_ended([self._change(redis, worker, late), self._look_after_a_write(kv, worker, lock)])
            else:
                self._ends_at_s[lock] = taken_at_s + ttl_s
                await self._see_it_end(redis, worker, lock)

    async def finish(self, kv: Client) -> None:
        with self._gateways.of(kv).connected() as redis:
            for lock in self._used:
                entry = self.history.begin(-1, ReadOwner(lock))
                (token,) = await insist(lambda lock=lock: redis.run((b"GET", self._key(lock))))  # type: ignore[misc]
                entry.ok(self._answer(token))

    def check(self) -> None:
        check(LockModel(self.history.skewed_times_s), self.history.entries)

    # --- operations ---------------------------------------------------------------------------------------------------

    async def _take(
        self, redis: RedisClient, worker: int, lock: str, token: bytes, ttl_s: float, *, by_script: bool
    ) -> bool:
        ttl_ms = b"%d" % (ttl_s * 1000)
        command: Command = (b"SET", self._key(lock), token, b"NX", b"PX", ttl_ms)
        if by_script:
            command = (b"EVAL", TAKE, b"1", self._key(lock), token, ttl_ms)
        return bool(await self._run(redis, worker, Acquire(lock, token, ttl_s, self.history.now_s()), command))

    async def _change(self, redis: RedisClient, worker: int, operation: Extend | Release) -> None:
        """Extend or release a lock."""
        args = [self._key(operation.lock), operation.token]
        if isinstance(operation, Extend):
            await self._run(redis, worker, operation, (b"EVAL", EXTEND, b"1", *args, b"%d" % (operation.ttl_s * 1000)))
        else:
            await self._run(redis, worker, operation, (b"EVAL", RELEASE, b"1", *args))

    async def _look_after_a_write(self, kv: Client, worker: int, lock: str) -> None:
        """Read a lock that may just have expired, after advancing Redis time with an unrelated write.

        Without the write, the read would go through the log and delete the lock, which alone would make a late script
        fail.
        """
        await asyncio.sleep(_BEFORE_S)
        with self._gateways.of(kv, 1).connected() as redis:
            if not failure_in(await redis.run((b"SET", self._key("other"), b""))):
                await self._look(redis, worker, lock)

    async def _see_it_end(self, redis: RedisClient, worker: int, lock: str) -> None:
        await asyncio.sleep(self._ends_at_s[lock] - _BEFORE_S - self.history.now_s())
        token, after = await self._look(redis, worker, lock), 0
        for _ in range(_LOOKS):
            after += await self._look(redis, worker, lock) != token
            if after > _LOOKS_AFTER:
                return
            await asyncio.sleep(_LOOK_EVERY_S)

    async def _look(self, redis: RedisClient, worker: int, lock: str) -> Any:
        return await self._run(redis, worker, ReadOwner(lock), (b"GET", self._key(lock)))

    async def _run(
        self, redis: RedisClient, worker: int, operation: Acquire | Extend | Release | ReadOwner, command: Command
    ) -> Any:
        """Run and record a command. Return its result, or None if it failed or its outcome is unknown."""
        self._used[operation.lock] += 1
        entry = self.history.begin(worker, operation)
        replies = await answered(entry, redis.run(command))
        if replies is None:
            return None
        value = replies[0] if isinstance(operation, ReadOwner) else bool(replies[0])
        entry.ok(self._answer(value))
        return value

    def _answer(self, value: Any) -> TimedReply:
        return TimedReply(value, self.history.now_s())

    def _key(self, lock: str) -> bytes:
        return self._prefix + lock.encode()
