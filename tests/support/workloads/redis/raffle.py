"""A workload of scripts that depend on randomness and time. See `checkers/redis/raffle.py`."""

from __future__ import annotations

import itertools
from random import Random
from typing import Any

from kvstore import Client
from tests.support.checkers.history import History
from tests.support.checkers.redis.raffle import Draw, RaffleState, ReadNew, ReadRaffle, check_raffle
from tests.support.fakes.gateway import RedisClient
from tests.support.workloads.redis.redis_calls import Gateways, find_failure, retry, try_commands

TICKETS = frozenset(b"ticket%d" % number for number in range(16))
# Usually enough to empty the bag.
OPERATIONS_PER_RAFFLE = 30

# Idempotent, so that a delayed duplicate cannot put drawn tickets back into the bag.
CREATE_SCRIPT = b"""
if redis.call('EXISTS', KEYS[1]) == 0 then
    redis.call('XGROUP', 'CREATE', KEYS[1], 'readers', '0', 'MKSTREAM')
    redis.call('SADD', KEYS[2], unpack(ARGV))
end
return 1
"""
DRAW_SCRIPT = b"""
local ticket = redis.call('SPOP', KEYS[2])
if not ticket then
    return false
end
local id = redis.call('XADD', KEYS[1], '*', 'ticket', ticket)
redis.call('HSET', KEYS[3], ticket, id)
return {id, ticket}
"""


class RaffleWorkload:
    name = "raffle"

    def __init__(self, history: History, gateways: Gateways, *, prefix: bytes = b"raffle/") -> None:
        self.history = history.part(self.name)
        self._gateways = gateways
        self._prefix = prefix
        self._numbers = itertools.count(1)
        self._raffles: list[str] = []
        self._operation_count = 0  # in the current raffle

    async def set_up(self, kv: Client) -> None:
        with self._gateways.for_client(kv).connected() as redis:
            name = f"r{next(self._numbers)}"
            await retry(lambda: self._create(redis, name))
            self._raffles.append(name)

    async def _create(self, redis: RedisClient, name: str) -> list[Any]:
        return await redis.run((b"EVAL", CREATE_SCRIPT, b"2", *self._keys(name)[:2], *sorted(TICKETS)))

    async def _start_next(self, redis: RedisClient) -> None:
        self._operation_count = 0
        name = f"r{next(self._numbers)}"
        if not find_failure(await self._create(redis, name)):
            self._raffles.append(name)

    async def step(self, kv: Client, worker: int, rng: Random) -> None:
        name = self._raffles[-1]
        roll = rng.random()
        self._operation_count += 1
        with self._gateways.for_client(kv).connected() as redis:
            if self._operation_count > OPERATIONS_PER_RAFFLE:
                await self._start_next(redis)
            elif roll < 0.7:
                await self._draw(redis, worker, name)
            elif roll < 0.85:
                await self._read_new(redis, worker, name)
            else:
                await self._observe(redis, worker, name)

    async def finish(self, kv: Client) -> None:
        with self._gateways.for_client(kv).connected() as redis:
            for name in self._raffles:
                entry = self.history.begin(-1, ReadRaffle(name))
                replies = await retry(lambda name=name: self._read(redis, name))  # type: ignore[misc]
                entry.ok(_parse_state(replies[0]))

    def check(self) -> None:
        for name in self._raffles:
            check_raffle([entry for entry in self.history.entries if entry.operation.raffle == name], TICKETS)

    async def _draw(self, redis: RedisClient, worker: int, name: str) -> None:
        entry = self.history.begin(worker, Draw(name))
        replies = await try_commands(entry, redis.run((b"EVAL", DRAW_SCRIPT, b"3", *self._keys(name))))
        if replies is not None:
            entry.ok(tuple(replies[0] or ()))

    async def _read_new(self, redis: RedisClient, worker: int, name: str) -> None:
        entry = self.history.begin(worker, ReadNew(name))
        stream = self._keys(name)[0]
        reader = b"worker%d" % worker
        command = (b"XREADGROUP", b"GROUP", b"readers", reader, b"COUNT", b"2", b"STREAMS", stream, b">")
        replies = await try_commands(entry, redis.run(command))
        if replies is not None:
            entry.ok(tuple([message[0] for message in replies[0][0][1]]) if replies[0] else ())

    async def _observe(self, redis: RedisClient, worker: int, name: str) -> None:
        entry = self.history.begin(worker, ReadRaffle(name))
        replies = await try_commands(entry, self._read(redis, name))
        if replies is not None:
            entry.ok(_parse_state(replies[0]))

    async def _read(self, redis: RedisClient, name: str) -> list[Any]:
        stream, bag, ids = self._keys(name)
        reads = ((b"SMEMBERS", bag), (b"XRANGE", stream, b"-", b"+"), (b"HGETALL", ids))
        return (await redis.run((b"MULTI",), *reads, (b"EXEC",)))[-1:]

    def _keys(self, name: str) -> tuple[bytes, bytes, bytes]:
        key = self._prefix + name.encode()
        return key + b"/stream", key + b"/bag", key + b"/ids"


def _parse_state(replies: list[Any]) -> RaffleState:
    bag, drawn, ids = replies
    entries = tuple([(entry_id, fields[1]) for entry_id, fields in drawn])
    return RaffleState(frozenset(bag), entries, dict(zip(ids[::2], ids[1::2], strict=True)))
