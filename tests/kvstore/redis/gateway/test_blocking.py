from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest
from redis.exceptions import ResponseError

from bench.rig.patience import PATIENCE_S, until
from tests.kvstore.redis.gateway.connections import client, gateway
from tests.support.stores import embedded_store

READ_GROUP = "XREADGROUP GROUP g me BLOCK 0 STREAMS s >"


@pytest.mark.parametrize(
    ("command", "changes", "expected"),
    [
        ("BLPOP a b 0", ["SET a text", "RPUSH b x"], ["b", "x"]),
        ("BZPOPMIN a b 0", ["SET a text", "ZADD b 1 x"], ["b", "x", 1.0]),
        ("BLMOVE a b LEFT LEFT 0", ["SET a text", "DEL a", "RPUSH a x"], "x"),
        ("BLMOVE a b LEFT LEFT 0", ["SET b text", "RPUSH a x"], "WRONGTYPE Operation against"),
        ("XREAD BLOCK 0 STREAMS s t $ $", ["SET s text", "XADD t 7 f v"], {"t": [["7-0", ["f", "v"]]]}),
        (READ_GROUP, ["DEL s"], "UNBLOCKED the stream key no longer exists"),
        (READ_GROUP, ["SET s text"], "UNBLOCKED the stream key no longer exists"),
        (READ_GROUP, ["XGROUP DESTROY s g"], "NOGROUP the consumer group this client was blocked on no longer exists"),
        (READ_GROUP, ["RENAME s t"], "UNBLOCKED the stream key no longer exists"),
    ],
)
async def test_blocked_command_handles_its_key_being_replaced(
    tmp_path: Path, command: str, changes: list[str], expected: object
) -> None:
    async with (
        embedded_store(tmp_path / "store") as store,
        gateway(store) as server,
        client(server) as redis,
        client(server) as other,
    ):
        if command == READ_GROUP:
            await other.xgroup_create("s", "g", mkstream=True)
        task = asyncio.ensure_future(_execute(redis, command))
        await until(lambda: any(connection.cancel_wait for connection in server.connections.by_id.values()))
        for change in changes:
            await other.execute_command(*change.split())
        actual = await asyncio.wait_for(task, PATIENCE_S)
        assert actual == expected or (isinstance(expected, str) and str(actual).startswith(expected))
        if str(actual).startswith("WRONGTYPE"):
            assert await other.lrange("a", 0, -1) == ["x"]


async def _execute(redis: Any, command: str) -> object:
    name, *args = command.split()
    # Without a response callback, redis-py returns the reply unparsed.
    redis.response_callbacks.pop(name, None)
    try:
        return await redis.execute_command(name, *args)
    except ResponseError as error:
        return str(error)
