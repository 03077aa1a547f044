"""A workload of scripts that depend on randomness and time. See `checkers/redis/raffle.py`."""

from __future__ import annotations

import itertools
from random import Random
from typing import Any

from kvstore import Client
from tests.support.checkers.history import History
from tests.support.checkers.redis.raffle import Draw, RaffleState, ReadNew, ReadRaffle, check_raffle
from tests.support.fakes.gateway import RedisClient
from tests.support.workloads.redis.redis_calls import Gateways, answered, failure_in, insist

TICKETS = frozenset(b"ticket%d" % number for number in range(16))
# Usually enough to empty the bag.
OPERATIONS_PER_RAFFLE = 30

# Idempotent, so that a delayed duplicate cannot put drawn tickets back into the bag.
BEGIN = b"""
if redis.call('EXISTS', KEYS[1]) == 0 then
    redis.call('XGROUP', 'CREATE', KEYS[1], 'readers', '0', 'MKSTREAM')
    redis.call('SADD', KEYS[2], unpack(ARGV))
end
return 1
"""
DRAW = b"""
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
        self._operations = 0  # in the current raffle

    async def set_up(self, kv: Client) -> None:
        with self._gateways.of(kv).connected() as redis:
            name = f"r{next(self._numbers)}"
            await insist(lambda: self._begin(redis, name))
            self._raffles.append(name)

    async def _begin(self, redis: RedisClient, name: str) -> list[Any]:
        return await redis.run((b"EVAL", BEGIN, b"2", *self._keys(name)[:2], *sorted(TICKETS)))

    async def _begin_next(self, redis: RedisClient) -> None:
        self._operations = 0
        name = f"r{next(self._numbers)}"
        if not failure_in(await self._begin(redis, name)):
            self._raffles.append(name)

    async def step(self, kv: Client, worker: int, chance: Random) -> None:
        name, kind = self._raffles[-1], chance.random()
        self._operations += 1
        with self._gateways.of(kv).connected() as redis:
            if self._operations > OPERATIONS_PER_RAFFLE:
                await self._begin_next(redis)
            elif kind < 0.7:
                await self._draw(redis, worker, name)
            elif kind < 0.85:
                await self._read_new(redis, worker, name)
            else:
                await self._look(redis, worker, name)

    async def finish(self, kv: Client) -> None:
        with self._gateways.of(kv).connected() as redis:
            for name in self._raffles:
                entry = self.history.begin(-1, ReadRaffle(name))
                replies = await insist(lambda name=name: self._read(redis, name))  # type: ignore[misc]
                entry.ok(_standing(replies[0]))

    def check(self) -> None:
        for name in self._raffles:
            check_raffle([entry for entry in self.history.entries if entry.operation.raffle == name], TICKETS)

    # --- operations ---------------------------------------------------------------------------------------------------

    async def _draw(self, redis: RedisClient, worker: int, name: str) -> None:
        entry = self.history.begin(worker, Draw(name))
        replies = await answered(entry, redis.run((b"EVAL", DRAW, b"3", *self._keys(name))))
        if replies is not None:
            entry.ok(tuple(replies[0] or ()))

    async def _read_new(self, redis: RedisClient, worker: int, name: str) -> None:
        entry = self.history.begin(worker, ReadNew(name))
        stream, reader = self._keys(name)[0], b"worker%d" % worker
        command = (b"XREADGROUP", b"GROUP", b"readers", reader, b"COUNT", b"2", b"STREAMS", stream, b">")
        replies = await answered(entry, redis.run(command))
        if replies is not None:
            entry.ok(tuple([found[0] for found in replies[0][0][1]]) if replies[0] else ())

    async def _look(self, redis: RedisClient, worker: int, name: str) -> None:
        entry = self.history.begin(worker, ReadRaffle(name))
        replies = await answered(entry, self._read(redis, name))
        if replies is not None:
            entry.ok(_standing(replies[0]))

    async def _read(self, redis: RedisClient, name: str) -> list[Any]:
        stream, bag, ids = self._keys(name)
        reads = ((b"SMEMBERS", bag), (b"XRANGE", stream, b"-", b"+"), (b"HGETALL", ids))
        return (await redis.run((b"MULTI",), *reads, (b"EXEC",)))[-1:]

    def _keys(self, name: str) -> tuple[bytes, bytes, bytes]:
        key = self._prefix + name.encode()
        return key + b"/stream", key + b"/bag", key + b"/ids"


def _standing(replies: list[Any]) -> RaffleState:
    bag, drawn, ids = replies
    entries = tuple([(entry_id, fields[1]) for entry_id, fields in drawn])
    return RaffleState(frozenset(bag), entries, dict(zip(ids[::2], ids[1::2], strict=True)))
