from __future__ import annotations

import pytest

from tests.support.checkers.access import Change, Publish, Seen, Use, check_access
from tests.support.checkers.history import Entry
from tests.support.checkers.scenario import failed, ok, unknown
from tests.support.checkers.verdict import Inconsistent

pytestmark = pytest.mark.slow

FIRST_CHANGE, SECOND_CHANGE = ok(0, 10, Change(1)), ok(20, 30, Change(2))


def use(called_at: int, returned_at: int, number: int, *, allowed: bool) -> Entry:
    return ok(called_at, returned_at, Use(number, "put"), allowed)


@pytest.mark.parametrize(
    "entry",
    [
        use(11, 12, 1, allowed=True),
        use(25, 40, 1, allowed=True),  # started before the removal was acknowledged
        use(5, 6, 1, allowed=False),
        use(15, 21, 1, allowed=False),
        use(31, 32, 1, allowed=False),
        failed(31, 32, Use(1, "put")),
        unknown(31, Use(1, "put")),
    ],
)
def test_either_outcome_is_valid_while_a_permission_changes(entry: Entry) -> None:
    check_access([FIRST_CHANGE, SECOND_CHANGE, entry])


def test_detects_request_allowed_after_revocation() -> None:
    with pytest.raises(Inconsistent, match="access_after_removal"):
        check_access([FIRST_CHANGE, SECOND_CHANGE, use(31, 32, 1, allowed=True)])
    check_access([unknown(0, Change(1)), SECOND_CHANGE, use(31, 32, 1, allowed=True)])
    check_access([FIRST_CHANGE, unknown(20, Change(2)), use(31, 32, 1, allowed=True)])


def test_detects_request_allowed_before_grant() -> None:
    check_access([FIRST_CHANGE, use(15, 19, 2, allowed=False), SECOND_CHANGE])
    for entries in (
        [FIRST_CHANGE, use(15, 19, 2, allowed=True), SECOND_CHANGE],
        [FIRST_CHANGE, use(15, 19, 2, allowed=True)],
    ):
        with pytest.raises(Inconsistent, match="access_without_right"):
            check_access(entries)


def test_detects_request_denied_despite_permission() -> None:
    with pytest.raises(Inconsistent, match="access_refused"):
        check_access([FIRST_CHANGE, use(11, 12, 1, allowed=False)])
    with pytest.raises(Inconsistent, match="access_refused"):
        check_access([FIRST_CHANGE, SECOND_CHANGE, use(31, 32, 2, allowed=False)])
    check_access([unknown(0, Change(0)), FIRST_CHANGE, use(11, 12, 1, allowed=False)])


def test_detects_watch_event_after_revocation() -> None:
    seen = ok(50, 50, Seen(1, b"x"))
    check_access([FIRST_CHANGE, SECOND_CHANGE, ok(25, 31, Publish(1, b"x")), seen])
    with pytest.raises(Inconsistent, match="access_after_removal"):
        check_access([FIRST_CHANGE, SECOND_CHANGE, ok(31, 32, Publish(1, b"x")), seen])


def test_detects_watch_event_without_permission() -> None:
    with pytest.raises(Inconsistent, match="access_without_right"):
        check_access([FIRST_CHANGE, ok(11, 12, Publish(2, b"x")), ok(13, 13, Seen(2, b"x"))])
