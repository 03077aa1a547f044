"""docs/store/redis.md agrees with the code."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.kvstore.redis.page import PAGE, PARTS, names
from tests.kvstore.redis.real import needs_redis, redis_server
from tests.support.marks import filled

VERSION = b"redis_version:7.0.15"


def test_the_tables_of_the_page_are_up_to_date() -> None:
    text = PAGE.read_text(encoding="utf-8")
    assert filled(text, PARTS) == text, "run `python -m tests.kvstore.redis.page`"


@needs_redis
def test_the_list_has_all_commands_of_redis(tmp_path: Path) -> None:
    with redis_server(tmp_path) as redis:
        if VERSION not in redis.call(b"INFO", b"server"):
            pytest.skip("this is another version of Redis")
        assert set(redis.call(b"COMMAND", b"LIST").decode().split("\r\n")[2::2]) == set(names())
