from __future__ import annotations

from pathlib import Path
from random import Random

import msgspec
import pytest

from kvstore.redis.storage.database import SETTINGS
from tests.kvstore.redis.differential import store_pair
from tests.kvstore.redis.fakes import ROOT, Store
from tests.kvstore.redis.real_server import needs_redis

KEYS = (b"key:1", b"key:2", b"key:3", b"key:4")
MEMBERS = (b"m", b"n", b"7", b"149", b"", b"x" * 700, b"y" * 1400)
OPTIONS = {
    "SSCAN": (b"MATCH", b"*", b"[m-n]", b"count", b"100000", b"0", b"x", b"NOPE"),
    "SINTERCARD": (b"LIMIT", b"limit", b"0", b"1", b"-1", b"x", b"a"),
}
# Each letter stands for an argument drawn from `KINDS`.
COMMANDS = {
    "SADD": "kmmm", "SREM": "kmm", "SMEMBERS": "k", "SISMEMBER": "km", "SMISMEMBER": "kmm", "SCARD": "k", "SPOP": "kc",
    "SRANDMEMBER": "kc", "SMOVE": "kkm", "SINTER": "kk", "SINTERSTORE": "kkk", "SINTERCARD": "ikk", "SUNION": "kkk",
    "SUNIONSTORE": "kkk", "SDIFF": "kkk", "SDIFFSTORE": "kkk", "SSCAN": "kz", "DEL": "k", "RENAME": "kk", "SET": "km",
}  # fmt: skip
KINDS = {
    "k": KEYS,
    "m": MEMBERS,
    "c": (b"0", b"1000", b"1000", b"x", b"-9223372036854775808"),
    "i": (b"0", b"1", b"2", b"2", b"5", b"x"),
    "z": (b"0", b"0", b"x"),
}
MANY_MEMBERS = [b"%d" % number for number in range(150)]


@needs_redis
def test_random_commands_match_redis(tmp_path: Path) -> None:
    rng = Random(1)
    with store_pair(tmp_path) as stores:
        for _ in range(1_500):
            name = rng.choice(list(COMMANDS))
            args = [rng.choice(KINDS[kind]) for kind in COMMANDS[name]]
            if name in OPTIONS:
                args += rng.choices(OPTIONS[name], k=rng.choice((0, 0, 1, 2, 2, 4)))
            if name == "SSCAN":  # use a single page, because page boundaries differ from Redis's
                args += [b"COUNT", b"10000"]
            elif name in ("SADD", "SREM") and rng.random() < 0.3:
                args = [args[0], *MANY_MEMBERS[rng.randrange(100) :]]
            elif rng.random() < 0.05 and name not in ("SPOP", "SRANDMEMBER"):
                args = args[:-1]
            stores.run(name.encode(), *args, in_any_order=name != "SMISMEMBER")
            stores.compare([key for key in KEYS if key in args])


@pytest.mark.parametrize("size", [3, 150, 1500])
def test_srandmember_returns_distinct_members(size: int) -> None:
    store = Store()
    store.run([b"SADD", b"s", *[b"%d" % number for number in range(size)]])
    for count in (1, 2, size // 3, size - 1, size):
        (reply,) = store.run([b"SRANDMEMBER", b"s", b"%d" % count])
        assert len(set(reply.split(b"\r\n")[2::2])) == count
    assert len({store.run([b"SRANDMEMBER", b"s"])[0] for _ in range(50)}) >= 3


@pytest.mark.parametrize("size", [3, 150, 1500])
def test_each_member_is_popped_once(size: int) -> None:
    store = Store()
    members = {b"%d" % number for number in range(size)}
    store.run([b"SADD", b"s", *members])
    popped = []
    for count in (b"", b"1", b"", b"20", b"1000", b"1000"):
        (reply,) = store.run([b"SPOP", b"s", count] if count else [b"SPOP", b"s"])
        popped += reply.split(b"\r\n")[2::2] if count else reply.split(b"\r\n")[1:-1]
    assert sorted(popped) == sorted(members)
    assert ROOT + b"0/s" not in store.view.records


def test_srandmember_handles_unevenly_distributed_members() -> None:
    store = Store()
    store.run([b"SADD", b"s", *[b"a%d" % number for number in range(2000)], b"z"])
    (reply,) = store.run([b"SRANDMEMBER", b"s", b"100"])
    assert len(set(reply.split(b"\r\n")[2::2])) == 100


def test_adding_an_existing_member_writes_nothing() -> None:
    store = Store()
    store.run([b"SADD", b"s", b"m"])
    revision = store.view.revision(ROOT + b"0/s")
    assert store.run([b"SADD", b"s", b"m"]) == [b":0\r\n"]
    assert store.view.revision(ROOT + b"0/s") == revision


def test_moving_the_last_member_publishes_events_in_order() -> None:
    store = Store()
    store.view.put(ROOT + SETTINGS, msgspec.msgpack.encode({"notify-keyspace-events": "EA"}))
    store.run([b"SADD", b"s", b"m"], [b"SMOVE", b"s", b"t", b"m"])
    events = [(channel.removeprefix(b"__keyevent@0__:"), name) for channel, name in store.messages]
    assert events == [(b"sadd", b"s"), (b"srem", b"s"), (b"del", b"s"), (b"sadd", b"t")]
