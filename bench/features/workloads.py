"""The workloads of the Python interfaces. Each checks its results, and returns the seconds that one operation takes."""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from functools import cache
from statistics import median

from bench.features.store import PAGE_RECORDS, Group, Records, Sizes, Store, Transfer
from bench.features.timing import Timer, expect, settle
from bench.rig.patience import PATIENCE_S

LOADED = b"loaded/"  # the prefix of the records that `load` writes
_BATCH = 20  # calls that are timed together, because reading the clock costs a tenth of SQLite's get
_BATCH_BYTES = 200_000
_TRANSACTION_BYTES = 1 << 20
_ACCOUNTS = 100
_QUEUEING_S = 0.15  # etcd starts to serve the watch of a lock's new waiter up to 0.1 s late
_IDLE_S = 0.02  # longer than the timers with which either side batches its work


@cache
def loaded_records(group: Group, sizes: Sizes) -> Records:
    """Return the records that a group's store holds before its first row."""
    if group is Group.MEGABYTES:
        return sizes.records(LOADED, sizes.scaled(20_000), 10_000)
    return sizes.records(LOADED, sizes.scaled(200_000 if group is Group.MANY_RECORDS else 2000))


async def load(store: Store) -> None:
    """Fill a group's store, unless the rows of another interface already have."""
    if store.setup.group is Group.QUEUE or await store.count(LOADED):
        return
    records = _loaded(store)
    await store.put_many(records)
    expect(await store.count(LOADED), len(records))
    if store.setup.group is Group.INDEXED:
        await store.insert_many(_transfers(store.sizes))


def _loaded(store: Store) -> Records:
    return loaded_records(store.setup.group, store.sizes)


def _sample(records: Records, count: int, seed: int) -> tuple[list[bytes], list[bytes]]:
    """Return the keys and the values of random records."""
    sample = random.Random(seed).sample(records, min(count, len(records)))
    return [key for key, _ in sample], [value for _, value in sample]


