from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from random import Random

import pytest

from kvstore.redis.arguments import registry
from tests.kvstore.redis.differential import assert_same_events, store_pair
from tests.kvstore.redis.fakes import ROOT, FakeView, Store
from tests.kvstore.redis.real_server import needs_redis

KEYS = (b"a", b"b", b"c")
# All scores in this key are 0, because lexicographic ranges are defined only for equal scores.
LEX_KEY = b"even"
MEMBERS = (b"m", b"n", b"7", b"-", b"", b"12", b"70", b"x" * 70, b"x" * 300, b"y" * 300)
# For each kind of argument: common values, then invalid or unusual ones.
KINDS = {
    "k": (KEYS, (b"none", b"text")),
    "r": ((*KEYS, LEX_KEY, b"plain"), (b"none", b"text")),
    "=": ((LEX_KEY,), (b"text",)),
    "m": (MEMBERS, (b"none",)),
    "v": (
        (b"0", b"1", b"1.0", b"-1", b"2", b"0.1", b"0.2", b"0.7", b"-5e3", b"1e-7", b"1e16", b"12345678.12345678"),
        (b"+3", b"inf", b"-Infinity", b"nan", b"1e999", b"", b" 1", b"1_0", b"x"),
    ),
    "i": (
        (b"0", b"0", b"1", b"2", b"-1", b"-1", b"-2", b"-3", b"50", b"-60", b"200", b"-200"),
        (b"x", b"9223372036854775807", b"-9223372036854775808"),
    ),
    "s": (
        (b"-inf", b"-inf", b"+inf", b"inf", b"0", b"(0", b"1", b"(1", b"5", b"0.1", b"(0.7", b"-1", b"(100", b"150"),
        (b"-1e999", b"", b"(", b" 1", b"nan", b"((1", b"1 "),
    ),
    "l": ((b"-", b"+", b"[m", b"(m", b"[", b"(", b"[12", b"(70", b"[x"), (b"m", b"", b"--")),
    "2": ((b"2",), (b"1", b"3", b"0", b"x")),
    "3": ((b"3",), (b"1", b"2", b"4")),
    "t": ((b"0", b"0.5", b"-0.0001"), (b"-1", b"x", b"", b"inf", b"1e17")),
    "e": ((b"min", b"MAX"), (b"x",)),
    "z": ((b"0",), (b"x",)),
}
COMMANDS = {
    "ZADD": "kvmvm", "ZINCRBY": "kvm", "ZREM": "kmm", "ZSCORE": "rm", "ZMSCORE": "rmm", "ZCARD": "r", "ZCOUNT": "rss",
    "ZLEXCOUNT": "=ll", "ZRANK": "rm", "ZREVRANK": "rm", "ZRANGE": "rii", "ZREVRANGE": "rii", "ZRANGEBYSCORE": "rss",
    "ZREVRANGEBYSCORE": "rss", "ZRANGEBYLEX": "=ll", "ZREVRANGEBYLEX": "=ll", "ZRANGESTORE": "krii",
    "ZREMRANGEBYRANK": "kii", "ZREMRANGEBYSCORE": "kss", "ZREMRANGEBYLEX": "=ll", "ZPOPMIN": "k", "ZPOPMAX": "k",
    "ZMPOP": "2kke", "BZPOPMIN": "kkt", "BZPOPMAX": "kkt", "BZMPOP": "t2kke", "ZUNION": "3rrr", "ZINTER": "3rrr",
    "ZDIFF": "2rr", "ZUNIONSTORE": "k3rrr", "ZINTERSTORE": "k3rrr", "ZDIFFSTORE": "k2rr", "ZINTERCARD": "2rr",
    "ZSCAN": "rz", "COPY": "kk",
}  # fmt: skip
LIMIT_OPTIONS = (b"LIMIT 0 1", b"limit 1 50", b"LIMIT 2 -1", b"LIMIT -1 2", b"LIMIT 1 x", b"LIMIT 1")
RANGE_OPTIONS = (*LIMIT_OPTIONS, b"WITHSCORES", b"withscores", b"WITHSCORES", b"NONE")
AGGREGATION_OPTIONS = (
    b"WEIGHTS 1 0.5 3",
    b"weights inf 1 -inf",
    b"WEIGHTS 1 1 x",
    b"AGGREGATE sum",
    b"AGGREGATE MIN",
    b"aggregate MAX",
)
OPTIONS = {
    "ZADD": (b"NX", b"XX", b"gt", b"LT", b"CH", b"ch", b"INCR"),
    "ZRANGE": (*RANGE_OPTIONS, b"REV", b"rev"),
    "ZRANGESTORE": (*LIMIT_OPTIONS, b"REV", b"rev"),
    **dict.fromkeys(("ZREVRANGE", "ZRANGEBYSCORE", "ZREVRANGEBYSCORE"), RANGE_OPTIONS),
    **dict.fromkeys(("ZRANGEBYLEX", "ZREVRANGEBYLEX"), LIMIT_OPTIONS),
    **dict.fromkeys(("ZUNION", "ZINTER"), (*AGGREGATION_OPTIONS, b"WITHSCORES", b"withscores")),
    **dict.fromkeys(("ZUNIONSTORE", "ZINTERSTORE"), (*AGGREGATION_OPTIONS, b"WITHSCORES")),
    **dict.fromkeys(("ZDIFF", "ZDIFFSTORE"), (b"WITHSCORES", b"WEIGHTS 1 1")),
    **dict.fromkeys(("ZMPOP", "BZMPOP"), (b"COUNT 1", b"count 2", b"COUNT 60", b"COUNT 0", b"COUNT")),
    **dict.fromkeys(("ZPOPMIN", "ZPOPMAX"), (b"0", b"1", b"2", b"60", b"-1", b"x")),
    "ZINTERCARD": (b"LIMIT 0", b"limit 1", b"LIMIT 60", b"LIMIT -1", b"LIMIT x", b"LIMIT"),
    "ZSCAN": (b"MATCH *", b"MATCH [m-n]", b"COUNT 0", b"TYPE zset", b"NONE"),
}


