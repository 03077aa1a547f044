"""Ranges of any size are removed immediately, and their records are swept later."""

from __future__ import annotations

from itertools import islice
from pathlib import Path
from random import Random

import pytest

from kvstore import work
from kvstore.protocol import model
from kvstore.redis.commands import sorted_sets
from kvstore.redis.commands.streams import stream_groups
from kvstore.redis.internal import expiry
from kvstore.redis.storage import counts, cuts, elements, stream_blocks, table
from kvstore.redis.storage.database import decode_record
from kvstore.redis.storage.table import LargeTable
from tests.kvstore.redis.alike import random_commands, store_pair
from tests.kvstore.redis.fakes import ROOT, Store
from tests.kvstore.redis.real import needs_redis
from tests.kvstore.redis.test_counts import run_without_index
from tests.kvstore.redis.test_state import Node, block
from tests.support.checkers.redis.redis_records import check_records


@pytest.fixture
def small(monkeypatch: pytest.MonkeyPatch) -> None:
    """Lower the limits so that all tables are large, most ranges are deleted lazily, and sweeps take many steps."""
    for module, name, value in (
        (table, "SMALL_MEMBERS_MAX", 0),
        (table, "EAGER_DELETE_MAX", 1),
        (table, "_EAGER_DELETE_FACTOR_MAX", 2),
        (elements, "SAFE_DELETE_COUNT", 1),
        (elements, "UNINDEXED_LENGTH_MAX", 12),
        (sorted_sets, "SAFE_DELETE_COUNT", 1),
        (cuts, "PARTS_SOFT_MAX", 2),
        (counts, "BUCKET_NAMES", 2),
        (expiry, "_SWEEP_BATCH_MAX", 2),
        (expiry, "_RANGES_MAX", 2),
        (stream_blocks, "ENTRIES_MAX", 3),
        (stream_groups, "_ORPHANS_MAX", 2),
    ):
        monkeypatch.setattr(module, name, value)


def sweep_all(store: Store) -> None:
    while store.run([b"_SWEEP"]) != [b":0\r\n"]:
        pass
    check_records(store.view.records, ROOT)


def run(store: Store, *commands: str) -> list[bytes]:
    return store.run(*[command.encode().split() for command in commands])


def numbers(count: int) -> str:
    return "|".join(map(str, range(count)))


def parts_of(store: Store, name: bytes) -> int:
    body = decode_record(store.view.records[ROOT + b"0/" + name]).body
    assert isinstance(body, LargeTable)
    return 0 if body.parts is None else len(body.parts.starts)


STEPS = 800
WORDS = {
    "key": "k|k|k|k|k|copy",
    "n": numbers(30),
    "few": "1|2|3|5",
    "index": "0|1|2|3|5|8|13|-1|-2|-3|-5|-8|-13",
    "pairs": "n n n n n n n n n n n n",
    "zeros": "0 n 0 n 0 n 0 n 0 n 0 n",
    "lex": "-|+|[1|(15|[18|(2|[22|[25|(4|[7",
    "group": "g|h",
    "who": "a|b|c",
}
SORTED = [
    "ZREMRANGEBYRANK key index index", "ZREM key n n", "ZSCORE key n", "ZRANK key n", "ZCARD key", "ZPOPMIN key few",
    "ZPOPMAX key few", "ZREVRANGE key index index", "ZCOUNT key n n", "ZUNION 1 key WITHSCORES", "COPY k copy REPLACE",
]  # fmt: skip
FORMS = {
    "list": [
        *["LPUSH key pairs", "RPUSH key pairs", "LTRIM key few -3", "LTRIM key index index", "LPOP key few"],
        *["RPOP key few", "LPOP key", "RPOP key", "LINDEX key index", "LRANGE key index index", "LSET key index n"],
        *["LREM key 1 n", "LINSERT key BEFORE n n", "COPY k copy REPLACE"],
    ],
    "scores": [
        *SORTED,
        *["ZADD key pairs"] * 6,
        *["ZREMRANGEBYSCORE key n n", "ZREMRANGEBYSCORE key -inf few", "ZINCRBY key few n", "ZADD key NX n n"],
    ],
    "names": [
        *SORTED,
        *["ZADD key zeros"] * 6,
        *["ZREMRANGEBYLEX key lex lex", "ZRANGEBYLEX key lex lex", "ZLEXCOUNT key lex lex"],
    ],
    "stream": [
        *["XADD key next f v"] * 25,
        *["XADD key MAXLEN n next f v", "XTRIM key MAXLEN n", "XTRIM key MINID id", "XDEL key id id", "XLEN key"],
        *["XGROUP CREATE key group 0", "XREADGROUP GROUP group who COUNT few STREAMS key >"] * 4,
        *["XGROUP DESTROY key h", "XGROUP DELCONSUMER key group who", "XGROUP SETID key group id"],
        *["XACK key group id id", "XPENDING key group", "XCLAIM key group who 0 id id JUSTID"],
        "XAUTOCLAIM key group who 0 id COUNT few JUSTID",
        *["XREADGROUP GROUP group who STREAMS key 0", "XREVRANGE key + id COUNT few", "COPY k copy REPLACE"],
    ],
}  # fmt: skip


