"""Runs one library's load test, with three workers and three producers."""

from __future__ import annotations

import asyncio
import os
import shutil
import signal
import tempfile
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import ExitStack, asynccontextmanager, suppress
from pathlib import Path
from statistics import median
from time import monotonic
from typing import Final

from msgspec import Struct
from redis import Redis, RedisError

from bench.rig.cluster import free_ports
from bench.rig.patience import PATIENCE_S
from bench.rig.process import Process
from tests.campaigns.redis_suites.cluster import open_cluster, wait_for_redis
from tests.campaigns.redis_suites.load.journal import Journal
from tests.campaigns.redis_suites.load.queues import QUEUES, Command, Queue
from tests.campaigns.redis_suites.packages import NotInstalled

GATEWAY_COUNT: Final = 3
# Sidekiq's pool has five connections.
_SENDER_COUNT = 5
# Every fifth job is delayed, but only in the first half, so that delays do not prolong the run.
_DELAY_EVERY = 5
_DELAY_S = 1
_OLD_RECORDS_PER_JOB = 1.5
# After this long without progress, the remaining jobs count as lost. Sidekiq polls for delayed jobs about every 15 s.
_STALL_TIMEOUT_S = 60.0
# An RQ worker takes 60 s to exit if its listener thread sees the reply to UNSUBSCRIBE before it is told to stop.
_EXIT_TIMEOUT_S = 90.0
_POLL_INTERVAL_S = 0.05
_PROGRESS_INTERVAL_S = 10.0
_TAIL_LINES = 8

LogFunction = Callable[[str], None]


class Outcome(Struct, frozen=True):
    """`seconds` runs from when the first job was added until the last one ran."""

    seconds: float
    faults: list[str]


class _Aborted(Exception):
    """The run cannot continue."""


class _Run:
    def __init__(self, path: Path, jobs: int, log: LogFunction, stack: ExitStack) -> None:
        self.journal = Journal(path / "journal", jobs)
        self.processes: list[Process] = []
        self._path = path
        self._log = log
        self._stack = stack

    def start(self, role: str, command: Command, ports: Sequence[int]) -> list[Process]:
        started = []
        jobs = self.journal.jobs
        for index, port in enumerate(ports):
            jobs_file = self._path / f"jobs-{index}"
            log_path = self._path / f"{role}-{index}.log"
            numbers = range(index, jobs, len(ports))
            jobs_file.write_text("".join(f"{number} {_delay_s(number, jobs)}\n" for number in numbers))
            variables = {
                "ROLE": role,
                "PORT": port,
                "JOURNAL": self.journal.path,
                "JOBS": jobs_file,
                "SENDERS": _SENDER_COUNT,
            }
            process = Process(
                log_path, list(map(str, command)), environment={name: str(value) for name, value in variables.items()}
            )
            self._stack.callback(_kill, process.start())
            started.append(process)
        self.processes += started
        return started

    async def until(
        self,
        condition: Callable[[], object],
        description: str,
        poll_s: float = _POLL_INTERVAL_S,
        stall_s: float = _STALL_TIMEOUT_S,
    ) -> float:
        """Wait for the condition, logging progress, and return the time at which it held. Raises `_Aborted`."""
        journal = self.journal
        progress = ""
        progressed_at = logged_at = monotonic()
        while True:
            journal.read()
            now = monotonic()
            if await asyncio.to_thread(condition):
                return now
            for process in self.processes:
                if process.exit_code:
                    raise _Aborted(f"{process.name} exited with code {process.exit_code}")
            before, progress = progress, f"{len(journal.added):,} jobs added, {len(journal.runs):,} run"
            if progress != before:
                progressed_at = now
            if now - progressed_at > stall_s:
                raise _Aborted(f"no progress for {stall_s:g} s while waiting for {description}")
            if now - logged_at > _PROGRESS_INTERVAL_S:
                self._log(f"{progress}, {len(journal.errors):,} errors")
                logged_at = now
            await asyncio.sleep(poll_s)


def _delay_s(number: int, jobs: int) -> int:
    return _DELAY_S if number < jobs // 2 and not number % _DELAY_EVERY else 0


def _kill(process: Process) -> None:
    with suppress(ProcessLookupError):  # already exited
        os.killpg(process.pid, signal.SIGKILL)  # includes its children
    process.reap()


