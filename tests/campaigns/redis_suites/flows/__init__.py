"""One ordinary use of each library, written as its users write it.

    python -m tests.campaigns.redis_suites.flows rq 6379

runs one of them in this process until you press Enter. It needs the packages of `../libraries.txt`. Any server that
speaks Redis's protocol will do, so a flow that fails can also be tried with a real Redis.

A flow prepares what it needs, and then does the same again in each round of `Target.rounds`. So its connections and
workers live on while nodes die.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from importlib import import_module
from time import monotonic
from typing import Final

HOST: Final = "127.0.0.1"
# A library may wait for a lost worker. This is longer than any of them waits.
PATIENCE_S: Final = 30.0


class Target:
    """The server that a flow uses, and for how long it does. `is_over` tells when that is enough."""

    def __init__(self, port: int, database: int, is_over: Callable[[], bool]) -> None:
        self.port = port
        self.database = database
        self.url = f"redis://{HOST}:{port}/{database}"
        self.count = 0
        """How many rounds are over."""
        self.longest_s = 0.0
        """How long the slowest round took."""
        self.note = ""
        """Anything else that the flow has to say."""
        self._is_over = is_over

    def rounds(self) -> Iterator[str]:
        """Yield a new name for each round. There is always one."""
        while not self.count or not self._is_over():
            began = monotonic()
            yield f"round-{self.count}"
            self.count += 1
            self.longest_s = max(self.longest_s, monotonic() - began)


Flow = Callable[[Target], None]
FLOWS: Final[dict[str, Flow]] = {}


def flow(name: str) -> Callable[[Flow], Flow]:
    """Register a flow."""

    def register(run: Flow) -> Flow:
        FLOWS[name] = run
        return run

    return register


_MODULES = (
    "clients", "caches", "sessions", "locks", "limits", "messages", "queues", "asyncio_queues", "django", "books",
)  # fmt: skip
for _module in _MODULES:
    import_module(f"{__name__}.{_module}")
