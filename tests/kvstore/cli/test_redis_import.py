from __future__ import annotations

import asyncio
import gc
import json
from collections.abc import AsyncIterator, Iterator
from itertools import chain
from pathlib import Path
from random import Random
from typing import Any

import pytest
import redis

from kvstore.cli.main import run
from kvstore.redis.importer.pages import Command
from kvstore.redis.importer.server import Server
from kvstore.redis.importer.transfer import Transfer
from tests.kvstore.redis.real_server import needs_redis, redis_server
from tests.support.fakes.gateway import InProcessGateway
from tests.support.stores import embedded_store

pytestmark = needs_redis

LARGE_KEY_MEMBERS = 1_200  # enough members to span several pages
READ_COMMANDS: dict[bytes, list[Any]] = {
    b"string": ["GET"],
    b"hash": ["HGETALL"],
    b"list": ["LRANGE", 0, -1],
    b"set": ["SMEMBERS"],
    b"zset": ["ZRANGE", 0, -1, "WITHSCORES"],
}


@pytest.fixture
def source(tmp_path: Path) -> Iterator[str]:
    """Yield the URL of a Redis server."""
    with redis_server(tmp_path):
        yield f"unix://{tmp_path}/redis.sock"


@pytest.fixture
async def target(tmp_path: Path) -> AsyncIterator[str]:
    """Yield the URL of a gateway."""
    async with embedded_store(tmp_path / "data") as kv:
        gateway = InProcessGateway(kv, Random(1))
        await gateway.start("127.0.0.1:0")
        yield f"redis://{gateway.address}"
        await gateway.stop()


def fill(server: Server) -> None:
    """Write small and large keys of every type, with and without a TTL."""
    numbers = range(LARGE_KEY_MEMBERS)
    commands: list[Command] = [
        ("SET", "string", b"\xff\0"),
        ("SET", "passing", "x", "PX", 1_000_000),
        ("HSET", "hash", "a", 1, "", ""),
        ("HSET", "long hash", *[part for number in numbers for part in (f"field {number}", number)]),
        ("HSET", "wide hash", "a", "a" * 200_000, "b", "b" * 200_000),
        ("RPUSH", "list", "b", "a", "b"),
        ("RPUSH", "long list", *numbers),
        ("PEXPIRE", "long list", 1_000_000),
        ("SADD", "set", "b", "a"),
        ("SADD", "long set", *numbers),
        ("ZADD", "zset", "0.1", "a", "-inf", "b", "1e300", "c"),
        ("ZADD", "long zset", *[part for number in numbers for part in (str(number / 7), number)]),
        *[
            ("XADD", "stream", f"{number}-{number}", "a", number, "a", "again")
            for number in range(1, LARGE_KEY_MEMBERS)
        ],
        ("XDEL", "stream", "3-3"),
        ("XGROUP", "CREATE", "stream", "all", 0),
        ("XGROUP", "CREATE", "stream", "none", "$"),
        ("XGROUP", "CREATECONSUMER", "stream", "all", "idle"),
        ("XREADGROUP", "GROUP", "all", "ada", "COUNT", 700, "STREAMS", "stream", ">"),
        ("XACK", "stream", "all", "1-1"),
        ("XGROUP", "CREATE", "empty stream", "group", 0, "MKSTREAM"),
        *[("SET", f"user:{number}", number) for number in range(300)],  # more than a page
    ]
    errors = [reply for reply in server.execute_many(*commands) if isinstance(reply, Exception)]
    assert errors == []


def dump_keys(server: Server) -> dict[bytes, Any]:
    """Return each key's type, its value, and whether it has a TTL."""
    dump = {}
    for name in server.execute_one(("KEYS", "*")):
        kind, ttl_ms = server.execute_many(("TYPE", name), ("PTTL", name))
        if kind == b"stream":
            value: Any = dump_stream(server, name)
        else:
            command, *rest = READ_COMMANDS[kind]
            value = server.execute_one((command, name, *rest))
            if kind == b"hash":
                value = dict(zip(value[::2], value[1::2], strict=True))
            elif kind == b"set":
                value = set(value)
            elif kind == b"zset":  # since 7.2, Redis formats scores differently
                value = list(zip(value[::2], map(float, value[1::2]), strict=True))
        dump[name] = (kind, value, ttl_ms > 0)
    return dump


