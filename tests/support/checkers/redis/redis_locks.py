"""The sequential model of a Redis lock: an expiring key that contains its owner's token.

Expiry follows Redis time, which may lag behind real time, so the model tracks only how long the key is guaranteed to
live (unless several clocks are skewed). After that, it may expire at any moment. Tokens are never reused, so reading a
token after it was observed to have expired is a violation.

| operation | result |
|---|---|
| `Acquire` | whether the lock was acquired |
| `Extend`, `Release` | whether the key contained the token |
| `ReadOwner` | the token, or None |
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
    """Set the key unless it exists."""

    lock: str
    token: bytes
    ttl_s: float
    asked_at_s: float

    def __str__(self) -> str:
        return f"{self.lock}: acquire as {self.token.decode()} for {self.ttl_s} s"


class Extend(Struct, frozen=True, gc=False):
    """Reset the key's TTL to `ttl_s` if it contains `token`."""

    lock: str
    token: bytes
    ttl_s: float
    asked_at_s: float

    def __str__(self) -> str:
        return f"{self.lock}: {self.token.decode()} extends to {self.ttl_s} s"


class Release(Struct, frozen=True, gc=False):
    """Delete the key if it contains `token`."""

    lock: str
    token: bytes

    def __str__(self) -> str:
        return f"{self.lock}: {self.token.decode()} releases"


class Look(Struct, frozen=True, gc=False):
    lock: str

    def __str__(self) -> str:
        return f"{self.lock}: read owner"


class Answer(Struct, frozen=True, gc=False):
    """A result and its arrival time."""

    value: Any
    at_s: float

    def __str__(self) -> str:
        return str(self.value)


class State(NamedTuple):
    token: bytes | None
    lives_until_s: float  # the earliest time at which the key may expire
    since_s: float  # the earliest time at which this state can have been reached

    def expired(self) -> State:
        """Return the state after the key expires."""
        return self if self.token is None else State(None, 0.0, max(self.since_s, self.lives_until_s))


_CANNOT = (False, State(None, 0.0, 0.0))


class LockModel:
    """A Redis lock that is initially free. See `History` for `skewed_times_s`."""

    initial = State(None, 0.0, 0.0)

    def __init__(self, wrong_times_s: Sequence[float] = ()) -> None:
        self._wrong_times_s = wrong_times_s

    def key(self, operation: Any) -> Hashable:
        lock: str = operation.lock
        return lock

    def describe(self, state: State) -> str:
        if state.token is None:
            return f"the lock free, no earlier than {state.since_s:.3f} s"
        return f"the lock held by {state.token.decode()} until at least {state.lives_until_s:.3f} s"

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
        """Return the next state, or None if the operation does not come from the lock's owner."""
        if type(operation) is Look or state.token != operation.token:
            return None
        return State(None, 0.0, state.since_s) if type(operation) is Release else self._held(operation, state)

    def useful(self, unknown: list[Entry], known: list[Entry]) -> list[Entry]:
        return [entry for entry in unknown if type(entry.operation) is not Look]

    def _held(self, operation: Take | Extend, before: State) -> State:
        until_s = operation.asked_at_s + operation.ttl_s * LIVES_SHARE
        wrong = bisect_left(self._wrong_times_s, operation.asked_at_s)
        return State(operation.token, min([until_s, *self._wrong_times_s[wrong : wrong + 1]]), before.since_s)
