"""Carries published messages to the subscribers of this gateway.

A message is a change of a record of the store, and each gateway watches these records while it has subscribers. So a
message reaches the subscribers of all gateways once and in order, also while the leader changes. A message that a
transaction or a script sends comes exactly if it takes effect. Events of keys travel in the same way.

There is one watch for each access key, with the rights of that key. So the cluster decides for each message who gets
it. If it ends a watch because a right was revoked, the connections of these subscribers end too.
"""

from __future__ import annotations

import asyncio
import logging
import re
from collections import Counter
from collections.abc import Iterable
from typing import Protocol

import msgspec

from kvstore.protocol.errors import KvError, Refused
from kvstore.redis.arguments.patterns import pattern
from kvstore.redis.gateway.cluster.matching import CHANNEL_BYTES_MAX, check_patterns, weight_of
from kvstore.redis.gateway.cluster.store import Store
from kvstore.redis.gateway.cluster.timing import charged, wait_for_time
from kvstore.redis.protocol.errors import CommandError
from kvstore.redis.storage.database import MESSAGES
from kvstore.shares import Caller, TimeShares, Usage

_log = logging.getLogger("kvstore")
_decode = msgspec.msgpack.Decoder(list[tuple[bytes, bytes]]).decode
_RETRY_S = 0.1
# Each message is tried on all patterns. This is the sum of their weights: `user:7:*` has 1, and `*:expired` has 9.
PATTERNS_WEIGHT_MAX = 50_000
# After matching for this time, the gateway does other work.
_SLICE_S = 0.005
# The memory of a subscription without its name. A compiled pattern takes up to 32 bytes for each of its own.
_SUBSCRIPTION_BYTES, _COMPILED_BYTES = 512, 32


class Subscriber(Protocol):
    """The part of a `Connection` that this module needs."""

    channels: set[bytes]
    patterns: set[bytes]
    subscribed_bytes: int
    protocol: int
    is_closing: bool

    @property
    def store(self) -> Store: ...
    def check_memory(self, more_bytes: int) -> None: ...
    def encode(self, reply: object) -> bytes: ...
    def push(self, message: bytes) -> None: ...
    def abort(self) -> None: ...


class _Feed:
    """The subscribers that have one access key, and how many of them have each pattern. `task` receives for them."""

    def __init__(self, store: Store) -> None:
        self.store = store
        self.connections: set[Subscriber] = set()
        self.patterns: Counter[bytes] = Counter()
        self.task: asyncio.Task[None] | None = None


