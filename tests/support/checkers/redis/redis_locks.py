"""The sequential model of a lock in Redis: a key that holds the token of its owner, and expires.

A key expires by Redis time, which may fall behind real time. So the model knows until when a key surely lives, unless
several clocks are wrong. After that, it may be gone at any moment, and then it is gone for good. Each token is used
once. So if a reader sees a key again that somebody has found expired, no order explains it.

| operation | result |
|---|---|
| `Take` | whether the key was free, and now has the token |
| `Extend`, `Release` | whether the key had the token |
| `Look` | the token, or None |
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Hashable, Sequence
from typing import Any, NamedTuple

from msgspec import Struct

from tests.support.checkers.history import Entry
from tests.support.checkers.leases import LIVES_SHARE
from tests.support.checkers.linearizability import UNKNOWN


class Take(Struct, frozen=True, gc=False):
    """Set the key if there is none. `asked_at_s` is the time of the call."""

    lock: str
    token: bytes
    ttl_s: float
    asked_at_s: float

    def __str__(self) -> str:
        return f"{self.lock}: take as {self.token.decode()} for {self.ttl_s} s"


class Extend(Struct, frozen=True, gc=False):
    """Let the key live for `ttl_s` from now, if it has this token."""

    lock: str
    token: bytes
    ttl_s: float
    asked_at_s: float

    def __str__(self) -> str:
        return f"{self.lock}: {self.token.decode()} extends to {self.ttl_s} s"


class Release(Struct, frozen=True, gc=False):
    """Delete the key if it has this token."""

    lock: str
    token: bytes

    def __str__(self) -> str:
        return f"{self.lock}: {self.token.decode()} releases"


class Look(Struct, frozen=True, gc=False):
    lock: str

    def __str__(self) -> str:
        return f"{self.lock}: look"


class Answer(Struct, frozen=True, gc=False):
    """A result, and the time at which it came."""

    value: Any
    at_s: float

    def __str__(self) -> str:
        return str(self.value)


class State(NamedTuple):
    token: bytes | None
    lives_until_s: float  # the key surely lives until then, unless somebody deletes it
    since_s: float  # this state is not older than this

    def expired(self) -> State:
        """Return the state after the key has gone by itself."""
        return self if self.token is None else State(None, 0.0, max(self.since_s, self.lives_until_s))


_CANNOT = (False, State(None, 0.0, 0.0))


class LockModel:
    """The model described in the module's docstring. The key does not exist at first."""

    initial = State(None, 0.0, 0.0)

    def __init__(self, wrong_times_s: Sequence[float] = ()) -> None:
        """`wrong_times_s`: see `History`."""
        self._wrong_times_s = wrong_times_s

    def key(self, operation: Any) -> Hashable:
        lock: str = operation.lock
        return lock

    def describe(self, state: State) -> str:
        if state.token is None:
            return f"the lock free, not before {state.since_s:.3f} s"
        return f"the lock with {state.token.decode()}, at least until {state.lives_until_s:.3f} s"

    def step(self, state: State, operation: Any, result: Any) -> tuple[bool, State]:
        if result is UNKNOWN:
            return self._attempt(state, operation)
        after = self._after(state, operation, result.value)
        return (True, after) if after is not None and after.since_s <= result.at_s else _CANNOT

    def _after(self, state: State, operation: Any, value: Any) -> State | None:
        kind = type(operation)
        if kind is Look:
            if value == state.token:
                return state
            return state.expired() if value is None else None
        if kind is Take:
            if not value:
                return None if state.token is None else state
            return self._held(operation, state.expired())
        if value:
            return self._changed(state, operation)
        return state.expired() if state.token == operation.token else state

    def _attempt(self, state: State, operation: Any) -> tuple[bool, State]:
        after = self._held(operation, state.expired()) if type(operation) is Take else self._changed(state, operation)
        return _CANNOT if after is None else (True, after)

    def _changed(self, state: State, operation: Any) -> State | None:
        """Return the state after the owner has extended or released the lock, or None if it is not the owner."""
        if type(operation) is Look or state.token != operation.token:
            return None
        return State(None, 0.0, state.since_s) if type(operation) is Release else self._held(operation, state)

    def useful(self, unknown: list[Entry], known: list[Entry]) -> list[Entry]:
        return [entry for entry in unknown if type(entry.operation) is not Look]

    def _held(self, operation: Take | Extend, before: State) -> State:
        until_s = operation.asked_at_s + operation.ttl_s * LIVES_SHARE
        wrong = bisect_left(self._wrong_times_s, operation.asked_at_s)
        return State(operation.token, min([until_s, *self._wrong_times_s[wrong : wrong + 1]]), before.since_s)
