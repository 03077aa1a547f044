from __future__ import annotations

from itertools import islice
from pathlib import Path
from random import Random

from tests.kvstore.redis.differential import random_commands, store_pair
from tests.kvstore.redis.fakes import Store
from tests.kvstore.redis.real_server import needs_redis

WORDS = {"key": "a|b|a|b|missing|list", "option": "||IDX|idx|LEN|WITHMATCHLEN|MINMATCHLEN 2|MINMATCHLEN -1"}


@needs_redis
def test_lcs_of_random_strings_matches_redis(tmp_path: Path) -> None:
    rng = Random(1)
    with store_pair(tmp_path) as stores:
        stores.run(b"LPUSH", b"list", b"1")
        for args in islice(random_commands(rng, ["LCS key key option option option"], WORDS), 1_000):
            stores.run(b"SET", rng.choice((b"a", b"b")), bytes(rng.choices(b"\0ab\xff", k=rng.randrange(40))))
            stores.run(*args)


def test_lcs_rejects_long_strings() -> None:
    replies = Store().run(
        [b"MSET", b"a", b"kettle", b"b", b"bottles", b"c", bytes(12_000)], b"LCS a b".split(), b"LCS c c".split()
    )
    assert replies[1] == b"$4\r\nttle\r\n"
    assert replies[2].startswith(b"-ERR Insufficient memory")