def random_command(rng: Random) -> list[bytes]:
    def argument(kind: str) -> bytes:
        return rng.choice(KINDS[kind][rng.random() < 0.04])

    name = rng.choice([*COMMANDS, *["ZADD"] * 5])
    args = [argument(kind) for kind in COMMANDS[name]]
    options = rng.choices(OPTIONS.get(name, (b"",)), k=rng.choice((0, 0, 1, 1, 2)))
    if name == "ZADD":
        if rng.random() < 0.5:
            members = [b"%d" % number for number in range(rng.randrange(150))]
            args[1:] = [part for number in members for part in (number[-1:], number)]
        elif b"INCR" in options:
            args = args[:3]
        args[1:1] = options
        options = []
    elif name in ("ZRANGE", "ZRANGESTORE") and rng.random() < 0.7:
        kind, by = rng.choice((("s", b"BYSCORE"), ("l", b"bylex")))
        args[-2:] = [argument(kind), argument(kind), by]
        args[-4] = LEX_KEY if kind == "l" else args[-4]
    args += b" ".join(options).split()
    if name == "ZSCAN":  # use a single page, because page boundaries differ from Redis's
        args += [b"COUNT", b"10000"]
    if rng.random() < 0.02 and name[0] != "B":
        args = args[:-1]
    return [name.encode(), *args]


@needs_redis
def test_random_commands_match_redis(tmp_path: Path) -> None:
    rng = Random(1)
    with store_pair(tmp_path) as stores, assert_same_events(stores, tmp_path):
        for _ in range(1_500):
            stores.run(b"SET", b"text", b"v")
            stores.run(b"SADD", b"plain", rng.choice(MEMBERS), b"%d" % rng.randrange(100))
            stores.run(b"ZADD", LEX_KEY, b"0", rng.choice(MEMBERS), b"0", b"%d" % rng.randrange(100))
            args = random_command(rng)
            stores.run(*args, may_wait=args[0][:1] == b"B", in_any_order=args[0] == b"ZSCAN")
            stores.compare([key for key in (*KEYS, LEX_KEY) if key in args])


