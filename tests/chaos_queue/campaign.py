"""Jobs go through a queue on three nodes, while workers and leaders are killed. Each effect must happen exactly once.

- The jobs are put in batches, each in the transaction of its cause: a record that says how many jobs were put.
- The workers are processes. Every second one uses the blocking client. `worker.py` has the effects of a job.
- The faults are spread evenly over the jobs, so a slow machine gets as many as a fast one. A fault comes when workers
  have just finished jobs, and have further ones to do.
- A worker is killed with SIGKILL, and started again. Or it is paused until its lease has ended and others have done
  jobs, and then goes on with the handlers that it had begun. Or the leader is killed, and started again.

At the end, the counter of each job is 1, each account has the sum of its jobs, the queue is empty, and all nodes have
the same state.
"""

from __future__ import annotations

import asyncio
import signal
from collections import Counter
from contextlib import ExitStack, suppress
from random import Random
from typing import Annotated, Final

import msgspec

import kvstore
from tests.campaign import Campaign, Promise, Violation, checking, option, rounds, together
from tests.chaos_queue.worker import DONE, NAME, STYLES, Payment
from tests.cluster.harness import ClusterProcesses, NodeProcess, until
from tests.patience import PATIENCE_S

WORKER_KILLED, WORKER_PAUSED, LEADER_KILLED = "worker killed", "worker paused", "leader killed"
_PUT: Final = "jobs put"
_BATCH_MAX: Final = 100
_POLL_S: Final = 0.05
_SHOWN_MAX: Final = 10  # numbers in a violation


class Options(msgspec.Struct, frozen=True):
    jobs: Annotated[int, msgspec.Meta(description="how many jobs", ge=100)] = 100_000
    faults: Annotated[int, msgspec.Meta(description="how many kills and pauses", ge=0, le=90)] = 40
    workers: Annotated[int, msgspec.Meta(description="how many worker processes", ge=2, le=16)] = 3
    lease_s: Annotated[float, msgspec.Meta(description="the lease of a worker", ge=1)] = 2.0
    seed: Annotated[int, option("chooses the order of the faults, and their victims")] = 1