@needs_redis
@pytest.mark.usefixtures("small_limits")
@pytest.mark.parametrize("kind", FORMS)
def test_random_commands_reply_like_redis_and_leave_no_records(kind: str, tmp_path: Path) -> None:
    rng, last_id, most_parts = Random(kind), 40, 0
    with store_pair(tmp_path) as two:
        for args in islice(random_commands(rng, FORMS[kind], WORDS), STEPS):
            last_id += b"next" in args
            ids = {b"next": lambda at=last_id: at, b"id": lambda at=last_id: at - rng.randrange(40)}
            two.run(*[b"%d-0" % ids[word]() if word in ids else word for word in args])
            if rng.random() < 0.2:
                two.ours.run([b"_SWEEP"])
                two.compare([b"k"])
            if ROOT + b"0/k" in two.ours.view.records:
                most_parts = max(most_parts, parts_of(two.ours, b"k"))
        sweep_all(two.ours)
        two.compare([b"k", b"copy"])
    assert most_parts >= 3


@pytest.mark.usefixtures("small_limits")
def test_removed_members_are_not_scanned_or_chosen() -> None:
    store = Store()
    long = "x" * 5000
    run(store, "ZADD z " + " ".join(f"{n} {long}{n}" for n in range(20)))
    run(store, "ZREMRANGEBYSCORE z 0 18", f"ZADD z 3 {long}3")
    for command in ("ZSCAN z 0 COUNT 100", "ZRANDMEMBER z 5", "ZRANGEBYLEX z - +"):
        assert run(store, command)[0].count(long.encode()) == 2
    sweep_all(store)
    assert run(store, f"ZSCORE z {long}3", "ZCARD z") == [b",3\r\n", b":2\r\n"]


@pytest.mark.usefixtures("small_limits")
def test_a_key_that_is_cut_again_and_again_keeps_few_parts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cuts, "PARTS_SOFT_MAX", 8)
    store = Store()
    for turn in range(60):
        run(store, *[f"ZADD {key} {10 * turn + n} {turn}.{n}" for key in ("front", "middle") for n in range(10)])
        run(store, f"ZREMRANGEBYSCORE front 0 {10 * turn}", f"ZREMRANGEBYSCORE middle {10 * turn + 1} {10 * turn + 8}")
        run(
            store, *[f"XADD s MAXLEN {20 if n else 5} * f v" for n in range(10)], "RPUSH l 1 2 3 4 5 6", "LTRIM l -3 -1"
        )
        sweep_all(store)
    assert max(parts_of(store, name) for name in (b"front", b"middle", b"s", b"l")) < 16


SIZE = 3000
PUSHED = [f"RPUSH k {n}" for n in range(SIZE)]
ADDED = [f"XADD k {n + 1} f v" for n in range(SIZE)]
READ = [
    *ADDED,
    "XGROUP CREATE k g 0",
    *["XREADGROUP GROUP g a COUNT 100 STREAMS k >"] * 29,
    "XREADGROUP GROUP g b STREAMS k >",
]


