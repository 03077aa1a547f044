from __future__ import annotations

from pathlib import Path
from random import Random

import pytest

from kvstore.redis.protocol.errors import CommandError
from kvstore.redis.run import find_command
from tests.kvstore.redis.differential import assert_same_events, store_pair
from tests.kvstore.redis.fakes import Store
from tests.kvstore.redis.real_server import needs_redis

KEYS = (b"a", b"b", b"c", b"none", b"text")
ELEMENTS = (b"x", b"y", b"z", b"7", b"", b"l" * 300)
NUMBERS = (
    b"0", b"1", b"-1", b"2", b"-2", b"3", b"-4", b"60", b"-70", b"200", b"-200", b"x", b"9223372036854775807",
    b"-9223372036854775808",
)  # fmt: skip
OPTIONS = (b"COUNT", b"count", b"RANK", b"rank", b"MAXLEN", b"0", b"1", b"2", b"-1", b"-2", b"100", b"x")
TIMEOUTS = (b"0", b"1", b"0.5", b"-1", b"-0.0001", b"x", b"", b" 1", b"inf", b"-inf", b"nan", b"1e400", b"1e17")
# Each letter stands for an argument drawn from `KINDS`.
COMMANDS = {
    "LPUSH": "kee", "RPUSH": "kee", "LPUSHX": "ke", "RPUSHX": "ke", "LPOP": "k", "RPOP": "k", "LLEN": "k",
    "LRANGE": "knn", "LINDEX": "kn", "LSET": "kne", "LINSERT": "kbee", "LREM": "kne", "LTRIM": "knn", "LPOS": "ke",
    "LMOVE": "kkss", "RPOPLPUSH": "kk", "LMPOP": "mkks", "BLPOP": "kkt", "BRPOP": "kkt", "BLMOVE": "kksst",
    "BRPOPLPUSH": "kkt", "BLMPOP": "tmkks", "DEL": "k", "RENAME": "kk", "COPY": "kk", "EXPIRE": "ku", "PERSIST": "k",
}  # fmt: skip
COMMANDS_WITH_OPTIONS = ("LPOP", "RPOP", "LPOS", "LMPOP", "BLMPOP")
KINDS = {
    "k": KEYS, "e": ELEMENTS, "n": NUMBERS, "t": TIMEOUTS, "m": (b"2", b"2", b"2", b"1", b"3", b"0", b"x"),
    "b": (b"BEFORE", b"after", b"x"), "s": (b"LEFT", b"left", b"RIGHT", b"right", b"x"), "u": (b"1000", b"-1"),
}  # fmt: skip


@needs_redis
def test_random_commands_match_redis(tmp_path: Path) -> None:
    rng = Random(1)
    with store_pair(tmp_path) as stores, assert_same_events(stores, tmp_path):
        for _ in range(1_500):
            name = rng.choice(list(COMMANDS))
            args = [rng.choice(KINDS[kind]) for kind in COMMANDS[name]]
            if name in COMMANDS_WITH_OPTIONS:
                args += rng.choices(OPTIONS, k=rng.choice((0, 0, 1, 2, 2, 4)))
            elif name in ("LPUSH", "RPUSH") and rng.random() < 0.2:
                args += rng.choices(ELEMENTS, k=150)
            if rng.random() < 0.03 and name[0] != "B":
                args = args[:-1]
            stores.run(b"SET", b"text", b"v")
            stores.run(name.encode(), *args, may_wait=name[0] == "B")
            stores.compare(KEYS)


def elements(store: Store, key: bytes) -> list[bytes]:
    (reply,) = store.run([b"LRANGE", key, b"0", b"-1"])
    return reply.split(b"\r\n")[2::2]


@pytest.mark.parametrize("side", [b"BEFORE", b"AFTER"])
@pytest.mark.parametrize("is_newest", [True, False], ids=["newest", "same"])
def test_repeated_insertion_at_one_position_keeps_order(side: bytes, is_newest: bool) -> None:
    """The pivot is either the most recently inserted element or a fixed one."""
    store = Store()
    expected = [b"%d" % number for number in range(200)]
    store.run([b"RPUSH", b"l", *expected])
    pivot = b"100"
    for number in range(200, 400):
        element = b"%d" % number
        store.run([b"LINSERT", b"l", side, pivot, element])
        expected.insert(expected.index(pivot) + (side == b"AFTER"), element)
        pivot = element if is_newest else pivot
    assert elements(store, b"l") == expected
    for index in (0, 99, 150, 299, 350, -1, -100, -250):
        assert store.run([b"LINDEX", b"l", b"%d" % index])[0].split(b"\r\n")[1] == expected[index]
    for step in range(200):
        assert store.run([b"RPOP" if step % 2 else b"LPOP", b"l"])[0].split(b"\r\n")[1] == expected.pop(-(step % 2))
    assert elements(store, b"l") == expected


def test_queue_operations_never_scan(monkeypatch: pytest.MonkeyPatch) -> None:
    store = Store()
    store.run([b"RPUSH", b"l", *[b"%d" % number for number in range(200)]])
    monkeypatch.setattr(store.view, "scan", None)
    for number in range(100):
        assert store.run([b"LPOP", b"l"], [b"RPUSH", b"l", b"x"])[0].endswith(b"\r\n%d\r\n" % number)
    assert store.run([b"LMOVE", b"l", b"l", b"LEFT", b"RIGHT"]) == [b"$3\r\n100\r\n"]
    assert store.run([b"LPUSH", b"l", b"y"], [b"BRPOP", b"l", b"0"]) == [b":201\r\n", b"*2\r\n$1\r\nl\r\n$3\r\n100\r\n"]
    assert store.run([b"LINDEX", b"l", b"1"], [b"LINDEX", b"l", b"-1"]) == [b"$3\r\n101\r\n", b"$1\r\nx\r\n"]


def test_trimmed_list_keeps_its_ttl_and_becomes_small_again() -> None:
    store = Store()
    store.run([b"RPUSH", b"l", *[b"%d" % number for number in range(1000)]], [b"PEXPIRE", b"l", b"5000"])
    before = len(store.view.records)
    store.run([b"LTRIM", b"l", b"500", b"502"])
    assert elements(store, b"l") == [b"500", b"501", b"502"]
    assert store.run([b"PTTL", b"l"]) == [b":5000\r\n"]
    assert len(store.view.records) == before + 1  # the old members are left for `expiry.py` to collect


def test_blocking_commands_parse_their_timeout() -> None:
    for text, seconds in ((b"0", 0), (b"1.5", 1.5), (b"0.0001", 0.001), (b"-0.0001", 0)):
        for args in (
            [b"BLPOP", b"a", b"b", text], [b"BRPOP", b"a", text], [b"BRPOPLPUSH", b"a", b"b", text],
            [b"BLMOVE", b"a", b"b", b"LEFT", b"LEFT", text], [b"BLMPOP", text, b"1", b"a", b"LEFT"],
        ):  # fmt: skip
            parse_timeout = find_command(args).timeout_parser
            assert parse_timeout is not None
            assert parse_timeout(args) == seconds
            with pytest.raises(CommandError, match="ERR timeout is negative"):
                parse_timeout([b"-1" if argument == text else argument for argument in args])
