from __future__ import annotations

import pytest

from tests.support.checkers.history import Entry, History, Outcome
from tests.support.checkers.linearizability import check
from tests.support.checkers.models import (
    Add,
    Delete,
    Get,
    Put,
    RegisterModel,
    Rejection,
    Seen,
    Sum,
    Swap,
    SwapResult,
    WriteResult,
)
from tests.support.checkers.scenario import failed, ok, unknown
from tests.support.checkers.verdict import CheckBudgetExceeded, Inconsistent

pytestmark = pytest.mark.slow

K = b"k"
DONE = WriteResult()
ABSENT = Seen(None)


def put(value: bytes) -> Put:
    return Put(K, value)


def assert_valid(*entries: Entry) -> None:
    check(RegisterModel(), entries)


def assert_invalid(*entries: Entry) -> str:
    with pytest.raises(Inconsistent) as caught:
        check(RegisterModel(), entries)
    assert caught.value.rule == "linearizability"
    return caught.value.message


GET = Get(K)


def test_reads_see_the_last_write() -> None:
    assert_valid(ok(1, 2, put(b"a"), DONE), ok(3, 4, GET, Seen(b"a")), ok(5, 6, Delete(K), DONE), ok(7, 8, GET, ABSENT))


def test_detects_stale_read() -> None:
    assert_invalid(ok(1, 2, put(b"a"), DONE), ok(3, 4, put(b"b"), DONE), ok(5, 6, GET, Seen(b"a")))


def test_detects_lost_write() -> None:
    assert_invalid(ok(1, 2, put(b"a"), DONE), ok(3, 4, GET, ABSENT))


def test_detects_read_of_unwritten_value() -> None:
    assert_invalid(ok(1, 2, put(b"a"), DONE), ok(3, 4, GET, Seen(b"b")))


def test_detects_read_of_future_write() -> None:
    assert_invalid(ok(1, 2, GET, Seen(b"a")), ok(3, 4, put(b"a"), DONE))


def test_detects_read_of_failed_write() -> None:
    assert_invalid(failed(1, 2, put(b"a")), ok(3, 4, GET, Seen(b"a")))


def test_reads_during_a_write_must_not_revert_to_the_old_value() -> None:
    writes = [ok(1, 2, put(b"a"), DONE), ok(3, 10, put(b"b"), DONE)]
    assert_valid(*writes, ok(4, 5, GET, Seen(b"a")), ok(6, 7, GET, Seen(b"b")))
    assert_invalid(*writes, ok(4, 5, GET, Seen(b"b")), ok(6, 7, GET, Seen(b"a")))


def test_keys_are_checked_independently() -> None:
    other = Put(b"other", b"x")
    assert_valid(ok(1, 2, put(b"a"), DONE), ok(3, 4, other, DONE), ok(5, 6, GET, Seen(b"a")))
    message = assert_invalid(ok(1, 2, other, DONE), ok(3, 4, GET, Seen(b"x")))
    assert "b'k'" in message


def test_detects_wrong_previous_value() -> None:
    assert_valid(ok(1, 2, put(b"a"), WriteResult(before=ABSENT)), ok(3, 4, put(b"b"), WriteResult(before=Seen(b"a"))))
    assert_invalid(ok(1, 2, put(b"a"), WriteResult(before=ABSENT)), ok(3, 4, put(b"b"), WriteResult(before=ABSENT)))
    assert_invalid(ok(1, 2, put(b"a"), DONE), ok(3, 4, Delete(K), WriteResult(before=Seen(b"b"))))


def test_unknown_write_may_take_effect_late_or_never() -> None:
    base = [ok(1, 2, put(b"a"), DONE), unknown(3, put(b"b")), ok(4, 5, GET, Seen(b"a"))]
    assert_valid(*base)
    assert_valid(*base, ok(6, 7, GET, Seen(b"b")))
    assert_valid(*base, ok(6, 7, put(b"c"), DONE), ok(8, 9, GET, Seen(b"b")))


def test_unknown_write_takes_effect_at_most_once() -> None:
    assert_invalid(
        ok(1, 2, put(b"a"), DONE),
        unknown(3, put(b"b")),
        ok(4, 5, GET, Seen(b"b")),
        ok(6, 7, put(b"c"), DONE),
        ok(8, 9, GET, Seen(b"b")),
    )


def test_detects_write_reapplied_after_a_later_one() -> None:
    assert_invalid(
        ok(1, 2, put(b"a"), DONE), ok(3, 4, put(b"b"), DONE), ok(5, 6, GET, Seen(b"b")), ok(7, 8, GET, Seen(b"a"))
    )


def test_unknown_write_cannot_take_effect_before_its_call() -> None:
    assert_invalid(ok(1, 2, GET, Seen(b"a")), unknown(3, put(b"a")))


def test_open_operation_counts_as_unknown() -> None:
    history = History(lambda: 0.0)
    history.begin(1, put(b"a"))
    read = history.begin(2, GET)
    read.ok(Seen(b"a"))
    assert_valid(*history.entries)
    assert history.count(Outcome.OPEN) == 1


def test_unknown_swaps_can_build_on_each_other() -> None:
    chain = [unknown(3, Swap(K, b"c", b"b")), unknown(4, Swap(K, b"b", b"a"))]
    assert_valid(ok(1, 2, put(b"a"), DONE), *chain, ok(5, 6, GET, Seen(b"c")))
    assert_invalid(ok(1, 2, put(b"z"), DONE), *chain, ok(5, 6, GET, Seen(b"c")))


