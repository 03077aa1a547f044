"""A work queue workload in which transactions take jobs from a key range. Every job must be done exactly once.

A take reads a range with a limit of one, while other takers may delete that job and producers may add an earlier one.
Only the transaction's validation of the range stops two takers from doing the same job.
"""

from __future__ import annotations

import itertools
from random import Random
from typing import Any

from kvstore import Client, RangeResult, Refused, Transaction
from tests.support.checkers.history import History
from tests.support.checkers.revisions import check_revisions
from tests.support.checkers.transactions.queue import PutJob, QueueState, ReadQueue, Take, check_queue
from tests.support.workloads.base import retry, run_step_or_burst, try_call

# Switch to a new queue after this many, because every read returns all jobs.
JOBS_PER_QUEUE = 60
ATTEMPTS = 4


class QueueWorkload:
    name = "queue"

    def __init__(self, history: History, *, timeout_s: float, prefix: bytes = b"queue/") -> None:
        self.history = history.part(self.name)
        self._timeout_s = timeout_s
        self._prefix = prefix
        self._jobs = itertools.count(1)
        self._takers = itertools.count(1)
        self._queues = ["q1"]
        self._job_count = 0  # in the current queue

    async def set_up(self, kv: Client) -> None:
        """Do nothing, because the queue starts out empty."""

    async def step(self, kv: Client, worker: int, rng: Random) -> None:
        await run_step_or_burst(lambda: self._step(kv, worker, rng), rng)

    async def _step(self, kv: Client, worker: int, rng: Random) -> None:
        roll = rng.random()
        queue = self._queues[-1]
        if roll < 0.42:
            if self._job_count == JOBS_PER_QUEUE:
                queue = f"q{len(self._queues) + 1}"
                self._queues.append(queue)
                self._job_count = 0
            self._job_count += 1
            await self._produce(kv, worker, queue)
        elif roll < 0.87:
            await self._take(kv, worker, queue, newest=rng.random() < 0.3)
        else:
            await self._observe(kv, worker, queue, is_local=roll < 0.93)

    async def finish(self, kv: Client) -> None:
        for queue in self._queues:

            async def read(queue: str = queue) -> None:
                entry = self.history.begin(-1, ReadQueue(queue))
                result = await kv.range(prefix=self._key(queue), timeout=self._timeout_s)
                entry.ok(self._parse_state(queue, result), revision=result.revision)

            await retry(read)

    def check(self) -> None:
        check_revisions(self.history.root.entries)
        for queue in self._queues:
            check_queue([entry for entry in self.history.entries if entry.operation.queue == queue])

    async def _produce(self, kv: Client, worker: int, queue: str) -> None:
        job = f"{next(self._jobs):06}"
        entry = self.history.begin(worker, PutJob(queue, job))
        result = await try_call(entry, kv.put(self._key(queue, "waiting", job), b"to do", timeout=self._timeout_s))
        if result is not None and not isinstance(result, Refused):
            entry.ok(revision=result.revision, changed=True)

    async def _take(self, kv: Client, worker: int, queue: str, *, newest: bool) -> None:
        taker = f"{worker}-{next(self._takers)}"
        entry = self.history.begin(worker, Take(queue, taker, newest))
        last_txn: list[Transaction] = []

        async def body(txn: Transaction) -> str:
            last_txn[:] = [txn]
            waiting_prefix = self._key(queue, "waiting", "")
            page = await txn.range(prefix=waiting_prefix, limit=1, reverse=newest)
            if not page.records:
                return ""
            key = page.records[0].key
            job = key[len(waiting_prefix) :].decode()
            txn.delete(key)
            txn.put(self._key(queue, "done", job), taker.encode())
            return job

        job = await try_call(entry, kv.run_transaction(body, attempts=ATTEMPTS, timeout=self._timeout_s))
        if isinstance(job, str):
            (txn,) = last_txn
            if txn.result is not None:
                entry.ok(job, revision=txn.result.revision, changed=True)
            else:
                entry.ok(None, revision=txn.revision or 0)

    async def _observe(self, kv: Client, worker: int, queue: str, *, is_local: bool) -> None:
        entry = self.history.begin(worker, ReadQueue(queue, is_local))
        level: Any = "local" if is_local else "linearizable"
        result = await try_call(entry, kv.range(prefix=self._key(queue), level=level, timeout=self._timeout_s))
        if isinstance(result, RangeResult):
            entry.ok(self._parse_state(queue, result), revision=0 if is_local else result.revision)

    def _key(self, queue: str, state: str = "", job: str = "") -> bytes:
        return self._prefix + "/".join([queue, state, job] if state else [queue, ""]).encode()

    def _parse_state(self, queue: str, result: RangeResult) -> QueueState:
        assert not result.more, "the queue must fit in one page"
        prefix = self._key(queue, "waiting", "")
        prefix_length = len(self._key(queue, "done", ""))
        waiting: list[str] = []
        done: dict[str, str] = {}
        for record in result.records:
            if record.key.startswith(prefix):
                waiting.append(record.key[len(prefix) :].decode())
            else:
                done[record.key[prefix_length:].decode()] = record.value.decode()
        return QueueState(frozenset(waiting), done)
