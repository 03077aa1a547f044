"""End-to-end tests of the gateway with Redis clients, using an embedded store for speed."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from random import Random
from typing import Any

import pytest
from redis.exceptions import ResponseError, WatchError

from bench.rig.cluster import until
from bench.rig.patience import PATIENCE_S
from kvstore.protocol.addresses import split_address
from kvstore.protocol.errors import OutcomeUnknown, Refused, Unavailable
from kvstore.redis.gateway.cluster.store import error_reply
from kvstore.redis.gateway.gateway import Gateway
from tests.kvstore.redis.gateway.connections import client, gateway
from tests.support.fakes.gateway import Command, InProcessGateway
from tests.support.stores import embedded_store


@asynccontextmanager
async def connected_client(directory: Path, **options: Any) -> AsyncIterator[Any]:
    async with embedded_store(directory) as store, gateway(store) as server, client(server, **options) as redis:
        yield redis


@pytest.mark.parametrize("protocol", [2, 3])
async def test_replies_arrive_in_command_order(tmp_path: Path, protocol: int) -> None:
    async with connected_client(tmp_path / "store", protocol=protocol) as redis:
        pipe = redis.pipeline(transaction=False)
        for number in range(600):
            pipe.rpush("l", number)
            pipe.client_id() if number % 50 == 0 else pipe.llen("l")
        replies = await pipe.execute()
        assert replies[::2] == list(range(1, 601))
        assert await redis.lrange("l", -2, -1) == ["598", "599"]
        await redis.zadd("z", {"a": 1.5, "b": 2})
        assert await redis.zrange("z", 0, -1, withscores=True) in ([("a", 1.5), ("b", 2)], [["a", 1.5], ["b", 2]])


async def test_transaction_aborts_if_a_watched_key_changes(tmp_path: Path) -> None:
    async with connected_client(tmp_path / "store") as redis:
        await redis.set("a", 1)
        async with redis.pipeline() as pipe:
            await pipe.watch("a", "b")
            pipe.multi()
            pipe.incr("a")
            pipe.client_getname()
            pipe.get("a")
            assert await pipe.execute() == [2, None, "2"]
            await pipe.watch("a")
            await redis.set("a", 5)
            pipe.multi()
            pipe.incr("a")
            with pytest.raises(WatchError):
                await pipe.execute()
        assert await redis.get("a") == "5"


async def test_transaction_with_an_unknown_command_has_no_effect(tmp_path: Path) -> None:
    async with connected_client(tmp_path / "store") as redis:
        pipe = redis.pipeline()
        pipe.set("a", 1)
        pipe.execute_command("NOPE")
        with pytest.raises(ResponseError, match="NOPE"):
            await pipe.execute()
        assert await redis.exists("a") == 0


async def test_blocked_clients_are_served_in_order(tmp_path: Path) -> None:
    async with embedded_store(tmp_path / "store") as store, gateway(store) as server, client(server) as redis:
        pops = []
        for number in range(3):
            pops.append(asyncio.ensure_future(redis.blpop(["empty", "queue"], 0)))
            await _until_blocked(server, number + 1)
        async with client(server) as other:
            await other.rpush("queue", "a", "b")
            await other.rpush("queue", "c")
        assert list(map(list, await asyncio.gather(*pops))) == [["queue", "a"], ["queue", "b"], ["queue", "c"]]
        assert await redis.blpop(["queue"], 0.01) is None
        assert await redis.exists("queue") == 0


async def test_client_can_block_for_longer_than_the_command_timeout(tmp_path: Path) -> None:
    async with embedded_store(tmp_path / "store") as store, gateway(store) as server, client(server) as redis:
        pop = asyncio.ensure_future(redis.blpop(["queue"], 0))
        await _until_blocked(server, 1)
        for connection in server.connections.by_id.values():
            connection.deadline = 0.0  # as if the command timeout had passed
        async with client(server) as other:
            await other.rpush("queue", "a")
        assert list(await pop) == ["queue", "a"]


async def test_disconnected_client_pops_nothing(tmp_path: Path) -> None:
    async with embedded_store(tmp_path / "store") as store, gateway(store) as server, client(server) as redis:
        # Avoid redis-py here: it can miss a cancellation, and then reconnects and blocks again.
        _, writer = await asyncio.open_connection(*split_address(server.address))
        writer.write(b"BLPOP queue 0\r\n")
        await _until_blocked(server, 1)
        writer.close()
        await _until_blocked(server, 0)
        await redis.rpush("queue", "a")
        assert await redis.lrange("queue", 0, -1) == ["a"]


async def test_elements_popped_for_a_disconnected_client_are_put_back(tmp_path: Path) -> None:
    async with embedded_store(tmp_path / "store") as store:
        server = InProcessGateway(store, Random(1))
        with server.connected() as redis:
            await redis.run(command("RPUSH l a b c"), command("ZADD z 1 a 2.5 b 3 c"))
            read_all = command("LRANGE l 0 -1"), command("ZRANGE z 0 -1 WITHSCORES")
            before = await redis.run(*read_all)
            for pop in (
                "BLPOP l 0",
                "BRPOP l 0",
                "BLMPOP 0 1 l LEFT COUNT 2",
                "BLMPOP 0 1 l RIGHT COUNT 2",
                "BZPOPMIN z 0",
                "BZMPOP 0 1 z MAX COUNT 2",
            ):
                with server.connected() as consumer:
                    task = asyncio.ensure_future(consumer.run(command(pop)))
                    await asyncio.sleep(0)  # the command is now in flight
                task.cancel()
                await redis.run(command("INCR n"))  # runs after the pop

                async def is_restored() -> bool:
                    return await redis.run(*read_all) == before

                await until(is_restored, PATIENCE_S, f"the elements to be restored after {pop}")


def command(text: str) -> Command:
    return tuple(text.encode().split())


async def test_new_stream_entry_reaches_all_blocked_readers(tmp_path: Path) -> None:
    async with embedded_store(tmp_path / "store") as store, gateway(store) as server, client(server) as redis:
        await redis.xadd("s", {"old": 1})
        readers = [asyncio.ensure_future(redis.xread({"s": "$"}, block=0)) for _ in range(3)]
        await _until_blocked(server, 3)
        await redis.xadd("s", {"new": 2}, id="9999999999999-1")
        for entries in await asyncio.gather(*readers):
            assert "new" in str(entries)
            assert "old" not in str(entries)


async def test_messages_reach_the_subscribers_of_every_gateway(tmp_path: Path) -> None:
    async with (
        embedded_store(tmp_path / "store") as store,
        gateway(store) as first,
        gateway(store) as second,
        client(first) as client_a,
        client(second) as client_b,
    ):
        pubsub = client_a.pubsub(ignore_subscribe_messages=True)
        await pubsub.subscribe("news")
        await pubsub.psubscribe("__key*:*")
        assert await pubsub.get_message(timeout=None) is None  # the confirmations
        await client_a.config_set("notify-keyspace-events", "KEA")
        assert await client_b.publish("news", "one") == 0  # counts only that gateway's subscribers
        pipe = client_b.pipeline()
        pipe.publish("news", "two").set("a", 1)
        await pipe.execute()
        received: list[str] = []

        async def received_all() -> bool:
            message = await pubsub.get_message(timeout=0.01)
            if message is not None:
                received.append(f"{message['channel']} {message['data']}")
            return len(received) == 4

        await until(received_all, PATIENCE_S, "four messages")
        assert received == ["news one", "news two", "__keyspace@0__:a set", "__keyevent@0__:set a"]
        names = [f"{number:03}{'k' * 3600}" for number in range(200)]  # their events need two records
        await client_b.mset(dict.fromkeys(names, 1))
        messages = [await pubsub.get_message(timeout=PATIENCE_S) for _ in range(400)]
        assert [message["data"] for message in messages[1::2]] == names
        await pubsub.aclose()


async def test_message_published_before_subscribe_is_confirmed_arrives(tmp_path: Path) -> None:
    async with connected_client(tmp_path / "store") as redis:
        for number in range(4):
            async with redis.pubsub(ignore_subscribe_messages=True) as pubsub:
                await pubsub.subscribe("news")  # this only sends the command
                assert await redis.publish("news", number) == 1
                assert await pubsub.get_message(timeout=None) is None  # the confirmation
                assert (await pubsub.get_message(timeout=None))["data"] == str(number)


async def test_concurrent_scripts_take_effect_exactly_once(tmp_path: Path) -> None:
    script = "local n = tonumber(redis.call('get', KEYS[1]) or 0) redis.call('set', KEYS[1], n + 1) return n"
    async with (
        embedded_store(tmp_path / "store") as store,
        gateway(store) as first,
        gateway(store) as second,
        client(first) as client_a,
        client(second) as client_b,
    ):
        calls = [(client_a if number % 2 else client_b).eval(script, 1, "n") for number in range(60)]
        assert sorted(await asyncio.gather(*calls)) == list(range(60))
        assert await client_a.get("n") == "60"


async def test_script_can_access_undeclared_keys(tmp_path: Path) -> None:
    async with connected_client(tmp_path / "store") as redis:
        await redis.hset("big", mapping={f"f{number}": number for number in range(1000)})
        await redis.rpush("l", "big")
        script = """
            local key = redis.call('lindex', KEYS[1], 0)
            redis.call('hdel', key, 'f1')
            return {redis.call('hget', key, 'f7'), redis.call('hlen', key), #redis.call('hkeys', key),
                    redis.call('keys', 'b*')}
        """
        assert await redis.eval(script, 1, "l") == ["7", 999, 999, ["big"]]
        assert await redis.hlen("big") == 999


async def test_reply_can_exceed_the_store_result_limit(tmp_path: Path) -> None:
    async with connected_client(tmp_path / "store") as redis:
        value = "x" * 300_000
        for number in range(8):
            await redis.hset("h", f"f{number}", value)
            await redis.rpush("l", value)
        assert len(await redis.hgetall("h")) == 8
        pipe = redis.pipeline()
        pipe.lrange("l", 0, -1)
        pipe.delete("l")
        elements, deleted = await pipe.execute()
        assert [len(element) for element in elements] == [300_000] * 8
        assert deleted == 1


async def test_scans_return_all_keys_and_members(tmp_path: Path) -> None:
    async with connected_client(tmp_path / "store") as redis:
        names = {f"key:{number}" for number in range(500)}
        await redis.mset(dict.fromkeys(names, ""))
        await redis.sadd("s", *names)
        assert {name async for name in redis.scan_iter("key:*", count=7)} == names
        assert {name async for name in redis.sscan_iter("s", count=7)} == names
        assert await redis.dbsize() == 501
        await redis.flushdb()
        assert await redis.dbsize() == 0


async def test_expired_keys_are_deleted_in_the_background(tmp_path: Path) -> None:
    async with embedded_store(tmp_path / "store") as store, gateway(store) as server, client(server) as redis:
        await redis.hset("h", mapping={f"f{number}": number for number in range(500)})
        await redis.pexpire("h", 1)

        async def is_empty() -> bool:
            return (await store.range(prefix=b"redis/", count_only=True)).count == 0

        await until(is_empty, PATIENCE_S, "all records to be deleted")


async def test_unauthenticated_client_can_only_log_in(tmp_path: Path) -> None:
    async with embedded_store(tmp_path / "store") as store, gateway(store, needs_auth=True) as server:
        reader, writer = await asyncio.open_connection(*split_address(server.address))
        writer.write(b"GET a\r\nMULTI\r\nSUBSCRIBE c\r\nHELLO 3\r\n")
        for _ in range(4):
            assert (await reader.readline()).startswith(b"-NOAUTH ")
        writer.close()
        async with client(server, username="shop", password="s" * 32) as redis:  # an embedded store accepts any key
            assert await redis.set("a", 1)
            assert await redis.acl_whoami() == "shop"


async def test_client_sees_only_connections_with_its_own_access_key(tmp_path: Path) -> None:
    async with embedded_store(tmp_path / "store") as store:
        shop: dict[str, Any] = {"username": "shop", "password": "s" * 32}
        async with gateway(store) as server, client(server) as local, client(server, **shop) as redis:
            await local.ping()
            own_id = await redis.client_id()
            other_id = await local.client_id()
            assert [info["id"] for info in await redis.client_list()] == [str(own_id)]
            assert await redis.execute_command("CLIENT", "KILL", "ID", other_id) == 0
            assert {info["id"] for info in await local.client_list()} == {str(own_id), str(other_id)}


async def test_inline_commands_are_accepted(tmp_path: Path) -> None:
    async with embedded_store(tmp_path / "store") as store, gateway(store) as server:
        reader, writer = await asyncio.open_connection(*split_address(server.address))
        writer.write(b'SET a "b c"\r\nget a\r\n_RECORDS a\r\n*1\r\n')
        assert await reader.readuntil(b"c\r\n") == b"+OK\r\n$3\r\nb c\r\n"
        assert (await reader.readline()).startswith(b"-ERR unknown command")
        writer.write(b"QUIT\r\n")
        await reader.read()
        writer.close()


def test_store_errors_map_to_redis_error_prefixes() -> None:
    assert error_reply(Unavailable("no leader")).startswith(b"-LOADING ")
    assert error_reply(OutcomeUnknown("lost")).startswith(b"-ERR outcome unknown")
    assert error_reply(Refused("", code="quota_exceeded")).startswith(b"-OOM ")
    assert error_reply(Refused("", code="unauthenticated")).startswith(b"-NOAUTH ")
    assert error_reply(Refused("", code="access_denied")).startswith(b"-NOPERM ")


async def _until_blocked(server: Gateway, count: int) -> None:
    async def are_blocked() -> bool:
        return sum(connection.cancel_wait is not None for connection in server.connections.by_id.values()) == count

    await until(are_blocked, PATIENCE_S, f"{count} blocked clients", poll_s=0.005)
