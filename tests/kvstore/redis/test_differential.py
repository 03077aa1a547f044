"""Differential tests of the string and key commands against a real Redis server."""

from __future__ import annotations

from pathlib import Path
from random import Random

from tests.kvstore.redis.fakes import Store
from tests.kvstore.redis.real_server import needs_redis, now_ms, redis_server

KEYS = (b"a", b"b", b"c", b"n", b"f")
VALUES = (b"", b"1", b"-5", b"10.5", b"hello", b"x" * 50, b"9223372036854775807", b"3.0e3", b" 1", b"+1", b"0.1")
NUMBERS = (b"0", b"1", b"-1", b"2", b"-2", b"5", b"100", b"-100", b"x", b"9223372036854775807", b"-9223372036854775808")
TIMES = (b"0", b"-1", b"10000", b"100000", b"x", b"9223372036854775807")
PATTERNS = (b"*", b"a*", b"[a-b]", b"?", b"[^a]", b"\\a", b"**b", b"*a*")
OPTIONS = (b"NX", b"xx", b"GET", b"KEEPTTL", b"EX", b"100", b"PXAT", b"99999999999999", b"GT", b"LT", b"REPLACE")
# Each letter stands for an argument drawn from `KINDS`.
COMMANDS = {
    "GET": "k", "SET": "kv", "SETNX": "kv", "GETSET": "kv", "GETDEL": "k", "GETEX": "k", "MGET": "kk", "MSET": "kvkv",
    "MSETNX": "kvkv", "APPEND": "kv", "STRLEN": "k", "GETRANGE": "kii", "SETRANGE": "kiv", "SETEX": "ktv",
    "PSETEX": "ktv", "INCR": "k", "DECR": "k", "INCRBY": "ki", "DECRBY": "ki", "INCRBYFLOAT": "kv", "DEL": "kk",
    "EXISTS": "kk", "TYPE": "k", "EXPIRE": "kt", "PERSIST": "k", "RENAME": "kk", "RENAMENX": "kk", "COPY": "kk",
    "DBSIZE": "", "KEYS": "p", "NOPE": "kk",
}  # fmt: skip
COMMANDS_WITH_OPTIONS = ("SET", "GETEX", "EXPIRE", "COPY")
KINDS = {"k": KEYS, "v": VALUES, "i": NUMBERS, "t": TIMES, "p": PATTERNS}


@needs_redis
def test_random_commands_match_redis(tmp_path: Path) -> None:
    rng = Random(1)
    ours = Store()
    with redis_server(tmp_path) as redis:
        for _ in range(2_000):
            name = rng.choice(list(COMMANDS))
            args = [name.encode(), *(rng.choice(KINDS[kind]) for kind in COMMANDS[name])]
            if name in COMMANDS_WITH_OPTIONS:
                args += rng.choices(OPTIONS, k=rng.choice((0, 0, 1, 2, 3)))
            if rng.random() < 0.02:
                args = args[:-1] or args
            ours.now_ms = now_ms()
            theirs = redis.call(*args)
            (response,) = ours.run(args)
            if name == "KEYS":  # in any order
                assert sorted(response.split()) == sorted(theirs.split())
            elif name != "INCRBYFLOAT":  # Redis rounds to 64 bits, and kvstore to 17 decimal places
                assert response == theirs, args
            for key in KEYS:
                if name == "INCRBYFLOAT":
                    ours.run([b"SET", key, b"0"])
                    redis.call(b"SET", key, b"0")
                assert ours.run([b"GET", key]) == [redis.call(b"GET", key)], args