def dump_stream(server: Server, name: bytes) -> list[Any]:
    info = server.execute_one(("XINFO", "STREAM", name))
    dump = [server.execute_one(("XRANGE", name, "-", "+"))]
    for field in (b"last-generated-id", b"max-deleted-entry-id", b"entries-added"):
        dump.append(info[info.index(field) + 1])
    for group in server.execute_one(("XINFO", "GROUPS", name)):
        consumers = server.execute_one(("XINFO", "CONSUMERS", name, group[1]))
        pending = server.execute_one(("XPENDING", name, group[1], "-", "+", 10 * LARGE_KEY_MEMBERS))
        without_idle_times = [(entry_id, consumer, count) for entry_id, consumer, _, count in pending]
        dump.append((group, [consumer[:4] for consumer in consumers], without_idle_times))
    return dump


async def run_import(*args: str) -> int:
    return await asyncio.to_thread(run, ["redis", "import", *args])


async def test_all_types_round_trip_through_the_gateway(source: str, target: str, tmp_path: Path) -> None:
    server = Server(source)
    gateway = Server(target)
    await asyncio.to_thread(fill, server)
    await asyncio.to_thread(Server(source, 3).execute_one, ("SET", "another", "database"))
    assert await run_import(source, "--to", target) == 0
    before = await asyncio.to_thread(dump_keys, server)
    assert await asyncio.to_thread(dump_keys, gateway) == before
    assert await asyncio.to_thread(Server(target, 3).execute_one, ("GET", "another")) == b"database"
    await asyncio.to_thread(server.execute_one, ("FLUSHALL",))
    assert await run_import(f"{target}/0", "--to", source) == 0
    assert await asyncio.to_thread(dump_keys, server) == before


async def failed_keys(capsys: pytest.CaptureFixture[str], *args: str) -> dict[str, str]:
    """Run an import, and return the last word of the reason for each failed key, which is usually its code."""
    capsys.readouterr()
    exit_code = await run_import(*args, "--output", "json")
    failures = json.loads(capsys.readouterr().out)["failed"]
    assert exit_code == (1 if failures else 0)
    return {failure["key"]: failure["reason"].split()[-1] for failure in failures}


async def test_interrupted_import_is_resumed(source: str, target: str, capsys: pytest.CaptureFixture[str]) -> None:
    server = Server(source)
    gateway = Server(target)
    await asyncio.to_thread(fill, server)
    await asyncio.to_thread(server.execute_many, ("XDEL", "stream", "5-5"), ("ZADD", "zset", "-0", "zero"))
    assert await run_import(source, "--to", target) == 0
    await asyncio.to_thread(gateway.execute_many, ("DEL", "long set", "user:7"), ("SADD", "long set\0import", "part"))
    capsys.readouterr()
    assert await run_import(source, "--to", target, "--output", "json") == 0
    assert json.loads(capsys.readouterr().out) == {
        "copied": {"set": 1, "string": 1},
        "kept": {"string": 301, "hash": 3, "list": 2, "set": 1, "zset": 2, "stream": 2},
        "failed": [],
    }


async def test_keys_that_changed_since_a_trial_fail_until_they_are_replaced(
    source: str, target: str, capsys: pytest.CaptureFixture[str]
) -> None:
    server = Server(source)
    gateway = Server(target)
    await asyncio.to_thread(fill, server)
    assert await run_import(source, "--to", target) == 0
    trial = await asyncio.to_thread(dump_keys, gateway)
    changes: dict[str, list[Command]] = {
        "string": [("SET", "string", "new")],
        "passing": [("PEXPIRE", "passing", 2_000_000)],
        "user:1": [("PEXPIRE", "user:1", 1_000_000)],
        "user:2": [("DEL", "user:2"), ("SADD", "user:2", 2)],
        "hash": [("HSET", "hash", "a", "", "", 1)],
        "long hash": [("HSET", "long hash", "field 900", "new")],
        "list": [("LSET", "list", 0, "a"), ("LSET", "list", 1, "b")],
        "long list": [("RPOP", "long list")],
        "long set": [("SREM", "long set", 900)],
        "long zset": [("ZINCRBY", "long zset", "1e-9", 900)],
        "stream": [("XACK", "stream", "all", "600-600")],
        "empty stream": [("XGROUP", "SETID", "empty stream", "group", "9-9")],
    }
    await asyncio.to_thread(server.execute_many, *chain.from_iterable(changes.values()))
    assert await failed_keys(capsys, source, "--to", target) == dict.fromkeys(changes, "[key_differs]")
    assert await asyncio.to_thread(dump_keys, gateway) == trial
    assert await failed_keys(capsys, source, "--to", target, "--replace") == {}
    assert await asyncio.to_thread(dump_keys, gateway) == await asyncio.to_thread(dump_keys, server)