class Channels:
    """The subscribers of this gateway. The subscriptions of a client stay with the access key of its first one."""

    def __init__(self, time: TimeShares) -> None:
        self._time = time
        self.feeds: dict[Store, _Feed] = {}
        self._feed_of: dict[Subscriber, _Feed] = {}
        self.channels: dict[bytes, dict[Subscriber, None]] = {}
        self.patterns: dict[bytes, dict[Subscriber, None]] = {}
        self._compiled: dict[bytes, re.Pattern[bytes] | None] = {}  # None: no message has needed it yet
        self._weights = Usage()
        self._payers: dict[bytes, Caller] = {}  # by pattern: who has subscribed to it first
        self._matched_s = 0.0  # since the last pause
        self.subscribing: set[asyncio.Future[None]] = set()
        """One future for each SUBSCRIBE that waits for the store. Its client may have sent further ones."""

    async def listen(self, feed: _Feed) -> None:
        """Begin to receive messages, if that has not happened yet. Raises `KvError`, also if the access key may not
        read them."""
        revision = (await feed.store.client.range(feed.store.root + MESSAGES)).revision
        if feed.task is None and feed.connections:
            feed.task = asyncio.get_running_loop().create_task(self._receive(feed, revision + 1))

    def check_room(self, connection: Subscriber, names: set[bytes], *, is_pattern: bool) -> None:
        """Raise `CommandError` if the client may not have these further subscriptions."""
        connection.check_memory(sum(_size_of(name, is_pattern) for name in names))
        if is_pattern:
            for name in names:
                check_patterns([name])
            weight = sum(weight_of(name) for name in names if name not in self.patterns)
            if weight and not self._weights.allows(PATTERNS_WEIGHT_MAX, connection.store.caller, weight):
                raise CommandError("ERR this access key has too many patterns here; use fewer, or shorter ones")

    def subscribe(self, connection: Subscriber, name: bytes, *, is_pattern: bool) -> _Feed:
        feed = self._feed_of.get(connection) or self.feeds.get(connection.store) or _Feed(connection.store)
        self._feed_of[connection] = self.feeds[feed.store] = feed
        feed.connections.add(connection)
        own = connection.patterns if is_pattern else connection.channels
        if name not in own:
            own.add(name)
            if is_pattern:
                feed.patterns[name] += 1
            connection.subscribed_bytes += _size_of(name, is_pattern)
        if is_pattern and name not in self.patterns:
            self._compiled[name], self._payers[name] = None, connection.store.caller
            self._weights.add(connection.store.caller, weight_of(name))
        (self.patterns if is_pattern else self.channels).setdefault(name, {})[connection] = None
        return feed

    def unsubscribe(self, connection: Subscriber, name: bytes, *, is_pattern: bool) -> None:
        own = connection.patterns if is_pattern else connection.channels
        if name not in own:
            return
        own.remove(name)
        connection.subscribed_bytes -= _size_of(name, is_pattern)
        known = self.patterns if is_pattern else self.channels
        subscribers = known.get(name, {})
        subscribers.pop(connection, None)
        if not subscribers and known.pop(name, None) is not None and is_pattern:
            del self._compiled[name]
            self._weights.add(self._payers.pop(name), -weight_of(name))
        feed = self._feed_of[connection]
        if is_pattern:
            feed.patterns[name] -= 1
            if not feed.patterns[name]:
                del feed.patterns[name]
        if not connection.channels and not connection.patterns:
            self._feed_of.pop(connection).connections.remove(connection)
        if not feed.connections:
            del self.feeds[feed.store]
            if feed.task is not None:
                feed.task.cancel()

    async def patterns_for(self, channel: bytes, among: Iterable[bytes], store: Store) -> list[bytes]:
        """Return those patterns that a channel fits. If that takes long, the gateway does other work in between.
        `store` is that of the clients who need the reply."""
        names = tuple(among)
        if not names or len(channel) > CHANNEL_BYTES_MAX:
            return []
        found = []
        async with store.matching:
            for name in names:
                began, compiled = self._time.now(), self._compiled.get(name)
                regex = compiled or pattern(name)
                if compiled is None and name in self._compiled:
                    self._compiled[name] = regex
                if regex.fullmatch(channel):
                    found.append(name)
                self._matched_s += self._time.now() - began
                if self._matched_s > _SLICE_S:
                    self._matched_s = 0.0
                    await asyncio.sleep(0)
                    await wait_for_time(self._time, store.account)
        return found

    async def _receive(self, feed: _Feed, from_revision: int) -> None:
        client, record = feed.store.client, feed.store.root + MESSAGES
        fingerprint = None
        while True:
            watch = client.watch(
                prefix=record, from_revision=from_revision, fingerprint=fingerprint, deletes=False, future=True
            )
            try:
                async for event in watch:
                    from_revision = event.revision + 1
                    assert event.record is not None, "the watch asks for no deletions"
                    for channel, payload in _decode(event.record.value):
                        await wait_for_time(self._time, feed.store.account)
                        await charged(self._time, feed.store.account, self._deliver(feed, channel, payload))
            except (KvError, msgspec.DecodeError) as failure:  # anybody may write the record
                is_forgotten = isinstance(failure, KvError) and failure.code == "revision_compacted"
                if isinstance(failure, Refused) and not is_forgotten:
                    _log.warning("subscribers are disconnected: %s", failure)
                    for connection in tuple(feed.connections):
                        connection.abort()
                else:
                    _log.warning("messages may be missing: %s", failure)
                from_revision, fingerprint = (0, None) if is_forgotten else (from_revision, watch.fingerprint)
                await asyncio.sleep(_RETRY_S)
            finally:
                await watch.close()

    async def _deliver(self, feed: _Feed, channel: bytes, payload: bytes) -> None:
        for connection in _of(feed, self.channels.get(channel, {})):
            connection.push(message_for(connection, [b"message", channel, payload]))
        for name in await self.patterns_for(channel, feed.patterns, feed.store):
            for connection in _of(feed, self.patterns.get(name, {})):
                if not connection.is_closing:  # with many patterns, it may have got too much by now
                    connection.push(message_for(connection, [b"pmessage", name, channel, payload]))


def _of(feed: _Feed, subscribers: dict[Subscriber, None]) -> set[Subscriber]:
    """Return those subscribers that belong to a feed. The work depends on the smaller of the two."""
    return subscribers.keys() & feed.connections


def message_for(connection: Subscriber, parts: list[object]) -> bytes:
    """Return the bytes of something that the client did not ask for just now."""
    encoded = connection.encode(parts)
    return b">" + encoded[1:] if connection.protocol == 3 else encoded


def _size_of(name: bytes, is_pattern: bool) -> int:
    return _SUBSCRIPTION_BYTES + len(name) * (_COMPILED_BYTES if is_pattern else 1)
