"""A workload that expires and deletes Redis keys of various sizes while running the cleanup.

At the end, no trace of these keys may remain, and the records of all Redis keys must be consistent.
"""

from __future__ import annotations

import asyncio
import itertools
from random import Random

from kvstore import Client
from kvstore.protocol.errors import KvError
from kvstore.redis.storage.database import REDIS_ROOT
from tests.support.checkers.history import History
from tests.support.checkers.redis.redis_records import check_records, leftovers
from tests.support.checkers.verdict import Inconsistent
from tests.support.fakes.gateway import Command
from tests.support.workloads.redis.redis_calls import Gateways, UnexpectedReply, retry, try_commands

TTL_MAX_S = 2.0
# Redis time may lag, but without faults it advances at the rate of real time, so this is ample for all keys to expire.
CLEANUP_TIMEOUT_S = 3 * TTL_MAX_S
_KEY_COUNT = 8
_MEMBERS = [b"%d" % number for number in range(10)]
_CLEANUP_ERRORS = (KvError, ValueError)


class RedisExpiryWorkload:
    name = "redis expiry"

    def __init__(self, history: History, gateways: Gateways, *, prefix: bytes = b"expiry/") -> None:
        self.history = history.part(self.name)
        self._gateways = gateways
        self._prefix = prefix
        self._numbers = itertools.count(1)
        self._records: dict[bytes, bytes] = {}

    async def set_up(self, kv: Client) -> None:
        """Do nothing, because the keys start out absent."""

    async def step(self, kv: Client, worker: int, rng: Random) -> None:
        gateway = self._gateways.for_client(kv)
        if rng.random() < 0.4:
            entry = self.history.begin(worker, "cleanup")
            try:
                entry.ok(await gateway.delete_expired())
            except _CLEANUP_ERRORS as error:
                entry.unknown(str(error))
            return
        with gateway.connected() as redis:
            commands = self._commands(rng)
            entry = self.history.begin(worker, b"; ".join(command[0] for command in commands).decode())
            if await try_commands(entry, redis.run((b"MULTI",), *commands, (b"EXEC",))) is not None:
                entry.ok()

    def _commands(self, rng: Random) -> list[Command]:
        """Return random commands that never leave a key without a TTL."""
        key, other = (self._prefix + b"%d" % number for number in rng.sample(range(_KEY_COUNT), 2))
        ttl_ms = b"%d" % (1000 * TTL_MAX_S * rng.random() ** 2 + 1)
        expire: Command = (b"PEXPIRE", key, ttl_ms)
        return rng.choice(
            [
                [(b"SET", key, b"value", b"PX", ttl_ms)],
                [(b"DEL", key), (b"RPUSH", key, *_MEMBERS), expire],
                [(b"DEL", key), (b"HSET", key, *_MEMBERS), expire],
                [(b"DEL", key), (b"SADD", key, *_MEMBERS), expire],
                [expire],
                [(b"SET", key, b"value", b"PX", b"3600000")],
                [(b"DEL", key, other)],
                [(b"COPY", key, other, b"REPLACE"), (b"PEXPIRE", other, ttl_ms)],
            ]
        )

    async def finish(self, kv: Client) -> None:
        """Expire all keys, run the cleanup to completion, and read the remaining records."""
        gateway = self._gateways.for_client(kv)
        deadline = self.history.now_s() + CLEANUP_TIMEOUT_S
        with gateway.connected() as redis:
            expire = [(b"PEXPIRE", self._prefix + b"%d" % number, b"50") for number in range(_KEY_COUNT)]
            await retry(lambda: redis.run(*expire))
        while True:
            try:
                while await gateway.delete_expired():
                    pass
            except _CLEANUP_ERRORS as error:
                raise UnexpectedReply(f"cleanup failed: {error}") from error
            self._records = {record.key: record.value async for record in kv.scan(prefix=REDIS_ROOT)}
            if not leftovers(self._records, REDIS_ROOT) or self.history.now_s() > deadline:
                return
            await asyncio.sleep(0.1)

    def check(self) -> None:
        if remaining := leftovers(self._records, REDIS_ROOT):
            raise Inconsistent(
                "redis_leftovers", f"these records remain after {CLEANUP_TIMEOUT_S} s without faults: {remaining}"
            )
        check_records(self._records, REDIS_ROOT)
