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
def with_timestamps(entry: Entry) -> Entry:
    entry.called_at_s, entry.returned_at_s = float(entry.called), float(entry.returned)
    return entry


def key(token: int) -> bytes:
    return b"k%015d" % token


def waiter(token: int) -> Waiter:
    return Waiter(key(token), token)


def acquire(called: int, token: int, valid_for_s: float = 9.9) -> Entry:
    return with_timestamps(ok(called, called + 1, Acquire("l", 10.0), Held(key(token), token, valid_for_s)))


def ok_write(called: int, token: int, number: int, revision: int, before: Write | None, *queue: int) -> Entry:
    observation = Observation(tuple(map(waiter, queue)), before, True, 9.9)
    operation = FencedWrite("l", key(token), token, number)
    return with_timestamps(ok(called, called + 1, operation, observation, revision=revision, changed=True))


def rejected_write(called: int, token: int, number: int, revision: int, before: Write | None, *queue: int) -> Entry:
    operation = FencedWrite("l", key(token), token, number)
    return with_timestamps(
        ok(called, called + 1, operation, Observation(tuple(map(waiter, queue)), before), revision=revision)
    )


def read_lock(called: int, revision: int, before: Write | None, *queue: int) -> Entry:
    return with_timestamps(
        ok(called, called + 1, ReadLock("l"), Observation(tuple(map(waiter, queue)), before), revision=revision)
    )


def release(called: int, token: int, valid_for_s: float = 9.9) -> Entry:
    return with_timestamps(ok(called, called + 1, Release("l", token, valid_for_s)))


def unknown_at(called: int, operation: Any) -> Entry:
    return with_timestamps(unknown(called, operation))


def assert_violates(rule: str, *entries: Entry) -> None:
    with pytest.raises(Inconsistent) as caught:
        check_lock(sorted(entries, key=lambda entry: entry.called))
    assert caught.value.rule == rule, caught.value


ACQUIRE = acquire(0, 5)
WRITE = ok_write(2, 5, 1, 6, None, 5)
W1, W2 = Write(1, 5, 6), Write(2, 8, 9)


def test_valid_lock_histories_pass() -> None:
    check_lock(
        [
            ACQUIRE,
            WRITE,
            read_lock(4, 8, W1, 5, 8),
            release(6, 5),
            acquire(8, 8),
            rejected_write(10, 5, 9, 8, W1, 8),
            ok_write(12, 8, 2, 9, W1, 8),
            read_lock(14, 9, W2, 8),
        ]
    )
    # An unreleased lock passes to the next client when its lease expires, or slightly earlier because of clock drift.
    check_lock([ACQUIRE, acquire(10, 8)])
    check_lock([ACQUIRE, read_lock(20, 7, None)])
    # A write with an unknown outcome may or may not have taken effect.
    check_lock([ACQUIRE, unknown_at(2, FencedWrite("l", key(5), 5, 1)), read_lock(4, 7, W1, 5)])
    check_lock([ACQUIRE, unknown_at(2, FencedWrite("l", key(5), 5, 1)), read_lock(4, 7, None, 5)])


def test_detects_fenced_write_without_the_lock() -> None:
    assert_violates("lock_fence_open", ACQUIRE, ok_write(2, 5, 1, 6, None))
    assert_violates("lock_fence_open", ACQUIRE, ok_write(2, 5, 1, 9, None, 8))
    assert_violates("lock_fence_open", ACQUIRE, ok_write(2, 5, 1, 9, None, 3, 5))


def test_detects_rejected_write_by_the_holder() -> None:
    assert_violates("lock_fence_shut", ACQUIRE, rejected_write(2, 5, 1, 6, None, 5))


def test_detects_earlier_holder_writing_after_a_later_one() -> None:
    unknown_write = unknown_at(2, FencedWrite("l", key(5), 5, 1))
    late_write = Write(1, 5, 10)
    assert_violates(
        "lock_fence_order",
        ACQUIRE,
        unknown_write,
        release(3, 5),
        acquire(5, 8),
        ok_write(7, 8, 2, 9, None, 8),
        read_lock(9, 10, late_write, 8),
    )


