"""Pub/sub commands. Messages are delivered by `gateway/cluster/channels.py`."""

from __future__ import annotations

import asyncio

from kvstore.protocol.errors import KvError
from kvstore.redis.gateway.cluster.channels import encode_push
from kvstore.redis.gateway.cluster.matching import matching_names
from kvstore.redis.gateway.connections.connection import Connection, handler
from kvstore.redis.gateway.connections.permissions import Permission
from kvstore.redis.gateway.resp.requests import Command
from kvstore.redis.protocol.errors import CommandError, wrong_arity

# How long permission to read messages is cached, so that pipelined subscriptions take effect together.
_PERMISSION_CACHE_TTL_S = 1.0
# A command runs within one event loop iteration. The limit is generous because libraries resubscribe to all their
# channels in a single command after reconnecting.
_NAMES_MAX = 50_000


def _check_name_count(args: Command) -> None:
    if len(args) - 1 > _NAMES_MAX:
        raise CommandError(f"ERR a command is limited to {_NAMES_MAX} channels or patterns; send fewer at a time")


def _subscription_count(connection: Connection) -> int:
    return len(connection.channels) + len(connection.patterns)


@handler("SUBSCRIBE", -2, Permission.KEYS)
@handler("PSUBSCRIBE", -2, Permission.KEYS)
def subscribe(connection: Connection, args: Command) -> bytes | None:
    """Subscribe immediately, because the application may publish on another connection before reading the reply."""
    _check_name_count(args)
    channels = connection.backend.channels
    verb = args[0].lower()
    is_pattern = verb == b"psubscribe"
    new_names = set(args[1:]) - (connection.patterns if is_pattern else connection.channels)
    channels.check_limits(connection, new_names, is_pattern=is_pattern)
    replies = []
    for name in args[1:]:
        feed = channels.subscribe(connection, name, is_pattern=is_pattern)
        replies.append(encode_push(connection, [verb, name, _subscription_count(connection)]))
    if connection.backend.now() < connection.may_subscribe_until and feed.task is not None:
        connection.push(b"".join(replies))
        return b""
    deferred_messages: list[bytes] = []
    connection.deferred_messages = deferred_messages
    finished: asyncio.Future[None] = asyncio.get_running_loop().create_future()
    channels.pending_subscribes.add(finished)

    async def run() -> bytes:
        try:
            await channels.listen(feed)
        except KvError:
            for name in new_names:
                channels.unsubscribe(connection, name, is_pattern=is_pattern)
            raise
        finally:
            connection.deferred_messages = None
            channels.pending_subscribes.remove(finished)
            finished.set_result(None)
        connection.may_subscribe_until = connection.backend.now() + _PERMISSION_CACHE_TTL_S
        connection.push(b"".join(replies + deferred_messages))  # sent even after CLIENT REPLY OFF
        return b""

    connection.run_async(run())
    return None


@handler("UNSUBSCRIBE", -1, Permission.LOGIN)
@handler("PUNSUBSCRIBE", -1, Permission.LOGIN)
def unsubscribe(connection: Connection, args: Command) -> bytes:
    _check_name_count(args)
    verb = args[0].lower()
    is_pattern = verb == b"punsubscribe"
    names = args[1:] or sorted(connection.patterns if is_pattern else connection.channels)
    messages = []
    for name in names:
        connection.backend.channels.unsubscribe(connection, name, is_pattern=is_pattern)
        messages.append(encode_push(connection, [verb, name, _subscription_count(connection)]))
    connection.push(b"".join(messages) or encode_push(connection, [verb, None, _subscription_count(connection)]))
    return b""


@handler("PUBLISH", 3, Permission.KEYS)
def publish(connection: Connection, args: Command) -> None:
    """Publish a message. As in Redis Cluster, the reply counts only local subscribers."""
    channels = connection.backend.channels

    async def count_receivers() -> bytes:
        names = await channels.matching_patterns(args[1], channels.patterns, connection.store)
        subscribers = [channels.patterns.get(name, ()) for name in names]
        return b":%d\r\n" % sum(map(len, [channels.channels.get(args[1], ()), *subscribers]))

    def on_reply(reply: bytes, _revision: int) -> bytes | None:
        if reply[:1] != b":":
            return reply
        if not channels.patterns:
            return b":%d\r\n" % len(channels.channels.get(args[1], ()))
        connection.run_async(count_receivers())
        return None

    async def run() -> None:
        if channels.pending_subscribes:
            await asyncio.wait(channels.pending_subscribes)
        connection.run(args, on_reply, writes=True)

    if channels.pending_subscribes:
        connection.run_async(run())
    else:
        connection.run(args, on_reply, writes=True)


@handler("PUBSUB", -2, dict.fromkeys(b"CHANNELS NUMPAT NUMSUB".split(), Permission.MESSAGES), is_local=True)
def pubsub(connection: Connection, args: Command) -> bytes:
    channels = connection.backend.channels
    subcommand = args[1].upper()
    if subcommand == b"CHANNELS" and len(args) <= 3:
        return connection.encode(sorted(matching_names(args[2:] or [b"*"], channels.channels)))
    if subcommand == b"NUMSUB":
        reply: list[object] = []
        for name in args[2:]:
            reply += (name, len(channels.channels.get(name, ())))
        return connection.encode(reply)
    if subcommand == b"NUMPAT" and len(args) == 2:
        return connection.encode(len(channels.patterns))
    raise wrong_arity(f"pubsub|{subcommand.decode().lower()}")
