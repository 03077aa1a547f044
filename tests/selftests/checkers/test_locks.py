"""Tests for the lock checker, with an invalid history for each rule."""

from __future__ import annotations

import asyncio
from typing import Any, cast

import pytest

from kvstore import Client, Unavailable
from tests.support.checkers.history import Entry, History
from tests.support.checkers.locks import (
    Acquire,
    Evict,
    FencedWrite,
    Held,
    Observation,
    ReadLock,
    Release,
    Waiter,
    Write,
    check_lock,
)
from tests.support.checkers.scenario import failed, ok, unknown
from tests.support.checkers.verdict import Inconsistent
from tests.support.workloads import locks as workload

pytestmark = pytest.mark.slow


# In these tests, an event's number is also its time in seconds.
def timed(entry: Entry) -> Entry:
    entry.called_at_s, entry.returned_at_s = float(entry.called), float(entry.returned)
    return entry


def key(token: int) -> bytes:
    return b"k%015d" % token


def place(token: int) -> Waiter:
    return Waiter(key(token), token)


def acquired(called: int, token: int, valid_for_s: float = 9.9) -> Entry:
    return timed(ok(called, called + 1, Acquire("l", 10.0), Held(key(token), token, valid_for_s)))


def wrote(called: int, token: int, number: int, revision: int, before: Write | None, *queue: int) -> Entry:
    sight = Observation(tuple(map(place, queue)), before, True, 9.9)
    asked = FencedWrite("l", key(token), token, number)
    return timed(ok(called, called + 1, asked, sight, revision=revision, changed=True))


def refused(called: int, token: int, number: int, revision: int, before: Write | None, *queue: int) -> Entry:
    asked = FencedWrite("l", key(token), token, number)
    return timed(ok(called, called + 1, asked, Observation(tuple(map(place, queue)), before), revision=revision))


def looked(called: int, revision: int, before: Write | None, *queue: int) -> Entry:
    return timed(
        ok(called, called + 1, ReadLock("l"), Observation(tuple(map(place, queue)), before), revision=revision)
    )


def released(called: int, token: int, valid_for_s: float = 9.9) -> Entry:
    return timed(ok(called, called + 1, Release("l", token, valid_for_s)))


def doubtful(called: int, operation: Any) -> Entry:
    return timed(unknown(called, operation))


def bad(rule: str, *entries: Entry) -> None:
    with pytest.raises(Inconsistent) as caught:
        check_lock(sorted(entries, key=lambda entry: entry.called))
    assert caught.value.rule == rule, caught.value


FIRST = acquired(0, 5)
WRITTEN = wrote(2, 5, 1, 6, None, 5)
W1, W2 = Write(1, 5, 6), Write(2, 8, 9)


def test_a_valid_history() -> None:
    check_lock(
        [
            FIRST,
            WRITTEN,
            looked(4, 8, W1, 5, 8),
            released(6, 5),
            acquired(8, 8),
            refused(10, 5, 9, 8, W1, 8),
            wrote(12, 8, 2, 9, W1, 8),
            looked(14, 9, W2, 8),
        ]
    )
    # An unreleased lock passes to the next client when its lease expires, or slightly earlier because of clock drift.
    check_lock([FIRST, acquired(10, 8)])
    check_lock([FIRST, looked(20, 7, None)])
    # A write with an unknown outcome may or may not have taken effect.
    check_lock([FIRST, doubtful(2, FencedWrite("l", key(5), 5, 1)), looked(4, 7, W1, 5)])
    check_lock([FIRST, doubtful(2, FencedWrite("l", key(5), 5, 1)), looked(4, 7, None, 5)])


def test_a_fenced_write_by_a_client_without_the_lock() -> None:
    bad("lock_fence_open", FIRST, wrote(2, 5, 1, 6, None))
    bad("lock_fence_open", FIRST, wrote(2, 5, 1, 9, None, 8))
    bad("lock_fence_open", FIRST, wrote(2, 5, 1, 9, None, 3, 5))


