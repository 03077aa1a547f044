"""The count index gives the same results as a sorted list, without scanning the whole set."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from random import Random
from typing import Any
from unittest import mock

import msgspec
import pytest

from kvstore.protocol import model as limits
from kvstore.protocol.keys import KEY_BYTES_MAX
from kvstore.redis.protocol.errors import DAMAGED
from kvstore.redis.protocol.reply import encode
from kvstore.redis.storage import counts, elements, table
from kvstore.redis.storage.database import GARBAGE, INDEXED_KINDS, decode_record
from kvstore.redis.storage.table import NAME_BYTES_MAX, LargeTable
from tests.kvstore.redis.fakes import ROOT, FakeView, Store
from tests.kvstore.redis.test_state import Node, block
from tests.support.checkers.redis.redis_records import check_records


def words(*parts: bytes | str | int) -> list[bytes]:
    return [part if isinstance(part, bytes) else str(part).encode() for part in parts]


def zadd(members: dict[bytes, int], key: str = "z") -> list[bytes]:
    return words("ZADD", key, *[part for member, score in members.items() for part in (score, member)])


def run_without_index(store: Store | Node, *commands: Any) -> None:
    """Run commands without building a count index, like some sets in data directories from 1.0.0."""
    with mock.patch.dict(INDEXED_KINDS, clear=True):
        store.run(*commands)


def top_of(store: Store, key: bytes = b"z") -> counts.IndexHeader | None:
    body = decode_record(store.view.records[ROOT + b"0/" + key]).body
    assert isinstance(body, LargeTable)
    return body.counts


def sweep_and_check(store: Store) -> None:
    while any(key.startswith(ROOT + GARBAGE) for key in store.view.records):
        store.run([b"_SWEEP"])
    check_records(store.view.records, ROOT)


@pytest.fixture
def small_nodes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(counts, "BUCKET_NAMES", 2)
    monkeypatch.setattr(counts, "CHILDREN_MAX", 4)
    monkeypatch.setattr(counts, "_FREE_NAMES", 8)
    monkeypatch.setattr(table, "SMALL_MEMBERS_MAX", 4)


def questions(rng: Random, model: dict[bytes, int]) -> list[tuple[list[bytes], bytes]]:
    """Return random rank queries with their expected replies."""
    order = sorted(model, key=lambda member: (model[member], member))
    if not order:
        return [(words("ZCARD", "z"), encode(0))]
    at, other, size = rng.randrange(len(order)), rng.choice(order), rng.randint(1, 9)
    low, high = model[other] - rng.randint(0, 300), model[other] + rng.randint(-2, 300)
    scored = [member for member in order if low <= model[member] <= high]
    named = sorted(member for member in order if member > other)
    skipped = rng.randrange(30)
    page = slice(skipped, skipped + size)
    asked = [
        (words("ZRANK", "z", order[at]), at),
        (words("ZREVRANK", "z", order[at]), len(order) - 1 - at),
        (words("ZRANGE", "z", at, at + size), order[at : at + size + 1]),
        (words("ZREVRANGE", "z", at, at + size), order[::-1][at : at + size + 1]),
        (words("ZCOUNT", "z", low, high), len(scored)),
        (words("ZRANGEBYSCORE", "z", low, high, "LIMIT", skipped, size), scored[page]),
        (words("ZREVRANGEBYSCORE", "z", high, low, "LIMIT", skipped, -1), scored[::-1][skipped:]),
        (words("ZLEXCOUNT", "z", b"(" + other, "+"), len(named)),
        (words("ZRANGEBYLEX", "z", b"(" + other, "+", "LIMIT", skipped, size), named[page]),
        (words("ZREVRANGEBYLEX", "z", "+", b"(" + other, "LIMIT", skipped, size), named[::-1][page]),
    ]
    return [(command, encode(reply)) for command, reply in asked]


def change(rng: Random, model: dict[bytes, int], start: bytes, highest: int) -> list[bytes]:
    """Apply a random change to the model, and return the equivalent command."""
    order = sorted(model, key=lambda member: (model[member], member))
    size, kind = rng.choice([1, 1, 3, 40]), rng.randrange(8) if model else 0
    if kind < 4:
        added = {start + b"%d" % rng.randrange(500): rng.randint(0, highest) for _ in range(size)}
        model.update(added)
        return zadd(added)
    at = rng.randrange(len(order))
    some = rng.sample(order, min(size, len(order)))
    command, gone = [
        (words("ZREM", "z", *some), some),
        (words("ZPOPMIN", "z", size), order[:size]),
        (words("ZPOPMAX", "z", size), order[-size:]),
        (words("ZREMRANGEBYRANK", "z", at, at + size - 1), order[at : at + size]),
    ][kind - 4]
    for member in gone:
        del model[member]
    return command


@pytest.mark.usefixtures("small_nodes")
@pytest.mark.parametrize(("start", "highest"), [(b"", 1000), (b"", 0), (b"x" * 600, 3), (b"x" * 40, 0)], ids=range(4))
def test_ranks_are_those_of_a_sorted_list(start: bytes, highest: int) -> None:
    rng, store = Random(len(start) + highest), Store()
    model = {start + b"%d" % number: rng.randint(0, highest) for number in range(200)}
    run_without_index(store, zadd(model))
    assert top_of(store) is None
    for _ in range(60):
        commands = [change(rng, model, start, highest) for _ in range(rng.randint(1, 3))]
        if rng.random() < 0.05:
            commands += [words("COPY", "z", "other"), words("RENAME", "other", "z")]
        asked = questions(rng, model)
        # Within the same request, the changes have not yet been applied to the index nodes.
        within = asked if rng.random() < 0.3 else []
        replies = store.run(*commands, *[command for command, _ in within])
        assert replies[len(commands) :] == [reply for _, reply in within]
        assert store.run(*[command for command, _ in asked]) == [reply for _, reply in asked]
        sweep_and_check(store)


@pytest.mark.usefixtures("small_nodes")
def test_members_whose_names_are_cut_have_ranks() -> None:
    store = Store()
    for number in range(40):
        store.run(zadd({b"x" * NAME_BYTES_MAX + b"%d" % number: 0}))
    for rank in range(40):
        member = store.run(words("ZRANGE", "z", rank, rank))[0].split(b"\r\n")[2]
        assert store.run(words("ZRANK", "z", member)) == [encode(rank)]
    sweep_and_check(store)


def work_us(store: Store, command: list[bytes]) -> int:
    before_us = store.view.work.done_us
    store.run(command)
    return store.view.work.done_us - before_us


class CountingView(FakeView):
    """Charges work for each scanned record, as a node does."""

    def scan(self, start: bytes, end: bytes, reverse: bool = False) -> Iterator[tuple[bytes, bytes]]:
        for record in super().scan(start, end, reverse):
            self.work.spend(3)
            yield record


def test_a_set_from_before_the_index_gets_it_in_steps() -> None:
    store, size = Store(), 9_000
    store.view = CountingView()
    run_without_index(store, zadd({b"%05d" % number: 0 for number in range(size)}))
    middle = b"%05d" % (size // 2)
    asked = [
        words("ZRANK", "z", middle),
        words("ZREVRANK", "z", middle),
        words("ZCOUNT", "z", 0, 0),
        words("ZLEXCOUNT", "z", b"[" + middle, "+"),
        words("ZREVRANGE", "z", size // 2, size // 2 + 9),
        words("ZRANGEBYSCORE", "z", 0, 0, "LIMIT", size // 2, 10),
        words("ZREVRANGEBYLEX", "z", "+", "-", "LIMIT", size // 2, 10),
    ]
    assert min(work_us(store, command) for command in asked) > size
    for number in range(5):
        assert work_us(store, zadd({b"0%d" % number: 0})) < 8_000
        # Commands that were cheap without the index stay cheap while it is being built.
        assert work_us(store, words("ZREVRANK", "z", b"%05d" % (size - 3))) < 700
        assert work_us(store, words("ZREVRANGEBYSCORE", "z", 0, 0, "LIMIT", 150, 1)) < 1_500
    assert max(work_us(store, command) for command in asked) < 1_500


def test_a_write_is_not_refused_for_the_buckets_that_it_fills(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "SCANNED_MAX", 2_400)
    node, keys = Node(), [f"z{number}" for number in range(25)]
    for key in keys:
        node.run(block(f"ZADD {key} " + " ".join(f"0 {number}" for number in range(100))))
        node.run(block(f"ZADD {key} " + " ".join(f"1 a{number}" for number in range(100))))
    assert node.run(block(*[f"ZADD {key} 2 b 2 c" for key in keys])) == [b":2\r\n" * len(keys)]
    assert node.look(block(f"ZRANK {keys[0]} c", f"ZRANK {keys[-1]} c")) == [b":201\r\n" * 2]


@pytest.mark.usefixtures("small_nodes")
@pytest.mark.parametrize("first_size", [3, 150])
def test_an_uneven_list_has_the_indexes_of_a_python_list(first_size: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(elements, "UNINDEXED_LENGTH_MAX", 10)
    monkeypatch.setattr(elements, "_COMPUTED_NAMES_MAX", 100)
    monkeypatch.setattr(table, "EAGER_DELETE_MAX", 8)
    rng, store, fresh = Random(first_size), Store(), (b"%d" % number for number in range(10_000))
    model = list(islice(fresh, first_size))
    store.run(words("RPUSH", "z", *model))
    for turn in range(150):
        at, new = rng.randrange(1, len(model) - 1), list(islice(fresh, rng.choice([1, 30])))
        left, right = (rng.choice([0, 1, len(model) // 4]) for _ in range(2))
        command, model = [
            (words("LINSERT", "z", "BEFORE", model[at], new[0]), [*model[:at], new[0], *model[at:]]),
            (words("RPUSH", "z", *new), model + new),
            (words("LPUSH", "z", *new), new[::-1] + model),
            (words("LSET", "z", at, new[0]), [*model[:at], new[0], *model[at + 1 :]]),
            (words("LREM", "z", 1, model[at]), model[:at] + model[at + 1 :]),
            (words("LTRIM", "z", left, -1 - right), model[left : len(model) - right]),
            (words("LPOP", "z"), model[1:]),
        ][rng.randrange(7 if len(model) > 20 else 4) if turn else 0]
        at = rng.randrange(len(model))
        asked = [words("LINDEX", "z", at), words("LRANGE", "z", at, at + 5)]
        assert store.run(command, *asked)[1:] == store.run(*asked) == [encode(model[at]), encode(model[at : at + 6])]
        sweep_and_check(store)
    assert top_of(store) is not None


def test_a_long_list_gets_its_whole_index_with_its_first_gap() -> None:
    store = Store()
    store.view = CountingView()
    store.run(words("RPUSH", "z", *range(10_000)))
    store.run(words("LREM", "z", 1, 0))
    assert top_of(store) is None
    store.run(words("LREM", "z", 1, 5))
    assert work_us(store, words("LINDEX", "z", 5_000)) < 700


def test_a_node_with_a_start_that_is_longer_than_any_name_is_damaged() -> None:
    node, key = Node(), ROOT + b"0/z"
    node.run(block("ZADD z " + " ".join(f"{number} m{number}" for number in range(300))))
    stored = decode_record(node.read(limits.Range(key)).records[0].value)
    assert isinstance(stored.body, LargeTable)
    assert stored.body.counts is not None
    stored.body.counts.root.starts[-1] = bytes(KEY_BYTES_MAX + 1)
    node.do(limits.Put(key, msgspec.msgpack.encode(stored)))
    assert DAMAGED.encode() in node.run(block("ZRANK z m0"))[0]
