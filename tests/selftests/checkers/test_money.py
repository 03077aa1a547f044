"""Tests for the bank, receipt, sale, queue, revision and local-read checkers, with an invalid history for each rule."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from tests.support.checkers.history import Entry
from tests.support.checkers.local import LocalGet, LocalSeen, check_reads
from tests.support.checkers.models import Add, Delete, Get, Put, Seen, Sum, WriteResult
from tests.support.checkers.revisions import check_revisions
from tests.support.checkers.scenario import failed, ok, unknown
from tests.support.checkers.transactions.bank import ReadAccounts, Statement, Transfer, check_bank
from tests.support.checkers.transactions.queue import PutJob, QueueState, ReadQueue, Take, check_queue
from tests.support.checkers.transactions.receipts import Issue, ReadCounter, Reading, check_receipts
from tests.support.checkers.transactions.sale import SoldOut, check_sale
from tests.support.checkers.verdict import Inconsistent

pytestmark = pytest.mark.slow


def assert_violates(rule: str, checker: Callable[..., Any], *arguments: Any) -> str:
    with pytest.raises(Inconsistent) as caught:
        checker(*arguments)
    assert caught.value.rule == rule, caught.value
    return caught.value.message


# --- the bank ---------------------------------------------------------------------------------------------------------

BALANCES = {"a": 10, "b": 10}
A_TO_B = Transfer("t1", "a", "b", 3)
B_TO_A = Transfer("t2", "b", "a", 4)
LEDGER = {"t1": b"a b 3"}


def read_accounts(
    called_at: int, a: int, b: int, ledger: dict[str, bytes] | None = None, *, is_local: bool = False, until: int = 0
) -> Entry:
    operation = ReadAccounts(ledger is not None, is_local)
    return ok(called_at, until or called_at + 1, operation, Statement({"a": a, "b": b}, ledger))


def test_valid_bank_histories_pass() -> None:
    entries = [ok(1, 2, A_TO_B), read_accounts(3, 7, 13), unknown(5, B_TO_A), failed(6, 7, Transfer("t3", "a", "b", 1))]
    check_bank([*entries, read_accounts(10, 7, 13, LEDGER)], BALANCES)
    check_bank([*entries, read_accounts(10, 11, 9, LEDGER | {"t2": b"b a 4"})], BALANCES)


def test_detects_wrong_total_balance() -> None:
    assert_violates("total", check_bank, [ok(1, 4, A_TO_B), read_accounts(2, 7, 10)], BALANCES)
    assert_violates("total", check_bank, [ok(1, 2, ReadAccounts(), Statement({"a": 20}))], BALANCES)


def test_detects_overdrawn_account() -> None:
    assert_violates("overdrawn", check_bank, [read_accounts(1, -1, 21)], BALANCES)


def test_detects_transfer_applied_twice() -> None:
    assert_violates("balances_and_ledger", check_bank, [ok(1, 2, A_TO_B), read_accounts(3, 4, 16, LEDGER)], BALANCES)


def test_detects_lost_transfer() -> None:
    assert_violates("lost_transfer", check_bank, [ok(1, 2, A_TO_B), read_accounts(3, 10, 10, {})], BALANCES)
    # A replica may not have the transfer yet.
    check_bank([ok(1, 2, A_TO_B), read_accounts(3, 10, 10, {}, is_local=True)], BALANCES)


def test_detects_ledger_entry_with_wrong_amount() -> None:
    assert_violates(
        "lost_transfer", check_bank, [ok(1, 2, A_TO_B), read_accounts(3, 7, 13, {"t1": b"a b 4"})], BALANCES
    )


def test_detects_ledger_entry_without_a_transfer() -> None:
    read = read_accounts(3, 7, 13, LEDGER)
    assert_violates("failed_transfer", check_bank, [failed(1, 2, A_TO_B), read], BALANCES)
    assert_violates("failed_transfer", check_bank, [read, ok(5, 6, A_TO_B)], BALANCES)
    assert_violates("failed_transfer", check_bank, [read], BALANCES)


# --- receipts ---------------------------------------------------------------------------------------------------------


def issue(called_at: int, returned_at: int, receipt: str, result: Any) -> Entry:
    return ok(called_at, returned_at, Issue("c", receipt), result)


def read_counter(called_at: int, value: int, receipts: str, *, is_local: bool = False, until: int = 0) -> Entry:
    return ok(called_at, until or called_at + 1, ReadCounter("c", is_local), Reading(value, frozenset(receipts)))


def counter_arguments(*entries: Entry) -> tuple[list[Entry], int, int]:
    return list(entries), 0, 1


def test_valid_receipt_histories_pass() -> None:
    entries = [issue(1, 2, "a", 1), unknown(3, Issue("c", "b")), issue(4, 5, "d", 3), failed(6, 7, Issue("c", "e"))]
    check_receipts(*counter_arguments(*entries, read_counter(8, 3, "abd")))
    check_receipts(*counter_arguments(*entries, read_counter(8, 0, "", is_local=True)))


def test_detects_addition_applied_twice_or_partially() -> None:
    assert_violates(
        "number_and_receipts", check_receipts, *counter_arguments(issue(1, 2, "a", 1), read_counter(3, 2, "a"))
    )
    assert_violates(
        "number_and_receipts",
        check_receipts,
        *counter_arguments(issue(1, 4, "a", 1), read_counter(2, 0, "a", is_local=True)),
    )


def test_detects_lost_receipt() -> None:
    assert_violates("lost_receipt", check_receipts, *counter_arguments(issue(1, 2, "a", 1), read_counter(3, 0, "")))
    broken = ok(3, 4, ReadCounter("c"), Reading(1, frozenset("a"), ("a",)))
    assert_violates("lost_receipt", check_receipts, *counter_arguments(issue(1, 2, "a", 1), broken))


def test_detects_phantom_receipt() -> None:
    assert_violates(
        "failed_receipt", check_receipts, *counter_arguments(failed(1, 2, Issue("c", "a")), read_counter(3, 1, "a"))
    )
    assert_violates("failed_receipt", check_receipts, *counter_arguments(read_counter(3, 1, "a"), issue(5, 6, "a", 1)))
    assert_violates("failed_receipt", check_receipts, *counter_arguments(read_counter(3, 1, "a")))


def test_detects_number_issued_twice() -> None:
    assert_violates("number_given_twice", check_receipts, *counter_arguments(issue(1, 4, "a", 1), issue(2, 3, "b", 1)))


def test_detects_numbers_decreasing_in_real_time() -> None:
    assert_violates("number_given_twice", check_receipts, *counter_arguments(issue(1, 2, "a", 2), issue(3, 4, "b", 1)))
    check_receipts(*counter_arguments(issue(1, 4, "a", 2), issue(2, 3, "b", 1)))


def test_detects_number_out_of_bounds() -> None:
    assert_violates("number_out_of_bounds", check_receipts, *counter_arguments(issue(1, 2, "a", 2)))
    assert_violates("number_out_of_bounds", check_receipts, *counter_arguments(issue(1, 2, "a", 0)))


# --- the sale ---------------------------------------------------------------------------------------------------------


def sold_out(called_at: int, returned_at: int, receipt: str) -> Entry:
    return issue(called_at, returned_at, receipt, SoldOut())


def test_valid_sale_histories_pass() -> None:
    check_sale([issue(1, 2, "a", 1), issue(3, 4, "b", 0), sold_out(5, 6, "d"), read_counter(7, 0, "ab")], 2)
    # The order with an unknown outcome may have taken the last unit.
    check_sale([issue(1, 2, "a", 1), unknown(3, Issue("c", "b")), sold_out(5, 6, "d"), read_counter(7, 0, "ab")], 2)


def test_detects_oversold_product() -> None:
    entries = [issue(1, 2, "a", 1), issue(3, 4, "b", 0)]
    assert_violates("oversold", check_sale, [*entries, issue(5, 6, "d", 0)], 2)
    assert_violates("oversold", check_sale, [issue(1, 2, "a", -1)], 2)
    assert_violates("oversold", check_sale, [*entries, read_counter(5, -1, "abd", is_local=True)], 2)


def test_detects_order_rejected_while_in_stock() -> None:
    assert_violates("refused_too_early", check_sale, [issue(1, 2, "a", 1), sold_out(3, 4, "b")], 2)
    # An order placed after the rejection returned cannot explain it.
    assert_violates(
        "refused_too_early", check_sale, [issue(1, 2, "a", 1), sold_out(3, 4, "b"), unknown(5, Issue("c", "d"))], 2
    )


def test_detects_sale_after_selling_out() -> None:
    entries = [issue(1, 2, "a", 1), unknown(3, Issue("c", "b")), sold_out(4, 5, "d")]
    check_sale([*entries, read_counter(8, 0, "ab")], 2)
    assert_violates("sold_again", check_sale, [*entries, issue(6, 7, "e", 0)], 2)


def test_detects_lost_order() -> None:
    assert_violates("lost_receipt", check_sale, [issue(1, 2, "a", 1), read_counter(3, 2, "")], 2)


def test_detects_unit_sold_without_an_order() -> None:
    assert_violates("number_and_receipts", check_sale, [issue(1, 2, "a", 1), read_counter(3, 0, "a")], 2)


def test_detects_rejected_order_that_was_stored() -> None:
    assert_violates(
        "failed_receipt", check_sale, [issue(1, 2, "a", 0), sold_out(3, 4, "b"), read_counter(5, 0, "b")], 1
    )


def test_detects_unit_sold_twice() -> None:
    assert_violates("number_given_twice", check_sale, [issue(1, 4, "a", 1), issue(2, 3, "b", 1)], 3)


# --- the queue --------------------------------------------------------------------------------------------------------


def put_job(called_at: int, returned_at: int, name: str) -> Entry:
    return ok(called_at, returned_at, PutJob("q", name))


def take(called_at: int, returned_at: int, taker: str, name: str | None, *, newest: bool = False) -> Entry:
    return ok(called_at, returned_at, Take("q", taker, newest), name)


def read_queue(called_at: int, waiting: str, *, is_local: bool = False, **done: str) -> Entry:
    return ok(called_at, called_at + 1, ReadQueue("q", is_local), QueueState(frozenset(waiting), done))


TWO_JOBS = [put_job(1, 2, "a"), put_job(3, 4, "b")]


def test_valid_queue_histories_pass() -> None:
    empty_take = take(0, 1, "x", None)
    check_queue([empty_take, *TWO_JOBS, take(5, 6, "y", "a"), take(7, 8, "z", "b"), read_queue(9, "", a="y", b="z")])
    check_queue([*TWO_JOBS, take(5, 6, "y", "b", newest=True), read_queue(9, "a", b="y")])


def test_queue_histories_with_unknown_outcomes_pass() -> None:
    """The second job may have been enqueued late, and the first one taken early."""
    entries = [put_job(1, 2, "a"), unknown(3, PutJob("q", "b")), unknown(5, Take("q", "y"))]
    check_queue([*entries, take(6, 7, "z", "b"), read_queue(8, "", a="y", b="z")])
    check_queue([*entries, take(6, 7, "z", None), read_queue(8, "b", a="y")])


def test_detects_job_taken_twice() -> None:
    assert_violates("taken_twice", check_queue, [*TWO_JOBS, take(5, 8, "x", "a"), take(6, 7, "y", "a")])
    assert_violates(
        "taken_twice",
        check_queue,
        [*TWO_JOBS, take(5, 6, "x", "a"), unknown(7, Take("q", "y")), read_queue(8, "b", a="y")],
    )
    assert_violates("taken_twice", check_queue, [*TWO_JOBS, take(5, 6, "x", None), read_queue(8, "b", a="x")])


def test_detects_lost_job() -> None:
    assert_violates("lost_job", check_queue, [*TWO_JOBS, read_queue(5, "b")])
    assert_violates("lost_job", check_queue, [*TWO_JOBS, take(5, 6, "x", "a"), read_queue(7, "ab")])
    check_queue([*TWO_JOBS, read_queue(5, "b", is_local=True)])


def test_detects_job_that_is_both_waiting_and_done() -> None:
    assert_violates(
        "waiting_and_done", check_queue, [*TWO_JOBS, take(5, 8, "x", "a"), read_queue(6, "ab", is_local=True, a="x")]
    )


def test_detects_phantom_job() -> None:
    assert_violates("failed_job", check_queue, [failed(1, 2, PutJob("q", "a")), read_queue(3, "a")])
    assert_violates("failed_job", check_queue, [take(1, 2, "x", "a"), put_job(3, 4, "a")])
    assert_violates("failed_job", check_queue, [read_queue(1, "a"), put_job(3, 4, "a")])
    assert_violates("failed_job", check_queue, [*TWO_JOBS, failed(5, 6, Take("q", "x")), read_queue(7, "b", a="x")])


def test_detects_jobs_taken_out_of_order() -> None:
    assert_violates("out_of_order", check_queue, [*TWO_JOBS, take(5, 6, "x", "b"), read_queue(7, "a", b="x")])
    assert_violates(
        "out_of_order", check_queue, [*TWO_JOBS, take(5, 6, "x", "a", newest=True), read_queue(7, "b", a="x")]
    )
    assert_violates("out_of_order", check_queue, [*TWO_JOBS, take(5, 6, "x", None), read_queue(7, "ab")])
    later = [take(5, 6, "x", "b"), take(7, 8, "y", "a")]
    assert_violates("out_of_order", check_queue, [*TWO_JOBS, *later, read_queue(9, "", a="y", b="x")])


# --- revisions --------------------------------------------------------------------------------------------------------


def response(called_at: int, returned_at: int, revision: int, *, changed: bool = False) -> Entry:
    return ok(called_at, returned_at, "something", revision=revision, changed=changed)


def test_ordered_revisions_pass() -> None:
    check_revisions(
        [
            response(1, 2, 5, changed=True),
            response(3, 4, 5),
            response(5, 8, 7, changed=True),
            response(6, 7, 6, changed=True),
        ]
    )


def test_detects_two_changes_with_the_same_revision() -> None:
    assert_violates(
        "revision_order", check_revisions, [response(1, 4, 5, changed=True), response(2, 3, 5, changed=True)]
    )


def test_detects_read_older_than_an_acknowledged_revision() -> None:
    assert_violates("revision_order", check_revisions, [response(1, 2, 5, changed=True), response(3, 4, 4)])
    assert_violates("revision_order", check_revisions, [response(1, 2, 5), response(3, 4, 4)])
    check_revisions([response(1, 3, 5, changed=True), response(2, 4, 4)])


def test_detects_change_at_a_revision_that_was_already_read() -> None:
    assert_violates("revision_order", check_revisions, [response(1, 2, 5), response(3, 4, 5, changed=True)])


# --- replicas ---------------------------------------------------------------------------------------------------------

K = b"k"


def local_read(called_at: int, floor: int, seen: Seen, revision: int) -> Entry:
    return ok(called_at, called_at + 1, LocalGet(K, floor), LocalSeen(seen, revision))


WRITES = [ok(1, 2, Put(K, b"a"), WriteResult(3)), ok(3, 4, Put(K, b"b"), WriteResult(5))]


def test_valid_local_reads_pass() -> None:
    absent = Seen(None, 0)
    count = check_reads(
        [*WRITES, local_read(5, 0, absent, 2), local_read(7, 0, Seen(b"a", 3), 4), local_read(9, 3, Seen(b"b", 5), 5)]
    )
    assert count == 3
    check_reads([*WRITES, unknown(5, Delete(K)), local_read(7, 0, absent, 6)])
    check_reads([unknown(1, Put(K, b"a")), local_read(2, 0, Seen(b"a", 9), 9)])


def test_detects_non_monotonic_local_read() -> None:
    assert_violates("local_read_went_back", check_reads, [*WRITES, local_read(5, 5, Seen(b"a", 3), 4)])


def test_detects_replica_missing_a_change() -> None:
    assert_violates("replica_lacks_a_change", check_reads, [*WRITES, local_read(5, 0, Seen(b"a", 3), 5)])
    assert_violates("replica_lacks_a_change", check_reads, [*WRITES, local_read(5, 0, Seen(None, 0), 7)])
    assert_violates("replica_lacks_a_change", check_reads, [*WRITES, ok(5, 6, Get(K), Seen(b"a", 3), revision=5)])


def test_detects_two_values_at_the_same_revision() -> None:
    assert_violates("two_values_of_one_revision", check_reads, [*WRITES, local_read(5, 0, Seen(b"a", 5), 5)])
    sums = [ok(1, 2, Add(K, 1), Sum(1, 3)), local_read(3, 0, Seen(b"2", 3), 3)]
    assert_violates("two_values_of_one_revision", check_reads, sums)


def test_detects_local_read_of_unwritten_value() -> None:
    assert_violates("unwritten_value", check_reads, [local_read(5, 0, Seen(b"x", 5), 5)])
    assert_violates("unwritten_value", check_reads, [failed(1, 2, Put(K, b"x")), local_read(5, 0, Seen(b"x", 5), 5)])
    assert_violates(
        "unwritten_value", check_reads, [local_read(5, 0, Seen(b"x", 5), 5), ok(8, 9, Put(K, b"x"), WriteResult(5))]
    )
