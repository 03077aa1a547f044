"""The campaign's clients: workers that run workloads, and the prober that measures unavailability.

The ledger workload runs throughout, and checks at the end that no acknowledged write was lost. The others
(tests/support/workloads) run in 30-second epochs, each with its own keys. An epoch's histories are checked once its
last worker has moved on, which finds violations early and bounds memory.

Workers sleep briefly between steps, because on an overloaded machine the results would only measure the scheduler.

A disk rollback loses history on purpose, so the load stops and runs all checks before it, then restarts with a new
ledger and epoch.
"""

from __future__ import annotations

import asyncio
import gc
import inspect
import itertools
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Mapping
from pathlib import Path
from random import Random
from typing import Any, cast

import kvstore
from bench.rig.patience import PATIENCE_S
from kvstore import Client, Delete, OutcomeUnknown, Refused, Unavailable
from tests.campaigns.chaos.backups import INTERVAL_S as BACKUP_INTERVAL_S
from tests.campaigns.chaos.backups import Backups
from tests.campaigns.chaos.features.base import Feature
from tests.campaigns.chaos.meter import Meter
from tests.campaigns.runner import checking, run_concurrently
from tests.cluster.histories import Ledger, random_write, read_all
from tests.support.checkers.history import History
from tests.support.workloads import all_workloads

# Longer than any injected outage, so that nearly every request eventually gets a response. Sessions last 60 s.
REQUEST_TIMEOUT_S = 20.0
# The prober gives up after this long and tries again, like a user reloading a page.
PROBE_TIMEOUT_S = 2.0
PROBE_INTERVAL_S = 0.01
PROBE_KEY = b"probe"
# Long enough for several faults, short enough to be checked within a fraction of a second.
EPOCH_DURATION_S = 30.0
WORKERS_PER_WORKLOAD = 2
LEDGER_WORKERS = 4
CLIENT_COUNT = 4
LAG_POLL_INTERVAL_S = 0.01
FEATURE_STEP_INTERVAL_S = 0.1


class LedgerWorkload:
    """Checks that no acknowledged write is lost or applied twice, and that transactions are atomic."""

    name = "ledger"
    _PREFIXES = (b"put/", b"sums/", b"receipt/", b"receipts/")

    def __init__(self) -> None:
        self._ledger = Ledger()
        self._write_counts: Counter[int] = Counter()
        self._errors = ["the final read did not run"]

    async def set_up(self, kv: Client) -> None:
        """Delete any previous ledger's records, in batches that fit in a request."""
        for prefix in self._PREFIXES:
            while records := (await kv.range(prefix=prefix, limit=1000, keys_only=True)).records:
                await kv.txn(success=[Delete(record.key) for record in records])

    async def step(self, kv: Client, worker: int, rng: Random) -> None:
        self._write_counts[worker] += 1
        await random_write(kv, self._ledger, b"w%d" % worker, self._write_counts[worker], rng)

    async def finish(self, kv: Client) -> None:
        floor = self._ledger.floor()
        records = await read_all(kv)
        self._errors = self._ledger.find_violations(
            {k: v for k, v in records.items() if k.startswith(self._PREFIXES)}, floor
        )

    def check(self) -> None:
        assert not self._errors, f"{len(self._errors)} inconsistencies:\n" + "\n".join(self._errors[:20])


class MeteredClient:
    """A client wrapper that records the latency and outcome of each call."""

    def __init__(self, kv: Client, meter: Meter, now: Callable[[], float]) -> None:
        self._kv = kv
        self._meter = meter
        self._now = now

    def __getattr__(self, name: str) -> Any:
        method = getattr(self._kv, name)
        return self._timed(method) if inspect.iscoroutinefunction(method) else method

    def _timed(self, method: Callable[..., Awaitable[Any]]) -> Callable[..., Awaitable[Any]]:
        async def call(*args: Any, **kwargs: Any) -> Any:
            started_at = self._now()
            try:
                result = await method(*args, **kwargs)
            except OutcomeUnknown:
                self._meter.unknown += 1
                raise
            except Unavailable:
                self._meter.unavailable += 1
                raise
            except Refused:
                self._meter.refused += 1
                raise
            self._meter.record_operation(started_at, self._now())
            return result

        return call


