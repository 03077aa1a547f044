"""The sequential model of a register: put, get, delete, compare-and-put and bounded addition on one key.

A state is the value and what is known about its mod_revision. The response to a write shows the revision. For a write
of unknown outcome only a lower bound is known (later than the revision before it), until a read shows the revision.
Revisions make the model strict: the same value at another revision is another write.
"""

from __future__ import annotations

from collections.abc import Hashable
from typing import Any, NamedTuple

from msgspec import Struct

from kvstore.protocol.model import INT64_MAX, INT64_MIN
from tests.support.checkers.history import Entry
from tests.support.checkers.linearizability import UNKNOWN

# The revision in a response that was not asked to show it.
UNSEEN = -1


# --- operations -------------------------------------------------------------------------------------------------------


class Get(Struct, frozen=True, gc=False):
    key: bytes

    def __str__(self) -> str:
        return f"get {_text(self.key)}"


class Put(Struct, frozen=True, gc=False):
    key: bytes
    value: bytes

    def __str__(self) -> str:
        return f"put {_text(self.key)} = {_text(self.value)}"


class Delete(Struct, frozen=True, gc=False):
    key: bytes

    def __str__(self) -> str:
        return f"delete {_text(self.key)}"


class Swap(Struct, frozen=True, gc=False):
    """Put `value` if the key holds `expected` (never true for an absent key). If `expected` is None, put it if the
    mod_revision is `expected_revision` (0: absent)."""

    key: bytes
    value: bytes
    expected: bytes | None
    expected_revision: int = 0

    def __str__(self) -> str:
        held = f"revision {self.expected_revision}" if self.expected is None else _text(self.expected)
        return f"swap {_text(self.key)} from {held} to {_text(self.value)}"


class Add(Struct, frozen=True, gc=False):
    key: bytes
    delta: int
    min: int | None = None
    max: int | None = None

    def __str__(self) -> str:
        bounds = "" if self.min is None and self.max is None else f" within [{self.min}, {self.max}]"
        return f"add {self.delta} to {_text(self.key)}{bounds}"


# --- results ----------------------------------------------------------------------------------------------------------


class Seen(Struct, frozen=True, gc=False):
    """A record as a response showed it. `value` None: the key is absent. `revision` is its mod_revision, or
    UNSEEN if it was not shown."""

    value: bytes | None
    revision: int = UNSEEN

    def __str__(self) -> str:
        if self.value is None:
            return "absent"
        return _text(self.value) + (f" of revision {self.revision}" if self.revision != UNSEEN else "")


class Wrote(Struct, frozen=True, gc=False):
    """The result of a put or delete. `before`: the previous record, if it was requested. `revision` is UNSEEN if it was
    not shown, or if a delete found nothing."""

    revision: int = UNSEEN
    before: Seen | None = None

    def __str__(self) -> str:
        return "done" + (f", before: {self.before}" if self.before is not None else "")


class Swapped(Struct, frozen=True, gc=False):
    """The result of a swap: whether the comparison held, the previous record if it was
    requested, and the new revision."""

    succeeded: bool
    seen: Seen | None = None
    revision: int = UNSEEN

    def __str__(self) -> str:
        return ("swapped" if self.succeeded else "not swapped") + (
            f", was {self.seen}" if self.seen is not None else ""
        )


class Sum(Struct, frozen=True, gc=False):
    value: int
    revision: int = UNSEEN

    def __str__(self) -> str:
        return f"now {self.value}"


class Refusal(Struct, frozen=True, gc=False):
    """The store looked at the value and refused an addition: `out_of_range`, `overflow` or `not_a_number`. The value
    did not change, but the response tells something about it."""

    code: str

    def __str__(self) -> str:
        return self.code


# --- the model --------------------------------------------------------------------------------------------------------


class State(NamedTuple):
    value: bytes | None
    revision: int  # the revision of the last change, deletions included, or a lower bound
    is_exact: bool  # False: `revision` is only a lower bound


_CANNOT: tuple[bool, State] = (False, State(None, 0, True))


