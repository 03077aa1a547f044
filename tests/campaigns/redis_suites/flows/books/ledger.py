"""Tracks the outcome of each write as its client saw it."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from random import Random
from time import monotonic
from typing import Any, TypeVar

from redis import Redis
from redis.exceptions import BusyLoadingError, RedisError, ResponseError, WatchError

_T = TypeVar("_T")


class Refused(Exception):
    """The server did not run the command."""


class OutcomeUnknown(Exception):
    """The server may have run the command."""


class Client:
    """A redis-py client with default settings that times its calls and classifies their errors."""

    def __init__(self, number: int, port: int, database: int) -> None:
        self.redis: Any = Redis(port=port, db=database, decode_responses=True)
        self.name = f"client-{number}"
        self.rng = Random(number)
        self.call_count = 0
        self.slowest_call: tuple[float, str] = (0.0, "")
        """The duration in seconds and the command name of the slowest call."""
        self.errors: Counter[str] = Counter()
        self._name_count = 0

    def new_name(self) -> str:
        """Return a name that is unique across a workload's clients."""
        self._name_count += 1
        return f"{self.name}:{self._name_count}"

    def call(self, command: Callable[..., _T], *args: Any, block_s: float = 0.0, **options: Any) -> _T:
        """Call a method of `redis`. Raises `Refused`, `OutcomeUnknown` or `WatchError`.

        `block_s` is the timeout of a blocking command, and is subtracted from the measured duration.
        """
        self.call_count += 1
        start = monotonic()
        try:
            return command(*args, **options)
        except WatchError:  # an ordinary conflict with another client
            raise
        except RedisError as error:
            self.errors[str(error).partition(":")[0]] += 1
            is_error_reply = isinstance(error, BusyLoadingError | ResponseError)
            if is_error_reply and "outcome unknown" not in str(error):
                raise Refused from error
            raise OutcomeUnknown from error
        finally:
            self.slowest_call = max(self.slowest_call, (monotonic() - start - block_s, command.__name__))

    def call_with_retry(self, command: Callable[..., _T], *args: Any) -> _T:
        """Retry an idempotent command until it succeeds."""
        while True:
            with suppress(Refused, OutcomeUnknown):
                return self.call(command, *args)


class Ledger:
    """The amounts of acknowledged writes and of writes with an unknown outcome, by name."""

    def __init__(self) -> None:
        # No lock is needed, because clients never share a name.
        self.acknowledged: dict[str, int] = {}
        self.unknown: dict[str, int] = {}

    @contextmanager
    def write(self, name: str, amount: int = 1) -> Iterator[None]:
        """Record the outcome of the write inside the `with` block."""
        self.unknown[name] = amount
        try:
            yield
        except Refused:
            del self.unknown[name]
            raise
        self.acknowledged[name] = self.unknown.pop(name)

    def check_sum(self, total: int) -> None:
        """Check that `total` covers the acknowledged writes, plus at most the unknown ones."""
        low = sum(self.acknowledged.values())
        high = low + sum(self.unknown.values())
        assert low <= total <= high, f"expected {low} to {high}, got {total}"

    def check_names(self, names: Iterable[str], missing_max: int = 0) -> None:
        """Check that each acknowledged write appears exactly once, allowing `missing_max` of them to be lost."""
        counts = Counter(names)
        duplicates = [name for name, count in counts.items() if count > 1]
        assert not duplicates, f"{len(duplicates)} duplicated, such as {duplicates[0]}"
        unexpected = counts.keys() - self.acknowledged.keys() - self.unknown.keys()
        assert not unexpected, f"{len(unexpected)} rejected or never written, such as {min(unexpected)}"
        lost = self.acknowledged.keys() - counts.keys()
        assert len(lost) <= missing_max, f"{len(lost)} lost, such as {min(lost)} (at most {missing_max} allowed)"