async def test_keys_that_were_deleted_since_a_trial_fail_until_they_are_kept_or_deleted(
    source: str, target: str, capsys: pytest.CaptureFixture[str]
) -> None:
    server = Server(source)
    gateway = Server(target)
    library = "#!lua name=lib\nredis.register_function('f', function() end)"
    await asyncio.to_thread(server.execute_many, ("MSET", "a", 1, "b", 1, "c", 1), ("FUNCTION", "LOAD", library))
    await asyncio.to_thread(Server(source, 3).execute_one, ("SET", "last of its database", 1, "PX", 10**6))
    assert await run_import(source, "--to", target) == 0
    await asyncio.to_thread(server.execute_many, ("FLUSHALL",), ("FUNCTION", "FLUSH"), ("SET", "a", 1))

    expected = dict.fromkeys(("b", "c", "last of its database", "lib"), "[key_not_in_source]")
    assert await failed_keys(capsys, source, "--to", target) == expected
    assert await failed_keys(capsys, source, "--to", target, "--replace") == expected
    assert await failed_keys(capsys, source, "--to", target, "--extra-keys", "keep") == {}
    assert await failed_keys(capsys, source, "--to", target, "--extra-keys", "delete", "--match", "[ab]") == {}
    assert set(await asyncio.to_thread(dump_keys, gateway)) == {b"a", b"c"}
    assert await failed_keys(capsys, source, "--to", target, "--extra-keys", "delete") == {}
    assert await failed_keys(capsys, source, "--to", target) == {}
    assert set(await asyncio.to_thread(dump_keys, gateway)) == {b"a"}


async def test_import_of_one_database_keeps_the_libraries_of_other_programs(source: str, target: str) -> None:
    code = "#!lua name=lib\nredis.register_function('f', function() return 1 end)"
    await asyncio.to_thread(Server(target).execute_one, ("FUNCTION", "LOAD", code))
    for options in ((), ("--extra-keys", "delete")):
        assert await run_import(f"{source}?db=0", "--to", f"{target}/5", *options) == 0
    assert await asyncio.to_thread(Server(target).execute_one, ("FCALL", "f", 0)) == 1


