"""Linearizability checker: search for an order of operations that explains every response and respects real time.

The algorithm is from Wing and Gong, "Testing and verifying concurrent objects" (1993), with the memoisation from Lowe,
"Testing for linearizability" (2017), as in Porcupine. Calls and returns form a linked list, and any operation called
before the first return may come next. The search picks one, unlinks it and continues, backtracking at dead ends. It
never revisits a configuration (the set of placed operations and the resulting state). Keys are checked independently,
because linearizability is a local property (Herlihy and Wing, 1990).

Operations with an unknown outcome would make the search exponential, because each may take effect at any later time or
not at all. They are therefore only placed in a chain directly before a known operation, and only if the chain enables
that operation or changes its effect. The search remains complete:
- An unknown operation need not take effect, so a chain can be dropped if it comes last, or if it affects neither the
  next known operation nor the resulting state.
- Of two configurations with the same known operations and state, the one that used a subset of the other's unknown
  operations allows every continuation that the other does. Supersets can be pruned.
- Of two identical unknown operations, the earlier can be placed wherever the later can, so only the earlier is tried.

If the search exceeds its step limit, it raises `CheckBudgetExceeded` without reaching a verdict.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Iterator, Sequence
from typing import Any, NamedTuple, Protocol, TypeVar

from tests.support.checkers.history import NEVER, Entry, format_entries
from tests.support.checkers.verdict import CheckBudgetExceeded, Inconsistent

# About one second of searching. A key in the register workload has 80 operations and takes hundreds of steps, or
# thousands if 30 to 90 % of the outcomes are unknown. A longer search would probably never finish, so spread such a
# workload over more keys instead.
STEPS_MAX = 1_000_000
# Minimising a counterexample takes several searches per operation, each about as long as the original. Once this budget
# is spent, the counterexample is left larger than necessary.
SHORTEN_STEPS_MAX = 1_000_000
# The number of operations listed in each section of a failure message, to keep it readable.
LISTED_OPERATIONS_MAX = 8
_RESPONSE_IGNORED = "response ignored"
UNKNOWN: Any = type("Unknown", (), {"__repr__": lambda _: "unknown"})()
"""The placeholder result of an operation with an unknown outcome."""

_State = TypeVar("_State", bound=Hashable)


class Model(Protocol[_State]):
    """The sequential behaviour of one key. States are hashable values."""

    initial: _State

    def key(self, operation: Any) -> Hashable:
        """Return the key that the operation reads or changes."""

    def step(self, state: _State, operation: Any, result: Any) -> tuple[bool, _State]:
        """Return whether `operation` can produce `result` in `state`, and the next state.

        An UNKNOWN result matches any response. In that case, return (False, _) if the operation is impossible or has no
        effect.
        """

    def filter_relevant(self, unknown: list[Entry], known: list[Entry]) -> list[Entry]:
        """Return the entries of `unknown` that could help to explain the `known` entries of the same key."""

    def describe(self, state: _State) -> str: ...


class Order(NamedTuple):
    """A search result: a complete linearization, or else the longest partial one."""

    complete: bool
    placed: tuple[Entry, ...]
    state: Any
    steps: int


def check(model: Model[Any], entries: Iterable[Entry], steps_max: int = STEPS_MAX) -> int:
    """Check every key and return the total number of search steps.

    Raise `Inconsistent` for the first key that is not linearizable, or `CheckBudgetExceeded` if a key takes more than
    `steps_max` steps.
    """
    by_key: dict[Hashable, list[Entry]] = {}
    for entry in entries:
        if not entry.is_failed:
            by_key.setdefault(model.key(entry.operation), []).append(entry)
    steps = 0
    for key, key_entries in by_key.items():
        order = find_order(model, key_entries, steps_max)
        steps += order.steps
        if not order.complete:
            try:
                message = _explain(model, key, key_entries, order)
            except CheckBudgetExceeded:
                # The violation is certain, but explaining it would take too long.
                message = f"{key!r}: {len(key_entries)} operations are not linearizable:\n{format_entries(key_entries)}"
            raise Inconsistent("linearizability", message)
    return steps


def find_order(model: Model[Any], entries: Sequence[Entry], steps_max: int = STEPS_MAX) -> Order:
    """Search for a linearization of one key's operations, which must not include failed ones."""
    known = [entry for entry in entries if entry.is_ok]
    unknown = model.filter_relevant([entry for entry in entries if entry.is_unknown], known)
    return _Search(model, known, unknown, steps_max).run()


class _Move(NamedTuple):
    op_index: int
    chain: tuple[int, ...]  # unknown operations placed directly before it
    state: Any
    used: int  # bitmask of the unknown operations placed so far