class QueueChaos(Campaign[Options]):
    title = "The durable queue while workers and leaders are killed"
    one_round: tuple[str, ...] = (WORKER_KILLED, WORKER_KILLED, WORKER_PAUSED, LEADER_KILLED)

    put = done = once = 0
    faults: tuple[str, ...] = ()

    def status(self) -> str:
        return f"{self.done:,} of {self.options.jobs:,} jobs done, {self.put:,} put; {len(self.faults)} faults"

    def promises(self) -> list[Promise]:
        jobs, faults = self.options.jobs, ", ".join(f"{n} x {fault}" for fault, n in Counter(self.faults).items())
        return [
            Promise("each job has its effect exactly once", f"{self.once:,} of {jobs:,}", self.once == jobs),
            Promise("all faults happened", faults or "none", len(self.faults) == self.options.faults),
        ]

    async def play(self) -> None:
        async with ClusterProcesses(self.path) as cluster, cluster.client() as kv:
            with ExitStack() as stack:
                workers = [NodeProcess(f"worker-{number}", self.path, 0, 0) for number in range(self.options.workers)]
                for number, worker in enumerate(workers):
                    self._start(worker, number, cluster)
                    stack.callback(_kill, worker)
                await together(self._load(cluster, kv, workers), beside=[self._follow(kv)])
            self.say("the queue is empty: checking each effect")
            await self.check(kv)
            with checking("replicas are equal"):
                await cluster.converged()

    def _start(self, worker: NodeProcess, number: int, cluster: ClusterProcesses) -> None:
        arguments = [cluster.endpoints, STYLES[number % len(STYLES)], str(self.options.lease_s), "--with-parent"]
        worker.run("tests.chaos_queue.worker", arguments, {})

    async def _follow(self, kv: kvstore.Client) -> None:
        while True:
            record = await kv.get(DONE)
            self.done = int(record.text) if record else 0
            await asyncio.sleep(_POLL_S)

    async def _load(self, cluster: ClusterProcesses, kv: kvstore.Client, workers: list[NodeProcess]) -> None:
        """Put the jobs in equal parts. Each part but the last gets one fault, so no fault meets an empty queue."""
        options, chance = self.options, Random(self.options.seed)
        faults, parts = rounds(chance, dict(Counter(self.one_round))), options.faults + 1
        for part in range(1, parts + 1):
            before, end = self.put, options.jobs * part // parts
            putting = self._put(kv, end)
            if part == parts:
                await putting
            else:
                at = before + max(1, int((end - before) * chance.uniform(0.1, 0.5)))
                await together(putting, self._strike(cluster, kv, workers, next(faults), at, end, chance))
        await self._wait_for(options.jobs)

        async def is_empty() -> bool:
            return (await kv.queue(NAME, Payment).counts())[:2] == (0, 0)

        with self.collecting("the queue becomes empty"):
            await until(is_empty, PATIENCE_S, "no job is left", _POLL_S)
        for worker in workers:
            if not worker.running:
                self.found("no worker ends by itself", f"{worker.name}: {worker.log()[-2000:]}")

    async def _put(self, kv: kvstore.Client, end: int) -> None:
        """Put the jobs up to this number. The compare makes it safe to repeat a batch whose outcome is unknown."""
        queue = kv.queue(NAME, Payment)
        while self.put < end:
            batch = [Payment(number) for number in range(self.put, min(end, self.put + _BATCH_MAX))]
            cause, jobs = (_PUT, self.put), [queue.put_op(one, delay_s=one.delay_s) for one in batch]
            with suppress(kvstore.OutcomeUnknown):
                await kv.txn([kvstore.absent(cause)], [kvstore.Put(cause, str(len(batch))), *jobs])
                self.put += len(batch)

    async def _wait_for(self, jobs: int) -> None:
        """Wait until this many jobs are done. Raises `Violation` if none is done for a long time."""
        while (seen := self.done) < jobs:

            async def goes_on(seen: int = seen) -> bool:
                return self.done > seen

            with checking("no job is lost or stuck"):
                await until(goes_on, PATIENCE_S, f"another job after {seen:,}, of {self.put:,} that were put")

    async def _strike(
        self,
        cluster: ClusterProcesses,
        kv: kvstore.Client,
        workers: list[NodeProcess],
        fault: str,
        at: int,
        end: int,
        chance: Random,
    ) -> None:
        """Cause a fault when `at` jobs are done, and undo it. `end` jobs are being put."""
        await self._wait_for(at)
        number = chance.randrange(len(workers))
        worker = workers[number]
        if not worker.running:
            raise Violation("no worker ends by itself", f"{worker.name}: {worker.log()[-2000:]}")
        victim = await cluster.leader() if fault == LEADER_KILLED else worker.name
        self.faults += (fault,)
        self.say(f"{fault}: {victim}; {self.done:,} of {self.options.jobs:,} jobs done, {self.put:,} put")
        if fault == LEADER_KILLED:
            cluster.kill(victim)
            await cluster.leader(other_than=victim)
            cluster.start(victim)
        elif fault == WORKER_KILLED:
            _kill(worker)
            self._start(worker, number, cluster)
        else:
            worker.signal(signal.SIGSTOP)
            # No job stays with the paused worker. So when all are done, the others have done those that it had begun.
            await self._wait_for(end)
            worker.signal(signal.SIGCONT)

    async def check(self, kv: kvstore.Client) -> None:
        """Compare all effects in the store with the jobs, and record what differs as violations."""
        payments = [Payment(number) for number in range(self.options.jobs)]
        times = {record.parts[1]: int(record.text) async for record in kv.scan(prefix=("effects",))}
        self.once = sum(times.get(one.number) == 1 for one in payments)
        for rule, numbers in (
            ("no effect is missing", [one.number for one in payments if one.number not in times]),
            ("no effect happens twice", [number for number, count in times.items() if count > 1]),
        ):
            if numbers:
                self.found(rule, f"{len(numbers):,} jobs, such as {numbers[:_SHOWN_MAX]}")
        owed: Counter[object] = Counter()
        for payment in payments:
            owed[payment.account] += payment.cents
        async for record in kv.scan(prefix=("accounts",)):
            owed[record.parts] -= int(record.text)
        if wrong := [(account, cents) for account, cents in owed.items() if cents]:
            self.found("each account has the sum of its jobs", f"these lack cents: {wrong[:_SHOWN_MAX]}")
        if marks := (await kv.range(prefix=kvstore.key_bytes((NAME,)) + b"begun/", count_only=True)).count:
            self.found("no mark of a begun job is left", f"{marks:,} marks")
        if any(counts := await kv.queue(NAME, Payment).counts()):
            self.found("no job and no dead letter is left", str(counts))


def _kill(worker: NodeProcess) -> None:
    if worker.running:
        worker.signal(signal.SIGKILL)
    worker.reap()