async def test_keys_of_other_masters_of_a_redis_cluster_are_kept(
    source: str, target: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    await asyncio.to_thread(Server(target).execute_one, ("SET", "a", 1))
    execute_many = Server.execute_many
    moved: Command = ("EVAL", "return redis.error_reply('MOVED 15495 127.0.0.1:1')", 0)

    def redirect(server: Server, *commands: Command) -> list[Any]:
        return execute_many(server, *[moved if command == ("PTTL", b"a") else command for command in commands])

    monkeypatch.setattr(Server, "execute_many", redirect)
    assert await run_import(source, "--to", target, "--extra-keys", "delete") == 0
    assert await asyncio.to_thread(Server(target).execute_one, ("GET", "a")) == b"1"


def emulate_field_expiry(monkeypatch: pytest.MonkeyPatch, expiring_field: bytes) -> None:
    """Answer HPTTL in place of a server that is older than Redis 7.4."""
    execute_many = Server.execute_many

    def answer(server: Server, *commands: Command) -> list[Any]:
        if commands and commands[0][0] == "HPTTL":
            return [[10**6 if field == expiring_field else -1 for field in command[4:]] for command in commands]
        return execute_many(server, *commands)

    monkeypatch.setattr(Server, "execute_many", answer)


async def test_hash_with_an_expiring_field_fails(
    source: str, target: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    server = Server(source)
    fields = [part for number in range(LARGE_KEY_MEMBERS) for part in (number, number)]
    hashes: list[Command] = [
        ("HSET", "plain", "a", 1),
        ("HSET", "short", "code", 1),
        ("HSET", "long", *fields, "code", 1),
    ]
    await asyncio.to_thread(server.execute_many, *hashes)
    expiries = [("HEXPIRE", name, 1000, "FIELDS", 1, "code") for name in ("short", "long")]
    if await asyncio.to_thread(server.execute_many, *expiries) != [[1], [1]]:
        emulate_field_expiry(monkeypatch, b"code")
    assert await failed_keys(capsys, source, "--to", target) == {"short": "[field_expiry]", "long": "[field_expiry]"}
    assert set(await asyncio.to_thread(dump_keys, Server(target))) == {b"plain"}


async def test_oversized_string_is_reported(source: str, target: str, capsys: pytest.CaptureFixture[str]) -> None:
    await asyncio.to_thread(Server(source).execute_many, ("SET", "c", 1), ("SET", "d", "x" * 2**21))
    assert await run_import(source, "--to", target, "--output", "json") == 1
    assert json.loads(capsys.readouterr().out) == {
        "copied": {"string": 1},
        "kept": {},
        "failed": [
            {
                "database": 0,
                "key": "d",
                "key_encoding": "utf8",
                "type": "string",
                "reason": "the value is larger than 1,048,512 bytes",
            }
        ],
    }


class FlakyServer(Server):
    """Loses its connection on call number `calls_left`, after running the first `delivered` commands of that call."""

    calls_left = 0
    delivered = 0

    def execute_many(self, *commands: Command) -> list[Any]:
        self.calls_left -= 1
        if self.calls_left == 0:
            super().execute_many(*commands[: self.delivered])
            raise redis.ConnectionError
        return super().execute_many(*commands)


async def test_import_survives_connection_loss_at_any_point(source: str, target: str) -> None:
    server = Server(source)
    gateway = FlakyServer(target)
    small_key_commands = [
        ("SET", "a", 1, "PX", 10**6),
        ("RPUSH", "b", *range(3)),
        ("PEXPIRE", "b", 10**6),
        ("XADD", "c", "1-1", "a", 1),
    ]
    await asyncio.to_thread(server.execute_many, *small_key_commands, ("RPUSH", "d", *range(LARGE_KEY_MEMBERS // 2)))
    before = await asyncio.to_thread(dump_keys, server)
    for delivered in (2, 1000):
        for call in range(1, 100):
            await asyncio.to_thread(gateway.execute_one, ("FLUSHDB",))
            gateway.calls_left = call
            gateway.delivered = delivered
            transfer = Transfer(server, gateway, 0, overwrite=False)
            await asyncio.to_thread(list, transfer.run("*"))
            is_finished = gateway.calls_left > 0
            gateway.calls_left = 0
            assert await asyncio.to_thread(dump_keys, gateway) == before, f"call {call}, after {delivered} commands"
            assert (transfer.copied.total(), transfer.skipped.total(), transfer.failures) == (4, 0, {})
            if is_finished:
                break


async def test_invalid_address_is_an_error(source: str, target: str, monkeypatch: pytest.MonkeyPatch) -> None:
    assert await run_import(source, "--to", "127.0.0.1:1") == 3
    assert await run_import(target, "--to", target) == 2
    assert await run_import("http://127.0.0.1", "--to", target) == 2
    assert await asyncio.to_thread(run, ["redis", "--listen", "127.0.0.1:0", "import", source]) == 2
    url = target.replace("redis://", "redis://:a-password@")
    monkeypatch.setattr("sys.argv", ["kvstore", "redis", "import", url])
    assert await run_import(url, "--to", target) == 2


async def test_missing_password_error_suggests_redis_url(
    source: str, target: str, capsys: pytest.CaptureFixture[str]
) -> None:
    await asyncio.to_thread(Server(source).execute_one, ("CONFIG", "SET", "requirepass", "a-password"))
    assert await run_import(source, "--to", target) == 1
    assert "Set REDIS_URL" in capsys.readouterr().err


async def test_libraries_are_copied_like_keys(source: str, target: str) -> None:
    for number, options, exit_code, expected in (
        (1, (), 0, 1),
        (1, (), 0, 1),
        (2, (), 1, 1),
        (3, ("--replace",), 0, 3),
    ):
        code = f"#!lua name=lib\nredis.register_function('f', function() return {number} end)"
        await asyncio.to_thread(Server(source).execute_one, ("FUNCTION", "LOAD", "REPLACE", code))
        assert await run_import(source, "--to", target, *options) == exit_code
        assert await asyncio.to_thread(Server(target).execute_one, ("FCALL", "f", 0)) == expected


@pytest.mark.parametrize("url", ["redis://[::1", "redis://127.0.0.1:1/²", "redis://127.0.0.1:1/db1"])
async def test_malformed_url_is_a_usage_error(url: str) -> None:
    assert await run_import(url, "--to", "127.0.0.1:1") == 2


async def test_database_given_as_url_parameter_is_copied_once(source: str, target: str) -> None:
    await asyncio.to_thread(Server(source, 3).execute_one, ("SET", "a", "1"))
    assert await run_import(f"{source}?db=3", "--to", target) == 0
    assert [await asyncio.to_thread(Server(target, number).execute_one, ("DBSIZE",)) for number in (0, 3)] == [0, 1]


def test_connection_error_names_the_unix_socket() -> None:
    with pytest.raises(redis.ConnectionError) as raised:
        Server("unix://:secret@/missing/redis.sock").execute_one(("PING",))
    assert raised.value.__notes__ == ["/missing/redis.sock"]


def test_server_in_a_reference_cycle_closes_its_socket(source: str, recwarn: pytest.WarningsRecorder) -> None:
    server = Server(source)
    server.execute_one(("PING",))
    # A younger socket is finalised before the connection that would close it.
    gc.collect(0)
    server._client.connection_pool.disconnect()
    server.execute_one(("PING",))
    cycle: list[object] = [server]
    cycle.append(cycle)
    del server, cycle
    gc.collect()
    assert [str(warning.message) for warning in recwarn] == []


@pytest.mark.parametrize("size", [3, LARGE_KEY_MEMBERS])
@pytest.mark.parametrize(("error", "exit_code"), [("ERR not run; retry only this command", 0), ("ERR other", 1)])
async def test_key_never_appears_without_its_ttl(
    source: str, target: str, monkeypatch: pytest.MonkeyPatch, size: int, error: str, exit_code: int
) -> None:
    await asyncio.to_thread(Server(source).execute_many, ("RPUSH", "a", *range(size)), ("PEXPIRE", "a", 10**6))
    execute_many = Server.execute_many
    faults: dict[object, Command] = {"PEXPIRE": ("EVAL", "return redis.error_reply(ARGV[1])", 0, error)}

    def fail_once(server: Server, *commands: Command) -> list[Any]:
        return execute_many(server, *[faults.pop(command[0], command) for command in commands])

    monkeypatch.setattr(Server, "execute_many", fail_once)
    assert await run_import(source, "--to", target) == exit_code
    assert not faults
    expected = {} if exit_code else await asyncio.to_thread(dump_keys, Server(source))
    assert await asyncio.to_thread(dump_keys, Server(target)) == expected


async def test_keys_in_a_database_that_the_target_lacks_are_reported(
    target: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with redis_server(tmp_path, "--databases", "32") as server:
        for command in (b"SET a 1", b"SELECT 20", b"SET b 1", b"RPUSH c 1", b"XADD d * f 1"):
            server.call(*command.split())
        assert await run_import(f"unix://{tmp_path}/redis.sock", "--to", target, "--output", "json") == 1
    failures = json.loads(capsys.readouterr().out)["failed"]
    assert {failure["key"]: failure["database"] for failure in failures} == {"b": 20, "c": 20, "d": 20}
    assert await asyncio.to_thread(Server(target).execute_one, ("KEYS", "*")) == [b"a"]