def test_detects_lost_and_phantom_fenced_writes() -> None:
    assert_violates("lock_writes", ACQUIRE, WRITE, read_lock(4, 7, None, 5))
    assert_violates("lock_writes", ACQUIRE, read_lock(4, 7, W1, 5))
    assert_violates(
        "lock_writes", ACQUIRE, with_timestamps(failed(2, 3, FencedWrite("l", key(5), 5, 1))), read_lock(4, 7, W1, 5)
    )
    assert_violates("lock_writes", ACQUIRE, WRITE, read_lock(4, 7, Write(1, 4, 6), 5))
    assert_violates("lock_writes", ACQUIRE, WRITE, read_lock(4, 7, Write(1, 5, 7), 5))
    assert_violates("lock_writes", ACQUIRE, rejected_write(2, 5, 1, 7, None), read_lock(4, 7, W1))


def test_detects_non_increasing_tokens() -> None:
    assert_violates("lock_token", ACQUIRE, release(2, 5), acquire(4, 5))
    assert_violates("lock_token", ACQUIRE, release(2, 5), acquire(4, 3))


def test_detects_overtaken_waiter() -> None:
    assert_violates("lock_out_of_order", acquire(0, 5), release(2, 5), read_lock(4, 7, None, 4))


def test_detects_two_simultaneous_holders() -> None:
    assert_violates("lock_held_twice", ACQUIRE, acquire(5, 8))
    assert_violates("lock_held_twice", ACQUIRE, ok_write(8, 5, 1, 6, None, 5), acquire(14, 8))
    assert_violates("lock_held_twice", ACQUIRE, release(8, 5), acquire(4, 8))
    # The client that called first acquires the lock last.
    assert_violates(
        "lock_held_twice", with_timestamps(ok(0, 5, Acquire("l", 10.0), Held(key(5), 5, 9.9))), acquire(2, 8)
    )
    # The overlap is valid if the first lease was revoked.
    check_lock([ACQUIRE, with_timestamps(ok(2, 3, Evict("l", key(5)))), acquire(5, 8)])
    check_lock([ACQUIRE, unknown_at(2, Evict("l", key(5))), acquire(5, 8)])
    assert_violates("lock_held_twice", ACQUIRE, with_timestamps(failed(2, 3, Evict("l", key(5)))), acquire(5, 8))


def test_detects_holder_missing_from_the_queue() -> None:
    assert_violates("lock_lost_early", ACQUIRE, read_lock(4, 7, None))
    assert_violates("lock_lost_early", ACQUIRE, read_lock(4, 7, None, 8))
    assert_violates("lock_lost_early", ACQUIRE, rejected_write(4, 5, 1, 7, None))
    check_lock([ACQUIRE, release(3, 5), read_lock(4, 7, None)])


def test_detects_lock_acquired_with_an_expired_lease() -> None:
    held = Held(key(5), 5, 0.0, was_expired=True)
    assert_violates("lock_entered_lost", with_timestamps(ok(0, 1, Acquire("l", 10.0), held)))
    check_lock([acquire(0, 5, valid_for_s=0.0)])  # it expired just after the client's check


class DisconnectedClient:
    def __getattr__(self, _name: str) -> Any:
        async def call(*_arguments: Any, **_options: Any) -> None:
            raise Unavailable("It was not sent", code="timeout")

        return call


async def test_detects_lock_that_cannot_be_acquired_at_the_end(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(workload, "FINAL_TIMEOUT_S", 0.01)
    locks = workload.LockWorkload(History(asyncio.get_running_loop().time), timeout_s=0.01, locks=1)
    await locks.finish(cast(Client, DisconnectedClient()))
    with pytest.raises(Inconsistent) as caught:
        locks.check()
    assert caught.value.rule == "lock_stays"
