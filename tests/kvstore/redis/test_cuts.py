"""Ranges of any size are removed immediately, and their records are swept later."""

from __future__ import annotations

from itertools import islice
from pathlib import Path
from random import Random

import pytest

from kvstore import work
from kvstore.protocol import model
from kvstore.redis.storage import counts, cuts, elements, stream_blocks, table
from kvstore.redis.storage.database import decode_record
from kvstore.redis.storage.table import LargeTable
from tests.kvstore.redis.cut_templates import TEMPLATES, WORDS
from tests.kvstore.redis.differential import random_commands, store_pair
from tests.kvstore.redis.fakes import ROOT, Store
from tests.kvstore.redis.node import Node, block, run_without_index
from tests.kvstore.redis.real_server import needs_redis
from tests.support.checkers.redis.redis_records import check_records


def sweep_all(store: Store) -> None:
    while store.run([b"_SWEEP"]) != [b":0\r\n"]:
        pass
    check_records(store.view.records, ROOT)


def run(store: Store, *commands: str) -> list[bytes]:
    return store.run(*[command.encode().split() for command in commands])


def part_count(store: Store, name: bytes) -> int:
    body = decode_record(store.view.records[ROOT + b"0/" + name]).body
    assert isinstance(body, LargeTable)
    return 0 if body.parts is None else len(body.parts.starts)


STEPS = 800


@needs_redis
@pytest.mark.usefixtures("small_limits")
@pytest.mark.parametrize("kind", TEMPLATES)
def test_random_commands_match_redis_and_leave_no_garbage(kind: str, tmp_path: Path) -> None:
    rng = Random(kind)
    last_id = 40
    peak_parts = 0
    with store_pair(tmp_path) as stores:
        for args in islice(random_commands(rng, TEMPLATES[kind], WORDS), STEPS):
            last_id += b"next" in args
            ids = {b"next": lambda newest=last_id: newest, b"id": lambda newest=last_id: newest - rng.randrange(40)}
            stores.run(*[b"%d-0" % ids[word]() if word in ids else word for word in args])
            if rng.random() < 0.2:
                stores.ours.run([b"_SWEEP"])
                stores.compare([b"k"])
            if ROOT + b"0/k" in stores.ours.view.records:
                peak_parts = max(peak_parts, part_count(stores.ours, b"k"))
        sweep_all(stores.ours)
        stores.compare([b"k", b"copy"])
    assert peak_parts >= 3


@pytest.mark.usefixtures("small_limits")
def test_removed_members_are_not_scanned_or_chosen() -> None:
    store = Store()
    prefix = "x" * 5000
    run(store, "ZADD z " + " ".join(f"{n} {prefix}{n}" for n in range(20)))
    run(store, "ZREMRANGEBYSCORE z 0 18", f"ZADD z 3 {prefix}3")
    for command in ("ZSCAN z 0 COUNT 100", "ZRANDMEMBER z 5", "ZRANGEBYLEX z - +"):
        assert run(store, command)[0].count(prefix.encode()) == 2
    sweep_all(store)
    assert run(store, f"ZSCORE z {prefix}3", "ZCARD z") == [b",3\r\n", b":2\r\n"]


@pytest.mark.usefixtures("small_limits")
def test_repeated_range_removal_does_not_fragment_a_key(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cuts, "PARTS_SOFT_MAX", 8)
    store = Store()
    for step in range(60):
        run(store, *[f"ZADD {key} {10 * step + n} {step}.{n}" for key in ("front", "middle") for n in range(10)])
        run(store, f"ZREMRANGEBYSCORE front 0 {10 * step}", f"ZREMRANGEBYSCORE middle {10 * step + 1} {10 * step + 8}")
        run(
            store, *[f"XADD s MAXLEN {20 if n else 5} * f v" for n in range(10)], "RPUSH l 1 2 3 4 5 6", "LTRIM l -3 -1"
        )
        sweep_all(store)
    assert max(part_count(store, name) for name in (b"front", b"middle", b"s", b"l")) < 16


SIZE = 3000
LIST_SETUP = [f"RPUSH k {n}" for n in range(SIZE)]
STREAM_SETUP = [f"XADD k {n + 1} f v" for n in range(SIZE)]
GROUP_SETUP = [
    *STREAM_SETUP,
    "XGROUP CREATE k g 0",
    *["XREADGROUP GROUP g a COUNT 100 STREAMS k >"] * 29,
    "XREADGROUP GROUP g b STREAMS k >",
]


