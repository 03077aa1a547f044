"""Pub/sub commands. Messages are delivered by `gateway/cluster/channels.py`."""

from __future__ import annotations

import asyncio

from kvstore.protocol.errors import KvError
from kvstore.redis.gateway.cluster.channels import message_for
from kvstore.redis.gateway.cluster.matching import fitting
from kvstore.redis.gateway.connections.connection import Connection, handler
from kvstore.redis.gateway.connections.rights import Right
from kvstore.redis.gateway.resp.requests import Command
from kvstore.redis.protocol.errors import CommandError, wrong_count

# How long permission to read messages is cached, so that pipelined subscriptions take effect together.
_MAY_SUBSCRIBE_S = 1.0
# A command runs within one event loop iteration. The limit is generous because libraries resubscribe to all their
# channels in a single command after reconnecting.
_NAMES_MAX = 50_000


def _check_names(args: Command) -> None:
    if len(args) - 1 > _NAMES_MAX:
        raise CommandError(f"ERR a command is limited to {_NAMES_MAX} channels or patterns; send fewer at a time")


def _count(connection: Connection) -> int:
    return len(connection.channels) + len(connection.patterns)


@handler("SUBSCRIBE", -2, Right.KEYS)
@handler("PSUBSCRIBE", -2, Right.KEYS)
def subscribe(connection: Connection, args: Command) -> bytes | None:
    """Subscribe immediately, because the application may publish on another connection before reading the reply."""
    _check_names(args)
    channels, verb = connection.backend.channels, args[0].lower()
    is_pattern = verb == b"psubscribe"
    new = set(args[1:]) - (connection.patterns if is_pattern else connection.channels)
    channels.check_room(connection, new, is_pattern=is_pattern)
    replies = []
    for name in args[1:]:
        feed = channels.subscribe(connection, name, is_pattern=is_pattern)
        replies.append(message_for(connection, [verb, name, _count(connection)]))
    if connection.backend.now() < connection.may_subscribe_until and feed.task is not None:
        connection.push(b"".join(replies))
        return b""
    later: list[bytes] = []
    connection.later = later
    ended: asyncio.Future[None] = asyncio.get_running_loop().create_future()
    channels.subscribing.add(ended)

    async def run() -> bytes:
        try:
            await channels.listen(feed)
        except KvError:
            for name in new:
                channels.unsubscribe(connection, name, is_pattern=is_pattern)
            raise
        finally:
            connection.later = None
            channels.subscribing.remove(ended)
            ended.set_result(None)
        connection.may_subscribe_until = connection.backend.now() + _MAY_SUBSCRIBE_S
        connection.push(b"".join(replies + later))  # sent even after CLIENT REPLY OFF
        return b""

    connection.work(run())
    return None


@handler("UNSUBSCRIBE", -1, Right.LOGIN)
@handler("PUNSUBSCRIBE", -1, Right.LOGIN)
def unsubscribe(connection: Connection, args: Command) -> bytes:
    _check_names(args)
    verb = args[0].lower()
    is_pattern = verb == b"punsubscribe"
    names = args[1:] or sorted(connection.patterns if is_pattern else connection.channels)
    messages = []
    for name in names:
        connection.backend.channels.unsubscribe(connection, name, is_pattern=is_pattern)
        messages.append(message_for(connection, [verb, name, _count(connection)]))
    connection.push(b"".join(messages) or message_for(connection, [verb, None, _count(connection)]))
    return b""


@handler("PUBLISH", 3, Right.KEYS)
def publish(connection: Connection, args: Command) -> None:
    """Publish a message. As in Redis Cluster, the reply counts only local subscribers."""
    channels = connection.backend.channels

    async def count() -> bytes:
        names = await channels.patterns_for(args[1], channels.patterns, connection.store)
        subscribers = [channels.patterns.get(name, ()) for name in names]
        return b":%d\r\n" % sum(map(len, [channels.channels.get(args[1], ()), *subscribers]))

    def sent(reply: bytes, _revision: int) -> bytes | None:
        if reply[:1] != b":":
            return reply
        if not channels.patterns:
            return b":%d\r\n" % len(channels.channels.get(args[1], ()))
        connection.work(count())
        return None

    async def run() -> None:
        if channels.subscribing:
            await asyncio.wait(channels.subscribing)
        connection.run(args, sent, writes=True)

    if channels.subscribing:
        connection.work(run())
    else:
        connection.run(args, sent, writes=True)


@handler("PUBSUB", -2, dict.fromkeys(b"CHANNELS NUMPAT NUMSUB".split(), Right.MESSAGES), is_local=True)
def pubsub(connection: Connection, args: Command) -> bytes:
    channels, what = connection.backend.channels, args[1].upper()
    if what == b"CHANNELS" and len(args) <= 3:
        return connection.encode(sorted(fitting(args[2:] or [b"*"], channels.channels)))
    if what == b"NUMSUB":
        reply: list[object] = []
        for name in args[2:]:
            reply += (name, len(channels.channels.get(name, ())))
        return connection.encode(reply)
    if what == b"NUMPAT" and len(args) == 2:
        return connection.encode(len(channels.patterns))
    raise wrong_count(f"pubsub|{what.decode().lower()}")