def test_unknown_write_can_explain_a_failed_swap() -> None:
    swap = Swap(K, b"b", b"a")
    entries = [ok(1, 2, put(b"a"), DONE), ok(4, 5, swap, SwapResult(False))]
    assert_valid(*entries, unknown(3, put(b"x")))
    assert_invalid(*entries)


def test_only_one_swap_from_the_same_value_may_succeed() -> None:
    first = ok(3, 8, Swap(K, b"b", b"a"), SwapResult(True))
    assert_valid(ok(1, 2, put(b"a"), DONE), first, ok(4, 7, Swap(K, b"c", b"a"), SwapResult(False)))
    assert_invalid(ok(1, 2, put(b"a"), DONE), first, ok(4, 7, Swap(K, b"c", b"a"), SwapResult(True)))


def test_only_one_swap_may_create_a_record() -> None:
    create = Swap(K, b"a", None, 0)
    assert_valid(ok(1, 2, create, SwapResult(True)), ok(3, 4, create, SwapResult(False)))
    assert_invalid(ok(1, 2, create, SwapResult(True)), ok(3, 4, create, SwapResult(True)))


def test_detects_spurious_swap_failure() -> None:
    assert_invalid(ok(1, 2, put(b"a"), DONE), ok(3, 4, Swap(K, b"b", b"a"), SwapResult(False)))


def test_detects_correct_value_with_wrong_revision() -> None:
    write = ok(1, 2, put(b"a"), WriteResult(5))
    assert_valid(write, ok(3, 4, GET, Seen(b"a", 5)))
    assert_invalid(write, ok(3, 4, GET, Seen(b"a", 6)))


def test_revisions_determine_the_order_of_concurrent_writes() -> None:
    writes = [ok(1, 9, put(b"a"), WriteResult(5)), ok(2, 8, put(b"b"), WriteResult(4))]
    assert_valid(*writes, ok(10, 11, GET, Seen(b"a")))
    assert_invalid(*writes, ok(10, 11, GET, Seen(b"b")))


def test_read_determines_the_revision_of_an_unknown_write() -> None:
    entries = [ok(1, 2, put(b"a"), WriteResult(5)), unknown(3, put(b"b")), ok(4, 5, GET, Seen(b"b", 7))]
    assert_valid(*entries, ok(6, 7, GET, Seen(b"b", 7)))
    assert_invalid(*entries, ok(6, 7, GET, Seen(b"b", 8)))
    assert_invalid(*entries, ok(6, 7, put(b"c"), WriteResult(7)))
    assert_valid(*entries, ok(6, 7, Swap(K, b"c", None, 7), SwapResult(True, None, 8)))
    assert_invalid(*entries, ok(6, 7, Swap(K, b"c", None, 6), SwapResult(True, None, 8)))


def test_swap_may_match_the_revision_of_an_unknown_write() -> None:
    entries = [ok(1, 2, put(b"a"), WriteResult(5)), unknown(3, put(b"b"))]
    assert_valid(*entries, ok(4, 5, Swap(K, b"c", None, 7), SwapResult(True, None, 8)))
    assert_invalid(*entries, ok(4, 5, Swap(K, b"c", None, 4), SwapResult(True, None, 8)))


def test_additions_accumulate() -> None:
    assert_valid(ok(1, 2, Add(K, 1), Sum(1)), ok(3, 4, Add(K, 2), Sum(3)), ok(5, 6, GET, Seen(b"3")))


def test_detects_addition_applied_twice() -> None:
    assert_invalid(ok(1, 2, Add(K, 1), Sum(1)), ok(3, 4, GET, Seen(b"2")))


def test_detects_two_additions_with_the_same_sum() -> None:
    assert_invalid(ok(1, 4, Add(K, 1), Sum(1)), ok(2, 3, Add(K, 1), Sum(1)))


def test_unknown_additions_explain_a_jump_up_to_their_total() -> None:
    additions = [unknown(number, Add(K, 1)) for number in range(1, 4)]
    for jump, assert_verdict in ((0, assert_valid), (3, assert_valid), (4, assert_invalid)):
        assert_verdict(*additions, ok(10, 11, Add(K, 10), Sum(10 + jump)))


def test_addition_must_be_rejected_exactly_when_out_of_bounds() -> None:
    decrement = Add(K, -1, 0)
    assert_valid(ok(1, 2, decrement, Rejection("out_of_range")))
    assert_invalid(ok(1, 2, Add(K, 1), Sum(1)), ok(3, 4, decrement, Rejection("out_of_range")))
    assert_valid(ok(1, 2, Add(K, 1), Sum(1)), unknown(3, decrement), ok(4, 5, decrement, Rejection("out_of_range")))
    assert_invalid(ok(1, 2, decrement, Sum(-1)))
    assert_invalid(ok(1, 2, Add(K, 5, None, 4), Sum(5)))


def test_search_beyond_the_step_limit_is_inconclusive() -> None:
    # With distinct powers of two, every subset of the unknown additions gives a different state.
    additions = [unknown(number + 1, Add(K, 2**number)) for number in range(24)]
    with pytest.raises(CheckBudgetExceeded, match="inconclusive"):
        check(RegisterModel(), [*additions, ok(100, 101, GET, Seen(b"-1"))], steps_max=20_000)