def _batch(store: Store, value_bytes: int) -> Records:
    count = max(1, min(_BATCH, _BATCH_BYTES // (value_bytes or store.sizes.value_bytes)))
    return store.sizes.records(b"batch/", count, value_bytes)


def _rewritten(records: Records, repetition: int) -> Records:
    """Return the records with other values, because SQLite does not write a value that is unchanged."""
    shift = repetition + 1
    return [(key, value[shift % len(value) :] + value[: shift % len(value)]) for key, value in records]


async def _expect_stored(store: Store, records: Records) -> None:
    keys, values = _sample(records, _BATCH, seed=0)
    expect(await store.get_each(keys), values)


async def get(store: Store, value_bytes: int = 0) -> float:
    records = _batch(store, value_bytes) if value_bytes else _loaded(store)
    if value_bytes:
        await store.put_each(records)
    for repetition in (timer := Timer(store.setup)):
        keys, expected = _sample(records, _BATCH, repetition)
        with timer:
            values = await store.get_each(keys)
        expect(values, expected)
    return timer.median_s / len(keys)


async def get_many(store: Store) -> float:
    for repetition in (timer := Timer(store.setup)):
        keys, expected = _sample(_loaded(store), 1000, repetition)
        with timer:
            values = await store.get_many(keys)
        expect(values, expected)
    return timer.median_s


async def put(store: Store, value_bytes: int = 0) -> float:
    batch = _batch(store, value_bytes)
    for repetition in (timer := Timer(store.setup)):
        records = _rewritten(batch, repetition)
        with timer:
            await store.put_each(records)
    await _expect_stored(store, records)
    return timer.median_s / len(records)


async def put_with_ttl(store: Store) -> float:
    for repetition in (timer := Timer(store.setup)):
        records = store.sizes.records(b"ttl/%d/" % repetition, 1)
        with timer:
            await store.put_with_ttl(*records[0])
    await _expect_stored(store, records)
    return timer.median_s


async def transaction(store: Store) -> float:
    count = min(1000, _TRANSACTION_BYTES // (store.sizes.key_bytes + store.sizes.value_bytes))
    batch = store.sizes.records(b"txn/", count)
    for repetition in (timer := Timer(store.setup)):
        records = _rewritten(batch, repetition)
        with timer:
            await store.put_atomically(records)
    await _expect_stored(store, records)
    return timer.median_s


async def put_many(store: Store) -> float:
    records = store.sizes.records(b"many/", store.sizes.scaled(20_000))
    for _ in (timer := Timer(store.setup)):
        with timer:
            await store.put_many(records)
        await _expect_stored(store, records)
        expect(await store.delete_prefix(b"many/"), len(records))
    return timer.median_s


async def delete_prefix(store: Store) -> float:
    records = store.sizes.records(b"doomed/", store.sizes.scaled(20_000))
    for _ in (timer := Timer(store.setup)):
        await store.put_many(records)
        settle(store.setup)
        with timer:
            deleted = await store.delete_prefix(b"doomed/")
        expect((deleted, await store.count(b"doomed/")), (len(records), 0))
    return timer.median_s


async def increment(store: Store, callers: int = 1) -> float:
    async def call() -> None:
        for _ in range(calls):
            await store.increment(b"counter")

    calls = 1 if callers == 1 else 4
    await store.put_each([(b"counter", b"0")])
    for _ in (timer := Timer(store.setup)):
        with timer:
            await (call() if callers == 1 else store.mode.gather([call() for _ in range(callers)]))
    expect(await store.get_each([b"counter"]), [b"%d" % (timer.repetitions * callers * calls)])
    return timer.median_s / (callers * calls)


async def scan(store: Store, reverse: bool = False) -> float:
    expected = [value for _, value in _loaded(store)]
    for _ in (timer := Timer(store.setup)):
        with timer:
            values = await store.scan(LOADED, reverse)
        expect(values, expected[::-1] if reverse else expected)
    return timer.median_s


async def page(store: Store) -> float:
    records = _loaded(store)
    for repetition in (timer := Timer(store.setup)):
        # Steps of the golden ratio spread even a few pages evenly. This matters, because etcd counts what follows.
        first = int((0.5 + repetition * 0.618034) % 1 * len(records))
        with timer:
            values = await store.page(LOADED, records[first][0], reverse=False)
        expect(values, [value for _, value in records[first : first + PAGE_RECORDS]])
    return timer.median_s


async def last_page(store: Store) -> float:
    expected = [value for _, value in reversed(_loaded(store)[-PAGE_RECORDS:])]
    for _ in (timer := Timer(store.setup)):
        with timer:
            values = await store.page(LOADED, LOADED, reverse=True)
        expect(values, expected)
    return timer.median_s


async def count(store: Store) -> float:
    expected = len(_loaded(store))
    for _ in (timer := Timer(store.setup, windows=2)):
        with timer:
            counted = await store.count(LOADED)
        expect(counted, expected)
    return timer.median_s


async def reopen(store: Store) -> float:
    await store.close()
    for repetition in (timer := Timer(store.setup, windows=2)):
        records = store.sizes.records(b"open/%d/" % repetition, 1)
        with timer:
            await store.open()
            await store.put_each(records)
            await store.close()
    await store.open()
    await _expect_stored(store, records)
    return timer.median_s


async def watch(store: Store, is_idle: bool) -> float:
    """Time a put and the arrival of its event. The next put follows after a pause, or immediately."""
    batch = store.sizes.records(b"watched/", 1)
    async with store.watch(batch[0][0]) as next_value:
        for repetition in (timer := Timer(store.setup, windows=2 if is_idle else 1)):
            records = _rewritten(batch, repetition)
            if is_idle:
                await _pause(store)
            with timer:
                await store.put_each(records)
                value = await next_value()
            expect(value, records[0][1])
    return timer.median_s


async def _pause(store: Store) -> None:
    await store.mode.sleep(_IDLE_S * random.uniform(1, 1.5))  # out of step with heartbeats


async def free_lock(store: Store) -> float:
    hold = await store.lock(b"free")
    for _ in (timer := Timer(store.setup)):
        with timer:
            async with hold():
                pass
    return timer.median_s


async def hand_over(store: Store, waiters: int) -> float:
    """Time a lock's way through a queue of waiters, each of whom releases it immediately."""
    first, *others = [await store.lock(b"contended") for _ in range(1 + waiters)]
    turns: list[float] = []  # when the first holder releases the lock, and when each waiter acquires it
    holders: list[object] = []

    async def hold_until_all_wait() -> None:
        async with first():
            holders.append(first)
            await store.mode.sleep(_QUEUEING_S * (1 + waiters / 25))
            expect(turns, [])
            turns.append(time.perf_counter())

    async def wait(hold: Callable[[], AbstractAsyncContextManager[object]]) -> None:
        while not holders:
            await _pause(store)
        async with hold():
            turns.append(time.perf_counter())

    durations_s = []
    for _ in range(5 if waiters == 1 else 2):
        settle(store.setup)
        await store.mode.gather([hold_until_all_wait(), *map(wait, others)])
        durations_s.append(turns[waiters] - turns[0])
        turns.clear()
        holders.clear()
    return median(durations_s) / waiters


@cache
def _transfers(sizes: Sizes) -> list[Transfer]:
    records = sizes.records(b"ref/", sizes.scaled(10_000))
    return [
        Transfer(number, key.decode(), number % _ACCOUNTS, value.decode())
        for number, (key, value) in enumerate(records)
    ]


async def insert(store: Store) -> float:
    text = _transfers(store.sizes)[0].text
    for _ in (timer := Timer(store.setup)):
        first = time.time_ns()  # above the numbers of all earlier rows
        transfers = [
            Transfer(number, f"{number:0{store.sizes.key_bytes}}", _ACCOUNTS + number % _ACCOUNTS, text)
            for number in range(first, first + _BATCH)
        ]
        with timer:
            await store.insert_each(transfers)
    expect(await store.look_up_each([transfer.reference for transfer in transfers]), [text] * _BATCH)
    return timer.median_s / _BATCH


async def look_up(store: Store) -> float:
    transfers = _transfers(store.sizes)
    for repetition in (timer := Timer(store.setup)):
        sample = random.Random(repetition).choices(transfers, k=_BATCH)
        references = [transfer.reference for transfer in sample]
        with timer:
            texts = await store.look_up_each(references)
        expect(texts, [transfer.text for transfer in sample])
    return timer.median_s / _BATCH


async def index_page(store: Store) -> float:
    transfers = _transfers(store.sizes)
    for repetition in (timer := Timer(store.setup)):
        account = repetition % _ACCOUNTS
        with timer:
            texts = await store.index_page(account)
        expect(texts, [transfer.text for transfer in transfers[account::_ACCOUNTS][:PAGE_RECORDS]])
    return timer.median_s


def _jobs(store: Store, count: int) -> list[str]:
    return [value.decode() for _, value in store.sizes.records(b"job/", count)]


@asynccontextmanager
async def _working(store: Store, handle: Callable[[str], None]) -> AsyncIterator[None]:
    """Run a worker during the block, and then until the queue is empty."""
    async with asyncio.timeout(PATIENCE_S), asyncio.TaskGroup() as tasks:
        worker = tasks.create_task(store.work(handle))
        yield
        while await store.count_jobs():
            await _pause(store)
        worker.cancel()


async def enqueue(store: Store) -> float:
    (job,) = _jobs(store, 1)
    for _ in (timer := Timer(store.setup)):
        with timer:
            await store.enqueue(job)
    handled: list[str] = []
    async with _working(store, handled.append):
        pass
    expect(handled, [job] * timer.repetitions)
    return timer.median_s


async def job_latency(store: Store) -> float:
    """Time an idle queue from the start of an enqueue to the start of the handler."""
    (job,) = _jobs(store, 1)
    handled = asyncio.Queue[str]()

    async def time_job() -> None:
        with timer:
            expect(await handled.get(), job)

    async with _working(store, handled.put_nowait):
        await store.enqueue(job)
        await handled.get()  # the worker has started
        await asyncio.sleep(10 * _IDLE_S)
        for _ in (timer := Timer(store.setup, windows=3)):
            await _pause(store)
            await asyncio.gather(time_job(), store.enqueue(job))
    return timer.median_s


async def drain(store: Store) -> float:
    """Time a full queue from the start of its first job to the start of its last."""
    jobs = _jobs(store, store.sizes.scaled(2000))
    handled: list[str] = []
    started_at: list[float] = []
    finished = asyncio.Event()

    def handle(job: str) -> None:
        started_at.append(time.perf_counter())
        handled.append(job)
        if len(handled) == len(jobs):
            finished.set()

    await store.enqueue_many(jobs)
    settle(store.setup)
    async with _working(store, handle):
        await finished.wait()
    expect(sorted(handled), sorted(jobs))
    return started_at[-1] - started_at[0]
