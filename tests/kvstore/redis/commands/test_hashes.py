from __future__ import annotations

from pathlib import Path
from random import Random

import pytest

from tests.kvstore.redis.differential import store_pair
from tests.kvstore.redis.fakes import Store
from tests.kvstore.redis.real_server import needs_redis

KEYS = (b"key:1", b"key:2", b"key:3", b"key:4")
FIELDS = (b"f", b"g", b"h", b"7", b"")
VALUES = (b"", b"1", b"-5", b"10.5", b"hello", b"x" * 700, b"9223372036854775807", b"3e1", b" 1", b"+1", b"inf", b"nan")
NUMBERS = (b"0", b"1", b"-1", b"2.5", b"x", b"", b"9223372036854775807", b"-9223372036854775808")
# Whole numbers only, because Redis and kvstore round fractions differently.
DECIMALS = (b"0", b"2", b"-1", b"3.0", b"x", b"", b"inf", b"-inf", b"nan")
OPTIONS = (b"MATCH", b"*", b"[f-g]", b"count", b"100000", b"0", b"x", b"NOPE")
# Each letter stands for an argument drawn from `KINDS`.
COMMANDS = {
    "HSET": "kfvfv", "HMSET": "kfvfv", "HSETNX": "kfv", "HGET": "kf", "HMGET": "kfff", "HGETALL": "k", "HDEL": "kff",
    "HLEN": "k", "HSTRLEN": "kf", "HEXISTS": "kf", "HKEYS": "k", "HVALS": "k", "HINCRBY": "kfn", "HINCRBYFLOAT": "kfd",
    "HRANDFIELD": "kao", "HSCAN": "kz", "DEL": "k", "RENAME": "kk", "SET": "kv",
}  # fmt: skip
KINDS = {
    "k": KEYS,
    "f": FIELDS,
    "v": VALUES,
    "n": NUMBERS,
    "d": DECIMALS,
    "a": (b"0", b"1000", b"1000", b"x", b"9223372036854775807", b"-9223372036854775808"),
    "o": (b"WITHVALUES", b"withvalues", b"NOPE"),
    "z": (b"0", b"0", b"x"),
}
UNORDERED_COMMANDS = ("HGETALL", "HKEYS", "HVALS", "HRANDFIELD", "HSCAN")
MANY_FIELDS = [part for number in range(150) for part in (b"%d" % number, b"v%d" % number)]


@needs_redis
def test_random_commands_match_redis(tmp_path: Path) -> None:
    rng = Random(1)
    with store_pair(tmp_path) as stores:
        for _ in range(1_500):
            name = rng.choice(list(COMMANDS))
            args = [rng.choice(KINDS[kind]) for kind in COMMANDS[name]]
            if name == "HSCAN":  # use a single page, because page boundaries differ from Redis's
                args += [*rng.choices(OPTIONS, k=rng.choice((0, 0, 1, 2, 2, 4))), b"COUNT", b"10000"]
            elif name == "HSET" and rng.random() < 0.2:
                args = [args[0], *MANY_FIELDS]
            elif rng.random() < 0.05:
                args = args[:-1]
            stores.run(name.encode(), *args, in_any_order=name in UNORDERED_COMMANDS)
            stores.compare([key for key in KEYS if key in args])


def test_hscan_returns_each_field_of_a_large_hash_once() -> None:
    store = Store()
    store.run([b"HSET", b"h", *MANY_FIELDS])
    items: list[bytes] = []
    cursor = b"0"
    pages = 0
    while cursor != b"0" or not pages:
        (reply,) = store.run([b"HSCAN", b"h", cursor, b"COUNT", b"40"])
        _, _, cursor, _, *parts = reply.split(b"\r\n")
        items += parts[1:-1:2]
        pages += 1
    assert pages == 4
    assert sorted(items) == sorted(MANY_FIELDS)


def test_hscan_returns_a_small_hash_in_one_page() -> None:
    store = Store()
    store.run([b"HSET", b"h", b"f", b"v", b"g", b"w"])
    reply = b"*2\r\n$1\r\n0\r\n*2\r\n$1\r\ng\r\n$1\r\nw\r\n"
    assert store.run([b"HSCAN", b"h", b"0", b"COUNT", b"1", b"MATCH", b"g"]) == [reply]
    assert store.run([b"HSCAN", b"h", b"0", b"TYPE", b"hash"]) == [b"-ERR syntax error\r\n"]


@pytest.mark.parametrize("size", [3, 150, 1500])
def test_hrandfield_returns_the_requested_number_of_fields(size: int) -> None:
    store = Store()
    store.run([b"HSET", b"h", *[part for number in range(size) for part in (b"f%d" % number, b"v%d" % number)]])
    for count in (1, 2, size // 3, size - 1, size):
        (reply,) = store.run([b"HRANDFIELD", b"h", b"%d" % count, b"WITHVALUES"])
        parts = [line for line in reply.split(b"\r\n") if line[:1] in (b"f", b"v")]
        assert len(set(parts)) == len(parts) == 2 * count
        assert all(field[1:] == value[1:] for field, value in zip(parts[::2], parts[1::2], strict=True))
        (reply,) = store.run([b"HRANDFIELD", b"h", b"-%d" % (2 * count)])
        assert reply.startswith(b"*%d\r\n" % (2 * count))
    seen = {store.run([b"HRANDFIELD", b"h"])[0] for _ in range(50)}
    assert len(seen) >= 3


def test_hrandfield_rejects_count_above_reply_limit() -> None:
    store = Store()
    store.run([b"HSET", b"h", b"f", b"v"])
    (reply,) = store.run([b"HRANDFIELD", b"h", b"-9223372036854775807"])
    assert reply.startswith(b"-ERR one command returns at most")
