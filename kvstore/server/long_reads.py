"""Runs reads that need more than one slice (`kvstore/work.py`), beside all other requests.

One long read runs at a time, so that only one takes memory. It gets one slice in each turn of the loop. Access keys
take turns, and so do the connections of each. So a client that sends thousands of long reads mostly delays itself.

A read changes nothing. So if it turns out to be long while another one runs, it is dropped, and begins again later.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import NamedTuple

from kvstore import work
from kvstore.protocol.errors import KvError, Refused, Unavailable
from kvstore.shares import ADMINS
from kvstore.state.machine import Machine
from kvstore.system.env import Environment
from kvstore.work import Slices, TooMuchWork


class Job(NamedTuple):
    """A read. `run` answers it, and `fail` answers it with an error.

    With `is_scan`, it is a single scan. That sees one moment by itself, so it needs no history, and may take any time.
    """

    run: Callable[[], object]
    fail: Callable[[KvError], None]
    is_scan: bool = False
    caller: int = ADMINS


class LongReads:
    def __init__(self, env: Environment, machine: Callable[[], Machine]) -> None:
        self._env = env
        self._machine = machine
        self._trying, self._running = Slices(), Slices()
        self._lines: dict[object, deque[Job]] = {}  # by connection. The first job of the first line may have begun
        self._has_begun = False
        self._slices = self._compacted = 0  # of the job that has begun: its slices, and the compacted revision
        self.waiting = 0

    def run(self, connection: object, job: Job) -> None:
        """Run the first slice of a read now, unless its connection has a long read already."""
        if connection not in self._lines:
            self._trying.start(job.run)
            if not self._trying.is_paused:
                return
            if self._lines:
                self._trying.cancel()
            else:
                self._trying, self._running = self._running, self._trying
                self._begun()
                self._env.scheduler.call_soon(self._turn)
        self._lines.setdefault(connection, deque()).append(job)
        self.waiting += 1

    def stop(self, error: KvError) -> None:
        """Answer all reads with an error."""
        self._running.cancel()
        lines, self._lines, self.waiting = self._lines, {}, 0
        for line in lines.values():
            for job in line:
                job.fail(error)

    def _begun(self) -> None:
        machine = self._machine()
        self._has_begun, self._slices, self._compacted = True, 0, machine.compacted_revision
        machine.paused_read = self._running

    def _turn(self) -> None:
        if not self._lines:
            return
        connection, line = next(iter(self._lines.items()))
        try:
            self._step(line[0])
        finally:
            if not self._running.is_paused:
                self._has_begun = False
                self.waiting -= 1
                caller = line.popleft().caller
                del self._lines[connection]
                if line:
                    self._lines[connection] = line
                if caller != ADMINS:  # a key with many connections gets no more turns than others
                    self._lines = dict(sorted(self._lines.items(), key=lambda item: item[1][0].caller == caller))
            if self._lines:
                self._env.scheduler.call_soon(self._turn)

    def _step(self, job: Job) -> None:
        running = self._running
        self._slices += 1
        if not self._has_begun:
            self._begun()
            running.start(job.run)
        elif not running.is_paused or (not job.is_scan and self._machine().compacted_revision != self._compacted):
            running.cancel()
            job.fail(Unavailable("a snapshot or a compaction has ended this read; send it again", code="overloaded"))
        elif not job.is_scan and self._slices * work.SLICE_US > 2 * work.WORK_US_MAX:
            running.cancel()  # a scan of history is not in the budget, because it differs between replicas
            job.fail(Refused(TooMuchWork.message, code="range_too_large"))
        else:
            running.resume()
