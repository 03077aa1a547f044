"""How the gateway cuts the bytes of a client into commands."""

from __future__ import annotations

from random import Random

import pytest

from kvstore.gateway.requests import COMMAND_BYTES_MAX, Command, Requests


def _array(*args: bytes) -> bytes:
    return b"*%d\r\n" % len(args) + b"".join(b"$%d\r\n%b\r\n" % (len(arg), arg) for arg in args)


def test_commands_are_the_same_however_the_bytes_arrive() -> None:
    chance = Random(1)
    commands: list[Command] = [[b"SET", b"a", chance.randbytes(size)] for size in (0, 1, 2, 70, 5000) for _ in range(3)]
    data = b"\r\n*0\r\n*-10\r\n" + b"".join(_array(*args) for args in commands) + b"GET 'a b'\r\n" + _array(b"PING")
    for most in (1, 7, 100, 4000, len(data)):
        requests, found, at = Requests(), list[Command](), 0
        while at < len(data):
            size = chance.randint(1, most)
            found += requests.feed(data[at : at + size])
            at += size
        assert found == [*commands, [b"GET", b"a b"], [b"PING"]]
        assert not requests.error


@pytest.mark.parametrize(
    ("data", "error"),
    [
        (b"*3000000000\r\n", "invalid multibulk length"),
        (b"*300000000\r\n", "invalid multibulk length"),  # a list with room for all of them would take 2.4 GB
        (b"*x\r\n", "invalid multibulk length"),
        (b"*" + b"9" * 5000 + b"\r\n", "invalid multibulk length"),
        (b"*1\r\nfoo\r\n", "expected '$', got 'f'"),
        (b"*1\r\n$-10\r\n", "invalid bulk length"),
        (b"*1\r\n$2000000000\r\n", "invalid bulk length"),
        (b"*1\r\n$" + b"9" * 5000 + b"\r\n", "invalid bulk length"),
        (b'set "a"b\r\n', "unbalanced quotes in request"),
        (b"\0" * 70_000, "too big inline request"),
        (b"*" + b"\0" * 70_000, "too big inline request"),
        (b"*1\r\n" + b"\0" * 70_000, "too big inline request"),
        (b"POST / HTTP/1.1\r\nHost: localhost:6379\r\n\r\n", "this is a request of a browser"),
    ],
)
def test_what_is_no_command_ends_the_connection(data: bytes, error: str) -> None:
    requests = Requests()
    assert requests.feed(_array(b"PING") + data) == [[b"PING"]]
    assert requests.error == f"ERR Protocol error: {error}"
    assert requests.feed(_array(b"FLUSHALL")) == []


def test_one_command_cannot_fill_the_memory() -> None:
    requests, fed = Requests(), 0
    requests.feed(b"*1000\r\n")
    while not requests.error:
        requests.feed(_array(b"x" * 1_000_000)[4:])
        fed += 1_000_000
    assert fed < COMMAND_BYTES_MAX + 2_000_000
