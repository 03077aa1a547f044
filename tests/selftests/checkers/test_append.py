from __future__ import annotations

import pytest

from tests.support.checkers.history import Entry
from tests.support.checkers.scenario import failed, ok, unknown
from tests.support.checkers.transactions.append import Append, Lists, Read, Steps, check_append
from tests.support.checkers.verdict import Inconsistent

pytestmark = pytest.mark.slow


def txn(text: str) -> tuple[Steps, Lists]:
    """Parse a transaction. `a+1 b?12 c?` appends 1 to a, reads b as [1, 2], and reads c as empty."""
    steps: list[Append | Read] = []
    lists: list[tuple[int, ...] | None] = []
    for word in text.split():
        if word[1] == "+":
            steps.append(Append(word[0], int(word[2:])))
            lists.append(None)
        else:
            steps.append(Read(word[0]))
            lists.append(tuple(map(int, word[2:])))
    return Steps(tuple(steps)), Lists(tuple(lists))


def ok_txn(called_at: int, returned_at: int, text: str) -> Entry:
    return ok(called_at, returned_at, *txn(text))


def unknown_txn(called_at: int, text: str) -> Entry:
    return unknown(called_at, txn(text)[0])


def assert_violates(rule: str, *entries: Entry) -> str:
    with pytest.raises(Inconsistent) as caught:
        check_append(entries)
    assert caught.value.rule == rule, caught.value
    return caught.value.message


def test_serial_history_is_valid() -> None:
    check_append([ok_txn(1, 2, "a+1 b+2"), ok_txn(3, 4, "a?1 b?2 a+3 a?13"), ok_txn(5, 6, "a?13 b?2 c?")])


def test_concurrent_transactions_may_take_any_order() -> None:
    check_append([ok_txn(1, 10, "a+1"), ok_txn(2, 9, "a+2"), ok_txn(3, 8, "a?21"), ok_txn(11, 12, "a?21")])


def test_unknown_append_may_or_may_not_take_effect() -> None:
    check_append(
        [unknown_txn(1, "a+1"), ok_txn(2, 3, "a?"), ok_txn(4, 5, "a?1"), unknown_txn(6, "a+2"), ok_txn(7, 8, "a?1")]
    )


def test_detects_lost_append() -> None:
    assert_violates("lost_append", ok_txn(1, 2, "a+1"), ok_txn(3, 4, "a?"))
    assert_violates("lost_append", ok_txn(1, 2, "a+1"), ok_txn(3, 4, "a+2"), ok_txn(5, 6, "a?2"))


def test_detects_append_that_vanishes_after_being_read() -> None:
    assert_violates("cycle", ok_txn(1, 2, "a+1"), ok_txn(3, 4, "a?1"), ok_txn(5, 6, "a?"), ok_txn(7, 8, "a?1"))


def test_detects_duplicate_append() -> None:
    assert_violates("duplicate_append", unknown_txn(1, "a+1"), ok_txn(2, 3, "a+2"), ok_txn(4, 5, "a?121"))


def test_detects_read_of_failed_append() -> None:
    assert_violates("failed_append_seen", failed(1, 2, txn("a+1")[0]), ok_txn(3, 4, "a?1"))


def test_detects_read_of_unwritten_element() -> None:
    assert_violates("unwritten_element", ok_txn(1, 2, "a?1"))
    assert_violates("unwritten_element", ok_txn(1, 2, "b+1"), ok_txn(3, 4, "a?1"))
    assert_violates("unwritten_element", ok_txn(1, 2, "a?1"), ok_txn(3, 4, "a+1"))


def test_detects_intermediate_read() -> None:
    assert_violates("intermediate_read", ok_txn(1, 6, "a+1 a+2"), ok_txn(2, 3, "a?1"), ok_txn(7, 8, "a?12"))
    assert_violates("intermediate_read", ok_txn(1, 6, "a+1 a+2"), ok_txn(2, 5, "a+3"), ok_txn(7, 8, "a?132"))
    assert_violates("intermediate_read", unknown_txn(1, "a+1 a+2"), ok_txn(7, 8, "a?2"))


def test_detects_internally_inconsistent_transaction() -> None:
    assert_violates("own_writes", ok_txn(1, 2, "a+1 a?"))
    assert_violates("own_writes", ok_txn(1, 6, "a+1"), ok_txn(2, 5, "a? b? a?1"))


def test_detects_reads_with_incompatible_orders() -> None:
    assert_violates(
        "incompatible_orders", ok_txn(1, 9, "a+1"), ok_txn(2, 8, "a+2"), ok_txn(3, 4, "a?1"), ok_txn(5, 6, "a?21")
    )


def test_detects_g0_write_cycle() -> None:
    message = assert_violates(
        "cycle", ok_txn(1, 9, "a+1 b+2"), ok_txn(2, 8, "a+3 b+4"), ok_txn(10, 11, "a?13"), ok_txn(12, 13, "b?42")
    )
    assert message.startswith("G0:")


def test_detects_g1c_circular_information_flow() -> None:
    message = assert_violates("cycle", ok_txn(1, 9, "a+1 b?2"), ok_txn(2, 8, "b+2 a?1"))
    assert message.startswith("G1c:")


def test_detects_g_single_read_skew() -> None:
    message = assert_violates("cycle", ok_txn(1, 9, "a+1 b+2"), ok_txn(2, 8, "a?1 b?"), ok_txn(10, 11, "b?2"))
    assert message.startswith("G-single:")


def test_detects_lost_update() -> None:
    message = assert_violates("cycle", ok_txn(1, 9, "a? a+1"), ok_txn(2, 8, "a? a+2"), ok_txn(10, 11, "a?12"))
    assert message.startswith("G-single:")


def test_detects_g2_write_skew() -> None:
    message = assert_violates("cycle", ok_txn(1, 9, "a? b+1"), ok_txn(2, 8, "b? a+2"), ok_txn(10, 11, "a?2 b?1"))
    assert message.startswith("G2:")
    assert message.count("rw on") == 2


def test_stale_read_violates_real_time_order() -> None:
    message = assert_violates("cycle", ok_txn(1, 2, "a+1"), ok_txn(3, 4, "a?"), ok_txn(5, 6, "a?1"))
    assert message.startswith("G-single-realtime:")
    assert "returned before the next one was called" in message
    # The same results are valid if the transactions overlap.
    check_append([ok_txn(1, 4, "a+1"), ok_txn(2, 5, "a?"), ok_txn(6, 7, "a?1")])


def test_detects_real_time_violation_across_keys() -> None:
    """Each key's history is valid in isolation."""
    message = assert_violates(
        "cycle", ok_txn(1, 2, "a+1"), ok_txn(3, 4, "b+2"), ok_txn(0, 9, "b?2 a?"), ok_txn(10, 11, "a?1 b?2")
    )
    assert "-realtime" in message
    assert message.splitlines()[0].startswith("G-single-realtime")


def test_unknown_transaction_must_be_atomic() -> None:
    entries = [unknown_txn(1, "a+1 b+2"), ok_txn(2, 3, "a?1")]
    check_append(entries)
    assert_violates("cycle", *entries, ok_txn(4, 5, "b?"), ok_txn(6, 7, "b?2"))
