"""SUBSCRIBE and its like, PUBLISH and PUBSUB.

A message is a change of a record of the store, and each gateway watches these records while it has subscribers. So a
message reaches the subscribers of all gateways once and in order, also while the leader changes. A message that a
transaction or a script sends comes exactly if it takes effect. Events of keys travel in the same way.
"""

from __future__ import annotations

import asyncio
import logging
from typing import TYPE_CHECKING

import msgspec

from kvstore.client.client import Client
from kvstore.errors import KvError
from kvstore.gateway.handlers import handler
from kvstore.gateway.requests import Command
from kvstore.redis.database import MESSAGES
from kvstore.redis.errors import CommandError, wrong_count
from kvstore.redis.patterns import pattern

if TYPE_CHECKING:
    from kvstore.gateway.connection import Connection

_log = logging.getLogger("kvstore")
_decode = msgspec.msgpack.Decoder(list[tuple[bytes, bytes]]).decode
_RETRY_S = 0.1
# If the store has confirmed that a client may read messages, the gateway does not ask again for this time. So
# subscriptions that the client has sent together begin at the same moment.
_MAY_SUBSCRIBE_S = 1.0


class Channels:
    """The subscribers of this gateway."""

    def __init__(self, client: Client, root: bytes) -> None:
        self._client = client
        self._record = root + MESSAGES
        self.channels: dict[bytes, dict[Connection, None]] = {}
        self.patterns: dict[bytes, dict[Connection, None]] = {}
        self._task: asyncio.Task[None] | None = None
        self.subscribing: set[asyncio.Future[None]] = set()
        """One future for each SUBSCRIBE that waits for the store. Its client may have sent further ones."""

    @property
    def is_starting(self) -> bool:
        """True if there are subscribers, but a message that is sent now might not reach them."""
        return self._task is None and bool(self.channels or self.patterns)

    async def listen(self) -> None:
        """Begin to receive messages, if that has not happened yet. Raises `KvError`."""
        if self._task is None:
            revision = (await self._client.range(self._record)).revision
            if self.is_starting:
                self._task = asyncio.get_running_loop().create_task(self._receive(revision + 1))

    def subscribe(self, connection: Connection, name: bytes, *, is_pattern: bool) -> None:
        (connection.patterns if is_pattern else connection.channels).add(name)
        (self.patterns if is_pattern else self.channels).setdefault(name, {})[connection] = None

    def unsubscribe(self, connection: Connection, name: bytes, *, is_pattern: bool) -> None:
        (connection.patterns if is_pattern else connection.channels).discard(name)
        known = self.patterns if is_pattern else self.channels
        subscribers = known.get(name, {})
        subscribers.pop(connection, None)
        if not subscribers:
            known.pop(name, None)
        if not self.channels and not self.patterns and self._task is not None:
            self._task.cancel()
            self._task = None

    def receivers(self, channel: bytes) -> int:
        """Return how many clients of this gateway get a message on this channel."""
        count = len(self.channels.get(channel, ()))
        return count + sum(len(found) for name, found in self.patterns.items() if pattern(name).fullmatch(channel))

    async def _receive(self, from_revision: int) -> None:
        while True:
            watch = self._client.watch(prefix=self._record, from_revision=from_revision, deletes=False, future=True)
            try:
                async for event in watch:
                    from_revision = event.revision + 1
                    assert event.record is not None, "the watch asks for no deletions"
                    for channel, payload in _decode(event.record.value):
                        self._deliver(channel, payload)
            except (KvError, msgspec.DecodeError) as failure:  # anybody may write the record
                _log.warning("messages may be missing: %s", failure)
                is_forgotten = isinstance(failure, KvError) and failure.code == "revision_compacted"
                from_revision = 0 if is_forgotten else from_revision
                await asyncio.sleep(_RETRY_S)
            finally:
                await watch.close()

    def _deliver(self, channel: bytes, payload: bytes) -> None:
        for connection in tuple(self.channels.get(channel, ())):
            connection.push(_message(connection, [b"message", channel, payload]))
        for name, subscribers in tuple(self.patterns.items()):
            if pattern(name).fullmatch(channel):
                for connection in tuple(subscribers):
                    connection.push(_message(connection, [b"pmessage", name, channel, payload]))


