"""INFO and DBSIZE are accurate, avoid scans, and respect permissions."""

from __future__ import annotations

import asyncio
from pathlib import Path
from random import Random
from typing import Any
from unittest import mock

import hiredis
import pytest
from msgspec.structs import replace

from bench.rig.patience import until
from kvstore.protocol.errors import Unavailable
from kvstore.protocol.model import Block, Delete, Put
from kvstore.redis.gateway.cluster.store import Store
from kvstore.redis.gateway.connections.statistics import Statistics
from kvstore.redis.protocol import block_replies
from kvstore.redis.storage.database import decode_record
from kvstore.state.mvcc import Records
from kvstore.state.storage import layout
from tests.kvstore.redis.fakes import ROOT
from tests.kvstore.redis.gateway.connections import client, gateway
from tests.kvstore.redis.node import Node, block
from tests.support.stores import embedded_store

_COMMANDS = (
    "SET k v | SET k v PX 20 | DEL k | PEXPIRE k 5 | PEXPIRE k 90 | PERSIST k | RENAME k j | MOVE k 11 | SADD k a | "
    "SREM k a | SELECT 11 | _EXPIRE | FLUSHDB | HSET k f " + "v" * 5000
).split(" | ")


def reported_counts(node: Node) -> Any:
    reader = hiredis.Reader()
    reader.feed(node.run_read(Block(0, 2, block_replies.STATISTICS))[0])
    return reader.gets()


def scanned_counts(node: Node) -> Any:
    records = {key: node.value(key) or b"" for key in filter(lambda key: key.startswith(ROOT), node.keys())}
    databases = []
    for number in (0, 11):
        entries = [decode_record(value) for key, value in records.items() if key.startswith(ROOT + b"%d/" % number)]
        databases += [[number, len(entries), sum(entry.deadline_ms > 0 for entry in entries)]] if entries else []
    return [sum(len(key) + len(value) + layout.HEADER_BYTES for key, value in records.items()), databases]


def test_counts_match_the_records_after_random_commands() -> None:
    node = Node()
    rng = Random(1)
    node.execute(Put(b"shop/0/k", b"not a key of Redis"))
    for _ in range(150):
        node.now_ms += rng.randrange(10)
        blocks = [
            block(*[command.replace(" k", f" {rng.choice('kjihg')}") for command in rng.choices(_COMMANDS, k=3)])
            for _ in range(2)
        ]
        sizes = node.run(*blocks, block("SET new 1", "DEL g", "DBSIZE"))[-1]
        assert reported_counts(node) == scanned_counts(node)
        assert sizes.endswith(b":%d\r\n" % reported_counts(node)[1][0][1])
    node.execute(Delete(ROOT + b"0/new"))
    node.restart()
    assert reported_counts(node) == scanned_counts(node)


def test_keys_are_scanned_only_if_the_state_lacks_counts() -> None:
    node = Node()
    decode = layout.decode_position
    node.run(block("SET a 1", "SET b 1 EX 9"))
    with mock.patch.object(layout, "decode_position", lambda packed: replace(decode(packed), command_counts=None)):
        node.restart()
    node.run(block("SET c 1"))
    with mock.patch("kvstore.redis.node.counts.apply_changes", side_effect=AssertionError):
        node.restart()
    with mock.patch.object(Records, "scan", side_effect=AssertionError):
        assert reported_counts(node)[1] == [[0, 3, 1]]
        assert node.run_read(block("DBSIZE")) == node.run(block("DBSIZE")) == [b":3\r\n"]


def test_access_key_sees_counts_only_for_readable_databases() -> None:
    node = Node()
    node.run(block("SET own 1", "SET other 1", "SELECT 1", "SET a 1", "SELECT 10", "SET a 1"))
    node.restrict_access(read=(b"redis/1/", b"redis/0/own"))
    assert reported_counts(node) == [None, [[1, 1, 0]]]


async def test_info_counts_keys_clients_commands_errors_and_bytes(tmp_path: Path) -> None:
    async with embedded_store(tmp_path / "store") as store, gateway(store) as server, client(server) as redis:
        await redis.config_resetstat()
        for is_transaction in (False, True):
            pipe = redis.pipeline(transaction=is_transaction)
            pipe.set("a", "\r\n-NO error" + "x" * 5000, ex=100).get("a").llen("a").execute_command("sEt", "b", 1)
            *_, keyspace = await pipe.info("keyspace").execute(raise_on_error=False)
            assert keyspace == {"db0": {"keys": 2, "expires": 1, "avg_ttl": 0}}
            await redis.delete("b")
        await redis.pipeline(False).execute_command("NOPE").execute_command("GET").execute(raise_on_error=False)
        pop = asyncio.create_task(redis.blpop(["jobs"], 0))
        await until(lambda: any(connection.cancel_wait for connection in server.connections.by_id.values()))
        info = await redis.info("all")
        await redis.rpush("jobs", 1)
        await pop
        calls = {name[8:]: stats for name, stats in info.items() if name.startswith("cmdstat_")}
        assert [calls["set"]["calls"], calls["get"]["calls"], calls["get"]["rejected_calls"]] == [4, 2, 1]
        assert calls["llen"]["failed_calls"] == info["errorstat_WRONGTYPE"]["count"] == 2
        assert "nope" not in calls
        assert "errorstat_NO" not in info
        assert info["total_commands_processed"] == sum(stats["calls"] for stats in calls.values())
        assert (info["connected_clients"], info["blocked_clients"]) == (2, 1)
        assert 5000 < info["used_memory"] < 5300
        assert 10_000 < info["total_net_input_bytes"] < 12_000
        assert 10_000 < info["total_net_output_bytes"] < 12_000

        with mock.patch.object(store, "run_commands", side_effect=Unavailable("no leader")):
            assert (await redis.info())["db0"] == info["db0"], "INFO should fall back to the last known counts"


async def test_restricted_access_key_sees_only_its_own_statistics(tmp_path: Path) -> None:
    async with (
        embedded_store(tmp_path / "store") as store,
        gateway(store) as server,
        client(server) as other,
        client(server) as redis,
    ):
        await other.set("a", 1)
        server.connections.by_id[await redis.client_id()].admit(Store(store, ROOT, Random(1), "shop"), "shop")
        await redis.get("a")
        with mock.patch("kvstore.redis.node.counts.statistics_reply", return_value=b"*2\r\n$-1\r\n*0\r\n"):
            info = await redis.info("all")
        assert [name for name in info if name.startswith(("cmdstat", "db", "used", "pubsub"))] == ["cmdstat_get"]
        assert info["connected_clients"] == info["total_commands_processed"] == info["total_connections_received"] == 1
        with pytest.raises(Exception, match="only an admin key"):
            await redis.config_resetstat()
        assert {"cmdstat_get", "cmdstat_set"} <= set(await other.info("commandstats"))


def test_unknown_commands_and_error_codes_use_bounded_memory() -> None:
    statistics = Statistics({b"EVAL"})
    for number in range(1000):
        statistics.count([[b"C%d" % number], [b"eval"]], b"-ERR unknown\r\n-E%d made up\r\n" % number, 0)
    assert (list(statistics.calls), len(statistics.errors), statistics.errors.total()) == ([b"EVAL"], 128, 2000)
