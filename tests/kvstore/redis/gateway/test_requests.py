from __future__ import annotations

from itertools import pairwise
from random import Random

import pytest

from kvstore.redis.gateway.resp.requests import ARGUMENT_BYTES_MAX, Command, OversizedCommand, RequestParser


def _array(*args: bytes) -> bytes:
    return b"*%d\r\n" % len(args) + b"".join(b"$%d\r\n%b\r\n" % (len(arg), arg) for arg in args)


def test_parsing_is_independent_of_chunk_boundaries() -> None:
    rng = Random(1)
    commands: list[Command] = [[b"SET", b"a", rng.randbytes(size)] for size in (0, 1, 2, 70, 5000) for _ in range(3)]
    data = b"\r\n*0\r\n*-10\r\n" + b"".join(_array(*args) for args in commands) + b"GET 'a b'\r\n" + _array(b"PING")
    for chunk_max in (1, 7, 100, 4000, len(data)):
        parser, parsed, offset = RequestParser(), list[Command](), 0
        while offset < len(data):
            size = rng.randint(1, chunk_max)
            parsed += parser.feed(data[offset : offset + size])
            offset += size
        assert parsed == [*commands, [b"GET", b"a b"], [b"PING"]]
        assert not parser.error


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
def test_protocol_error_stops_the_parser(data: bytes, error: str) -> None:
    parser = RequestParser()
    assert parser.feed(_array(b"PING") + data) == [[b"PING"]]
    assert parser.error == f"ERR Protocol error: {error}"
    assert parser.feed(_array(b"FLUSHALL")) == []


@pytest.mark.parametrize(
    ("args", "held_max"),
    [
        ((b"SET", b"a", b"x" * 7_000_000), 1000),
        ((b"SET", b"a", b"\r\n" * (ARGUMENT_BYTES_MAX // 2 + 1), b"EX", b"1"), 1000),
        ((b"RPUSH", *[b"x" * 100_000] * 40), 1_200_000),
    ],
    ids=["last", "middle", "sum"],
)
def test_oversized_command_is_discarded_without_buffering(
    args: tuple[bytes, ...], held_max: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvstore.redis.gateway.resp.requests.BLOCK_BYTES_MAX", 1_000_000)
    head = _array(b"PING") + _array(*args)
    data = head + _array(b"PING")
    for offsets in (range(0, len(data), 250_001), *[(0, 100, len(head) + shift) for shift in (-2, -1, 0, 1)]):
        parser, parsed = RequestParser(), list[Command]()
        for start, end in pairwise([*offsets, len(data)]):
            parsed += parser.feed(data[start:end])
            assert parser.held_bytes < held_max or isinstance(offsets, tuple)
        assert parsed[::2] == [[b"PING"]] * 2
        # A command with many arguments that arrives in one chunk is parsed, and rejected later by `uploads`.
        assert isinstance(parsed[1], OversizedCommand) or (isinstance(offsets, tuple) and len(args) > 5)
        assert not parser.error
