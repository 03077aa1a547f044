"""The change feed returns the same changes from memory and from stored history, starting at any cursor."""

from __future__ import annotations

from collections.abc import Iterator
from random import Random

import pytest
from msgspec import Raw

from kvstore.protocol import codec, model
from kvstore.protocol.model import Delete, Put, Txn
from kvstore.server.assembly import open_machine
from kvstore.state import feed
from kvstore.state.feed import Cursor, KeyChange, LargeRevision, cursor_revision, make_cursor
from kvstore.state.machine import DATA, Machine
from kvstore.state.storage import layout
from tests.kvstore.state.model import encode_entry
from tests.support.fakes.storage import MemoryDisk

NO_LIMIT = 10**9


@pytest.fixture
def machine() -> Machine:
    return open_machine(MemoryDisk().open, "state")


def apply(machine: Machine, *requests: model.Mutation) -> None:
    machine.apply(machine.applied_index + 1, 1, DATA, encode_entry(1000, requests))


def decode_event(event: bytes) -> model.Event:
    return codec.decode_events([Raw(event)])[0]


def recent_changes(
    machine: Machine, first_revision: int, max_changes: int = NO_LIMIT
) -> list[KeyChange | LargeRevision]:
    changes = machine.state.feed.recent_changes(first_revision, max_changes)
    assert changes is not None
    return changes


def to_events(
    machine: Machine, changes: Iterator[KeyChange] | list[KeyChange | LargeRevision]
) -> list[tuple[Cursor, bytes]]:
    """Return the cursor and encoded event, including the previous record, of each change."""
    events = []
    for change in changes:
        assert isinstance(change, KeyChange)
        events.append((change.place, machine.state.feed.event(change, True)))
    return events


def apply_random_batches(machine: Machine, rng: Random) -> None:
    """Apply batches over so few keys that most are changed several times per batch."""
    for _ in range(8):
        requests: list[model.Mutation] = []
        for _ in range(rng.randint(1, 5)):
            keys = sorted({b"%d" % rng.randrange(8) for _ in range(rng.randint(1, 4))})
            if rng.random() < 0.3:
                requests.append(Delete(keys[0], end=keys[-1]))
            else:
                requests.append(Txn((), tuple(Put(key, b"%f" % rng.random()) for key in keys)))
        apply(machine, *requests)


@pytest.mark.parametrize("seed", range(20))
def test_memory_and_history_agree_from_any_cursor(machine: Machine, monkeypatch: pytest.MonkeyPatch, seed: int) -> None:
    monkeypatch.setattr(feed, "_LARGE_BATCH_CHANGES", 3)
    apply_random_batches(machine, Random(seed))
    if machine.revision == 0:
        return
    everything = to_events(machine, recent_changes(machine, 1))
    cursors = [cursor for cursor, _ in everything]
    assert cursors == sorted(set(cursors))
    for index, cursor in enumerate(cursors):
        # The second read stops early, leaving a partly read batch for the next one.
        assert to_events(machine, machine.reader.read_changes(cursor)) == everything[index:]
        partial_read = machine.reader.read_changes(cursor)
        assert [next(partial_read).place for _ in cursors[index : index + 2]] == cursors[index : index + 2]
        revision = cursor_revision(cursor)
        if cursor == make_cursor(revision):
            assert to_events(machine, recent_changes(machine, revision)) == everything[index:]


@pytest.mark.parametrize("seed", range(20))
def test_large_revision_marker_replaces_its_changes(machine: Machine, seed: int) -> None:
    apply_random_batches(machine, Random(seed))
    everything = [change for change in recent_changes(machine, 1) if isinstance(change, KeyChange)]
    for max_changes in (1, 2, 3):
        index = 0
        for part in recent_changes(machine, 1, max_changes):
            if isinstance(part, LargeRevision):
                assert len(part.keys) > max_changes
                changes = everything[index : index + len(part.keys)]
                assert [change.key for change in changes] == part.keys
                assert {change.revision for change in changes} == {part.revision}
                assert changes[-1].after == make_cursor(part.revision + 1)
                index += len(part.keys)
            else:
                assert part == everything[index]
                index += 1
        assert index == len(everything)


def test_batch_of_small_requests_has_no_large_revision(machine: Machine) -> None:
    apply(machine, *(Put(b"%d" % number, b"") for number in range(100)))
    assert len(recent_changes(machine, 1, 1)) == 100
    assert len(recent_changes(machine, 99, 1)) == 2


def test_batch_read_in_parts_is_decoded_once(machine: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each key changes twice, so that the previous record comes from the same batch."""
    keys = [b"%04d" % number for number in range(1000)]
    apply(machine, Txn((), tuple(Put(key, key) for key in keys)), Delete(b"", end=b""))
    decode_count = 0
    decode = layout.decode_batch_record

    def counting_decode(encoded: bytes) -> layout.BatchRecord:
        nonlocal decode_count
        decode_count += 1
        return decode(encoded)

    monkeypatch.setattr(layout, "decode_batch_record", counting_decode)
    cursor = make_cursor(1)
    seen = []
    for _ in range(len(keys) // 5):
        changes = machine.reader.read_changes(cursor)
        for _ in range(10):
            change = next(changes)
            seen.append((change.revision, change.key))
            event = decode_event(machine.state.feed.event(change, True))
            assert (event.prev and event.prev.value) == (None if change.revision == 1 else change.key)
            cursor = change.after
    assert seen == [(revision, key) for revision in (1, 2) for key in keys]
    assert cursor == make_cursor(3)
    assert decode_count == 1


def test_cache_of_partly_read_batches_is_bounded(
    request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(feed, "_BATCH_CACHE_BYTES", 12_000)
    machine: Machine = request.getfixturevalue("machine")
    keys = [b"%04d" % number for number in range(300)]
    for _ in range(10):
        apply(machine, Txn((), tuple(Put(key, b"") for key in keys)))
    for revision in range(1, 11):
        assert next(machine.reader.read_changes(make_cursor(revision, 5))).key == keys[5]
    cache = machine.state.feed._batch_cache
    assert 0 < sum(batch.size_bytes for batch in cache.values()) <= 12_000
    assert 10 in cache, "the newest batch must stay cached"
    for revision in range(1, 11):
        assert next(machine.reader.read_changes(make_cursor(revision, 299))).key == keys[299]
    assert len(list(machine.reader.read_changes(make_cursor(1)))) == 3000
    assert cache == {}, "fully read batches must be evicted"
