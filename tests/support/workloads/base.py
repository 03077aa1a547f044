"""The common parts of all workloads, and how an operation and its outcome get into the history.

A workload is a client program whose responses can be checked. It runs on any `kvstore.Client`: of a
simulated cluster, of real processes, or of an embedded store. It takes all random numbers from the given
`Random`, and reads no clock.

Exceptions of `kvstore` have these meanings in a history: `Refused` and `Unavailable` surely changed nothing, and
`OutcomeUnknown` may take effect later. Any other exception is a bug, and is passed on to the caller. A cancelled
operation stays open, so its outcome is unknown as well.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence
from random import Random
from typing import Protocol, TypeVar

from kvstore import Client, Compare, OutcomeUnknown, Put, Record, Refused, Relation, Target, Unavailable
from tests.support.checkers.history import Entry, History

# Number of attempts for the first and the last requests, when nothing is broken. Each attempt waits for its whole
# timeout, in which a healthy cluster could elect several leaders.
ATTEMPTS = 5

# Share of steps that do several at once: dozens in each run, but most operations have the cluster for themselves.
BURST_SHARE, BURST_MAX = 0.1, 4

# The response of a replica that has not applied the first state yet. An empty store is also a past state.
NOT_THERE_YET = "not there yet"

_T = TypeVar("_T")


class BackedUp(Protocol):
    """A workload whose checker accepts a backup as one more read of everything at one moment."""

    def begin_reading(self, worker: int) -> tuple[Entry, Callable[[Sequence[Record]], object]]:
        """Begin the history's entry for this read. Returns the entry, and a function that makes its result from
        all records of the store."""


class Workload(Protocol):
    name: str
    history: History

    async def set_up(self, kv: Client) -> None:
        """Write everything that must exist before the first step."""

    async def step(self, kv: Client, worker: int, chance: Random) -> None:
        """Do one operation or transaction, sometimes a few at once, and record it. Any number of workers may call
        this at the same time."""

    async def finish(self, kv: Client) -> None:
        """Do the last reads, when everything is healed and all workers have stopped."""

    def check(self) -> None:
        """Check the history. Raises `checkers.verdict.Inconsistent`, or `CheckBudgetExceeded` if it cannot decide."""


async def one_or_several(step: Callable[[], Awaitable[None]], chance: Random) -> None:
    """Do one step, or sometimes several at once, as a client does that serves several users. These race much more
    closely than workers that wait for their responses, and they share one session."""
    if chance.random() >= BURST_SHARE:
        await step()
        return
    await asyncio.gather(*(step() for _ in range(chance.randint(2, BURST_MAX))))


async def noted(entry: Entry, call: Awaitable[_T], answers: Collection[str] = ()) -> _T | Refused | None:
    """Await a call and record how it ended if there was no response. Then return None.

    A response is returned, for the caller to record. So is a refusal whose code is in `answers`, because it says
    something about the store's state.
    """
    try:
        return await call
    except Refused as refusal:
        if refusal.code in answers:
            return refusal
        entry.failed(refusal.code)
    except Unavailable as error:
        entry.failed(error.code)
    except OutcomeUnknown as error:
        entry.unknown(error.code)
    return None


async def insist(attempt: Callable[[], Awaitable[_T]]) -> _T:
    """Repeat a call until it is answered. It must be safe to do twice. Raises the error of the last attempt."""
    for _ in range(ATTEMPTS - 1):
        try:
            return await attempt()
        except (Unavailable, OutcomeUnknown):
            continue
        except Refused as refusal:
            if refusal.code != "revision_compacted":  # between two pages of a scan
                raise
    return await attempt()


async def establish(kv: Client, puts: Sequence[Put], timeout_s: float) -> None:
    """Write the first state once. A repeated attempt finds it and changes nothing."""
    absent = Compare(puts[0].key, Target.VERSION, Relation.EQUAL, 0)
    await insist(lambda: kv.txn(compare=[absent], success=puts, timeout=timeout_s))


async def all_ended(steps: Iterable[Awaitable[None]]) -> None:
    """Run the steps together. Raise the first failure only when all have ended, so that no thread of a script outlives
    the loop."""
    for failure in await asyncio.gather(*steps, return_exceptions=True):
        if failure is not None:
            raise failure
