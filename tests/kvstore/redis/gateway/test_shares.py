"""Neither an unauthenticated client nor a single access key can exhaust a gateway's resources."""

from __future__ import annotations

from hashlib import sha1
from itertools import count
from pathlib import Path

import pytest

from bench.rig.patience import until
from kvstore.protocol.model import BLOCK_BYTES_MAX
from kvstore.redis.gateway.cluster.cursors import Cursors
from kvstore.redis.gateway.resp.requests import RequestParser
from kvstore.system.descriptors import allocate_shares
from tests.kvstore.redis.gateway.connections import CHUNK_BYTES, FakeConnection, log_in, secured_gateway
from tests.kvstore.server.single_node import SECRET
from tests.support.fakes.gateway import _encode

pytestmark = pytest.mark.integration


async def test_unauthenticated_clients_get_minimal_memory(tmp_path: Path) -> None:
    async with secured_gateway(tmp_path) as (gateway, _):
        large_command = _encode((b"SET", b"k", bytes(1_000_000)))
        conn = FakeConnection(gateway)
        rest = conn.send(b"AUTH first wrong\r\n" + large_command * 3)
        await until(lambda: conn.is_closed)
        conn.send(rest)
        assert conn.delivered_bytes <= CHUNK_BYTES
        assert [str(reply).split()[0] for reply in conn.replies] == ["WRONGPASS", "ERR"]

        conns = [FakeConnection(gateway) for _ in range(100)]
        for conn in conns:
            conn.send(b"AUTH first wrong\r\n" + large_command)
        assert sum(not conn.is_closed for conn in conns) <= 60
        await log_in(gateway, "first")
        await until(lambda: all(conn.is_closed for conn in conns) and not gateway.connections.anonymous_memory.total)

        conn = FakeConnection(gateway)
        rest = conn.send(_encode((b"AUTH", b"first", SECRET.encode())) + large_command)
        await until(lambda: conn.replies)
        conn.send(rest)
        await until(lambda: conn.replies == [b"OK", b"OK"])


@pytest.mark.parametrize("line", [b"\n", b"*0\r\n", b"PING 'abcdefgh'\r\n"])
async def test_many_short_lines_are_parsed_over_several_loop_iterations(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, line: bytes
) -> None:
    monkeypatch.setattr("kvstore.redis.gateway.resp.requests._HEADERS_PER_FEED_MAX", 20)
    async with secured_gateway(tmp_path) as (gateway, _):
        client = await log_in(gateway, "first")
        client.send(line * 100 + b"ECHO end\r\n")
        assert len(client.replies) < 10
        assert client.send(b"PING\r\n")
        await until(lambda: client.replies[-1] == b"end")
        assert len(client.replies) == 2 + 100 * line.startswith(b"PING")
        assert await client.run("PING") == b"PONG"


async def test_number_of_replies_per_command_is_limited(tmp_path: Path) -> None:
    async with secured_gateway(tmp_path) as (gateway, _):
        client = await log_in(gateway, "none")
        assert "send fewer" in await client.run("COMMAND", "INFO", *["GET"] * 10_000)
        for command in ("SUBSCRIBE", "UNSUBSCRIBE"):
            assert "send fewer" in await client.run(command, *[b"a"] * 50_001)


