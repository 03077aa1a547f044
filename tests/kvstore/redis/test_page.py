"""docs/store/redis.md agrees with the code."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.kvstore.redis.page import listed, names, there
from tests.kvstore.redis.real import needs_redis, redis_server

VERSION = b"redis_version:7.0.15"


async def test_the_page_explains_each_missing_command() -> None:
    known = {name: is_there for name, is_there in (await there()).items() if "|" not in name}
    assert listed("Not there") == {name for name, is_there in known.items() if not is_there}
    assert {known.get(name) for name in listed("A little different")} == {True}


@needs_redis
def test_the_list_has_all_commands_of_redis(tmp_path: Path) -> None:
    with redis_server(tmp_path) as redis:
        if VERSION not in redis.call(b"INFO", b"server"):
            pytest.skip("a different version of Redis is installed")
        assert set(redis.call(b"COMMAND", b"LIST").decode().split("\r\n")[2::2]) == set(names())