class RegisterModel:
    """The model described in the module's docstring. A key is absent at first."""

    initial = State(None, 0, True)

    def key(self, operation: Any) -> Hashable:
        key: bytes = operation.key
        return key

    def describe(self, state: State) -> str:
        if state.value is None:
            return "an absent record"
        return f"{_text(state.value)} of {'revision' if state.is_exact else 'a revision after'} {state.revision}"

    def step(self, state: State, operation: Any, result: Any) -> tuple[bool, State]:
        if result is UNKNOWN:
            return self._attempt(state, operation)
        kind = type(operation)
        if kind is Get:
            seen = _matched(state, result)
            return (True, seen) if seen is not None else _CANNOT
        if kind is Put or kind is Delete:
            if result.before is not None:
                met = _matched(state, result.before)
                if met is None:
                    return _CANNOT
                state = met
            if kind is Put:
                return _written(state, operation.value, result.revision)
            if state.value is None:
                return (True, state) if result.revision == UNSEEN else _CANNOT
            return _written(state, None, result.revision)
        if kind is Swap:
            if result.seen is not None:
                met = _matched(state, result.seen)
                if met is None:
                    return _CANNOT
                state = met
            holds = _compare(state, operation)
            if holds is not None and holds is not result.succeeded:
                return _CANNOT
            return _written(state, operation.value, result.revision) if result.succeeded else (True, state)
        assert kind is Add
        code, total = _sum(state, operation)
        if type(result) is Refusal:
            return (True, state) if code == result.code else _CANNOT
        if code or total != result.value:
            return _CANNOT
        return _written(state, b"%d" % total, result.revision)

    def _attempt(self, state: State, operation: Any) -> tuple[bool, State]:
        kind = type(operation)
        if kind is Put:
            value = operation.value
        elif kind is Delete and state.value is not None:
            value = None
        elif kind is Swap and _compare(state, operation) is not False:
            value = operation.value
        elif kind is Add:
            code, total = _sum(state, operation)
            if code:
                return _CANNOT
            value = b"%d" % total
        else:
            return _CANNOT
        return True, State(value, state.revision, False)

    def useful(self, unknown: list[Entry], known: list[Entry]) -> list[Entry]:
        """Drop the reads. Also drop writes of values that nobody has seen, if each response of a known operation either
        shows the complete state before it or does not depend on it (a plain put).

        Why no order is missed: take an order that explains the known operations and contains such a write U of value v.
        Look at the known operations between U and the next effective write. None of them shows v, because nobody has
        seen v. So the next known operation does not depend on v: it is a put, and that is the next write. Other unknown
        operations in between can be left out like U, unless a known operation needs them. Such an operation would be a
        swap that expects v and whose own value is seen, directly or through more such swaps. In that case v counts as
        seen. So the order without U explains the rest as well. Additions make new values from old ones. So on keys with
        additions everything is kept.
        """
        useful = [entry for entry in unknown if type(entry.operation) is not Get]
        shown: set[bytes | None] = set()
        for entry in known:
            if type(entry.operation) is Put and entry.result.before is None:
                continue
            seen = _shown(entry)
            if seen is None:
                return useful
            shown.add(seen.value)
        if any(type(entry.operation) is Add for entry in useful):
            return useful
        kept: list[Entry] = []
        rest = useful
        while True:
            found = [entry for entry in rest if _value_of(entry.operation) in shown]
            if not found:
                return sorted(kept, key=lambda entry: entry.called)
            kept += found
            rest = [entry for entry in rest if _value_of(entry.operation) not in shown]
            for entry in found:
                if type(entry.operation) is Swap:
                    if entry.operation.expected is None and entry.operation.expected_revision:
                        return useful  # it expects a revision, and nobody knows whose that is
                    shown.add(entry.operation.expected)


def _matched(state: State, seen: Seen) -> State | None:
    """Return the state with the facts that `seen` adds, or None if `seen` contradicts it."""
    if state.value != seen.value:
        return None
    if seen.value is None or seen.revision == UNSEEN:
        return state
    if state.is_exact:
        return state if state.revision == seen.revision else None
    return State(state.value, seen.revision, True) if seen.revision > state.revision else None


def _written(state: State, value: bytes | None, revision: int) -> tuple[bool, State]:
    if revision == UNSEEN:
        return True, State(value, state.revision, False)
    # Every change increases the revision. After an inexact one, there have been at least two changes since the bound.
    if revision <= state.revision + (0 if state.is_exact else 1):
        return _CANNOT
    return True, State(value, revision, True)


def _compare(state: State, swap: Swap) -> bool | None:
    """Return whether the comparison holds, or None if that depends on a revision that nobody has seen."""
    if swap.expected is not None:
        return state.value == swap.expected
    if state.value is None or not swap.expected_revision:
        return state.value is None and not swap.expected_revision
    if state.is_exact:
        return state.revision == swap.expected_revision
    return None if swap.expected_revision > state.revision else False


def _sum(state: State, add: Add) -> tuple[str, int]:
    """Return the error code of a refused addition, or "" and the sum."""
    value = state.value if state.value is not None else b"0"
    if not value.lstrip(b"-").isdigit():
        return "not_a_number", 0
    total = int(value) + add.delta
    if not INT64_MIN <= total <= INT64_MAX:
        return "overflow", 0
    if (add.min is not None and total < add.min) or (add.max is not None and total > add.max):
        return "out_of_range", 0
    return "", total


def _shown(entry: Entry) -> Seen | None:
    """Return the complete state that a known operation showed, or None."""
    kind = type(entry.operation)
    shown: Seen | None = None
    if kind is Get:
        shown = entry.result
    elif kind is Put or kind is Delete:
        shown = entry.result.before
    elif kind is Swap:
        shown = entry.result.seen
    return shown


def _value_of(operation: Any) -> bytes | None:
    return None if type(operation) is Delete else operation.value


def _text(data: bytes) -> str:
    return data.decode(errors="backslashreplace") or "''"
