"""Tests that the driver of `python -m bench failover` detects a system that misbehaves."""

from __future__ import annotations

import asyncio
import itertools
import signal
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager
from pathlib import Path

import pytest
from msgspec.structs import replace

from bench.commands.failover import check_our_writes
from bench.common.results import BenchError
from bench.failover.ours import Store
from bench.failover.trial import Client, Fault, Timing, WriteFailed, measure
from bench.rig.patience import block_until, until
from bench.rig.process import Process


class FaultyStore(Store):
    """A real cluster, whose client drops write 0, repeats write 1, and gives up on write 2."""

    @asynccontextmanager
    async def connect(self) -> AsyncIterator[Client]:
        self._has_written = False

        async def write(number: int) -> None:
            if number == 2:
                raise WriteFailed
            for _ in range({0: 0, 1: 2}.get(number, 1)):
                await client.write(number)
                self._has_written = True

        async with super().connect() as client:
            yield Client(write, client.read_back)

    def leader_pids(self) -> list[int]:
        block_until(lambda: self._has_written)
        return super().leader_pids()


class HangingSystem(Store):
    def start(self, directory: Path, cleanup: ExitStack) -> None:
        self._server = Process(directory / "server.log", ["cat"]).start()
        cleanup.callback(self._stop)

    def _stop(self) -> None:
        self.exit_code = self._server.stop()

    def leader_pids(self) -> list[int]:
        return [self._server.pid]

    @asynccontextmanager
    async def connect(self) -> AsyncIterator[Client]:
        yield Client(lambda _: asyncio.Future[None](), asyncio.Future[Counter[int]])


class StoreWithStuckWrite(Store):
    """Acknowledges writes immediately, except that the first after the fault waits until 50 others have succeeded."""

    def start(self, directory: Path, cleanup: ExitStack) -> None:
        self._server = cleanup.enter_context(Process(directory / "server.log", ["cat"]))
        self._stored = Counter[int]()
        self._later_writes = itertools.count()

    def leader_pids(self) -> list[int]:
        block_until(lambda: self._stored)
        return [self._server.pid]

    @asynccontextmanager
    async def connect(self) -> AsyncIterator[Client]:
        async def write(number: int) -> None:
            if not self._server.running and next(self._later_writes) == 0:
                count = len(self._stored)
                await until(lambda: len(self._stored) >= count + 50)
            self._stored[number] += 1

        async def read_back() -> Counter[int]:
            return self._stored

        yield Client(write, read_back, think_max_s=0.01)


def test_slow_write_neither_fails_nor_stops_the_other_writers(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("bench.failover.trial.SLOW_S", 0.005)
    outcome = measure(StoreWithStuckWrite(), Fault.KILL, tmp_path, Timing(steady_s=0.04, jitter_s=0))
    assert outcome.slow >= 1
    assert (outcome.failed, outcome.lost) == (0, 0)


def test_lost_and_repeated_writes_are_detected(tmp_path: Path) -> None:
    outcome = measure(FaultyStore(), Fault.KILL, tmp_path, Timing(steady_s=0.1, jitter_s=0))
    assert (outcome.lost, outcome.repeated, outcome.failed) == (1, 1, 1)
    for wrong in (replace(outcome, lost=0), replace(outcome, repeated=0)):
        with pytest.raises(BenchError, match="kvstore lost or repeated a write"):
            check_our_writes({"kvstore": {Fault.KILL: [wrong]}})


def test_trial_without_recovery_fails_and_stops_the_frozen_leader(tmp_path: Path) -> None:
    system = HangingSystem()
    with pytest.raises(BenchError, match="did not recover"):
        measure(system, Fault.FREEZE, tmp_path, Timing(steady_s=0.01, jitter_s=0, recovery_max_s=0.1))
    assert system.exit_code == -signal.SIGTERM
