"""HyperLogLogs give the same estimates as Redis and use a compatible encoding."""

from __future__ import annotations

from itertools import islice
from pathlib import Path
from random import Random

import pytest

from tests.kvstore.redis.differential import random_commands, store_pair
from tests.kvstore.redis.fakes import Store
from tests.kvstore.redis.real_server import needs_redis

TEMPLATES = ("PFADD key", "PFADD key", "PFCOUNT key", "PFCOUNT key key", "PFMERGE key key", "DEL key", "SETNX c HYLL")


@needs_redis
def test_random_commands_match_redis_when_values_are_exchanged(tmp_path: Path) -> None:
    rng = Random(1)
    with store_pair(tmp_path) as stores:
        for args in islice(random_commands(rng, TEMPLATES, {"key": "a|b|c"}), 500):
            if args[0] == b"PFADD":
                args += [rng.randbytes(rng.randrange(20)) for _ in range(rng.choice((0, 1, 1, 30, 200, 3000)))]
            stores.run(*args)
            if stores.run(b"EXISTS", b"a") == b":1\r\n":
                replies = (*stores.ours.run([b"GET", b"a"]), stores.theirs.call(b"GET", b"a"))
                ours, theirs = (reply.partition(b"\r\n")[2][:-2] for reply in replies)
                stores.ours.run([b"SET", b"a", theirs])
                stores.theirs.call(b"SET", b"a", ours)


@pytest.mark.parametrize("count", [1, 100, 5_000, 100_000])
def test_estimate_is_close_to_the_true_count(count: int) -> None:
    _, reply = Store().run([b"PFADD", b"a", *[b"%d" % number for number in range(count)]], [b"PFCOUNT", b"a"])
    assert int(reply[1:]) == pytest.approx(count, rel=0.025)


@pytest.mark.parametrize("runs", [b"", b"\x7f", b"\x7f\xfe", b"\x7f\xff" * 1000], ids=len)
def test_damaged_value_is_rejected(runs: bytes) -> None:
    _, reply = Store().run([b"SET", b"a", b"HYLL\1" + bytes(11) + runs], [b"PFADD", b"a", b"1"])
    assert reply.startswith(b"-INVALIDOBJ")
