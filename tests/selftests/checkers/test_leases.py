"""Tests for the lease checker, with an invalid history for each rule."""

from __future__ import annotations

from typing import Any

import pytest

from tests.support.checkers.history import Entry
from tests.support.checkers.leases import (
    LEASE_NOT_FOUND,
    Attach,
    FinalRead,
    Grant,
    KeepAlive,
    Read,
    Revoke,
    check_lease,
)
from tests.support.checkers.scenario import failed, ok, unknown
from tests.support.checkers.verdict import Inconsistent

pytestmark = pytest.mark.slow

# In these tests, an event's number is also its time in seconds.
GRANT = Grant("l1", 10.3)  # guaranteed to last 10 s


def at(called: int, operation: Any, result: Any = None) -> Entry:
    return timed(ok(called, called + 1, operation, result))


def timed(entry: Entry) -> Entry:
    entry.called_at_s, entry.returned_at_s = float(entry.called), float(entry.returned)
    return entry


def bad(rule: str, *entries: Entry) -> None:
    with pytest.raises(Inconsistent) as caught:
        check_lease(list(entries))
    assert caught.value.rule == rule, caught.value


BEGIN = [at(0, GRANT), at(2, Attach("l1"))]
THERE, NOTHING = (lambda called: at(called, Read("l1"), True)), (lambda called: at(called, Read("l1"), False))


def test_a_good_lease() -> None:
    check_lease(
        [*BEGIN, THERE(4), at(6, KeepAlive("l1")), THERE(14), NOTHING(17), at(19, KeepAlive("l1"), LEASE_NOT_FOUND)]
    )
    check_lease([*BEGIN, at(4, Revoke("l1")), NOTHING(6), at(8, FinalRead("l1"), False)])
    check_lease([*BEGIN, timed(unknown(4, Revoke("l1"))), THERE(6), NOTHING(8)])
    check_lease([*BEGIN, THERE(40), NOTHING(42)])
    check_lease([at(0, GRANT), NOTHING(2), at(4, Attach("l1"), LEASE_NOT_FOUND)][:2])


def test_a_lease_that_ends_too_soon() -> None:
    bad("lease_ended_early", *BEGIN, NOTHING(8))
    bad("lease_ended_early", *BEGIN, at(6, KeepAlive("l1")), NOTHING(14))
    bad("lease_ended_early", *BEGIN, at(8, KeepAlive("l1"), LEASE_NOT_FOUND))
    bad("lease_ended_early", *BEGIN, NOTHING(6), timed(ok(8, 9, Revoke("l1"))))
    bad("lease_ended_early", *BEGIN, timed(failed(4, 5, Revoke("l1"))), NOTHING(6))


def test_a_record_may_be_absent_before_its_put() -> None:
    check_lease([at(0, GRANT), NOTHING(2), at(4, Attach("l1"))])
    check_lease([at(0, GRANT), timed(unknown(2, Attach("l1"))), NOTHING(4)])


def test_a_lease_that_comes_back() -> None:
    bad("lease_came_back", *BEGIN, NOTHING(20), THERE(22))
    bad("lease_came_back", *BEGIN, NOTHING(20), at(22, KeepAlive("l1")))
    bad("lease_came_back", *BEGIN, at(4, Revoke("l1")), THERE(6))


def test_a_lease_that_never_ends() -> None:
    bad("lease_outlives_its_time", *BEGIN, at(100, FinalRead("l1"), True))