class _Epoch:
    def __init__(self, number: int, now: Callable[[], float], rng: Random, steps: int) -> None:
        self._history = History(now)
        prefix = b"epoch/%d/" % number
        self.workloads = all_workloads(
            self._history, rng, steps, timeout_s=REQUEST_TIMEOUT_S, prefix=prefix, backups=False
        )
        if not steps:
            self.workloads = []
        self.active_workers = 0
        self.is_over = False
        self.idle = asyncio.Event()

    def leave(self) -> None:
        self.active_workers -= 1
        self.notify_if_idle()

    def clear_histories(self) -> None:
        """Break the reference cycles between entries and histories, to avoid a long GC pause in the prober."""
        for history in (self._history, *(workload.history for workload in self.workloads)):
            history.entries.clear()

    def notify_if_idle(self) -> None:
        if self.is_over and not self.active_workers:
            self.idle.set()


class Load:
    """Runs the workers, the prober and the features.

    Call `start`, `stop` and `finish` in that order, and again after each disk rollback. `failure` is set as soon as a
    worker gets an unexpected error or a history is inconsistent.
    """

    def __init__(
        self,
        endpoints: Callable[[], str],
        meter: Meter,
        now: Callable[[], float],
        *,
        seed: int,
        pause_s: float,
        workers: int = WORKERS_PER_WORKLOAD,
        epoch_s: float = EPOCH_DURATION_S,
        backup_dir: Path | None = None,
        features: Mapping[Feature, Iterator[str]],
    ) -> None:
        """`endpoints` is a callable because membership changes. Without `backup_dir`, no one-off backups are taken."""
        self._endpoints = endpoints
        self._meter = meter
        self._now = now
        self._seed = seed
        self._pause_s = pause_s
        self._workers = workers
        self._epoch_s = epoch_s
        self.features = features
        self._epoch_counter = itertools.count(1)
        self._backups = Backups(backup_dir, endpoints) if backup_dir is not None else None
        self._clients: list[Client] = []
        self._tasks: list[asyncio.Task[None]] = []
        self._check_tasks: set[asyncio.Task[None]] = set()
        self._stopping = asyncio.Event()
        self.failure: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.checked_histories: Counter[str] = Counter()
        """The number of histories that passed their checks, by workload."""
        self.longest_lag_s = 0.0
        """This process's longest event loop stall, which limits the precision of measured gaps."""

    async def start(self) -> None:
        self._stopping.clear()
        self._ledger, self._epoch = LedgerWorkload(), self._new_epoch()
        for feature in self.features:
            feature.kv = self._connect(PATIENCE_S)
            await feature.start()
            self._spawn(self._run_feature(feature))
        for feature in self.features:
            self._spawn(self._trigger_events(feature))
        clients = [self._connect(REQUEST_TIMEOUT_S) for _ in range(CLIENT_COUNT)]
        metered_clients = [cast(Client, MeteredClient(kv, self._meter, self._now)) for kv in clients]
        for workload in (self._ledger, *self._epoch.workloads):
            await workload.set_up(clients[0])
        for worker in range(LEDGER_WORKERS):
            self._spawn(self._run_ledger_worker(metered_clients[worker % CLIENT_COUNT], worker))
        for worker in range(self._workers * len(self._epoch.workloads)):
            self._spawn(self._run_worker(metered_clients[worker % CLIENT_COUNT], worker))
        self._spawn(self._rotate_epochs(clients[0]))
        if self._backups is not None:
            self._spawn(self._back_up(self._backups, clients[0]))
        self._spawn(self._probe(self._connect(PROBE_TIMEOUT_S)))
        self._spawn(self._watch_lag())
        gc.collect()
        gc.freeze()  # keep long-lived objects out of later collections

    async def stop(self) -> None:
        self._stopping.set()
        await asyncio.gather(*self._tasks)

    async def finish(self) -> None:
        """Do the final reads and check the remaining histories. Raises `Inconsistent` or `AssertionError`."""
        async with kvstore.connect(self._endpoints(), timeout_s=REQUEST_TIMEOUT_S) as kv:
            await asyncio.gather(*self._check_tasks)
            await run_concurrently(self._check_epoch(self._epoch, kv), *(feature.finish() for feature in self.features))
            await self.check_ledger(kv)
            if self._backups is not None:
                await self._backups.take_final(kv)
                self.checked_histories["backups"] = self._backups.success_count
        while self._clients:
            await self._clients.pop().close()

    async def check_ledger(self, kv: Client) -> None:
        """Raise `AssertionError` unless the store holds every write that was acknowledged to the ledger's workers."""
        await self._ledger.finish(kv)
        self._ledger.check()
        self.checked_histories[self._ledger.name] += 1

    async def close(self) -> None:
        self._stopping.set()
        tasks = [*self._tasks, *self._check_tasks]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        for feature in self.features:
            await feature.close()
        for kv in self._clients:
            await kv.close()
        if self.failure.done() and not self.failure.cancelled():
            self.failure.exception()

    def _connect(self, timeout_s: float) -> Client:
        self._clients.append(kvstore.connect(self._endpoints(), timeout_s=timeout_s))
        return self._clients[-1]

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.create_task(work)
        self._tasks.append(task)
        task.add_done_callback(self._on_task_done)

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        if not task.cancelled() and not self.failure.done():
            error = task.exception()
            if error is not None:
                self.failure.set_exception(error)

    def _new_epoch(self) -> _Epoch:
        number = next(self._epoch_counter)
        workload_count = len(all_workloads(History(self._now), Random(0), 1, backups=False))
        # A step takes about 5 ms. The estimate only sets the number of products in the sale workload.
        steps = int(workload_count * self._workers * self._epoch_s / (self._pause_s + 0.005))
        return _Epoch(number, self._now, Random(f"{self._seed}/epoch/{number}"), steps)

    async def _rotate_epochs(self, kv: Client) -> None:
        while not await self._wait_for_stop(self._epoch_s):
            next_epoch = self._new_epoch()
            for workload in next_epoch.workloads:
                await workload.set_up(kv)
            previous_epoch, self._epoch = self._epoch, next_epoch
            task = asyncio.create_task(self._check_epoch(previous_epoch, kv))
            self._check_tasks.add(task)
            task.add_done_callback(self._check_tasks.discard)
            task.add_done_callback(self._on_task_done)

    async def _check_epoch(self, epoch: _Epoch, kv: Client) -> None:
        epoch.is_over = True
        epoch.notify_if_idle()
        await epoch.idle.wait()
        for workload in epoch.workloads:
            await workload.finish(kv)
            await asyncio.to_thread(workload.check)
            self.checked_histories[workload.name] += 1
        epoch.clear_histories()

    async def _wait_for_stop(self, seconds: float) -> bool:
        try:
            await asyncio.wait_for(self._stopping.wait(), seconds)
        except TimeoutError:
            return False
        return True

    async def _run_worker(self, kv: Client, worker: int) -> None:
        rng = Random(f"{self._seed}/worker/{worker}")
        while not self._stopping.is_set():
            epoch = self._epoch
            epoch.active_workers += 1
            try:
                await epoch.workloads[worker % len(epoch.workloads)].step(kv, worker, rng)
            finally:
                epoch.leave()
            await asyncio.sleep(rng.uniform(0.5, 1.5) * self._pause_s)

    async def _run_ledger_worker(self, kv: Client, worker: int) -> None:
        rng = Random(f"{self._seed}/ledger/{worker}")
        while not self._stopping.is_set():
            await self._ledger.step(kv, worker, rng)
            await asyncio.sleep(rng.uniform(0.5, 1.5) * self._pause_s)

    async def _run_feature(self, feature: Feature) -> None:
        while not await self._wait_for_stop(FEATURE_STEP_INTERVAL_S):
            for program in feature.programs:
                program.check()
            await feature.step()

    async def _trigger_events(self, feature: Feature) -> None:
        while not await self._wait_for_stop(feature.rng.uniform(0, 2) * feature.pause_s * feature.context.pace):
            event = next(self.features[feature], None)
            if event is None:
                return
            method_name = "_".join(word for word in event.split() if word not in ("a", "the"))
            with checking(event):
                took_effect = await getattr(feature, method_name)() is not False
            feature.context.counts[event if took_effect else f"{event}: no effect"] += 1

    async def _back_up(self, backups: Backups, kv: Client) -> None:
        while not await self._wait_for_stop(BACKUP_INTERVAL_S):
            await backups.take(kv)

    async def _probe(self, kv: Client) -> None:
        number = 0
        while not self._stopping.is_set():
            number += 1
            started_at = self._now()
            try:
                await kv.put(PROBE_KEY, b"%d" % number)
            except (OutcomeUnknown, Unavailable):
                continue
            ended_at = self._now()
            self._meter.record_probe(started_at, ended_at)
            await asyncio.sleep(max(0.0, started_at + PROBE_INTERVAL_S - ended_at))

    async def _watch_lag(self) -> None:
        while not self._stopping.is_set():
            before = self._now()
            await asyncio.sleep(LAG_POLL_INTERVAL_S)
            self.longest_lag_s = max(self.longest_lag_s, self._now() - before - LAG_POLL_INTERVAL_S)