def test_command_with_many_large_arguments_is_rejected_early() -> None:
    parser = RequestParser()
    argument = b"$1000000\r\n" + bytes(1_000_000) + b"\r\n"
    data = b"*100\r\n" + argument * (BLOCK_BYTES_MAX // 1_000_000 + 1)
    for offset in range(0, len(data), 1000):
        parser.feed(data[offset : offset + 1000])
    assert "may have 32 MiB" in parser.size_error
    assert not parser.held_bytes


@pytest.mark.parametrize("command", ["MULTI", "WATCH", "SUBSCRIBE"])
async def test_each_access_key_gets_a_share_of_memory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, command: str
) -> None:
    monkeypatch.setattr("kvstore.redis.gateway.connections.connection.MEMORY_BYTES_MAX", 1_000_000)
    async with secured_gateway(tmp_path) as (gateway, _):
        first = await log_in(gateway, "first")
        second = await log_in(gateway, "second")
        if command == "MULTI":
            await first.run("MULTI")
        for number in range(20):
            names = [b"%3000d" % (20 * number + index) for index in range(20)]
            reply = await first.run("MGET" if command == "MULTI" else command, *names)
            if reply is None or isinstance(reply, str):
                break
        assert 3 <= number <= 8
        assert await second.run("SET", "k", bytes(100_000)) == b"OK"
        assert (await second.run("BLPOP", *[b"%d" % index for index in range(100)], "0")).startswith("OOM")
        first.close()
        await until(lambda: not gateway.connections.memory.total)


async def test_each_access_key_gets_a_share_of_connections(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvstore.redis.gateway.connections.connection.current_limit", lambda: 100)
    assert allocate_shares(100).clients == 16
    async with secured_gateway(tmp_path) as (gateway, _):
        for name, expected in (("first", 7), ("second", 4), ("ops", 5)):
            assert [await FakeConnection(gateway).run("AUTH", name, SECRET) for _ in range(8)].count(b"OK") == expected


async def test_key_without_permissions_cannot_run_scripts(tmp_path: Path) -> None:
    async with secured_gateway(tmp_path) as (gateway, ops):
        conn = await log_in(gateway, "none")
        for command in ("EVAL|return 1|0", "SCRIPT|LOAD|return 1", "FUNCTION|LOAD|#!lua name=l\nx()", "FCALL|f|0"):
            assert (await conn.run(*command.split("|"))).startswith("NOPERM")
        assert not (await ops.range(prefix=b"redis/")).records


async def test_stored_script_with_mismatched_sha_does_not_run(tmp_path: Path) -> None:
    async with secured_gateway(tmp_path) as (gateway, ops):
        sha = sha1(b"return 1", usedforsecurity=False).hexdigest()
        await ops.put(b"redis/*scripts/" + sha.encode(), b"return redis.call('flushall')")
        conn = await log_in(gateway, "first")
        assert (await conn.run("EVALSHA", sha, "0")).startswith("NOSCRIPT")
        assert await conn.run("SCRIPT", "EXISTS", sha) == [0]


async def test_pattern_matching_cost_is_bounded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvstore.redis.gateway.cluster.channels.PATTERNS_WEIGHT_MAX", 3000)
    async with secured_gateway(tmp_path) as (gateway, _):
        first, second, other = [await log_in(gateway, name) for name in ("first", "second", "first")]
        oversized_pattern = b"*" + b"a" * 100_000 + b"b*"
        costly_pattern = b"*" + b"a" * 1000 + b"b*"
        for command in ("PSUBSCRIBE", "PUBSUB CHANNELS", "CONFIG GET", "FUNCTION LIST LIBRARYNAME"):
            assert "limit of 1024 bytes" in await first.run(*command.split(), oversized_pattern)
        assert await first.run("PSUBSCRIBE", costly_pattern) == [b"psubscribe", costly_pattern, 1]
        assert "too many patterns" in await first.run("PSUBSCRIBE", costly_pattern + b"c")
        assert await second.run("PSUBSCRIBE", "a*") == [b"psubscribe", b"a*", 1]
        assert await other.run("PUBLISH", b"a" * 200_000, "") == 0
        assert await other.run("PUBLISH", b"a" * 1000 + b"b", "") == 2
        await first.run("SUBSCRIBE", b"a" * 200_000)
        assert "too many names" in await other.run("PUBSUB", "CHANNELS", costly_pattern)


def test_cursors_of_one_access_key_do_not_evict_others() -> None:
    cursors = Cursors(count(1).__next__)
    number = cursors.to_number("first", b"name")
    for _ in range(100):
        cursors.to_number("second", bytes(1_000_000))
    assert cursors.to_name("first", number) == b"name"
    assert cursors.to_name("second", b"2") == b""