def test_a_refused_write_by_the_holder_of_the_lock() -> None:
    bad("lock_fence_shut", FIRST, refused(2, 5, 1, 6, None, 5))


def test_an_earlier_holder_that_writes_after_a_later_one() -> None:
    lost = doubtful(2, FencedWrite("l", key(5), 5, 1))
    late = Write(1, 5, 10)
    bad(
        "lock_fence_order",
        FIRST,
        lost,
        released(3, 5),
        acquired(5, 8),
        wrote(7, 8, 2, 9, None, 8),
        looked(9, 10, late, 8),
    )


def test_fenced_writes_that_are_lost_or_that_nobody_made() -> None:
    bad("lock_writes", FIRST, WRITTEN, looked(4, 7, None, 5))
    bad("lock_writes", FIRST, looked(4, 7, W1, 5))
    bad("lock_writes", FIRST, timed(failed(2, 3, FencedWrite("l", key(5), 5, 1))), looked(4, 7, W1, 5))
    bad("lock_writes", FIRST, WRITTEN, looked(4, 7, Write(1, 4, 6), 5))
    bad("lock_writes", FIRST, WRITTEN, looked(4, 7, Write(1, 5, 7), 5))
    bad("lock_writes", FIRST, refused(2, 5, 1, 7, None), looked(4, 7, W1))


def test_tokens_that_do_not_grow() -> None:
    bad("lock_token", FIRST, released(2, 5), acquired(4, 5))
    bad("lock_token", FIRST, released(2, 5), acquired(4, 3))


def test_an_earlier_client_that_still_waits() -> None:
    bad("lock_out_of_order", acquired(0, 5), released(2, 5), looked(4, 7, None, 4))


def test_two_clients_that_hold_a_lock_at_once() -> None:
    bad("lock_held_twice", FIRST, acquired(5, 8))
    bad("lock_held_twice", FIRST, wrote(8, 5, 1, 6, None, 5), acquired(14, 8))
    bad("lock_held_twice", FIRST, released(8, 5), acquired(4, 8))
    # The client that called first acquires the lock last.
    bad("lock_held_twice", timed(ok(0, 5, Acquire("l", 10.0), Held(key(5), 5, 9.9))), acquired(2, 8))
    # The overlap is valid if the first lease was revoked.
    check_lock([FIRST, timed(ok(2, 3, Evict("l", key(5)))), acquired(5, 8)])
    check_lock([FIRST, doubtful(2, Evict("l", key(5))), acquired(5, 8)])
    bad("lock_held_twice", FIRST, timed(failed(2, 3, Evict("l", key(5)))), acquired(5, 8))


def test_a_holder_that_is_missing_in_the_queue() -> None:
    bad("lock_lost_early", FIRST, looked(4, 7, None))
    bad("lock_lost_early", FIRST, looked(4, 7, None, 8))
    bad("lock_lost_early", FIRST, refused(4, 5, 1, 7, None))
    check_lock([FIRST, released(3, 5), looked(4, 7, None)])


def test_a_client_that_gets_the_lock_after_its_lease_has_ended() -> None:
    bad("lock_entered_lost", acquired(0, 5, valid_for_s=0.0))


class Deaf:
    """A client that cannot reach any node."""

    def __getattr__(self, _name: str) -> Any:
        async def call(*_arguments: Any, **_options: Any) -> None:
            raise Unavailable("It was not sent", code="timeout")

        return call


async def test_a_lock_that_nobody_can_get_at_the_end(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(workload, "FINAL_TIMEOUT_S", 0.01)
    locks = workload.LockWorkload(History(asyncio.get_running_loop().time), timeout_s=0.01, locks=1)
    await locks.finish(cast(Client, Deaf()))
    with pytest.raises(Inconsistent) as caught:
        locks.check()
    assert caught.value.rule == "lock_stays"
