"""docs/store/redis.md agrees with the code."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.kvstore.redis.command_lists import command_groups, documented_commands, probe_support
from tests.kvstore.redis.real_server import needs_redis, redis_server

VERSION = b"redis_version:7.0.15"


async def test_docs_list_every_unsupported_command() -> None:
    support = {name: is_supported for name, is_supported in (await probe_support()).items() if "|" not in name}
    assert documented_commands("Not there") == {name for name, is_supported in support.items() if not is_supported}
    assert {support.get(name) for name in documented_commands("A little different")} == {True}


@needs_redis
def test_command_list_matches_redis(tmp_path: Path) -> None:
    with redis_server(tmp_path) as redis:
        if VERSION not in redis.call(b"INFO", b"server"):
            pytest.skip("a different version of Redis is installed")
        assert set(redis.call(b"COMMAND", b"LIST").decode().split("\r\n")[2::2]) == set(command_groups())
