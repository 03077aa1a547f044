"""Runs the jobs in `worker.py` through a queue while its workers are killed, paused and stopped.

A worker is **healthy** as long as it holds the lease under which it started a job. A healthy worker must finish the
job, even after SIGTERM, and no other worker may start it. By the final check, every job must have taken effect exactly
once.
"""

from __future__ import annotations

import asyncio
import itertools
import math
import re
import signal
import time
from collections import Counter
from typing import NamedTuple

from bench.rig.cluster import until
from bench.rig.patience import PATIENCE_S
from kvstore import Client, Put
from tests.campaigns.chaos.features.base import Feature, Program
from tests.campaigns.chaos.features.worker import LEASE_TTL_S, QUEUE_NAME, STYLES, Payment
from tests.campaigns.runner import Violation, checking

_JOB_COUNT_KEY = "jobs put"
_STARTED_PREFIX = f"_queue/{QUEUE_NAME}/begun/".encode()
_BATCH_SIZE = 5
# One job in 100 runs for more than twice the lease's TTL. That also exceeds the 5 s after which version 1.0.0
# reassigned a job.
_LONG_JOB_INTERVAL = 100
_LONG_JOB_DURATION_S = 7.0
_POLL_INTERVAL_S = 0.1


class JobRun(NamedTuple):
    """One execution of a long job. Times are Unix timestamps, and `healthy_until` is a lower bound."""

    number: int
    worker: str
    started_at: float
    ended_at: float
    healthy_until: float
    is_cancelled: bool


def parse_runs(worker: str, log: str, exited_at: float, is_killed: bool) -> list[JobRun]:
    events = [(kind, int(n), float(at)) for kind, n, at in re.findall(r"note (\w+) (\d+) (\S+)\n", log)]
    runs = []
    for index, (event, number, started_at) in enumerate(events):
        if event == "begun":
            lease = next((n for kind, n, _ in reversed(events[:index]) if kind == "renewed"), None)
            renewed_at = max((at for kind, n, at in events if (kind, n) == ("renewed", lease)), default=-math.inf)
            ends = ((kind, at) for kind, n, at in events[index:] if n == number and kind in ("ended", "cancelled"))
            outcome, ended_at = next(ends, ("killed" if is_killed else "cancelled", exited_at))
            # Count only half the lease, because a worker may give up before its lease actually expires.
            runs.append(
                JobRun(number, worker, started_at, ended_at, renewed_at + LEASE_TTL_S / 2, outcome == "cancelled")
            )
    return runs


def check_runs(runs: list[JobRun]) -> None:
    for first, second in itertools.permutations(runs, 2):
        exclusive_until = min(first.ended_at, first.healthy_until)
        if first.number == second.number and first.started_at <= second.started_at < exclusive_until:
            raise Violation("no job runs concurrently on two healthy workers", f"{first} overlaps {second}")
    for run in runs:
        if run.is_cancelled and run.ended_at < run.healthy_until:
            raise Violation("a healthy worker finishes the jobs it starts", str(run))


async def check_effects(kv: Client, job_count: int) -> None:
    effects = Counter({record.parts[1]: int(record.text) async for record in kv.scan(prefix=("effects",))})
    effects.subtract(range(job_count))
    if mismatches := [(number, excess + 1) for number, excess in effects.items() if excess]:
        raise Violation(
            "each job takes effect once",
            f"{len(mismatches)} jobs were lost or repeated; (job, count): {mismatches[:10]}",
        )
    shortfalls = Counter({record.parts: -int(record.text) async for record in kv.scan(prefix=("accounts",))})
    for payment in map(Payment, range(job_count)):
        shortfalls[payment.account] += payment.cents
    if any(shortfalls.values()):
        raise Violation(
            "each balance is the sum of its jobs", f"cents missing: {+shortfalls}, in excess: {-shortfalls}"
        )
    if any(counts := await kv.queue(QUEUE_NAME, Payment).counts()):
        raise Violation("no jobs or dead letters remain", str(counts))
    keys = [record.key async for record in kv.scan(prefix=_STARTED_PREFIX)]
    if markers := [key for key in keys if b"/" in key.removeprefix(_STARTED_PREFIX)]:
        raise Violation("no markers of started jobs remain", str(markers[:10]))


class Jobs(Feature):
    events = ("kill a worker", "pause a worker", "stop a worker")
    pause_s = 10.0

    async def start(self) -> None:
        record = await self.kv.get(_JOB_COUNT_KEY)  # a disk rollback also rolls back this count
        self._job_count = self._initial_count = int(record.text) if record else 0
        self._runs: list[JobRun] = []
        self._workers = [self._start_worker() for _ in STYLES]

    def _start_worker(self) -> Program:
        worker = self.create_program(f"worker-{len(self.programs)}")
        style = STYLES[len(self.programs) % len(STYLES)]
        worker.launch(style, "--with-parent", main="tests.campaigns.chaos.features.worker")
        return worker

    def _kill(self, worker: Program) -> None:
        exited_at = time.time()
        is_killed = worker.running
        worker.kill()
        self._runs += parse_runs(worker.name, worker.log(), exited_at, is_killed)

    async def step(self) -> None:
        queue = self.kv.queue(QUEUE_NAME, Payment)
        end = self._job_count + _BATCH_SIZE
        payments = [
            Payment(n, 0 if n % _LONG_JOB_INTERVAL else _LONG_JOB_DURATION_S * self.context.pace)
            for n in range(self._job_count, end)
        ]
        jobs = [queue.put_op(payment, delay_s=payment.delay_s) for payment in payments]
        await self.kv.txn(success=[Put(_JOB_COUNT_KEY, str(end)), *jobs])
        self._job_count = end

    def _replace_worker(self) -> Program:
        """Start a new worker, and return the randomly chosen one that it replaces."""
        self._workers.append(self._start_worker())
        return self._workers.pop(self.rng.randrange(len(self._workers) - 1))

    async def kill_worker(self) -> None:
        self._kill(self._replace_worker())

    async def pause_worker(self) -> None:
        """Pause a worker until its lease expires, so that it resumes jobs that others have taken over."""
        worker = self.rng.choice(self._workers)
        worker.signal(signal.SIGSTOP)
        await asyncio.sleep(LEASE_TTL_S * self.rng.uniform(1.5, 3))
        worker.signal(signal.SIGCONT)

    async def stop_worker(self) -> None:
        worker = self._replace_worker()

        async def has_exited() -> bool:
            return not worker.running

        worker.may_exit = True
        worker.signal(signal.SIGTERM)
        await until(has_exited, PATIENCE_S, f"{worker.name} to exit after SIGTERM")
        self._kill(worker)

    async def finish(self) -> None:
        async def is_empty() -> bool:
            return (await self.kv.queue(QUEUE_NAME, Payment).counts())[:2] == (0, 0)

        with checking("no job is stuck"):
            await until(is_empty, PATIENCE_S, "the queue to drain", _POLL_INTERVAL_S)
        for worker in self._workers:
            self._kill(worker)
        check_runs(self._runs)
        await check_effects(self.kv, self._job_count)
        self.context.counts.update(
            {"jobs done once": self._job_count - self._initial_count, "runs of long jobs": len(self._runs)}
        )