class _Search:
    def __init__(self, model: Model[Any], known: list[Entry], unknown: list[Entry], steps_max: int) -> None:
        self._model = model
        self._known = known
        self._unknown = sorted(unknown, key=lambda entry: entry.called)
        self._operations = [(entry.operation, entry.result) for entry in known]
        self._steps = 0
        self._steps_max = steps_max
        # For each unknown operation, a bitmask of the identical earlier ones, which must be used first.
        groups: dict[Any, int] = {}
        self._duplicates: list[int] = []
        for number, entry in enumerate(self._unknown):
            earlier = groups.get(entry.operation, 0)
            self._duplicates.append(earlier)
            groups[entry.operation] = earlier | 1 << number
        # A doubly linked list of events, with node 0 as its head. The call of known operation i is tagged i + 1, and
        # its return -(i + 1).
        events = sorted(
            [(entry.called, op_index + 1) for op_index, entry in enumerate(known)]
            + [(entry.returned, -op_index - 1) for op_index, entry in enumerate(known)]
        )
        self._event = [0, *(number for number, _ in events)]
        self._tags = [0, *(tag for _, tag in events)]
        length = len(events) + 1
        self._next = [*range(1, length), 0]
        self._prev = [length - 1, *range(length - 1)]
        self._call_at = [0] * len(known)
        self._return_at = [0] * len(known)
        for node in range(1, length):
            tag = self._tags[node]
            if tag > 0:
                self._call_at[tag - 1] = node
            else:
                self._return_at[-tag - 1] = node

    def run(self) -> Order:
        visited: dict[tuple[int, Any], list[int]] = {}
        state = self._model.initial
        used = 0
        placed = 0
        moves: list[Iterator[_Move]] = [self._moves(state, used)]
        path: list[_Move] = []
        best: list[_Move] = []
        goal = len(self._known)
        while len(path) < goal:
            move = next(moves[-1], None)
            if move is None:
                moves.pop()
                if not path:
                    return self._order(best, complete=False)
                undone = path.pop()
                self._relink(undone.op_index)
                placed &= ~(1 << undone.op_index)
                continue
            configuration = (placed | 1 << move.op_index, move.state)
            seen = visited.get(configuration)
            if seen is None:
                visited[configuration] = [move.used]
            elif any(smaller & move.used == smaller for smaller in seen):
                continue
            else:
                seen.append(move.used)
            self._unlink(move.op_index)
            placed = configuration[0]
            path.append(move)
            if len(path) > len(best):
                best = path.copy()
            moves.append(self._moves(move.state, move.used))
        return self._order(path, complete=True)

    def _moves(self, state: Any, used: int) -> Iterator[_Move]:
        """Yield the possible next moves, ordered by the length of the chain of unknown operations they need."""
        step = self._model.step
        operations = self._operations
        tags = self._tags
        successors = self._next
        window: list[int] = []
        node = successors[0]
        while tags[node] > 0:
            window.append(tags[node] - 1)
            node = successors[node]
        bound = self._event[node]  # the first return: operations called after it cannot come next
        direct_responses: list[tuple[bool, Any]] = []
        self._spend(len(window))
        for op_index in window:
            response = step(state, *operations[op_index])
            direct_responses.append(response)
            if response[0]:
                yield _Move(op_index, (), response[1], used)
        unknown = self._unknown
        duplicates = self._duplicates
        used_sets_by_state: dict[Any, list[int]] = {state: [used]}
        frontier: list[tuple[Any, int, tuple[int, ...]]] = [(state, used, ())]
        while frontier:
            next_frontier: list[tuple[Any, int, tuple[int, ...]]] = []
            for chain_state, chain_used, chain in frontier:
                for number, entry in enumerate(unknown):
                    if entry.called > bound:
                        break
                    bit = 1 << number
                    if chain_used & bit or duplicates[number] & ~chain_used:
                        continue
                    self._spend(1)
                    is_possible, next_state = step(chain_state, entry.operation, UNKNOWN)
                    if not is_possible:
                        continue
                    next_used = chain_used | bit
                    known_sets = used_sets_by_state.setdefault(next_state, [])
                    if any(smaller & next_used == smaller for smaller in known_sets):
                        continue
                    known_sets.append(next_used)
                    next_chain = (*chain, number)
                    next_frontier.append((next_state, next_used, next_chain))
                    self._spend(len(window))
                    for op_index, direct_response in zip(window, direct_responses, strict=True):
                        response = step(next_state, *operations[op_index])
                        if response[0] and response != direct_response:
                            yield _Move(op_index, next_chain, response[1], next_used)
            frontier = next_frontier

    def _spend(self, steps: int) -> None:
        self._steps += steps
        if self._steps > self._steps_max:
            raise CheckBudgetExceeded(
                f"inconclusive: a key with {len(self._known)} known and {len(self._unknown)} unknown outcomes took "
                f"more than {self._steps_max} steps"
            )

    def _unlink(self, op_index: int) -> None:
        successors = self._next
        predecessors = self._prev
        for node in (self._call_at[op_index], self._return_at[op_index]):
            successors[predecessors[node]] = successors[node]
            predecessors[successors[node]] = predecessors[node]

    def _relink(self, op_index: int) -> None:
        successors = self._next
        predecessors = self._prev
        for node in (self._return_at[op_index], self._call_at[op_index]):
            successors[predecessors[node]] = node
            predecessors[successors[node]] = node

    def _order(self, path: list[_Move], *, complete: bool) -> Order:
        placed: list[Entry] = []
        for move in path:
            placed.extend(self._unknown[number] for number in move.chain)
            placed.append(self._known[move.op_index])
        state = path[-1].state if path else self._model.initial
        return Order(complete, tuple(placed), state, self._steps)


