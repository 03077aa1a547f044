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


def decoded(event: bytes) -> model.Event:
    return codec.decode_events([Raw(event)])[0]


def fresh(machine: Machine, first: int, most: int = NO_LIMIT) -> list[KeyChange | LargeRevision]:
    changes = machine.recent_changes(first, most)
    assert changes is not None
    return changes


def told(
    machine: Machine, changes: Iterator[KeyChange] | list[KeyChange | LargeRevision]
) -> list[tuple[Cursor, bytes]]:
    """Return the cursor and encoded event, including the previous record, of each change."""
    found = []
    for changed in changes:
        assert isinstance(changed, KeyChange)
        found.append((changed.place, machine.event(changed, True)))
    return found


def random_batches(machine: Machine, rng: Random) -> None:
    """Apply batches over so few keys that most are changed several times per batch."""
    for _ in range(8):
        requests: list[model.Mutation] = []
        for _ in range(rng.randint(1, 5)):
            keys = sorted({b"%d" % rng.randrange(8) for _ in range(rng.randint(1, 4))})
            if rng.random() < 0.3:
                requests.append(Delete(keys[0], keys[-1]))
            else:
                requests.append(Txn((), tuple(Put(key, b"%f" % rng.random()) for key in keys)))
        apply(machine, *requests)


@pytest.mark.parametrize("seed", range(20))
def test_memory_and_history_give_the_same_changes_from_any_place(
    machine: Machine, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    monkeypatch.setattr(feed, "_LARGE_BATCH_CHANGES", 3)
    random_batches(machine, Random(seed))
    if machine.revision == 0:
        return
    everything = told(machine, fresh(machine, 1))
    places = [place for place, _ in everything]
    assert places == sorted(set(places))
    for at, place in enumerate(places):
        # The second read stops early, leaving a partly read batch for the next one.
        assert told(machine, machine.read_changes(place)) == everything[at:]
        some = machine.read_changes(place)
        assert [next(some).place for _ in places[at : at + 2]] == places[at : at + 2]
        revision = cursor_revision(place)
        if place == make_cursor(revision):
            assert told(machine, fresh(machine, revision)) == everything[at:]


@pytest.mark.parametrize("seed", range(20))
def test_a_large_revision_takes_the_place_of_its_changes(machine: Machine, seed: int) -> None:
    random_batches(machine, Random(seed))
    everything = [changed for changed in fresh(machine, 1) if isinstance(changed, KeyChange)]
    for most in (1, 2, 3):
        at = 0
        for part in fresh(machine, 1, most):
            if isinstance(part, LargeRevision):
                assert len(part.keys) > most
                changes = everything[at : at + len(part.keys)]
                assert [changed.key for changed in changes] == part.keys
                assert {changed.revision for changed in changes} == {part.revision}
                assert changes[-1].after == make_cursor(part.revision + 1)
                at += len(part.keys)
            else:
                assert part == everything[at]
                at += 1
        assert at == len(everything)


def test_a_batch_of_many_requests_has_no_large_revision(machine: Machine) -> None:
    apply(machine, *(Put(b"%d" % number, b"") for number in range(100)))
    assert len(fresh(machine, 1, 1)) == 100
    assert len(fresh(machine, 99, 1)) == 2


def test_a_batch_that_is_read_in_parts_is_decoded_once(machine: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each key changes twice, so that the previous record comes from the same batch."""
    keys = [b"%04d" % number for number in range(1000)]
    apply(machine, Txn((), tuple(Put(key, key) for key in keys)), Delete(b"", b""))
    decodings = 0
    decode = layout.decode_batch_record

    def counted(encoded: bytes) -> layout.BatchRecord:
        nonlocal decodings
        decodings += 1
        return decode(encoded)

    monkeypatch.setattr(layout, "decode_batch_record", counted)
    place = make_cursor(1)
    found = []
    for _ in range(len(keys) // 5):
        changes = machine.read_changes(place)
        for _ in range(10):
            changed = next(changes)
            found.append((changed.revision, changed.key))
            event = decoded(machine.event(changed, True))
            assert (event.prev and event.prev.value) == (None if changed.revision == 1 else changed.key)
            place = changed.after
    assert found == [(revision, key) for revision in (1, 2) for key in keys]
    assert place == make_cursor(3)
    assert decodings == 1


def test_the_number_of_half_read_batches_is_bounded(
    request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(feed, "_BATCH_CACHE_BYTES", 12_000)
    machine: Machine = request.getfixturevalue("machine")
    keys = [b"%04d" % number for number in range(300)]
    for _ in range(10):
        apply(machine, Txn((), tuple(Put(key, b"") for key in keys)))
    for revision in range(1, 11):
        assert next(machine.read_changes(make_cursor(revision, 5))).key == keys[5]
    half_read = machine._feed._batch_cache
    assert 0 < sum(batch.size_bytes for batch in half_read.values()) <= 12_000
    assert 10 in half_read, "the newest batch must stay cached"
    for revision in range(1, 11):
        assert next(machine.read_changes(make_cursor(revision, 299))).key == keys[299]
    assert len(list(machine.read_changes(make_cursor(1)))) == 3000
    assert half_read == {}, "fully read batches must be evicted"