async def run_jobs(queue: Queue, ports: Sequence[int], jobs: int, log: LogFunction) -> Outcome:
    """Write the old records and run the jobs against an empty server. Raises `NotInstalled`."""
    worker, producer = await asyncio.to_thread(queue.commands)
    with ExitStack() as stack:
        run = _Run(Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="kvstore-jobs-"))), jobs, log, stack)
        client = stack.enter_context(Redis(port=ports[0], socket_timeout=PATIENCE_S))
        journal = run.journal
        seconds = 0.0
        faults = []
        try:
            await asyncio.to_thread(queue.write_old_records, client, round(jobs * _OLD_RECORDS_PER_JOB))
            workers = run.start("worker", worker, ports)
            await run.until(lambda: journal.ready == len(workers), "the workers to start")
            producers = run.start("producer", producer, ports)
            start = await run.until(lambda: journal.added, "the first job")
            seconds = await run.until(lambda: len(journal.runs) == jobs, "all jobs to run") - start
            await run.until(lambda: all(process.exit_code == 0 for process in producers), "the producers to exit")
            # A job that the library still tracks could run again, so drain the queue and stop the workers first.
            await run.until(lambda: not client.exists(*queue.unfinished_keys), f"{queue.unfinished_keys} to drain", 0.5)
            for process in workers:
                process.signal(signal.SIGTERM)
            await run.until(
                lambda: all(process.exit_code == 0 for process in workers),
                "the workers to exit",
                stall_s=_EXIT_TIMEOUT_S,
            )
            if not await asyncio.to_thread(queue.is_cleaned, client):
                faults.append("the library did not prune its old records")
        except (_Aborted, RedisError) as error:
            faults.append(str(error))
        journal.read()
        if faults := faults + journal.faults():
            for process in run.processes:
                faults += [f"{process.name}: {line[:300]}" for line in process.log().splitlines()[-_TAIL_LINES:]]
        return Outcome(seconds, faults)


async def run_load_test(queue: Queue, jobs: int, kill_every_s: float, log: LogFunction) -> tuple[bool, str]:
    """Run the jobs on a new cluster. Return whether the run passed, and a summary. Raises `NotInstalled`."""
    with tempfile.TemporaryDirectory(prefix="kvstore-load-") as path:
        async with open_cluster(Path(path), kill_every_s, GATEWAY_COUNT) as (ports, killer):
            outcome = await run_jobs(queue, ports, jobs, log)
    kill_summary = f"the leader was killed {killer.count} times"
    if outcome.faults:
        return False, "\n".join([*outcome.faults, kill_summary])
    return True, f"{jobs:,} jobs ran exactly once in {outcome.seconds:.1f} s; {kill_summary}"


async def compare_with_redis(jobs: int, rounds: int, log: LogFunction) -> tuple[bool, str]:
    """Time BullMQ alternately on Redis and on a cluster with one gateway, without kills.

    Return whether every job ran exactly once, and a summary. Raises `NotInstalled`.
    """
    queue = QUEUES["bullmq-load"]
    ratios = []
    for _ in range(rounds):
        with tempfile.TemporaryDirectory(prefix="kvstore-load-") as path:
            async with _redis_server(Path(path)) as port:
                redis_outcome = await run_jobs(queue, [port] * GATEWAY_COUNT, jobs, log)
            async with open_cluster(Path(path), 0) as (ports, _):
                gateway_outcome = await run_jobs(queue, ports * GATEWAY_COUNT, jobs, log)
        if faults := [f"on Redis: {fault}" for fault in redis_outcome.faults] + gateway_outcome.faults:
            return False, "\n".join(faults)
        log(f"{jobs:,} jobs took {gateway_outcome.seconds:.1f} s on kvstore and {redis_outcome.seconds:.1f} s on Redis")
        ratios.append(gateway_outcome.seconds / max(redis_outcome.seconds, _POLL_INTERVAL_S))
    return True, f"run time relative to Redis: {median(ratios):.1f}x (median)"


@asynccontextmanager
async def _redis_server(path: Path) -> AsyncIterator[int]:
    """Yield the port of a Redis server that syncs each write."""
    if not shutil.which("redis-server"):
        raise NotInstalled("Redis is not installed: apt install redis-server")
    (port,) = free_ports(1)
    command = ["redis-server", "--bind", "127.0.0.1", "--port", str(port), "--save", ""]
    with Process(path / "redis.log", [*command, "--appendonly", "yes", "--appendfsync", "always"], directory=path):
        await wait_for_redis(port)
        yield port