def _explain(model: Model[Any], key: Hashable, entries: list[Entry], partial_order: Order) -> str:
    """Describe the first invalid response, a valid order leading up to it and, if short, a minimal counterexample."""
    before, culprit = _first_violation(model, entries)
    order = find_order(model, before)
    placed = set(map(id, order.placed))
    pending = [entry for entry in _drop_irrelevant(model, before) if id(entry) not in placed]
    lines = [
        f"{key!r}: the first {len(before)} of {len(entries)} operations are not linearizable. The first invalid "
        "response is:",
        f"  {culprit}",
        f"A valid order of the other operations leaves {model.describe(order.state)}, and ends with:",
        *(f"  {entry}" for entry in order.placed[-LISTED_OPERATIONS_MAX:]),
    ]
    if pending:
        lines += ["Pending operations that this order does not use:", format_entries(pending, LISTED_OPERATIONS_MAX)]
    core = shorten(
        model, [culprit if _is_same(entry, culprit) else entry for entry in before], max(partial_order.steps, 1)
    )
    if len(core) <= LISTED_OPERATIONS_MAX and not any(entry.reason == _RESPONSE_IGNORED for entry in core):
        lines += ["Minimal counterexample:", format_entries(core)]
    return "\n".join(lines)


def _first_violation(model: Model[Any], entries: list[Entry]) -> tuple[list[Entry], Entry]:
    """Return the history before the first response that breaks linearizability, and that response's entry.

    Bisection works because later responses can never repair a violation.
    """
    completed = sorted((entry for entry in entries if entry.is_ok), key=lambda entry: entry.returned)

    def prefix(count: int) -> list[Entry]:
        """Return the history with only the first `count` responses. Pending operations get an unknown outcome."""
        next_event = completed[count].returned if count < len(completed) else NEVER
        return [
            _without_response(entry) if next_event <= entry.returned != NEVER else entry
            for entry in entries
            if entry.called < next_event
        ]

    good = 0
    bad = len(completed)
    while bad - good > 1:
        middle = (good + bad) // 2
        if find_order(model, prefix(middle)).complete:
            good = middle
        else:
            bad = middle
    return prefix(good), completed[good]


def _is_same(entry: Entry, other: Entry) -> bool:
    return entry.called == other.called


def shorten(model: Model[Any], entries: Sequence[Entry], steps: int) -> list[Entry]:
    """Shrink a non-linearizable history to a minimal counterexample. `steps` is the cost of the original search.

    Shrinking discards responses. This only relaxes the history, because an operation with an unknown outcome may take
    effect at any time or never. The first pass drops operations that then become irrelevant, and the second reduces
    others to possible writes.
    """
    core = _drop_irrelevant(model, list(entries))
    budget = SHORTEN_STEPS_MAX
    for must_shrink in (True, False):
        size = max(1, len(core) // 2)
        while size:
            start = 0
            while start < len(core):
                discarded = sum(1 for entry in core[start : start + size] if entry.is_ok)
                if discarded:
                    if budget < 4 * steps:
                        return core
                    relaxed = [
                        _without_response(entry) if start <= index < start + size and entry.is_ok else entry
                        for index, entry in enumerate(core)
                    ]
                    relaxed = _drop_irrelevant(model, relaxed)
                    if not must_shrink or len(relaxed) <= len(core) - discarded:
                        cost, is_violation = _try_refute(model, relaxed, min(budget, 4 * steps))
                        budget -= cost
                        if is_violation:
                            core = relaxed
                            continue
                start += size
            size //= 2
    return core


def _try_refute(model: Model[Any], entries: Sequence[Entry], steps_max: int) -> tuple[int, bool]:
    """Return the steps taken and whether the history was proved non-linearizable within `steps_max`."""
    try:
        order = find_order(model, entries, steps_max)
    except CheckBudgetExceeded:
        return steps_max, False
    return max(order.steps, 1), not order.complete


def _without_response(entry: Entry) -> Entry:
    return Entry(
        entry.history, entry.worker, entry.operation, entry.called, entry.called_at_s, reason=_RESPONSE_IGNORED
    )


def _drop_irrelevant(model: Model[Any], entries: list[Entry]) -> list[Entry]:
    known = [entry for entry in entries if entry.is_ok]
    unknown = model.filter_relevant([entry for entry in entries if entry.is_unknown], known)
    return sorted(known + unknown, key=lambda entry: entry.called)
