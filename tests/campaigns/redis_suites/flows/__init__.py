"""Flows: a typical use of each Redis library. To run one until you press Enter:

    python -m tests.campaigns.redis_suites.flows rq 6379

This requires the packages in `../libraries.txt`. Any Redis-compatible server works, so a failing flow can also be tried
against real Redis.

A flow sets up once and then repeats its steps for each of `Target.rounds`, so its connections and workers stay alive
while nodes are killed.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from importlib import import_module
from time import monotonic
from typing import Final

HOST: Final = "127.0.0.1"
# Longer than any of the libraries waits for a lost worker.
PATIENCE_S: Final = 30.0


class Target:
    """The server that a flow runs against, and the statistics of its rounds."""

    def __init__(self, port: int, database: int, should_stop: Callable[[], bool]) -> None:
        self.port = port
        self.database = database
        self.url = f"redis://{HOST}:{port}/{database}"
        self.count = 0
        """The number of completed rounds."""
        self.longest_s = 0.0
        self.note = ""
        """Appended to the flow's summary line."""
        self._should_stop = should_stop

    def rounds(self) -> Iterator[str]:
        """Yield a unique name for each round until `should_stop` returns true. At least one round runs."""
        while not self.count or not self._should_stop():
            start = monotonic()
            yield f"round-{self.count}"
            self.count += 1
            self.longest_s = max(self.longest_s, monotonic() - start)


Flow = Callable[[Target], None]
FLOWS: Final[dict[str, Flow]] = {}


def flow(name: str) -> Callable[[Flow], Flow]:

    def register(run: Flow) -> Flow:
        FLOWS[name] = run
        return run

    return register


_MODULES = (
    "clients", "caches", "sessions", "locks", "limits", "messages", "queues", "asyncio_queues", "django", "books",
)  # fmt: skip
for _module in _MODULES:
    import_module(f"{__name__}.{_module}")
