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


def ok_at(called: int, operation: Any, result: Any = None) -> Entry:
    return with_timestamps(ok(called, called + 1, operation, result))


def with_timestamps(entry: Entry) -> Entry:
    entry.called_at_s, entry.returned_at_s = float(entry.called), float(entry.returned)
    return entry


def assert_violates(rule: str, *entries: Entry) -> None:
    with pytest.raises(Inconsistent) as caught:
        check_lease(list(entries))
    assert caught.value.rule == rule, caught.value


SETUP = [ok_at(0, GRANT), ok_at(2, Attach("l1"))]
read_present, read_absent = (
    (lambda called: ok_at(called, Read("l1"), True)),
    (lambda called: ok_at(called, Read("l1"), False)),
)


def test_valid_lease_histories_pass() -> None:
    check_lease(
        [
            *SETUP,
            read_present(4),
            ok_at(6, KeepAlive("l1")),
            read_present(14),
            read_absent(17),
            ok_at(19, KeepAlive("l1"), LEASE_NOT_FOUND),
        ]
    )
    check_lease([*SETUP, ok_at(4, Revoke("l1")), read_absent(6), ok_at(8, FinalRead("l1"), False)])
    check_lease([*SETUP, with_timestamps(unknown(4, Revoke("l1"))), read_present(6), read_absent(8)])
    check_lease([*SETUP, read_present(40), read_absent(42)])
    check_lease([ok_at(0, GRANT), read_absent(2), ok_at(4, Attach("l1"), LEASE_NOT_FOUND)][:2])


def test_detects_early_expiry() -> None:
    assert_violates("lease_ended_early", *SETUP, read_absent(8))
    assert_violates("lease_ended_early", *SETUP, ok_at(6, KeepAlive("l1")), read_absent(14))
    assert_violates("lease_ended_early", *SETUP, ok_at(8, KeepAlive("l1"), LEASE_NOT_FOUND))
    assert_violates("lease_ended_early", *SETUP, read_absent(6), with_timestamps(ok(8, 9, Revoke("l1"))))
    assert_violates("lease_ended_early", *SETUP, with_timestamps(failed(4, 5, Revoke("l1"))), read_absent(6))


def test_record_may_be_absent_before_its_put() -> None:
    check_lease([ok_at(0, GRANT), read_absent(2), ok_at(4, Attach("l1"))])
    check_lease([ok_at(0, GRANT), with_timestamps(unknown(2, Attach("l1"))), read_absent(4)])


def test_detects_resurrected_lease() -> None:
    assert_violates("lease_came_back", *SETUP, read_absent(20), read_present(22))
    assert_violates("lease_came_back", *SETUP, read_absent(20), ok_at(22, KeepAlive("l1")))
    assert_violates("lease_came_back", *SETUP, ok_at(4, Revoke("l1")), read_present(6))


def test_detects_lease_that_never_expires() -> None:
    assert_violates("lease_outlives_its_time", *SETUP, ok_at(100, FinalRead("l1"), True))
