"""A linearizability workload of commands, transactions and scripts on Redis strings, hashes, lists and sorted sets.

Keys that are used together form a group. Groups are retired regularly to keep the checker's search small.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from random import Random
from typing import Any

from kvstore import Client
from kvstore.protocol import model
from tests.support.checkers.history import Entry, History
from tests.support.checkers.linearizability import check
from tests.support.checkers.redis.redis_keys import Block, Command, RedisModel
from tests.support.checkers.verdict import Inconsistent
from tests.support.fakes.gateway import InProcessGateway, RedisClient
from tests.support.workloads.base import gather_all
from tests.support.workloads.redis.redis_calls import Gateways, find_failure, retry, try_commands

# Beyond these limits, the linearizability search becomes slow.
OPERATIONS_PER_GROUP = 60
UNKNOWN_PER_GROUP = 5
# Concurrent connections per step. The gateway batches their commands.
CONCURRENCY_MAX = 5
_DELAY_MAX_S = 0.01
# Runs each argument as a MessagePack-encoded command.
SCRIPT = b"""
local replies = {}
for number, command in ipairs(ARGV) do
    replies[number] = redis.call(unpack(cmsgpack.unpack(command)))
end
return replies
"""
_READS: tuple[Command, ...] = (
    (b"GET", b"n"),
    (b"GET", b"s"),
    (b"HGETALL", b"h"),
    (b"LRANGE", b"l", b"0", b"-1"),
    (b"ZRANGE", b"z", b"0", b"-1", b"WITHSCORES"),
)
# At the end, each waiter blocks on a list that receives an element after a different multiple of this delay.
_PUSH_DELAY_STEP_S = 0.0005
_WAITER_COUNT = 20
BLPOP_TIMEOUT_S = 8


class _Group:
    def __init__(self, name: str) -> None:
        self.name = name
        self.entries: list[Entry] = []

    @property
    def is_exhausted(self) -> bool:
        unknown = sum(not (entry.is_ok or entry.is_failed) for entry in self.entries)
        return len(self.entries) >= OPERATIONS_PER_GROUP or unknown >= UNKNOWN_PER_GROUP


class RedisKeysWorkload:
    name = "redis keys"

    def __init__(self, history: History, gateways: Gateways, *, hot: int = 2, prefix: bytes = b"keys/") -> None:
        self.history = history.part(self.name)
        self._gateways = gateways
        self._prefix = prefix
        self._values = itertools.count(1)
        self._groups = [_Group(f"g{number}") for number in range(1, hot + 1)]
        self._active_groups = list(self._groups)
        self._missed_wakeup = ""
        self._patched_gateways: set[InProcessGateway] = set()
        self._compensations: list[model.Block] = []

    async def set_up(self, kv: Client) -> None:
        """Do nothing, because the keys start out absent."""

    async def step(self, kv: Client, worker: int, rng: Random) -> None:
        gateway = self._gateways.for_client(kv)
        self._record_compensations(gateway)
        index = rng.randrange(len(self._active_groups))
        if self._active_groups[index].is_exhausted:
            self._active_groups[index] = _Group(f"g{len(self._groups) + 1}")
            self._groups.append(self._active_groups[index])
        group = self._active_groups[index]
        if not group.entries:
            with gateway.connected() as redis:
                # If these members exceed the inline limit, both keys get tables in the same transaction.
                await self._transact(redis, worker, group, (self._push(8), self._set_fields(4)))

        async def run_action(action: Callable[[RedisClient, int, _Group, Random], Awaitable[None]]) -> None:
            await _random_delay(rng)
            with gateway.connected() as redis:
                await action(redis, worker, group, rng)

        roll = rng.random()
        if roll > 0.8:
            gateways = [gateway, self._gateways.for_client(kv, 1)]
            await gather_all(
                self._contend(contender, worker, group, rng, by_script=by_script)
                for contender in gateways
                for by_script in (True, False)
            )
            return
        actions: list[Callable[[RedisClient, int, _Group, Random], Awaitable[None]]]
        if roll < 0.2:
            actions = [self._set_then_delete, *[partial(self._change_watched, read=(b"GET", b"s"))] * 2]
        else:
            actions = [self._step] * rng.randint(1, CONCURRENCY_MAX)
        await gather_all(map(run_action, actions))

    def _record_compensations(self, gateway: InProcessGateway) -> None:
        """Record the gateway's compensating pushes as operations with an unknown outcome.

        The gateway pushes an element back if a BLPOP with an unknown outcome turns out to have popped it.
        """
        if gateway in self._patched_gateways:
            return
        self._patched_gateways.add(gateway)
        run = gateway.backend.default_store.run

        def recording_run(block: model.Block, *args: Any, **options: Any) -> None:
            if options.get("on_late") and block.commands[0][0] == b"LPUSH":
                _, key, element = block.commands[0]
                group = next((group for group in self._groups if key == self._key(group, b"l")), None)
                if group is not None and not any(block is known for known in self._compensations):
                    self._compensations.append(block)
                    self._begin(-2, group, [(b"LPUSH", b"l", element)]).unknown("compensating push")
            run(block, *args, **options)

        gateway.backend.default_store.run = recording_run  # type: ignore[method-assign]

    async def _step(self, redis: RedisClient, worker: int, group: _Group, rng: Random) -> None:
        roll = rng.random()
        if roll < 0.4:
            commands = [self._command(rng) for _ in range(rng.choice((1, 1, 3)))]
            await self._run_plain(redis, worker, group, commands)
        elif roll < 0.5:
            await self._transact(redis, worker, group, _READS)
        elif roll < 0.6:
            await self._transact(redis, worker, group, self._commands(rng))
        elif roll < 0.75:
            await self._change_watched(redis, worker, group, rng, read=rng.choice(_READS))
        elif roll < 0.85:
            # Exercise the contended pop-and-push pattern that is typical of queues.
            await self._run_script(redis, worker, group, ((b"LPOP", b"l"), self._push(1)), rng)
        else:
            await self._run_script(redis, worker, group, self._commands(rng), rng)

    async def _contend(
        self, gateway: InProcessGateway, worker: int, group: _Group, rng: Random, *, by_script: bool
    ) -> None:
        """Modify the list in quick succession, which makes scripts take turns and the leader defer writes."""
        with gateway.connected() as redis:
            for _ in range(3):
                if group.is_exhausted:
                    return
                if by_script:
                    scripts = [((b"LPOP", b"l"), (b"INCRBY", b"n", b"1"))] * rng.choice((1, 1, 2))
                    await gather_all(self._run_script(redis, worker, group, script, rng) for script in scripts)
                else:
                    await self._run_plain(redis, worker, group, [(b"RPUSH", b"l", b"v%d" % next(self._values))])

    async def finish(self, kv: Client) -> None:
        gateway = self._gateways.for_client(kv)
        with gateway.connected() as redis:
            for group in self._groups:
                entry = self._begin(-1, group, _READS)
                (replies,) = await retry(lambda group=group: self._send(redis, group, _READS))  # type: ignore[misc]
                entry.ok(_normalise_replies(_READS, replies))
        await asyncio.gather(*(self._check_blpop_wakes(gateway, number) for number in range(_WAITER_COUNT)))

    async def _check_blpop_wakes(self, gateway: InProcessGateway, number: int) -> None:
        """Check that a blocked BLPOP receives an element pushed shortly afterwards."""
        key = self._prefix + b"last%d" % number
        with gateway.connected() as redis, gateway.connected() as other:
            blpop_task = asyncio.ensure_future(redis.run((b"BLPOP", key, b"%d" % BLPOP_TIMEOUT_S)))
            await asyncio.sleep(_PUSH_DELAY_STEP_S * number)
            await retry(lambda: other.run((b"RPUSH", key, b"element")))
            if (replies := await blpop_task) != [[key, b"element"]]:
                self._missed_wakeup = (
                    f"BLPOP did not receive an available element within {BLPOP_TIMEOUT_S} s: {replies!r}"
                )

    def check(self) -> None:
        if self._missed_wakeup:
            raise Inconsistent("redis_wait", self._missed_wakeup)
        check(RedisModel(), self.history.entries)

    def _command(self, rng: Random) -> Command:
        number = next(self._values)
        value = b"v%d" % number
        return rng.choice(
            (
                *_READS,
                (b"INCRBY", b"n", b"%d" % rng.choice((1, 10))),
                (b"SET", b"s", value),
                (b"DEL", b"s"),
                self._set_fields(1),
                (b"HINCRBY", b"h", b"count", b"1"),
                (b"HDEL", b"h", b"f%d" % (number % 4)),
                (b"LPUSH", b"l", value),
                self._push(1),
                (b"LPOP", b"l"),
                (b"RPOP", b"l"),
                (b"BLPOP", b"l", b"0.2"),
                (b"ZADD", b"z", b"%d" % (number % 3), b"m%d" % (number % 5)),
                (b"ZPOPMIN", b"z"),
            )
        )

    def _commands(self, rng: Random) -> tuple[Command, ...]:
        """Return random non-blocking commands for a transaction or script."""
        commands = [self._command(rng) for _ in range(rng.randint(1, 4))]
        return tuple([(b"LPOP", b"l") if command[0] == b"BLPOP" else command for command in commands])

    def _push(self, count: int) -> Command:
        return (b"RPUSH", b"l", *[b"v%d" % next(self._values) for _ in range(count)])

    def _set_fields(self, count: int) -> Command:
        numbers = [next(self._values) for _ in range(count)]
        return (b"HSET", b"h", *[part for number in numbers for part in (b"f%d" % (number % 4), b"v%d" % number)])

    def _begin(self, worker: int, group: _Group, commands: Sequence[Command], seen: tuple[Any, ...] = ()) -> Entry:
        entry = self.history.begin(worker, Block(group.name, tuple(commands), seen))
        group.entries.append(entry)
        return entry

    def _qualify(self, group: _Group, command: Command) -> Command:
        name, key, *args = command
        return (name, self._key(group, key), *args)

    def _key(self, group: _Group, key: bytes) -> bytes:
        return self._prefix + group.name.encode() + b"/" + key

    async def _run_plain(self, redis: RedisClient, worker: int, group: _Group, commands: Sequence[Command]) -> None:
        """Pipeline `commands`, recording each as a separate operation."""
        entries = [self._begin(worker, group, [command]) for command in commands]
        replies = await redis.run(*[self._qualify(group, command) for command in commands])
        for entry, command, reply in zip(entries, commands, replies, strict=True):
            if await try_commands(entry, _as_awaitable([reply])):
                entry.ok(_normalise_replies([command], [reply]))

    async def _transact(self, redis: RedisClient, worker: int, group: _Group, commands: Sequence[Command]) -> None:
        entry = self._begin(worker, group, commands)
        replies = await try_commands(entry, self._send(redis, group, commands))
        if replies is not None:
            entry.ok(_normalise_replies(commands, replies[0]))

    async def _send(self, redis: RedisClient, group: _Group, commands: Sequence[Command]) -> list[Any]:
        """Run a transaction and return only EXEC's reply, in a list. It is None if a watched key changed."""
        qualified = [self._qualify(group, command) for command in commands]
        return (await redis.run((b"MULTI",), *qualified, (b"EXEC",)))[-1:]

    async def _set_then_delete(self, redis: RedisClient, worker: int, group: _Group, rng: Random) -> None:
        for command in ((b"SET", b"s", b"v%d" % next(self._values)), (b"DEL", b"s")):
            await self._run_plain(redis, worker, group, [command])
            await _random_delay(rng)

    async def _change_watched(
        self, redis: RedisClient, worker: int, group: _Group, rng: Random, *, read: Command
    ) -> None:
        """WATCH and read a key, then run a transaction that commits only if the key is unchanged."""
        if find_failure(await redis.run((b"WATCH", self._key(group, read[1])))):
            return
        await _random_delay(rng)
        first = self._begin(worker, group, [read])
        replies = await try_commands(first, redis.run(self._qualify(group, read)))
        if replies is None:
            return
        seen = _normalise_replies([read], replies)
        first.ok(seen)
        await _random_delay(rng)
        commands = (read, *self._commands(rng))
        entry = self._begin(worker, group, commands, seen)
        exec_replies = await try_commands(entry, self._send(redis, group, commands[1:]))
        if exec_replies == [None]:
            entry.failed("changed")
        elif exec_replies is not None:
            entry.ok(seen + _normalise_replies(commands[1:], exec_replies[0]))

    async def _run_script(
        self, redis: RedisClient, worker: int, group: _Group, commands: Sequence[Command], rng: Random
    ) -> None:
        """Run `commands` as a script, which sometimes leaves its keys undeclared for the gateway to discover."""
        keys = [self._key(group, key) for key in dict.fromkeys(command[1] for command in commands)]
        if rng.random() < 0.3:
            keys = []
        packed = [_pack(self._qualify(group, command)) for command in commands]
        entry = self._begin(worker, group, commands)
        replies = await try_commands(entry, redis.run((b"EVAL", SCRIPT, b"%d" % len(keys), *keys, *packed)))
        if replies is not None:
            entry.ok(_normalise_replies(commands, replies[0]))


async def _random_delay(rng: Random) -> None:
    """Sleep for about as long as a command or two takes, or occasionally not at all."""
    if rng.random() < 0.7:
        await asyncio.sleep(_DELAY_MAX_S * rng.random())


async def _as_awaitable(replies: list[Any]) -> list[Any]:
    return replies


def _normalise_replies(commands: Sequence[Command], replies: Sequence[Any]) -> tuple[Any, ...]:
    """Convert replies to the form that `RedisModel` produces."""
    return tuple([_normalise_reply(command, reply) for command, reply in zip(commands, replies, strict=True)])


def _normalise_reply(command: Command, reply: Any) -> Any:
    if not isinstance(reply, list):
        return reply
    if command[0] == b"BLPOP":
        return command[1], reply[1]
    return tuple(sorted(zip(reply[::2], reply[1::2], strict=True))) if command[0] == b"HGETALL" else tuple(reply)


def _pack(command: Command) -> bytes:
    """Encode a command as a MessagePack array of strings."""
    return b"\xdc%b%b" % (
        len(command).to_bytes(2, "big"),
        b"".join([b"\xda%b%b" % (len(part).to_bytes(2, "big"), part) for part in command]),
    )
