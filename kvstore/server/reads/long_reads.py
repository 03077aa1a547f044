"""Interleaves reads that need more than one time slice (`kvstore/work.py`) with other requests.

To bound memory, only one long read runs at a time, at one slice per loop iteration. Access keys, and the connections of
each key, are served round robin, so a client that sends thousands of long reads mostly delays itself. A read does not
start while its key is over its fair share of time (`TimeShares`).

Reads have no side effects, so one that turns out to be long while another is running is cancelled and restarted later.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import NamedTuple

from kvstore import work
from kvstore.protocol.errors import KvError, Refused, Unavailable
from kvstore.shares import ADMINS, THROTTLE_CHECK_S, TimeShares
from kvstore.state.machine import Machine
from kvstore.system.env import Environment
from kvstore.work import Slices, TooMuchWork


class Job(NamedTuple):
    """A read. `run` serves it, and `fail` responds with an error.

    `is_scan` marks a single scan, which has its own consistent view and therefore needs no history or time limit.
    """

    run: Callable[[], object]
    fail: Callable[[KvError], None]
    is_scan: bool = False
    cpu_account: int = ADMINS


class LongReads:
    def __init__(self, env: Environment, machine: Machine, time_shares: TimeShares) -> None:
        self._env = env
        self._time_shares = time_shares
        self._machine = machine
        self._trial = Slices()
        self._running = Slices()
        self._queues: dict[object, deque[Job]] = {}  # by connection; the first queue's first job may be running
        self._job_started = self._is_scheduled = False
        self._slice_count = 0  # slices used by the running job
        self._compacted_revision = 0  # as of the start of the running job
        self.waiting = 0

    def run(self, connection: object, job: Job) -> None:
        """Run the read's first slice now, without charging its time, and queue the read if it does not finish.

        The read is queued directly if its connection already has a long read or its key is throttled.
        """
        if connection not in self._queues and job.cpu_account not in self._time_shares.waiting:
            self._trial.start(job.run)
            if not self._trial.is_paused:
                return
            if self._queues:
                self._trial.cancel()
            else:
                self._trial, self._running = self._running, self._trial
                self._mark_started()
        self._queues.setdefault(connection, deque()).append(job)
        self.waiting += 1
        self._schedule()

    def stop(self, error: KvError) -> None:
        self._running.cancel()
        queues, self._queues, self.waiting = self._queues, {}, 0
        for queue in queues.values():
            for job in queue:
                job.fail(error)

    def _mark_started(self) -> None:
        machine = self._machine
        self._job_started, self._slice_count, self._compacted_revision = True, 0, machine.compacted_revision
        machine.paused_read = self._running

    def _schedule(self) -> None:
        if self._queues and not self._is_scheduled:
            self._is_scheduled = True
            self._env.scheduler.call_soon(self._run_slice)

    def _select_queue(self) -> bool:
        """Return whether a slice can run now. Between reads, first move an eligible queue to the front."""
        queues = self._queues
        time_shares = self._time_shares
        if self._job_started:
            # Pausing a running read whenever its key is over its share would make the client time out.
            if not all(time_shares.is_at_limit(queue[0].cpu_account) for queue in queues.values()):
                return True
            self._is_scheduled = True
            self._env.scheduler.call_later(THROTTLE_CHECK_S, self._run_slice)
            return False
        for connection, queue in queues.items():
            if not time_shares.must_wait(queue[0].cpu_account, self._schedule):
                if connection is not next(iter(queues)):
                    self._queues = {connection: queue} | queues
                return True
        return False

    def _run_slice(self) -> None:
        self._is_scheduled = False
        if not self._queues or not self._select_queue():
            return
        connection, queue = next(iter(self._queues.items()))
        job = queue[0]
        started_at = self._time_shares.now()
        try:
            self._step(job)
        finally:
            self._time_shares.charge_step(job.cpu_account, started_at)
            if not self._running.is_paused:
                self._job_started = False
                self.waiting -= 1
                cpu_account = queue.popleft().cpu_account
                del self._queues[connection]
                if queue:
                    self._queues[connection] = queue
                if cpu_account != ADMINS:  # a key with many connections gets no more turns than others
                    self._queues = dict(
                        sorted(self._queues.items(), key=lambda item: item[1][0].cpu_account == cpu_account)
                    )
            self._schedule()

    def _step(self, job: Job) -> None:
        running = self._running
        self._slice_count += 1
        if not self._job_started:
            self._mark_started()
            running.start(job.run)
        elif not running.is_paused or (
            not job.is_scan and self._machine.compacted_revision != self._compacted_revision
        ):
            running.cancel()
            job.fail(Unavailable("this read was cancelled by a snapshot or a compaction; try again", code="overloaded"))
        elif not job.is_scan and self._slice_count * work.SLICE_US > 2 * work.WORK_US_MAX:
            running.cancel()  # history scans differ between replicas, so the work budget excludes them
            job.fail(Refused(TooMuchWork.message, code="range_too_large"))
        else:
            running.resume()
