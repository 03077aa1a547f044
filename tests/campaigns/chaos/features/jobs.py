"""Runs the jobs in `worker.py` through a queue while its workers are killed, paused and stopped.

A worker is **healthy** as long as it holds the lease under which it started a job. A healthy worker must finish the
job, even after SIGTERM, and no other worker may start it. By the end of an era, every job must have taken effect
exactly once.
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

from kvstore import Client, Put
from tests.campaigns.chaos.features.base import Feature, Program
from tests.campaigns.chaos.features.worker import LEASE_S, NAME, STYLES, Payment
from tests.campaigns.runner import Violation, checking
from tests.support.patience import PATIENCE_S
from tests.support.rig.cluster import until

_PUT = "jobs put"
_BEGUN = f"_queue/{NAME}/begun/".encode()
_BATCH = 5
# One job in 100 is long: over twice the lease, and over the 5 s after which version 1.0.0 reassigned a job.
_LONG_EVERY, _LONG_S = 100, 7.0
_POLL_S = 0.1


class Run(NamedTuple):
    """One execution of a long job. Times are Unix timestamps, and `healthy_until` is a lower bound."""

    number: int
    worker: str
    began: float
    ended: float
    healthy: float
    is_cancelled: bool


def runs_of(worker: str, log: str, gone: float, is_killed: bool) -> list[Run]:
    """Return the runs in the log of a worker that exited or was killed at `exited_at`."""
    notes = [(what, int(n), float(at)) for what, n, at in re.findall(r"note (\w+) (\d+) (\S+)\n", log)]
    runs = []
    for place, (what, number, began) in enumerate(notes):
        if what == "begun":
            lease = next((n for kind, n, _ in reversed(notes[:place]) if kind == "renewed"), None)
            renewed = max((at for kind, n, at in notes if (kind, n) == ("renewed", lease)), default=-math.inf)
            ends = ((kind, at) for kind, n, at in notes[place:] if n == number and kind in ("ended", "cancelled"))
            how, ended = next(ends, ("killed" if is_killed else "cancelled", gone))
            # Count only half the lease, because a worker may give up before its lease actually expires.
            runs.append(Run(number, worker, began, ended, renewed + LEASE_S / 2, how == "cancelled"))
    return runs


def check_runs(runs: list[Run]) -> None:
    for first, second in itertools.permutations(runs, 2):
        if first.number == second.number and first.began <= second.began < min(first.ended, first.healthy):
            raise Violation("no job runs concurrently on two healthy workers", f"{first} and {second}")
    for run in runs:
        if run.is_cancelled and run.ended < run.healthy:
            raise Violation("a healthy worker finishes the jobs it starts", str(run))


async def check_effects(kv: Client, jobs: int) -> None:
    """Raise `Violation` unless each of the first `job_count` jobs took effect exactly once and the queue is empty."""
    times = Counter({record.parts[1]: int(record.text) async for record in kv.scan(prefix=("effects",))})
    times.subtract(range(jobs))
    if wrong := [(number, more + 1) for number, more in times.items() if more]:
        raise Violation("each job takes effect once", f"{len(wrong)} did not; (job, count): {wrong[:10]}")
    owed = Counter({record.parts: -int(record.text) async for record in kv.scan(prefix=("accounts",))})
    for payment in map(Payment, range(jobs)):
        owed[payment.account] += payment.cents
    if any(owed.values()):
        raise Violation("each balance is the sum of its jobs", f"cents missing: {+owed}, in excess: {-owed}")
    if any(counts := await kv.queue(NAME, Payment).counts()):
        raise Violation("no jobs or dead letters remain", str(counts))
    if marks := [record.key async for record in kv.scan(prefix=_BEGUN) if b"/" in record.key.removeprefix(_BEGUN)]:
        raise Violation("no markers of started jobs remain", str(marks[:10]))


class Jobs(Feature):
    events = ("kill a worker", "pause a worker", "stop a worker")
    pause_s = 10.0

    async def start(self) -> None:
        record = await self.kv.get(_PUT)  # a disk rollback also rolls back this count
        self._put = self._first = int(record.text) if record else 0
        self._runs: list[Run] = []
        self._workers = [self._start() for _ in STYLES]

    def _start(self) -> Program:
        worker = self.program(f"worker-{len(self.programs)}")
        style = STYLES[len(self.programs) % len(STYLES)]
        worker.launch(style, "--with-parent", main="tests.campaigns.chaos.features.worker")
        return worker

    def _kill(self, worker: Program) -> None:
        gone, is_killed = time.time(), worker.running
        worker.kill()
        self._runs += runs_of(worker.name, worker.log(), gone, is_killed)

    async def step(self) -> None:
        queue, end = self.kv.queue(NAME, Payment), self._put + _BATCH
        payments = [Payment(n, 0 if n % _LONG_EVERY else _LONG_S * self.site.pace) for n in range(self._put, end)]
        jobs = [queue.put_op(payment, delay_s=payment.delay_s) for payment in payments]
        await self.kv.txn(success=[Put(_PUT, str(end)), *jobs])
        self._put = end

    def _replace_one(self) -> Program:
        """Start a new worker, and return the randomly chosen one that it replaces."""
        self._workers.append(self._start())
        return self._workers.pop(self.chance.randrange(len(self._workers) - 1))

    async def kill_a_worker(self) -> None:
        self._kill(self._replace_one())

    async def pause_a_worker(self) -> None:
        """Pause a worker until its lease expires, so that it resumes jobs that others have taken over."""
        worker = self.chance.choice(self._workers)
        worker.signal(signal.SIGSTOP)
        await asyncio.sleep(LEASE_S * self.chance.uniform(1.5, 3))
        worker.signal(signal.SIGCONT)

    async def stop_a_worker(self) -> None:
        worker = self._replace_one()

        async def has_ended() -> bool:
            return not worker.running

        worker.may_end = True
        worker.signal(signal.SIGTERM)
        await until(has_ended, PATIENCE_S, f"{worker.name} exits after SIGTERM")
        self._kill(worker)

    async def finish(self) -> None:
        async def is_empty() -> bool:
            return (await self.kv.queue(NAME, Payment).counts())[:2] == (0, 0)

        with checking("no job is stuck"):
            await until(is_empty, PATIENCE_S, "the queue is empty", _POLL_S)
        for worker in self._workers:
            self._kill(worker)
        check_runs(self._runs)
        await check_effects(self.kv, self._put)
        self.site.happened.update({"jobs done once": self._put - self._first, "runs of long jobs": len(self._runs)})
