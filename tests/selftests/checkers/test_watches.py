from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any, cast

import pytest

from kvstore import Client, Refused
from kvstore.protocol.model import Event, PutResult, Record
from tests.support.checkers.history import Entry, History
from tests.support.checkers.scenario import failed, ok, unknown
from tests.support.checkers.verdict import Inconsistent
from tests.support.checkers.watches import Change, Segment, check_watches
from tests.support.workloads import watches as workload

pytestmark = pytest.mark.slow


def put(revision: int, key: bytes, value: bytes, before: bytes | None = None) -> Event:
    prev = None if before is None else Record(key, before, 1, 1, 1)
    return Event(key, revision, Record(key, value, revision, revision, 1), prev)


def delete(revision: int, key: bytes, before: bytes | None = None) -> Event:
    return Event(key, revision, None, None if before is None else Record(key, before, 1, 1, 1))


def ok_change(revision: int, writes: dict[bytes, bytes | None], *noop_deletes: bytes) -> Entry:
    operation = Change({**writes, **dict.fromkeys(noop_deletes)})
    return ok(revision, revision, operation, writes, revision=revision, changed=True)


CHANGES = [
    ok_change(1, {b"a": b"1"}),
    ok_change(2, {b"a": b"2", b"b": b"3"}),
    unknown(3, Change({b"a": b"4"})),
    ok_change(5, {b"a": None}, b"c"),
    failed(6, 7, Change({b"b": b"5"})),
]
FIRST, SECOND = (put(1, b"a", b"1"),), (put(2, b"a", b"2", b"1"), put(2, b"b", b"3"))
THIRD, FOURTH = (put(4, b"a", b"4", b"2"),), (delete(5, b"a", b"4"),)


def segment(*revisions: tuple[Event, ...], first: int = 1, to: int = 6) -> Segment:
    return Segment("w", first, to, list(revisions))


def assert_violates(rule: str, *segments: Segment) -> None:
    with pytest.raises(Inconsistent) as caught:
        check_watches(CHANGES, segments)
    assert caught.value.rule == rule, caught.value


def test_valid_watch_histories_pass() -> None:
    check_watches(CHANGES, [segment(FIRST, SECOND, THIRD, FOURTH)])
    check_watches(CHANGES, [segment(SECOND, first=2, to=4), segment(FIRST, SECOND, THIRD, FOURTH), segment(first=6)])
    # A change with an unknown outcome need not have happened.
    check_watches(CHANGES, [segment(FIRST, SECOND, (delete(5, b"a", b"2"),))])


def test_detects_missed_events() -> None:
    assert_violates("watch_misses", segment(SECOND, THIRD, FOURTH))
    assert_violates("watch_misses", segment(FIRST, SECOND[:1], THIRD, FOURTH))
    assert_violates("watch_misses", segment(FIRST, SECOND, THIRD))
    check_watches(CHANGES, [segment(SECOND, THIRD, FOURTH, first=2)])


def test_detects_reordered_and_duplicate_events() -> None:
    assert_violates("watch_order", segment(SECOND, FIRST))
    assert_violates("watch_order", segment(FIRST, SECOND, SECOND))
    assert_violates("watch_order", segment(FIRST, (*SECOND, SECOND[1])))
    assert_violates("watch_order", segment(FIRST, (SECOND[0], THIRD[0])))
    assert_violates("watch_order", segment(FIRST, SECOND, first=2))
    assert_violates("watch_order", segment(FIRST, SECOND, to=2))


def test_detects_phantom_events() -> None:
    assert_violates("watch_invents", segment(FIRST, SECOND, (put(4, b"a", b"9", b"2"),), (delete(5, b"a", b"9"),)))
    assert_violates("watch_invents", segment(FIRST, SECOND, THIRD, FOURTH, (put(6, b"b", b"5", b"3"),), to=7))
    assert_violates("watch_invents", segment(FIRST, SECOND, THIRD, FOURTH, (delete(6, b"b", b"3"),), to=7))
    assert_violates("watch_invents", segment(FIRST, SECOND, (put(3, b"a", b"1", b"2"),), (delete(5, b"a", b"1"),)))


def test_detects_wrong_previous_record() -> None:
    assert_violates("watch_prev", segment(FIRST, (put(2, b"a", b"2", b"0"), SECOND[1])))
    assert_violates("watch_prev", segment(FIRST, SECOND, THIRD, (delete(5, b"a"),)))


def test_detects_watchers_that_disagree() -> None:
    other = segment(FIRST, SECOND, (put(3, b"a", b"4", b"2"),), to=5)
    assert_violates("watches_disagree", segment(FIRST, SECOND, THIRD, FOURTH), other)
    assert_violates("watches_disagree", segment(FIRST, SECOND, to=5), other)
    check_watches(CHANGES, [segment(FIRST, SECOND, to=3), other])


class FakeWatches:
    """A client whose watches either fail with `error` or never deliver an event."""

    next_revision = 1

    def __init__(self, error: Refused | None) -> None:
        self.error = error

    def watch(self, **_arguments: Any) -> FakeWatches:
        return self

    async def standing(self) -> None:
        if self.error is not None:
            raise self.error

    async def revisions(self) -> AsyncIterator[tuple[Event, ...]]:
        await asyncio.Event().wait()
        yield ()

    async def close(self) -> None: ...

    async def put(self, *_arguments: Any, **_options: Any) -> PutResult:
        return PutResult(revision=5)


@pytest.mark.parametrize(
    ("error", "rule"),
    [(None, "watch_stalls"), (Refused("Junk was sent", code="bad_request"), "watch_refused")],
)
@pytest.mark.idle_clock
async def test_detects_stalled_or_rejected_watch(
    error: Refused | None, rule: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(workload, "CATCH_UP_TIMEOUT_S", 0.01)
    kv = cast(Client, FakeWatches(error))
    watches = workload.WatchWorkload(History(asyncio.get_running_loop().time), timeout_s=1.0)
    await watches.set_up(kv)
    await watches.finish(kv)
    with pytest.raises(Inconsistent) as caught:
        watches.check()
    assert caught.value.rule == rule
