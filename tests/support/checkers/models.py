"""The sequential model of a register: put, get, delete, compare-and-put and bounded addition on one key.

A state consists of the value and what is known about its mod_revision. After a write with an unknown outcome, only a
lower bound is known until a read reveals the revision. Tracking revisions distinguishes two writes of the same value.
"""

from __future__ import annotations

from collections.abc import Hashable
from typing import Any, NamedTuple

from msgspec import Struct

from kvstore.protocol.model import INT64_MAX, INT64_MIN
from tests.support.checkers.history import Entry
from tests.support.checkers.linearizability import UNKNOWN

# Placeholder for a revision that the response did not include.
UNSEEN = -1


class Get(Struct, frozen=True, gc=False):
    key: bytes

    def __str__(self) -> str:
        return f"get {_display(self.key)}"


class Put(Struct, frozen=True, gc=False):
    key: bytes
    value: bytes

    def __str__(self) -> str:
        return f"put {_display(self.key)} = {_display(self.value)}"


class Delete(Struct, frozen=True, gc=False):
    key: bytes

    def __str__(self) -> str:
        return f"delete {_display(self.key)}"


class Swap(Struct, frozen=True, gc=False):
    """Put `value` if the key exists and contains `expected`.

    If `expected` is None, compare the mod_revision with `expected_revision` instead, where 0 means absent.
    """

    key: bytes
    value: bytes
    expected: bytes | None
    expected_revision: int = 0

    def __str__(self) -> str:
        expected = f"revision {self.expected_revision}" if self.expected is None else _display(self.expected)
        return f"swap {_display(self.key)} from {expected} to {_display(self.value)}"


class Add(Struct, frozen=True, gc=False):
    key: bytes
    delta: int
    min: int | None = None
    max: int | None = None

    def __str__(self) -> str:
        bounds = "" if self.min is None and self.max is None else f" within [{self.min}, {self.max}]"
        return f"add {self.delta} to {_display(self.key)}{bounds}"


class Seen(Struct, frozen=True, gc=False):
    """An observed record. `value` is None for an absent key, and `revision` is the mod_revision or UNSEEN."""

    value: bytes | None
    revision: int = UNSEEN

    def __str__(self) -> str:
        if self.value is None:
            return "absent"
        return _display(self.value) + (f" at revision {self.revision}" if self.revision != UNSEEN else "")


class WriteResult(Struct, frozen=True, gc=False):
    """The result of a put or delete.

    `before` is the previous record, if requested. `revision` is UNSEEN if it was not reported or nothing was deleted.
    """

    revision: int = UNSEEN
    before: Seen | None = None

    def __str__(self) -> str:
        return "done" + (f", before: {self.before}" if self.before is not None else "")


class SwapResult(Struct, frozen=True, gc=False):
    """The result of a swap. `seen` is the previous record, if requested."""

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


class Rejection(Struct, frozen=True, gc=False):
    """An addition rejected with `out_of_range`, `overflow` or `not_a_number`, which constrains the current value."""

    code: str

    def __str__(self) -> str:
        return self.code


class State(NamedTuple):
    value: bytes | None
    revision: int  # the revision of the last change, deletions included, or a lower bound
    is_exact: bool  # if False, `revision` is only a lower bound


_IMPOSSIBLE: tuple[bool, State] = (False, State(None, 0, True))


