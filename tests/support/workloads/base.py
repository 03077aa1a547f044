"""The workload interface, and helpers for recording outcomes in a history.

A workload is a client program whose responses can be checked. It runs on any `kvstore.Client`: simulated, networked or
embedded. To stay deterministic, it takes all randomness from the `Random` passed to it and never reads a real clock.

`Refused` and `Unavailable` are recorded as failures, and `OutcomeUnknown` as unknown. Any other exception is a bug, and
propagates. A cancelled operation stays open, which also counts as unknown.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from random import Random
from typing import Protocol, TypeVar

from kvstore import Client, Compare, OutcomeUnknown, Put, Record, Refused, Relation, Target, Unavailable
from tests.support.checkers.history import Entry, History

# Attempts for setup and final requests, which run without faults. Each attempt's timeout is long enough for several
# elections.
ATTEMPTS = 5

# The fraction of steps that issue a concurrent burst, and its maximum size. This gives dozens of bursts per run while
# leaving most operations uncontended.
BURST_PROBABILITY = 0.1
BURST_SIZE_MAX = 4

# The failure reason for a local read from a replica that has not applied the initial state yet, which is legal.
NOT_INITIALISED = "replica not initialised yet"

_T = TypeVar("_T")


class BackupReader(Protocol):
    """A workload whose checker can treat a backup as a snapshot read of all its keys."""

    def start_backup_read(self, worker: int) -> tuple[Entry, Callable[[Sequence[Record]], object]]:
        """Record the start of the read. Return its entry, and a function that builds its result from the records."""


class Workload(Protocol):
    name: str
    history: History

    async def set_up(self, kv: Client) -> None:
        """Write everything that must exist before the first step."""

    async def step(self, kv: Client, worker: int, rng: Random) -> None:
        """Run and record one operation or transaction, or a small burst. Workers may call this concurrently."""

    async def finish(self, kv: Client) -> None:
        """Perform the final reads, after all faults have healed and all workers have stopped."""

    def check(self) -> None:
        """Check the history. Raise `Inconsistent` on a violation, or `CheckBudgetExceeded` if inconclusive."""


async def run_step_or_burst(step: Callable[[], Awaitable[None]], rng: Random) -> None:
    """Run `step` once or, occasionally, several times concurrently, like a client serving several users.

    The steps of a burst share a session and race more tightly than separate workers do.
    """
    if rng.random() >= BURST_PROBABILITY:
        await step()
        return
    await asyncio.gather(*(step() for _ in range(rng.randint(2, BURST_SIZE_MAX))))


async def try_call(entry: Entry, call: Awaitable[_T], expected_codes: Collection[str] = ()) -> _T | Refused | None:
    """Await `call` and return its response for the caller to record. On failure, complete `entry` and return None.

    A `Refused` error whose code is in `expected_codes` is returned as a response, because it reveals the store's state.
    """
    try:
        return await call
    except Refused as rejection:
        if rejection.code in expected_codes:
            return rejection
        entry.failed(rejection.code)
    except Unavailable as error:
        entry.failed(error.code)
    except OutcomeUnknown as error:
        entry.unknown(error.code)
    return None


async def retry(attempt: Callable[[], Awaitable[_T]]) -> _T:
    """Try an idempotent call up to `ATTEMPTS` times, raising the last error if all attempts fail."""
    for _ in range(ATTEMPTS - 1):
        try:
            return await attempt()
        except (Unavailable, OutcomeUnknown):
            continue
        except Refused as error:
            if error.code != "revision_compacted":  # between two pages of a scan
                raise
    return await attempt()


async def write_initial_state(kv: Client, puts: Sequence[Put], timeout_s: float) -> None:
    """Apply `puts` unless the first key already exists, which makes retries safe."""
    absent = Compare(puts[0].key, Target.VERSION, Relation.EQUAL, 0)
    await retry(lambda: kv.txn(compare=[absent], success=puts, timeout=timeout_s))


async def gather_all(steps: Iterable[Awaitable[None]]) -> None:
    """Run `steps` concurrently, and raise the first error only after all have finished.

    This prevents a script's thread from outliving the event loop.
    """
    for failure in await asyncio.gather(*steps, return_exceptions=True):
        if failure is not None:
            raise failure