@pytest.mark.parametrize(
    ("made", "removal", "reply", "read", "found"),
    [
        (PUSHED, "LTRIM k 1500 -1", "+OK", "LINDEX k 0", "1500"),
        ([*PUSHED, "LREM k 1 7"], "LTRIM k 1500 -1", "+OK", "LINDEX k 0", "1501"),
        ([f"ZADD k {n} {n}" for n in range(SIZE)], "ZREMRANGEBYSCORE k 700 2199", ":1500", "ZRANGE k 700 700", "2200"),
        ([f"ZADD k 0 {n:04}" for n in range(SIZE)], "ZREMRANGEBYLEX k - (1500", ":1500", "ZRANGE k 0 0", "1500"),
        (ADDED, "XTRIM k MINID 1501", ":1500", "XRANGE k - + COUNT 1", "1501-0"),
        (READ, "XGROUP DELCONSUMER k g a", ":2900", "XPENDING k g", "2901-0"),
        (READ, "XGROUP DESTROY k g", ":1", "XINFO GROUPS k", "*0"),
    ],
    ids=["list", "gap", "scores", "names", "stream", "consumer", "group"],
)  # fmt: skip
def test_neither_a_removal_nor_a_read_after_it_meets_all_records(
    made: list[str], removal: str, reply: str, read: str, found: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(table, "EAGER_DELETE_MAX", 100)
    monkeypatch.setattr(elements, "UNINDEXED_LENGTH_MAX", 100)
    monkeypatch.setattr(stream_blocks, "ENTRIES_MAX", 100)
    node = Node()
    node.run(block(*made[:-1]), block(made[-1]))
    with monkeypatch.context() as limits:
        limits.setattr(model, "SCANNED_MAX", 1000)
        limits.setattr(model, "REPLACED_MAX", 1000)
        assert node.run(block(removal)) == [reply.encode() + b"\r\n"]
        assert found.encode() in node.look(block(read))[0].split(b"\r\n")
    before = node.look(block(read))
    assert node.run(block("_SWEEP")) != [b":0\r\n"]
    assert node.look(block(read)) == before


def test_large_linked_records_do_not_stop_the_sweep(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each pending entry contains its consumer's name. A sweep step that exceeded the limit would fail forever."""
    monkeypatch.setattr(table, "EAGER_DELETE_MAX", 10)
    node, name = Node(), "c" * 100_000
    node.run(block(*ADDED[:30], "XGROUP CREATE k g 0", f"XREADGROUP GROUP g {name} STREAMS k >"))
    assert node.run(block(f"XGROUP DELCONSUMER k g {name}")) == [b":30\r\n"]
    monkeypatch.setattr(model, "REPLACED_BYTES_MAX", 2_000_000)
    assert [node.run(block("_SWEEP"))[0][:1] for _ in range(3)] == [b":"] * 3
    assert node.run(block("_SWEEP")) == [b":0\r\n"]


@pytest.mark.parametrize("is_changed", [False, True], ids=["no index", "half an index"])
def test_an_old_set_of_any_size_can_be_cut_down(is_changed: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(table, "EAGER_DELETE_MAX", 10)
    monkeypatch.setattr(counts, "_FREE_NAMES", 300)
    node = Node()
    added = block("ZADD k " + " ".join(f"{n} {n}" for n in range(SIZE)))
    run_without_index(node, added)
    node.run(block("ZINCRBY k 0.5 0" if is_changed else "PING"))
    monkeypatch.setattr(work, "WORK_US_MAX", SIZE)
    assert node.run(block(f"ZREMRANGEBYSCORE k 5 {SIZE - 6}", "ZRANK k 2999")) == [b":2990\r\n:9\r\n"]


@pytest.mark.usefixtures("small_limits")
def test_a_request_may_drop_nodes_of_the_index_that_it_has_made(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(elements, "UNINDEXED_LENGTH_MAX", 10)
    store = Store()
    run(store, "RPUSH l first " + "x " * 300 + "last")
    assert run(store, "LREM l 0 x", "LINDEX l 1") == [b":300\r\n", b"$4\r\nlast\r\n"]
    sweep_all(store)
