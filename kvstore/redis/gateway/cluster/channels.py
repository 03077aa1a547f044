"""Delivery of pub/sub messages and keyspace notifications to this gateway's subscribers.

Publishing a message writes a record, which every gateway with subscribers watches. Subscribers on all gateways
therefore receive each message once and in order, even across leader changes. A message published by a transaction or
script is delivered if and only if it commits.

Each access key has its own watch, so the cluster authorises every delivery. If it cancels a watch because a permission
was revoked, the affected subscribers are disconnected.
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
from kvstore.redis.arguments.patterns import compile_glob
from kvstore.redis.gateway.cluster.matching import CHANNEL_BYTES_MAX, check_patterns, pattern_weight
from kvstore.redis.gateway.cluster.store import Store
from kvstore.redis.gateway.cluster.timing import run_metered, wait_for_turn
from kvstore.redis.protocol.errors import CommandError
from kvstore.redis.storage.database import MESSAGES
from kvstore.shares import ShareOwner, TimeShares, Usage

_log = logging.getLogger("kvstore")
_decode = msgspec.msgpack.Decoder(list[tuple[bytes, bytes]]).decode
_RETRY_DELAY_S = 0.1
# Every message is matched against every pattern, so their total cost (`pattern_weight`) is limited. For example,
# `user:7:*` has a weight of 1, and `*:expired` a weight of 9.
PATTERNS_WEIGHT_MAX = 50_000
# Yield to the event loop after matching for this long.
_TIME_SLICE_S = 0.005
# Memory estimates: the fixed cost of a subscription, and the compiled size of each byte of a pattern.
_SUBSCRIPTION_BYTES = 512
_COMPILED_SIZE_FACTOR = 32


class Subscriber(Protocol):
    """The part of a `Connection` that this module needs."""

    channels: set[bytes]
    patterns: set[bytes]
    subscribed_bytes: int
    protocol: int
    is_closing: bool

    @property
    def store(self) -> Store: ...
    def check_memory(self, extra_bytes: int) -> None: ...
    def encode(self, reply: object) -> bytes: ...
    def push(self, message: bytes) -> None: ...
    def abort(self) -> None: ...


class _Feed:
    def __init__(self, store: Store) -> None:
        self.store = store
        self.connections: set[Subscriber] = set()
        self.patterns: Counter[bytes] = Counter()
        self.task: asyncio.Task[None] | None = None


class Channels:
    """The registry of subscriptions. A client's subscriptions all use the access key that it first subscribed with."""

    def __init__(self, time_shares: TimeShares) -> None:
        self._time_shares = time_shares
        self.feeds: dict[Store, _Feed] = {}
        self._feed_by_subscriber: dict[Subscriber, _Feed] = {}
        self.channels: dict[bytes, dict[Subscriber, None]] = {}
        self.patterns: dict[bytes, dict[Subscriber, None]] = {}
        self._compiled: dict[bytes, re.Pattern[bytes] | None] = {}  # compiled on first use
        self._weights = Usage()
        self._pattern_owners: dict[bytes, ShareOwner] = {}  # each pattern is charged to its first subscriber
        self._match_time_s = 0.0  # time spent matching since the last yield
        self.pending_subscribes: set[asyncio.Future[None]] = set()
        """One future per SUBSCRIBE that is waiting for the store. More may be pipelined behind it."""

    async def listen(self, feed: _Feed) -> None:
        """Start receiving messages for `feed`, unless already started. Raises `KvError`."""
        revision = (await feed.store.client.range(feed.store.root + MESSAGES)).revision
        if feed.task is None and feed.connections:
            feed.task = asyncio.get_running_loop().create_task(self._receive(feed, revision + 1))

    def check_limits(self, connection: Subscriber, names: set[bytes], *, is_pattern: bool) -> None:
        connection.check_memory(sum(_subscription_size(name, is_pattern) for name in names))
        if is_pattern:
            for name in names:
                check_patterns([name])
            weight = sum(pattern_weight(name) for name in names if name not in self.patterns)
            if weight and not self._weights.allows(PATTERNS_WEIGHT_MAX, connection.store.share_owner, weight):
                raise CommandError("ERR too many patterns for this access key; use fewer or shorter patterns")

    def subscribe(self, connection: Subscriber, name: bytes, *, is_pattern: bool) -> _Feed:
        feed = self._feed_by_subscriber.get(connection) or self.feeds.get(connection.store) or _Feed(connection.store)
        self._feed_by_subscriber[connection] = self.feeds[feed.store] = feed
        feed.connections.add(connection)
        subscriptions = connection.patterns if is_pattern else connection.channels
        if name not in subscriptions:
            subscriptions.add(name)
            if is_pattern:
                feed.patterns[name] += 1
            connection.subscribed_bytes += _subscription_size(name, is_pattern)
        if is_pattern and name not in self.patterns:
            self._compiled[name], self._pattern_owners[name] = None, connection.store.share_owner
            self._weights.add(connection.store.share_owner, pattern_weight(name))
        (self.patterns if is_pattern else self.channels).setdefault(name, {})[connection] = None
        return feed

    def unsubscribe(self, connection: Subscriber, name: bytes, *, is_pattern: bool) -> None:
        subscriptions = connection.patterns if is_pattern else connection.channels
        if name not in subscriptions:
            return
        subscriptions.remove(name)
        connection.subscribed_bytes -= _subscription_size(name, is_pattern)
        registry = self.patterns if is_pattern else self.channels
        subscribers = registry.get(name, {})
        subscribers.pop(connection, None)
        if not subscribers and registry.pop(name, None) is not None and is_pattern:
            del self._compiled[name]
            self._weights.add(self._pattern_owners.pop(name), -pattern_weight(name))
        feed = self._feed_by_subscriber[connection]
        if is_pattern:
            feed.patterns[name] -= 1
            if not feed.patterns[name]:
                del feed.patterns[name]
        if not connection.channels and not connection.patterns:
            self._feed_by_subscriber.pop(connection).connections.remove(connection)
        if not feed.connections:
            del self.feeds[feed.store]
            if feed.task is not None:
                feed.task.cancel()

    async def matching_patterns(self, channel: bytes, candidates: Iterable[bytes], store: Store) -> list[bytes]:
        """Return the patterns in `candidates` that match `channel`, throttled by the CPU share of `store`."""
        names = tuple(candidates)
        if not names or len(channel) > CHANNEL_BYTES_MAX:
            return []
        matches = []
        async with store.matching_lock:
            for name in names:
                started_at, compiled = self._time_shares.now(), self._compiled.get(name)
                regex = compiled or compile_glob(name)
                if compiled is None and name in self._compiled:
                    self._compiled[name] = regex
                if regex.fullmatch(channel):
                    matches.append(name)
                self._match_time_s += self._time_shares.now() - started_at
                if self._match_time_s > _TIME_SLICE_S:
                    self._match_time_s = 0.0
                    await asyncio.sleep(0)
                    await wait_for_turn(self._time_shares, store.cpu_account)
        return matches

    async def _receive(self, feed: _Feed, from_revision: int) -> None:
        client = feed.store.client
        record = feed.store.root + MESSAGES
        fingerprint = None
        while True:
            watch = client.watch(
                prefix=record, from_revision=from_revision, fingerprint=fingerprint, deletes=False, future=True
            )
            try:
                async for event in watch:
                    from_revision = event.revision + 1
                    assert event.record is not None, "unexpected deletion event on the pub/sub watch"
                    for channel, payload in _decode(event.record.value):
                        await wait_for_turn(self._time_shares, feed.store.cpu_account)
                        await run_metered(
                            self._time_shares, feed.store.cpu_account, self._deliver(feed, channel, payload)
                        )
            except (KvError, msgspec.DecodeError) as failure:  # clients can write arbitrary bytes to the record
                is_compacted = isinstance(failure, KvError) and failure.code == "revision_compacted"
                if isinstance(failure, Refused) and not is_compacted:
                    _log.warning("disconnecting subscribers: %s", failure)
                    for connection in tuple(feed.connections):
                        connection.abort()
                else:
                    _log.warning("pub/sub messages may have been lost: %s", failure)
                from_revision, fingerprint = (0, None) if is_compacted else (from_revision, watch.fingerprint)
                await asyncio.sleep(_RETRY_DELAY_S)
            finally:
                await watch.close()

    async def _deliver(self, feed: _Feed, channel: bytes, payload: bytes) -> None:
        for connection in _subscribers_in(feed, self.channels.get(channel, {})):
            connection.push(encode_push(connection, [b"message", channel, payload]))
        for name in await self.matching_patterns(channel, feed.patterns, feed.store):
            for connection in _subscribers_in(feed, self.patterns.get(name, {})):
                if not connection.is_closing:  # an earlier match may have overflowed its output buffer
                    connection.push(encode_push(connection, [b"pmessage", name, channel, payload]))


def _subscribers_in(feed: _Feed, subscribers: dict[Subscriber, None]) -> set[Subscriber]:
    """Return the subscribers that belong to `feed`, in time proportional to the smaller set."""
    return subscribers.keys() & feed.connections


def encode_push(connection: Subscriber, parts: list[object]) -> bytes:
    encoded = connection.encode(parts)
    return b">" + encoded[1:] if connection.protocol == 3 else encoded


def _subscription_size(name: bytes, is_pattern: bool) -> int:
    return _SUBSCRIPTION_BYTES + len(name) * (_COMPILED_SIZE_FACTOR if is_pattern else 1)
