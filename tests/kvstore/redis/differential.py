"""Differential testing: run commands on kvstore and on a real Redis server, and compare replies and data."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from pathlib import Path
from random import Random

import msgspec

from kvstore.redis.storage.database import SETTINGS
from tests.kvstore.redis.fakes import ROOT, Store
from tests.kvstore.redis.real_server import Redis, now_ms, redis_server

# For each type, the command that reads a whole value, and the arguments that follow the key.
READ_COMMANDS = {
    b"+string\r\n": (b"GET",),
    b"+hash\r\n": (b"HGETALL",),
    b"+list\r\n": (b"LRANGE", b"0", b"-1"),
    b"+set\r\n": (b"SMEMBERS",),
    b"+zset\r\n": (b"ZRANGE", b"0", b"-1", b"WITHSCORES"),
    b"+stream\r\n": (b"XRANGE", b"-", b"+"),
}


class StorePair:
    def __init__(self, redis: Redis) -> None:
        self.ours = Store()
        self.theirs = redis

    def run(self, *args: bytes, in_any_order: bool = False, may_wait: bool = False) -> bytes:
        """Run a command on both stores, assert that the replies match, and return the reply.

        `in_any_order` ignores the order of the reply's lines, for sets and hashes. `may_wait` makes Redis run a
        blocking command such as BLPOP inside MULTI, where it does not block.
        """
        self.ours.now_ms = now_ms()
        theirs = self._call_in_multi(args) if may_wait else self.theirs.call(*args)
        (ours,) = self.ours.run(args)
        if in_any_order:
            assert sorted(ours.split(b"\r\n")) == sorted(theirs.split(b"\r\n")), args
        else:
            assert ours == theirs, args
        return bytes(ours)

    def _call_in_multi(self, args: Sequence[bytes]) -> bytes:
        """Return Redis's reply to a command inside MULTI. The command must have enough arguments."""
        self.theirs.call(b"MULTI")
        self.theirs.call(*args)
        return bytes(self.theirs.call(b"EXEC")).removeprefix(b"*1\r\n")

    def compare(self, keys: Sequence[bytes]) -> None:
        """Assert that both stores hold the same values at `keys`."""
        for key in keys:
            kind = self.run(b"TYPE", key)
            if kind in READ_COMMANDS:
                command, *rest = READ_COMMANDS[kind]
                self.run(command, key, *rest, in_any_order=kind in (b"+set\r\n", b"+hash\r\n"))


@contextmanager
def store_pair(directory: Path) -> Iterator[StorePair]:
    with redis_server(directory) as redis:
        yield StorePair(redis)


@contextmanager
def assert_same_events(stores: StorePair, directory: Path) -> Iterator[None]:
    """Assert that both stores publish the same keyspace events during the block."""
    stores.theirs.call(b"CONFIG", b"SET", b"notify-keyspace-events", b"EAn")
    stores.ours.view.put(ROOT + SETTINGS, msgspec.msgpack.encode({"notify-keyspace-events": "EAn"}))
    with closing(Redis(directory / "redis.sock")) as events:
        events.call(b"HELLO", b"2")
        events.call(b"PSUBSCRIBE", b"*")
        yield
        for channel, payload in stores.ours.messages:
            assert events.call(b"PING").split(b"\r\n")[6:9:2] == [channel, payload]
        assert b"pong" in events.call(b"PING")


def random_commands(rng: Random, templates: Sequence[str], words: Mapping[str, str]) -> Iterator[list[bytes]]:
    """Yield random commands forever, such as `GET a` for the template `GET key` and the words `{"key": "a|b"}`.

    An alternative consists of zero or more words, which are expanded recursively. The last argument is occasionally
    dropped.
    """

    def expand(template: str) -> Iterator[bytes]:
        for word in template.split():
            yield from expand(rng.choice(words[word].split("|"))) if word in words else [word.encode()]

    while True:
        args = list(expand(rng.choice(templates)))
        yield args[:-1] if rng.random() < 0.03 else args
