"""Tests for the gateway's incremental command parser."""

from __future__ import annotations

from itertools import pairwise
from random import Random

import pytest

from kvstore.redis.gateway.resp.requests import ARGUMENT_BYTES_MAX, Command, Oversized, RequestParser


def _array(*args: bytes) -> bytes:
    return b"*%d\r\n" % len(args) + b"".join(b"$%d\r\n%b\r\n" % (len(arg), arg) for arg in args)


def test_commands_are_the_same_however_the_bytes_arrive() -> None:
    rng = Random(1)
    commands: list[Command] = [[b"SET", b"a", rng.randbytes(size)] for size in (0, 1, 2, 70, 5000) for _ in range(3)]
    data = b"\r\n*0\r\n*-10\r\n" + b"".join(_array(*args) for args in commands) + b"GET 'a b'\r\n" + _array(b"PING")
    for most in (1, 7, 100, 4000, len(data)):
        requests, found, at = RequestParser(), list[Command](), 0
        while at < len(data):
            size = rng.randint(1, most)
            found += requests.feed(data[at : at + size])
            at += size
        assert found == [*commands, [b"GET", b"a b"], [b"PING"]]
        assert not requests.error


@pytest.mark.parametrize(
    ("data", "error"),
    [
        (b"*3000000000\r\n", "invalid multibulk length"),
        (b"*300000000\r\n", "invalid multibulk length"),  # preallocating this list would take 2.4 GB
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
        (b"POST / HTTP/1.1\r\nHost: localhost:6379\r\n\r\n", "unexpected HTTP request, possibly from a browser"),
    ],
)
def test_what_is_no_command_ends_the_connection(data: bytes, error: str) -> None:
    requests = RequestParser()
    assert requests.feed(_array(b"PING") + data) == [[b"PING"]]
    assert requests.error == f"ERR Protocol error: {error}"
    assert requests.feed(_array(b"FLUSHALL")) == []


@pytest.mark.parametrize(
    ("args", "held_max"),
    [
        ((b"SET", b"a", b"x" * 7_000_000), 1000),
        ((b"SET", b"a", b"\r\n" * (ARGUMENT_BYTES_MAX // 2 + 1), b"EX", b"1"), 1000),
        ((b"RPUSH", *[b"x" * 100_000] * 40), 1_200_000),
    ],
    ids=["last", "middle", "sum"],
)
def test_a_command_that_is_too_large_is_not_kept(
    args: tuple[bytes, ...], held_max: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvstore.redis.gateway.resp.requests.BLOCK_BYTES_MAX", 1_000_000)
    whole = _array(b"PING") + _array(*args)
    data = whole + _array(b"PING")
    for cuts in (range(0, len(data), 250_001), *[(0, 100, len(whole) + more) for more in (-2, -1, 0, 1)]):
        requests, found = RequestParser(), list[Command]()
        for begin, end in pairwise([*cuts, len(data)]):
            found += requests.feed(data[begin:end])
            assert requests.held_bytes < held_max or isinstance(cuts, tuple)
        assert found[::2] == [[b"PING"]] * 2
        # In the second case, `uploads` rejects the command later.
        assert isinstance(found[1], Oversized) or (isinstance(cuts, tuple) and len(args) > 5)
        assert not requests.error