@pytest.mark.parametrize(
    ("setup", "removal", "reply", "read", "expected"),
    [
        (LIST_SETUP, "LTRIM k 1500 -1", "+OK", "LINDEX k 0", "1500"),
        ([*LIST_SETUP, "LREM k 1 7"], "LTRIM k 1500 -1", "+OK", "LINDEX k 0", "1501"),
        ([f"ZADD k {n} {n}" for n in range(SIZE)], "ZREMRANGEBYSCORE k 700 2199", ":1500", "ZRANGE k 700 700", "2200"),
        ([f"ZADD k 0 {n:04}" for n in range(SIZE)], "ZREMRANGEBYLEX k - (1500", ":1500", "ZRANGE k 0 0", "1500"),
        (STREAM_SETUP, "XTRIM k MINID 1501", ":1500", "XRANGE k - + COUNT 1", "1501-0"),
        (GROUP_SETUP, "XGROUP DELCONSUMER k g a", ":2900", "XPENDING k g", "2901-0"),
        (GROUP_SETUP, "XGROUP DESTROY k g", ":1", "XINFO GROUPS k", "*0"),
    ],
    ids=["list", "gap", "scores", "names", "stream", "consumer", "group"],
)  # fmt: skip
def test_removal_and_later_read_do_not_scan_all_records(
    setup: list[str], removal: str, reply: str, read: str, expected: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(table, "EAGER_DELETE_MAX", 100)
    monkeypatch.setattr(elements, "UNINDEXED_LENGTH_MAX", 100)
    monkeypatch.setattr(stream_blocks, "ENTRIES_MAX", 100)
    node = Node()
    node.run(block(*setup[:-1]), block(setup[-1]))
    with monkeypatch.context() as limits:
        limits.setattr(model, "SCANNED_MAX", 1000)
        limits.setattr(model, "REPLACED_MAX", 1000)
        assert node.run(block(removal)) == [reply.encode() + b"\r\n"]
        assert expected.encode() in node.run_read(block(read))[0].split(b"\r\n")
    before = node.run_read(block(read))
    assert node.run(block("_SWEEP")) != [b":0\r\n"]
    assert node.run_read(block(read)) == before


def test_large_linked_records_do_not_stop_the_sweep(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each pending entry contains its consumer's name. A sweep step that exceeded the limit would fail forever."""
    monkeypatch.setattr(table, "EAGER_DELETE_MAX", 10)
    node = Node()
    name = "c" * 100_000
    node.run(block(*STREAM_SETUP[:30], "XGROUP CREATE k g 0", f"XREADGROUP GROUP g {name} STREAMS k >"))
    assert node.run(block(f"XGROUP DELCONSUMER k g {name}")) == [b":30\r\n"]
    monkeypatch.setattr(model, "REPLACED_BYTES_MAX", 2_000_000)
    assert [node.run(block("_SWEEP"))[0][:1] for _ in range(3)] == [b":"] * 3
    assert node.run(block("_SWEEP")) == [b":0\r\n"]


@pytest.mark.parametrize("is_changed", [False, True], ids=["no index", "half an index"])
def test_large_range_can_be_removed_from_an_unindexed_set(is_changed: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(table, "EAGER_DELETE_MAX", 10)
    monkeypatch.setattr(counts, "_INITIAL_SPLIT_BUDGET", 300)
    node = Node()
    setup = block("ZADD k " + " ".join(f"{n} {n}" for n in range(SIZE)))
    run_without_index(node, setup)
    node.run(block("ZINCRBY k 0.5 0" if is_changed else "PING"))
    monkeypatch.setattr(work, "WORK_US_MAX", SIZE)
    assert node.run(block(f"ZREMRANGEBYSCORE k 5 {SIZE - 6}", "ZRANK k 2999")) == [b":2990\r\n:9\r\n"]


@pytest.mark.usefixtures("small_limits")
def test_request_can_drop_index_nodes_that_it_created(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(elements, "UNINDEXED_LENGTH_MAX", 10)
    store = Store()
    run(store, "RPUSH l first " + "x " * 300 + "last")
    assert run(store, "LREM l 0 x", "LINDEX l 1") == [b":300\r\n", b"$4\r\nlast\r\n"]
    sweep_all(store)
