"""One trial, which is the same for every system: write steadily, make the leader fail, and read everything back."""

from __future__ import annotations

import asyncio
import itertools
import os
import random
import signal
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager, ExitStack, suppress
from enum import StrEnum
from pathlib import Path
from typing import Protocol

from msgspec import Struct

from bench.common.results import BenchError

SLOW_S = 2.0  # longer than an election, but shorter than the lease of a frozen worker


class Fault(StrEnum):
    FREEZE = "lost machine"
    KILL = "crashed process"


class WriteFailed(Exception):
    """The client gave up. The write may still have taken effect."""


class Client(Struct, frozen=True):
    write: Callable[[int], Awaitable[None]]  # stores a number, or raises WriteFailed
    read_back: Callable[[], Awaitable[Counter[int]]]  # returns how often each number was stored
    # The defaults give about 100 writes per second, which measures a pause to about 10 ms without saturating any store.
    writers: int = 4
    think_max_s: float = 0.08  # the longest random delay between a writer's writes


class System(Protocol):
    def version(self) -> str:
        """Return the names and versions of the programs. Raises BenchError if one is not installed."""

    def start(self, directory: Path, cleanup: ExitStack) -> None:
        """Start a new cluster, and wait until it can survive the loss of its leader."""

    def connect(self) -> AbstractAsyncContextManager[Client]: ...

    def leader_pids(self) -> list[int]:
        """Return all processes of the leader's machine, starting with the server."""


class Timing(Struct, frozen=True):
    steady_s: float = 1.0  # before the fault, and after the recovery
    jitter_s: float = 2.0  # a random extra delay before the fault, which spans every system's heartbeat interval
    recovery_max_s: float = 60.0  # three times Patroni's lease


class Outcome(Struct, frozen=True, kw_only=True):
    pause_s: float  # the longest time without any acknowledgement
    slowest_s: float  # the longest that one write took to succeed or fail
    slow: int  # acknowledged after more than `SLOW_S`
    failed: int
    lost: int  # acknowledged, but not stored
    repeated: int  # stored more than once
    acknowledged_s: list[float]  # relative to the fault


def measure(system: System, fault: Fault, directory: Path, timing: Timing) -> Outcome:
    """Run one trial on a new cluster. Raises BenchError if the system does not recover."""
    with ExitStack() as cleanup:
        system.start(directory, cleanup)
        return asyncio.run(_write_through_fault(system, fault, timing, cleanup))


async def _write_through_fault(system: System, fault: Fault, timing: Timing, cleanup: ExitStack) -> Outcome:
    async with system.connect() as client:
        writers = _Writers(client, timing.steady_s)
        tasks = [asyncio.create_task(writers.write_until_recovered(index)) for index in range(client.writers)]
        try:
            await asyncio.sleep(timing.steady_s + random.uniform(0, timing.jitter_s))
            _inject(fault, await asyncio.to_thread(system.leader_pids), cleanup)
            writers.fault_at = time.monotonic()
            async with asyncio.timeout(timing.recovery_max_s):
                await asyncio.gather(*tasks)
        except TimeoutError:
            raise BenchError(f"writes did not recover within {timing.recovery_max_s:g} s of a {fault}") from None
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)
        return writers.outcome(await client.read_back())


def _inject(fault: Fault, pids: list[int], cleanup: ExitStack) -> None:
    if fault is Fault.KILL:
        os.kill(pids[0], signal.SIGKILL)
        return
    for pid in pids:
        cleanup.callback(_signal_if_alive, pid, signal.SIGCONT)  # a frozen process cannot shut down
        _signal_if_alive(pid, signal.SIGSTOP)


def _signal_if_alive(pid: int, number: int) -> None:
    with suppress(ProcessLookupError):  # a PostgreSQL backend exits with its connection
        os.kill(pid, number)


class _Writers:
    def __init__(self, client: Client, steady_s: float) -> None:
        self.fault_at = float("inf")
        self._recovered_at = float("inf")
        self._client = client
        self._steady_s = steady_s
        self._numbers = itertools.count()
        self._acknowledged_at: dict[int, float] = {}
        self._successes = [0] * client.writers  # consecutive, and since the fault
        self._slow = 0
        self._failed = 0
        self._slowest_s = 0.0

    async def write_until_recovered(self, writer: int) -> None:
        """Write until every writer has had about `steady_s` worth of consecutive successes after the fault.

        One success is not enough, because a server's child processes may briefly outlive it.
        """
        think_max_s = self._client.think_max_s
        while min(self._successes) * think_max_s / 2 < self._steady_s:
            await asyncio.sleep(random.uniform(0, think_max_s))
            number = next(self._numbers)
            started_at = time.monotonic()
            try:
                await self._client.write(number)
            except WriteFailed:
                self._failed += 1
                self._successes[writer] = 0
            else:
                self._acknowledged_at[number] = time.monotonic()
                if time.monotonic() - started_at > SLOW_S:
                    self._slow += 1
                if started_at > self.fault_at:
                    self._successes[writer] += 1
            self._slowest_s = max(self._slowest_s, time.monotonic() - started_at)
        self._recovered_at = min(self._recovered_at, time.monotonic())

    def outcome(self, stored: Counter[int]) -> Outcome:
        times_s = [round(moment - self.fault_at, 4) for moment in self._acknowledged_at.values()]
        if times_s[0] > 0:
            raise BenchError("no write succeeded before the fault")
        recovered_s = self._recovered_at - self.fault_at  # later gaps only show that the writers are stopping
        return Outcome(
            pause_s=max(end - start for start, end in itertools.pairwise(times_s) if end > 0 and start < recovered_s),
            slowest_s=self._slowest_s,
            slow=self._slow,
            failed=self._failed,
            lost=sum(not stored[number] for number in self._acknowledged_at),
            repeated=sum(count > 1 for count in stored.values()),
            acknowledged_s=times_s,
        )