def _message(connection: Connection, parts: list[object]) -> bytes:
    """Return the bytes of something that the client did not ask for just now."""
    encoded = connection.encode(parts)
    return b">" + encoded[1:] if connection.protocol == 3 else encoded


def _count(connection: Connection) -> int:
    return len(connection.channels) + len(connection.patterns)


@handler("SUBSCRIBE", -2)
@handler("PSUBSCRIBE", -2)
def subscribe(connection: Connection, args: Command) -> bytes | None:
    """Subscribes at once: a program may publish from another connection before it has read this reply."""
    channels, verb = connection.gateway.channels, args[0].lower()
    is_pattern = verb == b"psubscribe"
    new = set(args[1:]) - (connection.patterns if is_pattern else connection.channels)
    replies = []
    for name in args[1:]:
        channels.subscribe(connection, name, is_pattern=is_pattern)
        replies.append(_message(connection, [verb, name, _count(connection)]))
    if connection.gateway.now() < connection.may_subscribe_until and not channels.is_starting:
        connection.push(b"".join(replies))
        return b""
    later: list[bytes] = []
    connection.later = later
    ended: asyncio.Future[None] = asyncio.get_running_loop().create_future()
    channels.subscribing.add(ended)

    async def run() -> bytes:
        try:
            await connection.store.client.range(connection.store.root + MESSAGES)  # raises if it may not read them
            await channels.listen()
        except KvError:
            for name in new:
                channels.unsubscribe(connection, name, is_pattern=is_pattern)
            raise
        finally:
            connection.later = None
            channels.subscribing.remove(ended)
            ended.set_result(None)
        connection.may_subscribe_until = connection.gateway.now() + _MAY_SUBSCRIBE_S
        connection.push(b"".join(replies + later))  # a client also gets them after CLIENT REPLY OFF
        return b""

    connection.work(run())
    return None


@handler("UNSUBSCRIBE", -1)
@handler("PUNSUBSCRIBE", -1)
def unsubscribe(connection: Connection, args: Command) -> bytes:
    verb = args[0].lower()
    is_pattern = verb == b"punsubscribe"
    names = args[1:] or sorted(connection.patterns if is_pattern else connection.channels)
    messages = []
    for name in names:
        connection.gateway.channels.unsubscribe(connection, name, is_pattern=is_pattern)
        messages.append(_message(connection, [verb, name, _count(connection)]))
    connection.push(b"".join(messages) or _message(connection, [verb, None, _count(connection)]))
    return b""


@handler("PUBLISH", 3)
def publish(connection: Connection, args: Command) -> None:
    """Returns how many clients of this gateway get the message, as each node of a Redis cluster does."""
    channels = connection.gateway.channels

    def sent(reply: bytes, _revision: int) -> bytes:
        return b":%d\r\n" % channels.receivers(args[1]) if reply[:1] == b":" else reply

    async def run() -> None:
        if channels.subscribing:
            await asyncio.wait(channels.subscribing)
        if channels.is_starting:
            await channels.listen()
        connection.run(args, sent, writes=True)

    if channels.subscribing or channels.is_starting:
        connection.work(run())
    else:
        connection.run(args, sent, writes=True)


@handler("PUBSUB", -2, is_local=True, subcommands="CHANNELS NUMPAT NUMSUB")
def pubsub(connection: Connection, args: Command) -> bytes:
    channels, what = connection.gateway.channels, args[1].upper()
    if what == b"CHANNELS" and len(args) <= 3:
        fits = pattern(args[2] if len(args) == 3 else b"*").fullmatch
        return connection.encode(sorted(name for name in channels.channels if fits(name)))
    if what == b"NUMSUB":
        reply: list[object] = []
        for name in args[2:]:
            reply += (name, len(channels.channels.get(name, ())))
        return connection.encode(reply)
    if what == b"NUMPAT" and len(args) == 2:
        return connection.encode(len(channels.patterns))
    if what in (b"CHANNELS", b"NUMPAT"):
        raise wrong_count(f"pubsub|{what.decode().lower()}")
    raise CommandError(f"ERR unknown subcommand '{args[1].decode(errors='replace')}'. Try PUBSUB HELP.")
