"""Runs the same commands here and on a real Redis server, and compares the replies and what is stored after them."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from random import Random

from tests.kvstore.redis.fakes import Store
from tests.kvstore.redis.real import Redis, now_ms, redis_server

# For each type, the command that shows all of a key, and the arguments after the name of the key.
SHOWN = {
    b"+string\r\n": (b"GET",),
    b"+hash\r\n": (b"HGETALL",),
    b"+list\r\n": (b"LRANGE", b"0", b"-1"),
    b"+set\r\n": (b"SMEMBERS",),
    b"+zset\r\n": (b"ZRANGE", b"0", b"-1", b"WITHSCORES"),
    b"+stream\r\n": (b"XRANGE", b"-", b"+"),
}


class Both:
    def __init__(self, redis: Redis) -> None:
        self.ours = Store()
        self.theirs = redis

    def run(self, *args: bytes, in_any_order: bool = False, may_wait: bool = False) -> bytes:
        """Return the reply. Raises `AssertionError` if the two differ. `in_any_order` is for sets and hashes: only the
        lines of the reply are compared. `may_wait` is for commands such as BLPOP: Redis then runs them in MULTI, where
        they do not wait."""
        self.ours.now_ms = now_ms()
        theirs = self._at_once(args) if may_wait else self.theirs.call(*args)
        (ours,) = self.ours.run(args)
        if in_any_order:
            assert sorted(ours.split(b"\r\n")) == sorted(theirs.split(b"\r\n")), args
        else:
            assert ours == theirs, args
        return bytes(ours)

    def _at_once(self, args: Sequence[bytes]) -> bytes:
        """Return what Redis answers to a command in MULTI. The command must have enough arguments."""
        self.theirs.call(b"MULTI")
        self.theirs.call(*args)
        return bytes(self.theirs.call(b"EXEC")).removeprefix(b"*1\r\n")

    def compare(self, keys: Sequence[bytes]) -> None:
        """Raise `AssertionError` unless both have the same in these keys."""
        for key in keys:
            kind = self.run(b"TYPE", key)
            if kind in SHOWN:
                command, *rest = SHOWN[kind]
                self.run(command, key, *rest, in_any_order=kind in (b"+set\r\n", b"+hash\r\n"))


@contextmanager
def both(directory: Path) -> Iterator[Both]:
    with redis_server(directory) as redis:
        yield Both(redis)


def random_commands(chance: Random, forms: Sequence[str], words: Mapping[str, str]) -> Iterator[list[bytes]]:
    """Yield commands without end, such as `GET a` for the form `GET key` and the words `{"key": "a|b"}`.

    A choice may have several words, which are replaced in turn, or none. A few commands lack their last argument.
    """

    def filled(form: str) -> Iterator[bytes]:
        for word in form.split():
            yield from filled(chance.choice(words[word].split("|"))) if word in words else [word.encode()]

    while True:
        args = list(filled(chance.choice(forms)))
        yield args[:-1] if chance.random() < 0.03 else args
