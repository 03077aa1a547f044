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
from tests.support.checkers.leases import GUARANTEED_TTL_FRACTION
from tests.support.checkers.linearizability import UNKNOWN


class Acquire(Struct, frozen=True, gc=False):
    """Set the key unless it exists."""

    lock: str
    token: bytes
    ttl_s: float
    called_at_s: float

    def __str__(self) -> str:
        return f"{self.lock}: acquire as {self.token.decode()} for {self.ttl_s} s"


class Extend(Struct, frozen=True, gc=False):
    """Reset the key's TTL to `ttl_s` if it contains `token`."""

    lock: str
    token: bytes
    ttl_s: float
    called_at_s: float

    def __str__(self) -> str:
        return f"{self.lock}: {self.token.decode()} extends to {self.ttl_s} s"


class Release(Struct, frozen=True, gc=False):
    """Delete the key if it contains `token`."""

    lock: str
    token: bytes

    def __str__(self) -> str:
        return f"{self.lock}: {self.token.decode()} releases"


class ReadOwner(Struct, frozen=True, gc=False):
    lock: str

    def __str__(self) -> str:
        return f"{self.lock}: read owner"


class TimedReply(Struct, frozen=True, gc=False):
    value: Any
    at_s: float

    def __str__(self) -> str:
        return str(self.value)


class State(NamedTuple):
    token: bytes | None
    lives_until_s: float  # the earliest time at which the key may expire
    since_s: float  # the earliest time at which this state can have been reached

    def expired(self) -> State:
        return self if self.token is None else State(None, 0.0, max(self.since_s, self.lives_until_s))


_IMPOSSIBLE = (False, State(None, 0.0, 0.0))


class LockModel:
    """A Redis lock that is initially free. See `History` for `skewed_times_s`."""

    initial = State(None, 0.0, 0.0)

    def __init__(self, skewed_times_s: Sequence[float] = ()) -> None:
        self._skewed_times_s = skewed_times_s

    def key(self, operation: Any) -> Hashable:
        lock: str = operation.lock
        return lock

    def describe(self, state: State) -> str:
        if state.token is None:
            return f"the lock free, no earlier than {state.since_s:.3f} s"
        return f"the lock held by {state.token.decode()} until at least {state.lives_until_s:.3f} s"

    def step(self, state: State, operation: Any, result: Any) -> tuple[bool, State]:
        if result is UNKNOWN:
            return self._step_unknown(state, operation)
        after = self._next_state(state, operation, result.value)
        return (True, after) if after is not None and after.since_s <= result.at_s else _IMPOSSIBLE

    def _next_state(self, state: State, operation: Any, value: Any) -> State | None:
        kind = type(operation)
        if kind is ReadOwner:
            if value == state.token:
                return state
            return state.expired() if value is None else None
        if kind is Acquire:
            if not value:
                return None if state.token is None else state
            return self._held_state(operation, state.expired())
        if value:
            return self._extend_or_release(state, operation)
        return state.expired() if state.token == operation.token else state

    def _step_unknown(self, state: State, operation: Any) -> tuple[bool, State]:
        after = (
            self._held_state(operation, state.expired())
            if type(operation) is Acquire
            else self._extend_or_release(state, operation)
        )
        return _IMPOSSIBLE if after is None else (True, after)

    def _extend_or_release(self, state: State, operation: Any) -> State | None:
        """Return the next state, or None if the operation does not come from the lock's owner."""
        if type(operation) is ReadOwner or state.token != operation.token:
            return None
        return State(None, 0.0, state.since_s) if type(operation) is Release else self._held_state(operation, state)

    def filter_relevant(self, unknown: list[Entry], known: list[Entry]) -> list[Entry]:
        return [entry for entry in unknown if type(entry.operation) is not ReadOwner]

    def _held_state(self, operation: Acquire | Extend, before: State) -> State:
        until_s = operation.called_at_s + operation.ttl_s * GUARANTEED_TTL_FRACTION
        next_skew = bisect_left(self._skewed_times_s, operation.called_at_s)
        return State(operation.token, min([until_s, *self._skewed_times_s[next_skew : next_skew + 1]]), before.since_s)
