"""The count index gives the same results as a sorted list, without scanning the whole set."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from random import Random

import msgspec
import pytest

from kvstore.protocol import model as limits
from kvstore.protocol.keys import KEY_BYTES_MAX
from kvstore.redis.protocol.errors import DAMAGED
from kvstore.redis.protocol.reply import encode
from kvstore.redis.storage import counts, elements, table
from kvstore.redis.storage.database import GARBAGE, decode_record
from kvstore.redis.storage.table import NAME_BYTES_MAX, LargeTable
from tests.kvstore.redis.fakes import ROOT, FakeView, Store
from tests.kvstore.redis.node import Node, block, run_without_index
from tests.support.checkers.redis.redis_records import check_records


def words(*parts: bytes | str | int) -> list[bytes]:
    return [part if isinstance(part, bytes) else str(part).encode() for part in parts]


def zadd(members: dict[bytes, int], key: str = "z") -> list[bytes]:
    return words("ZADD", key, *[part for member, score in members.items() for part in (score, member)])


def index_header(store: Store, key: bytes = b"z") -> counts.IndexHeader | None:
    body = decode_record(store.view.records[ROOT + b"0/" + key]).body
    assert isinstance(body, LargeTable)
    return body.counts


def sweep_and_check(store: Store) -> None:
    while any(key.startswith(ROOT + GARBAGE) for key in store.view.records):
        store.run([b"_SWEEP"])
    check_records(store.view.records, ROOT)


@pytest.fixture
def small_nodes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(counts, "BUCKET_SIZE", 2)
    monkeypatch.setattr(counts, "CHILDREN_MAX", 4)
    monkeypatch.setattr(counts, "_INITIAL_SPLIT_BUDGET", 8)
    monkeypatch.setattr(table, "SMALL_MEMBERS_MAX", 4)


def rank_queries(rng: Random, model: dict[bytes, int]) -> list[tuple[list[bytes], bytes]]:
    """Return random rank queries with their expected replies."""
    order = sorted(model, key=lambda member: (model[member], member))
    if not order:
        return [(words("ZCARD", "z"), encode(0))]
    rank = rng.randrange(len(order))
    pivot = rng.choice(order)
    size = rng.randint(1, 9)
    low = model[pivot] - rng.randint(0, 300)
    high = model[pivot] + rng.randint(-2, 300)
    by_score = [member for member in order if low <= model[member] <= high]
    by_name = sorted(member for member in order if member > pivot)
    skipped = rng.randrange(30)
    page = slice(skipped, skipped + size)
    queries = [
        (words("ZRANK", "z", order[rank]), rank),
        (words("ZREVRANK", "z", order[rank]), len(order) - 1 - rank),
        (words("ZRANGE", "z", rank, rank + size), order[rank : rank + size + 1]),
        (words("ZREVRANGE", "z", rank, rank + size), order[::-1][rank : rank + size + 1]),
        (words("ZCOUNT", "z", low, high), len(by_score)),
        (words("ZRANGEBYSCORE", "z", low, high, "LIMIT", skipped, size), by_score[page]),
        (words("ZREVRANGEBYSCORE", "z", high, low, "LIMIT", skipped, -1), by_score[::-1][skipped:]),
        (words("ZLEXCOUNT", "z", b"(" + pivot, "+"), len(by_name)),
        (words("ZRANGEBYLEX", "z", b"(" + pivot, "+", "LIMIT", skipped, size), by_name[page]),
        (words("ZREVRANGEBYLEX", "z", "+", b"(" + pivot, "LIMIT", skipped, size), by_name[::-1][page]),
    ]
    return [(command, encode(reply)) for command, reply in queries]


def mutate(rng: Random, model: dict[bytes, int], prefix: bytes, score_max: int) -> list[bytes]:
    """Apply a random change to the model, and return the equivalent command."""
    order = sorted(model, key=lambda member: (model[member], member))
    size = rng.choice([1, 1, 3, 40])
    kind = rng.randrange(8) if model else 0
    if kind < 4:
        added = {prefix + b"%d" % rng.randrange(500): rng.randint(0, score_max) for _ in range(size)}
        model.update(added)
        return zadd(added)
    rank = rng.randrange(len(order))
    sample = rng.sample(order, min(size, len(order)))
    command, removed = [
        (words("ZREM", "z", *sample), sample),
        (words("ZPOPMIN", "z", size), order[:size]),
        (words("ZPOPMAX", "z", size), order[-size:]),
        (words("ZREMRANGEBYRANK", "z", rank, rank + size - 1), order[rank : rank + size]),
    ][kind - 4]
    for member in removed:
        del model[member]
    return command


@pytest.mark.usefixtures("small_nodes")
@pytest.mark.parametrize(
    ("prefix", "score_max"), [(b"", 1000), (b"", 0), (b"x" * 600, 3), (b"x" * 40, 0)], ids=range(4)
)
def test_ranks_match_a_sorted_list(prefix: bytes, score_max: int) -> None:
    rng = Random(len(prefix) + score_max)
    store = Store()
    model = {prefix + b"%d" % number: rng.randint(0, score_max) for number in range(200)}
    run_without_index(store, zadd(model))
    assert index_header(store) is None
    for _ in range(60):
        commands = [mutate(rng, model, prefix, score_max) for _ in range(rng.randint(1, 3))]
        if rng.random() < 0.05:
            commands += [words("COPY", "z", "other"), words("RENAME", "other", "z")]
        queries = rank_queries(rng, model)
        # Within the same request, the changes have not yet been applied to the index nodes.
        inline_queries = queries if rng.random() < 0.3 else []
        replies = store.run(*commands, *[command for command, _ in inline_queries])
        assert replies[len(commands) :] == [reply for _, reply in inline_queries]
        assert store.run(*[command for command, _ in queries]) == [reply for _, reply in queries]
        sweep_and_check(store)


@pytest.mark.usefixtures("small_nodes")
def test_members_with_truncated_names_have_correct_ranks() -> None:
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


def test_unindexed_set_is_indexed_incrementally() -> None:
    store = Store()
    size = 9_000
    store.view = CountingView()
    run_without_index(store, zadd({b"%05d" % number: 0 for number in range(size)}))
    middle = b"%05d" % (size // 2)
    queries = [
        words("ZRANK", "z", middle),
        words("ZREVRANK", "z", middle),
        words("ZCOUNT", "z", 0, 0),
        words("ZLEXCOUNT", "z", b"[" + middle, "+"),
        words("ZREVRANGE", "z", size // 2, size // 2 + 9),
        words("ZRANGEBYSCORE", "z", 0, 0, "LIMIT", size // 2, 10),
        words("ZREVRANGEBYLEX", "z", "+", "-", "LIMIT", size // 2, 10),
    ]
    assert min(work_us(store, command) for command in queries) > size
    for number in range(5):
        assert work_us(store, zadd({b"0%d" % number: 0})) < 8_000
        # Commands that were cheap without the index stay cheap while it is being built.
        assert work_us(store, words("ZREVRANK", "z", b"%05d" % (size - 3))) < 700
        assert work_us(store, words("ZREVRANGEBYSCORE", "z", 0, 0, "LIMIT", 150, 1)) < 1_500
    assert max(work_us(store, command) for command in queries) < 1_500


def test_bucket_splits_do_not_cause_a_write_to_be_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "SCANNED_MAX", 2_400)
    node = Node()
    keys = [f"z{number}" for number in range(25)]
    for key in keys:
        node.run(block(f"ZADD {key} " + " ".join(f"0 {number}" for number in range(100))))
        node.run(block(f"ZADD {key} " + " ".join(f"1 a{number}" for number in range(100))))
    assert node.run(block(*[f"ZADD {key} 2 b 2 c" for key in keys])) == [b":2\r\n" * len(keys)]
    assert node.run_read(block(f"ZRANK {keys[0]} c", f"ZRANK {keys[-1]} c")) == [b":201\r\n" * 2]


@pytest.mark.usefixtures("small_nodes")
@pytest.mark.parametrize("first_size", [3, 150])
def test_list_with_gaps_is_indexed_like_a_python_list(first_size: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(elements, "UNINDEXED_LENGTH_MAX", 10)
    monkeypatch.setattr(elements, "_COMPUTED_NAMES_MAX", 100)
    monkeypatch.setattr(table, "EAGER_DELETE_MAX", 8)
    rng = Random(first_size)
    store = Store()
    values = (b"%d" % number for number in range(10_000))
    model = list(islice(values, first_size))
    store.run(words("RPUSH", "z", *model))
    for step in range(150):
        index, new = rng.randrange(1, len(model) - 1), list(islice(values, rng.choice([1, 30])))
        left, right = (rng.choice([0, 1, len(model) // 4]) for _ in range(2))
        command, model = [
            (words("LINSERT", "z", "BEFORE", model[index], new[0]), [*model[:index], new[0], *model[index:]]),
            (words("RPUSH", "z", *new), model + new),
            (words("LPUSH", "z", *new), new[::-1] + model),
            (words("LSET", "z", index, new[0]), [*model[:index], new[0], *model[index + 1 :]]),
            (words("LREM", "z", 1, model[index]), model[:index] + model[index + 1 :]),
            (words("LTRIM", "z", left, -1 - right), model[left : len(model) - right]),
            (words("LPOP", "z"), model[1:]),
        ][rng.randrange(7 if len(model) > 20 else 4) if step else 0]
        index = rng.randrange(len(model))
        queries = [words("LINDEX", "z", index), words("LRANGE", "z", index, index + 5)]
        assert (
            store.run(command, *queries)[1:]
            == store.run(*queries)
            == [encode(model[index]), encode(model[index : index + 6])]
        )
        sweep_and_check(store)
    assert index_header(store) is not None


def test_long_list_is_fully_indexed_on_its_first_gap() -> None:
    store = Store()
    store.view = CountingView()
    store.run(words("RPUSH", "z", *range(10_000)))
    store.run(words("LREM", "z", 1, 0))
    assert index_header(store) is None
    store.run(words("LREM", "z", 1, 5))
    assert work_us(store, words("LINDEX", "z", 5_000)) < 700


def test_index_node_with_oversized_start_is_reported_as_damaged() -> None:
    node = Node()
    key = ROOT + b"0/z"
    node.run(block("ZADD z " + " ".join(f"{number} m{number}" for number in range(300))))
    stored = decode_record(node.read(limits.Range(key)).records[0].value)
    assert isinstance(stored.body, LargeTable)
    assert stored.body.counts is not None
    stored.body.counts.root.starts[-1] = bytes(KEY_BYTES_MAX + 1)
    node.execute(limits.Put(key, msgspec.msgpack.encode(stored)))
    assert DAMAGED.encode() in node.run(block("ZRANK z m0"))[0]