class RegisterModel:
    initial = State(None, 0, True)

    def key(self, operation: Any) -> Hashable:
        key: bytes = operation.key
        return key

    def describe(self, state: State) -> str:
        if state.value is None:
            return "an absent record"
        return f"{_display(state.value)} at {'revision' if state.is_exact else 'a revision after'} {state.revision}"

    def step(self, state: State, operation: Any, result: Any) -> tuple[bool, State]:
        if result is UNKNOWN:
            return self._step_unknown(state, operation)
        kind = type(operation)
        if kind is Get:
            seen = _refine(state, result)
            return (True, seen) if seen is not None else _IMPOSSIBLE
        if kind is Put or kind is Delete:
            if result.before is not None:
                refined = _refine(state, result.before)
                if refined is None:
                    return _IMPOSSIBLE
                state = refined
            if kind is Put:
                return _apply_write(state, operation.value, result.revision)
            if state.value is None:
                return (True, state) if result.revision == UNSEEN else _IMPOSSIBLE
            return _apply_write(state, None, result.revision)
        if kind is Swap:
            if result.seen is not None:
                refined = _refine(state, result.seen)
                if refined is None:
                    return _IMPOSSIBLE
                state = refined
            holds = _compare(state, operation)
            if holds is not None and holds is not result.succeeded:
                return _IMPOSSIBLE
            return _apply_write(state, operation.value, result.revision) if result.succeeded else (True, state)
        assert kind is Add
        code, total = _sum(state, operation)
        if type(result) is Rejection:
            return (True, state) if code == result.code else _IMPOSSIBLE
        if code or total != result.value:
            return _IMPOSSIBLE
        return _apply_write(state, b"%d" % total, result.revision)

    def _step_unknown(self, state: State, operation: Any) -> tuple[bool, State]:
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
                return _IMPOSSIBLE
            value = b"%d" % total
        else:
            return _IMPOSSIBLE
        return True, State(value, state.revision, False)

    def filter_relevant(self, unknown: list[Entry], known: list[Entry]) -> list[Entry]:
        """Drop unknown reads and, where it is safe, unknown writes of values that were never observed.

        It is safe if every known operation either reveals the full preceding state or ignores it (a plain put). Suppose
        that a valid order contains a write U of an unobserved value v. The next known operation cannot reveal v, so it
        must be a put or follow another write. Unknown operations in between can be dropped along with U, unless one is
        a swap that expects v and whose own value is observed, directly or through further swaps. In that case v counts
        as observed. The order therefore remains valid without U.

        Additions derive new values from old ones, so no writes are dropped for keys that have any.
        """
        writes = [entry for entry in unknown if type(entry.operation) is not Get]
        observed: set[bytes | None] = set()
        for entry in known:
            if type(entry.operation) is Put and entry.result.before is None:
                continue
            seen = _observed_record(entry)
            if seen is None:
                return writes
            observed.add(seen.value)
        if any(type(entry.operation) is Add for entry in writes):
            return writes
        relevant: list[Entry] = []
        remaining = writes
        while True:
            matches = [entry for entry in remaining if _written_value(entry.operation) in observed]
            if not matches:
                return sorted(relevant, key=lambda entry: entry.called)
            relevant += matches
            remaining = [entry for entry in remaining if _written_value(entry.operation) not in observed]
            for entry in matches:
                if type(entry.operation) is Swap:
                    if entry.operation.expected is None and entry.operation.expected_revision:
                        return writes  # any write may have created the expected revision
                    observed.add(entry.operation.expected)


def _refine(state: State, seen: Seen) -> State | None:
    """Return `state` refined by the observation `seen`, or None if they conflict."""
    if state.value != seen.value:
        return None
    if seen.value is None or seen.revision == UNSEEN:
        return state
    if state.is_exact:
        return state if state.revision == seen.revision else None
    return State(state.value, seen.revision, True) if seen.revision > state.revision else None


def _apply_write(state: State, value: bytes | None, revision: int) -> tuple[bool, State]:
    if revision == UNSEEN:
        return True, State(value, state.revision, False)
    # Every change increases the revision, so after an inexact state it must exceed the bound by at least two.
    if revision <= state.revision + (0 if state.is_exact else 1):
        return _IMPOSSIBLE
    return True, State(value, revision, True)


def _compare(state: State, swap: Swap) -> bool | None:
    """Return whether the comparison holds, or None if that depends on an unobserved revision."""
    if swap.expected is not None:
        return state.value == swap.expected
    if state.value is None or not swap.expected_revision:
        return state.value is None and not swap.expected_revision
    if state.is_exact:
        return state.revision == swap.expected_revision
    return None if swap.expected_revision > state.revision else False


def _sum(state: State, add: Add) -> tuple[str, int]:
    """Return ("", sum), or (error code, 0) if the addition would be rejected."""
    value = state.value if state.value is not None else b"0"
    if not value.lstrip(b"-").isdigit():
        return "not_a_number", 0
    total = int(value) + add.delta
    if not INT64_MIN <= total <= INT64_MAX:
        return "overflow", 0
    if (add.min is not None and total < add.min) or (add.max is not None and total > add.max):
        return "out_of_range", 0
    return "", total


def _observed_record(entry: Entry) -> Seen | None:
    kind = type(entry.operation)
    observed: Seen | None = None
    if kind is Get:
        observed = entry.result
    elif kind is Put or kind is Delete:
        observed = entry.result.before
    elif kind is Swap:
        observed = entry.result.seen
    return observed


def _written_value(operation: Any) -> bytes | None:
    return None if type(operation) is Delete else operation.value


def _display(data: bytes) -> str:
    return data.decode(errors="backslashreplace") or "''"
