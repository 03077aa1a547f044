"""The outcomes of writes, as far as their clients know them."""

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


class Refused(Exception):  # it says what has happened
    """The server did not run the command."""


class Unknown(Exception):  # it says what has happened
    """The server may have run the command."""


class Client:
    """A client of redis-py with its usual settings. Measures its calls, and says what an error means."""

    def __init__(self, number: int, port: int, database: int) -> None:
        self.redis: Any = Redis(port=port, db=database, decode_responses=True)
        self.name = f"client-{number}"
        self.chance = Random(number)
        self.calls = 0
        self.longest: tuple[float, str] = (0.0, "")
        """How long the slowest call took, in seconds, and what it was."""
        self.errors: Counter[str] = Counter()
        self._names = 0

    def new_name(self) -> str:
        """Return a name that nothing else has."""
        self._names += 1
        return f"{self.name}:{self._names}"

    def call(self, command: Callable[..., _T], *args: Any, may_wait_s: float = 0.0, **options: Any) -> _T:
        """Run a method of `redis`. Raises `Refused`, `Unknown` or `WatchError`.

        `may_wait_s` is for how long the command asks to wait. That time does not count.
        """
        self.calls += 1
        began = monotonic()
        try:
            return command(*args, **options)
        except WatchError:  # no fault: another client was faster
            raise
        except RedisError as error:
            self.errors[str(error).partition(":")[0]] += 1
            is_response = isinstance(error, BusyLoadingError | ResponseError)
            if is_response and "outcome unknown" not in str(error):
                raise Refused from error
            raise Unknown from error
        finally:
            self.longest = max(self.longest, (monotonic() - began - may_wait_s, command.__name__))

    def ask(self, command: Callable[..., _T], *args: Any) -> _T:
        """Run a command that may run twice, such as a read, until there is a response."""
        while True:
            with suppress(Refused, Unknown):
                return self.call(command, *args)


class Ledger:
    """Writes by name, each with an amount: those that took effect, and those that may have done so."""

    def __init__(self) -> None:
        # Each client writes other names, so this needs no lock.
        self.acknowledged: dict[str, int] = {}
        self.unknown: dict[str, int] = {}

    @contextmanager
    def write(self, name: str, amount: int = 1) -> Iterator[None]:
        """Note the outcome of the write in the block."""
        self.unknown[name] = amount
        try:
            yield
        except Refused:
            del self.unknown[name]
            raise
        self.acknowledged[name] = self.unknown.pop(name)

    def check_sum(self, found: int) -> None:
        """Check the sum of all amounts."""
        least = sum(self.acknowledged.values())
        most = least + sum(self.unknown.values())
        assert least <= found <= most, f"{found} instead of {least} to {most}"

    def check_names(self, found: Iterable[str], may_lack: int = 0) -> None:
        """Check that each acknowledged write is there once. `may_lack` of them may be missing."""
        counts = Counter(found)
        twice = [name for name, count in counts.items() if count > 1]
        assert not twice, f"{len(twice)} are there twice, such as {twice[0]}"
        made_up = counts.keys() - self.acknowledged.keys() - self.unknown.keys()
        assert not made_up, f"{len(made_up)} were refused or never written, such as {min(made_up)}"
        lost = self.acknowledged.keys() - counts.keys()
        assert len(lost) <= may_lack, f"{len(lost)} are lost, such as {min(lost)}, but {may_lack} may be"