class TombstoneCountingView(FakeView):
    """Counts the deleted records that scans skip over."""

    def __init__(self) -> None:
        super().__init__()
        self.deleted: list[bytes] = []
        self.skipped = 0

    def delete(self, key: bytes) -> None:
        super().delete(key)
        self.deleted.append(key)

    def scan(self, start: bytes, end: bytes, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        position = end if reverse else start
        for key, value in super().scan(start, end, reverse):
            self.skipped += sum(min(position, key) < other < max(position, key) for other in self.deleted)
            position = key
            yield key, value


@pytest.mark.parametrize("command", [b"ZPOPMIN", b"ZPOPMAX", b"ZREM"])
def test_queue_workload_scans_few_tombstones(command: bytes) -> None:
    store = Store()
    store.view = view = TombstoneCountingView()
    store.run([b"ZADD", b"z", *[part for number in range(300) for part in (b"%d" % (number % 7), b"%d" % number)]])
    for number in range(200):
        if command == b"ZREM":
            (reply,) = store.run([b"ZRANGEBYSCORE", b"z", b"-inf", b"9", b"LIMIT", b"0", b"1"])
            store.run([b"ZREM", b"z", reply.split(b"\r\n")[2]])
        else:
            store.run([command, b"z"])
        if number % 3 == 0:
            store.run([b"ZADD", b"z", b"-9" if command == b"ZPOPMAX" else b"9", b"later%d" % number])
    assert store.run([b"ZCARD", b"z"]) == [b":167\r\n"]
    assert view.skipped < 20


def test_long_members_with_a_common_prefix_stay_distinct() -> None:
    store = Store()
    members = [b"x" * 4000 + b"%d" % number for number in range(100)]
    store.run([b"ZADD", b"z", *[part for member in members for part in (b"1", member)]])
    assert store.run([b"ZRANK", b"z", b"y"], [b"ZCOUNT", b"z", b"(0", b"1"]) == [b"_\r\n", b":100\r\n"]
    popped = [store.run([b"ZPOPMIN", b"z"])[0].split(b"\r\n")[2] for _ in members]
    assert sorted(popped) == sorted(members)
    assert ROOT + b"0/z" not in store.view.records


@pytest.mark.parametrize("size", [3, 100, 1500])
def test_zrandmember_and_zscan_return_distinct_members(size: int) -> None:
    store = Store()
    store.run([b"ZADD", b"z", *[part for number in range(size) for part in (b"%d" % -number, b"%d" % number)]])
    for count in (1, 2, size // 3, size):
        (reply,) = store.run([b"ZRANDMEMBER", b"z", b"%d" % count, b"WITHSCORES"])
        parts = reply.split(b"\r\n")[1:-1]
        assert len(set(parts[2::4])) == count
        assert all(float(score[1:]) == -int(member) for member, score in zip(parts[2::4], parts[3::4], strict=True))
    members: list[bytes] = []
    cursor = b"0"
    while not members or cursor != b"0":
        (reply,) = store.run([b"ZSCAN", b"z", cursor, b"COUNT", b"100"])
        _, _, cursor, _, *parts = reply.split(b"\r\n")
        members += parts[1::4]
    assert sorted(members) == sorted(b"%d" % number for number in range(size))


def test_setting_the_same_score_writes_nothing() -> None:
    store = Store()
    store.run([b"ZADD", b"z", b"0", b"m"])
    revision = store.view.revision(ROOT + b"0/z")
    assert store.run([b"ZADD", b"z", b"CH", b"-0", b"m"], [b"ZINCRBY", b"z", b"0", b"m"]) == [b":0\r\n", b",0\r\n"]
    assert store.view.revision(ROOT + b"0/z") == revision


def test_blocking_commands_parse_their_timeout() -> None:
    for args in ([b"BZPOPMIN", b"z", b"1.5"], [b"BZPOPMAX", b"z", b"1.5"], [b"BZMPOP", b"1.5", b"1", b"z", b"MIN"]):
        parse_timeout = registry.COMMANDS[args[0]].timeout_parser
        assert parse_timeout is not None
        assert parse_timeout(args) == 1.5
