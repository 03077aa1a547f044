"""Checks linearizability: is there an order of the operations that explains every response and respects real time?

The search is that of Wing and Gong, "Testing and verifying concurrent objects" (1993), with the memoisation of Lowe,
"Testing for linearizability" (2017), as in Porcupine. Calls and returns form a linked list. Each operation that was
called before the first return may come next. The search places one of them, takes it out of the list, and goes on. It
remembers each configuration (the placed operations and the resulting state) that led nowhere, and never enters it
again. Each key is checked by itself, which is enough, because linearizability is local (Herlihy and Wing, 1990).

Operations of unknown outcome make the search exponential, because each may take effect at any later time, or never. So
the search does not place them by themselves. It places a chain of them directly before an operation of known outcome,
if the chain makes that operation possible or changes its effect. This misses no order:
- If a chain changes neither the next known operation nor the state after it, the order is also valid without the chain,
  because an unknown operation need not take effect. The same is true for unknown operations at the end.
- Take two configurations with the same known operations and the same state, where one has used fewer unknown operations
  (a subset). It can go on in every way in which the other can. So only the smallest sets are remembered.
- Of two equal unknown operations, only the one that was called first is tried. It can stand wherever the other can.

The number of steps is bounded. Past the bound, the search raises `CheckBudgetExceeded` and claims nothing.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Iterator, Sequence
from typing import Any, NamedTuple, Protocol, TypeVar

from tests.support.checkers.history import NEVER, Entry, told
from tests.support.checkers.verdict import CheckBudgetExceeded, Inconsistent

# In the register workload a key has 80 operations. The search needs some hundreds of steps for it, or some thousands if
# 30 to 90 % of the outcomes are unknown (tests/selftests/checkers/test_property.py allows a tenth of this limit). A
# million steps take about a second. A longer search would probably never end, so its workload should use more keys.
STEPS_MAX = 1_000_000
# Finding the shortest contradictory part takes several searches for each operation, each about as long as the first
# one. After a long first search that is too slow. The message then shows more operations than necessary.
SHORTEN_STEPS_MAX = 1_000_000
# A reader can still follow this many operations.
TAIL = 8
_LEFT_OUT = "whatever the answer was"
UNKNOWN: Any = type("Unknown", (), {"__repr__": lambda _: "unknown"})()
"""The result of an operation whose result is not known."""

_State = TypeVar("_State", bound=Hashable)


class Model(Protocol[_State]):
    """The sequential behaviour of one key. States are hashable values."""

    initial: _State

    def key(self, operation: Any) -> Hashable:
        """Return the key that the operation reads or changes."""

    def step(self, state: _State, operation: Any, result: Any) -> tuple[bool, _State]:
        """Return whether `operation` can answer `result` in `state`, and the state after it. If the result is UNKNOWN,
        any response is possible; then return (False, _) if the operation cannot happen here or changes nothing."""

    def useful(self, unknown: list[Entry], known: list[Entry]) -> list[Entry]:
        """Return the operations of unknown outcome on one key that may help to explain the known ones."""

    def describe(self, state: _State) -> str: ...


class Order(NamedTuple):
    """The result of a search: a complete order, or the longest order that explains a part of the known operations."""

    complete: bool
    placed: tuple[Entry, ...]
    state: Any
    steps: int


def check(model: Model[Any], entries: Iterable[Entry], steps_max: int = STEPS_MAX) -> int:
    """Check every key. Returns the number of steps. Raises `Inconsistent("linearizability")` for the first key without
    a valid order, and `CheckBudgetExceeded` if one key takes more than `steps_max` steps."""
    by_key: dict[Hashable, list[Entry]] = {}
    for entry in entries:
        if not entry.is_failed:
            by_key.setdefault(model.key(entry.operation), []).append(entry)
    steps = 0
    for key, of_key in by_key.items():
        found = find_order(model, of_key, steps_max)
        steps += found.steps
        if not found.complete:
            try:
                story = _story(model, key, of_key, found)
            except CheckBudgetExceeded:
                # It is certain that no order exists. Only the explanation would take too long.
                story = f"{key!r}: no order explains its {len(of_key)} operations:\n{told(of_key)}"
            raise Inconsistent("linearizability", story)
    return steps


def find_order(model: Model[Any], entries: Sequence[Entry], steps_max: int = STEPS_MAX) -> Order:
    """Search for an order of the operations on one key. Operations that surely failed must not be among them."""
    known = [entry for entry in entries if entry.is_ok]
    unknown = model.useful([entry for entry in entries if entry.is_unknown], known)
    return _Search(model, known, unknown, steps_max).run()


class _Move(NamedTuple):
    which: int
    chain: tuple[int, ...]  # unknown operations placed directly before it
    state: Any
    used: int  # bits of all unknown operations placed so far


class _Search:
    def __init__(self, model: Model[Any], known: list[Entry], unknown: list[Entry], steps_max: int) -> None:
        self._model = model
        self._known = known
        self._unknown = sorted(unknown, key=lambda entry: entry.called)
        self._operations = [(entry.operation, entry.result) for entry in known]
        self._steps = 0
        self._steps_max = steps_max
        # Of equal unknown operations, only the first unused one is tried. `twins` has the bits of the ones before it.
        groups: dict[Any, int] = {}
        self._twins: list[int] = []
        for number, entry in enumerate(self._unknown):
            before = groups.get(entry.operation, 0)
            self._twins.append(before)
            groups[entry.operation] = before | 1 << number
        # The linked list of events in their order. Node 0 is the head. A call is +(which+1), a return is -(which+1).
        events = sorted(
            [(entry.called, which + 1) for which, entry in enumerate(known)]
            + [(entry.returned, -which - 1) for which, entry in enumerate(known)]
        )
        self._event = [0, *(number for number, _ in events)]
        self._says = [0, *(says for _, says in events)]
        length = len(events) + 1
        self._next = [*range(1, length), 0]
        self._back = [length - 1, *range(length - 1)]
        self._call_at = [0] * len(known)
        self._return_at = [0] * len(known)
        for node in range(1, length):
            says = self._says[node]
            if says > 0:
                self._call_at[says - 1] = node
            else:
                self._return_at[-says - 1] = node

    def run(self) -> Order:
        failed: dict[tuple[int, Any], list[int]] = {}
        state, used, placed = self._model.initial, 0, 0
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
                self._unlift(undone.which)
                placed &= ~(1 << undone.which)
                continue
            configuration = (placed | 1 << move.which, move.state)
            seen = failed.get(configuration)
            if seen is None:
                failed[configuration] = [move.used]
            elif any(smaller & move.used == smaller for smaller in seen):
                continue
            else:
                seen.append(move.used)
            self._lift(move.which)
            placed = configuration[0]
            path.append(move)
            if len(path) > len(best):
                best = path.copy()
            moves.append(self._moves(move.state, move.used))
        return self._order(path, complete=True)

    def _moves(self, state: Any, used: int) -> Iterator[_Move]:
        """Yield the operations that can be placed next. First those that need no unknown operation, then those that a
        chain of unknown ones makes possible, shorter chains first."""
        step, operations, says, follows = self._model.step, self._operations, self._says, self._next
        window: list[int] = []
        node = follows[0]
        while says[node] > 0:
            window.append(says[node] - 1)
            node = follows[node]
        bound = self._event[node]  # the first return: operations called after it cannot come next
        direct: list[tuple[bool, Any]] = []
        self._spend(len(window))
        for which in window:
            response = step(state, *operations[which])
            direct.append(response)
            if response[0]:
                yield _Move(which, (), response[1], used)
        unknown, twins = self._unknown, self._twins
        smallest: dict[Any, list[int]] = {state: [used]}
        frontier: list[tuple[Any, int, tuple[int, ...]]] = [(state, used, ())]
        while frontier:
            longer: list[tuple[Any, int, tuple[int, ...]]] = []
            for at, at_used, chain in frontier:
                for number, entry in enumerate(unknown):
                    if entry.called > bound:
                        break
                    bit = 1 << number
                    if at_used & bit or twins[number] & ~at_used:
                        continue
                    self._spend(1)
                    can, after = step(at, entry.operation, UNKNOWN)
                    if not can:
                        continue
                    after_used = at_used | bit
                    known_sets = smallest.setdefault(after, [])
                    if any(smaller & after_used == smaller for smaller in known_sets):
                        continue
                    known_sets.append(after_used)
                    after_chain = (*chain, number)
                    longer.append((after, after_used, after_chain))
                    self._spend(len(window))
                    for which, without in zip(window, direct, strict=True):
                        response = step(after, *operations[which])
                        if response[0] and response != without:
                            yield _Move(which, after_chain, response[1], after_used)
            frontier = longer

    def _spend(self, steps: int) -> None:
        self._steps += steps
        if self._steps > self._steps_max:
            raise CheckBudgetExceeded(
                f"not decided: {len(self._known)} operations of known and {len(self._unknown)} of unknown outcome on "
                f"one key took more than {self._steps_max} steps"
            )

    def _lift(self, which: int) -> None:
        follows, back = self._next, self._back
        for node in (self._call_at[which], self._return_at[which]):
            follows[back[node]] = follows[node]
            back[follows[node]] = back[node]

    def _unlift(self, which: int) -> None:
        follows, back = self._next, self._back
        for node in (self._return_at[which], self._call_at[which]):
            follows[back[node]] = node
            back[follows[node]] = node

    def _order(self, path: list[_Move], *, complete: bool) -> Order:
        placed: list[Entry] = []
        for move in path:
            placed.extend(self._unknown[number] for number in move.chain)
            placed.append(self._known[move.which])
        state = path[-1].state if path else self._model.initial
        return Order(complete, tuple(placed), state, self._steps)


# --- the message ------------------------------------------------------------------------------------------------------


def _story(model: Model[Any], key: Hashable, entries: list[Entry], found: Order) -> str:
    """Explain the contradiction: the first response that no order explains, a valid order of the operations before it,
    and the smallest contradictory part if that is short."""
    before, culprit = _first_inexplicable(model, entries)
    order = find_order(model, before)
    placed = set(map(id, order.placed))
    beside = [entry for entry in _only_useful(model, before) if id(entry) not in placed]
    lines = [
        f"{key!r}: the answers to the first {len(before)} of {len(entries)} operations cannot all be true. The "
        "contradiction comes with this one:",
        f"  {culprit}",
        f"An order of the other operations leaves {model.describe(order.state)}, and ends:",
        *(f"  {entry}" for entry in order.placed[-TAIL:]),
    ]
    if beside:
        lines += ["These had not been answered yet, and that order does not need them:", told(beside, TAIL)]
    core = shorten(model, [culprit if _is_same(entry, culprit) else entry for entry in before], max(found.steps, 1))
    if len(core) <= TAIL and not any(entry.reason == _LEFT_OUT for entry in core):
        lines += ["No order explains even these operations:", told(core)]
    return "\n".join(lines)


def _first_inexplicable(model: Model[Any], entries: list[Entry]) -> tuple[list[Entry], Entry]:
    """Return the first response that no order explains together with the earlier ones, and the history up to it.
    In that history, operations that had not been answered yet have an unknown outcome. Uses bisection, because
    later answers never help."""
    answered = sorted((entry for entry in entries if entry.is_ok), key=lambda entry: entry.returned)

    def until(count: int) -> list[Entry]:
        """Return the history with only the first `count` answers. Operations called before the next response are in it,
        without their responses."""
        next_event = answered[count].returned if count < len(answered) else NEVER
        return [
            _without_response(entry) if next_event <= entry.returned != NEVER else entry
            for entry in entries
            if entry.called < next_event
        ]

    good, bad = 0, len(answered)
    while bad - good > 1:
        middle = (good + bad) // 2
        if find_order(model, until(middle)).complete:
            good = middle
        else:
            bad = middle
    return until(good), answered[good]


def _is_same(entry: Entry, other: Entry) -> bool:
    return entry.called == other.called


def shorten(model: Model[Any], entries: Sequence[Entry], steps: int) -> list[Entry]:
    """Return a smallest part of a contradictory history that is still contradictory.

    An operation is left out by removing its response. With an unknown outcome it may take effect whenever that helps,
    or never. So if the rest is contradictory, the whole history is. `steps` is the cost of the first search.

    First remove the operations that the message need not mention at all. Then reduce others to possible writes.
    """
    core = _only_useful(model, list(entries))
    allowance = SHORTEN_STEPS_MAX
    for must_vanish in (True, False):
        size = max(1, len(core) // 2)
        while size:
            at = 0
            while at < len(core):
                chosen = sum(1 for entry in core[at : at + size] if entry.is_ok)
                if chosen:
                    if allowance < 4 * steps:
                        return core
                    weaker = [
                        _without_response(entry) if at <= place < at + size and entry.is_ok else entry
                        for place, entry in enumerate(core)
                    ]
                    weaker = _only_useful(model, weaker)
                    if not must_vanish or len(weaker) <= len(core) - chosen:
                        took, still = _is_inexplicable(model, weaker, min(allowance, 4 * steps))
                        allowance -= took
                        if still:
                            core = weaker
                            continue
                at += size
            size //= 2
    return core


def _is_inexplicable(model: Model[Any], entries: Sequence[Entry], steps_max: int) -> tuple[int, bool]:
    """Return the number of steps and whether the history is contradictory. False if that was not
    found within the limit."""
    try:
        found = find_order(model, entries, steps_max)
    except CheckBudgetExceeded:
        return steps_max, False
    return max(found.steps, 1), not found.complete


def _without_response(entry: Entry) -> Entry:
    return Entry(entry.history, entry.worker, entry.operation, entry.called, entry.called_at_s, reason=_LEFT_OUT)


def _only_useful(model: Model[Any], entries: list[Entry]) -> list[Entry]:
    known = [entry for entry in entries if entry.is_ok]
    unknown = model.useful([entry for entry in entries if entry.is_unknown], known)
    return sorted(known + unknown, key=lambda entry: entry.called)
