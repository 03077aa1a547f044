"""Compares the checkers with a brute-force search over every order of a small history.

Each history comes from a real serial execution, with random call times, return times and outcomes. One response is
often corrupted afterwards, so both verdicts are common. An uncorrupted history must always be valid.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Sequence
from random import Random
from typing import Any

import pytest

from tests.support.checkers.history import NEVER, Entry, History, Outcome
from tests.support.checkers.linearizability import check, find_order, shorten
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
from tests.support.checkers.revisions import check_revisions
from tests.support.checkers.transactions.append import Append, Lists, Read, Steps, check_append
from tests.support.checkers.verdict import Inconsistent

pytestmark = pytest.mark.slow

K = b"k"
HISTORY_COUNT = 3_000
_HISTORY = History(lambda: 0.0)
Orders = Generator[list[Entry], bool, None]


class SerialExecution:
    """A minimal single-register store that applies operations serially, but records overlapping calls."""

    def __init__(self, rng: Random) -> None:
        self.rng = rng
        self.value: bytes | None = None
        self.revision = 0
        self.mod_revision = 0
        self.entries: list[Entry] = []

    def run(self, operations: Sequence[Any], apply: Callable[[Any], Any], unknown_probability: float) -> list[Entry]:
        """Apply operation n at time n, and return a history in which its call and return are spread around that."""
        events: list[tuple[float, str, int]] = []
        responses: list[Any] = []
        for number, operation in enumerate(operations):
            spread = self.rng.choice((0.4, 4.0))
            events.append((number - self.rng.random() * spread, "call", number))
            events.append((number + self.rng.random() * spread, "return", number))
            is_unknown = self.rng.random() < unknown_probability
            takes_effect = not is_unknown or self.rng.random() < 0.5
            response = apply(operation) if takes_effect else None
            responses.append(None if is_unknown else response)
        events.sort()
        called: dict[int, int] = {}
        for event, (_, kind, number) in enumerate(events):
            if kind == "call":
                called[number] = event
                continue
            operation = operations[number]
            if responses[number] is None:
                entry = Entry(_HISTORY, 0, operation, called[number], 0.0, Outcome.UNKNOWN)
            else:
                result, revision, changed = responses[number]
                entry = Entry(_HISTORY, 0, operation, called[number], 0.0, Outcome.OK, result, event)
                entry.revision = revision
                entry.changed = changed
            self.entries.append(entry)
        self.entries.sort(key=lambda entry: entry.called)
        return self.entries

    def apply(self, operation: Any) -> tuple[Any, int, bool]:
        before = self.seen()
        result = self._execute(operation, before)
        changed = self.seen() != before
        return result, self.revision, changed

    def seen(self) -> Seen:
        return Seen(self.value, self.mod_revision if self.value is not None else 0)

    def _set(self, value: bytes | None) -> int:
        self.revision += 1
        self.value, self.mod_revision = value, self.revision
        return self.revision

    def _execute(self, operation: Any, before: Seen) -> Any:
        returns_previous = self.rng.random() < 0.5
        if isinstance(operation, Get):
            return before
        if isinstance(operation, Put):
            return WriteResult(self._set(operation.value), before if returns_previous else None)
        if isinstance(operation, Delete):
            if self.value is None:
                return WriteResult(before=before)
            return WriteResult(self._set(None), before if returns_previous else None)
        if isinstance(operation, Swap):
            if operation.expected is not None:
                matches = self.value == operation.expected
            else:
                matches = before.revision == operation.expected_revision
            seen = before if returns_previous else None
            return SwapResult(True, seen, self._set(operation.value)) if matches else SwapResult(False, seen)
        value = int(self.value or b"0")
        if operation.min is not None and value + operation.delta < operation.min:
            return Rejection("out_of_range")
        return Sum(value + operation.delta, self._set(b"%d" % (value + operation.delta)))


def draw_operation(rng: Random, *, with_additions: bool) -> Any:
    kind = rng.randrange(7)
    value = rng.choice((b"1", b"2", b"3"))
    if kind < 2:
        return Get(K)
    if kind == 2 and with_additions:
        return Add(K, rng.choice((1, 1, -1, 2)), rng.choice((None, 0)))
    if kind == 3:
        return Delete(K)
    if kind == 4:
        return Swap(K, value, rng.choice((b"1", b"2", None)), rng.choice((0, 1, 2)))
    return Put(K, value)


def draw_register(rng: Random, size: int) -> list[Entry]:
    with_additions = rng.random() < 0.5
    operations = [draw_operation(rng, with_additions=with_additions) for _ in range(rng.randint(2, size))]
    execution = SerialExecution(rng)
    return execution.run(operations, execution.apply, rng.choice((0.0, 0.4)))


def corrupt_register(rng: Random, entries: list[Entry]) -> None:
    """Corrupt one response, or mark a successful write as failed."""
    ok_entries = [entry for entry in entries if entry.is_ok]
    if not ok_entries:
        return
    entry = rng.choice(ok_entries)
    result = entry.result
    if isinstance(result, Seen):
        entry.result = Seen(rng.choice((None, b"1", b"2", b"3")))
    elif isinstance(result, SwapResult):
        entry.result = SwapResult(not result.succeeded)
    elif isinstance(result, Sum):
        entry.result = Sum(result.value + rng.choice((-1, 1)))
    elif isinstance(result, WriteResult):
        entry.outcome = Outcome.FAILED


def strip_revisions(entries: list[Entry]) -> None:
    """Remove the revisions, because the brute-force search compares only values."""
    for entry in entries:
        result = entry.result
        if isinstance(result, Seen):
            entry.result = Seen(result.value)
        elif isinstance(result, WriteResult):
            entry.result = WriteResult(before=Seen(result.before.value) if result.before is not None else None)
        elif isinstance(result, SwapResult):
            entry.result = SwapResult(result.succeeded, Seen(result.seen.value) if result.seen is not None else None)
        elif isinstance(result, Sum):
            entry.result = Sum(result.value)


def has_swap_by_revision(entries: list[Entry]) -> bool:
    return any(isinstance(entry.operation, Swap) and entry.operation.expected is None for entry in entries)


def every_order(entries: list[Entry]) -> Orders:
    """Yield, depth first, every sequence of successful and unknown operations that respects real-time order.

    Send True to extend the sequence just yielded, or False to prune it.
    """
    ok_entries = [entry for entry in entries if entry.is_ok]
    candidates = [entry for entry in entries if not entry.is_failed]

    def extend(order: list[Entry]) -> Orders:
        should_extend = yield order
        if not should_extend:
            return
        remaining = [entry for entry in candidates if entry not in order]
        bound = min((entry.returned for entry in remaining), default=NEVER)
        for entry in remaining:
            if entry.called <= bound:
                yield from extend([*order, entry])

    assert all(entry.returned != NEVER for entry in ok_entries)
    return extend([])


def has_valid_order(entries: list[Entry], explains: Callable[[list[Entry]], bool]) -> bool:
    ok_count = sum(1 for entry in entries if entry.is_ok)
    orders = every_order(entries)
    order = next(orders)
    while True:
        is_valid = explains(order)
        if is_valid and sum(1 for entry in order if entry.is_ok) == ok_count:
            return True
        try:
            order = orders.send(is_valid)
        except StopIteration:
            return False


def explains_register(order: list[Entry]) -> bool:
    """Return whether executing the operations in this order reproduces their results."""
    store = SerialExecution(Random(0))
    for entry in order:
        before = store.value
        response = store.apply(entry.operation)[0]
        result = entry.result
        if not entry.is_ok:
            continue
        if isinstance(result, Seen) and result.value != before:
            return False
        if isinstance(result, WriteResult) and result.before is not None and result.before.value != before:
            return False
        if isinstance(result, SwapResult):  # noqa: SIM102
            if result.succeeded != response.succeeded or (result.seen is not None and result.seen.value != before):
                return False
        if isinstance(result, Sum) and (not isinstance(response, Sum) or response.value != result.value):
            return False
        if isinstance(result, Rejection) and not isinstance(response, Rejection):
            return False
    return True


def compare_register(rng: Random) -> bool:
    entries = draw_register(rng, 6)
    while has_swap_by_revision(entries):
        entries = draw_register(rng, 6)
    if rng.random() < 0.6:
        corrupt_register(rng, entries)
    strip_revisions(entries)
    expected = has_valid_order(entries, explains_register)
    candidates = [entry for entry in entries if not entry.is_failed]
    search = find_order(RegisterModel(), candidates)
    assert search.complete is expected, "\n".join(map(str, entries))
    if not expected:
        counterexample = shorten(RegisterModel(), candidates, search.steps)
        assert not has_valid_order(counterexample, explains_register), "the shortened history must also be invalid"
    return expected


def test_register_checker_agrees_with_brute_force() -> None:
    verdicts = [compare_register(Random(seed)) for seed in range(HISTORY_COUNT)]
    assert HISTORY_COUNT / 10 < sum(verdicts) < HISTORY_COUNT * 9 / 10


@pytest.mark.parametrize("seed", range(20))
def test_long_uncorrupted_histories_are_valid(seed: int) -> None:
    rng = Random(seed)
    for _ in range(20):
        entries = draw_register(rng, 80)
        check(RegisterModel(), entries)
        check_revisions(entries)


# --- list-append ------------------------------------------------------------------------------------------------------


class ListStore:
    """A store of lists that executes transactions serially."""

    def __init__(self) -> None:
        self.lists: dict[str, tuple[int, ...]] = {}

    def apply(self, operation: Steps) -> tuple[Any, int, bool]:
        results: list[tuple[int, ...] | None] = []
        for step in operation.steps:
            current = self.lists.get(step.key, ())
            if isinstance(step, Append):
                self.lists[step.key] = (*current, step.element)
                results.append(None)
            else:
                results.append(current)
        return Lists(tuple(results)), 0, False


def draw_append(rng: Random) -> list[Entry]:
    elements = iter(range(1, 100))
    operations = []
    for _ in range(rng.randint(2, 5)):
        steps: list[Append | Read] = []
        for _ in range(rng.randint(1, 3)):
            key = rng.choice("ab")
            steps.append(Append(key, next(elements)) if rng.random() < 0.5 else Read(key))
        operations.append(Steps(tuple(steps)))
    return SerialExecution(rng).run(operations, ListStore().apply, rng.choice((0.0, 0.4)))


def corrupt_append(rng: Random, entries: list[Entry]) -> None:
    ok_entries = [entry for entry in entries if entry.is_ok]
    if not ok_entries:
        return
    entry = rng.choice(ok_entries)
    if rng.random() < 0.1:
        entry.outcome = Outcome.FAILED
        return
    lists = list(entry.result.lists)
    for index, seen in enumerate(lists):
        if seen is None or rng.random() < 0.5:
            continue
        changed = list(seen)
        kind = rng.randrange(4)
        if kind == 0 and changed:
            changed.pop()
        elif kind == 1 and changed:
            changed.pop(rng.randrange(len(changed)))
        elif kind == 2:
            rng.shuffle(changed)
        else:
            changed.append(rng.randint(1, 8))
        lists[index] = tuple(changed)
    entry.result = Lists(tuple(lists))


def explains_append(order: list[Entry]) -> bool:
    store = ListStore()
    return all(
        not entry.is_ok or result == entry.result for entry in order for result in [store.apply(entry.operation)[0]]
    )


def compare_append(rng: Random) -> bool:
    entries = draw_append(rng)
    if rng.random() < 0.6:
        corrupt_append(rng, entries)
    expected = has_valid_order(entries, explains_append)
    try:
        check_append(entries)
        verdict = ""
    except Inconsistent as error:
        verdict = str(error)
    assert (verdict == "") is expected, f"{verdict}\n" + "\n".join(map(str, entries))
    return expected


def test_append_checker_agrees_with_brute_force() -> None:
    verdicts = [compare_append(Random(seed)) for seed in range(HISTORY_COUNT)]
    assert HISTORY_COUNT / 10 < sum(verdicts) < HISTORY_COUNT * 9 / 10
